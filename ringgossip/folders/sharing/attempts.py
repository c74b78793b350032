"""Hand the finished files of a shared folder to the publisher, and decide what follows each outcome.

A file that failed for a passing reason is retried after a pause. A refused file is retried when it changes.
"""

import math
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import trio

from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.content.checkpoints import last_file
from ringgossip.content.named_paths import link_metadata
from ringgossip.content.pointers import IS_SYMLINK, KEPT_VERSIONS, Target
from ringgossip.content.pruned import PRUNED_FROM
from ringgossip.content.record import GROWING
from ringgossip.errors import (
    ArtifactRefused,
    OperationFailed,
    PeerGone,
    SnapshotPostponed,
    StoreError,
    TimedOut,
    UsageError,
)
from ringgossip.events import Event, SnapshotDeferred, StorageTrouble
from ringgossip.folders.publishing.publisher import OnlyACopy, Outcome, PathTaken, Postponed, Publication
from ringgossip.folders.publishing.save_checks import Expectation
from ringgossip.folders.publishing.secret_check import IsSecret
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.rules.sharing.targets import assign_target
from ringgossip.folders.sharing.interfaces import CopyFinder, DeliveredFiles, HeldFile
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.folders.sharing.sidecars import Sidecars
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS
from ringgossip.live.rules.pacing import SnapshotPacer
from ringgossip.live.snapshots.helper import PassVoided
from ringgossip.net.thread_pools import Workers
from ringgossip.storage.published.reading import (
    AS_IT_IS,
    Evidence,
    PassNotDue,
    Reading,
    Replaced,
    StillOpen,
    TruncatedSave,
    Unfinished,
)

_RETRY_SECONDS = 5.0
_MAX_SNAPSHOT_DUTY = 0.2  # the fraction of time for the snapshots of one growing file

Publish = Callable[[Sequence[Publication]], Awaitable[Sequence[Outcome]]]


@dataclass(kw_only=True)
class Attempts:
    """Publishes the files of one `share:` entry, and records each outcome in `settling`."""

    share: ShareFolder
    scanner: Scanner
    settling: Settling
    entries: Iterable[Settling]  # of all shared folders; they find the targets of `after:`
    publish_usual: Publish
    publish_tiny: Publish
    workers: Workers
    emit: Callable[[Event], None]
    min_interval: float  # Minimum seconds between two publications of the same file.
    records: ShareRecords
    contain: Callable[[str, Exception], None]  # gets an unexpected error that aborts a publication
    deliveries: DeliveredFiles
    sidecars: Sidecars | None
    copies: CopyFinder | None = None  # with `dedupe`
    shared_paths: Callable[[int | None], Iterable[str]] = AS_IT_IS.shared_paths  # see `Reading`
    held_inodes: dict[str, int] = field(default_factory=dict)  # by name: see `followed_files.py`
    stray_wals: Callable[[], Mapping[str, HeldFile]] = dict  # by name: those that a rename has left behind

    async def publish(
        self,
        files: Mapping[str, Signature],
        after: trio.Event | None = None,
        signed: trio.Event | None = None,
        earlier: Collection[str] | None = None,
        is_batch: bool = False,
    ) -> None:
        """Publish finished files together.

        A batch is read in a thread of its own. The other arguments are those of `Publication`.
        """
        started = trio.current_time()
        publish = self.publish_tiny if is_batch else self.publish_usual
        real = await self.workers.call(partial(_resolve, self.scanner.top, files)) if self.deliveries else {}
        files = {
            name: state
            for name, state in files.items()
            if not self._skip_superseded(name, state)
            if not (real and await self._skip_delivered(name, state, real[name]))
            if not self.share.after
            or assign_target(name, state, self.settling, self.entries, self.records, started)
        }
        for name in files.keys() & self.settling.unfinished.keys():  # It has changed in the queue.
            self.settling.seen[name].busy = False
            del files[name]
        scanned = {name: self.settling.seen[name] for name in files}
        states = {} if self.copies is None else await self.copies.states(scanned, self.workers)
        for name, state in states.items():
            is_whole = name not in self.stray_wals()
            if self.copies is not None and is_whole and (root := self.copies.unchanged_root(name, state)):
                self._note(name, files.pop(name), OnlyACopy(root), started)
        for name in files.keys() & self.settling.departing:
            self.settling.seen[name].busy = False
            del files[name]
        if not files:
            return
        links = {name for name, path in real.items() if path != self.scanner.top / name}
        wals = self.stray_wals()  # This reference keeps them reachable until they are read.
        for name in files.keys() & wals.keys():
            seen = self.settling.seen[name]
            seen.reading = seen.reading._replace(stray_wal=str(wals[name].path))
        batch = [
            self._publication(
                name, signature, after, signed, earlier, is_link=name in links, in_batch=is_batch
            )
            for name, signature in files.items()
        ]
        for index, what in enumerate(batch):
            if self.copies is not None and what.name in states:
                batch[index] = replace(
                    what, take_as_copy=partial(self.copies.take_as_copy, states[what.name])
                )
        try:
            outcomes = await publish(batch)
        except Exception as error:
            outcomes = [error] * len(batch)
        for (name, signature), outcome in zip(files.items(), outcomes, strict=True):
            self._note(name, signature, outcome, started)

    async def publish_departed(self, name: str, reading: Reading) -> Exception | None:
        """Publish a file that has left the folder; return why that failed. Raises `PeerGone`."""
        share = self.share
        reading = reading._replace(shared_paths=self.shared_paths)
        last = Publication(
            share.kind, share.folder / name, name, share.metadata, revive=False, reading=reading
        )
        [outcome] = await self.publish_usual([last])
        if isinstance(outcome, PeerGone):
            raise outcome
        self.settling.try_again(name)  # The next file of this name may have been published before it.
        return outcome if isinstance(outcome, Exception) else None

    def as_part_of_save(self, name: str, signature: Signature) -> Publication:
        """Return how a file will be read and checked when its save is published."""
        what = self._publication(name, signature, None, None, (), is_link=False, in_batch=False)
        return replace(what, reading=what.reading._replace(finished=(signature.size, signature.mtime)))

    def _publication(
        self,
        name: str,
        signature: Signature,
        after: trio.Event | None,
        signed: trio.Event | None,
        earlier: Collection[str] | None,
        *,
        is_link: bool,
        in_batch: bool,
    ) -> Publication:
        share, seen, is_folder = self.share, self.settling.seen[name], name.endswith("/")
        reference = seen.target
        metadata = share.metadata if reference is None else {**share.metadata, **reference.metadata}
        if is_link and is_folder and share.mirror:
            metadata = {**metadata, IS_SYMLINK: True}
        if whole := self.records.whole_version(name, self.settling):
            metadata = {**metadata, PRUNED_FROM: whole}
        links = self.scanner.links if share.sends_links else self.scanner.folders.links
        if link_to := links.get(name, ""):
            metadata = {**metadata, **link_metadata(link_to)}
        # The program may have begun its next save since the scan. The rest of this one then joins that.
        is_of_a_save = earlier is not None and not KINDS[share.kind].appends
        is_exact = reference or is_folder or is_of_a_save
        is_leftover = self.records.is_leftover(share.name_of(name))
        return Publication(
            share.kind,
            share.folder / name,
            share.name_of(name),
            metadata,
            replace=bool(share.as_),
            revive=self.settling.revives(name),
            inside=share.folder,
            preexisting=seen.preexisting,
            is_overwritten=self.settling.is_overwritten(name) or (seen.is_written and is_leftover),
            is_undated=seen.preexisting and name in self.records.undated,
            follows_ns=self.records.follows_ns(name),
            versions=0 if reference is None else KEPT_VERSIONS,
            modified_ns=max(0, self.scanner.modified(name, signature)) if is_exact else None,
            size=signature.size if is_folder else None,
            reading=seen.reading._replace(
                link_to=link_to,
                in_batch=in_batch,
                finished_only=is_named_kind(share.kind),
                shared_paths=self.shared_paths,
                inode=self.held_inodes.get(name),
            ),
            expected=self._expectation(name, signature),
            earlier=earlier,
            after=after,
            signed=signed,
        )

    def _expectation(self, name: str, signature: Signature) -> Expectation | None:
        """Return what a model or a folder of arrays is judged by; None for anything else."""
        share = self.share
        if share.kind not in ("models", "npz"):
            return None
        artifact = share.name_of(name)
        may_be_overridden = self.records.has_version_of(artifact, self.scanner.modified(name, signature))
        if share.kind == "npz":
            folder = Expectation(artifact, None, False, may_be_overridden=may_be_overridden, kind=share.kind)
            return folder if name.endswith("/") else None  # The store checks all of a single npz.
        is_checkpoint = share.mirror or last_file(name) is not None
        return Expectation(
            name=artifact,
            predecessor=self.records.predecessor(artifact),
            is_checkpoint=is_checkpoint,
            last_file=share.complete or last_file(name) or "",
            is_next_run=self.records.is_from_elsewhere(artifact),
            was_empty_before=share.sends_saves and self.settling.was_empty_before(name),
            may_be_a_marker=not share.as_,
            may_be_overridden=may_be_overridden,
        )

    def _skip_superseded(self, name: str, signature: Signature) -> bool:
        """With `as:`, skip a file that is older than the source of the current version."""
        share, seen = self.share, self.settling.seen[name]
        if not share.as_:
            return False
        if not self.records.is_superseded(share.name_of(name), self.scanner.modified(name, signature)):
            return False
        if not seen.preexisting:
            log.info("%s is not published: it is older than the current %s", share.folder / name, share.as_)
        seen.done, seen.content, seen.evidence = signature, None, Evidence.HASHES
        seen.busy = False
        return True

    async def _skip_delivered(self, name: str, signature: Signature, real: Path) -> bool:
        """Skip a file that `deliver:` put there: publishing it would send it around in circles."""
        seen = self.settling.seen[name]
        try:
            paths = dict.fromkeys((self.share.folder / name, self.scanner.top / name, real))
            delivered = [path for path in paths if await self.deliveries.owns(path)]
            if not delivered:
                files = [path.removeprefix(name) for path in self.scanner.paths_of(name)]
                if self.deliveries.lacks_skipped(real, files):
                    raise OperationFailed(
                        "it was delivered without the files that this node skips, and other nodes would lose "
                        "those: change it on a node that has them, or rename it"
                    )
                return False
            if delivered == [real] and self._is_counting_link(name, real):
                # No program has saved it here. Like a file found at startup, it must not replace a newer one.
                seen.preexisting = True
                return False
        except OperationFailed as error:
            self._note(name, signature, error, trio.current_time())
        else:
            seen.done, seen.content = signature, self.deliveries.content_at(real)
            seen.busy, seen.evidence = False, Evidence.HASHES
            self.records.delivered(name)
            if self.copies is not None:
                self.copies.note_delivered(name)
            self.settling.refused.pop(name, None)
        return True

    def _is_counting_link(self, name: str, real: Path) -> bool:
        """Return whether a name is a symlink to a model file, and readers get that name from us.

        We published `best.pth`, and another trainer's model has since replaced its target. Unless the link is
        published again, readers keep getting the old model under its name. A mirror sends only its own saves.
        """
        if self.share.kind != "models" or self.share.mirror:
            return False
        is_link_to_file = real != self.scanner.top / name and not name.endswith("/")
        return is_link_to_file and self.records.is_counting(name)

    def _report_content(self, name: str, signature: Signature, outcome: Outcome) -> None:
        if self.copies is None:
            return
        if isinstance(outcome, OnlyACopy):
            self.copies.note_copy(name, outcome.root)
        elif isinstance(outcome, Exception):
            self.copies.note_failure(name, signature.size)
        else:
            self.copies.note_published(name, outcome[1].root)

    def _note(self, name: str, signature: Signature, outcome: Outcome, started: float) -> None:
        """Record the outcome of a file's publication, and when to retry it."""
        seen, kind = self.settling.seen[name], KINDS[self.share.kind]
        if self.settling.is_database(name) and not isinstance(outcome, OnlyACopy | Replaced):
            _pace(self.settling.pacers.setdefault(name, SnapshotPacer()), outcome, started)
        if isinstance(outcome, PassNotDue | Replaced):
            seen.busy = False
            return  # Nothing was tried, so a flush still has its attempt.
        seen.tried_at, seen.content = started, None
        self.settling.secrets.pop(name, None)
        self._report_content(name, signature, outcome)
        if signature.size == 0:
            self.settling.note_empty(name, started)
        seen.is_truncated = isinstance(outcome, TruncatedSave)
        seen.awaits_writer = isinstance(outcome, StillOpen)
        seen.is_growing = False
        seen.failed_check = isinstance(outcome, ArtifactRefused) and not isinstance(
            outcome, Unfinished | IsSecret
        )
        seen.is_original &= not (seen.failed_check or isinstance(outcome, OnlyACopy))
        if seen.is_truncated and kind.appends:
            seen.failed_check = False  # The files of a data set are of use singly, so it holds back no other.
        seen.failure = str(outcome) if isinstance(outcome, Exception) else ""
        try:
            if isinstance(outcome, Exception):
                raise outcome
            published, prepared = outcome
            self.records.published(name, published.record, published.leftover)
            self.records.backdate(published.record, seen.changed_at)
            is_touched = published.unchanged and seen.is_written
            self.records.check_overruled(published.record.name, is_touched=is_touched)
            is_same_inode = seen.signature.inode == signature.inode  # A scan may have found a later file.
            seen.is_original = is_same_inode and prepared.root == published.record.root
            if self.sidecars is not None and prepared.root == published.record.root:
                self.sidecars.published(name, signature, published.record)
            seen.done, seen.done_at, seen.had_name_conflict = signature, started, False
            if prepared.evidence is Evidence.SNAPSHOT and seen.may_hide_a_write(signature, started):
                seen.done = signature._replace(mtime=0)  # So it is read once more.
            seen.changed_at = started  # of whatever was written meanwhile
            seen.content = Target.of(self.share.kind, self.share.name_of(name), prepared.root.hex())
            seen.evidence, seen.rewritten_at = prepared.evidence, math.inf
            seen.is_growing = GROWING in prepared.metadata
            seen.rehashed_at = started if seen.reading.thorough else seen.rehashed_at
            appends = kind.appends and not self.share.after and not self.settling.is_database(name)
            pause = prepared.snapshot_seconds / _MAX_SNAPSHOT_DUTY if appends else 0.0
            seen.not_before = started + max(self.min_interval, pause)
            self.settling.refused.pop(name, None)
            if kind.has_games and prepared.warnings and not seen.noted:
                seen.noted = True
                notes = "; ".join(prepared.warnings)
                log.warning("%s is published. Note: %s", self.share.folder / name, notes)
        except OnlyACopy as copy:
            seen.done = (
                signature._replace(mtime=0) if seen.may_hide_a_write(signature, started) else signature
            )
            seen.done_at, seen.evidence = started, Evidence.HASHES
            seen.content = Target.of(self.share.kind, name, copy.root.hex())
            self.settling.refused.pop(name, None)
        except IsSecret as secret:
            seen.done, seen.done_at, seen.evidence = signature, started, Evidence.HASHES
            self.settling.secrets[name] = secret.reason
            self.settling.refused.pop(name, None)
        except PeerGone:
            return
        except Unfinished as error:
            seen.rewritten_at, seen.evidence = min(seen.rewritten_at, started), Evidence.HASHES
            if error.seconds:  # A growing gzip file is inflated anew in each attempt.
                seen.not_before = trio.current_time() + error.seconds / _MAX_SNAPSHOT_DUTY
        except SnapshotPostponed as error:
            self.emit(SnapshotDeferred(str(self.share.folder / name), str(error)))
            now = trio.current_time()
            seen.not_before = now + max(_RETRY_SECONDS, now - started)
        except PathTaken as error:
            self.settling.refuse(name, signature, str(error))
            seen.had_name_conflict = True
            seen.not_before = trio.current_time() + _RETRY_SECONDS
        except Postponed as error:
            self.settling.refuse(name, signature, error.reason)
            seen.not_before = trio.current_time() + _RETRY_SECONDS
        except (StoreError, TimedOut) as error:
            self.emit(StorageTrouble(f"{self.share.folder / name} is not published yet: {error}"))
            seen.not_before = trio.current_time() + _RETRY_SECONDS
        except (OperationFailed, UsageError) as error:
            # The file is corrupt or unsafe, or its name is taken: retry only when it changes.
            path = f"{self.share.folder / name} "
            text = str(error)
            reason = f"it {text.removeprefix(path)}" if text.startswith(path) else text
            self.settling.refuse(name, signature, reason)
            if seen.preexisting:
                self.records.refused_at_start(name)
            seen.done, seen.done_at, seen.evidence = signature, started, Evidence.HASHES
        except Exception as error:
            self.contain(f"the publication of {self.share.folder / name}", error)
            seen.done, seen.done_at, seen.evidence = signature, started, Evidence.HASHES
        finally:
            seen.busy = False


def _pace(pacer: SnapshotPacer, outcome: Outcome, started: float) -> None:
    """Charge an attempt at a database to its pacer."""
    now = trio.current_time()
    if isinstance(outcome, PassNotDue):
        pacer.refused()
    elif isinstance(outcome, PassVoided):
        pacer.passed(now, outcome.cost, failed=True)
    elif isinstance(outcome, SnapshotPostponed):
        pass  # It mostly waited for a lock.
    elif isinstance(outcome, Exception):
        pacer.passed(now, now - started, failed=True)
    else:
        _, prepared = outcome
        if prepared.full_pass:
            pacer.passed(now, prepared.snapshot_cost)
        else:
            pacer.followed(now, prepared.snapshot_seconds)


def _resolve(top: Path, names: Iterable[str]) -> dict[str, Path]:
    return {name: Path(os.path.realpath(top / name)) for name in names}
