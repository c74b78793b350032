"""Do the same work for several files in step, so that they share what is dear: syncs and commits.

The work for one file is a generator that yields where it is about to wait for the disk. All of them
are brought to that point first; then the first one's sync or commit does for the others.
"""

from collections.abc import Generator, Iterable
from typing import TypeVar

T = TypeVar("T")
Steps = Generator[None, None, T]


def in_step(works: Iterable[Steps[T]]) -> list[T | Exception]:
    """Return what each returned or raised: one that fails takes no other with it."""
    running = dict(enumerate(works))
    results: dict[int, T | Exception] = {}
    while running:
        for place, work in list(running.items()):
            try:
                next(work)
            except Exception as end:
                results[place] = end.value if isinstance(end, StopIteration) else end
                del running[place]
    return [results[place] for place in range(len(results))]


def only(results: list[T | Exception]) -> T:
    """Return the result of a batch of one, or raise its error."""
    [result] = results
    if isinstance(result, Exception):
        raise result
    return result
