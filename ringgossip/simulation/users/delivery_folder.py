"""A simulated machine's delivery folder. It carries out what `folders/rules/delivery/planner.py` decides."""

from functools import partial
from typing import NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.capabilities import PLANNER_PARTS
from ringgossip.config.settings import DeliverRule
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.folders.rules.delivery.links import may_link
from ringgossip.folders.rules.delivery.planner import Planner, PutVersion, identity
from ringgossip.protocol.catalog.delivered import Content, DeliveredPath, Entries, may_append
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.checks.witness import Witness
from ringgossip.simulation.kernel import EPOCH, VERB
from ringgossip.simulation.node import Node
from ringgossip.simulation.users.files import Name
from ringgossip.simulation.users.user import User
from ringgossip.simulation.world import World


class _Turn(NamedTuple):
    slot: Slot
    rule: DeliverRule
    before: DeliveredPath | None
    put: PutVersion | None


class DeliveryFolder:
    """It survives restarts, and is lost with the data folder."""

    def __init__(self, world: World, node: Node, user: User, witness: Witness) -> None:
        self._world = world
        self._node = node
        self._user = user
        self._witness = witness
        self._wiped(node)
        world.on_wipe.append(self._wiped)

    def _wiped(self, node: Node) -> None:
        if node is self._node:
            self.files: dict[Slot, Record] = {}
            self._contents: dict[Slot, Manifest | None] = {}
            self._planner: Planner | None = None

    def _planner_of(self, core: PeerCore) -> Planner:
        if (before := self._planner) is not None and before.query is core.query:
            return before
        planner: Planner = Planner(core.query, PLANNER_PARTS, lambda: [planner])
        self._planner, planner.rules = planner, self._world.specs[self._node.index].deliver
        if before is None:
            planner.began = dict.fromkeys(map(identity, planner.rules), now := self._node.clock.wall())
            self._witness.folder(self._node).began_at = max(now, EPOCH + self._world.now)
        else:
            planner.entries, planner.began = before.entries, before.began
        return planner

    def take(self, name: Name) -> None:
        """Move the delivered files of a name away, as a program does with its inbox."""
        for slot in [one for one in self.files if (one.kind, one.name) == name]:
            if (planner := self._planner) and (rule := planner.rule_for(slot)):
                entry = planner.entries[slot.path]
                entry = entry.after_taking(entry.root)
                planner.entries.put(slot.path, entry if rule.once else entry._replace(taken=()))
                self._witness.folder(self._node).taken(self.files.pop(slot), rule.once)

    def update(self, core: PeerCore) -> None:
        """Bring every path up to date."""
        planner, now = self._planner_of(core), self._node.clock()
        for key in planner.all_keys() if planner.rules else ():
            planner.mark_artifact(key)
        for slot in list(planner.dirty):
            if slot in planner.dirty and not planner.is_in_use(slot):
                planner.begin(slot)  # Its file has the slot of a twin now.
            elif slot in planner.dirty:  # It may have been part of a swap.
                self._deliver_batch(core, planner, slot, now)
        planner.check_authors(now)
        for slot, search in planner.take_searches().items():
            self._user.request("deliver", search, partial(self._fetch_older_version, planner, slot))

    def _deliver_batch(self, core: PeerCore, planner: Planner, first: Slot, now: float) -> None:
        """Handle a slot, and the others of its swap. All are planned before any of them changes."""
        turns = [self._begin(planner, first, now)]
        swap = turns[0].put.swap.slots if turns[0].put else ()
        turns += [self._begin(planner, slot, now) for slot in swap if slot != first]
        turns.sort(key=lambda turn: (*swap, turn.slot).index(turn.slot))
        changed = []
        for slot, rule, _, put in turns:
            if put is not None:
                changed += [slot] if self.files.get(slot) != put.record else []
                self._apply_put(planner.entries, slot, rule, put)
                planner.placed(slot, put.record)
        for slot in changed:
            self._witness.swapped_in(self._node, self.files[slot])
        for slot, rule, before, _ in turns:
            planner.checked(slot, before, now)
            if core.query.rule_settings().keep:
                state = planner, slot, planner.entry(slot), may_link(rule), planner.is_there
                self._node.give(VERB, 0, core.delivery_checked, *state)

    def _begin(self, planner: Planner, slot: Slot, now: float) -> _Turn:
        """Decide what a slot should hold. A removal happens at once."""
        planner.schedule(slot)
        rule, before = planner.begin(slot), planner.entry(slot)
        assert rule is not None
        decision = planner.decide(slot, rule, now)
        if decision is WhenMissing.REMOVE:
            planner.entries.forget(slot.path)
            if slot in self.files:
                self._witness.undelivered(self._node, self.files.pop(slot))
        if isinstance(decision, PutVersion) and decision.not_before <= now:
            return _Turn(slot, rule, before, decision)
        return _Turn(slot, rule, before, None)

    def _apply_put(self, entries: Entries, slot: Slot, rule: DeliverRule, put: PutVersion) -> None:
        record, present = put.record, self.files.get(slot)
        before = entries.get(slot.path, DeliveredPath(record.key))
        placed = Content(record.root.hex(), target="/replica" if put.link else "")
        if record != present or put.link != before.is_link:
            entries.put(slot.path, before.after_delivery(record, placed, Signature(record.size, 0, 0, 0)))
        if record == present:
            return
        old, new = self._contents.get(slot), self._node.disk.manifests.get(record.root)
        if present and old and new and old.size < new.size and may_append(before, record, rule.once):
            # The real driver also compares the bytes. Without that, a wrong rule shows as a mixed file.
            kept = old.hashes[: old.size // new.chunk_size * HASH_BYTES]
            new = Manifest(new.size, new.chunk_size, kept + new.hashes[len(kept) :])
        self.files[slot], self._contents[slot] = record, new
        oracle = self._witness.updated_oracle()
        self._witness.folder(self._node).placed(record, record.root if new is None else new.root)
        if not slot.origin and not (present and present.root == record.root):
            oracle.handed_out(self._node.name, record, EPOCH + self._world.now, delivered=True)

    def _fetch_older_version(self, planner: Planner, slot: Slot, found: list[tuple[Record, object]]) -> None:
        if request := planner.older_version(slot, found, self._node.clock()):
            self._witness.oracle.fetched.add((self._node.name, slot.name))
            self._user.request("deliver", request)
