"""Track the games that were deleted before this node received them, and word the warning about lost games.

We hold version 10 of a rolling window, go offline, and next get version 40. Games that were added and deleted
in between are in neither. This gap narrows or closes when another holder sends us a version from within it.
`hidden_deletions.py` reports each download here.
"""

from typing import Final, NamedTuple

from ringgossip.content.descent import deleted_share, has_deleted_games_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.problems import Problem, problem

_MAX_GAPS: Final = 16  # earlier gaps of a database that are remembered when a new one opens


class Obstacle(NamedTuple):
    """Why deleted games were not kept, and what the user can do. Both texts appear in the warning."""

    cause: str
    remedy: str


_MISSED: Final = Obstacle(
    "some were deleted before this node received them",
    "set `collect: true` here to get those that other nodes kept; pause the clean-ups next time",
)


class Loss(NamedTuple):
    """A version at which we had to give up deleted games, and why."""

    record: Record
    obstacle: Obstacle


class _Gap(NamedTuple):
    """Two versions between which games were added and deleted again, so that neither has them."""

    earlier: Record
    later: Record


class MissedGames:
    """The gaps of one database."""

    def __init__(self) -> None:
        self._gaps: list[_Gap] = []

    def open_gap(self, earlier: Record, later: Record) -> None:
        """Note that we have missed games between two versions."""
        self._gaps = [*self._gaps[-_MAX_GAPS:], _Gap(earlier, later)]

    def narrow_gaps(self, arrived: Record) -> None:
        """Narrow or close the gaps into which a downloaded version falls."""
        remaining: list[_Gap] = []
        for gap in self._gaps:
            remaining += _remaining_gaps(gap, arrived)
        self._gaps = remaining

    def latest_loss(self, not_kept: Loss | None) -> Loss | None:
        """Return the latest version at which we missed deleted games, or had to give them up (`not_kept`)."""
        losses = [Loss(gap.later, _MISSED) for gap in self._gaps]
        if not_kept is not None:
            losses.append(not_kept)
        return max(losses, key=lambda loss: loss.record.sequence, default=None)


def warning_about(key: ArtifactKey, loss: Loss) -> Problem:
    """Return the warning that deleted games of a database are not here."""
    text = f"games that were deleted from {key.text} were not kept here: {loss.obstacle.cause}"
    remedy = f"if you need such games, {loss.obstacle.remedy}"
    return problem("deleted_games_not_kept", text, remedy)


def has_missed_games(earlier: Record, later: Record) -> bool:
    """Return whether games were added after `earlier`, and deleted again before `later`.

    We hold a window of 1,000 games and go offline. The next version that we get reports 3,000 deletions, so
    we never had 2,000 of those games.
    """
    deleted_more_than_we_had = deleted_share(earlier, later) > 1
    return deleted_more_than_we_had and not has_deleted_games_of(earlier.sequence, earlier, later)


def _remaining_gaps(gap: _Gap, arrived: Record) -> list[_Gap]:
    """Return what remains of a gap, now that the version `arrived` is here.

    We missed games between versions 10 and 40, and now receive 25. Games may still be missing between 10 and
    25, between 25 and 40, in both ranges or in neither.
    """
    if not gap.earlier.sequence < arrived.sequence < gap.later.sequence:
        return [gap]
    parts = (_Gap(gap.earlier, arrived), _Gap(arrived, gap.later))
    return [part for part in parts if has_missed_games(part.earlier, part.later)]
