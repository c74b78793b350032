"""Find and remove the kept old versions of databases whose rows are all in other versions on this node.

A user deletes games from `games.db`, so holders keep the version before as a predecessor, such as
`games.db@7`. If the user puts the games back, or `games.db@3` has them too, that copy is redundant.

Each round compares the predecessors with the visible version, with each other, and with the author's files of
other names (`rotated_files.py`). JSON Lines and the kind `files` are compared as bytes: such a predecessor is
redundant if another version begins with it. A round only proposes removals, which `Guard` checks.

If a predecessor must stay, the comparison yields a *witness*: one game that no other version has. Later
rounds look up only that game, and only in new versions, instead of reading a large database again.

An offloaded version is never compared, because its author relies on the cluster to keep it.
"""

from collections.abc import Generator
from typing import Final, NamedTuple

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.games.rules.deleted_games.rotated_files import RotatedFiles
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, CompareGames, GameId, Out, RemoveCopy
from ringgossip.protocol.interfaces.games import WhyKept
from ringgossip.protocol.replicas.holdings.claims import blocking, claims_text
from ringgossip.protocol.replicas.removal.guard import Guard

INTERVAL: Final = 10.0  # seconds between rounds
_REMEDY: Final = "`withdraw --up-to` on its author, and then `gc --force`, remove it"
FORKED: Final = f"a restored or replaced machine published other content under this name; {_REMEDY}"
_RETRY: Final = 600.0  # seconds until a comparison that failed is tried again
_NEIGHBOURS: Final = 4  # how many older, and how many newer, predecessors each one is compared with


NOT_COMPARED: Final = WhyKept("it has not been compared yet")
_OFFLOADED: Final = WhyKept(f"it was offloaded; {_REMEDY}")


class _ComparisonResult(NamedTuple):
    missing: GameId | None  # a game that the other versions lack; empty if they lack none; None: no result
    problem: str  # why the comparison failed, or why `missing` counts as missing although its id is there


# The other versions have every game looked for.
_CONTAINED: Final = _ComparisonResult(missing=(), problem="")
_NO_RESULT: Final = _ComparisonResult(missing=None, problem="")


# One round over all predecessors. It yields a removal, or a comparison whose result it then receives.
_Round = Generator[RemoveCopy | CompareGames, _ComparisonResult]


class RedundantPredecessors:
    """The state machine that compares kept predecessors, one at a time, and proposes their removal."""

    def __init__(self, context: Context, guard: Guard) -> None:
        self._inventory = context.inventory
        self._versions = context.versions
        self._ended_versions = context.ended_versions
        self._guard = guard
        self._why_kept: dict[Record, WhyKept] = {}  # the result of each predecessor's last comparison
        self._why_not_compared: dict[Record, WhyKept] = {}  # those that a claim keeps in this round
        self._round: _Round | None = None
        self._now = context.started_at
        self._due = context.started_at + INTERVAL

    def kept_with_reasons(self) -> list[tuple[Record, WhyKept]]:
        """Return the kept predecessors of databases, and offloaded files, each with why it stays."""
        reasons = self._why_kept | self._why_not_compared
        kept = []
        for record in self._predecessors():
            if record.attrs.offloaded:
                kept.append((record, _OFFLOADED))
            else:
                kept.append((record, reasons.get(record, NOT_COMPARED)))
        return kept

    def _predecessors(self) -> list[Record]:
        """Return the predecessors of files that change in place (`live` kinds), and the offloaded ones."""
        predecessors = self._versions.predecessors()
        return [record for record in predecessors if KINDS[record.kind].live or record.attrs.offloaded]

    def wake(self, now: float) -> Out:
        """Begin a round, or continue it after a removal."""
        if now < self._due:
            return []
        return self._advance_round(_NO_RESULT, now)

    def on_games_compared(self, missing: GameId | None, problem: str, now: float) -> Out:
        """Handle the result of `CompareGames`, and take the round's next step.

        `missing` is a game that the other versions lack, `()` if they lack none, or None without a result.
        `problem` says why the comparison failed, or explains `missing`. Returns the next comparison or
        removal; nothing at the round's end.
        """
        return self._advance_round(_ComparisonResult(missing, problem), now)

    def _advance_round(self, result: _ComparisonResult, now: float) -> Out:
        """Resume the round with the result of its last step, or begin a new round; return its next step."""
        self._now = now
        try:
            if self._round is None:
                self._round = self._run_round()
                step = next(self._round)
            else:
                step = self._round.send(result)
        except StopIteration:
            self._round = None
            self._due = now + INTERVAL
            return []
        if isinstance(step, RemoveCopy):
            self._due = now  # A removal has no result, so `wake` continues the round.
        else:
            self._due = NEVER  # The comparison's result continues it.
        return [step]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if self._round is None and not self._versions.has_predecessors():
            return NEVER
        return self._due

    def _run_round(self) -> _Round:
        """Yield the comparisons and removals for all predecessors, one at a time."""
        predecessors = self._predecessors()
        self._why_kept = {
            record: self._why_kept[record] for record in predecessors if record in self._why_kept
        }
        self._why_not_compared = {}
        rotated_files = RotatedFiles(self._inventory, self._versions, self._guard)
        by_artifact: dict[ArtifactKey, list[Record]] = {}
        for record in predecessors:
            by_artifact.setdefault(record.key, []).append(record)
        for records in by_artifact.values():
            yield from self._consider_artifact(records, rotated_files)

    def _consider_artifact(self, predecessors: list[Record], rotated_files: RotatedFiles) -> _Round:
        """Yield the comparisons and removals for the predecessors of one artifact.

        A file that is rotated every hour leaves thousands of predecessors. To keep the work linear, each is
        compared only with its neighbours and the oldest, and only the newest few with every new version.
        """
        # Try to remove the newest predecessor first. The oldest usually has the most games, so keeping it
        # lets the others go.
        newest_first = sorted(predecessors, key=lambda record: -record.sequence)
        oldest = newest_first[-1]
        kept_so_far: list[Record] = []
        for index, record in enumerate(newest_first):
            newer = kept_so_far[-_NEIGHBOURS:]
            older = newest_first[index + 1 : index + 1 + _NEIGHBOURS]
            siblings = list(dict.fromkeys((*newer, *older, oldest)))
            is_recent = len(kept_so_far) < _NEIGHBOURS
            yield from self._consider(record, siblings, rotated_files, is_recent=is_recent)
            if self._inventory.holds(record):
                kept_so_far.append(record)

    def _consider(
        self, record: Record, siblings: list[Record], rotated_files: RotatedFiles, *, is_recent: bool
    ) -> _Round:
        """Propose the removal of a predecessor if it is redundant or outlived; otherwise note why it stays.

        `siblings` are the predecessors to compare it with. `is_recent` says that it is among the newest few.

        A name whose file is recreated every hour never expires, as each version restarts its lifetime. So an
        earlier file, or a predecessor of JSON Lines, is outlived once it is itself older than the lifetime.
        """
        visible = self._versions.visible(record.key)
        if visible is None or not self._inventory.holds(record):
            return
        claims = self._guard.claims(record, self._now)
        cause = Cause.OUTLIVED if self._ended_versions.is_expired_earlier_file(record) else Cause.REDUNDANT
        blocking_claims = blocking(claims, cause)
        if blocking_claims:
            # A comparison reads whole files, so it waits until its result could be used.
            self._why_not_compared[record] = WhyKept(claims_text(blocking_claims))
            return
        if cause is Cause.OUTLIVED:
            yield self._propose_removal(record, cause, "it has expired")
            return
        if record.attrs.offloaded or record.is_folder:
            self._why_kept[record] = WhyKept(FORKED)  # Neither is ever compared.
            return
        twin = rotated_files.identical_file(record)
        if twin is not None:
            yield self._propose_removal(
                record, cause, f"{twin.name} has the same games", within=(visible, twin)
            )
            return
        others = [
            other for other in siblings if other != record and self._guard.causes.can_stand_in(other, record)
        ]
        others += rotated_files.longer_jsonl_files(record)
        yield from self._compare(record, visible, others, is_recent=is_recent)

    def _compare(self, record: Record, visible: Record, siblings: list[Record], *, is_recent: bool) -> _Round:
        """Compare a predecessor with the other versions, unless its witness shows that it must stay.

        Yields its removal if `visible` and `siblings` together have all its games; otherwise notes why it
        stays. A witness is looked up in each new visible version only if the predecessor `is_recent`.
        """
        last_round = self._why_kept.get(record, WhyKept(reason=""))
        if self._now < last_round.retry_at:
            return
        others = (visible, *siblings)
        if last_round.witness and not is_recent:
            to_check = tuple(siblings)
        else:
            to_check = others
        unchecked = tuple(other for other in to_check if other.root not in last_round.checked)
        if not unchecked:
            return

        if last_round.witness:
            result = yield CompareGames(record, unchecked, last_round.witness)
            if result != _CONTAINED:
                self._note_why_it_stays(record, result, others)
                return
        # There is no witness, or it has turned up: compare all games.
        result = yield CompareGames(record, others, witness=())
        if result != _CONTAINED:
            self._note_why_it_stays(record, result, others)
            return
        reason = "all that it holds is in another version here"
        yield self._propose_removal(record, Cause.REDUNDANT, reason, within=others)

    def _note_why_it_stays(
        self, record: Record, result: _ComparisonResult, others: tuple[Record, ...]
    ) -> None:
        """Remember that a comparison has failed, or the game that `others` lack."""
        if result.missing:
            checked = frozenset(other.root for other in others)
            self._why_kept[record] = WhyKept(result.problem, witness=result.missing, checked=checked)
        elif result.problem:
            reason = f"it cannot be compared: {result.problem}"
            self._why_kept[record] = WhyKept(reason, retry_at=self._now + _RETRY)

    def _propose_removal(
        self, record: Record, cause: Cause, reason: str, within: tuple[Record, ...] = ()
    ) -> RemoveCopy:
        """Return a removal, and note the reason that users are given if the guard refuses it.

        `within` are the versions that have the predecessor's games.
        """
        self._why_kept[record] = WhyKept("another node is downloading it, or relies on it for now")
        return RemoveCopy(record, cause, reason, within=within)
