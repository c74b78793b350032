"""Games as JSON Lines: a text file with one game per line, which a writer appends to.

A version is the file up to its last complete line. The epoch in its metadata stays the same as long as each
version begins with all bytes of the one before, and changes when the file is truncated, replaced or
rewritten. Holders then keep the previous version, because its games may be in no other.

The content decides whether a file of games is JSON Lines, so `selfplay.jsonl.1` is too.

A version begins with the first game. Before that, the file may have a banner, the rest of a truncated line,
or the zeros that a truncation leaves under a writer which does not append.
"""

import codecs
import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from ringgossip._base.descriptors import open_fd
from ringgossip.content.kinds import open_steady
from ringgossip.errors import ArtifactRefused, OperationFailed

SKIPPED_BYTES: Final = "skipped_bytes"  # the metadata key for what precedes the first game
_COMPRESSED: Final = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd", b"BZh": "bzip2", b"\xfd7zXZ": "xz"}
_PARQUET: Final = b"PAR1"
_OWN_NAME: Final = "share it under a name of your own, as in --share rollouts=DIR"
_CONTROL_BYTE: Final = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")  # Text has none, but may have colours.
# A first line that only opens a value, or that breaks off before an indented one.
_SPREAD: Final = re.compile(rb"[\[{ ]+\r?\n|[^\n]*[\[{,] *\r?\n[ \t]")
_START_BYTES: Final = 4096
_MAX_PREAMBLE: Final = 4 << 20  # The first game must end within this many bytes after any zeros.
_SQLITE: Final = b"SQLite format 3\0"
_BLOCK_BYTES: Final = 1 << 16  # Small, because most files that are compared differ in their first line.


def check_start(start: bytes) -> str | None:
    """Return why a file that begins with these bytes is not JSON Lines, or None. Lines are not parsed."""
    if start[:_START_BYTES].removeprefix(codecs.BOM_UTF8).lstrip()[:1] in (b"{", b"["):
        return None
    return "does not begin with a JSON object or array"


def why_not_lines(start: bytes) -> str | None:
    """Return why a source that begins with these bytes cannot be published as JSON Lines, and the remedy."""
    for magic, program in _COMPRESSED.items():
        if start.startswith(magic):
            return (
                f"is compressed with {program}, so it is not JSON Lines or SQLite: unpack it, or {_OWN_NAME}"
            )
    if start.startswith(_PARQUET):
        return f"is Parquet, not JSON Lines or SQLite: {_OWN_NAME}"
    if problem := check_start(start):
        return f"{problem}, so it is not JSON Lines: remove what precedes the first game"
    if _SPREAD.match(start[:_START_BYTES].removeprefix(codecs.BOM_UTF8).lstrip()):
        return "is pretty-printed JSON, not JSON Lines: write each game on one line, as `jq -c` does"
    return None


def first_game(text: bytes) -> int | None:
    """Return the offset of the first line that is a game; None if there is none, or binary data before it."""
    for line in re.finditer(rb"^[\[{].*", text.partition(b"\0")[0], re.MULTILINE):
        if is_whole_value(line[0]):
            return line.start()
    return None


def why_not_database(start: bytes) -> str:
    """Return why a file is refused that has neither SQLite's header nor a game in a line."""
    is_explained = check_start(start) is None or start.startswith((*_COMPRESSED, _PARQUET))
    if is_explained and (why := why_not_lines(start)):
        return why
    if start.startswith(_SQLITE):
        return "is not an SQLite database: its header is cut short"
    if _CONTROL_BYTE.search(start) is None:  # For example, CSV.
        return f"is not an SQLite database or JSON Lines, but other text: {_OWN_NAME}"
    return f"is not an SQLite database, or is encrypted: to send it as it is, {_OWN_NAME}"


def is_lines(path: Path) -> bool:
    """Return whether a file has JSON Lines. Closing it drops the POSIX locks that this process has on it."""
    with suppress(OSError):  # The snapshot reports the error.
        if path.is_file():
            with open_fd(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY) as fd:
                return os.pread(fd, len(_SQLITE), 0) != _SQLITE and _has_game(fd)
    return False


def _has_game(fd: int) -> bool:
    """A bracket alone shows nothing: many logs begin with a time in brackets."""
    start = find_start(fd)
    first = os.pread(fd, _START_BYTES, start).removeprefix(codecs.BOM_UTF8).lstrip()
    if first.translate(None, b" \t").startswith((b'{"', b"[{", b"[[")):
        return True  # The first game may have any length.
    text = os.pread(fd, _MAX_PREAMBLE, start).removeprefix(codecs.BOM_UTF8).lstrip()
    return is_whole_value(text.partition(b"\n")[0])


def find_start(fd: int) -> int:
    """Return the offset at which a version of this file begins. Raises `OSError`."""
    zeros = _leading_zeros(fd)
    first = os.pread(fd, _BLOCK_BYTES, zeros)
    if check_start(first) is None:
        return zeros
    return zeros + (first_game(first) or first_game(os.pread(fd, _MAX_PREAMBLE, zeros)) or 0)


def _leading_zeros(fd: int) -> int:
    count = 0
    with suppress(OSError):
        count = os.lseek(fd, 0, os.SEEK_DATA)
    while (block := os.pread(fd, _BLOCK_BYTES, count)).startswith(b"\0"):
        count += len(block) - len(block.lstrip(b"\0"))
    return count


def count_games(text: bytes, in_game: bool) -> tuple[int, bool]:
    """Return how many non-blank lines begin in `text`, and whether it ends in one, as `in_game` began."""
    lines = text.translate(None, b" \t\r").split(b"\n")
    count = len(lines) - lines.count(b"") - (in_game and bool(lines[0]))
    return count, bool(lines[-1]) or (in_game and len(lines) == 1)


def check_arrival(path: Path) -> str | None:
    """Return why a downloaded replica is not JSON Lines, or None."""
    try:
        with open_steady(path) as (file, _):
            problem = check_start(file.read(_START_BYTES))
    except ArtifactRefused as refusal:
        return str(refusal)
    return problem and f"it {problem}"


def is_whole_value(line: bytes) -> bool:
    """Return whether a line without a newline is complete: an object or array that cannot be continued."""
    if not line.rstrip().endswith((b"}", b"]")):
        return False
    # Python also writes NaN, Infinity and lone surrogates, which strict JSON lacks.
    for written, strict in ((b"NaN", b"0"), (b"Infinity", b"0"), (rb"\u", rb"\u00")):
        line = line.replace(written, strict)
    try:
        # `Raw` only checks the syntax. As objects, a list of moves takes twenty times the size of its text.
        msgspec.json.decode(line.removeprefix(codecs.BOM_UTF8), type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:
        return False
    return True


def is_start_of_any(path: Path, others: Iterable[Path], stopped: Callable[[], bool]) -> bool:
    """Return whether one of the other files begins with all bytes of `path`. Raises `OSError`."""
    size = path.stat().st_size
    for other in others:
        if other.stat().st_size < size:
            continue
        with path.open("rb") as ours, other.open("rb") as theirs:
            while (block := ours.read(_BLOCK_BYTES)) and block == theirs.read(len(block)):
                if stopped():
                    raise OperationFailed("the peer is stopping")
            if not block:
                return True
    return False
