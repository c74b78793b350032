"""Carry out one order. It takes these steps, and may be killed after any of them.

1. Copy the version to a staging path, hashing it on the way, and sync the copy. A large model is
   borrowed instead (`upkeep/loans.py`).
2. Add the new content to the path's entry, durably. The old and the new content are now both ours.
3. Remove the old sidecars, and a shard's index.
4. Exchange the copy with the old file. If another program changed that since the last check, undo this.
5. Reduce the entry to the new content.
6. Place each new sidecar by steps 1, 2, 4 and 5.

A longer version of the kind `files` is appended instead, after step 2. So are JSON Lines that a program has
open for writing. After a crash a delivery compares what is there with what should be, and does the rest. The
deliveries of a batch take each step together, and share its syncs and its commit (`rounds.py`).
"""

import os
import stat
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from ringgossip._base.durable import sync_file
from ringgossip._base.log import log
from ringgossip.content.folders import Listing
from ringgossip.content.order import is_older, numbers
from ringgossip.content.record import is_executable
from ringgossip.content.saves import is_committed
from ringgossip.content.steps import numbered_folders
from ringgossip.folders.writing.batch import DeliveredFile, DeliveryBatch
from ringgossip.folders.writing.consumed_paths import ConsumedPaths
from ringgossip.folders.writing.contents import begins_with, copy_file, copy_unnamed, has_unnamed, name_files
from ringgossip.folders.writing.labels import entry_of_copied_link
from ringgossip.folders.writing.old_copies import OLD_COPY_SECONDS, is_old_copy, remove_earlier_backup
from ringgossip.folders.writing.order import RACED, Blocked, Order, SourceChanged, Unsettled
from ringgossip.folders.writing.ownership import PathContent, occupied
from ringgossip.folders.writing.parts import root_of_part
from ringgossip.folders.writing.sidecars import Sidecars
from ringgossip.folders.writing.swapping import is_open_for_writing
from ringgossip.folders.writing.users_files import going_back_text, would_go_back
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import UNVERIFIED, Content, DeliveredPath, may_append
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.storage.files.appending import Chunks, append
from ringgossip.storage.files.disk import Signature, Steps, free_bytes, set_mtime
from ringgossip.storage.files.folders import FolderFiles, list_folder, scan
from ringgossip.storage.files.openers import has_opener, has_writer
from ringgossip.storage.files.sqlite_files import are_unused, journals_of
from ringgossip.storage.files.staging import StagingPaths

_LINK_SECONDS: Final = 10.0  # in which the next version of a symlink's target may still be announced


class Delivery:
    """One attempt at one order."""

    def __init__(self, order: Order, batch: DeliveryBatch, consumed: ConsumedPaths) -> None:
        self._order = order
        self._batch = batch
        self._folder = batch.folder
        self._ledger = batch.ledger
        self._ownership = batch.ownership
        self._remover = batch.remover
        self._consumed = consumed
        self._sidecars = Sidecars(order, batch)
        self._path = order.path
        self._record = order.source.record
        self._content = Content.of(self._record, order.source.header)  # of a copy of this version
        self._listing: Listing | None = None  # of a folder that is copied
        self._before = DeliveredPath(self._record.key)  # the path's entry before this delivery

    def run(self) -> Steps[bool]:
        """Make the path and its sidecars hold what the order says; return whether that changed anything."""
        self._claim_path()
        if self._record.is_folder and not self._order.link:
            self._list_files()
        self._adopt_unlabelled()
        found = self._ownership.inspect(self._path)
        is_appended = self._append_lines(found) if self._record.is_jsonl else self._append_log(found)
        if is_appended:
            return True
        self._require_not_just_taken(found)
        self._require_no_lines_lost(found)
        if found.users:
            if self._is_this_version(found.users):
                self._consumed.leave(self._path, self._record, self._order.once)  # It stays the user's.
                return False
            found = self._take_from_user(found.users)
        self._sidecars.read()
        changed = yield from self._bring_up_to_date(found)
        if self._order.share.mirrored:
            self._ownership.witness(self._path)
        sidecars_changed = yield from self._sidecars.place()
        return changed or sidecars_changed

    @property
    def _wanted(self) -> Content:
        if self._order.link:
            return Content(self._content.root, target=str(self._order.source.path))
        return self._content

    @property
    def _is_new(self) -> bool:
        """Whether this content has yet to be delivered here completely."""
        return self._wanted not in self._before.contents or self._before.signature is None

    # --- may the path be written ------------------------------------------------------------------

    def _claim_path(self) -> None:
        self._remover.claim(self._path, self._record.kind)
        self._ownership.require_own_parents(self._path)
        self._before = self._ledger.entries.get(self._path, self._before)
        if not self._before.is_of(self._record.kind, self._record.name):
            raise Blocked(occupied(self._before))

    def _list_files(self) -> None:
        source = self._order.source
        try:
            self._listing = source.listing or list_folder(source.path, self._record.chunk_size)[0]
        except FileNotFoundError:
            raise SourceChanged(self._record, source.path) from None
        listed = self._content._replace(files=self._listing.entries)
        if self._order.excluded.exclude:
            whole, self._listing = self._listing, self._listing.without(self._order.excluded.has)
            if self._listing != whole:
                listed = self._part_of(whole, self._listing)
        if self._before.contents == (listed._replace(files=None),):  # without its list of files
            self._before = self._before._replace(contents=(listed,))
            self._ledger.put(self._path, self._before)
        self._content = listed

    def _part_of(self, whole: Listing, part: Listing) -> Content:
        """Return the content of a folder of which `exclude` leaves only this part."""
        content = self._content._replace(size=part.size, files=part.entries)
        for known in self._before.contents:
            if known.part and known._replace(part="") == content:
                return known
        source = self._order.source
        with closing(FolderFiles(source.path, whole)) as files:
            # The store has no chunks of a version that another node has put on our shared disk.
            chunks = source.chunks or Chunks.of_file(files, self._record)
            if chunks is None:
                raise SourceChanged(self._record, source.path)
            return content._replace(part=root_of_part(part, whole, chunks))

    def _adopt_unlabelled(self) -> None:
        modified_ns = self._record.attrs.modified_ns
        if self._ownership.is_unlabelled_delivery(self._path, self._content, modified_ns, self._order):
            self._before = self._before.after_delivery(self._record, self._content, UNVERIFIED)
            self._ledger.put(self._path, self._before)
        elif self._path not in self._ledger.entries or self._has_other_link():
            link = entry_of_copied_link(self._folder, self._path, self._record.key, self._order.source.path)
            if link is not None:
                self._before = link
                self._ledger.put(self._path, link)

    def _has_other_link(self) -> bool:
        """Return whether our link was replaced. A restored ledger may predate the last delivery."""
        return self._before.is_link and self._ownership.inspect(self._path).users is not None

    def _require_not_just_taken(self, found: PathContent) -> None:
        """Raise `Unsettled` if a program took the last delivery after this one was decided."""
        if found.ours in self._before.contents:
            return
        if self._order.once:
            is_news = self._consumed.note_taken(self._path)
        else:
            is_news = (
                self._consumed.note_deleted(self._path, self._order.share.mirrored) != self._before.is_away
            )
        if is_news:
            raise Unsettled(RACED)

    def _require_no_lines_lost(self, found: PathContent) -> None:
        """Raise `Unsettled` if this is another author's log, and only the beginning of the delivered one."""
        record = self._record
        file = self._folder / self._path
        is_other_log = found.ours is not None and KINDS[record.kind].live and record.key != self._before.key
        is_shorter = is_other_log and file.is_file() and record.size < file.stat().st_size
        if (
            is_shorter
            and not (is_rollback(record) or self._order.is_heir)
            and begins_with(file, Content.of(record))
        ):
            prefixes = (*self._before.prefixes, self._content.root)
            self._ledger.put(self._path, self._before._replace(prefixes=prefixes))
            raise Unsettled("it already has these lines, and more")

    def _is_this_version(self, users: Signature) -> bool:
        if self._is_link_to_model():
            return self._may_keep_link() and self._ownership.has_behind_link(self._path, self._content)
        is_watched = self._before == DeliveredPath.of(self._record)._replace(signature=users)
        return is_watched or self._ownership.has(self._path, users, self._content)

    def _is_link_to_model(self) -> bool:
        """Return whether the user's file is a symlink like `best.pth`, where the version is a plain file."""
        is_plain_model = self._record.kind == "models" and not (
            self._record.is_folder or self._content.target
        )
        return is_plain_model and (self._folder / self._path).is_symlink()

    def _may_keep_link(self) -> bool:
        """Return whether the sidecars beside the user's symlink fit this version.

        `best.pth` follows its target, but a plain `best.pth.sha256` does not, and a loader would reject the
        new model for it. On the version's author, such a file is the original.
        """
        published = self._order.share.published
        if published is not None and published.key == self._record.key:
            return True
        self._sidecars.read()
        return not self._sidecars.any_differs()

    def _require_link_is_wrong(self, users: Signature) -> None:
        """Raise `Blocked` while the target of the user's symlink may yet get this content.

        A promotion changes a model, and thereby the link to it. The two versions arrive in any order.
        """
        target = os.path.realpath(self._folder / self._path)
        if not Path(target).is_relative_to(os.path.realpath(self._folder)):
            return  # No delivery here can change it.
        if self._before.signature == users and not Path(target).exists():
            return  # We have kept it, and its target was a link to a replica that is gone.
        if self._order.users_file.replace and self._ownership.rest_seconds(self._path, users) < _LINK_SECONDS:
            raise Unsettled("it is a symlink, whose target may be about to change")
        if target in self._order.users_file.equal_paths:
            raise Blocked(f"it is a symlink to {target}, which has to be delivered first")

    def _is_old_copy(self, users: Signature) -> bool:
        """Return whether the user's file is only the beginning of these JSON Lines, and has come to rest."""
        if (
            self._order.users_file.lines is None
            or self._ownership.rest_seconds(self._path, users) < OLD_COPY_SECONDS
        ):
            return False
        lines = self._order.users_file.lines()
        return lines is not None and is_old_copy(self._folder / self._path, lines)

    def _why_newer(self) -> str:
        """Return why the user's file must stay because of its age; empty if it need not."""
        file = self._folder / self._path
        if not would_go_back(file, self._record):
            return ""
        why = going_back_text(file, self._record, may_publish=self._order.users_file.may_publish)
        # The time of a delivered copy says only when it was touched, modified or restored. But a user's
        # symlink to a delivery has to stay with that model.
        if self._is_link_to_model():
            return why
        entry = self._ledger.entries.get(self._path)
        is_delivered = (
            entry and entry.contents and entry.signature and entry.signature.inode == file.stat().st_ino
        )
        return "" if is_delivered or self._batch.labelled(self._path) else why

    def _take_from_user(self, users: Signature) -> PathContent:
        """Raise `Blocked` unless the user's file may become a backup."""
        order = self._order
        if self._is_left_by_reader(users):
            return PathContent(users, Content.of_bytes(b""))
        if self._is_old_copy(users):
            if lines := order.users_file.lines and order.users_file.lines():
                remove_earlier_backup(self._folder / self._path, lines)
            return PathContent(users, is_superseded=True)
        if self._is_link_to_model() and not order.share.mirrored and self._may_keep_link():
            self._require_link_is_wrong(users)
        if self._is_copy_of_earlier_model(users):
            return PathContent(users, is_superseded=True)
        if order.share.published is not None and order.share.supersedes:
            published = Content.of(order.share.published)._replace(files=order.share.published_files)
            has_published = self._ownership.has(self._path, users, published) or self._links_to(published)
            # We have rolled our own save back, and another trainer has saved a later model since.
            is_from_elsewhere = self._record.origin != order.share.published.origin
            is_rejected = is_from_elsewhere and self._ownership.is_rolled_back(
                self._path, users, order.share.published
            )
            if is_rejected:
                return PathContent(users, is_superseded=True)
            if has_published and not self._has_other_share():
                is_saved_again = self._ownership.was_replaced(self._path, order.share.published)
                if is_saved_again and self._ownership.rest_seconds(self._path, users) < order.share.grace:
                    raise Unsettled("it may be a new save")
                return PathContent(users, is_superseded=True)
        self._ownership.require_replaceable(self._path, users, order, self._is_new, self._why_newer())
        return PathContent(users)

    def _is_copy_of_earlier_model(self, users: Signature) -> bool:
        """Return whether the user's file once was a delivery, or stood in for one, and is unchanged since.

        It came with a disk image or a snapshot, say. In a shared folder, it may be an original instead.
        """
        is_shared = self._order.share.grace or self._order.share.published is not None
        if is_shared or self._record.kind != "models":
            return False
        is_followed = (self._before.contents or self._before.signature) and not self._order.once
        label = self._batch.labelled(self._path) if is_followed else None
        if label is not None and self._ownership.has(self._path, users, label.contents[0]):
            return not self._is_later(label)
        has_stood_in = not self._before.contents and self._before.signature == users
        file = self._folder / self._path
        return has_stood_in and not (file.is_dir() or file.is_symlink())

    def _is_later(self, label: DeliveredPath) -> bool:
        """Return whether a labelled delivery is ahead of us, because the data folder has gone back."""
        return is_older(self._before, label) and is_older(self._record, label)

    def _links_to(self, content: Content) -> bool:
        """Return whether the path is a symlink to this content, and a trainer could move its replacement."""
        if self._record.is_folder and not self._order.link:
            return False  # `ln -sfn` cannot replace a folder.
        return self._ownership.has_behind_link(self._path, content)

    def _has_other_share(self) -> bool:
        """Return whether the user's folder has a numbered file that this version lacks, and so may merge."""
        folder = self._folder / self._path
        if not self._record.is_folder or not folder.is_dir():
            return False
        if self._listing is None:  # It arrives as a link.
            arriving = {entry.path for entry, _ in scan(self._order.source.path.resolve())}
        else:
            arriving = {entry.path for entry in self._listing.entries}
        ours = self._order.share.published_files or (entry for entry, _ in scan(folder))
        lacking = (entry.path for entry in ours if entry.path not in arriving)
        return any(numbers(path) for path in lacking if not self._order.excluded.has(path))

    def _is_left_by_reader(self, users: Signature) -> bool:
        """Return whether this is the empty file that SQLite creates when it opens a missing database."""
        file = self._folder / self._path
        if not self._content.header or users.size or not file.is_file():
            return False
        return are_unused(journals_of(file)) and has_opener(file) is False  # An opener may be about to write.

    # --- replacing --------------------------------------------------------------------------------

    def _bring_up_to_date(self, found: PathContent) -> Steps[bool]:
        after = self._before.after_delivery(self._record, self._wanted, found.signature)
        # A marker has the same content in every version, so its target counts too.
        changes = found.ours != self._wanted or self._before.target != after.target or self._changes_mode()
        placed = DeliveredFile(found.signature)
        if changes:
            after = after._replace(run_due=self._order.run)
            outdated = self._sidecars.outdated(self._is_new, found.is_superseded, is_users=bool(found.users))
            found = self._without_backup(found)
            lane = self._batch.lane(self._order)
            if self._order.link and found.ours is not None and found.ours.target == self._wanted.target:
                yield from self._keep_link(found, outdated)
            else:
                placed = yield from self._replace(found, outdated, lane)
        yield from self._batch.conclude(self._order, self._path, after, found, placed)
        return changes

    def _changes_mode(self) -> bool:
        """Return whether this version is new here, and its executable bit differs from our plain file's."""
        if not is_named_kind(self._record.kind) or self._before.sequence == self._record.sequence:
            return False
        mode = (self._folder / self._path).lstat().st_mode
        return stat.S_ISREG(mode) and bool(mode & stat.S_IXUSR) != is_executable(self._record)

    def _without_backup(self, found: PathContent) -> PathContent:
        """Treat the user's file as ours, if it is a published save that the store now holds on its own."""
        order, file = self._order, self._folder / self._path
        if not (found.users and order.share.published and order.share.keep_in_store) or file.is_symlink():
            return found
        content = Content.of(order.share.published)
        if not self._ownership.has(self._path, found.users, content) or has_writer(file):
            return found
        if (sidecars := order.share.keep_in_store()) is None:
            log.warning("%s cannot be copied into the data folder, so it gets a backup", file)
            return found
        self._sidecars.in_store = sidecars
        return found._replace(ours=content)

    def _intent(self, found: PathContent) -> DeliveredPath:
        """Return the entry for step 2."""
        contents = found.until_replaced_by(self._wanted)
        intent = self._before._replace(
            contents=contents, signature=None, run_due=self._order.run, placing=0, appending=0
        )
        if found.signature is not None and found.files is not None:
            return intent._replace(displaced=found.signature.inode)
        return intent

    def _keep_link(self, found: PathContent, outdated: Sequence[str]) -> Steps[None]:
        """Take steps 2 and 3 for a version to which the delivered link already leads."""
        yield from self._batch.rounds.commit([], self._path, self._intent(found), durable=False)
        self._ownership.require_unchanged(self._path, found)
        self._sidecars.vacate(outdated, found.is_superseded)

    def _replace(
        self, found: PathContent, outdated: Sequence[str], lane: StagingPaths
    ) -> Steps[DeliveredFile]:
        """Take steps 1 to 4."""
        if self._record.is_jsonl and found.signature and is_open_for_writing(self._folder / self._path):
            raise Blocked("a program has it open for writing; let that program use a path of its own")
        unsynced = self._stage(lane.new)
        labelled = DeliveredPath.of(self._record)._replace(contents=(self._wanted,))
        self._batch.label(lane.new, self._path, labelled)
        intent = self._intent(found)
        if self._order.once:  # After a crash, a staged file with this inode proves that it was not placed.
            unsynced.append(lane.new.parent)
            intent = intent._replace(placing=lane.new.lstat().st_ino)
        yield from self._batch.rounds.commit(unsynced, self._path, intent, durable=True)
        if self._order.save.is_of_a_save:
            failure = self._batch.failure  # All copies are made by now.
            if failure and is_committed(self._record):
                raise Blocked(f"it waits for {failure}, which is of the same commit")
            if self._batch.has_lost_source:
                raise Unsettled  # The retry finds the later save, and does not mix it with this one.
            if self._listing is None:
                self._batch.new_folders.add(self._path, lane, self._ownership.require_own_parents(self._path))
            yield  # until the other files of the batch are here too
        if outdated:
            self._ownership.require_unchanged(self._path, found)
            self._sidecars.vacate(outdated, found.is_superseded)
        if self._order.save.index:
            self._remover.remove_one(self._order.save.index)
        # The files of a folder get their names last, because a program may search hidden folders.
        inner = name_files(lane.new, self._listing, self._record.attrs.modified_ns) if self._listing else ()
        is_database = bool(self._content.header) or KINDS[self._record.kind].has_games
        placed = self._batch.place(
            lane, self._path, found, self._wanted, is_database=is_database, is_lines=self._record.is_jsonl
        )
        # Programs resume from the folder with the latest mtime, and the newest step often arrives first.
        for step in numbered_folders(self._record.name)[-1:] if self._record.kind == "models" else ():
            with suppress(PermissionError):  # The folder is another user's.
                by_node = self._path.removesuffix(self._record.name.removesuffix("/"))
                set_mtime(self._folder / by_node / step, self._record.attrs.modified_ns)
        subfolders = [self._folder / self._path / subfolder for subfolder in inner]
        return placed._replace(unsynced=[*placed.unsynced, *subfolders])

    def _stage(self, staged: Path) -> list[Path]:
        """Stage a verified copy or a link; return the files to sync."""
        source = self._order.source
        modified_ns = self._record.attrs.modified_ns
        is_plain = not (self._record.is_folder or self._content.target)
        if source.chunks is not None and is_plain and not source.path.is_file():
            with staged.open("xb", buffering=0) as file:
                append(file.fileno(), source.chunks, 0)
                if is_executable(self._record):
                    mode = os.fstat(file.fileno()).st_mode
                    os.fchmod(file.fileno(), mode | (mode & 0o444) >> 2)
                set_mtime(file.fileno(), modified_ns)
            return [staged]
        if not source.path.exists():
            raise SourceChanged(self._record, source.path)
        if self._wanted.target:
            staged.symlink_to(self._wanted.target)
            return []
        if self._listing is not None:
            made = copy_unnamed(
                source.path, staged, self._listing, modified_ns, self._batch.reserve, self._borrow
            )
            copies = made.copies
            is_intact = has_unnamed(staged, self._listing, self._content, made)
        elif not is_executable(self._record) and self._borrow("", staged):
            return [staged]
        else:
            copies = [staged]
            mode = 0o777 if is_executable(self._record) else 0o666
            is_intact = copy_file(source.path, staged, self._content, modified_ns, self._batch.reserve, mode)
        if not is_intact:
            raise SourceChanged(self._record, source.path)
        return copies

    def _borrow(self, inner: str, staged: Path) -> bytes | None:
        """Stage a hard link of the replica's file, unless it has to inherit the folder's group or ACL."""
        borrow = self._order.borrow
        if borrow is None or not staged.is_relative_to(self._batch.data):
            return None
        if self._record.size + self._batch.reserve > free_bytes(staged.parent):
            return None  # The store could not make its copy. This delivery then asks for room.
        return borrow(inner, staged)

    # --- appending --------------------------------------------------------------------------------

    def _append_log(self, found: PathContent) -> bool:
        """Extend our file in place to its author's longer version; return False if that is not possible."""
        chunks = self._order.source.chunks
        return chunks is not None and self._may_append(found, chunks) and self._append(found, chunks)

    def _append_lines(self, found: PathContent) -> bool:
        """Like `_append_log`, for JSON Lines that have a writer, and so must not be replaced.

        That may be a loader, which opens its files with "r+b" for `mmap`. If the program does write later, it
        writes to the file that has the path, so its lines are not lost.
        """
        order, signature = self._order, found.signature
        # An inbox's program may have read the file already. Sidecars can only change with a replacement.
        if order.link or order.once or order.bundle:
            return False
        if signature is None or signature.size >= self._record.size:
            return False
        if found.ours is None:
            is_due = self._ownership.is_torn(self._path, signature)
        else:
            is_due = is_open_for_writing(self._folder / self._path)
        if not is_due:
            return False
        self._batch.require_room(self._record.size - signature.size)
        with suppress(FileNotFoundError), order.source.path.open("rb", buffering=0) as source:
            if (chunks := Chunks.of_file(source.fileno(), self._record)) is not None:
                is_continued = found.ours is None or chunks.begin_with(found.ours)
                return is_continued and self._append(found, chunks)
        raise SourceChanged(self._record, order.source.path)

    def _append(self, found: PathContent, chunks: Chunks) -> bool:
        assert found.signature is not None
        try:
            fd = os.open(self._folder / self._path, os.O_RDWR | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC)
        except PermissionError:
            return False
        try:
            if found.ours is None and not chunks.begin_with_file(fd, found.signature.size):
                self._ledger.put(self._path, self._before._replace(appending=0))
                return False  # Another program wrote the rest.
            if found.ours is not None and os.fstat(fd).st_nlink != 1:
                return False  # A hard link is the user's copy.
            self._append_to(fd, found.signature, found.ours or self._before.contents[0], chunks)
        finally:
            os.close(fd)
        return True

    def _may_append(self, found: PathContent, chunks: Chunks) -> bool:
        if self._order.link or not may_append(self._before, self._record, self._order.once):
            return False
        if found.ours is None:
            return self._ownership.is_torn(self._path, found.signature)
        return chunks.begin_with(found.ours) and not (is_executable(self._record) and self._changes_mode())

    def _append_to(self, fd: int, signature: Signature, old: Content, chunks: Chunks) -> None:
        new = Content.of(self._record)
        intent = self._before._replace(
            contents=(old, new), signature=None, appending=signature.inode, run_due=self._order.run
        )
        self._ledger.put(self._path, intent, durable=True)
        if Signature.of(os.fstat(fd)) != signature:
            raise Unsettled(RACED)
        append(fd, chunks, signature.size, is_lines=self._record.is_jsonl)
        set_mtime(fd, self._record.attrs.modified_ns)
        after = DeliveredPath.of(self._record)._replace(contents=(new,), run_due=self._order.run)
        self._batch.label(fd, self._path, after)
        sync_file(fd)
        written = Signature.of(os.fstat(fd))
        # With another size, a program has appended too, and the file is no longer ours.
        self._ledger.put(self._path, after._replace(signature=written if written.size == new.size else None))
        self._ownership.forget(self._path)
