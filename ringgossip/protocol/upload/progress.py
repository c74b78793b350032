"""Tell peers that pull the same as we do which chunks we have verified.

Only those hear it who asked to (`download/sources.py` keeps them few) and may lack one of the chunks. What
comes within a short time is told together, and that time is longer where processors are short.
"""

from collections.abc import Iterable, Mapping

from ringgossip.identity import PeerId
from ringgossip.protocol.core import LINK, NEVER, Out, Send
from ringgossip.protocol.download.chunk_picker import set_of
from ringgossip.protocol.lag import Lag
from ringgossip.wire.messages import HaveMore

_MOST = 1024  # chunks named by one message


class Progress:
    """Who is interested in which root, and what they have still to hear of it."""

    def __init__(self, interval: float, lag: Lag, elsewhere: Mapping[bytes, Mapping[PeerId, int]]) -> None:
        """`elsewhere`: by root, the chunks that others are known to have."""
        self._interval = interval
        self._lag = lag
        self._elsewhere = elsewhere
        self._interested: dict[bytes, dict[PeerId, None]] = {}
        self._news: dict[bytes, list[int]] = {}
        self._told_at = -NEVER
        self.due = NEVER  # when to be woken

    def __contains__(self, root: bytes) -> bool:
        return root in self._interested

    def interested(self, root: bytes) -> Iterable[PeerId]:
        """Return who pulls this root."""
        return self._interested.get(root, ())

    def add(self, root: bytes, peer: PeerId) -> None:
        """A peer pulls this root."""
        self._interested.setdefault(root, {})[peer] = None

    def remove(self, root: bytes, peer: PeerId) -> bool:
        """A peer no longer pulls it; return whether it was the last."""
        others = self._interested.get(root)
        if others is None:
            return False
        others.pop(peer, None)
        if others:
            return False
        del self._interested[root]
        return True

    def held(self, root: bytes, index: int, now: float) -> None:
        """One more chunk is here."""
        if root in self._interested:
            self._news.setdefault(root, []).append(index)
            if self.due == NEVER:
                self.due = max(now, self._told_at + max(self._interval, self._lag.slack))

    def forget(self, root: bytes) -> None:
        """What was not told yet need not be: all of it is here, or nothing."""
        self._news.pop(root, None)

    def wake(self, now: float) -> Out:
        """Tell what is due."""
        out: Out = []
        if now < self.due:
            return out
        self._lag.woken(self.due, now)
        news, self._news, self._told_at, self.due = self._news, {}, now, NEVER
        for root, indices in news.items():
            known = self._elsewhere.get(root, {})
            for start in range(0, len(indices), _MOST):
                message = HaveMore(root, tuple(indices[start : start + _MOST]))
                chunks = set_of(message.indices)
                lacking = (peer for peer in self.interested(root) if known.get(peer, 0) & chunks != chunks)
                out += [Send(peer, message, LINK) for peer in lacking]
        return out
