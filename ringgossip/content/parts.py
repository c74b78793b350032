"""Which files a checkpoint has, in a form that fits into its record.

Here a *part* is the pattern of a file, so all shards of a model are one part. A file with data in it adds a
second part, which an empty file lacks. `VersionAttributes.parts` holds the sorted 16-bit hashes of the parts;
of very many, only the lowest. Any node can thus compare two saves without having either.

Each further file of a pattern adds a part too, because ranks die on their own. Notes are no parts.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from posixpath import basename
from typing import Final

from ringgossip.content.loading import is_training_state
from ringgossip.content.order import pattern_of
from ringgossip.content.record import Record

_HASH_BYTES: Final = 2
_MAX_PARTS: Final = 48
BULK: Final = 0.9  # of a checkpoint's bytes. The rest are results and notes, which come and go.
_MAX_COUNTED: Final = 16  # files of one pattern; more would crowd the other parts out of a record
_NO_PART: Final = bytes(_HASH_BYTES)  # With this hash, old records mark a folder that has files of ranks.
_NOT_FOR_PROGRAMS: Final = (".log", ".md", ".png", ".jpg", ".gif", ".mp4")
_TEXT: Final = (".json", ".jsonl", ".txt", ".yaml", ".yml", ".csv")
_BESIDE_WEIGHTS: Final = re.compile(r"tokenizer|^spiece|\.(jinja|py|toml)$", re.IGNORECASE)
_QUIET_NS: Final = 5 * 10**9


def is_for_people(path: str) -> bool:
    """Return whether a file has a format from which no program resumes."""
    return path.endswith(_NOT_FOR_PROGRAMS)


def is_text(path: str) -> bool:
    """Return whether a file has a format for text or for people, and so holds no weights."""
    return path.endswith(_TEXT) or is_for_people(path)


def may_be_model(path: str) -> bool:
    """Return False for a file whose name shows that it is text, a tokenizer, or the state of a trainer."""
    return not (is_text(path) or is_training_state(path) or _BESIDE_WEIGHTS.search(basename(path)))


def without_notes(times: Mapping[str, int], last_file: str = "") -> list[str]:
    """Return the files of a checkpoint, given their mtimes, without those that only describe it.

    An evaluator adds its results to some checkpoints, and the next one is complete without them. Such
    text is written after the file that completes the folder, or after a quiet moment that follows the rest.
    """
    saved = [path for path in times if not is_for_people(path)]
    tensors = [times[path] for path in saved if not path.endswith(_TEXT)]
    if last_file in times:
        ended_at = max([times[last_file], *tensors])
    else:
        ended_at = max(tensors or times.values(), default=0) + _QUIET_NS
    return [path for path in saved if times[path] <= ended_at]


def parts_of(has_data: Mapping[str, bool]) -> bytes:
    """Return the parts of a checkpoint, given the relative path of each file, and whether it has data."""
    parts = set(map(pattern_of, has_data))
    for part, files in Counter(pattern_of(path) for path in has_data if has_data[path]).items():
        parts |= {part + "\0" * count for count in range(1, min(files, _MAX_COUNTED) + 1)}
    return _packed(parts)


def file_names_of(paths: Iterable[str]) -> bytes:
    """Return `VersionAttributes.file_names`, which `lacks_parts` compares too."""
    return _packed(paths)


def _packed(parts: Iterable[str]) -> bytes:
    hashes = {blake2b(part.encode(), digest_size=_HASH_BYTES).digest() for part in parts}
    return b"".join(sorted(hashes)[:_MAX_PARTS])


def lacks_parts(parts: bytes, of: bytes) -> bool:
    """Return whether one checkpoint is known to lack a part `of` another. Empty bytes mean unknown."""
    if not parts:
        return False
    ours = _hashes(parts)
    missing = _hashes(of) - ours
    if len(parts) >= _MAX_PARTS * _HASH_BYTES:
        return any(part < max(ours) for part in missing)  # Higher ones may have been left out.
    return bool(missing)


def is_thinner(new: Record, old: Record) -> bool:
    """Return whether `new` lacks files of `old`, and so must not end it."""
    if old.is_folder and bool(new.attrs.parts) != bool(old.attrs.parts):
        return new.size < BULK * old.size  # as when a command has published one of them
    return lacks_parts(new.attrs.parts, of=old.attrs.parts)


def yields_to(parts: bytes, size: int, other: Record) -> bool:
    """Return whether a save is a remnant of `other`. If each lacks something, the smaller one is."""
    if not lacks_parts(parts, of=other.attrs.parts):
        return False
    return size < other.size or not lacks_parts(other.attrs.parts, of=parts)


def _hashes(parts: bytes) -> set[bytes]:
    return {parts[start : start + _HASH_BYTES] for start in range(0, len(parts), _HASH_BYTES)} - {_NO_PART}
