"""What `status` says about a shared folder with `commits: true`, as of its last scan. It does no I/O.

Such a folder sends only the changes that the program commits. So it can differ from the cluster in four ways:

- A trainer has saved `step-200.pt`, and has not committed it (`Report.changes`).
- The commit is stored but not yet signed (`commits.waiting`), or it has failed. It waits while another node
  is downloading the first replica of the commit before it.
- The commit is signed (`commits.sent`), and deletes `step-100.pt`. That name stays listed until another
  machine has its successor, `step-200.pt`.
- `step-50.pt` vanished while the peer was down. It stays listed, because no commit deletes it.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from ringgossip._base.text import names_text, quoted
from ringgossip.checkpoints.commits.listing import ScanResult
from ringgossip.checkpoints.rules.commits import WHOLE_FOLDER, Commit, Commits
from ringgossip.checkpoints.rules.tombstones import is_abandoned, is_protected
from ringgossip.config import ShareFolder
from ringgossip.content.order import is_mirrored, pattern_of
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.problems import Problem, problem
from ringgossip.runtime.engine import Engine

_MAX_NAMES: Final = 20
_REPORT_AFTER: Final = 60.0  # seconds for which a committed deletion may wait unreported


class Report:
    """The differences between one folder and what the cluster has of it."""

    def __init__(
        self, share: ShareFolder, engine: Engine, commits: Commits, failures: Mapping[str, str]
    ) -> None:
        self._share = share
        self._node = engine.core.name
        self._query = engine.core.query
        self._commits = commits
        self._failures = failures
        self._absolute = share.folder.absolute()
        self.expire_remedy = (
            f"`ringgossip expire {quoted(self._absolute)}` deletes the last copies of all that it lacks"
        )
        # The uncommitted changes, without the files that were only appended to.
        self.changes = Commit(WHOLE_FOLDER, files={}, deleted=set())
        self._skipped: list[str] = []
        self._lacking: list[Record] = []
        self._has_had_folder = False

    def absent(self, listing: ScanResult, now: float) -> list[Record]:
        """Return the listed records whose files belong in this folder, but are not in `listing`.

        A file belongs here if the `share:` entry selects its name, and it was published from a mirror. Its
        author must be this node, or a trainer that is no longer alive. Such a trainer's `step-50.pt` is
        included only if this folder has a model of the same pattern, such as `step-200.pt`.
        """
        selection = selection_of(self._share)
        patterns = set(map(pattern_of, listing.files)) if self._share.kind == "models" else set()
        absent = []
        for record in self._query.listed(self._share.kind):
            path = record.name.removesuffix("/")
            # A bundle packs a model's sidecars, such as its checksum. No file has its name.
            if record.name in listing.files or not is_mirrored(record) or is_bundle(record):
                continue
            is_selected = selection.matches(path) or self._share.selects_folder(path)
            # Abandoned: no living author lists the name, and we have the right to publish it.
            is_orphan = pattern_of(record.name) in patterns and is_abandoned(self._query, record, now)
            if is_selected and not selection.ignores_any(path) and (is_orphan or record.origin == self._node):
                absent.append(record)
        return absent

    def scanned(self, listing: ScanResult, changes: Commit, lacking: list[Record]) -> None:
        """Store the result of a scan. `lacking` are those results of `absent` that no shared folder has."""
        self.changes, self._lacking = changes, lacking
        self._skipped = [*listing.skipped, *listing.unreadable]
        self._has_had_folder = True

    def unreadable(self, *, is_missing: bool) -> None:
        """Note a failed scan, so that a drain fails for the whole folder.

        If the folder is missing and no scan has ever found it, the drain does not fail. If it has vanished,
        the drain does: the user may have renamed the folder, with unsent files in it.
        """
        self._skipped = [] if is_missing and not self._has_had_folder else [WHOLE_FOLDER]
        self._lacking = []

    def committed(self, commit: Commit) -> None:
        """Stop reporting a commit's changes as uncommitted, without waiting for the next scan."""
        files = {name: file for name, file in self.changes.files.items() if name not in commit.files}
        self.changes = Commit(WHOLE_FOLDER, files, self.changes.deleted - commit.deleted)

    def unsent(self) -> set[str]:
        """Return the names for which a drain fails."""
        return {*self.changes.files, *self.changes.deleted, *self._skipped}

    def lacking(self) -> list[Record]:
        """Return the listed names that the folder lacks, unless they are pinned or offloaded."""
        query = self._query
        # Leave out the records that were replaced or unlisted since the scan.
        listed = (old for old in self._lacking if query.record(old.key) == old and not query.unlisted(old))
        return [record for record in listed if not is_protected(query, record)]

    def to_json(self, now: float) -> dict[str, Any]:
        """Return this folder's entry in `saves` of `status`.

        `last` is the latest signed commit that still has listed files, `waiting` the oldest unsigned commit,
        and `uncommitted` the changes that are in no commit. Each is None if there is no such thing.
        """
        commits = self._commits
        found: dict[str, Any] = dict.fromkeys(("last", "waiting", "uncommitted"))
        # `commits.sent` has the last signed commit of each scope, with the latest at the end.
        records_per_commit = (
            list(filter(None, map(commits.listed, last.names))) for last in reversed(commits.sent.values())
        )
        if records := next(filter(None, records_per_commit), None):
            signed_at = max(record.attrs.published_at for record in records) / 1000
            found["last"] = _names([record.name for record in records]) | {
                "size": sum(record.size for record in records),
                "age_seconds": round(max(0.0, self._query.wall(now) - signed_at), 1),
                "holders": self._query.holders_of_all(records),
            }
        if commits.waiting:
            commit = commits.waiting[0]
            why = "it is being signed" if commit.is_being_signed else "the commit before it is in transit"
            names = [*commit.files, *sorted(commit.deleted)]
            found["waiting"] = (
                _names(names) | {"reason": self._failures.get(commit.scope, why)} if names else None
            )
        if names := [*sorted(self.changes.files), *sorted(self.changes.deleted)]:
            found["uncommitted"] = _names(names) | {"command": f"ringgossip commit {quoted(self._absolute)}"}
        return found

    def problems(self, now: float) -> Iterator[Problem]:
        """Yield a problem for each accepted commit that failed to be signed, and for names without a file."""
        folder, commits = self._share.folder, self._commits
        for scope, why in self._failures.items():
            yield problem(
                "not_published",
                f"the last commit of {folder / scope} has not been sent: {why}",
                "correct that, and commit again",
            )
        overdue = (sent for sent in commits.sent.values() if now >= sent.signed_at + _REPORT_AFTER)
        if held := [name for sent in overdue for name in sent.deleted if commits.listed(name)]:
            text = f"names deleted from {folder} stay until their successors have a copy: {names_text(held)}"
            yield problem("mirror_holds_back", text, f"if you need none of them, {self.expire_remedy}")
        names = (record.name for record in self.lacking())
        # Neither the next commit nor an earlier one deletes these, as when they vanished before the start.
        if left := [
            name for name in names if name not in self.changes.deleted and not commits.is_deleted(name)
        ]:
            text = f"names stay although {folder} lacks them, and no commit will end them: {names_text(left)}"
            yield problem("left_behind", text, f"`ringgossip pin` those that you need; {self.expire_remedy}")


def _names(names: list[str]) -> dict[str, Any]:
    return {"files": len(names), "names": names[:_MAX_NAMES]}
