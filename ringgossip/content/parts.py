"""Which files a checkpoint has, in a form that fits into its record.

A *part* is a file's path without its numbers and ids, so all shards of a model are one part. A file with data
in it adds a second part, which an empty file lacks. `Life.parts` holds the sorted 16-bit hashes of the parts;
of very many, only the lowest. Any node can thus compare two saves without having either.

Each further rank's file adds a part too, because ranks die on their own. Logs and results are no parts.
"""

import re
from collections import Counter
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from ringgossip.content.checkpoints import names_a_rank
from ringgossip.content.order import template
from ringgossip.content.record import Record

_HASH_BYTES: Final = 2
_MAX_PARTS: Final = 48
BULK: Final = 0.9  # of a checkpoint's bytes. The rest are results and notes, which come and go.
_MAX_RANKS: Final = 16  # Those of one machine; more would crowd the other parts out of a record.
_HAS_RANKS: Final = bytes(_HASH_BYTES)  # a further part, which sorts first
_NOTE: Final = re.compile(
    r"(?<![a-z])(eval|result|metric|score|prediction).*\.(jsonl?|txt|ya?ml|csv)$|\.(log|md|png|jpg|gif|mp4)$"
)


def is_note(path: str) -> bool:
    """Return whether a file in a checkpoint only describes it, so that no program needs it to resume."""
    return _NOTE.search(path) is not None


def parts_of(has_data: Mapping[str, bool]) -> bytes:
    """Return the parts of a checkpoint, given the relative path of each file, and whether it has data."""
    needed = [path for path in has_data if not is_note(path)] or list(has_data)  # Empty parts mean unknown.
    parts = set(map(template, needed))
    for part, files in Counter(template(path) for path in needed if has_data[path]).items():
        ranks = min(files, _MAX_RANKS) if "rank" in part else 1
        parts |= {part + "\0" * rank for rank in range(1, ranks + 1)}
    hashes = {blake2b(part.encode(), digest_size=_HASH_BYTES).digest() for part in parts}
    if any(map(names_a_rank, needed)):
        hashes.add(_HAS_RANKS)
    return b"".join(sorted(hashes)[:_MAX_PARTS])


def has_ranks(parts: bytes) -> bool:
    """Return whether a checkpoint has files of single ranks, so that other machines may have the rest."""
    return parts.startswith(_HAS_RANKS)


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
