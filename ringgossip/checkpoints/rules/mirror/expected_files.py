"""Learn which files the saves of a mirror usually have, so that it can recognise a complete one.

A trainer has always saved `model-#.pt` with `optimizer-#.pt`, so a model alone is not yet a whole save. The
*usual* files for a pattern are what the last saves with that pattern had in common. Among three or more
saves, a single incomplete one does not change them. Otherwise, after one killed save, the next would be sent
when it is half written.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from fractions import Fraction
from typing import Final, cast

from ringgossip._base.bounded import put_newest
from ringgossip.content.order import pattern_of
from ringgossip.content.shards import shard_set

_REMEMBERED: Final = 12  # saves of each pattern
MAX_PATTERNS: Final = 4096  # Random names each have a pattern of their own.

Shape = Counter[str]  # the number of files of each pattern


def shape_of(paths: Iterable[str]) -> Shape:
    """Count paths by their pattern.

    A shard counts as its share of one file. A trainer that goes from four shards to three then lacks none.
    """
    shape = Shape()
    for path in paths:
        shards = shard_set(path)
        count = 1 if shards is None else Fraction(1, max(1, int(shards.total)))
        shape[pattern_of(path)] += cast("int", count)  # `Counter` takes any number, but its stub does not.
    return shape


def total(shapes: Iterable[Shape]) -> Shape:
    """Add up shapes."""
    added = Shape()
    for shape in shapes:
        added.update(shape)
    return added


def last_part(files: Mapping[str, Shape], expected: Shape) -> set[str]:
    """Divide `files`, in their order, into saves of the `expected` shape; return the last if incomplete.

    Of `model-2`, `optimizer-2` and `model-3`, that is `model-3`. If the last save is complete, the result is
    empty. Files without a usual pattern are ignored.

    A file begins a new save if the current one has enough of its pattern. The current one need not be
    complete: a later save may have overwritten its `optimizer.pt`, which then comes later in the order.
    """
    part: set[str] = set()
    lacking = expected.copy()
    for name, shape in files.items():
        if expected.keys().isdisjoint(shape):
            continue
        if lacking.keys().isdisjoint(shape):
            part, lacking = set(), expected.copy()
        part.add(name)
        lacking -= shape
    return part if lacking else set()


class ExpectedFiles:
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

    def expected_with(self, patterns: Iterable[str]) -> Shape:
        """Return the usual shape of the saves that have any of these patterns; empty if none is known."""
        expected = Shape()
        for shapes in self._histories(patterns):
            expected |= _in_common(shapes)
        return expected

    def missing_from(self, shape: Shape) -> Shape:
        """Return the usual files that a save with this shape lacks."""
        return self.expected_with(shape) - shape

    def doubt(self, shape: Shape) -> int:
        """Return how strongly earlier saves suggest that a save with this shape is incomplete.

        If it lacks a usual file, that is the number of remembered saves on which the expectation rests.
        Otherwise it is 1 if one of its patterns is new, and 0 if none is. The caller waits longer the higher
        it is.
        """
        fuller = (len(shapes) for shapes in self._histories(shape) if not _in_common(shapes) <= shape)
        return max(fuller, default=int(not all(map(self.examples, shape))))

    def _histories(self, patterns: Iterable[str]) -> Iterable[deque[Shape]]:
        """Return the remembered shapes for each of these patterns, without duplicate histories.

        Most patterns of a save have the same history, and a save may have thousands.
        """
        histories = filter(None, map(self._shapes.get, patterns))
        return {tuple(map(id, shapes)): shapes for shapes in histories}.values()


def _in_common(shapes: deque[Shape]) -> Shape:
    """Return the lowest count of each pattern in these shapes; among three or more, the second lowest."""
    exceptions = 1 if len(shapes) > 2 else 0
    # A usual pattern is missing from at most one shape, so the first or the last shape must have it.
    patterns = shapes[-1].keys() | shapes[0].keys()
    # The unary plus drops the patterns whose count is 0.
    return +Shape({pattern: sorted(shape[pattern] for shape in shapes)[exceptions] for pattern in patterns})
