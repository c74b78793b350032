"""Scrubbing: read our copies again, slowly and one after the other, to find damage.

Disks forget without telling. What fails is moved aside and told, so that it is
pulled again from those who still have it. First come the files of a data folder
that was moved or restored, until the index knows them again.
Source: field notes, incident 18.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from threading import Lock

from ringgossip.content.chunking import chunk_count, chunk_length
from ringgossip.errors import StoreError
from ringgossip.storage.disk import ChunkChanged
from ringgossip.storage.holdings import Holdings, Place, PlaceKind


@dataclass(frozen=True, slots=True)
class Scrubbed:
    """What one call read, in bytes, what it found damaged, and whether it came round to the start."""

    length: int
    damaged: tuple[str, ...]
    round_done: bool


class Scrubber:
    """Goes round all files of ours that were there when the round began. One call at a time."""

    def __init__(self, holdings: Holdings) -> None:
        self._holdings = holdings
        self._unsure: list[Place] = []  # read before all others, the next one last
        self._ahead: list[Place] = []  # of this round, the next one last
        self._chunk = 0
        self._lock = Lock()

    def begin(self) -> None:
        """Have those read first, from the smallest on, that lie in other files than the index remembers."""
        unsure = [place for place in self._holdings.all_places() if place.unsure]
        self._unsure = sorted(unsure, key=lambda place: place.size, reverse=True)

    def unsure(self) -> tuple[int, int]:
        """Return how many files, and bytes, are not yet known to be what the index remembers."""
        left = [place.size for place in list(self._unsure) if place.unsure]
        return len(left), sum(left)

    def scrub(self, budget: int) -> Scrubbed:
        """Read at most `budget` bytes, and one chunk at least if there is one."""
        with self._lock:
            length = 0
            damaged: list[str] = []
            moved = bool(self._unsure)  # these are no round: it begins when they are done
            queue = self._unsure or self._ahead
            if not queue:
                queue += [
                    place
                    for place in self._holdings.all_places()
                    if place.kind is not PlaceKind.USER or place.unsure
                ]
            while queue:
                place = queue[-1]
                try:
                    for amount in self._read_on(place):
                        length += amount
                        if length >= budget:
                            return Scrubbed(length, tuple(damaged), False)
                    if place.unsure:
                        self._holdings.recognise(place)
                except ChunkChanged as problem:
                    if place.kind is not PlaceKind.USER:  # else its owner did it
                        damaged.append(str(problem))
                except StoreError:
                    pass  # It was told, and is tried again in the next round.
                queue.pop()
                self._chunk = 0
            return Scrubbed(length, tuple(damaged), not moved)

    def _read_on(self, place: Place) -> Iterator[int]:
        """Read the chunks of a file from where we were, and yield their lengths."""
        if not self._chunk:
            # What somebody put in its place is seen only where it is opened again.
            self._holdings.files.reopen(place)
            place.complained = False
        buffer = memoryview(bytearray(min(place.chunk_size, max(1, place.size))))
        while self._chunk < chunk_count(place.size, place.chunk_size):
            if place not in self._holdings.places(place.root):
                return  # It went, or was moved, meanwhile.
            index = self._chunk
            self._chunk += 1
            if place.own is not None and index not in place.own:
                continue
            view = buffer[: chunk_length(index, place.size, place.chunk_size)]
            self._holdings.read_file(place, index, view)
            if not self._holdings.matches(place.root, index, view):
                self._holdings.lose(place, f"{place.path} is damaged: chunk {index} is not what was signed")
            yield len(view)
