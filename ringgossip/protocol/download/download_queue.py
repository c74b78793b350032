"""The wanted versions that are waiting, and the choice of the next download.

`DownloadQueue` holds the versions that wait for a download slot. They are ordered by rank, then by fewest
holders, then by weighted lottery: twice the weight gives twice the chance at every turn. To prevent
starvation, one turn in nine goes to the version that has waited longest, whatever its rank. In a long queue,
every other turn goes to the file of the first rank that was written last, so a new game overtakes old ones.

There is one heap per kind. A version has one entry however often it is wanted, and is pushed again only if
its order changes, so repeated requests do not grow the heap. A deferred version (see `deferrals`) counts as
queued, but gets no turn.

`RetryBackoff` holds the versions that failed on the local disk, each until its next attempt. The number of
attempts is persisted (the flag `tries`), so after a restart the backoff continues instead of retrying
everything at once.

The lottery is an exponential race (see `policy/weighted_sampling.py`) on a shared virtual clock. The race is
memoryless, so a late entry competes on equal terms.
"""

from collections.abc import Iterable, Mapping
from heapq import heapify, heappop, heappush
from math import log

from ringgossip._base.backoff import Backoff
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import SaveId, overwriting_save, save_id
from ringgossip.protocol import flag_rows
from ringgossip.protocol.core import NEVER, Out, RandomSource

# (rank, known holders, race end time, serial, weight, record); the smallest goes first.
QueueEntry = tuple[int, int, float, int, float, Record]

_OLDEST_EVERY = 9  # One in this many turns goes to the entry that has waited longest.
_LONG = 128  # entries of one kind


class DownloadQueue:
    """Versions waiting for a download slot; for each artifact, only the latest `put` counts."""

    def __init__(self, kinds: Iterable[str], rng: RandomSource) -> None:
        self._rng = rng
        self._heaps: dict[str, list[QueueEntry]] = {kind: [] for kind in kinds}
        # The live entries by kind, in arrival order. Heap entries that are not listed here are stale.
        self._entries: dict[str, dict[ArtifactKey, QueueEntry]] = {kind: {} for kind in self._heaps}
        # The lottery's virtual clock for each (kind, rank, holder count); there are few such groups.
        self._clocks: dict[tuple[str, int, int], float] = {}
        self._turns = dict.fromkeys(self._heaps, 0)
        # Heaps of (rank, -time of the file, entry), for the entries that joined a long queue.
        self._latest: dict[str, list[tuple[int, int, QueueEntry]]] = {kind: [] for kind in self._heaps}
        self._serial = 0
        self._deferred: dict[ArtifactKey, Record] = {}
        # The entries that a later save has overwritten, or probably will.
        self._by_save: dict[SaveId, dict[ArtifactKey, None]] = {}
        self._newer: dict[ArtifactKey, Record] = {}  # see `put_behind`

    def __len__(self) -> int:
        return sum(map(len, self._entries.values())) + len(self._deferred)

    def __contains__(self, key: ArtifactKey) -> bool:
        return key in self._entries.get(key.kind, ()) or key in self._deferred

    def get(self, key: ArtifactKey) -> Record | None:
        """Return the queued version of an artifact."""
        entry = self._entries.get(key.kind, {}).get(key)
        return self._deferred.get(key) if entry is None else entry[-1]

    def records(self) -> list[Record]:
        """Return all queued versions."""
        entries = (entry for waiting in self._entries.values() for entry in waiting.values())
        return [*(entry[-1] for entry in entries), *self._deferred.values()]

    def defer(self, record: Record) -> None:
        """Queue a version without giving it a turn, until it is `put` again."""
        self.leave(record.key)
        self._deferred[record.key] = record

    def is_deferred(self, key: ArtifactKey) -> bool:
        """Return whether an artifact is queued without a turn."""
        return key in self._deferred

    def before(self, key: ArtifactKey) -> list[Record]:
        """Return the versions that will probably be downloaded before this queued artifact."""
        ours = self._entries[key.kind][key]
        entries = (entry for waiting in self._entries.values() for entry in waiting.values())
        return [entry[-1] for entry in entries if entry[:4] < ours[:4]]

    def put(self, record: Record, rank: int, holders: int, weight: float = 1.0) -> None:
        """Queue a version, replacing any other of its artifact. Order: `rank`, `holders`, `weight`."""
        self._deferred.pop(record.key, None)
        known = self._entries[record.kind].get(record.key)
        if known is not None and (known[0], known[1], known[4], known[-1]) == (rank, holders, weight, record):
            return
        now = self._clocks.get((record.kind, rank, holders), 0.0)
        if known is not None and known[:2] == (rank, holders):
            # Keep its lottery draw, but scale the remaining wait to the new weight.
            end = now + max(0.0, known[2] - now) * known[4] / weight
        else:
            end = now - log(1 - self._rng.random()) / weight
        self._serial += 1
        self.put_back((rank, holders, end, self._serial, weight, record))

    def put_back(self, entry: QueueEntry) -> None:
        """Queue an entry. One that was taken keeps its order."""
        record = entry[-1]
        entries, heap = self._entries[record.kind], self._heaps[record.kind]
        if record.key in entries:
            self._unindex(entries[record.key])
        entries[record.key] = entry
        self._index(record)
        heappush(heap, entry)
        if len(heap) > 64 + 4 * len(entries):
            heap[:] = entries.values()
            heapify(heap)
        latest = self._latest[record.kind]
        if len(latest) > 4 * len(entries):
            latest[:] = (row for row in latest if self._is_live(row[-1]))
            heapify(latest)
        if len(entries) > _LONG:
            heappush(latest, (entry[0], -record.attrs.saved_at, entry))

    def put_behind(self, newer: Record) -> None:
        """Remember the version to download after the queued one of its artifact, until `take_newer`."""
        self._newer[newer.key] = newer
        self._index(self._entries[newer.kind][newer.key][-1])

    def take_newer(self, record: Record) -> Record | None:
        """Forget what `put_behind` has remembered of an artifact, and return it if it follows `record`."""
        newer = self._newer.pop(record.key, None)
        return newer if newer is not None and newer.sequence > record.sequence else None

    def forget_newer(self, key: ArtifactKey) -> None:
        """Undo `put_behind`."""
        self._newer.pop(key, None)

    def _is_live(self, entry: QueueEntry) -> bool:
        record = entry[-1]
        return self._entries[record.kind].get(record.key) is entry

    def leave(self, key: ArtifactKey) -> None:
        """Remove an artifact from the queue."""
        self.take_artifact(key)
        self._deferred.pop(key, None)

    def first_rank(self, kind: str) -> int | None:
        """Return the rank of the next entry of a kind, or None if there is none."""
        heap, entries = self._heaps[kind], self._entries[kind]
        while heap:
            if entries.get(heap[0][-1].key) is heap[0]:
                return heap[0][0]
            heappop(heap)
        return None

    def take(self, kind: str, *, may_be_oldest: bool = True) -> QueueEntry:
        """Remove and return the next entry of a kind, whose queue must not be empty.

        Without `may_be_oldest`, the slot is one that only the first rank has earned.
        """
        rank = self.first_rank(kind)
        self._turns[kind] += 1
        entries = self._entries[kind]
        if may_be_oldest and self._turns[kind] >= _OLDEST_EVERY:
            self._turns[kind] = 0
            return self._pop(next(iter(entries)))
        latest = self._latest[kind]
        while latest and not self._is_live(latest[0][-1]):
            heappop(latest)
        if latest and latest[0][0] == rank and self._turns[kind] % 2:
            return self._pop(heappop(latest)[-1][-1].key)
        entry = heappop(self._heaps[kind])
        self._clocks[kind, entry[0], entry[1]] = entry[2]
        return self._pop(entry[-1].key)

    def take_artifact(self, key: ArtifactKey) -> QueueEntry | None:
        """Remove and return an artifact's entry out of turn; None if it is not queued, or is deferred."""
        if key not in self._entries.get(key.kind, ()):
            return None
        return self._pop(key)

    def take_from_save(self, save: SaveId) -> QueueEntry | None:
        """Remove and return an overwritten file of this save out of turn; None if there is none."""
        if save not in self._by_save:
            return None
        return self._pop(next(iter(self._by_save[save])))

    def _pop(self, key: ArtifactKey) -> QueueEntry:
        entry = self._entries[key.kind].pop(key)
        self._unindex(entry)
        return entry

    def _index(self, record: Record) -> None:
        save = save_id(record) if record.key in self._newer else overwriting_save(record)
        if save is not None:
            self._by_save.setdefault(save, {})[record.key] = None

    def _unindex(self, entry: QueueEntry) -> None:
        record = entry[-1]
        if (save := save_id(record)) is not None and save in self._by_save:
            self._by_save[save].pop(record.key, None)
            if not self._by_save[save]:
                del self._by_save[save]


class RetryBackoff:
    """Versions that failed on the local disk, each waiting for its retry with exponential backoff."""

    def __init__(
        self, first: float, longest: float, rng: RandomSource, tries: Mapping[ArtifactKey, int]
    ) -> None:
        self._backoff = Backoff(first, longest)
        self._rng = rng
        self.waiting: dict[ArtifactKey, tuple[float, Record, str]] = {}
        self._tries: dict[ArtifactKey, int] = {}
        self._sequences: dict[ArtifactKey, int] = {}  # the version that `_tries` counts
        self._before = dict(tries)  # attempt counts from before this peer started

    def __len__(self) -> int:
        return len(self.waiting)

    def get(self, key: ArtifactKey) -> Record | None:
        """Return the version of an artifact that awaits a retry."""
        found = self.waiting.get(key)
        return None if found is None else found[1]

    def tries(self, key: ArtifactKey) -> int:
        """Return how many attempts at an artifact have failed."""
        return self._tries.get(key, 0)

    def park(self, record: Record, now: float, reason: str = "") -> Out:
        """Record a failed attempt and schedule a retry with a longer delay."""
        key = record.key
        # Each new version is tried at once. Counting them all would make a database's last one wait minutes.
        is_same = self._sequences.get(key, record.sequence) == record.sequence
        self._sequences[key] = record.sequence
        tries = self._tries[key] = self._tries.get(key, 0) + 1 if is_same else 1
        self.waiting[key] = (now + self._backoff.delay(tries, self._rng), record, reason)
        return [flag_rows.store_failed_tries(key, tries)]

    def park_again(self, record: Record, now: float) -> bool:
        """Resume a backoff from before the restart, with jitter; return whether there was one."""
        tries = self._before.pop(record.key, 0)
        if tries:
            self._tries[record.key] = tries
            due = now + self._backoff.delay(tries) * (0.5 + 0.5 * self._rng.random())
            self.waiting[record.key] = (due, record, "a local disk error before the last restart")
        return tries > 0

    def leave(self, key: ArtifactKey) -> None:
        """Cancel an artifact's retry, but keep its attempt count."""
        self.waiting.pop(key, None)
        before = self._before.pop(key, 0)
        if before:
            self._tries[key] = before

    def clear(self, key: ArtifactKey) -> Out:
        """Clear an artifact's backoff, because it is complete or was rejected permanently."""
        self._sequences.pop(key, None)
        self.waiting.pop(key, None)
        return (
            [flag_rows.store_failed_tries(key, 0)]
            if self._tries.pop(key, 0) + self._before.pop(key, 0)
            else []
        )

    def take(
        self, due: float = NEVER, fitting: int | None = None, key: ArtifactKey | None = None
    ) -> list[Record]:
        """Remove and return the versions that are due by `due`, fit into `fitting` bytes, and have `key`."""
        found = [
            record
            for when, record, _ in self.waiting.values()
            if when <= due and (fitting is None or record.size <= fitting) and key in (None, record.key)
        ]
        for record in found:
            del self.waiting[record.key]
        return found

    def next_wakeup(self) -> float:
        """Return the time of the next retry."""
        return min(when for when, _, _ in self.waiting.values()) if self.waiting else NEVER
