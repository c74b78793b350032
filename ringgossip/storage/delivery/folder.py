"""Put versions into a user's folder and remove them again, without ever destroying a user's file.

A path is *ours* if the ledger lists it and it still has a content that the ledger names. Only such a path is
overwritten or deleted. A delivery takes these steps, and may be killed after any of them:

1. Copy the version to a staging path, hashing it on the way, and sync the copy.
2. Add the new content to the path's entry, durably. The old and the new content are now both ours.
3. Remove the old sidecars.
4. Exchange the copy with the old file. If another program changed that since the last check, undo this.
5. Reduce the entry to the new content.
6. Place each new sidecar by steps 1, 2, 4 and 5.

A longer version of the kind `files` is appended instead, after step 2. After a crash a delivery compares
what is there with what should be, and does the rest. The deliveries of a batch take each step together, and
share its syncs and its commit (`rounds.py`).

A folder is ours file by file. What programs add to it moves to the next version after step 4, and stays when
the folder is removed.

Names come from other nodes. Admission keeps `..` and absolute paths out of them, and no symlink below the
folder is followed.
"""

import contextlib
import os
import stat
import time
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, count, repeat
from pathlib import Path, PurePosixPath
from typing import Final

from ringgossip._base.clock import monotonic
from ringgossip._base.disks import threshold
from ringgossip._base.durable import sync_file
from ringgossip._base.log import log
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.folders import Listing
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import MAX_BUNDLE_BYTES, unpack
from ringgossip.errors import ArtifactRefused, OperationFailed, StoreError
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.choice import outranks
from ringgossip.protocol.catalog.delivered import Content, Entry, Files, may_append
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.storage.delivery.appending import Chunks, append
from ringgossip.storage.delivery.contents import (
    additions,
    begins_with,
    copy_file,
    copy_unnamed,
    has_content,
    has_unnamed,
    is_partly_deleted,
    name_files,
    signature_at,
    write_file,
)
from ringgossip.storage.delivery.ledger import Ledger, read_entries
from ringgossip.storage.delivery.rounds import Rounds
from ringgossip.storage.delivery.staging import Lane, Staging
from ringgossip.storage.files import sqlite_files
from ringgossip.storage.files.disk import (
    Signature,
    Steps,
    exchange,
    in_step,
    rename_if_free,
    set_mtime,
    sync_folder,
)
from ringgossip.storage.files.folders import list_folder, remove_all
from ringgossip.storage.store import MIN_FREE_BYTES

LEDGERS: Final = "delivered"  # the subfolder of the data folder that holds the ledgers
_LEDGER_XATTR: Final = "user.ringgossip.ledger"  # on a delivery folder: the path of its ledger
BACKUP: Final = ".ringgossip-backup."
_MAX_BACKUP_STEM: Final = 200  # bytes of the original name in the name of a backup
_RACED: Final = "another program changed it during the delivery"


class Blocked(OperationFailed):
    """Something that is not ours is in the way. The message completes "PATH is not delivered: ..."."""


class Unsettled(Blocked):
    """A user's file is in the way, and has changed too recently to be replaced or reported."""


class SourceChanged(StoreError):
    """Our copy of `record` is gone, or is not what was published."""

    def __init__(self, record: Record, path: Path) -> None:
        super().__init__(f"{path} is gone, or is not what was published")
        self.record = record


@dataclass(frozen=True, slots=True)
class Source:
    """A version, and where it can be read."""

    record: Record
    path: Path
    listing: Listing | None = None  # of a folder; None: list it now
    header: bytes = b""  # of a database, as published
    chunks: Chunks | None = None  # of the kind `files`; read instead of `path` if that is not a file


@dataclass(frozen=True, slots=True)
class Order:
    """What one path should hold."""

    path: str
    source: Source
    bundle: Source | None = None  # its sidecars
    link: bool = False
    run: bool = False  # Set `run_due` in the entry if anything changes.
    replace: bool = False  # Rename a user's file to a backup, instead of raising `Blocked`.
    settle: float = 0.0  # Seconds for which a user's file must be unchanged before either of these.
    # In a shared folder: further seconds for that file to be published, unless it has the content of
    # `published`, our own newest version of this name.
    grace: float = 0.0
    published: Record | None = None
    supersedes: bool = False  # A file with that content is replaced like a delivery.
    suffixes: tuple[str, ...] = ()  # Files with these suffixes are sidecars, delivered or not.
    once: bool = False  # Note what a program takes away, instead of delivering it again.
    mirrored: bool = False  # The same for what a program is seen to delete.


@dataclass(slots=True)
class _Foreign:
    """What we know about a path that is not ours, for as long as it has this signature."""

    signature: Signature
    since: float
    verdicts: dict[tuple[Content, Signature | None], bool] = field(default_factory=dict)


@dataclass(slots=True)
class _Batch:
    """What the deliveries of one batch share."""

    rounds: Rounds
    lanes: list[Lane] | None = None  # the free ones; None until a delivery needs one
    reserve: int = 0  # bytes that copies must leave free
    taken: dict[str, Lane] = field(default_factory=dict)  # by the order's path


def is_independent(path: str, others: Iterable[str]) -> bool:
    """Return whether `path` may be in a batch with these: none is above another, or can be its sidecar."""
    known = tuple(others)
    return not path.startswith(known) and not any(map(str.startswith, known, repeat(path)))


class DeliveryFolder:
    """One `folder:` of `deliver:`. Methods block and raise `OSError` or `OperationFailed`; use one thread."""

    def __init__(self, folder: Path, data: Path, node: str) -> None:
        self.folder = folder
        self._data = data
        self._file = ledger = data / LEDGERS / f"{hash_bytes(os.fsencode(folder))[:8].hex()}.db"
        self.ledger = Ledger(ledger)
        self.ousted: deque[ArtifactKey] = deque()  # what lost its path to a model; the caller empties it
        self._staging = Staging(folder, ledger, node)
        self._foreign: dict[str, _Foreign] = {}
        self._witnessed: dict[str, int] = {}  # mirrored paths seen since the start, with the folder's inode
        self._is_clean = False  # whether all staging paths are known to be empty between batches
        with contextlib.suppress(OSError):  # The first delivery reports an unusable folder.
            self._recover_all()

    def adopt(self, retired: Iterable[Mapping[str, Entry]]) -> None:
        """Fill an empty ledger from the one that this folder had at another path, or in another cluster.

        `retired` has the ledgers that a reload has left open without a rule.
        """
        if not self.ledger.entries:
            foreign = list(self._data.glob(f"{LEDGERS}.before/*.db"))
            with contextlib.suppress(OSError, AttributeError):  # macOS has no `getxattr`.
                foreign.append(Path(os.fsdecode(os.getxattr(self.folder, _LEDGER_XATTR))))
            ours = map(read_entries, self._file.parent.glob("*.db"))
            # The version numbers of another cluster mean nothing in this one.
            theirs = (
                {path: one._replace(sequence=0, stamp=-1) for path, one in read_entries(file).items()}
                for file in foreign
            )
            self.ledger.put_all(next(filter(self._fits, chain(retired, ours, theirs)), {}), durable=True)
        self._name_ledger()

    def _fits(self, entries: Mapping[str, Entry]) -> bool:
        """Return whether one of these deliveries is here, judging by its size and mtime."""
        for path, entry in list(entries.items()):
            with contextlib.suppress(OSError):
                found = entry.contents and signature_at(self.folder / path, entry.contents[-1].files)
                if found and entry.signature and found[:2] == entry.signature[:2]:
                    return True
        return False

    def _name_ledger(self) -> None:
        with contextlib.suppress(OSError, AttributeError):  # The deliveries then end with the data folder.
            os.setxattr(self.folder, _LEDGER_XATTR, os.fsencode(self._file.absolute()))

    # --- whose file is it -------------------------------------------------------------------------

    def owns(self, path: str) -> bool:
        """Return whether `path` is a delivered file or folder that is unmodified."""
        signature, found = self._inspect(path)
        return found is not None or self._is_torn(path, signature)

    def is_whole(self, path: str) -> bool:
        """Return whether `path` has all that was delivered, or the user's file that stands in for it."""
        entry = self.ledger.entries.get(path)
        if entry is None or not entry.contents:
            return (self.folder / path).exists()
        return self._inspect(path)[1] in entry.contents and (self.folder / path).exists()

    def _is_torn(self, path: str, signature: Signature | None) -> bool:
        """Return whether an append to this file seems to have been interrupted."""
        entry = self.ledger.entries.get(path)
        if entry is None or signature is None or entry.appending != signature.inode or not entry.contents:
            return False
        return entry.contents[0].size < signature.size < entry.contents[-1].size

    def changed(self, paths: Iterable[str]) -> list[str]:
        """Return the paths that may have changed, at one or two `stat` calls each."""
        found = []
        for path in paths:
            if (entry := self.ledger.entries.get(path)) is None or (entry.taken and not entry.contents):
                continue
            try:
                state = os.lstat(f"{self.folder}/{path}")
                if entry.is_link:
                    os.stat(f"{self.folder}/{path}")  # noqa: PTH116  Fails if the replica is gone.
                # A folder may have 100,000 files. They are compared when the next version arrives.
                if Signature.of(state) == entry.signature or stat.S_ISDIR(state.st_mode):
                    continue
            except OSError:
                if self.ledger.entries.get(entry.subject, entry).is_away:
                    continue
            found.append(entry.subject or path)
        return found

    def _inspect(self, path: str) -> tuple[Signature | None, Content | None]:
        """Return the signature of `path`, and its content if it is ours. Part of a folder has no root."""
        entry, target = self.ledger.entries.get(path), self.folder / path
        if entry is None or (any(content.header for content in entry.contents) and _has_commits(target)):
            return signature_at(target), None
        for content in entry.contents[-1:] if entry.signature else ():
            if signature_at(target, content.files) == entry.signature:
                return entry.signature, content
        if (signature := signature_at(target)) is None:
            return None, None
        # One version of a folder may contain the other.
        for content in sorted(entry.contents, key=lambda one: -len(one.files or ())):
            ours = signature_at(target, content.files) if content.files else signature
            if self._has(path, signature, content):
                return ours, content
            if (
                content.files
                and entry.signature
                and is_partly_deleted(target, content.files, entry.signature)
            ):
                return ours, content._replace(root="")
        return signature, Content(files=()) if signature == entry.additions else None

    def _has(self, path: str, signature: Signature, content: Content) -> bool:
        verdicts = self._seen(path, signature).verdicts
        # An addition that no artifact may have, such as an outward link, blinds the signature of a folder.
        key = content, signature_at(self.folder / path, content.files) if content.files else None
        if key not in verdicts:
            verdict = has_content(self.folder / path, content)
            while len(verdicts) > 8:
                del verdicts[next(iter(verdicts))]
            verdicts[key] = verdict
        return verdicts[key]

    def _seen(self, path: str, signature: Signature) -> _Foreign:
        if path not in self._foreign or self._foreign[path].signature != signature:
            self._foreign[path] = _Foreign(signature, monotonic())
        return self._foreign[path]

    def _require_replaceable(self, path: str, signature: Signature, order: Order, is_new: bool) -> None:
        """Raise `Blocked` unless the user's file at `path` may be renamed to a backup."""
        what = "it" if path == order.path else f"its sidecar {PurePosixPath(path).name}"
        delivered = (entry := self.ledger.entries.get(path)) is not None and (entry.contents or entry.taken)
        why = "was modified after its delivery" if delivered else "was not put there by ringgossip"
        unpublished = path == order.path and not (
            order.published is not None and self._has(path, signature, Content.of(order.published))
        )
        if monotonic() < self._seen(path, signature).since + order.settle + order.grace * unpublished:
            raise Unsettled(f"{what} {why}")
        if stat.S_ISDIR((self.folder / path).lstat().st_mode) and not order.source.record.is_folder:
            raise Blocked(f"{what} is a folder; move it away")
        # The same version is never delivered over a modified file: a program that modifies whatever it opens
        # would cause backups without end.
        if not (order.replace and is_new):
            remedy = "or the next version replaces it" if order.replace else "or set `replace: true`"
            raise Blocked(f"{what} {why}; move it away, {remedy}")

    def _require_own_parents(self, path: str) -> list[str]:
        """Raise `Blocked` unless all between the folder and `path` are plain folders; return missing ones."""
        if any(part in ("", ".", "..") or part.startswith(".ringgossip") for part in path.split("/")):
            raise Blocked("its name is not allowed")
        parents = _parents(path)
        for depth, parent in enumerate(parents):
            try:
                if parent in self.ledger.entries:
                    raise Blocked(f"{parent} is another artifact")
                if not stat.S_ISDIR(os.lstat(f"{self.folder}/{parent}").st_mode):
                    raise Blocked(f"{parent} is a file or a symlink; make it a folder")
            except FileNotFoundError:
                return parents[depth:]
        return []

    def in_the_way(self, path: str) -> list[str]:
        """Return the ledger's paths at, above or below `path`."""
        entries = self.ledger.entries
        found = [one for one in (*reversed(_parents(path)), path) if one in entries]
        if not found and (self.folder / path).is_dir():
            found = [one for one in entries if one.startswith(f"{path}/")]
        return found

    def _claim(self, path: str, kind: str) -> None:
        """Remove what other kinds have at, above or below `path`, if `kind` outranks them."""
        for other in self.in_the_way(path):
            if (entry := self.ledger.entries.get(other)) is None:
                continue
            if outranks(kind, entry.key.kind):
                self.remove(other)
                self.ousted.append(entry.key)
            elif outranks(entry.key.kind, kind):
                raise Blocked(_occupied(entry))

    # --- inboxes and mirrors ----------------------------------------------------------------------

    def note_taken(self, path: str) -> bool:
        """Return whether a program has just moved, changed or deleted a delivery, and remember that."""
        entry = self.ledger.entries.get(path)
        if entry is None or not entry.contents or not (entry.signature or entry.placing):
            return False
        if self._inspect(path)[1] in entry.contents:
            return False
        self.ledger.put(path, entry.after_taking(entry.contents[-1].root))
        return True

    def note_deleted(self, path: str, mirrored: bool) -> bool:
        """Return whether `path` stays away: it is `mirrored`, and a program deleted it while we watched."""
        if (entry := self.ledger.entries.get(path)) is None or entry.signature is None:
            return False
        is_away = mirrored and entry.is_away
        if not mirrored:
            self._witnessed.pop(path, None)
        elif self.is_whole(path):
            self._witnessed[path], is_away = self.folder.stat().st_ino, False
        # No program has rotated its checkpoints if the folder itself is gone, or is another one.
        elif self.folder.exists() and self._witnessed.get(path) == self.folder.stat().st_ino:
            is_away = is_away or self.owns(path) or not os.path.lexists(self.folder / path)
        self.ledger.put(path, entry._replace(is_away=is_away))
        return is_away

    def leave(self, path: str, record: Record, once: bool) -> None:
        """Remember that the user's own file at `path` is this version. It is watched, but is not ours."""
        before, entry = self.ledger.entries.get(path, Entry(record.key)), Entry.of(record)
        if not before.is_of(record.kind, record.name):
            return
        if once:
            self.ledger.put(path, entry._replace(taken=before.taken).after_taking(entry.root))
        elif signature := signature_at(self.folder / path):
            for sidecar in self.ledger.entries.sidecars(path):
                self._remove(sidecar)
            self.ledger.put(path, entry._replace(signature=signature))
            self._witnessed[path] = self.folder.stat().st_ino
        self._foreign.pop(path, None)

    # --- delivering -------------------------------------------------------------------------------

    def deliver_all(self, orders: Sequence[Order]) -> list[bool | Exception]:
        """Make each path and its sidecars hold what its order says; return whether that changed anything.

        There may be at most `LANES` orders, for paths that are pairwise `is_independent`. An order that fails
        has its error returned, and does not affect the others.
        """
        batch = _Batch(Rounds(self.folder, self.ledger))
        return in_step(self._deliver_or_recover(order, batch) for order in orders)

    def _deliver_or_recover(self, order: Order, batch: _Batch) -> Steps[bool]:
        try:
            return (yield from self._deliver(order, batch))
        except BaseException:
            try:
                if order.path in batch.taken:
                    self._recover([order.path], [batch.taken[order.path]])
            except (OSError, StoreError):
                self._is_clean = False
            raise

    def _lane(self, order: Order, batch: _Batch) -> Lane:
        """Return the order's staging paths, which are empty."""
        if batch.lanes is None:
            self._recover_all()
            self._staging.prepare()
            if not self.ledger.entries:
                self._name_ledger()
            is_same_disk = self.folder.stat().st_dev == self._data.stat().st_dev
            batch.reserve = threshold(MIN_FREE_BYTES) if is_same_disk else 0
            batch.lanes = self._staging.lanes[::-1]
        if order.path not in batch.taken:
            batch.taken[order.path] = batch.lanes.pop()
        return batch.taken[order.path]

    def _deliver(self, order: Order, batch: _Batch) -> Steps[bool]:
        path, record = order.path, order.source.record
        self._claim(path, record.kind)
        self._require_own_parents(path)
        before = self.ledger.entries.get(path, Entry(record.key))
        if not before.is_of(record.kind, record.name):
            raise Blocked(_occupied(before))
        content = Content.of(record, order.source.header)
        listing = _listing(order.source) if record.is_folder and not order.link else None
        if listing is not None:
            if before.contents == (content,):  # 0.4.0 did not note the files.
                before = before._replace(contents=(content._replace(files=listing.entries),))
                self.ledger.put(path, before)
            content = content._replace(files=listing.entries)
        wanted = Content(content.root, target=str(order.source.path)) if order.link else content
        signature, found = self._inspect(path)
        is_vacant = signature is None
        if signature is not None and self._append(order, before, signature, found):
            return True
        if found not in before.contents and (
            self.note_taken(path) if order.once else self.note_deleted(path, order.mirrored) != before.is_away
        ):
            raise Unsettled(_RACED)
        if found is not None and self._would_shorten(path, before, record):
            self.ledger.put(path, before._replace(prefixes=(*before.prefixes, content.root)))
            raise Unsettled("it already has these lines, and more")
        is_new = wanted not in before.contents or before.signature is None
        if signature is not None and found is None:
            watched = Entry.of(record)._replace(signature=signature)
            if before == watched or self._has(path, signature, content):
                # The user's file is this version already. It stays the user's.
                self.leave(path, record, order.once)
                return False
            own = Content.of(order.published) if order.published and order.supersedes else None
            if own is not None and self._has(path, signature, own):
                found = own
            else:
                self._require_replaceable(path, signature, order, is_new)
        sidecars = self._read_sidecars(order)
        after, files = before.after_delivery(record, wanted, signature), found.files if found else None
        unsynced: Collection[Path] = ()
        # A marker has the same content in every version.
        if changed := found != wanted or before.target != after.target:
            old, lane = self._old_sidecars(order, sidecars, is_new), self._lane(order, batch)
            # A new version of a linked database is at the same path, so the link stays.
            relinks = found is None or not found.target or found.target != wanted.target
            copies = self._stage(order, wanted, listing, lane.new, batch.reserve) if relinks else []
            contents = (wanted,) if found is None else (found, wanted)
            intent = before._replace(
                contents=contents, signature=None, run_due=order.run, placing=0, appending=0
            )
            if signature is not None and files is not None:
                intent = intent._replace(displaced=signature.inode)
            if order.once and relinks:
                copies.append(lane.new.parent)
                intent = intent._replace(placing=lane.new.lstat().st_ino)
            yield from batch.rounds.commit(copies, path, intent, durable=relinks)
            if old or not relinks:
                self._require_unchanged(path, signature, files)
            for sidecar in old:
                self._vacate(sidecar)
            if relinks:
                # The files of a folder get their names last, because a program may search hidden folders.
                inner = name_files(lane.new, listing, record.life.modified_ns) if listing else ()
                is_live = bool(content.header) or KINDS[record.kind].has_games
                signature, above = self._place(lane, path, signature, found, wanted, is_live)
                unsynced = [*above, *(self.folder / path / one for one in inner)]
            after = after._replace(signature=signature, run_due=order.run)
        yield from self._conclude(order, batch, path, after, unsynced, replaced=not is_vacant)
        if order.mirrored:
            self._witnessed[path] = self.folder.stat().st_ino
        return (yield from self._place_sidecars(order, sidecars, batch)) or changed

    def _would_shorten(self, path: str, before: Entry, record: Record) -> bool:
        """Return whether another author's log is only the beginning of the one at `path`."""
        file, is_rival = self.folder / path, KINDS[record.kind].live and record.key != before.key
        is_shorter = is_rival and file.is_file() and record.size < file.stat().st_size
        return is_shorter and not is_rollback(record) and begins_with(file, Content.of(record))

    def _conclude(
        self, order: Order, batch: _Batch, path: str, entry: Entry, unsynced: Collection[Path], replaced: bool
    ) -> Steps[None]:
        """Make a placement durable, store the final entry, and delete what was `replaced`."""
        yield from batch.rounds.commit(unsynced, path, entry, durable=False)
        if replaced and unsynced:
            self._lane(order, batch).clear()
        self._foreign.pop(path, None)

    def _append(self, order: Order, before: Entry, signature: Signature, found: Content | None) -> bool:
        """Extend our file in place to its author's longer version; return False if that is not possible."""
        path, record, chunks = order.path, order.source.record, order.source.chunks
        after = Entry.of(record)._replace(contents=(Content.of(record),), run_due=order.run)
        if chunks is None or order.link or not may_append(before, record, order.once):
            return False
        if not (self._is_torn(path, signature) if found is None else chunks.begin_with(found)):
            return False
        try:
            fd = os.open(self.folder / path, os.O_RDWR | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC)
        except PermissionError:
            return False
        try:
            state = os.fstat(fd)
            if found is None and not chunks.begin_with_file(fd, signature.size):
                self.ledger.put(path, before._replace(appending=0))  # Another program wrote the rest.
                return False
            if found is not None and state.st_nlink != 1:
                return False  # A hard link is the user's copy.
            contents = (found or before.contents[0], *after.contents)
            intent = before._replace(contents=contents, signature=None, appending=signature.inode)
            self.ledger.put(path, intent._replace(run_due=order.run), durable=True)
            if Signature.of(os.fstat(fd)) != signature:
                raise Unsettled(_RACED)
            append(fd, chunks, signature.size)
            set_mtime(fd, record.life.modified_ns)
            sync_file(fd)
            written = Signature.of(os.fstat(fd))
        finally:
            os.close(fd)
        # With another size, a program has appended too, and the file is no longer ours.
        self.ledger.put(path, after._replace(signature=written if written.size == record.size else None))
        self._foreign.pop(path, None)
        return True

    def _stage(
        self, order: Order, wanted: Content, listing: Listing | None, staged: Path, reserve: int
    ) -> list[Path]:
        """Stage a verified copy or a link; return the files to sync."""
        source, record = order.source, order.source.record
        modified_ns, copies = record.life.modified_ns, [staged]
        if source.chunks is not None and not source.path.is_file():
            with staged.open("xb", buffering=0) as file:
                append(file.fileno(), source.chunks, 0)
                set_mtime(file.fileno(), modified_ns)
            return copies
        if not source.path.exists():
            raise SourceChanged(record, source.path)
        if wanted.target:
            staged.symlink_to(wanted.target)
            return []
        if listing is not None:
            copies = copy_unnamed(source.path, staged, listing, modified_ns, reserve)
            is_intact = has_unnamed(staged, listing, wanted)
        else:
            is_intact = copy_file(source.path, staged, wanted, modified_ns, reserve)
        if not is_intact:
            raise SourceChanged(record, source.path)
        return copies

    def _require_unchanged(self, path: str, signature: Signature | None, files: Files | None) -> list[str]:
        """Raise unless `path` still has this signature; return its missing parents."""
        missing = self._require_own_parents(path)
        if signature_at(self.folder / path, files) != signature:
            raise Unsettled(_RACED)
        return missing

    def _place(
        self,
        lane: Lane,
        path: str,
        signature: Signature | None,
        ours: Content | None,
        new: Content,
        live: bool,
    ) -> tuple[Signature | None, list[Path]]:
        """Move the staged content to `path`, which was last seen with `signature`.

        Returns its new signature, and the folders to sync. What it replaced is left in the lane.
        """
        target, staged, files = self.folder / path, signature_at(lane.new), ours.files if ours else None
        if missing := self._require_unchanged(path, signature, files):
            target.parent.mkdir(parents=True, exist_ok=True)
            self._require_unchanged(path, signature, files)
        journals = sqlite_files.JOURNAL_SUFFIXES if live else ()
        if signature is not None and not ours:
            _back_up(target, journals, keep_name=True)
        elif ours and live and _has_commits(target):  # A commit in WAL mode leaves the signature unchanged.
            raise Unsettled(_RACED)
        # SQLite would apply the journal of the old file to the new one.
        sqlite_files.remove_journals(Path(f"{target}{suffix}") for suffix in journals)
        if not _swap_in(lane, target, signature, staged, files):
            raise Unsettled(_RACED)
        self._return_additions(path, lane)
        placed = signature_at(target, new.files)
        unsynced = [target.parent, *((self.folder / one).parent for one in missing)]
        # The rename changed the ctime. Any other difference is a write by another program, just now.
        return (placed if placed and staged and placed.same_file(staged) else staged), unsynced

    def _return_additions(self, path: str, asides: Iterable[Path]) -> None:
        """Move what programs added to a folder back to `path`, if one of `asides` is that folder."""
        entry, target = self.ledger.entries[path], self.folder / path
        for old in filter(_is_folder, asides if entry.displaced else ()):
            if Signature.of(old.lstat()).inode == entry.displaced:
                moved = [
                    _move_into(target, old, one) for one in additions(old, entry.contents[0].files or ())
                ]
                for parent in {one.parent for one in moved}:
                    sync_folder(parent)
                ours = (one.path for content in entry.contents for one in content.files or () if one.is_file)
                if _is_folder(target) and not any((target / one).exists() for one in ours):
                    # Otherwise the additions would be published as a checkpoint, and block the next one.
                    self.ledger.put(path, entry._replace(additions=signature_at(target)))

    def _recover_all(self) -> None:
        if not self._is_clean:
            self._recover(list(self.ledger.entries), self._staging.used())
            self._is_clean = True

    def _recover(self, paths: Iterable[str], lanes: Sequence[Lane]) -> None:
        """Clear these lanes after a crash or an error. What is still staged was never placed."""
        staged = {lane.new.lstat().st_ino for lane in lanes if os.path.lexists(lane.new)}
        for path in paths:
            entry = self.ledger.entries.get(path)
            if entry is not None and (entry.displaced or entry.placing in staged):
                self._return_additions(path, chain(*lanes))
                placing = 0 if entry.placing in staged else entry.placing
                entry = self.ledger.entries[path]._replace(placing=placing, displaced=0)
                self.ledger.put(path, entry, durable=True)
        for lane in lanes:
            lane.clear()

    # --- sidecars ---------------------------------------------------------------------------------

    def _read_sidecars(self, order: Order) -> dict[str, bytes] | None:
        """Return path -> content for the order's sidecars; None if it has no bundle."""
        if order.bundle is None:
            return None
        record = order.bundle.record
        if record.size > MAX_BUNDLE_BYTES:
            raise ArtifactRefused("its bundle of sidecars is too large")
        packed = b""
        with contextlib.suppress(FileNotFoundError), order.bundle.path.open("rb") as file:
            packed = file.read(record.size)
        if Content.of_bytes(packed, record.chunk_size) != Content.of(record):
            raise SourceChanged(record, order.bundle.path)
        return {order.path + suffix: data for suffix, data in unpack(packed).items()}

    def _old_sidecars(self, order: Order, new: Mapping[str, bytes] | None, is_new: bool) -> list[str]:
        """Return the sidecars that must go before a new file is placed; raise `Blocked` if one may not."""
        known = (
            *self.ledger.entries.sidecars(order.path),
            *(new or ()),
            *(order.path + s for s in order.suffixes),
        )
        for path in new or ():
            with contextlib.suppress(Blocked):  # `_place_sidecars` reports it.
                self._claim(path, order.source.record.kind)
        paths = [path for path in dict.fromkeys(known) if self._is_free_for(path, order.path)]
        for path in paths:
            signature, found = self._inspect(path)
            if signature is not None and found is None:
                self._require_replaceable(path, signature, order, is_new)
        return paths

    def _is_free_for(self, path: str, subject: str) -> bool:
        """Return False if `path` was delivered as an artifact of its own, or with another file."""
        return path not in self.ledger.entries or self.ledger.entries[path].subject == subject

    def _vacate(self, path: str) -> None:
        if not self._remove(path) and os.path.lexists(self.folder / path):
            _back_up(self.folder / path)

    def _place_sidecars(
        self, order: Order, sidecars: Mapping[str, bytes] | None, batch: _Batch
    ) -> Steps[bool]:
        if order.bundle is None or sidecars is None:
            return False
        changed, subject = False, self.ledger.entries[order.path]
        for path in self.ledger.entries.sidecars(order.path):
            if path not in sidecars:
                changed |= self._remove(path)
        for path, data in sidecars.items():
            try:
                self._claim(path, subject.key.kind)
            except Blocked as error:
                raise Blocked(f"its sidecar {PurePosixPath(path).name} is left out: {error}") from None
            if not self._is_free_for(path, order.path):
                continue
            wanted = Content.of_bytes(data)
            signature, found = self._inspect(path)
            entry = self.ledger.entries.get(path, Entry(subject.key, subject=order.path))
            if order.once and found is None and entry.signature and wanted in entry.contents:
                continue
            if signature is not None and found is None:
                if self._has(path, signature, wanted):
                    continue
                self._require_replaceable(path, signature, order, wanted not in entry.contents)
            unsynced, replaced = list[Path](), signature is not None
            if found != wanted:
                changed, lane = True, self._lane(order, batch)
                write_file(lane.new, data, order.bundle.record.life.modified_ns)
                self.ledger.put(order.path, subject._replace(run_due=order.run))
                contents = (wanted,) if found is None else (found, wanted)
                intent = entry._replace(contents=contents, signature=None)
                yield from batch.rounds.commit([lane.new], path, intent, durable=True)
                signature, unsynced = self._place(lane, path, signature, found, wanted, live=False)
            after = entry._replace(contents=(wanted,), signature=signature)
            yield from self._conclude(order, batch, path, after, unsynced, replaced)
        return changed

    # --- removing ---------------------------------------------------------------------------------

    def remove(self, path: str) -> bool:
        """Forget `path` and its sidecars, and delete those that are ours; return whether `path` was."""
        self._recover_all()
        try:
            self._require_own_parents(path)
        except Blocked:
            for one in (*self.ledger.entries.sidecars(path), path):
                self.ledger.forget(one)
            return False
        for sidecar in self.ledger.entries.sidecars(path):
            self._remove(sidecar)
        was_delivered = path in self.ledger.entries and self.ledger.entries[path].contents
        removed = self._remove(path)
        with contextlib.suppress(OSError):  # Stops at the first folder that is not empty.
            for parent in PurePosixPath(path).parents[:-1] if was_delivered else ():
                (self.folder / parent).rmdir()
        return removed

    def _remove(self, path: str) -> bool:
        entry = self.ledger.entries.get(path)
        signature, found = self._inspect(path)
        if entry is None or (found is not None and not entry.contents):  # Only additions are left.
            return False
        is_deleted = bool(signature and found and self._delete(path, signature, found))
        if is_deleted and (left := self.ledger.entries[path].additions):
            self.ledger.put(path, Entry(entry.key, additions=left))
        else:
            self.ledger.forget(path)
        self._foreign.pop(path, None)
        self._witnessed.pop(path, None)
        return is_deleted

    def _delete(self, path: str, signature: Signature, found: Content) -> bool:
        """Delete our content; return False if a program wrote to it, perhaps while it was hashed."""
        self._staging.choose()
        target, aside = self.folder / path, self._staging.lanes[0].old
        if found.files is not None:
            intent = self.ledger.entries[path]._replace(displaced=signature.inode)
            self.ledger.put(path, intent._replace(contents=(found,)), durable=True)
        if (found.header and _has_commits(target)) or not _displace(target, signature, aside, found.files):
            return False
        was_clean, self._is_clean = self._is_clean, False
        self._return_additions(path, [aside])
        if found.header:
            sqlite_files.remove_journals(Path(f"{target}{one}") for one in sqlite_files.JOURNAL_SUFFIXES)
        sync_folder(target.parent)
        remove_all(aside)
        self._is_clean = was_clean
        return True

    def command_due(self, path: str) -> None:
        """Set `run_due`, so that the command runs again also after a restart."""
        if (entry := self.ledger.entries.get(path)) is not None:
            self.ledger.put(path, entry._replace(run_due=True))

    def command_ran(self, path: str, entry: Entry) -> None:
        """Clear `run_due`, unless the path was delivered again while the command for `entry` ran."""
        if self.ledger.entries.get(path) is entry:
            self.ledger.put(path, entry._replace(run_due=False))


def _parents(path: str) -> list[str]:
    """Return the folders between the delivery folder and `path`, from the top."""
    parts = path.split("/")
    return ["/".join(parts[:end]) for end in range(1, len(parts))]


def _swap_in(
    lane: Lane, target: Path, old: Signature | None, new: Signature | None, files: Files | None
) -> bool:
    """Replace `old` at `target` by the staged `new`; return False if something else was there."""
    if old is None or not os.path.lexists(target):
        return rename_if_free(lane.new, target)
    # With the arguments in this order, the last inotify event is the arrival at `target`.
    if exchange(target, lane.new):
        if _is_same(lane.new, old, files):
            return True
        if not (exchange(target, lane.new) and _is_same(lane.new, new)):
            _rescue(lane.new, target)
        return False
    if _is_folder(target) or _is_folder(lane.new):  # The path is missing for an instant.
        return _displace(target, old, lane.old, files) and rename_if_free(lane.new, target)
    if not _is_same(target, old):
        return False
    lane.new.rename(target)
    return True


def _displace(target: Path, expected: Signature | None, aside: Path, files: Files | None) -> bool:
    """Move `target` aside for deletion; if it is not as expected, put it back and return False."""
    remove_all(aside)
    target.rename(aside)
    if _is_same(aside, expected, files):
        return True
    if not rename_if_free(aside, target):
        _rescue(aside, target)
    return False


def _move_into(target: Path, old: Path, name: str) -> Path:
    """Move an addition from the folder `old` to `target`, or to a backup if its name is taken there."""
    if not target.is_symlink():
        with contextlib.suppress(FileExistsError, NotADirectoryError):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            if rename_if_free(old / name, target / name):
                return target / name
    return _rescue(old / name, target.with_name(f"{target.name}.{name.replace('/', '.')}"))


def _listing(source: Source) -> Listing:
    try:
        return source.listing or list_folder(source.path, source.record.chunk_size)[0]
    except FileNotFoundError:
        raise SourceChanged(source.record, source.path) from None


def _occupied(entry: Entry) -> str:
    what = f"a sidecar of {entry.key.text}" if entry.subject else entry.key.text
    return f"{what} is delivered under that name; give each rule a folder of its own"


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _is_same(path: Path, expected: Signature | None, files: Files | None = None) -> bool:
    """Return whether `path` has this signature, apart from what a rename changes."""
    with contextlib.suppress(OSError):
        found = signature_at(path, files)
        return found is not None and expected is not None and found.same_file(expected)
    return False


def _has_commits(database: Path) -> bool:
    """Return whether a database has a write-ahead log that is not empty."""
    try:
        return Path(f"{database}-wal").lstat().st_size > 0
    except FileNotFoundError:
        return False


def _backup_path(path: Path) -> Path:
    """Return a free, hidden name that ends in a time, so that no pattern for the original matches it."""
    stem = os.fsencode(path.name)[:_MAX_BACKUP_STEM].decode(errors="ignore")
    name = f"{BACKUP}{stem}.{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
    names = (path.with_name(f"{name}.{number}" if number else name) for number in count())
    return next(one for one in names if not os.path.lexists(one))


def _rescue(taken: Path, path: Path) -> Path:
    """Keep a user's file as a backup, because it cannot return to `path`."""
    backup = taken.rename(_backup_path(path))
    log.warning("the path of a file of yours was taken during a delivery: the file is now %s", backup)
    return backup


def _back_up(path: Path, journals: Iterable[str] = (), keep_name: bool = False) -> None:
    """Rename a user's file to a backup.

    With `keep_name` it also keeps its name where hard links work, so that it can be replaced atomically.
    """
    backup = _backup_path(path)
    try:
        if keep_name:
            os.link(path, backup, follow_symlinks=False)
    except OSError:
        keep_name = False
    if not keep_name:
        path.rename(backup)
    for suffix in journals:
        with contextlib.suppress(FileNotFoundError):
            Path(f"{path}{suffix}").rename(f"{backup}{suffix}")
    log.warning("%s was not from ringgossip, or was modified: it is now %s", path, backup.name)
