"""Check a folder of `torch.distributed.checkpoint` against its metadata, without unpickling.

The metadata file is a pickle with one (relative_path, offset, length) entry per stored item.
`pickletools.genops` only parses opcodes: it imports nothing and calls nothing. Shards that no
entry names may be empty: torch creates one file per writer thread, also for idle threads.
"""

import pickletools
import re
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Final

from ringgossip.content.kinds import open_steady
from ringgossip.errors import ArtifactRefused

METADATA: Final = ".metadata"
FIRST_SHARD: Final = "__0_0.distcp"  # of the rank that also writes the metadata
# Larger metadata files are not parsed. This size holds about half a million checkpoint items.
MAX_METADATA_BYTES: Final = 64 * 2**20

_METADATA_NAME: Final = re.compile(r"(__[0-9]+)?\.metadata")  # per rank with `use_collectives=False`
_RANK: Final = re.compile(r"__[0-9]+")
_PICKLE: Final = b"\x80"


def has_metadata(shard: str, names: set[str]) -> bool:
    """Return whether `names` has the metadata file for `shard`, which torch writes last."""
    path = PurePosixPath(shard)
    rank = _RANK.match(path.name)
    prefixes = ("",) if rank is None else ("", rank[0])
    return any(str(path.with_name(prefix + METADATA)) in names for prefix in prefixes)


def may_span_machines(top: Path, files: Collection[str]) -> bool:
    """Return whether the metadata in a folder leaves room for shards on other machines. Blocks."""
    if METADATA not in files:
        return any(map(_METADATA_NAME.fullmatch, files))  # That of one rank does not name the others.
    with (top / METADATA).open("rb") as file:
        pickled = file.read(MAX_METADATA_BYTES)
    try:
        return any(shard not in files for shard in _shard_sizes(pickled))
    except ValueError:
        return len(pickled) == MAX_METADATA_BYTES  # Otherwise it is torn, and `check_shards` refuses it.


def check_shards(top: Path, sizes: Mapping[str, int | None]) -> Iterator[str]:
    """Check each metadata file in `sizes` (path -> bytes, None for a link); yield warnings.

    Raises `ArtifactRefused` with the name of a shard that is missing, empty or truncated.
    """
    has_shards = {PurePosixPath(name).parent for name in sizes if name.endswith(".distcp")}
    for name in sizes:
        if not name.endswith(METADATA) or not _METADATA_NAME.fullmatch((path := PurePosixPath(name)).name):
            continue
        with open_steady(top / name) as (file, size):
            pickled = file.read(size if size <= MAX_METADATA_BYTES else 0)
        if size and not pickled.startswith(_PICKLE):
            if path.parent in has_shards:
                yield f"{name} is too large or not a pickle: its shards are accepted unchecked"
            continue
        refusal = f"{top} is not a complete checkpoint: {name}"
        try:
            needed = _shard_sizes(pickled)
        except ValueError:
            if path.parent in has_shards:
                raise ArtifactRefused(f"{refusal} is truncated or damaged") from None
            continue  # No shards are next to this file, so it is not torch's metadata.
        for shard, length in sorted(needed.items()):
            stored = str(path.parent / shard)
            if stored not in sizes:
                raise ArtifactRefused(
                    f"{refusal} names {shard!r}, which is missing: gather the shards of all ranks first"
                )
            found = sizes[stored]
            found = (top / stored).stat().st_size if found is None else found
            if found < max(length, 1):
                state = f"has {found} of {length} bytes" if found else "is empty"
                raise ArtifactRefused(f"{refusal} names {shard!r}, which {state}")


def _shard_sizes(pickled: bytes) -> dict[str, int]:
    """Return the min size of each shard that the metadata names. Raises `ValueError` for a bad pickle."""
    needed: dict[str, int] = {}
    recent: deque[object] = deque(maxlen=6)
    for value in _values(pickled):
        recent.append(value)
        match recent:
            case ["relative_path", str(shard), "offset", int(offset), "length", int(length)]:
                needed[shard] = max(needed.get(shard, 0), offset + length)
    return needed


def _values(pickled: bytes) -> Iterator[object]:
    """Yield the strings and integers of a pickle in order, and None for every other opcode."""
    # The pickle's memo table. Only strings are kept, because no other value that we need is memoized.
    memo: dict[int, object] = {}
    memoized = 0
    value: object = None
    for opcode, argument, _ in pickletools.genops(pickled):
        name = opcode.name
        if name in ("MEMOIZE", "BINPUT", "LONG_BINPUT"):
            if isinstance(value, str):
                memo[memoized if argument is None else argument] = value
            memoized += 1
        elif name != "FRAME":
            is_reference = name in ("BINGET", "LONG_BINGET")
            value = memo.get(argument) if is_reference and argument is not None else argument
            yield value
