"""Learn which files the saves of a mirror usually have.

A path's *pattern* is the path with its numbers and ids masked (`content/order.py`), and a save's *shape*
counts its files by pattern. A shape is *usual* for a pattern if the last saves with that pattern all had it.
A single thinner save teaches nothing: otherwise one killed save would make the next one leave half written.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.content.order import pattern_of

_REMEMBERED: Final = 12  # saves of each pattern
MAX_PATTERNS: Final = 4096  # Random names each have a pattern of their own.

Shape = Counter[str]


def shape_of(paths: Iterable[str]) -> Shape:
    """Count paths by their pattern."""
    return Counter(map(pattern_of, paths))


def total(shapes: Iterable[Shape]) -> Shape:
    """Add up shapes."""
    added = Shape()
    for shape in shapes:
        added.update(shape)
    return added


def last_part(files: Mapping[str, Shape], usual: Shape) -> set[str]:
    """Divide the usual ones among these files into saves, in their order. Return the last, if it is partial.

    A save also ends when a pattern exceeds its usual count: the next one may have overwritten what it lacks.
    """
    part: set[str] = set()
    lacking = usual.copy()
    for name, shape in files.items():
        if usual.keys().isdisjoint(shape):
            continue
        if lacking.keys().isdisjoint(shape):
            part, lacking = set(), usual.copy()
        part.add(name)
        lacking -= shape
    return part if lacking else set()


class Usual:
    """The shapes of the last saves of one mirror."""

    def __init__(self) -> None:
        self._shapes: dict[str, deque[Shape]] = {}  # by pattern

    def learn(self, shape: Shape) -> None:
        """Note a save that is over."""
        for pattern in shape:
            shapes = self._shapes.get(pattern) or deque(maxlen=_REMEMBERED)
            shapes.append(shape)
            put_newest(self._shapes, pattern, shapes, MAX_PATTERNS)

    def examples(self, pattern: str) -> int:
        """Return how many of the remembered saves had a pattern."""
        return len(self._shapes.get(pattern, ()))

    def beside(self, patterns: Iterable[str]) -> Shape:
        """Return the files that saves with these patterns usually have."""
        usual = Shape()
        for shapes in self._histories(patterns):
            usual |= _in_common(shapes)
        return usual

    def doubt(self, shape: Shape) -> int:
        """Return 0 if a save has all that is usual, 1 if it is new, else how many saves had more than it."""
        fuller = (len(shapes) for shapes in self._histories(shape) if not _in_common(shapes) <= shape)
        return max(fuller, default=int(not all(map(self.examples, shape))))

    def _histories(self, patterns: Iterable[str]) -> Iterable[deque[Shape]]:
        """Most patterns of a save have the same history, and a save may have thousands."""
        histories = filter(None, map(self._shapes.get, patterns))
        return {tuple(map(id, shapes)): shapes for shapes in histories}.values()


def _in_common(shapes: deque[Shape]) -> Shape:
    exceptions = 1 if len(shapes) > 2 else 0
    # A pattern that all but one of them have is in one of any two.
    patterns = shapes[-1].keys() | shapes[0].keys()
    return +Shape({pattern: sorted(shape[pattern] for shape in shapes)[exceptions] for pattern in patterns})
