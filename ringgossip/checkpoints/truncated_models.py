"""Judge a model or a folder that a scan has found, by its bytes and its predecessor. `publish` skips this."""

import os
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from ringgossip._base.text import command_for, quoted
from ringgossip.content.checkpoints import SAFETENSORS_TEMPORARY
from ringgossip.content.chunks import hash_stream
from ringgossip.content.folders import Entry, Listing
from ringgossip.content.kinds import open_steady
from ringgossip.content.kinds.formats import judge
from ringgossip.content.manifest import Manifest
from ringgossip.content.named_paths import is_pointer_name
from ringgossip.content.parts import (
    BULK,
    file_names_of,
    is_text,
    lacks_parts,
    may_be_model,
    parts_of,
    without_notes,
    yields_to,
)
from ringgossip.content.pointers import MAX_POINTER_BYTES
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.filters import NOTHING_EXCLUDED, InnerExclusions
from ringgossip.folders.publishing.save_checks import Expectation
from ringgossip.folders.rules.sharing.early import is_log
from ringgossip.storage.files.folders import excluded_files, scan
from ringgossip.storage.published.reading import TruncatedSave

_BLOCK_BYTES: Final = 1 << 16


class _Contents(NamedTuple):
    has_data: bool = True
    flaw: str = ""
    is_empty: bool = False


def check_save(
    source: Path, expected: Expectation, excluded: InnerExclusions = NOTHING_EXCLUDED
) -> tuple[bytes, bytes]:
    """Return the attributes `parts` and `file_names` of a save, or raise `TruncatedSave`. Blocks.

    They describe what the program has saved, with the `excluded` files. So a checkpoint without its optimizer
    state is no remnant beside one that was sent before that pattern applied.
    """
    if expected.name.endswith("/"):
        try:
            files = {entry.path: state for entry, state in scan(source, excluded) if entry.is_file}
        except OSError:
            return b"", b""  # The store reports it.
        files = {path: files[path] for path in files if not Path(path).match(SAFETENSORS_TEMPORARY)}
        if expected.is_checkpoint and not files:
            raise _truncated(source, expected, "has only temporary files")
        unsent = excluded_files(source, excluded)
        times = {path: state.st_mtime_ns for path, state in (files | unsent).items()}
        saved = without_notes(times, expected.last_file)
        parts = _check_folder(source, files, unsent, saved, expected)
        return parts, file_names_of(saved) if parts else b""
    contents = _read(source)
    if contents.flaw:
        raise _truncated(source, expected, contents.flaw)
    before = expected.predecessor
    if contents.is_empty and _is_empty_report(expected):
        return b"", b""
    if not contents.has_data and before is not None and not _is_zeros(before):
        raise _truncated(source, expected, f"is empty or has only zeros, unlike {before.key.text}")
    if contents.is_empty and not expected.may_be_a_marker:
        raise ArtifactRefused(f"{source} is empty, so it is no version of {expected.name}: narrow `match:`")
    return b"", b""


def _is_empty_report(expected: Expectation) -> bool:
    """Return whether a program writes a file empty on purpose, like a list of the samples that have failed.

    Repetition alone does not show that: a job that runs out of memory in each save empties its weights too.
    """
    before = expected.predecessor
    was_tiny = before is not None and before.size <= MAX_POINTER_BYTES
    is_report = was_tiny or is_text(expected.name) or is_log(Path(expected.name).name)
    return expected.was_empty_before and is_report and not is_pointer_name(expected.name)


def _check_folder(
    top: Path,
    files: dict[str, os.stat_result],
    unsent: dict[str, os.stat_result],
    saved: list[str],
    expected: Expectation,
) -> bytes:
    has_data = {}
    for path in saved or files:  # Empty parts would mean unknown.
        contents = _Contents(unsent[path].st_size > 0) if path in unsent else _read(top / path)
        if contents.flaw and saved:
            raise _truncated(top, expected, f"is incomplete: {path} {contents.flaw}")
        has_data[path] = contents.has_data
    parts = parts_of(has_data) if expected.is_checkpoint else b""
    before = expected.predecessor
    if before is None:
        return parts
    has_model = any(has_data[path] and may_be_model(path) for path in has_data)
    if top.is_symlink() and not has_model and lacks_parts(parts, of=before.attrs.parts):
        # A program has moved `last` to its next step, and written only the configuration so far.
        raise _truncated(
            top, expected, f"leads to a folder without weights, unlike version {before.sequence}"
        )
    if expected.is_next_run and lacks_parts(before.attrs.parts, of=parts):
        return parts  # It saves other files, such as an adapter instead of the model.
    size = sum(state.st_size for state in files.values())
    has_last_file = has_data.get(expected.last_file, False)
    if (has_last_file or top.is_symlink()) and size >= BULK * before.size:
        return parts  # It lacks at most what was added to the last save, such as an evaluator's results.
    newest = max((state.st_mtime_ns for state in files.values()), default=0)
    if has_last_file and (files | unsent)[expected.last_file].st_mtime_ns >= newest:
        return parts  # Its writer got to the end: this run saves less, such as only an adapter.
    largest = max(files.values(), key=lambda state: state.st_size, default=None)
    if largest is not None and _is_linked_since(top, largest.st_mtime_ns):
        return parts  # A program moves its link after the save. The earlier target has a name of its own.
    # If some files are still those of the last version, the user has removed the others.
    is_saved_anew = all(state.st_mtime_ns > before.attrs.modified_ns for state in files.values())
    if is_saved_anew and yields_to(parts, size, before):
        raise _truncated(top, expected, f"lacks files that version {before.sequence} had")
    # If a version has no parts, only its size shows what is missing.
    is_comparable = parts and not before.attrs.parts and not expected.is_next_run
    if is_saved_anew and is_comparable and not has_data.get(expected.last_file):
        listing = Listing((Entry(path, state.st_size) for path, state in files.items()), before.chunk_size)
        if listing.size < BULK * before.size:
            raise _truncated(top, expected, f"is smaller than version {before.sequence}")
    return parts


def _is_linked_since(top: Path, modified_ns: int) -> bool:
    with suppress(OSError):
        return top.is_symlink() and top.lstat().st_mtime_ns >= modified_ns
    return False


def _read(path: Path) -> _Contents:
    # The store reports a file that is unreadable or changing.
    with suppress(ArtifactRefused, OSError), open_steady(path) as (file, size):
        if size == 0:
            return _Contents(has_data=False, is_empty=True)  # Its predecessor decides.
        return _Contents(not _is_blank(file, size), judge(file, size, path.name).flaw)
    return _Contents()


def _is_blank(file: BinaryIO, size: int) -> bool:
    """Return whether a file has only zeros, as it may after a power cut."""
    for _ in range(0, size, _BLOCK_BYTES):
        block = file.read(_BLOCK_BYTES)
        if block != bytes(len(block)):
            return False
    return True


def _is_zeros(record: Record) -> bool:
    """Return whether a version has only zeros, by its root: we may not have its bytes."""

    def hash_of_zeros(size: int) -> bytes:
        return hash_stream(BytesIO(bytes(size)), size, record.chunk_size)

    whole, rest = divmod(record.size, record.chunk_size)
    hashes = whole * hash_of_zeros(record.chunk_size) + hash_of_zeros(rest)
    return Manifest(record.size, record.chunk_size, hashes).root == record.root


def _truncated(source: Path, expected: Expectation, flaw: str) -> TruncatedSave:
    command = quoted("ringgossip", "publish", expected.kind, str(source), "--name", expected.name)
    remedy = f"if it is whole, run `{command}`"
    if expected.predecessor is not None:
        fetch = command_for("wait", "models", expected.predecessor.name)
        remedy = f"`{fetch}` fetches the one before; {remedy}"
    return TruncatedSave(f"{source} {flaw}, so its save seems interrupted; {remedy}")
