"""The wanted versions that wait, and which of them is downloaded next.

`DownloadQueue` holds what waits for a place: what is ranked first, of that the
scarcest, and of what is as scarce chance says, in proportion to weights: twice the
weight, twice the chance at every turn. One place in nine goes to what has waited
longest, whatever it is: so many turns after those that came before it, it is pulled.

A heap for each kind. However often a version is wanted while it waits, it stands
there once, and only what moved it in the order makes work: who asks again and
again must not make the heap grow.

`RetryBackoff` holds what our own disk refuses for now, each version until its next
try. How often it was refused is on disk (the flag `tries`): after a restart the
back-off goes on where it was, instead of everything being tried at once again.

Source: exponential races (see `policy/weights.py`), here on one clock: because
such a race has no memory, who enters later takes part as if all had begun then.
"""

from collections.abc import Iterable, Mapping
from heapq import heapify, heappop, heappush
from math import log

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.core import NEVER, Draw, Effect, Notice, Remember
from ringgossip.protocol.policy.persisted_flags import TRIES

# Rank, known holders, when its race ends, serial, weight: the smallest first.
Entry = tuple[int, int, float, int, float, Record]

_MERCY = 9  # of so many turns, one is of what waits longest


class DownloadQueue:
    """One version of an artifact each: the last that was put."""

    def __init__(self, kinds: Iterable[str], rng: Draw) -> None:
        self._rng = rng
        self._heaps: dict[str, list[Entry]] = {kind: [] for kind in kinds}
        # By kind, in the order in which they came; what else lies in a heap is passed over.
        self._entries: dict[str, dict[ArtifactKey, Entry]] = {kind: {} for kind in self._heaps}
        self._clocks: dict[tuple[str, int, int], float] = {}  # kind, rank, holders: few
        self._turns = dict.fromkeys(self._heaps, 0)
        self._serial = 0

    def __len__(self) -> int:
        return sum(map(len, self._entries.values()))

    def __contains__(self, key: ArtifactKey) -> bool:
        return key in self._entries.get(key.kind, ())

    def get(self, key: ArtifactKey) -> Record | None:
        """Return the version that waits."""
        entry = self._entries.get(key.kind, {}).get(key)
        return None if entry is None else entry[-1]

    def records(self) -> list[Record]:
        """Return all versions that wait."""
        return [entry[-1] for waiting in self._entries.values() for entry in waiting.values()]

    def before(self, key: ArtifactKey) -> list[Record]:
        """Return what will probably be pulled before this artifact, which waits."""
        ours = self._entries[key.kind][key]
        entries = (entry for waiting in self._entries.values() for entry in waiting.values())
        return [entry[-1] for entry in entries if entry[:4] < ours[:4]]

    def put(self, record: Record, rank: int, holders: int, weight: float = 1.0) -> None:
        """Let it wait, in the place of any other version: by `rank`, the scarcer first, then by `weight`."""
        known = self._entries[record.kind].get(record.key)
        if known is not None and (known[0], known[1], known[4], known[-1]) == (rank, holders, weight, record):
            return
        now = self._clocks.get((record.kind, rank, holders), 0.0)
        if known is not None and known[:2] == (rank, holders):
            # What is left of its race takes longer or shorter, as its weight is less or more.
            end = now + max(0.0, known[2] - now) * known[4] / weight
        else:
            end = now - log(1 - self._rng.random()) / weight
        self._serial += 1
        self._push((rank, holders, end, self._serial, weight, record))

    def put_back(self, entry: Entry) -> None:
        """Let what was taken wait on, where it was."""
        self._push(entry)

    def _push(self, entry: Entry) -> None:
        record = entry[-1]
        entries, heap = self._entries[record.kind], self._heaps[record.kind]
        entries[record.key] = entry
        heappush(heap, entry)
        if len(heap) > 64 + 4 * len(entries):
            heap[:] = entries.values()
            heapify(heap)

    def leave(self, key: ArtifactKey) -> None:
        """It need not wait."""
        self._entries.get(key.kind, {}).pop(key, None)

    def first_rank(self, kind: str) -> int | None:
        """Return the rank of what is next of a kind; None: nothing waits."""
        heap, entries = self._heaps[kind], self._entries[kind]
        while heap:
            if entries.get(heap[0][-1].key) is heap[0]:
                return heap[0][0]
            heappop(heap)
        return None

    def take(self, kind: str) -> Entry:
        """Take out what is next of a kind, of which something waits."""
        self.first_rank(kind)
        self._turns[kind] = turn = (self._turns[kind] + 1) % _MERCY
        entries = self._entries[kind]
        if not turn:
            return entries.pop(next(iter(entries)))
        entry = heappop(self._heaps[kind])
        self._clocks[kind, entry[0], entry[1]] = entry[2]
        return entries.pop(entry[-1].key)


Out = list[Effect | Notice]


class RetryBackoff:
    """Versions that wait, each until its time."""

    def __init__(self, first: float, longest: float, rng: Draw, tries: Mapping[ArtifactKey, int]) -> None:
        self._first = first
        self._longest = longest
        self._rng = rng
        self.waiting: dict[ArtifactKey, tuple[float, Record, str]] = {}
        self._tries: dict[ArtifactKey, int] = {}
        self._before = dict(tries)  # what was refused before this peer started

    def __len__(self) -> int:
        return len(self.waiting)

    def __contains__(self, key: ArtifactKey) -> bool:
        return key in self.waiting

    def get(self, key: ArtifactKey) -> Record | None:
        """Return the version that waits."""
        found = self.waiting.get(key)
        return None if found is None else found[1]

    def records(self) -> list[Record]:
        """Return all versions that wait."""
        return [record for _, record, _ in self.waiting.values()]

    def listed(self) -> list[tuple[float, Record, str]]:
        """Return when each is tried again, the version, and why it was refused."""
        return list(self.waiting.values())

    def refusal(self, key: ArtifactKey) -> tuple[float, str] | None:
        """Return when an artifact is tried again, and why it was refused; None: it does not wait here."""
        found = self.waiting.get(key)
        return None if found is None else (found[0], found[2])

    def tries(self, key: ArtifactKey) -> int:
        """Return how often an artifact was refused."""
        return self._tries.get(key, 0)

    def _pause(self, tries: int) -> float:
        return float(min(self._longest, self._first * 2 ** min(tries - 1, 16)))

    def park(self, record: Record, now: float, reason: str = "") -> Out:
        """It was refused: later each time."""
        key = record.key
        tries = self._tries[key] = self._tries.get(key, 0) + 1
        self.waiting[key] = (now + self._pause(tries) * (0.75 + 0.5 * self._rng.random()), record, reason)
        return [Remember(key, TRIES, tries)]

    def park_again(self, record: Record, now: float) -> bool:
        """Return whether it was refused before the restart, and waits on: jitter, since all begins now."""
        tries = self._before.pop(record.key, 0)
        if tries:
            self._tries[record.key] = tries
            due = now + self._pause(tries) * (0.5 + 0.5 * self._rng.random())
            self.waiting[record.key] = (due, record, "our disk refused it before this peer started")
        return tries > 0

    def leave(self, key: ArtifactKey) -> None:
        """It need not wait, or is not wanted any more; how often it was refused still counts."""
        self.waiting.pop(key, None)
        before = self._before.pop(key, 0)
        if before:
            self._tries[key] = before

    def over(self, key: ArtifactKey) -> Out:
        """It is here, or never will be."""
        self.waiting.pop(key, None)
        return [Remember(key, TRIES, 0)] if self._tries.pop(key, 0) + self._before.pop(key, 0) else []

    def take(self, due: float = NEVER, fitting: int | None = None) -> list[Record]:
        """Return, and let go of, what is due by then and not larger than `fitting` bytes."""
        found = [
            record
            for when, record, _ in self.waiting.values()
            if when <= due and (fitting is None or record.size <= fitting)
        ]
        for record in found:
            del self.waiting[record.key]
        return found

    def next_wakeup(self) -> float:
        """Return when the next one is due."""
        return min(when for when, _, _ in self.waiting.values()) if self.waiting else NEVER
