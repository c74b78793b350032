"""The order in which a node reads the bucket's records, and whether its first read has covered a name.

Each record costs a request, so a large bucket takes minutes. Record objects are listed by hash, but files by
name: one listing of a kind's files finds a name's records, of all authors. Awaited names are read first, then
those that `deliver:` and `want:` select by pattern, then the rest, the most recently written first.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.bucket.rules.access import Access
from ringgossip.bucket.rules.jobs import Describe, Failed, Job, ListNames, Names
from ringgossip.content.record import Record
from ringgossip.content.sidecars import subject_of
from ringgossip.protocol.core import NEVER, BucketProgressed, Out
from ringgossip.protocol.policy.rules import Rules

STALLED: Final = 30.0  # seconds without progress until callers go on without the first read
BATCH: Final = 64  # records per job
# With more unread records than this, the bulk of them waits for the names that matter: after the scan for a
# caller to name one, and after reading an awaited one for its fetch, which has a grace period of 6 seconds.
_MAX_EAGER_RECORDS: Final = 256
_FOR_CALLER: Final = 3.0
_FOR_FETCH: Final = 15.0
_LONGEST_HOLD: Final = 60.0
_MAX_AWAITED: Final = 1024


def _subject(name: str) -> str:
    """Return what a file, the folder of the same name, and their sidecars have in common."""
    return subject_of(name).removesuffix("/")


class FirstRead:
    """The queue of unread records. After the first read it also holds those that later scans find."""

    def __init__(self, *, rules: Rules, access: Access) -> None:
        self._rules = rules
        self._access = access
        self.is_scanned = self.is_loaded = self._is_stalled = False
        self._unread: dict[bytes, None] = {}  # key hashes
        self._first: dict[bytes, None] = {}  # those of awaited names
        self._selected: dict[bytes, None] = {}  # those that match a filter
        self._awaited: dict[tuple[str, str], None] = {}  # (kind, subject)
        # kind -> subject -> the key hashes that it may have; None if the kind cannot be listed.
        self._names: dict[str, dict[str, list[bytes]] | None] = {}
        self._to_list: dict[str, None] = {}  # kinds
        self._stalls_at = self._scanned_at = self._loaded_at = NEVER
        self._held_until = self._latest_hold = -NEVER

    # --- queries ----------------------------------------------------------------------------------

    def is_loading(self) -> bool:
        """Return whether the first read has begun, and has neither ended, failed nor stalled."""
        return self._stalls_at != NEVER and not self._access.reading.problem

    def is_reading(self, kind: str, name: str) -> bool:
        """Return whether the first read is progressing, and may still find a record of this name."""
        if not self.is_loading():
            return False
        names = self._names.get(kind)
        return names is None or any(key_hash in self._unread for key_hash in names.get(_subject(name), ()))

    def warning(self) -> str:
        """Return why callers go on although the first read is incomplete; empty if they do not."""
        stalled = f"it has not answered for {STALLED:.0f} s" if self._is_stalled else ""
        why = "" if self.is_loaded else self._access.reading.problem or stalled
        return why and f"the bucket may have a later version, but is not read yet: {why}"

    def listed_at(self, since: float) -> float:
        """Return when a record that arrived at `since` was listed: those of the first read all at once."""
        return min(since, self._scanned_at) if since <= self._loaded_at else since

    def is_awaited(self, record: Record) -> bool:
        """Return whether a caller has waited for this name."""
        return (record.kind, _subject(record.name)) in self._awaited

    def is_selected(self, record: Record) -> bool:
        """Return whether a pattern of `deliver:` or `want:` matches this name."""
        return self._matches(record.kind, _subject(record.name))

    def _matches(self, kind: str, subject: str) -> bool:
        filters = self._rules.settings.want_filters
        return any(wanted._replace(conditions=()).matches(kind, subject, {}) for wanted in filters)

    def has_read_selected(self) -> bool:
        """Return whether all names that match a pattern have been read."""
        kinds = (wanted.kind for wanted in self._rules.settings.want_filters)
        return self.is_loaded or (
            not self._selected and all(self._names.get(kind) is not None for kind in kinds)
        )

    # --- inputs -----------------------------------------------------------------------------------

    def progressed(self, now: float) -> None:
        """Handle the start of the first read, or a sign of life from one of its jobs."""
        if not self.is_loaded:
            self._is_stalled = False
            self._stalls_at = max(now, self._held_until) + STALLED

    def awaited(self, kind: str, name: str) -> bool:
        """Read a name before the others; return whether it is new."""
        subject = _subject(name)
        if (kind, subject) in self._awaited:
            return False
        put_newest(self._awaited, (kind, subject), None, _MAX_AWAITED)
        if not self.is_loaded and kind not in self._names:
            self._to_list[kind] = None
        self._first |= self._unread_of((self._names.get(kind) or {}).get(subject, ()))
        return True

    def _unread_of(self, key_hashes: Iterable[bytes]) -> dict[bytes, None]:
        return {key_hash: None for key_hash in key_hashes if key_hash in self._unread}

    def scanned(self, key_hashes: Iterable[bytes], now: float) -> Out:
        """Queue the records that a scan found and the catalog lacks."""
        self._unread |= dict.fromkeys(key_hashes)
        if not self.is_scanned:
            self.is_scanned = True
            self._scanned_at = now
            self._to_list |= {wanted.kind: None for wanted in self._rules.settings.want_filters}
            if len(self._unread) > _MAX_EAGER_RECORDS:
                self._held_until = now + _FOR_CALLER
                self._latest_hold = now + _LONGEST_HOLD
        return self._advanced(now)

    def listed(self, kind: str, result: Names | Failed, now: float) -> Out:
        """Handle the names of a kind."""
        if self.is_loaded or (isinstance(result, Failed) and not self._access.reading.works):
            return []
        self._to_list.pop(kind, None)
        if isinstance(result, Failed):
            self._names[kind] = None
            return []
        names = self._names[kind] = dict[str, list[bytes]]()
        for name, key_hash in result.names:
            if key_hash in self._unread:
                names.setdefault(_subject(name), []).append(key_hash)
        for subject, key_hashes in names.items():
            if (kind, subject) in self._awaited:
                self._first |= dict.fromkeys(key_hashes)
            if self._matches(kind, subject):
                self._selected |= dict.fromkeys(key_hashes)
        return self._advanced(now)

    def read(self, key_hashes: Iterable[bytes], now: float) -> Out:
        """Handle records that were read. They are admitted before the notice that this returns is handled."""
        for key_hash in key_hashes:
            if key_hash in self._first or key_hash in self._selected:
                self._held_until = min(now + _FOR_FETCH, self._latest_hold)
            for queue in (self._unread, self._first, self._selected):
                queue.pop(key_hash, None)
        return self._advanced(now)

    def _advanced(self, now: float) -> Out:
        if self.is_loaded:
            return []
        self.progressed(now)
        if not self._unread:
            self.is_loaded = True
            self._loaded_at = now
            self._names.clear()
            self._to_list.clear()
            self._stalls_at = NEVER
            self._held_until = -NEVER
        return [BucketProgressed()]

    # --- time -------------------------------------------------------------------------------------

    def advance(self, now: float) -> Out:
        """Start the next jobs, and report a first read that has stalled."""
        out: Out = []
        if now >= self._stalls_at:
            self._is_stalled = True
            self._stalls_at = NEVER
            out.append(BucketProgressed())
        if now >= self._held_until:
            self._held_until = -NEVER
        if self._access.reading.works and (job := self._next_job()) is not None:
            out += self._access.run(job, now)
        return out

    def _next_job(self) -> Job | None:
        """Return a job for the names that matter, which may run beside one for the rest, or else that."""
        running = [job for job, _ in self._access.running.values()]
        if any(isinstance(job, ListNames) for job in running):
            return None
        if self._to_list and len(self._unread) > BATCH:
            return ListNames(next(iter(self._to_list)))
        reading = [job for job in running if isinstance(job, Describe) and not job.history]
        busy = {key_hash for job in reading for key_hash in job.key_hashes}
        rest = self._unread if self._held_until == -NEVER else {}
        queue = self._first or self._selected or rest
        at_once = 2 if self._first else 1
        batch = tuple(islice((key_hash for key_hash in queue if key_hash not in busy), BATCH))
        return Describe(batch) if batch and len(reading) < at_once else None

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._stalls_at if self._held_until == -NEVER else min(self._stalls_at, self._held_until)
