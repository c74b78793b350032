"""One shared folder with `commits: true`: carry out `commit`, and scan for uncommitted changes.

A trainer that shares `checkpoints` finishes a save, and runs `ringgossip commit checkpoints/run-1`. The scope
of that commit is `run-1/`; the scope of the whole folder is the empty string. A commit

- scans its scope for changes;
- makes private copies of the changed files, so that the program may overwrite them. Each large one
  travels as a preview as soon as it is copied;
- is checked and written to a journal;
- is signed, so that other nodes can download its files. If an earlier commit is still being downloaded, this
  happens after the call has returned.

`Commits` makes the decisions, and `Sender` stores and signs. The periodic scans send and end nothing: they
serve `status`, `drain`, `wait` and `expire`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.clock import monotonic
from ringgossip._base.signature import Signature
from ringgossip.checkpoints.commits.copies import copying_order
from ringgossip.checkpoints.commits.listing import ScanResult, list_scope
from ringgossip.checkpoints.commits.report import Report
from ringgossip.checkpoints.commits.sending import POLL, Sender
from ringgossip.checkpoints.previews import PreviewOffers
from ringgossip.checkpoints.rules.commits import WHOLE_FOLDER, Commit, Commits, FileState, overlaps
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, OperationFailed, TimedOut
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.sharing.interfaces import DeliveredFiles
from ringgossip.folders.sharing.scanning import reason
from ringgossip.folders.sharing.skipped import UNREADABLE_FOLDER, Skipped
from ringgossip.folders.writing.contents import begins_with
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import free_bytes, store_error
from ringgossip.storage.files.secret_files import secret_at
from ringgossip.storage.files.secret_scopes import secret_scope
from ringgossip.storage.published.sources import is_missing

_SCAN_INTERVAL: Final = 1.0
_MAX_SCAN_DUTY: Final = 0.05
_MAX_PAUSE: Final = 30.0
_ROOM_TIMEOUT: Final = 10.0  # Old versions are evicted to make room only at the next check of the disk.
_SAVES_OF_ROOM: Final = 4  # The next commit needs three: for the save, its copy, and the save after it.
_NOT_COMMITTED: Final = "it has changed since the last commit"
_LEFTOVER: Final = "it is from before the start, and the cluster has a later version; to send it, touch it"


class Done(NamedTuple):
    """What one call has committed."""

    commit: Commit
    # Returns the versions that another node needs to hold this commit; None while the commit is unsigned.
    records: Callable[[], list[Record] | None]
    warnings: list[str]


class CommittedFolder:
    """The folder of one `share:` entry with `commits`."""

    def __init__(
        self,
        share: ShareFolder,
        *,
        engine: Engine,
        publisher: Publisher,
        deliveries: DeliveredFiles,
        skipped: Skipped,
    ) -> None:
        self.share = share
        self._engine = engine
        self._query = engine.core.query
        self._deliveries = deliveries
        self._skipped = skipped
        self._scanners, self._readers, _ = engine.pools.for_folder()
        engine.pools.watch(self._scanners, share.folder, "a scan of")
        self._commits = commits = Commits(share.kind, engine.core)
        self.sender = Sender(
            share=share, commits=commits, engine=engine, publisher=publisher, workers=self._readers
        )
        self.report = Report(share, engine, commits, self.sender.failures)
        self._restored = trio.Event()
        self._scanning = trio.Lock()  # An older scan must not be processed after a newer one.
        self._turns: dict[trio.Event, str] = {}  # the scopes of the calls in progress
        self._delivered: dict[str, Signature] = {}  # the cache of `_is_delivered`
        self._grown: dict[Record, bool] = {}  # for a version whose file is now longer: was it appended to?
        self._is_tight = False  # The disk has been short of space: see `_close_files_if_tight`.

    async def run(self) -> None:
        """Send commits, and scan, until cancelled."""
        if not self._restored.is_set():
            await self._scanners.call(partial(self._engine.store.note_shared, self.share.folder))
            await self.sender.restore()
            self._restored.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sender.run)
            nursery.start_soon(self._repeat, self.sender.tidy)
            await self._repeat(self.next_scan)

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` for ever, with pauses of 1 to 30 seconds that aim to keep it to 5 % of the time."""
        while True:
            began = monotonic()
            with suppress(OSError, OperationFailed):  # The next commit reports a disk that fails.
                await work()
            await trio.sleep(min(_MAX_PAUSE, max(_SCAN_INTERVAL, (monotonic() - began) / _MAX_SCAN_DUTY)))

    # --- the verb ---------------------------------------------------------------------------------

    async def commit(self, scope: str, deadline: float) -> Done:
        """Commit the changes in a scope. Afterwards the program may change anything there.

        Raises `ArtifactRefused` if a file is unreadable, fails its check or may not be published, and
        `OperationFailed` if signing fails. Without room for private copies, this waits until other machines
        have the files, and raises `TimedOut` at `deadline`, or at once if no node takes them.
        """
        folder = self.share.folder / scope
        async with self._turn(scope):
            try:
                with self.sender.new_previews() as previews:
                    return await self._commit(scope, deadline, previews)
            except ArtifactRefused as error:
                raise ArtifactRefused(f"nothing in {folder} is committed: {error}") from None
            except OSError as error:
                raise store_error(error, f"nothing in {folder} is committed") from None

    @asynccontextmanager
    async def _turn(self, scope: str) -> AsyncIterator[None]:
        """Run the block after all earlier calls whose scopes overlap this one. Others run concurrently."""
        earlier = [finished for finished, other in self._turns.items() if overlaps(scope, other)]
        self._turns[finished := trio.Event()] = scope
        try:
            for turn in earlier:
                await turn.wait()
            yield
        finally:
            del self._turns[finished]
            finished.set()

    async def _commit(self, scope: str, deadline: float, previews: PreviewOffers) -> Done:
        """Scan, copy, store and sign one commit. The caller holds the scope's turn."""
        commits, top = self._commits, self.share.folder
        # Only the records of a lost data folder show which files are leftovers. Signing waits for them too.
        with trio.move_on_at(deadline):
            while self._query.awaits_first_exchange():
                await trio.sleep(POLL)
        listing, commit = await self._scan(scope)
        # A rewrite within one tick of the file system's clock would not show in a file's signature, so do not
        # return to the program before the next tick.
        next_tick = (
            trio.current_time()
            + max((file.signature.tick for file in commit.files.values()), default=0) / 1e9
        )
        warnings = [f"{top / name} is left out: {why}" for name, why in listing.skipped.items()]
        self._require_possible(listing, commit)
        # After `rm -r`, nothing replaces the deleted files, and other nodes have the last copies.
        if commit.deleted and not listing.files:
            commit.deleted = set()
            warnings.append(
                f"{top / scope} is empty, so nothing is deleted elsewhere: {self.report.expire_remedy}"
            )
        if not (commit.files or commit.deleted):
            # Nothing has changed, but the caller may still wait for replicas of the earlier commits.
            return Done(
                commit, lambda: None if commits.waiting_in(scope) else self._current_in(scope), warnings
            )
        # Make room: delete the private copies that earlier commits no longer need.
        await self.sender.tidy()
        with self.sender.new_prefix() as prefix:
            commit.files = await self._copy(commit.files, prefix, deadline, previews)
            lacks_room = not all(file.copy for file in commit.files.values())
            if lacks_room:
                # Without private copies this commit may be lost, so let the previous one reach another
                # machine first. Skip its files that had no copy and have changed since: their bytes are gone.
                destroyed = commits.destroyed_by(commit)
                await self._await_replicas(scope, deadline, "nothing is committed", but=destroyed)
            # Keep this call's own changes for the result, since a later commit may be merged into `commit`.
            changes = Commit(scope, dict(commit.files), set(commit.deleted))
            # To hold this commit, a node also needs the files of the earlier commits that are unsigned, or
            # have reached no other machine.
            names = [*commit.files, *(name for last in commits.waiting_in(scope) for name in last.files)]
            names += commits.earlier(commit)
            # Check and store it. `joined` is this commit, or the waiting one that it was merged into.
            joined = await self.sender.accept(commit)
        size = sum(file.signature.size for file in changes.files.values())
        await self._scanners.call(partial(self._close_files_if_tight, size))
        commits.is_tight = await self._scanners.call(self._engine.store.room) < _SAVES_OF_ROOM * size
        await self._await_signing(joined, deadline)
        if lacks_room:
            await self._await_replicas(scope, deadline, "the commit is lost if you change its files now")
        await trio.sleep_until(next_tick)
        self.report.committed(changes)

        def records() -> list[Record] | None:
            staying = (commits.listed(name) for name in names if not commits.is_deleted(name))
            return (
                None if joined in commits.waiting else list(filter(None, staying)) or self._current_in(scope)
            )

        return Done(changes, records, warnings)

    def _current_in(self, scope: str) -> list[Record]:
        """Return the versions that other nodes must hold for a commit without changed files to be safe.

        These are our committed versions in the scope. A machine that is back under a new name has signed
        none, so the latest versions of other authors stand in.
        """
        if ours := self._commits.records_in(scope):
            return ours
        kind = self.share.kind
        names = sorted({record.name for record in self._query.listed(kind) if overlaps(scope, record.name)})
        return list(filter(None, (self._query.latest(kind, name) for name in names)))

    async def _copy(
        self, files: dict[str, FileState], prefix: str, deadline: float, previews: PreviewOffers
    ) -> dict[str, FileState]:
        """Make the private copies, and return the files' states. One that does not fit has no `copy`.

        If space is short, ask the store to evict old versions, wait for that, and try once more. Nothing is
        evicted before the first attempt, because reflinks may succeed without any space.
        """
        copies, store, call = self.sender.copies, self._engine.store, self._readers.call
        copied = await self._copy_once(files, prefix, 0, previews)
        if all(file.copy for file in copied.values()):
            return copied
        needed = await call(partial(copies.room_needed, copied))
        if not await call(partial(store.request_room, needed)):
            return copied
        with trio.move_on_at(min(deadline, trio.current_time() + _ROOM_TIMEOUT)):
            while await call(store.room) < needed:
                await trio.sleep(POLL)
        return await self._copy_once(copied, prefix, len(files), previews)

    async def _copy_once(
        self, files: dict[str, FileState], prefix: str, first: int, previews: PreviewOffers
    ) -> dict[str, FileState]:
        """Copy durably what has no copy yet, numbered from `first`; return all states, the oldest first."""
        copies, call = self.sender.copies, self._readers.call
        small, large = copying_order(files)
        files = await call(partial(copies.make, files, small, prefix, first))
        for number, name in enumerate(large, first + len(small)):
            files = await call(partial(copies.make, files, [name], prefix, number))
            if name in files:
                await self.sender.preview(previews, name, files[name])
        await call(partial(copies.sync, files))
        return dict(sorted(files.items(), key=lambda item: item[1].modified_ns))

    def _require_possible(self, listing: ScanResult, commit: Commit) -> None:
        """Raise `ArtifactRefused` for an unreadable file, or a name we may not publish."""
        if listing.unreadable:
            name, why = next(iter(listing.unreadable.items()))
            raise ArtifactRefused(f"{self.share.folder / name}: {why}; correct that, or exclude it")
        for name in commit.files:
            if not self._query.may_publish(self.share.kind, name):
                raise ArtifactRefused(
                    f"this node may not publish {self.share.kind} {name}: exclude it, or get that right"
                )

    async def _await_signing(self, commit: Commit, deadline: float) -> None:
        """Wait while a commit is being signed. Return at once if it is queued behind an earlier commit.

        Returns at `deadline` too, since the commit is stored. Raises `OperationFailed` if signing has failed.
        """
        failures = self.sender.failures
        with trio.move_on_at(deadline):
            while commit.is_being_signed and commit in self._commits.waiting and commit.scope not in failures:
                await trio.sleep(POLL / 5)
        if why := failures.get(commit.scope):
            fate = "is stored, but cannot be sent yet" if commit in self._commits.waiting else "has failed"
            raise OperationFailed(f"the commit of {self.share.folder / commit.scope} {fate}: {why}")

    async def _await_replicas(
        self, scope: str, deadline: float, consequence: str, but: Collection[str] = ()
    ) -> None:
        """Wait until other machines have all that was committed in a scope, except the names in `but`.

        This stands in for private copies that did not fit. At `deadline`, or if no node takes this kind, it
        raises `TimedOut` with `consequence` in the message.
        """
        with trio.move_on_at(deadline):
            while self._query.has_receiver(self.share.kind):
                if self._commits.has_arrived(scope, but):
                    return
                await trio.sleep(POLL)
        raise TimedOut(
            f"{self._engine.store.data} has no room to copy {self.share.folder / scope}, and no other node "
            f"has taken it, so {consequence}: free space, start a node that takes it, or raise --timeout"
        )

    def _close_files_if_tight(self, size: int) -> None:
        """Stop keeping this folder's files open if less than twice a commit's `size` is free. Blocks.

        A program may delete one checkpoint to make room for the next. That frees nothing while we have its
        files open.
        """
        with suppress(OSError):
            if not self._is_tight and free_bytes(self.share.folder) < 2 * size:
                self._is_tight = True
                self._engine.store.set_tight(self.share.folder.absolute(), True)

    # --- scans ------------------------------------------------------------------------------------

    async def _scan(self, scope: str) -> tuple[ScanResult, Commit]:
        """Scan a scope, and return its listing and the commit that its changes would make now.

        The commit leaves out leftovers, and the files that `deliver:` has put there.
        """
        await self._restored.wait()
        share = self.share
        # A folder that is already listed as a single artifact stays one.
        listed_folders = {record.name for record in self._query.listed(share.kind) if record.is_folder}

        def is_sent_as_link(name: str) -> bool:
            """Return whether a symlink to a folder is sent as a link, and not as a copy of that folder."""
            return share.kind == "models" and f"{name}/" not in listed_folders

        scan = partial(
            list_scope,
            share,
            scope,
            whole=listed_folders,
            is_sent_as_link=is_sent_as_link,
            is_delivered=self._deliveries.knows,
        )
        async with self._scanning:
            listing = await self._scanners.call(scan)
            # Remember these files, so that their later absence counts as a deletion.
            self._commits.scanned(scope, listing.files)
            commit = self._commits.changes(scope, listing.files)
        leftovers = (name for name, file in listing.files.items() if self._commits.is_leftover(name, file))
        listing.skipped.update(dict.fromkeys(leftovers, _LEFTOVER))
        if self._deliveries:
            own = [
                name
                for name, file in commit.files.items()
                if not await self._is_delivered(listing.top, name, file)
            ]
            commit.files = {name: commit.files[name] for name in own}
        secrets = await self._scanners.call(partial(self._secrets_among, listing.top, commit.files))
        listing.left_out.update(secrets)
        commit.files = {name: file for name, file in commit.files.items() if name not in secrets}
        return listing, commit

    def _secrets_among(self, top: Path, files: dict[str, FileState]) -> dict[str, str]:
        """Return name -> reason for the tokens and keys, which would make the whole commit fail. Blocks."""
        is_key = self._engine.is_gossip_key
        single_files = (name for name, file in files.items() if not (name.endswith("/") or file.link_to))
        scopes = {
            name: secret_scope(self.share.kind, name, self.share.folder / name) for name in single_files
        }
        reasons = {name: secret_at(top / name, scope, is_key) for name, scope in scopes.items()}
        return {name: why for name, why in reasons.items() if why}

    def left_out(self) -> list[Path]:
        """Return what the last scan has left out on purpose, apart from excluded and temporary names."""
        return list(map(Path, self._skipped.left_out.get(self, ())))

    async def _is_delivered(self, top: Path, name: str, file: FileState) -> bool:
        """Return whether `deliver:` has put this file here, and it is unmodified. A yes is cached.

        A symlink that the program has made is not delivered, even if its target is. So it is committed.
        """
        if self._delivered.get(name) != file.signature and await self._deliveries.owns(top / name):
            self._delivered[name] = file.signature
        return self._delivered.get(name) == file.signature

    async def next_scan(self) -> None:
        """Scan the whole folder, and bring `report` up to date.

        Two kinds of changed file are not reported as uncommitted: one from before the start that the cluster
        has already, and one that was only appended to, such as a log.
        """
        top = self.share.folder
        try:
            listing, changes = await self._scan(WHOLE_FOLDER)
        except (OSError, RuntimeError) as error:  # a symlink loop raises RuntimeError
            self._skipped.update(self, {str(top): f"{UNREADABLE_FOLDER}: {reason(error)}"})
            self.report.unreadable(is_missing=isinstance(error, FileNotFoundError))
            return
        self._delivered = {
            name: self._delivered[name] for name in self._delivered.keys() & listing.files.keys()
        }
        # For the list of skipped files in `status`.
        self._skipped.update(
            self, {str(top / name): why for name, why in (listing.skipped | listing.unreadable).items()}
        )
        self._skipped.left_out[self] = {str(top / name): why for name, why in listing.left_out.items()}
        changes.files = {
            name: file
            for name, file in changes.files.items()
            if not self._commits.is_sent_already(name, file)
        }
        versions = filter(None, map(self._commits.listed, changes.files))
        longer = [
            old for old in versions if changes.files[old.name].signature.size > old.size and not old.is_folder
        ]
        self._grown = await self._scanners.call(partial(self._compare, longer, self._grown)) if longer else {}
        for record in filter(self._grown.get, self._grown):
            del changes.files[record.name]
        # The names that we or a dead trainer have listed, and that this folder lacks. They are reported only
        # if no other shared folder has them.
        absent = self.report.absent(listing, trio.current_time())
        self.report.scanned(
            listing, changes, await self._scanners.call(partial(self._in_no_folder, absent)) if absent else []
        )

    def _compare(self, versions: Iterable[Record], known: dict[Record, bool]) -> dict[Record, bool]:
        """Return for each version whether its file still begins with that content. Blocks.

        A model that is overwritten in place may be larger too, so only the bytes show that a file was
        appended to. The answers in `known` are reused.
        """
        grown = dict.fromkeys(versions, False)
        for record in grown:
            with suppress(OSError, ArtifactRefused):
                path = self.share.folder / record.name
                grown[record] = known[record] if record in known else begins_with(path, Content.of(record))
        return grown

    def _in_no_folder(self, records: list[Record]) -> list[Record]:
        """Return the records whose files are in no shared folder of this kind. Blocks.

        A file that was published from another `share:` entry's folder is never returned, because that folder
        may only be unmounted.
        """
        others = [
            entry.folder.absolute() for entry in self._engine.config.share if entry.kind == self.share.kind
        ]
        others = [folder for folder in others if folder != self.share.folder.absolute()]

        def is_elsewhere(record: Record) -> bool:
            paths = [str(folder / record.name) for folder in others]
            return (
                not all(map(is_missing, paths))
                or self._engine.store.source_of(record.kind, record.name) in paths
            )

        missing = (record for record in records if is_missing(str(self.share.folder / record.name)))
        return [record for record in missing if not (others and is_elsewhere(record))]

    # --- for the other verbs: see `observed_folder.py` -------------------------------------

    async def flush(self, deadline: float) -> list[Path]:
        """Wait until all commits are signed, or until `deadline`; return the paths that remain unpublished.

        These are the uncommitted changes, the skipped files, and the unsigned or failed commits. If not even
        the scan finishes in time, the folder itself is among them.
        """
        names = {WHOLE_FOLDER}
        with trio.move_on_at(deadline):
            async with self._turn(WHOLE_FOLDER):
                await self.judged()
            names = self.report.unsent()
            while self._commits.waiting:
                await trio.sleep(POLL)
        names.update(name for commit in self._commits.waiting for name in commit.files)
        return [self.share.folder / name for name in {*names, *self.sender.failures}]

    async def judged(self) -> None:
        """Bring `report` up to date, and check afresh which files were only appended to."""
        self._grown = {}
        await self.next_scan()

    async def end_replaced(self) -> None:
        """End the names that commits have deleted, if other machines have those commits' files by now."""
        self._commits.recount(trio.current_time())
        self.sender.end(self._commits.poll_tombstones())

    async def send(self, name: str, deadline: float) -> None:
        """Commit one file that the peer itself has written."""
        await self.commit(name, deadline)

    def why_withheld(self, name: str) -> str:
        """Return why a file's present content is not being sent; empty if it has no uncommitted change."""
        return _NOT_COMMITTED if name in self.report.changes.files else ""

    def truncated_names(self) -> dict[str, str]:
        """Return name -> reason for all uncommitted files: an interrupted save may have truncated them."""
        return dict.fromkeys(self.report.changes.files, "it is not committed")

    def last_good(self) -> list[Record]:
        """Return the committed versions that the program has deleted, if it has uncommitted files too.

        A trainer deletes step 5, and is killed before it commits step 6. It has to resume from step 5.
        """
        changes = self.report.changes
        return list(filter(None, map(self._commits.listed, sorted(changes.deleted)))) if changes.files else []

    def needs_copy(self, record: Record) -> bool:
        """Return whether to keep our copy of a deleted file even if another node has one.

        We do for our part of a checkpoint that several machines save. Say that the other holder of our part
        of `step-5/` is one of those machines, and dies before it has sent its own part of `step-6/`. The job
        must then resume from `step-5/`, and needs our copy.
        """
        return self._commits.is_deleted(record.name) and self._commits.joint_step(record) is not None

    def expirable(self) -> list[Record]:
        """Return the records that the command `expire` ends: the listed names that this folder lacks."""
        return self.report.lacking()
