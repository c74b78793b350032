"""Decide whether a path of a delivery folder is ours or the user's. Nothing here changes a file.

A path is ours if the ledger lists it and it still has a content that the ledger names. Only such a path is
overwritten or deleted. A folder is ours file by file.

Names come from other nodes. Admission keeps `..` and absolute paths out of them, and no symlink below the
folder is written through.
"""

import os
import stat
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.paths import exists, is_dir
from ringgossip.content.names import is_reserved
from ringgossip.content.order import is_older
from ringgossip.content.record import Record
from ringgossip.folders.writing.contents import has_content, is_partly_deleted, signature_at
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.folders.writing.order import RACED, Blocked, Order, Unsettled
from ringgossip.protocol.catalog.authorship import LEFTOVER_STAMP
from ringgossip.protocol.catalog.delivered import UNVERIFIED, Content, DeliveredPath, Files
from ringgossip.protocol.catalog.rollback import is_rollback, saved_root
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.files.sqlite_files import are_unused, is_in_wal_mode, read_header

_MAX_VERDICTS: Final = 9  # remembered comparisons for each path
_LIVE_REPORT_SECONDS: Final = 10.0  # A live file in the way is reported after this long; it may never settle.
_WAL_REPORT_SECONDS: Final = 600.0
_MAX_IN_WAL_MODE: Final = 100


class PathContent(NamedTuple):
    """What is at a path."""

    signature: Signature | None  # None if nothing is there
    ours: Content | None = None  # What is left of a partly deleted folder has no root.
    is_superseded: bool = False  # It is a user's file that may give way: see `Order.supersedes`.

    @property
    def users(self) -> Signature | None:
        """The signature, if it is that of a user's file."""
        return self.signature if self.ours is None else None

    @property
    def files(self) -> Files | None:
        """Our files, if it is a folder of ours."""
        return None if self.ours is None else self.ours.files

    def until_replaced_by(self, wanted: Content) -> tuple[Content, ...]:
        """Return the contents that are ours while `wanted` is being placed."""
        return (wanted,) if self.ours is None else (self.ours, wanted)


@dataclass(slots=True)
class _Foreign:
    """What we know about a path that is not ours, for as long as it has this signature."""

    signature: Signature
    since: float
    in_the_way_since: float  # with any signature
    verdicts: dict[tuple[Content, Signature | None], bool] = field(default_factory=dict)


class Ownership:
    """Compares one folder with its ledger. Methods block, and raise `OSError`."""

    def __init__(self, *, folder: Path, ledger: Ledger) -> None:
        self._folder = folder
        self._ledger = ledger
        self.as_delivered: Callable[[Signature], Signature] = lambda found: found  # that of `Loans`
        self._foreign: dict[str, _Foreign] = {}
        self.may_lack_labels = False  # The ledger of a release that set no labels was lost.
        self.witnessed: dict[str, int] = {}  # mirrored paths seen since the start, with the folder's inode
        self._in_wal_mode: dict[str, float] = {}  # copies of databases, and when such a one was replaced

    def inspect(self, path: str) -> PathContent:
        """Return what is at `path`. It is hashed only if its signature has changed."""
        entry = self._ledger.entries.get(path)
        target = self._folder / path
        if entry is None:
            return PathContent(signature_at(target))
        if marked_folder(path) and entry.contents:
            return (
                PathContent(entry.signature, entry.contents[-1])
                if is_dir(target.parent)
                else PathContent(None)
            )
        if any(content.header for content in entry.contents) and has_commits(target):
            return PathContent(signature_at(target))  # The user's rows are in the WAL.
        if entry.signature and entry.contents:
            delivered = entry.contents[-1]
            current = signature_at(target, delivered.files)
            if current == entry.signature:
                return PathContent(current, delivered)
            if signature_at(target, delivered.files, self.as_delivered) == entry.signature:
                return PathContent(current, delivered)
        signature = signature_at(target)
        return PathContent(None) if signature is None else self._recognise(path, signature, entry)

    def _recognise(self, path: str, signature: Signature, entry: DeliveredPath) -> PathContent:
        target = self._folder / path
        # The largest goes first, because one version of a folder may contain the other.
        for content in sorted(entry.contents, key=lambda content: -len(content.files or ())):
            of_ours = signature_at(target, content.files) if content.files else signature
            if self.has(path, signature, content):
                return PathContent(of_ours, content)
            if (
                content.files
                and entry.signature
                and is_partly_deleted(target, content.files, entry.signature)
            ):
                return PathContent(of_ours, content._replace(root=""))
        if signature == entry.additions:  # a removed folder, with what programs added to it
            return PathContent(signature, Content(files=()))
        return PathContent(signature)

    def has(self, path: str, signature: Signature, content: Content) -> bool:
        """Return whether `path` has this content. The answer is cached while the signature lasts."""
        verdicts = self._seen(path, signature).verdicts
        # An addition that no artifact may have, such as an outward link, blinds the signature of a folder.
        key = content, signature_at(self._folder / path, content.files) if content.files else None
        if key not in verdicts:
            put_newest(verdicts, key, has_content(self._folder / path, content), _MAX_VERDICTS)
        return verdicts[key]

    def has_behind_link(self, path: str, content: Content) -> bool:
        """Return whether `path` is a symlink to this content. Only the link itself may be replaced."""
        target = os.path.realpath(self._folder / path)
        signature = signature_at(Path(target)) if (self._folder / path).is_symlink() else None
        return signature is not None and self.has(target, signature, content)

    def is_unlabelled_delivery(self, path: str, content: Content, modified_ns: int, order: Order) -> bool:
        """Return whether a lost ledger had this version at `path`: a delivery has its source's mtime."""
        if not self.may_lack_labels or path in self._ledger.entries:
            return False
        if order.share.grace or order.once:
            return False  # A shared folder may have the source itself, and an inbox gives its files away.
        file = self._folder / path
        signature = signature_at(file)
        if signature is None or file.lstat().st_mtime_ns != modified_ns:
            return False
        return self.has(path, signature, content)

    def _seen(self, path: str, signature: Signature) -> _Foreign:
        before = self._foreign.get(path)
        if before is None or before.signature != signature:
            now = monotonic()
            self._foreign[path] = _Foreign(signature, now, now if before is None else before.in_the_way_since)
        return self._foreign[path]

    def rest_seconds(self, path: str, signature: Signature) -> float:
        """Return for how long a user's file has been in the way with this signature."""
        return monotonic() - self._seen(path, signature).since

    def forget(self, path: str) -> None:
        """Drop the cached comparisons of `path`."""
        self._foreign.pop(path, None)

    def witness(self, path: str) -> None:
        """Note that a mirrored path is there, so that its absence will count as a program's deletion."""
        self.witnessed[path] = self._folder.stat().st_ino

    def note_journal_mode(self, path: str) -> None:
        """Note whether readers use a WAL on the copy of a database that is about to be replaced."""
        if is_in_wal_mode(read_header(self._folder / path)):
            put_newest(self._in_wal_mode, path, monotonic(), _MAX_IN_WAL_MODE)

    def sharing_journals(self) -> list[str]:
        """Return the paths at which a reader may lately have met a later version's WAL. Does not block."""
        since = monotonic() - _WAL_REPORT_SECONDS
        return [path for path, replaced_at in self._in_wal_mode.copy().items() if replaced_at > since]

    def owns(self, path: str) -> bool:
        """Return whether `path` is a delivered file or folder that is unmodified."""
        found = self.inspect(path)
        return found.ours is not None or self.is_torn(path, found.signature)

    def is_whole(self, path: str) -> bool:
        """Return whether `path` has all that was delivered, or the user's file that stands in for it."""
        entry = self._ledger.entries.get(path)
        if entry is None or not entry.contents:
            return exists(self._folder / path)
        is_broken_link = entry.is_link and not exists(self._folder / path)
        return self.inspect(path).ours in entry.contents and not is_broken_link

    def is_torn(self, path: str, signature: Signature | None) -> bool:
        """Return whether an append to this file seems to have been interrupted."""
        entry = self._ledger.entries.get(path)
        if entry is None or signature is None or entry.appending != signature.inode or not entry.contents:
            return False
        return entry.contents[0].size < signature.size < entry.contents[-1].size

    def changed(self, paths: Iterable[str]) -> list[str]:
        """Return the paths that may have changed, at one or two `stat` calls each."""
        entries = self._ledger.entries
        return [
            entries[path].subject or path for path in paths if path in entries and self._has_changed(path)
        ]

    def _has_changed(self, path: str) -> bool:
        entry = self._ledger.entries[path]
        if entry.taken and not entry.contents:
            return False
        try:
            state = os.lstat(f"{self._folder}/{marked_folder(path) or path}")
            if entry.is_link:
                os.stat(f"{self._folder}/{path}")  # noqa: PTH116  Fails if the replica is gone.
        except OSError:
            return not self._ledger.entries.get(entry.subject, entry).is_away
        if entry.signature == UNVERIFIED:
            return True  # Its record may arrive already ended, which no event reports.
        if stat.S_ISLNK(state.st_mode) and not entry.contents:
            return True  # The target of a user's symlink may have changed.
        # A folder may have 100,000 files. They are compared when the next version arrives.
        return Signature.of(state) != entry.signature and not stat.S_ISDIR(state.st_mode)

    def in_the_way(self, path: str) -> list[str]:
        """Return the ledger's paths at, above or below `path`."""
        entries = self._ledger.entries
        found = [other for other in (*reversed(_parents(path)), path) if other in entries]
        if not found and is_dir(self._folder / path):
            found = [other for other in entries if other.startswith(f"{path}/")]
        return found

    # --- preconditions ----------------------------------------------------------------------------

    def require_replaceable(
        self, path: str, signature: Signature, order: Order, is_new: bool, objection: str = ""
    ) -> None:
        """Raise `Blocked` unless the user's file at `path` may be renamed to a backup.

        An `objection` of the caller is reported once the file has settled.
        """
        what = "it" if path == order.path else f"its sidecar {PurePosixPath(path).name}"
        entry = self._ledger.entries.get(path)
        was_delivered = entry is not None and (entry.contents or entry.taken)
        why = "was modified after its delivery" if was_delivered else "was not put there by ringgossip"
        seen = self._seen(path, signature)
        if order.users_file.stays and monotonic() >= seen.in_the_way_since + _LIVE_REPORT_SECONDS:
            raise Blocked(f"{what} {why}; {order.users_file.stays}")
        if order.users_file.stays or monotonic() < seen.since + self._settle_seconds(path, signature, order):
            raise Unsettled(f"{what} {why}")
        if objection:
            raise Blocked(objection)
        if stat.S_ISDIR((self._folder / path).lstat().st_mode) and not order.source.record.is_folder:
            raise Blocked(f"{what} is a folder; move it away")
        if not order.users_file.replace:
            raise Blocked(f"{what} {why}; move it away, or set `replace: true`")
        if not is_new:  # A program that modifies whatever it opens would cause backups without end.
            raise Blocked(f"{what} {why}; move it away, or the next version replaces it")

    def _settle_seconds(self, path: str, signature: Signature, order: Order) -> float:
        if path != order.path:
            return order.users_file.settle  # A sidecar is not published on its own.
        known = (version for version in (order.share.published, order.share.copied) if version is not None)
        still_there = (version for version in known if not self.was_replaced(path, version))
        if any(self.has(path, signature, Content.of(version)) for version in still_there):
            return order.users_file.settle
        if order.share.published is not None and self.is_rolled_back(path, signature, order.share.published):
            return order.users_file.settle  # No scan is going to publish it again.
        return order.users_file.settle + order.share.grace

    def is_rolled_back(self, path: str, signature: Signature, ours: Record) -> bool:
        """Return whether a user's file is the save that our newest version has rolled back."""
        if not is_rollback(ours):
            return False
        rejected = Content(saved_root(ours), signature.size, ours.chunk_size, ours.is_folder)
        return self.has(path, signature, rejected)

    def was_replaced(self, path: str, version: Record) -> bool:
        """Return whether `path` has had a later version than this one, with other content.

        A user's file that has this version's content is then not the file that was published. The user has
        gone back to that model, which is a new save, and needs the time to be published.
        """
        entry = self._ledger.entries.get(path)
        if entry is None or not entry.sequence or version.stamp == LEFTOVER_STAMP:
            return False  # A leftover ranks below the versions that were there before it.
        # Two trainers may have promoted the same bytes at once. Only one of those versions counts.
        return is_older(version, entry) and entry.root != version.root.hex()

    def require_own_parents(self, path: str) -> list[str]:
        """Raise `Blocked` unless all between the folder and `path` are plain folders; return missing ones."""
        parts = (marked_folder(path) or path).split("/")
        if any(part in ("", ".", "..") or is_reserved(part) for part in parts):
            raise Blocked("its name is not allowed")
        parents = _parents(path)
        for depth, parent in enumerate(parents):
            try:
                if parent in self._ledger.entries:
                    raise Blocked(f"{parent} is another artifact")
                if not stat.S_ISDIR(os.lstat(f"{self._folder}/{parent}").st_mode):
                    raise Blocked(f"{parent} is a file or a symlink; make it a folder")
            except FileNotFoundError:
                return parents[depth:]
        return []

    def require_unchanged(self, path: str, found: PathContent) -> list[str]:
        """Raise `Blocked` unless `path` is still as it was found; return its missing parents."""
        missing = self.require_own_parents(path)
        if signature_at(self._folder / path, found.files) != found.signature:
            raise Unsettled(RACED)
        return missing


def _parents(path: str) -> list[str]:
    """Return the folders between the delivery folder and `path`, from the top."""
    parts = path.split("/")
    return ["/".join(parts[:end]) for end in range(1, len(parts))]


def occupied(entry: DeliveredPath) -> str:
    """Return the message for a path that belongs to another artifact."""
    what = f"a sidecar of {entry.key.text}" if entry.subject else entry.key.text
    return f"{what} is delivered under that name; give each rule a folder of its own"


def has_commits(database: Path) -> bool:
    """Return whether a database has a write-ahead log that is not empty."""
    return not are_unused([Path(f"{database}-wal")])
