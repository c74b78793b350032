"""Which files a checkpoint has, in a form that fits into its record.

A *part* is a file's path without its numbers and ids, so all shards of a model are one part. A file with data
in it adds a second part, which an empty file lacks. `Life.parts` holds the sorted 16-bit hashes of the parts;
of very many, only the lowest. Any node can thus compare two saves without having either.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from ringgossip.content.order import template
from ringgossip.content.record import Record

_HASH_BYTES: Final = 2
_MAX_PARTS: Final = 48
BULK: Final = 0.9  # of a checkpoint's bytes. The rest are results and notes, which come and go.


def parts_of(has_data: Mapping[str, bool]) -> bytes:
    """Return the parts of a checkpoint, given the relative path of each file, and whether it has data."""
    parts = {template(path) for path in has_data}
    parts |= {f"{template(path)}\0" for path in has_data if has_data[path]}
    hashes = {blake2b(part.encode(), digest_size=_HASH_BYTES).digest() for part in parts}
    return b"".join(sorted(hashes)[:_MAX_PARTS])


def lacks_parts(parts: bytes, of: bytes) -> bool:
    """Return whether one checkpoint is known to lack a part `of` another. Empty bytes mean unknown."""
    if not parts:
        return False
    ours = _hashes(parts)
    missing = _hashes(of) - ours
    if len(ours) >= _MAX_PARTS:
        return any(part < max(ours) for part in missing)  # Higher ones may have been left out.
    return bool(missing)


def is_thinner(new: Record, old: Record) -> bool:
    """Return whether `new` lacks files of `old`, and so must not end it."""
    if new.life.parts and old.is_folder and not old.life.parts:
        return new.size < BULK * old.size  # A command or an older release has published `old`.
    return lacks_parts(new.life.parts, of=old.life.parts)


def yields_to(parts: bytes, size: int, rival: Record) -> bool:
    """Return whether a save must leave its name to `rival`. If each lacks something, the smaller yields."""
    if not lacks_parts(parts, of=rival.life.parts):
        return False
    return size < rival.size or not lacks_parts(rival.life.parts, of=parts)


def _hashes(parts: bytes) -> set[bytes]:
    return {parts[start : start + _HASH_BYTES] for start in range(0, len(parts), _HASH_BYTES)}
