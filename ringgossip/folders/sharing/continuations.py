"""Choose the pairs of files in which games may count twice: a gone node's file, and later ones.

A machine comes back under a new node name, and publishes its file of games again, with more games in it. The
new file continues the old one, and a reader that has both finds the old games twice.

A fleet has too many files to compare all pairs. A file that continues another has the same name, or it was
being written when its machine went: it is then among the last of the old node, and the first of the new.

A node may also be lost during a rotation: it has sent `games.jsonl.1`, but not yet the emptied `games.jsonl`.
So a file is compared with its own node's rotated names too.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from ringgossip.content.record import Record

_MAX_GONE: Final = 100  # of each name, only the files of the nodes that went last are compared
_MAX_GONE_NODES: Final = 10  # whose last files are also compared with other names
_NEIGHBOURS: Final = 3  # the last files of a gone node, and the next files of each node
_MAX_ROTATED: Final = 10  # of the rotated names of a file, those that were published last


def possible_continuations(
    files: Iterable[Record], is_living: Callable[[str], bool]
) -> Iterator[tuple[Record, list[Record]]]:
    """Yield the files of gone nodes, the latest first, each with the files that may continue it."""
    ordered = sorted(files, key=lambda record: record.attrs.published_at)
    by_name: dict[str, list[int]] = {}  # indices into `ordered`
    by_node: dict[str, list[int]] = {}
    by_rotation: dict[tuple[str, str], list[int]] = {}
    for index, record in enumerate(ordered):
        by_name.setdefault(record.name, []).append(index)
        by_node.setdefault(record.origin, []).append(index)
        by_rotation.setdefault(_rotation_of(record), []).append(index)
    gone = {node: indices for node, indices in by_node.items() if not is_living(node)}
    went_last = sorted(gone.values(), key=lambda indices: indices[-1])[-_MAX_GONE_NODES:]
    last_files = {index for indices in went_last for index in indices[-_NEIGHBOURS:]}
    counts: Counter[str] = Counter()
    for index, old in reversed(list(enumerate(ordered))):
        if old.origin not in gone or counts[old.name] == _MAX_GONE:
            continue
        counts[old.name] += 1
        later = _after(index, by_name[old.name])
        later += _after(index, by_rotation[_rotation_of(old)][-_MAX_ROTATED:])
        if index in last_files:
            later += (new for indices in by_node.values() for new in _after(index, indices)[:_NEIGHBOURS])
        candidates = (ordered[new] for new in dict.fromkeys(later))
        if alike := [new for new in candidates if (new.kind, new.is_jsonl) == (old.kind, old.is_jsonl)]:
            yield old, alike


def _rotation_of(record: Record) -> tuple[str, str]:
    """Return the author, and the name without a final number such as `.1`."""
    stem, _, suffix = record.name.rpartition(".")
    return record.origin, stem if suffix.isdigit() else record.name


def _after(index: int, indices: list[int]) -> list[int]:
    return indices[bisect_right(indices, index) :]
