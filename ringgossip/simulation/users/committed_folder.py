"""A simulated mirror with `commits`: what `checkpoints/commits/` does around `checkpoints/rules/commits.py`.

Copying takes no time, and a private copy stays until its version goes.
"""

from collections.abc import Callable
from functools import partial

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.commits import Commit, Commits, FileState
from ringgossip.checkpoints.rules.save_manifests import SaveStatements
from ringgossip.config import ShareFolder
from ringgossip.content.saves import SavedFile
from ringgossip.protocol.core import Published, PublishRefused
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.users.user import User


class CommittedFolder:
    """One entry, during one run of its peer. `scan` returns the files that it selects."""

    def __init__(
        self,
        share: ShareFolder,
        user: User,
        core: PeerCore,
        clock: Callable[[], float],
        scan: Callable[[], dict[str, Signature]],
    ) -> None:
        self.share = share
        self._user = user
        self._core = core
        self._clock = clock
        self._scan = scan
        self._commits = Commits(share.kind, core)
        if (stored := user.journal(share)) is not None:
            self._commits.restore(stored)
        self._changes()

    def _changes(self) -> Commit:
        files = {name: FileState(found, found.mtime) for name, found in self._scan().items()}
        self._commits.scanned("", files)
        return self._commits.changes("", files)

    def commit(self) -> bool:
        """Commit the folder; return False if it is empty, or a file is truncated."""
        commit, files = self._changes(), self._user.files
        changed = {name: files.all[self.share.kind, name] for name in commit.files}
        if not self._scan() or any(file.failed_check for file in changed.values()):
            return False
        for name, file in changed.items():
            files.copies[file.manifest.root.hex()] = file
            commit.files[name] = commit.files[name]._replace(copy=file.manifest.root.hex())
        self._commits.add(commit, self._clock())
        self._store()
        self.work()
        return True

    @property
    def has_unsigned(self) -> bool:
        """Whether a commit still waits."""
        return bool(self._commits.waiting)

    @property
    def is_flushed(self) -> bool:
        """Whether a drain may succeed."""
        changes = self._changes()
        return not (self.has_unsigned or changes.files or changes.deleted)

    def work(self) -> None:
        """End names, and sign the commits that are due."""
        self._commits.recount(self._clock())
        for record, attrs in self._commits.poll_tombstones():
            self._user.expire(record, attrs)
        if self._core.query.knows_own_records(self._clock()):
            for commit in self._commits.take_due(self._clock()):
                self._sign(commit)

    def _sign(self, commit: Commit) -> None:
        kind, commits = self.share.kind, self._commits
        if commits.is_outdated(commit):
            commits.refused(commit)
            return
        files = {name: self._user.files.copies[file.copy] for name, file in commit.files.items()}
        saved = [SavedFile(name, file.manifest.root, file.manifest.size) for name, file in files.items()]
        stated = SaveStatements(self._core, kind).of_commit(saved, commits.earlier(commit))
        published_at = int(1000 * self._core.query.wall(self._clock()))
        answered = partial(self._answered, commit, [])
        if not files:
            answered()
        for name, file in files.items():
            self._user.publish(
                (kind, name),
                versions=stated[name].versions or None,
                is_shared=True,
                statement=stated[name],
                published_at=published_at,
                committed=file,
                then=answered,
            )

    def _answered(
        self, commit: Commit, answers: list[Published | PublishRefused], *new: Published | PublishRefused
    ) -> None:
        answers += new
        if len(answers) < len(commit.files):
            return
        refusals = [answer for answer in answers if isinstance(answer, PublishRefused)]
        if not refusals:
            self._commits.signed(commit, self._clock())
        elif all(refusal.again for refusal in refusals):
            self._commits.postponed(commit)
        else:
            self._commits.refused(commit)
        self._store()

    def _store(self) -> None:
        self._user.write_journal(self.share, self._commits.to_json())
