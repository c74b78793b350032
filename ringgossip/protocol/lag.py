"""Event loop lag: how late this peer gets to do what is due.

Where lines are the limit, messages are cheap and save time. Where processors are, as on a host whose
workers use all cores, every message takes time from the chunks and from the workers. The lag tells the two
apart: a peer that lags says more in one message, and waits longer before it asks a second holder.
"""

_SAMPLES = 8
_USUAL = 0.005  # seconds; so long a thread may have to wait for Python's interpreter on an idle machine
_TURNS = 24  # of a lagging loop whose work is done together; chosen with `benchmarks/many_peers.py`
_MOST_SLACK = 1.0  # seconds


class Lag:
    """The second largest of the last samples, so that one hiccup changes nothing."""

    __slots__ = ("_samples", "slack")

    def __init__(self) -> None:
        self._samples = [0.0] * _SAMPLES
        self.slack = 0.0  # seconds for which it pays to wait, so that more is done in one turn

    @property
    def seconds(self) -> float:
        """The lag itself, as far as it counts."""
        return self.slack / _TURNS

    @property
    def patience(self) -> float:
        """Seconds by which an answer may be late because we lag, and others that are like us."""
        return 4 * self.slack

    def woken(self, due: float, now: float) -> None:
        """Something that was due then is done now."""
        late = now - due - _USUAL
        if late > 0.0 or any(self._samples):
            self._samples = [*self._samples[1:], max(0.0, late)]
            self.slack = min(_MOST_SLACK, _TURNS * sorted(self._samples)[-2])
