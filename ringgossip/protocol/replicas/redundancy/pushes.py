"""Track the initial push of each new version, to emit the `DataSync*` events of the legacy sync daemon.

A new version is first announced to a few target peers, which counts as one sync. It completes when every
target has confirmed a copy of this or a later version, and fails if one has not within the sync timeout.
The first copy of a large database takes longer, so the timeout starts again while that makes progress.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import (
    DataSyncCompleted,
    DataSyncFailed,
    DataSyncStarted,
)
from ringgossip.protocol.core import NEVER, Emit, Out
from ringgossip.protocol.requests.answers import config_key

_MAX_PUSHES = 10_000


@dataclass(slots=True)
class _Push:
    """A new version of ours on its way to its first recipients."""

    record: Record
    plan: str
    targets: tuple[str, ...]
    missing: dict[str, None]  # the targets that have not confirmed a copy yet
    began: float
    fails_at: float

    def common_event_fields(self, node: str) -> tuple[str, str, tuple[str, ...], str, str, str]:
        """Return the leading positional fields that all `DataSync*` events of this push share."""
        metadata = self.record.metadata
        config = config_key(metadata.get("board_type"), metadata.get("num_players"))
        return self.plan, self.record.kind, self.targets, node, node, config


class Pushes:
    """The state machine that emits the events of pushes. A newer version replaces an older one's push."""

    def __init__(
        self,
        node: str,
        timeout: float,
        is_receiving: Callable[[str, ArtifactKey, float], bool] = lambda node, key, since: False,
    ) -> None:
        """`is_receiving` returns whether a node's download of an artifact has advanced since a time."""
        self._is_receiving = is_receiving
        self._node = node
        self._timeout = timeout
        self._pushes: dict[bytes, _Push] = {}  # key hash -> push, the earliest `fails_at` first

    def on_push_started(self, record: Record, plan: str, targets: Sequence[str], now: float) -> Out:
        """Start tracking the push of one of our versions to `targets`."""
        self._pushes.pop(record.key.hash, None)
        if not targets or len(self._pushes) >= _MAX_PUSHES:
            return []
        missing = dict.fromkeys(targets)
        push = _Push(record, plan, tuple(targets), missing, began=now, fails_at=now + self._timeout)
        self._pushes[record.key.hash] = push
        return [Emit(DataSyncStarted(*push.common_event_fields(self._node)))]

    def cancel(self, record: Record) -> None:
        """Stop tracking the push of a version, if there is one, as when a newer version replaces it."""
        push = self._pushes.get(record.key.hash)
        if push is not None and push.record == record:
            del self._pushes[record.key.hash]

    def on_copy_confirmed(self, key_hash: bytes, sequence: int, holder: str, now: float) -> Out:
        """Handle a node's confirmation of a verified copy."""
        push = self._pushes.get(key_hash)
        if push is None or sequence < push.record.sequence:
            return []
        push.missing.pop(holder, None)
        if push.missing:
            return []
        del self._pushes[key_hash]
        return [Emit(self._completion_event(push, now))]

    def _completion_event(self, push: _Push, now: float) -> DataSyncCompleted:
        copies = len(push.targets)
        only_target = push.targets[0] if copies == 1 else ""
        seconds = now - push.began
        byte_count = copies * push.record.size
        common = push.common_event_fields(self._node)
        return DataSyncCompleted(*common, only_target, seconds, copies, byte_count)

    def _failure_event(self, push: _Push, now: float) -> DataSyncFailed:
        copies = len(push.targets) - len(push.missing)
        first_missing = next(iter(push.missing))
        seconds = now - push.began
        byte_count = copies * push.record.size
        error = f"{push.record.key.text}: {', '.join(push.missing)} did not confirm a copy in time"
        common = push.common_event_fields(self._node)
        return DataSyncFailed(*common, first_missing, seconds, copies, byte_count, error)

    def _is_progressing(self, push: _Push, now: float) -> bool:
        """Return whether a missing target's download has advanced within the last half of the timeout."""
        since = now - self._timeout / 2
        return any(self._is_receiving(node, push.record.key, since) for node in push.missing)

    def wake(self, now: float) -> Out:
        """Report timed-out pushes as failed. Repair keeps offering those versions regardless."""
        out: Out = []
        while self._pushes and now >= self.next_wakeup():
            key_hash = next(iter(self._pushes))
            push = self._pushes.pop(key_hash)
            if self._is_progressing(push, now):
                push.fails_at = now + self._timeout
                self._pushes[key_hash] = push  # It is now the last to time out.
            else:
                out.append(Emit(self._failure_event(push, now)))
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._pushes:
            return NEVER
        earliest = next(iter(self._pushes.values()))
        return earliest.fails_at
