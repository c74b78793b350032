"""Find and remove the kept old versions of databases whose rows are all in other versions on this node.

A user deletes rows (*games*) from `games.db`, so holders keep the version before as a *predecessor*, such as
`games.db@7`. If the user puts the rows back, or `games.db@3` has them too, that copy is redundant.

Each round compares the predecessors with the *visible* version (the newest complete one here), with each
other, and with the author's files of other names (`rotated_files.py`). JSON Lines and the kind `files` are
compared as bytes: such a predecessor is redundant if another version begins with it. A round only proposes
removals. `Guard` checks each against the *claims* on the copy: the reasons to keep it, such as a pin.

If a predecessor must stay, the comparison yields a *witness*: one game that no other version has. Later
rounds look up only that game, and only in new versions, instead of reading a large database again.

An *offloaded* version is never compared: its author deleted the file, and relies on the cluster to keep it.
"""

from collections.abc import Generator
from typing import Final, NamedTuple

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, CompareGames, GameId, Out, RemoveCopy
from ringgossip.protocol.replicas.deleted_games.rotated_files import RotatedFiles
from ringgossip.protocol.replicas.holdings.claims import blocking, claims_text
from ringgossip.protocol.replicas.removal.guard import Guard

INTERVAL: Final = 10.0
_REMEDY: Final = "`withdraw --up-to` on its author, and then `gc --force`, remove it"
FORKED: Final = f"a restored or replaced machine published other content under this name; {_REMEDY}"
_RETRY: Final = 600.0  # seconds until a comparison that failed is tried again
_NEIGHBOURS: Final = 4  # how many older, and how many newer, predecessors each one is compared with


class Stays(NamedTuple):
    """Why a predecessor was not removed."""

    reason: str  # for people; empty if `witness` is the reason
    witness: GameId = ()  # a game that no other version has; empty if none is known
    checked: frozenset[bytes] = frozenset()  # the roots of the versions known to lack that game
    retry_at: float = 0.0


NOT_COMPARED: Final = Stays("it has not been compared yet")
_OFFLOADED: Final = Stays(f"it was offloaded; {_REMEDY}")


class _Compared(NamedTuple):
    missing: GameId | None  # a game that the other versions lack; empty if they lack none; None: no result
    problem: str  # why the comparison failed; empty if it did not


_CONTAINED: Final = _Compared(missing=(), problem="")  # The other versions have every game looked for.


# One round over all predecessors. It yields a removal, or a comparison whose result it then receives.
_Round = Generator[RemoveCopy | CompareGames, _Compared, None]


class RedundantPredecessors:
    """The state machine that compares kept predecessors, one at a time, and proposes their removal."""

    def __init__(self, context: Context, guard: Guard) -> None:
        self._inventory = context.inventory
        self._versions = context.versions
        self._endings = context.endings
        self._guard = guard
        self._stays: dict[Record, Stays] = {}  # the result of each predecessor's last comparison
        self._claimed: dict[Record, Stays] = {}  # not compared in this round, because a claim keeps them
        self._round: _Round | None = None
        self._now = context.started_at
        self._due = context.started_at + INTERVAL

    def kept(self) -> list[tuple[Record, Stays]]:
        """Return the kept predecessors of databases, and offloaded files, each with why it stays."""
        known = self._stays | self._claimed
        return [
            (record, _OFFLOADED if record.life.offloaded else known.get(record, NOT_COMPARED))
            for record in self._records()
        ]

    def _records(self) -> list[Record]:
        """Return the predecessors of files that change in place (`live` kinds), and the offloaded ones."""
        predecessors = self._versions.predecessors()
        return [record for record in predecessors if KINDS[record.kind].live or record.life.offloaded]

    def wake(self, now: float) -> Out:
        """Begin a round, or continue it after a removal."""
        return [] if now < self._due else self.compared(missing=None, problem="", now=now)

    def compared(self, missing: GameId | None, problem: str, now: float) -> Out:
        """Handle the result of `CompareGames`, and take the round's next step.

        `missing` is a game that the other versions lack, `()` if they lack none, or None without a result.
        `problem` says why the comparison failed. Returns the next comparison or removal; nothing at the
        round's end.
        """
        self._now = now
        try:
            if self._round is None:
                self._round = self._consider_all()
                step = next(self._round)
            else:
                step = self._round.send(_Compared(missing, problem))
        except StopIteration:
            self._round = None
            self._due = now + INTERVAL
            return []
        self._due = now if isinstance(step, RemoveCopy) else NEVER
        return [step]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due if self._round or self._versions.has_predecessors() else NEVER

    def _consider_all(self) -> _Round:
        """Run one round: yield the comparisons and removals for all predecessors, one at a time.

        A file that is rotated every hour leaves thousands of predecessors. To keep the work linear, each is
        compared only with its neighbours and the oldest, and only the newest few with every new version.
        """
        by_key: dict[ArtifactKey, list[Record]] = {}
        kept = self._records()
        self._stays = {record: self._stays[record] for record in kept if record in self._stays}
        self._claimed = {}
        other_names = RotatedFiles(self._inventory, self._versions, self._guard)
        for record in kept:
            by_key.setdefault(record.key, []).append(record)
        for records in by_key.values():
            # Try to remove the newest predecessor first. The oldest usually has the most games, so keeping it
            # lets the others go.
            records.sort(key=lambda record: -record.sequence)
            newer: list[Record] = []
            for index, record in enumerate(records, 1):
                near = (*newer[-_NEIGHBOURS:], *records[index : index + _NEIGHBOURS], records[-1])
                yield from self._consider(record, list(dict.fromkeys(near)), len(newer), other_names)
                if self._inventory.holds(record):
                    newer.append(record)

    def _consider(
        self, record: Record, siblings: list[Record], newer: int, other_names: RotatedFiles
    ) -> _Round:
        """Propose the removal of a predecessor if it is redundant or outlived; otherwise note why it stays.

        `siblings` are the predecessors to compare it with, and `newer` is the number of later predecessors.

        A name whose file is recreated every hour never expires, as each version restarts its lifetime. So an
        earlier file, or a predecessor of JSON Lines, is *outlived* once it is itself older than the lifetime.
        """
        visible = self._versions.visible(record.key)
        if visible is None or not self._inventory.holds(record):
            return
        claims = self._guard.claims(record, self._now)
        cause = Cause.OUTLIVED if self._endings.is_outlived(record) else Cause.REDUNDANT
        if obstacle := blocking(claims, cause):
            # A comparison reads whole files, so it waits until its result could be used.
            self._claimed[record] = Stays(claims_text(obstacle))
        elif cause is Cause.OUTLIVED:
            yield self._removal(record, cause, "it has expired")
        elif record.life.offloaded or record.is_folder:
            self._stays[record] = Stays(FORKED)
        elif twin := other_names.twin(record):
            yield self._removal(record, cause, f"{twin.name} has the same games", within=(visible, twin))
        else:
            others = [
                other for other in siblings if other != record and self._guard.can_stand_in(other, record)
            ]
            others += other_names.longer_lines(record)
            yield from self._compare(record, visible, others, is_recent=newer < _NEIGHBOURS)

    def _compare(self, record: Record, visible: Record, siblings: list[Record], *, is_recent: bool) -> _Round:
        """Compare a predecessor with the other versions, unless its witness shows that it must stay.

        Yields its removal if `visible` and `siblings` together have all its games; otherwise notes why it
        stays. A witness is looked up in each new visible version only if the predecessor `is_recent`.
        """
        before = self._stays.get(record, Stays(reason=""))
        others = (visible, *siblings)
        watched = others if is_recent or not before.witness else siblings
        unchecked = tuple(other for other in watched if other.root not in before.checked)
        if not unchecked or self._now < before.retry_at:
            return
        found = _CONTAINED
        if before.witness:
            found = yield CompareGames(record, unchecked, before.witness)
        if found == _CONTAINED:  # There is no witness, or it has turned up: compare all games.
            found = yield CompareGames(record, others, witness=())

        if found == _CONTAINED:
            reason = "all that it holds is in another version here"
            yield self._removal(record, Cause.REDUNDANT, reason, others)
        elif found.problem:
            reason = f"it cannot be compared: {found.problem}"
            self._stays[record] = Stays(reason, retry_at=self._now + _RETRY)
        elif found.missing:
            checked = frozenset(other.root for other in others)
            self._stays[record] = Stays(reason="", witness=found.missing, checked=checked)

    def _removal(
        self, record: Record, cause: Cause, reason: str, within: tuple[Record, ...] = ()
    ) -> RemoveCopy:
        """Return a removal, and note the reason that `kept` gives if the guard refuses it.

        `within` are the versions that have the predecessor's games.
        """
        self._stays[record] = Stays("another node is downloading it, or relies on it for now")
        return RemoveCopy(record, cause, reason, within=within)
