"""Which files share a pack, and which packs are written anew.

A pack never changes, so deleted files leave dead bytes in it, and each small change makes a small pack.
Rewriting the worst of them bounds both: at least half of each pack is in use, and few are small.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from ringgossip.trees.rules.format import NO_PACK, Entry, PackRef

PACK_FILES = 1024
PACK_BYTES: Final = 64 << 20
MAX_SMALL_PACKS = 16
_SMALL_FRACTION: Final = 4


def packing_order(path: str) -> tuple[str, str]:
    """Return a sort key that keeps together what readers select: a suffix, or a folder."""
    return path.rpartition("/")[2].partition(".")[2].rpartition(".")[2], path


def in_packs(files: Iterable[tuple[str, int]]) -> Iterator[list[str]]:
    """Group paths, which come with their sizes."""
    paths: list[str] = []
    total = 0
    for path, size in files:
        if len(paths) >= PACK_FILES or total + size > PACK_BYTES:
            yield paths
            paths = []
            total = 0
        paths.append(path)
        total += size
    if paths:
        yield paths


def without(packs: Mapping[int, PackRef], entries: Iterable[Entry]) -> dict[int, PackRef]:
    """Return the packs that are still in use once these entries have gone."""
    left = dict(packs)
    for entry in entries:
        if entry.pack != NO_PACK:
            part, size, live_bytes, live_files = left[entry.pack]
            left[entry.pack] = PackRef(part, size, live_bytes - entry.size, live_files - 1)
    return {slot: pack for slot, pack in left.items() if pack.live_files}


def to_rewrite(packs: Collection[PackRef]) -> set[int]:
    """Return the slots of the packs whose files should move into new ones."""
    wasteful = [pack for pack in packs if 2 * pack.live_bytes < pack.size]
    small = sorted(filter(_is_small, packs), key=lambda pack: pack.live_bytes)
    # Only the smaller half is merged, so that a byte moves a few times, and not with each merge.
    merged = small[: len(small) - MAX_SMALL_PACKS // 2] if len(small) > MAX_SMALL_PACKS else []
    return {pack.part.slot for pack in (*wasteful, *merged)}


def _is_small(pack: PackRef) -> bool:
    has_few_files = pack.live_files * _SMALL_FRACTION < PACK_FILES
    return has_few_files and pack.live_bytes * _SMALL_FRACTION < PACK_BYTES
