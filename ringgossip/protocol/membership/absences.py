"""For how long the authors of listed artifacts have been gone, and which of them may be retired in bulk.

Retiring cannot be undone, so every doubt shortens an absence. Only time that this peer has watched counts.
An absence begins again when the node is seen, or when a later record shows that it ran unseen.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from typing import Final, NamedTuple

from ringgossip.content.extracts import extracted_from
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import KINDS

INTERVAL: Final = 30.0  # seconds between two calls of `observe`
_MAX_STEP: Final = 2 * INTERVAL  # After a longer gap this peer was suspended, and saw nothing.
REJOINING: Final = 60.0  # seconds after our start in which a living member may still be unknown to us


class Absence(NamedTuple):
    """One node's absence. This is a stored format."""

    seconds: float
    published_at: int  # of its latest listed record, in Unix milliseconds


class Absences:
    """Counts the absences, by node name."""

    def __init__(self, stored: Mapping[str, Absence], now: float) -> None:
        self.table = dict(stored)
        self.records: dict[str, list[Record]] = {}  # the listed records of each absent node
        self._started_at = now
        self._observed_at = now
        self._met: set[str] = set()  # while we are rejoining

    def seen(self, node: str, now: float) -> None:
        """End a node's absence."""
        self.table.pop(node, None)
        self.records.pop(node, None)
        if now < self._started_at + REJOINING:
            self._met.add(node)

    def observe(self, listed: Iterable[Record], living: Container[str], now: float) -> None:
        """Add the time since the last call to the absence of each author that is still gone."""
        self.advance(now)
        earlier, self.records = self.records, {}
        for record in listed:
            if record.origin not in living:
                self.records.setdefault(record.origin, []).append(record)
        table = {}
        for node, records in self.records.items():
            before = self.table.get(node)
            if before is not None and earlier.get(node) == records:  # Decoding all their times is slow.
                table[node] = before
                continue
            published_at = max(record.attrs.published_at for record in records)
            if before is None or published_at > before.published_at:
                table[node] = Absence(0.0, published_at)
            else:
                table[node] = before
        self.table = table

    def advance(self, now: float) -> None:
        """Like `observe`, if the same authors are gone, and without a pass over their records."""
        step = now - self._observed_at
        self._observed_at = now
        if step <= _MAX_STEP:
            self.table = {
                node: gone._replace(seconds=gone.seconds + step) for node, gone in self.table.items()
            }

    def may_be_back(self, node: str, now: float) -> bool:
        """Return whether a node may have returned while this peer was off, and is yet to be met."""
        return now < self._started_at + REJOINING and node not in self._met


def why_spared(
    records: Iterable[Record],
    is_pinned: Callable[[ArtifactKey], bool],
    is_unlisted: Callable[[ArtifactKey], bool],
) -> str:
    """Return why the author of these listed records is retired only by name; empty if nothing spares it."""
    for record in records:
        if KINDS[record.kind].has_checkpoints:
            return f"{record.key.text} is a listed model"
        if record.attrs.pinned or is_pinned(record.key):
            return f"{record.key.text} is pinned"
        if record.attrs.offloaded or record.attrs.last_offloaded or record.attrs.has_offloaded_games:
            return f"{record.key.text} has an offloaded version"
        source = extracted_from(record)
        if source is not None and source.key.origin != record.origin and not is_unlisted(source.key):
            return f"{record.key.text} has the deleted games of {source.key.text}"
    return ""
