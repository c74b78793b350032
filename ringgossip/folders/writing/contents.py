"""Recognise and copy the content of a version at a path outside the store. Everything here blocks."""

import copy
import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import filterfalse
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base.descriptors import open_fd
from ringgossip._base.progress import advanced
from ringgossip.content.folders import Entry, Listing
from ringgossip.content.manifest import Manifest
from ringgossip.errors import ArtifactRefused
from ringgossip.protocol.catalog.delivered import Content, Files
from ringgossip.storage.files import folders, sqlite_files
from ringgossip.storage.files.disk import (
    WRITE_BEHIND_BYTES,
    AnyFile,
    Signature,
    begin_to_write,
    clone,
    copy_range,
    free_bytes,
    read_at,
    set_mtime,
    set_room_aside,
    write_back_in_steps,
)
from ringgossip.storage.files.hashing import also_writing, hash_file
from ringgossip.storage.files.letter_case import require_distinct_entries
from ringgossip.storage.files.openers import is_local
from ringgossip.storage.files.secret_scopes import Area
from ringgossip.storage.published.folders import hash_folder

_CHUNK_BYTES: Final = 1 << 20  # for listings that are not hashed
_BYTECODE: Final = "__pycache__"
_READ: Final = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC

# Hard-links a file of the replica, given its path there, and returns its hashes; see `upkeep/loans.py`.
Borrow = Callable[[str, Path], bytes | None]


def signature_at(
    path: Path, files: Files | None = None, restated: Callable[[Signature], Signature] = lambda found: found
) -> Signature | None:
    """Return a signature that changes with any write at or below `path`; None if nothing is there.

    While a folder has all of `files`, nothing else in it counts. Bytecode never does. `restated` is
    applied to each file's signature.
    """
    found = None
    try:
        found = path.lstat()
        if stat.S_ISDIR(found.st_mode):
            listing = Listing(filterfalse(_is_bytecode, files), _CHUNK_BYTES) if files else None
            if listing is None or (signatures := folders.file_signatures(path, listing)) is None:
                listing, signatures = _without_bytecode(path, _CHUNK_BYTES)
            return folders.combine_signatures(path, listing, list(map(restated, signatures)))
    except FileNotFoundError:
        # If `path` was there, something below it vanished during the scan.
        return None if found is None else signature_at(path, files, restated)
    except ArtifactRefused:
        pass  # No artifact looks like this folder, so its own signature is enough.
    return None if found is None else restated(Signature.of(found))


def _is_bytecode(entry: Entry) -> bool:
    """Return whether Python writes this when it imports a module from the folder."""
    parent, _, name = entry.path.rpartition("/")
    return name == _BYTECODE if entry.is_folder else parent.endswith(_BYTECODE) and ".pyc" in name


def _without_bytecode(top: Path, chunk_size: int) -> tuple[Listing, list[Signature]]:
    found = {entry: state for entry, state in folders.scan(top) if not _is_bytecode(entry)}
    listing = Listing(found, chunk_size)
    return listing, [Signature.of(found[entry]) for entry in listing.entries if entry.is_file]


def additions(top: Path, files: Files) -> Iterator[str]:
    """Yield the topmost paths that programs have added to a folder of these files, except bytecode."""
    ours = {entry.path for entry in files if not entry.is_folder}
    inner = {str(parent) for entry in files for parent in Path(entry.path).parents}
    inner.update(entry.path for entry in files if entry.is_folder)
    pending = [""]
    while pending:
        below = pending.pop()
        for found in list(os.scandir(top / below)):
            path = below + found.name
            if found.is_dir(follow_symlinks=False) and (path in inner or found.name == _BYTECODE):
                pending.append(f"{path}/")
            elif path not in ours and not _is_bytecode(Entry(path)):
                yield path


def is_partly_deleted(top: Path, files: Files, whole: Signature) -> bool:
    """Return whether a folder that had the signature `whole` has lost files, and is otherwise unchanged."""
    try:
        before = Listing(filterfalse(_is_bytecode, files), _CHUNK_BYTES)
        found = {
            entry: state for entry, state in folders.scan(top) if not (entry.is_folder or _is_bytecode(entry))
        }
    except NotADirectoryError, FileNotFoundError, ArtifactRefused:
        return False
    # A delivery gives all its files one mtime, so each that is left can stand in for all.
    left = {state.st_mtime_ns: Signature.of(state) for entry, state in found.items() if entry.is_file}
    count = sum(entry.is_file for entry in before.entries)
    restored = (folders.combine_signatures(top, before, [file] * count) for file in left.values())
    is_less = found.keys() < {entry for entry in before.entries if not entry.is_folder}
    return is_less and not top.is_symlink() and all(map(whole.same_file, restored))


def has_content(path: Path, content: Content) -> bool:
    """Return whether `path` has this content, and maybe additions; hashes it if type and size agree."""
    found = path.lstat()
    if content.target or stat.S_ISLNK(found.st_mode):
        return stat.S_ISLNK(found.st_mode) and str(path.readlink()) == content.target
    try:
        if content.is_folder and stat.S_ISDIR(found.st_mode):
            if content.files is not None:
                listing = Listing(content.files, content.chunk_size, may_be_empty=True)
                return folders.survey(path, listing) is not None and _has_files(path, listing, content)
            # Its author has left out the secrets, and we do not know in which area it was there.
            without_secrets = (partial(folders.list_source, area) for area in Area)
            ways: list[Callable[[Path, int], tuple[Listing, object]]]
            ways = [_without_bytecode, folders.list_folder, *without_secrets]
            return any(_has_files(path, way(path, content.chunk_size)[0], content) for way in ways)
        is_sized = not content.is_folder and stat.S_ISREG(found.st_mode) and found.st_size == content.size
        return is_sized and begins_with(path, content)
    except ArtifactRefused:  # It shrank meanwhile, or is a folder that no artifact can be.
        return False


def begins_with(path: Path, content: Content, start: int = 0) -> bool:
    """Return whether a file has this content at `start`. Raises `ArtifactRefused` if it is shorter."""
    with os.fdopen(os.open(path, _READ), "rb", buffering=0) as file:
        return _hashes_to(file.fileno(), content, start=start)


def _has_files(top: Path, listing: Listing, content: Content) -> bool:
    with closing(folders.FolderFiles(top, listing)) as files:
        return listing.size == content.size and _hashes_to(files, content)


def _hashes_to(file: AnyFile, content: Content, copy: int | None = None, start: int = 0) -> bool:
    """Return whether `file` has this content at `start`, and write what is hashed to `copy`.

    `content.root` may be only the start of a hash, which is all that a rollback states of the rejected file.
    """

    def read_plain(view: memoryview, offset: int) -> int:
        return read_at(file, view, start + offset)

    read_chunk = read_plain if copy is None else also_writing(read_plain, copy)

    def read(view: memoryview, offset: int) -> int:
        count = read_chunk(view, offset)
        if content.header and not offset and sqlite_files.is_database(view):
            sqlite_files.undo_mode_switch(view, bytes.fromhex(content.header))
        return count

    hashes = hash_file(read, content.size, content.chunk_size)
    root = Manifest(content.size, content.chunk_size, hashes).root.hex()
    expected = content.part or content.root
    return bool(expected) and root.startswith(expected)


@contextmanager
def _copying(
    source: Path, target: Path, modified_ns: int, reserve: int, mode: int = 0o666
) -> Iterator[tuple[int, int, int, bool]]:
    """Create `target` as a reflink if possible; yield both descriptors, the size, and whether it is one.

    Otherwise the caller copies the bytes, which must leave `reserve` bytes free. The copy is not synced.
    """
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    with open_fd(source, _READ) as old, open_fd(target, flags, mode) as new:
        found, is_clone = os.fstat(old), clone(old, new)
        # Check first: filling the disk only to find that out would break the programs that write to it.
        if not is_clone and found.st_size + reserve > free_bytes(target):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        yield old, new, found.st_size, is_clone
        if found.st_size > WRITE_BEHIND_BYTES and not is_local(new):
            write_back_in_steps(new)  # On NFS, setting a time waits for all of it.
        set_mtime(new, modified_ns or found.st_mtime_ns)
        if found.st_size >= _CHUNK_BYTES:  # Smaller files are written faster together.
            begin_to_write(new)


def copy_file(
    source: Path, target: Path, content: Content, modified_ns: int, reserve: int, mode: int = 0o666
) -> bool:
    """Copy and hash a file in one pass; return whether the copy has this content. The caller syncs it."""
    with _copying(source, target, modified_ns, reserve, mode) as (old, new, size, is_clone):
        try:
            if is_clone:
                return os.fstat(new).st_size == content.size and _hashes_to(new, content)
            if size == content.size > WRITE_BEHIND_BYTES:
                set_room_aside(new, size)
            return size == content.size and _hashes_to(old, content, copy=new)
        except ArtifactRefused:  # It shrank meanwhile.
            return False


class Unnamed(NamedTuple):
    """The result of `copy_unnamed`."""

    copies: list[Path]  # not synced
    hashes: dict[str, bytes]  # by the name of each file that was borrowed: those of the chunks that it fills


def copy_unnamed(
    source: Path, target: Path, listing: Listing, modified_ns: int, reserve: int, borrow: Borrow
) -> Unnamed:
    """Copy or borrow the files of a folder. Their names are numbers until `name_files`."""
    target.mkdir()
    made = Unnamed([], {})
    for entry, unnamed in zip(listing.entries, _unnamed(listing).entries, strict=True):
        if not entry.is_file:
            continue
        made.copies.append(copy := target / unnamed.path)
        if hashes := borrow(entry.path, copy):
            made.hashes[unnamed.path] = hashes
            continue
        mode = 0o777 if entry.executable else 0o666
        with _copying(source / entry.path, copy, modified_ns, reserve, mode) as (old, new, size, is_clone):
            if not is_clone:
                copy_range(old, 0, size, new, 0)
        advanced()
    return made


def has_unnamed(target: Path, listing: Listing, content: Content, made: Unnamed) -> bool:
    """Like `has_content`, for the result of `copy_unnamed`."""
    unnamed = _unnamed(listing)
    files = (entry for entry in unnamed.entries if entry.is_file)
    if listing.size != content.size or any(
        (target / entry.path).stat().st_size != entry.size for entry in files
    ):
        return False
    try:
        with closing(folders.FolderFiles(target, unnamed)) as opened:
            hashes = hash_folder(opened, made.hashes)
    except ArtifactRefused:
        return False
    return Manifest(content.size, content.chunk_size, hashes).root.hex() == (content.part or content.root)


def _unnamed(listing: Listing) -> Listing:
    """Return a listing of the same stream whose files have the names that `copy_unnamed` gives."""
    unnamed = copy.copy(listing)
    unnamed.entries = tuple(
        entry._replace(path=f".ringgossip-{number}.tmp") for number, entry in enumerate(listing.entries)
    )
    return unnamed


def name_files(target: Path, listing: Listing, modified_ns: int) -> set[Path]:
    """Finish the result of `copy_unnamed`; return the folders, relative to it, that remain to be synced."""
    require_distinct_entries(target, listing)
    parents = {Path()}
    for entry, unnamed in zip(listing.entries, _unnamed(listing).entries, strict=True):
        path = target / entry.path
        path.parent.mkdir(parents=True, exist_ok=True)
        parents.update(Path(entry.path).parents)
        if entry.target:
            path.symlink_to(entry.target)
        elif entry.is_folder:
            path.mkdir()
        else:
            (target / unnamed.path).rename(path)
        advanced()
    set_mtime(target, modified_ns)
    return parents


def write_file(target: Path, data: bytes, modified_ns: int) -> None:
    """Create a file. The caller syncs it."""
    with target.open("xb") as file:
        file.write(data)
        file.flush()
        set_mtime(file.fileno(), modified_ns)
