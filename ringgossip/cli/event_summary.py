"""Keep the text log short when one cause has many events, as when a member with 400 files is lost.

Events are grouped by their type and the author of their artifact. The first few of a group are logged. The
rest are counted, and get one line for each interval.

On overloaded machines, members miss probes and answer again for as long as the load lasts. All those
recoveries form one group, with a longer interval. The return of a member that was logged as lost is always
logged.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from ringgossip import events
from ringgossip._base.bounded import put_newest
from ringgossip.cli.event_text import is_news, level, sentence
from ringgossip.events import Event

INTERVAL: Final = 10.0
_IN_FULL: Final = 5
_RECOVERY_INTERVALS: Final = 6  # Recoveries get one line in this many intervals.
_MAX_LOST: Final = 1024


class SummaryLine(NamedTuple):
    """One line of the log."""

    text: str
    level: str


@dataclass(slots=True)
class _Group:
    last: Event
    logged: int = 0
    counted: int = 0
    intervals: int = 0  # since it began

    @property
    def is_due(self) -> bool:
        is_recovery = isinstance(self.last, events.PeerRecovered)
        return not is_recovery or self.intervals % _RECOVERY_INTERVALS == 0


class EventSummary:
    """Chooses the events that get a line of their own. No I/O: call `take` once in each `INTERVAL`."""

    def __init__(self) -> None:
        self._groups: dict[tuple[str, str], _Group] = {}
        self._lost: dict[str, bool] = {}  # the members whose loss was logged

    def passes(self, event: Event) -> bool:
        """Return whether to log an event now. Otherwise it is counted, or is no news."""
        if not is_news(event):
            return False
        if isinstance(event, events.PeerLost):
            put_newest(self._lost, event.name, True, _MAX_LOST)
        elif isinstance(event, events.PeerRecovered) and event.name in self._lost:
            del self._lost[event.name]
            return True
        if (author := _author_of(event)) is None:
            return True
        group = self._groups.setdefault((type(event).__name__, author), _Group(event))
        if group.logged < _IN_FULL:
            group.logged += 1
            return True
        group.last = event
        group.counted += 1
        return False

    def take(self, *, is_last: bool = False) -> list[SummaryLine]:
        """Return a line for each group that is due and has counted events. One without begins afresh."""
        lines = []
        for key, group in list(self._groups.items()):
            group.intervals += 1
            if not group.is_due and not is_last:
                continue
            if group.counted:
                lines.append(_summary(group, author=key[1]))
                group.counted = 0
            else:
                del self._groups[key]
        return lines


def _summary(group: _Group, author: str) -> SummaryLine:
    text = sentence(group.last)
    if group.counted > 1:
        files = f" for files of {author}" if author else ""
        text += f" (and {group.counted - 1:,} more like it{files})"
    return SummaryLine(text, level(group.last))


def _author_of(event: Event) -> str | None:
    """Return the author by which an event is grouped, which may be empty; None if it is always logged."""
    match event:
        case events.NodeRetired() | events.DataSyncFailed() | events.SnapshotDeferred():
            return ""
        case events.PeerRecovered():
            return ""
        case events.AuthorChanged():
            return event.origin
        case events.ArtifactConflict():
            return event.winner
    artifact: str = getattr(event, "artifact", "")
    return artifact.split("/")[1] if "/" in artifact else None
