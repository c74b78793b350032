"""Check, store and publish the commits of one shared folder, and replicate their deletions.

A trainer saves `step-200.pt`, deletes `step-100.pt`, and commits. The commit comes here with a private copy
of the new file, so that the trainer may overwrite the original. It is stored in a journal, to outlast a
restart, and then signed, so that other nodes can download its files. Once another machine has `step-200.pt`,
the name `step-100.pt` gets a tombstone. `Commits` decides when each is due.
"""

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip._base.signature import FINE_TICK
from ringgossip.checkpoints.commits.copies import PREFIX_BYTES, CommitCopies
from ringgossip.checkpoints.previews import PreviewOffers
from ringgossip.checkpoints.rules.commits import WHOLE_FOLDER, Commit, Commits, FileState
from ringgossip.config import ShareFolder
from ringgossip.content.kinds.models import has_checkpoint_suffix
from ringgossip.content.named_paths import link_metadata
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.content.saves import COMMITTED
from ringgossip.errors import OperationFailed, RinggossipError, StoreError
from ringgossip.folders.publishing.publisher import Publication, Publisher
from ringgossip.folders.publishing.save_checks import Expectation
from ringgossip.folders.publishing.secret_check import IsSecret
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import store_error
from ringgossip.storage.published.prepared import Prepared
from ringgossip.storage.published.reading import Reading, Unfinished

POLL: Final = 0.05  # seconds, while a commit is on its way
_SLOW_POLL: Final = 0.5  # while it waits for a node that takes it
_MAX_DUTY: Final = 0.05  # the most of our time that polls may take; each may visit all files of a commit
_RETRY: Final = 5.0


class Sender:
    """Carries out the decisions of `Commits` for one `share:` entry."""

    def __init__(
        self, *, share: ShareFolder, commits: Commits, engine: Engine, publisher: Publisher, workers: Workers
    ) -> None:
        self.copies = CommitCopies(share, engine.store)
        self.failures: dict[str, str] = {}  # by scope: why its last commit is not signed
        self._share = share
        self._commits = commits
        self._engine = engine
        self._publisher = publisher
        self._workers = workers
        self._journal = trio.Lock()  # No commit is signed while it is being stored.
        self._wake = trio.Event()
        # The commits for `run` to sign, each with those of its files that are hashed already, by name.
        self._due: list[tuple[Commit, Mapping[str, Prepared]]] = []
        self._being_copied: set[str] = set()  # see `new_prefix`
        self._inodes: dict[str, int] = {}  # of the user's files, when each was last signed
        self._overwritten: set[str] = set()  # the names among those whose inode was the same the time before
        self._restored: list[Commit] = []  # the unsigned commits that the journal had at the start

    async def restore(self) -> None:
        """Load the journal. If it is missing or unreadable, scans find committed files by their records."""
        try:
            if (stored := await self._workers.call(self.copies.read_journal)) is not None:
                self._commits.restore(stored)
        except (OSError, ValueError, LookupError, TypeError) as error:
            log.warning(
                "%s cannot be read (%s): commit %s again", self.copies.journal, error, self._share.folder
            )
        self._restored = list(self._commits.waiting)

    # --- while the caller waits -------------------------------------------------------------------

    @contextmanager
    def new_prefix(self) -> Iterator[str]:
        """Yield a prefix for the names of one commit's copies. `tidy` spares those during the block."""
        self._being_copied.add(prefix := os.urandom(PREFIX_BYTES).hex())
        try:
            yield prefix
        finally:
            self._being_copied.remove(prefix)

    def new_previews(self) -> closing[PreviewOffers]:
        """Return the previews of one commit. They end with the block, by which it should be signed."""
        return closing(PreviewOffers(self._engine, self._publisher, self._workers))

    async def preview(self, previews: PreviewOffers, name: str, file: FileState) -> None:
        """Let a large file travel from its new copy, while the rest of its commit is copied and synced."""
        if not file.copy or file.is_growing or KINDS[self._share.kind].live:
            return
        # A file that is hashed in the tick of its last write is hashed again for each use.
        await trio.sleep(FINE_TICK / 1e9)
        await previews.begin(self._checked_publication(name, file))

    async def accept(self, commit: Commit) -> Commit:
        """Check the files of a copied commit, and store it; return it, or the one that it was merged into.

        If a file fails its check, this raises that error and stores nothing. `run` signs the commit. If it is
        due at once, the files that were read for the check are handed over, and are not read again.
        """
        commits = self._commits
        batch = [self._checked_publication(name, file) for name, file in commit.files.items()]
        # The file `last` was deleted for `last/model.pt`. It will end first, so the two do not conflict.
        ending = {record.name for record, _ in commits.in_the_way(commit)}
        # For each file, an error or its hashed content (`Prepared`), which must be published or discarded.
        read = await self._publisher.check(batch, self._workers, ending)
        try:
            # A log may get a token between the scan and its copy. The commit then goes without it.
            checked = {what.name: file for what, file in zip(batch, read) if not isinstance(file, IsSecret)}
            commit.files = {name: commit.files[name] for name in checked}
            self._raise_first([what for what in batch if what.name in checked], list(checked.values()))
            with trio.CancelScope(shield=True):
                async with self._journal:
                    # Update which signed files other machines have by now. `take_due` holds this commit back
                    # while the one before it is still being downloaded.
                    commits.recount(trio.current_time())
                    is_first = not commits.waiting_in(commit.scope)
                    # If a commit of this scope still waits, this one is normally merged into it.
                    with commits.adding(commit, trio.current_time()) as joined:
                        self.failures.pop(commit.scope, None)
                        self._wake.set()
                        await self._store()
                    for due in commits.take_due(trio.current_time()):
                        # Hand the hashed files to `run`, and empty `read` so that they are not discarded. A
                        # commit that has to wait is hashed again later, because the store limits how many
                        # unsigned files it holds.
                        is_due_at_once = due is commit and is_first
                        files, read = (read, []) if is_due_at_once else ([], read)
                        self._due.append(
                            (due, {file.name: file for file in files if isinstance(file, Prepared)})
                        )
        finally:
            self._publisher.discard(read)
        return joined

    async def _store(self) -> None:
        """Write the journal, or raise `StoreError`."""
        try:
            await self._workers.call(partial(self.copies.write_journal, self._commits.to_json()))
        except OSError as error:
            raise store_error(error, f"{self.copies.journal} cannot be written") from None

    def _publication(self, name: str, file: FileState) -> Publication:
        """Return the request to publish a file: from its private copy, or else from the user's folder."""
        share = self._share
        metadata = {
            **share.metadata,
            COMMITTED: True,
            **(link_metadata(file.link_to) if file.link_to else {}),
        }
        what = Publication(share.kind, share.folder / name, name, metadata, is_committed=True)
        if file.copy:
            return replace(what, reading=Reading(moved_to=str(self.copies.folder / file.copy)))
        return replace(
            what, inside=share.folder, modified_ns=file.modified_ns, reading=Reading(link_to=file.link_to)
        )

    def _checked_publication(self, name: str, file: FileState) -> Publication:
        return replace(self._publication(name, file), expected=self._expectation(name, file))

    def _expectation(self, name: str, file: FileState) -> Expectation | None:
        """Return what the check for a truncated model compares this file with; None to skip that check.

        The check is skipped for a file that is still open, unless its name is that of a checkpoint. A
        compressed log, for example, looks truncated until it is closed.
        """
        if self._share.kind != "models" or (file.is_growing and not has_checkpoint_suffix(name)):
            return None
        # An empty file is not compared with its last version: the program has committed it on purpose.
        is_compared = file.signature.size and not name.endswith("/")
        before = self._engine.core.query.latest("models", name) if is_compared else None
        return Expectation(name, before, is_checkpoint=False)

    def _raise_first(self, batch: Sequence[Publication], outcomes: Sequence[object]) -> None:
        """Raise the first error among `outcomes`, if any, with the user's path in place of the copy's.

        When one file fails, the others of its batch get `Unfinished`. So any other error takes precedence.
        """
        failed = [(what, error) for what, error in zip(batch, outcomes) if isinstance(error, Exception)]
        if failed:
            what, error = min(failed, key=lambda pair: isinstance(pair[1], Unfinished))
            if isinstance(error, RinggossipError) and what.reading.moved_to:
                error.args = (str(error).replace(what.reading.moved_to, str(what.source)),)
            raise error

    # --- afterwards -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Sign commits and end names, until cancelled."""
        commits = self._commits
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                async with self._journal:
                    now = trio.current_time()
                    # Update which files other machines have. That makes deletions and waiting commits due.
                    commits.recount(now)
                    self.end(commits.poll_tombstones())
                    self._due += [(commit, {}) for commit in commits.take_due(now)]
                while self._due:
                    nursery.start_soon(self._sign, *self._due.pop(0))
                pause = POLL if commits.is_in_transit(WHOLE_FOLDER, now) else _SLOW_POLL
                pause = max(pause, (trio.current_time() - now) / _MAX_DUTY)
                with trio.move_on_after(math.inf if commits.is_idle else pause):
                    await self._wake.wait()

    def end(self, tombstones: Sequence[tuple[Record, VersionAttributes]]) -> None:
        """Ask the core to end names. It ignores the request while it cannot sign, so callers repeat it."""
        with self._engine.together():
            for record, tombstone in tombstones:
                self._engine.perform(self._engine.core.expire(record, tombstone, trio.current_time()))

    async def _sign(self, commit: Commit, prepared: Mapping[str, Prepared]) -> None:
        """Sign a due commit, and write the outcome to the journal.

        After a `StoreError`, signing is retried. After any other error the commit is dropped, and its changes
        count as uncommitted again. `failures` has the reason in both cases.
        """
        while commit in self._commits.waiting:
            try:
                await self._try_to_sign(commit, prepared)
            except StoreError as error:  # The disk is full, or the token has expired.
                self.failures[commit.scope] = str(error)
                prepared = {}
                await trio.sleep(_RETRY)
            except Exception as error:
                self.failures[commit.scope] = str(error)
                self._commits.refused(commit)
                log.warning("a commit of %s is given up: %s", self._share.folder / commit.scope, error)
                if not isinstance(error, RinggossipError):
                    # A bug: log it and go on, unless it came from the protocol core.
                    self._engine.contain(f"a commit of {self._share.folder}", error)
        async with self._journal:
            with suppress(OSError):  # At worst, the next start signs this commit once more.
                await self._workers.call(partial(self.copies.write_journal, self._commits.to_json()))
        self._wake.set()

    async def _try_to_sign(self, commit: Commit, prepared: Mapping[str, Prepared]) -> None:
        """Publish the files of a commit as one batch, or raise.

        A commit from before a restart first waits until we know our own records, and fails if newer files
        were published since. Deleted names that conflict with its paths are ended first.
        """
        commits = self._commits
        if commit in self._restored:
            while not self._engine.core.query.knows_own_records(trio.current_time()):
                await trio.sleep(POLL)
            if commits.is_outdated(commit):
                raise OperationFailed("it is from before the start, and newer files were published since")
        # A deleted file `last` conflicts with a new `last/model.pt`. Repeat until the core has ended it.
        while tombstones := commits.in_the_way(commit):
            self.end(tombstones)
            await trio.sleep(POLL)
        # The files of previous commits that no other machine has yet. The new records name them, so that no
        # reader gets this commit without them.
        earlier = commits.earlier(commit)
        batch = [
            replace(self._publication(name, file), earlier=earlier, prepared=prepared.get(name))
            for name, file in commit.files.items()
        ]
        if batch:
            self._raise_first(batch, await self._publisher.publish(batch, self._workers, math.inf))
        self.failures.pop(commit.scope, None)
        commits.signed(commit, trio.current_time())
        self._note_inodes(commit)

    def _note_inodes(self, commit: Commit) -> None:
        for name, file in commit.files.items():
            if self._inodes.get(name) == file.signature.inode:
                self._overwritten.add(name)
            else:
                self._overwritten.discard(name)
            self._inodes[name] = file.signature.inode
        for name in commit.deleted:
            self._inodes.pop(name, None)
            self._overwritten.discard(name)

    async def tidy(self) -> None:
        """Delete the private copies that are no longer needed.

        Once another machine has a version, the store serves it from the user's file instead. A copy
        stays while its commit is unsigned, or a version is served from it.
        """
        commits, store = self._commits, self._engine.store
        names = await self._workers.call(self.copies.names)
        async with self._journal:  # Until it is stored as signed, a commit needs its copies.
            unsigned = {file.copy for commit in commits.waiting for file in commit.files.values()}
        signed = {
            name
            for name in names
            if name not in unsigned and name.partition("-")[0] not in self._being_copied
        }
        if not signed:
            return
        jobs = []
        for name, file in commits.committed.items():
            # The copy of a growing file or of a symlink has other bytes than the user's path.
            record = (
                commits.listed(name)
                if file.copy in signed and not (file.is_growing or file.link_to)
                else None
            )
            # Another machine must have the version, and it must not be in the last two checkpoints of a job
            # that runs on several machines.
            if record is not None and commits.may_release_copy(record):
                source = (self._share.folder / name).absolute()
                # `move_source` does nothing if the user's file has changed since the commit.
                move = partial(store.move_source, is_overwritten=name in self._overwritten)
                jobs.append(partial(move, record, self.copies.folder / file.copy, source, file.signature))
        await self._workers.call(lambda: [job() for job in jobs])
        await self._workers.call(partial(self.copies.tidy, signed))
