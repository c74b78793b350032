"""Show files that others put on a shared disk as if they were here.

In a storage group one live member pulls. Who holds a copy says, on its link,
where on the shared disk it lies; our world looks whether that can be read here
and is what the record says, chunk for chunk (promise S1), and only then it is
shown. No byte moves over the network, and nothing shown is a copy of ours: it
is in no receipt, no pledge and no book of holdings.

What was shown is looked at again each cycle: its file may have gone, with its
member's rules or by somebody's hand.

A member may only claim to share our disk, or be told so by mistake. So what
stays unreadable, or is not put there in time, is pulled like anything else.

Source: design section 4 ("Wanting").
"""

from collections.abc import Iterator
from dataclasses import dataclass

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactShown
from ringgossip.identity import PeerId
from ringgossip.protocol.connections import Dialing
from ringgossip.protocol.core import (
    LINK,
    NEVER,
    Draw,
    LookAt,
    Out,
    ReadableHere,
    Send,
    Tell,
    UnreadableHere,
    WantChanged,
)
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.policy.eligibility import No
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.placement import Placement
from ringgossip.protocol.replicas.replica_map import ReplicaMap, entry_of
from ringgossip.protocol.settings import ReplicaSettings
from ringgossip.wire.messages import PlaceWanted

_FIRST = 2.0
_AT_ONCE = 16  # files asked for or looked at
_PATIENCE = 10.0  # seconds that a member has to answer
_MOST_ASKED = 10_000
_STALE = 60.0  # seconds for which an NFS client may show what was there before (acregmax, acdirmax)
_PULLED = 600.0  # seconds that others of the group have to put a version there,
_PULLED_RATE = 1_000_000  # and a second more for so many bytes


@dataclass(frozen=True, slots=True)
class Shown:
    """A version that can be read at `path`, where the member `via` put it."""

    record: Record
    path: str
    via: PeerId


@dataclass(slots=True)
class _Question:
    record: Record
    mate: PeerId
    place: str  # as its member named it; empty while we wait for that
    until: float


class SharedStorage:
    """The machine of one peer; it does nothing where no disk is shared."""

    def __init__(
        self,
        settings: ReplicaSettings,
        catalog: Catalog,
        membership: Membership,
        dialing: Dialing,
        rules: Rules,
        replica_map: ReplicaMap,
        placement: Placement,
        rng: Draw,
        now: float,
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._membership = membership
        self._dialing = dialing
        self._rules = rules
        self._replica_map = replica_map
        self._placement = placement
        self._rng = rng
        self._shown: dict[ArtifactKey, tuple[Shown, str]] = {}  # with the place as its member named it
        self._asked: dict[ArtifactKey, None] = {}  # by users here, whatever our role takes
        self._queue: dict[ArtifactKey, Record] = {}
        self._open: dict[ArtifactKey, _Question] = {}
        self._unreadable: dict[ArtifactKey, tuple[int, float]] = {}  # the sequence, and since when
        self._awaited: dict[ArtifactKey, tuple[int, float]] = {}  # the same of what nobody put there yet
        self._given_up: dict[ArtifactKey, int] = {}  # the sequence that we pull ourselves
        self._scan: Iterator[Record] | None = None
        self._scan_at = now + _FIRST

    # --- the disk and who shares it ---------------------------------------------------------

    def shares(self) -> bool:
        """Tell whether we share a disk with anybody."""
        return self._rules.storage_group is not None

    def is_mate(self, peer: PeerId) -> bool:
        """Tell whether a member says that it shares our disk."""
        candidate = self._rules.candidate(peer) if self.shares() else None
        return candidate is not None and candidate.storage_group == self._rules.storage_group

    def mate_with(self, record: Record) -> PeerId | None:
        """Return a linked member on our disk that holds this very version."""
        if not self.shares():
            return None
        mates = [peer for peer in self._replica_map.holders(record) if self.is_mate(peer)]
        return min((peer for peer in mates if self._dialing.linked(peer)), default=None)

    def concerned(self, record: Record) -> list[PeerId]:
        """Return who hears of a copy here at once: its origin counts them, our disk's others show it."""
        origin = self._membership.peer_named(record.origin)
        mates = [peer for peer in self._dialing.peers() if self.is_mate(peer)] if self.shares() else []
        return mates if origin is None or origin in mates else [origin, *mates]

    def _may_show(self, record: Record) -> bool:
        """Tell whether this version is still listed, and not here as a copy of ours."""
        if self._placement.held_sequence(record.key) >= record.sequence or not self.shares():
            return False
        newest = self._catalog.get(record.key)
        return newest is not None and not self._catalog.unlisted(newest)

    def _would_show(self, record: Record) -> bool:
        """Tell whether we want to show it: asked for here, or another member of the group pulls it for us."""
        if not self._may_show(record):
            return False
        verdict = self._rules.wanting(record)
        return record.key in self._asked or (isinstance(verdict, No) and verdict.code == "storage_group")

    # --- what is shown ------------------------------------------------------------------

    def shown(self, key: ArtifactKey) -> Shown | None:
        """Return the version of an artifact that can be read where another member put it."""
        found = self._shown.get(key)
        return None if found is None else found[0]

    def shows(self, record: Record) -> bool:
        """Tell whether this or a later version is shown."""
        found = self.shown(record.key)
        return found is not None and found.record.sequence >= record.sequence

    def is_unreadable(self, record: Record, asked: bool = True) -> bool:
        """Tell whether our disk does not show this version; unless a user asked, one look proves nothing."""
        if self._given_up.get(record.key) == record.sequence:
            return True
        return asked and self._unreadable.get(record.key, (0, 0.0))[0] == record.sequence

    # --- what changes ----------------------------------------------------------------------

    def ask(self, record: Record, now: float) -> Out:
        """A user here asks for what lies on our disk."""
        if len(self._asked) < _MOST_ASKED:
            self._asked[record.key] = None
        return self._consider(record, now)

    def entered(self, record: Record, now: float) -> Out:
        """A record is new here; its holder may have said so before."""
        if self.mate_with(record) is not None and self._would_show(record):
            return self._consider(record, now)
        return []

    def copied(self, holder: PeerId, entries: list[bytes], now: float) -> Out:
        """A member has confirmed copies."""
        out: Out = []
        for entry in entries if self.is_mate(holder) else ():
            record = self._catalog.with_key_hash(entry[:32])
            if record is not None and entry_of(record) == entry and self._would_show(record):
                out += self._consider(record, now)
        return out

    def _consider(self, record: Record, now: float) -> Out:
        """Somebody may have this on our disk."""
        busy = self._open.get(record.key)
        if self.shows(record) or (busy is not None and busy.record == record):
            return []
        self._queue[record.key] = record
        return self._ask(now)

    def hurry(self, now: float) -> None:
        """A member came, or its card changed: look through everything soon."""
        self._scan, self._scan_at = None, min(self._scan_at, now + _FIRST)

    def forget(self, key: ArtifactKey) -> None:
        """It is here as a copy of ours, or is listed no more."""
        self._asked.pop(key, None)
        self._hide(key)

    def _hide(self, key: ArtifactKey) -> None:
        for table in (self._shown, self._queue, self._open):
            table.pop(key, None)
        self._readable(key)

    def _readable(self, key: ArtifactKey) -> None:
        """Nothing stands against what lies on our disk."""
        for table in (self._unreadable, self._awaited, self._given_up):
            table.pop(key, None)

    def _ask(self, now: float) -> Out:
        out: Out = []
        while self._queue and len(self._open) < _AT_ONCE:
            key = next(iter(self._queue))
            record = self._queue.pop(key)
            mate = self.mate_with(record)
            if mate is not None and self._may_show(record):
                self._open[key] = _Question(record, mate, "", now + _PATIENCE)
                out.append(Send(mate, PlaceWanted(entry_of(record)), LINK))
        return out

    def placed(self, mate: PeerId, entry: bytes, place: str, now: float) -> Out:
        """A member says where on the disk its copy lies; empty: on another disk."""
        found = next((q for q in self._open.values() if entry_of(q.record) == entry), None)
        if found is None or found.mate != mate or found.place:
            return []
        if not place:
            return self._ended(found, "its file lies on another disk", now)
        # A disk answers when it answers.
        found.place, found.until = place, NEVER
        return [LookAt(found.record, place, mate)]

    def looked(self, record: Record, path: str | None, reason: str, now: float) -> Out:
        """The world has looked: it is readable at `path` and whole, or is not, for a reason."""
        key = record.key
        question = self._open.get(key)
        if question is None or question.record != record:
            return []
        if path is None:
            return self._ended(question, reason, now)
        del self._open[key]
        out = self._ask(now)
        if not self._may_show(record):
            self._shown.pop(key, None)
            return out
        before = self.shown(key)
        self._shown[key] = (Shown(record, path, question.mate), question.place)
        self._readable(key)
        if before is not None and (before.record, before.path) == (record, path):
            return out
        via = self._membership.name_of(question.mate)
        told = Tell(ArtifactShown(key.text, record.sequence, record.size, path, via))
        return [told, ReadableHere(record), *out]

    def _ended(self, question: _Question, reason: str, now: float) -> Out:
        record = question.record
        del self._open[record.key]
        shown = self.shown(record.key)
        if shown is not None and shown.record == record:
            del self._shown[record.key]
        out = self._ask(now)
        if not self._may_show(record):
            return out
        if self._waited(self._unreadable, record, now) >= _STALE:
            out += self._give_up(record)
        # What a user asked for is pulled then.
        asked = record.key in self._asked and self._catalog.get(record.key) == record
        if asked:
            del self._asked[record.key]
        return [*out, UnreadableHere(record, question.mate, reason, asked)]

    def _give_up(self, record: Record) -> Out:
        """From now on it is judged as if we shared no disk."""
        self._given_up[record.key] = record.sequence
        return [WantChanged(record, True, "")] if self._rules.wanting(record) else []

    def _waited(self, table: dict[ArtifactKey, tuple[int, float]], record: Record, now: float) -> float:
        """Return for how long this version has stood in a table; it is entered if it does not."""
        sequence, since = table.get(record.key, (0, now))
        if sequence != record.sequence:
            since = now
        table[record.key] = (record.sequence, since)
        return now - since

    def _overdue(self, record: Record, now: float) -> bool:
        """Tell whether others of the group had time enough to put it on the disk, and did not."""
        if not any(self._dialing.linked(peer) for peer in self._replica_map.holders(record)):
            self._awaited.pop(record.key, None)  # they can get it from nobody
            return False
        return self._waited(self._awaited, record, now) >= _PULLED + record.size / _PULLED_RATE

    # --- time ----------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Look again at what is shown, and for more; give up on who does not answer."""
        out: Out = []
        for key, question in list(self._open.items()):
            if now >= question.until and self._open.get(key) is question:
                out += self._ended(question, "its member does not say where it lies", now)
        out += self._ask(now)
        if now < self._scan_at:
            return out
        if self._scan is None:
            if not self.shares():
                for key in list(self._shown):
                    self._hide(key)
                self._scan_at = self._next_cycle(now)
                return out
            out += self._look_again()
            self._scan = (record for record in list(self._catalog.listed()) if self._would_show(record))
        for _ in range(self._settings.scan_batch):
            record = next(self._scan, None)
            if record is None:
                self._scan, self._scan_at = None, self._next_cycle(now)
                return out
            if self.mate_with(record) is None and self._overdue(record, now):
                out += self._give_up(record)
            else:
                out += self._consider(record, now)
        self._scan_at = now + self._settings.scan_pause
        return out

    def _next_cycle(self, now: float) -> float:
        """All who share the disk would look at it at the same moment."""
        return now + self._settings.shared_disk_interval * (0.9 + 0.1 * self._rng.random())

    def _look_again(self) -> Out:
        out: Out = []
        for key, (shown, place) in list(self._shown.items()):
            if key in self._open:
                continue
            if not self._may_show(shown.record):
                self._hide(key)
                continue
            self._open[key] = _Question(shown.record, shown.via, place, NEVER)
            out.append(LookAt(shown.record, place, shown.via))
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._shown and not self.shares():
            return NEVER
        if not self._open:
            return self._scan_at
        return min(self._scan_at, *(question.until for question in self._open.values()))
