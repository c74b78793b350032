"""What `status` says about the names that stay listed although a shared folder lacks them.

Deleting a file does not by itself remove it from the cluster. There are three warnings:

- `mirror_holds_back`: it was deleted from a mirror, but must stay, mostly because nothing replaces it yet.
- `left_behind`: this mirror never saw it, because it is from an earlier folder or a trainer that is gone.
- `deleted_pile_up`: the folder is shared without `mirror`, so its deletions never spread.
"""

from collections.abc import Iterator
from typing import Final

from ringgossip._base.text import command_for, quoted
from ringgossip.checkpoints.rules.mirror.absences import Absences
from ringgossip.checkpoints.rules.mirror.replacing import Replacement, ReplacementState
from ringgossip.config import ShareFolder
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.problems import Problem, problem

_PILE: Final = 10  # deleted checkpoints at which a plain share is reported
_SHOWN: Final = 5
_REPORT_AFTER: Final = 15.0  # seconds since the deletion
_REPORT_UNSENT_AFTER: Final = 60.0

NAMED: Final = "a pointer names them"
OWED: Final = "an inbox has yet to download them"
NOT_OURS: Final = "their author is gone, and no save deleted them"
_UNREPLACED: Final = "no later save in the folder replaces them"
REASONS: Final = {
    ReplacementState.SUCCESSOR_UNSENT: "their successors still need a copy on another node",
    ReplacementState.SUCCESSOR_DELETED: _UNREPLACED,
    ReplacementState.NO_SUCCESSOR: _UNREPLACED,
}


class MirrorReport:
    """The problems of one `share:` entry, as of the last pass of its `Mirror`."""

    def __init__(self, share: ShareFolder, absences: Absences) -> None:
        self._share = share
        self._absences = absences
        self._held: dict[str, list[str]] = {}  # reason -> the names to report
        self._partly_deleted: list[str] = []  # checkpoint folders

    def begin_pass(self, settling: Settling) -> None:
        """Forget the reasons of the last pass."""
        self._held = {}
        self._partly_deleted = list(filter(settling.is_abandoned, settling.partly_deleted))

    def hold(self, verdict: Replacement, reason: str, now: float) -> None:
        """Note why the deleted files of a verdict stay in the cluster. A short wait is not reported."""
        is_usual = reason in (OWED, REASONS[ReplacementState.SUCCESSOR_UNSENT])
        if now >= self._absences.deleted_at(verdict) + (_REPORT_UNSENT_AFTER if is_usual else _REPORT_AFTER):
            self._held.setdefault(reason, []).extend(record.name for record in verdict.records)

    def problems(self) -> list[Problem]:
        """Return what a mirror keeps although its folder lacks it, or what piles up under a plain share."""
        return [*self._held_back(), *self._not_followed()] if self._share.mirror else [*self._piled_up()]

    def _held_back(self) -> Iterator[Problem]:
        """Yield the warnings about deleted files that the other nodes must still keep."""
        folder = self._share.folder
        for why, names in self._held.items():
            text = f"names deleted from {folder} stay in the cluster, because {why}: {_some(names)}"
            fetch = f"`{command_for('wait', self._share.kind, names[0])}` fetches a copy"
            yield problem("mirror_holds_back", text, f"{fetch}; if you need none of them, {self._remedy()}")
        # The program has deleted some files from a folder that is sent as a unit, such as `checkpoint-5/`.
        # The remainder is not published before a later checkpoint is safe, or while a pointer names it.
        if pruned := sorted(filter(self._absences.listed, self._partly_deleted)):
            text = (
                f"other nodes keep all files of the partly deleted checkpoints in {folder}: {_some(pruned)}"
            )
            remedy = "save a later checkpoint; to send the rest of one now, touch one of its files"
            yield problem("mirror_holds_back", text, remedy)
        gone = filter(None, map(self._absences.listed, self._absences.deleted))
        # The user offloaded `best.pt`; the program then wrote another `best.pt`, and deleted it.
        reused = [record for record in gone if record.attrs.last_offloaded and not record.attrs.offloaded]
        for record in reused[:_SHOWN]:
            text = f"{record.name} is gone from {folder}, but stays because an earlier version was offloaded"
            remedy = f"`ringgossip withdraw {quoted(record.key.text)}` ends both versions"
            yield problem("mirror_holds_back", text, remedy)

    def _not_followed(self) -> Iterator[Problem]:
        """Yield the warnings about published names whose files this mirror has never seen."""
        folder = self._share.folder
        # `unseen` files vanished before the folder became a mirror, so no later save will end them.
        followed = self._absences.deleted.keys() - self._absences.unseen
        if names := [record.name for record in self._absences.own_absent() if record.name not in followed]:
            text = f"names that this node has published stay although {folder} lacks them: {_some(names)}"
            flag = f"--deliver {quoted(self._share.kind)}={quoted(folder)}"
            remedy = (
                f"after a restore they may be your newest, and `{flag}` brings whole saves back; otherwise "
                f"`ringgossip pin` those that you need or have offloaded; for the rest, {self._remedy()}"
            )
            yield problem("left_behind", text, remedy)
        by_author: dict[str, list[str]] = {}
        for record in self._absences.orphans():
            by_author.setdefault(record.origin, []).append(record.name)
        for author, names in list(by_author.items())[:_SHOWN]:
            text = f"{author} is gone, and its checkpoints stay although {folder} lacks them: {_some(names)}"
            remedy = f"`ringgossip pin` those that you need; for the rest, {self._remedy()}"
            yield problem("left_behind", text, remedy)

    def _piled_up(self) -> Iterator[Problem]:
        """Yield a warning if many checkpoints were deleted from a folder that is shared without `mirror`."""
        # A record with a series or an expiry time already has a retention rule that will remove it.
        count = sum(not (record.series or record.expires_at) for record in self._absences.deleted_records())
        if count >= _PILE:
            text = f"other nodes keep {count:,} checkpoints that were deleted from {self._share.folder}"
            remedy = "to let them expire, use --mirror instead of --share, or add a `retention:` rule"
            yield problem("deleted_pile_up", text, remedy)

    def _remedy(self) -> str:
        return f"`ringgossip expire {quoted(self._share.folder.absolute())}` deletes their last copies"


def _some(names: list[str]) -> str:
    more = f" and {len(names) - _SHOWN:,} more" if len(names) > _SHOWN else ""
    return ", ".join(names[:_SHOWN]) + more
