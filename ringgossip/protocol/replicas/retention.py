"""Evict copies that exceed the `keep:` rules, once enough other holders pledge to keep theirs.

A pledge is a holder's promise, sent on its own link after a check of the file, to keep its verified copy for
ten minutes. A holder that is itself evicting that version refuses, so two peers never rely on each other.
This node's own publications are never evicted, nor is a copy that a peer is downloading. Artifacts that their
author withdrew, or was not permitted to publish, need no pledges. Those of a retired or revoked node do:
ending a node's credentials says nothing about the value of its data.

Older versions kept next to a newer one (`name@sequence`) count against `keep:` like any other; otherwise one
origin could fill every disk with them. A later version is no substitute for them: they are evicted only if
other holders pledge that exact version.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.connections import Dialing
from ringgossip.protocol.core import LINK, NEVER, Draw, Effect, NeedLink, Out, RemoveCopy, Send, SendPledges
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.inventory import Versions
from ringgossip.protocol.replicas.keep_rules import KeepRules
from ringgossip.protocol.replicas.placement import Placement
from ringgossip.protocol.replicas.replica_map import ReplicaMap, entries_of, entry_of
from ringgossip.protocol.settings import ReplicaSettings
from ringgossip.protocol.upload.serving import Serving
from ringgossip.wire.messages import Message, Pledged, PledgeWanted

_SOON = 2.0  # seconds until the next scan after `keep:` changed
_TIMEOUT = 10.0  # seconds that holders have to answer
_MAX_PENDING = 200  # evictions waiting for pledges at one time
_DIALED = 3  # holders to connect to, if none is linked
_MAX_PLEDGES = 100_000


@dataclass(slots=True, eq=False)
class _Eviction:
    """A copy whose eviction is waiting for pledges."""

    record: Record
    reason: str
    until: float
    asked: dict[PeerId, None]
    pledged: dict[PeerId, None] = field(default_factory=dict)
    needs_one: bool = False  # One pledge is enough, whatever `copies:` says.


class Retention:
    """The state machine that evicts local copies and grants pledges to other peers."""

    def __init__(
        self,
        settings: ReplicaSettings,
        keep: KeepRules,
        catalog: Catalog,
        dialing: Dialing,
        rules: Rules,
        versions: Versions,
        serving: Serving,
        replica_map: ReplicaMap,
        placement: Placement,
        rng: Draw,
        now: float,
    ) -> None:
        self._settings = settings
        self._keep = keep
        self._catalog = catalog
        self._dialing = dialing
        self._rules = rules
        self._versions = versions
        self._serving = serving
        self._replica_map = replica_map
        self._placement = placement
        self._rng = rng
        self._leaving: dict[bytes, _Eviction] = {}  # evictions that wait for pledges, by version entry
        self._pledges: dict[bytes, float] = {}  # entry -> when our pledge expires
        self._collected: dict[Record, None] = {}  # databases that the local collector has read
        self._look_at = now + settings.evict_interval * (0.5 + rng.random())

    def gone(self, record: Record) -> None:
        """Cancel the pending eviction of a copy that is no longer here."""
        self._leaving.pop(entry_of(record), None)

    def rules_changed(self, now: float) -> None:
        """Schedule an eviction scan soon, because `keep:` changed."""
        self._look_at = min(self._look_at, now + _SOON * (0.5 + self._rng.random()))

    def collector_read(self, records: Iterable[Record]) -> None:
        """Set the versions that the local collector has read; `keep:` evicts no other listed database."""
        self._collected = dict.fromkeys(records)

    def awaits_collector(self, record: Record) -> bool:
        """Return whether the local collector has yet to read this version."""
        if not self._rules.settings.collects or not KINDS[record.kind].live or record in self._collected:
            return False
        return not (record.is_jsonl or self._catalog.is_over(record.key) or self._catalog.unlisted(record))

    # --- removal on request ---------------------------------------------------------------------

    def is_relied_on(self, record: Record, now: float) -> bool:
        """Return whether a peer is pulling this copy, or has our pledge for it."""
        return self._pledges.get(entry_of(record), now) > now or self._serving.is_pulled(record.root)

    def other_holders(self, record: Record) -> list[PeerId]:
        """Return the live holders on other disks. For our newest version, later versions count too."""
        is_newest = self._versions.visible(record.key) == record
        known = self._replica_map.confirmed(record) if is_newest else self._replica_map.holders(record)
        mine = self._rules.myself().place
        candidates = map(self._rules.candidate, self._placement.living(known))
        return [each.peer for each in candidates if each is not None and each.place != mine]

    def release(self, record: Record, reason: str, now: float) -> Out:
        """Remove a copy as soon as one other holder pledges to keep it. May be repeated, as links open."""
        entry, exact = entry_of(record), self._versions.visible(record.key) != record
        if self.is_relied_on(record, now):
            return []
        leaving = self._leaving.get(entry)
        if leaving is None or not leaving.needs_one or now >= leaving.until:
            leaving = self._leaving[entry] = _Eviction(record, reason, now + _TIMEOUT, {}, needs_one=True)
        holders = self.other_holders(record)
        linked = [peer for peer in holders if self._dialing.linked(peer)]
        if not linked:
            return [NeedLink(peer) for peer in holders[:_DIALED]]
        new = [peer for peer in linked if peer not in leaving.asked]
        leaving.asked |= dict.fromkeys(new)
        return [Send(peer, PledgeWanted(entry, exact), LINK) for peer in new]

    def pledge_verified(self, record: Record, now: float) -> bool:
        """Pledge a copy that was just hashed; return False if the pledge must be refused."""
        return self._pledge(entry_of(record), True, now) is not None

    # --- time -----------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Start evicting copies that exceed the rules; abandon evictions that got too few pledges in time."""
        for entry, leaving in list(self._leaving.items()):
            if now >= leaving.until:
                del self._leaving[entry]
        if now < self._look_at:
            return []
        # Jitter: two nodes that always scanned at the same moment would always refuse each other.
        self._look_at = now + self._settings.evict_interval * (0.5 + self._rng.random())
        self._pledges = {entry: until for entry, until in self._pledges.items() if until > now}
        self._keep.tick(now)
        out = self._keep.persist()
        for record, reason in self._beyond():
            if len(self._leaving) >= _MAX_PENDING:
                break
            entry = entry_of(record)
            if entry in self._leaving or entry in self._pledges or self.awaits_collector(record):
                continue
            if self._is_disposable(record.key):
                out.append(RemoveCopy(record, reason, ()))
                continue
            exact = self._versions.visible(record.key) != record
            known = self._replica_map.holders(record) if exact else self._replica_map.confirmed(record)
            holders = [peer for peer in known if self._dialing.linked(peer)]
            if not self._placement.enough(record, holders):
                continue
            self._leaving[entry] = _Eviction(record, reason, now + _TIMEOUT, dict.fromkeys(holders))
            out += [Send(peer, PledgeWanted(entry, exact), LINK) for peer in holders]
        return out

    def _is_disposable(self, key: ArtifactKey) -> bool:
        """Return whether the last copy of an artifact may be evicted."""
        newest = self._catalog.get(key)
        return newest is not None and (
            newest.withdrawn or self._catalog.unlisted(newest) not in ("", "retired")
        )

    def _beyond(self) -> list[tuple[Record, str]]:
        """Return the copies that are beyond a rule and that no peer is pulling, each with the reason."""
        held = [*self._versions.all_visible(), *self._versions.kept()]
        held = [record for record in held if not self._serving.is_pulled(record.root)]
        found: dict[Record, str] = {}
        for rule in self._rules.settings.keep:
            found = dict(self._keep.beyond(rule, held)) | found
        return list(found.items())

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._rules.settings.keep:
            return NEVER
        if not self._leaving:
            return self._look_at
        return min(self._look_at, *(leaving.until for leaving in self._leaving.values()))

    # --- messages -----------------------------------------------------------------------------------

    def receive(self, message: Message, sender: PeerId, now: float) -> Out:
        """Handle a request for pledges, or a granted pledge."""
        match message:
            case PledgeWanted():
                kept: list[tuple[bytes, Record]] = []
                refused: list[bytes] = []
                for entry in entries_of(message.entries):
                    if (held := self._pledge(entry, message.exact, now)) is None:
                        refused.append(entry)
                    else:
                        kept.append((entry, held))
                answers: Out = [SendPledges(sender, tuple(kept))] if kept else []
                return answers + ([Send(sender, Pledged(b"".join(refused), False), LINK)] if refused else [])
            case Pledged(granted=True):
                out: Out = []
                for entry in entries_of(message.entries):
                    out += self._receive_pledge(entry, sender, now)
                return out
        return []

    def _pledge(self, entry: bytes, exact: bool, now: float) -> Record | None:
        held = self._versions.stays(entry) if exact else self._placement.held_version(entry)
        if held is None:
            return None
        ours = entry_of(held)
        if ours in self._leaving and now < self._leaving[ours].until:
            return None
        if ours not in self._pledges and len(self._pledges) >= _MAX_PLEDGES:
            return None
        self._pledges[ours] = now + self._settings.pledge
        return held

    def _receive_pledge(self, entry: bytes, sender: PeerId, now: float) -> Out:
        leaving = self._leaving.get(entry)
        if leaving is None or now >= leaving.until:
            return []
        if sender not in leaving.asked:
            return []  # we did not request a pledge from this peer
        leaving.pledged[sender] = None
        if not leaving.needs_one and not self._placement.enough(leaving.record, leaving.pledged):
            return []
        del self._leaving[entry]
        return [RemoveCopy(leaving.record, leaving.reason, tuple(leaving.pledged))]


def pledge_answers(effect: SendPledges, intact: Iterable[bool]) -> list[Effect]:
    """Return the messages for `effect`, given whether each of its copies is intact on disk."""
    entries = {True: bytearray(), False: bytearray()}
    for (entry, _), granted in zip(effect.copies, intact, strict=True):
        entries[granted] += entry
    return [
        Send(effect.peer, Pledged(bytes(some), granted), LINK) for granted, some in entries.items() if some
    ]
