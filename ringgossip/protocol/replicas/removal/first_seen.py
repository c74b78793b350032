"""Remember when this node first saw a version, so that `keep_limits.py` can tell its age.

A version's age runs from the earlier of its publication and the time this node first saw its record. The
first-seen time matters, and is stored, only for records of 0.1.0 and 0.2.0, which have no publication time,
and for authors whose clock is ahead.

All times are Unix milliseconds; `wall_ms` is the present.
"""

from collections.abc import Iterable
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol import flag_rows
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out

CLOCK_TOLERANCE: Final = 5000  # milliseconds by which an author's clock may be ahead, or ours may go back
_NOT_STORED: Final = 0  # in place of a first-seen time; storing it deletes the row


class FirstSeenTimes:
    """The first-seen times of the versions that have no plausible publication time."""

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog
        self._rules = context.rules
        self._versions = context.versions
        # When this node first saw each version: artifact -> sequence -> Unix milliseconds.
        self._first_seen: dict[ArtifactKey, dict[int, int]] = {}
        self._persisted: dict[ArtifactKey, int] = {}  # the first-seen times that are on disk

    def restore(self, flags: flag_rows.FlagRows, held: Iterable[Record]) -> None:
        """Restore the persisted first-seen times: one per artifact, for all its held versions."""
        self._persisted = flag_rows.first_seen(flags)
        for record in held:
            if record.key in self._persisted:
                self._first_seen.setdefault(record.key, {})[record.sequence] = self._persisted[record.key]

    def on_record_admitted(self, record: Record, wall_ms: int) -> None:
        """Handle another node's new record: note when we first saw it."""
        if _has_plausible_time(record, wall_ms):
            return
        # Forget the versions that this one has superseded before we downloaded them.
        held_sequence = self._versions.held_sequence(record.key)
        known = self._first_seen.get(record.key, {})
        first_seen = {sequence: time for sequence, time in known.items() if sequence <= held_sequence}
        first_seen[record.sequence] = wall_ms
        self._first_seen[record.key] = first_seen

    def on_record_archived(self, key: ArtifactKey) -> None:
        """Forget the first-seen times of an ended artifact, whose record has moved from memory to disk."""
        self._first_seen.pop(key, None)

    def on_copy_dropped(self, record: Record) -> Out:
        """Forget when we first saw a version that we no longer hold, unless it is the catalog's newest.

        The time on disk is cleared once we have no visible version of the artifact.
        """
        key = record.key
        if self._catalog.get(key) != record:
            self._first_seen.get(key, {}).pop(record.sequence, None)
        if self._versions.visible(key) is not None:
            return []
        stored_time = self._persisted.pop(key, _NOT_STORED)
        if stored_time == _NOT_STORED:
            return []
        return [flag_rows.store_first_seen(key, _NOT_STORED)]

    def birth_time(self, record: Record, wall_ms: int) -> int:
        """Return the time from which a version ages, in Unix milliseconds.

        A version with neither a plausible publication time nor a first-seen time is noted as first seen now.
        """
        published_at = record.attrs.published_at
        first_seen = self._first_seen.get(record.key, {}).get(record.sequence)
        if first_seen is None:
            if _has_plausible_time(record, wall_ms):
                return published_at
            first_seen = wall_ms
            self._first_seen.setdefault(record.key, {})[record.sequence] = first_seen
        if not published_at:
            return first_seen
        return min(published_at, first_seen)

    def persist(self) -> Out:
        """Store the first-seen times of the copies that `keep:` covers, and drop those that are outdated."""
        kinds = {rule.kind for rule in self._rules.settings.keep}
        if not kinds:
            return []
        out: Out = []
        for key in [*self._first_seen, *self._persisted]:
            visible = self._versions.visible(key)
            if visible is None:
                continue
            if visible.kind not in kinds or self._versions.is_ours(visible):
                continue
            first_seen = self._first_seen.get(key, {}).get(visible.sequence, _NOT_STORED)
            if first_seen != self._persisted.get(key, _NOT_STORED):
                self._persisted[key] = first_seen
                out.append(flag_rows.store_first_seen(key, first_seen))
        return out


def _has_plausible_time(record: Record, wall_ms: int) -> bool:
    """Return whether a record has a publication time, and that time is not in the future."""
    return 0 < record.attrs.published_at <= wall_ms + CLOCK_TOLERANCE
