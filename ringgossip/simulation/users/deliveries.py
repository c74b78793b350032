"""`deliver:` on a simulated machine, which has one folder. It asks the core as `node/delivery/` does."""

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from ringgossip.config.settings import DeliverRule
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.manifest import Manifest
from ringgossip.content.order import is_older
from ringgossip.content.pointers import Target, taken_mark, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.catalog.choice import Otherwise, Slot
from ringgossip.protocol.catalog.delivered import epoch_of, may_append, with_taken, without_taken
from ringgossip.protocol.catalog.pointing import IsThere, first_usable
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.requests.answers import VersionsRequest, WaitRequest
from ringgossip.simulation.checks.witness import Witness
from ringgossip.simulation.kernel import EPOCH, VERB
from ringgossip.simulation.node import Node
from ringgossip.simulation.users.files import Name
from ringgossip.simulation.users.user import User
from ringgossip.simulation.world import World

_FETCH_SECONDS = 10.0


class _Entry(NamedTuple):
    """One delivered path, as the core wants it described."""

    key: ArtifactKey
    sequence: int
    stamp: int
    is_link: bool
    epoch: str
    taken: tuple[str, ...]
    record: Record | None  # None: a program has moved it away
    content: Manifest | None


class Deliveries:
    """The delivery folder of one machine. It survives restarts, and is lost with the data folder."""

    def __init__(self, world: World, node: Node, user: User, witness: Witness) -> None:
        self._world = world
        self._node = node
        self._user = user
        self._witness = witness
        self._rules: Sequence[DeliverRule] = world.specs[node.index].deliver
        self._entries: dict[Slot, _Entry] = {}
        self._fetch_at: dict[Slot, float] = {}  # when a waiting pointer may look for earlier versions again
        self._since = math.inf  # by the machine's wall clock
        world.on_wipe.append(self._wiped)

    def _wiped(self, node: Node) -> None:
        if node is self._node:
            self._entries, self._since = {}, math.inf

    @property
    def files(self) -> dict[Slot, Record]:
        """What is in the folder."""
        return {slot: entry.record for slot, entry in self._entries.items() if entry.record is not None}

    def _rule(self, kind: str, name: str) -> DeliverRule | None:
        return next((rule for rule in self._rules if rule.matches(kind, name)), None)

    def slot_of(self, key: ArtifactKey) -> Slot | None:
        """Return the slot in which an artifact is delivered here; None if no rule matches."""
        rule = self._rule(key.kind, key.name)
        return None if rule is None else Slot.of(key, rule.by_node)

    def has(self, slot: Slot, root: str) -> bool:
        """Return whether a content whose root begins like this, in hex, was put into a slot."""
        entry = self._entries.get(slot)
        marks = () if entry is None else (*entry.taken, *map(taken_mark, filter(None, [entry.record])))
        return any(mark.startswith(root) for mark in marks)

    def since(self, slot: Slot) -> float:
        """Return the Unix time at which the rules first applied on this data folder."""
        return self._since

    def take(self, name: Name) -> None:
        """Move the delivered files of a name away, as a program does with its inbox."""
        rule = self._rule(*name)
        for slot, record in self.files.items():
            if rule is not None and (slot.kind, slot.name) == name:
                entry = self._entries[slot]
                taken = with_taken(entry.taken, taken_mark(record)) if rule.once else ()
                self._entries[slot] = entry._replace(taken=taken, record=None, content=None)
                self._witness.folder(self._node).taken(record, rule.once)

    def update(self, core: PeerCore) -> None:
        """Bring every path up to date."""
        if self._since == math.inf:
            self._since = self._node.clock.wall()
            self._witness.folder(self._node).began_at = max(self._since, EPOCH + self._world.now)
        records = core.query.records() if self._rules else ()
        slots = filter(None, (self.slot_of(record.key) for record in records))
        for slot in dict.fromkeys((*slots, *self.files)):  # A delivered file's record may be archived.
            self._update(core, slot)

    def _pointers_to(self, record: Record | None) -> list[Record]:
        target = record and Target.of(record.kind, record.name, record.root.hex())
        return [one for one in self.files.values() if target and target_of(one) == target]

    def _update(self, core: PeerCore, slot: Slot) -> None:
        rule, entry, missing = self._rule(slot.kind, slot.name), self._entries.get(slot), []
        assert rule is not None
        is_there = partial(core.query.is_target_there, self, [self])

        def is_there_or_missing(target: Target) -> bool:
            missing.append(not is_there(target))
            return not missing[-1]

        present = None if entry is None else entry.record
        pointers, now = self._pointers_to(present), self._node.clock()
        choice = core.query.delivery(
            slot, entry, now, once=rule.once, is_there=is_there_or_missing, pointers=pointers
        )
        if choice is Otherwise.REMOVE:
            del self._entries[slot]
            if present is not None:
                self._witness.folder(self._node).removed(present)
        elif isinstance(choice, Record) and choice != present:
            self._place(slot, rule, choice)
        if core.query.rule_settings().keep:
            entry = self._entries.get(slot)
            self._node.give(VERB, 0, core.delivery_checked, self, slot, entry, rule.links, is_there)
        if any(missing) and self._world.now >= self._fetch_at.get(slot, 0.0):
            self._fetch_at[slot] = self._world.now + _FETCH_SECONDS
            self._fetch_older_pointer(slot, is_there)

    def _place(self, slot: Slot, rule: DeliverRule, record: Record) -> None:
        before, content = self._entries.get(slot), self._node.disk.manifests.get(record.root)
        if before is not None and before.content and content and may_append(before, record, rule.once):
            # The real driver also compares the bytes. Without that, a wrong rule shows as a mixed file.
            kept = before.content.hashes[: before.content.size // content.chunk_size * HASH_BYTES]
            if before.content.size < content.size:
                content = Manifest(content.size, content.chunk_size, kept + content.hashes[len(kept) :])
        taken = () if before is None else without_taken(before.taken, taken_mark(record))
        is_link = rule.links and not self._pointers_to(record)
        self._entries[slot] = _Entry(
            record.key, record.sequence, record.stamp, is_link, epoch_of(record), taken, record, content
        )
        oracle = self._witness.updated_oracle()
        self._witness.folder(self._node).placed(record, record.root if content is None else content.root)
        if not slot.origin and not (before and before.record and before.record.root == record.root):
            oracle.handed_out(self._node.name, record, EPOCH + self._world.now, delivered=True)

    def _fetch_older_pointer(self, slot: Slot, is_there: IsThere) -> None:
        def fetch(rows: list[tuple[Record, object]]) -> None:
            entry = self._entries.get(slot)
            record = first_usable((version for version, _ in rows), entry, is_there)
            if record is not None and (entry is None or is_older(entry, record)):
                self._witness.oracle.fetched.add((self._node.name, slot.name))
                wait = WaitRequest(slot.kind, slot.name, record.origin, None, record.sequence, _FETCH_SECONDS)
                self._user.request("deliver", wait)

        self._user.request("deliver", VersionsRequest(slot.kind, slot.name, slot.origin or None), fetch)
