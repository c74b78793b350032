"""Keep the log short when one cause has many events, as when a member with 400 files is lost.

Events are grouped by their type and the author of their artifact. The first few of a group are logged. The
rest are counted, and get one line for each interval.
"""

from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from ringgossip import events
from ringgossip.cli.event_text import is_news, level, sentence
from ringgossip.events import Event

INTERVAL: Final = 10.0
_IN_FULL: Final = 5


class Summary(NamedTuple):
    """One line of the log; `fields` appear only in its JSON format."""

    text: str
    level: str
    fields: dict[str, Any]


@dataclass(slots=True)
class _Group:
    last: Event
    logged: int = 0
    counted: int = 0


class EventSummary:
    """Chooses the events that get a line of their own. No I/O: call `take` once in each `INTERVAL`."""

    def __init__(self) -> None:
        self._groups: dict[tuple[str, str], _Group] = {}

    def passes(self, event: Event) -> bool:
        """Return whether to log an event now. Otherwise it is counted, or is no news."""
        if not is_news(event):
            return False
        if (author := _author_of(event)) is None:
            return True
        group = self._groups.setdefault((type(event).__name__, author), _Group(event))
        if group.logged < _IN_FULL:
            group.logged += 1
            return True
        group.last = event
        group.counted += 1
        return False

    def take(self) -> list[Summary]:
        """Return a line for each group with counted events. The other groups begin afresh."""
        self._groups = {key: group for key, group in self._groups.items() if group.counted}
        lines = []
        for (_, author), group in self._groups.items():
            text = sentence(group.last)
            if group.counted > 1:
                text += (
                    f" (and {group.counted - 1:,} more like it{f' for files of {author}' if author else ''})"
                )
            lines.append(
                Summary(text, level(group.last), group.last.as_dict() | {"similar": group.counted - 1})
            )
            group.counted = 0
        return lines


def _author_of(event: Event) -> str | None:
    """Return the author by which an event is grouped, which may be empty; None if it is always logged."""
    match event:
        case events.NodeRetired() | events.DataSyncFailed() | events.SnapshotDeferred():
            return ""
        case events.AuthorChanged():
            return event.origin
        case events.ArtifactConflict():
            return event.winner
    artifact: str = getattr(event, "artifact", "")
    return artifact.split("/")[1] if "/" in artifact else None
