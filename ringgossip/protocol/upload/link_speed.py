"""Find out whether a link is faster than the compressor.

Throughput cannot tell: while we compress, it is the compressor's. So only the time in which we *wait* counts,
for room in the socket or for the receiver's next request. A link is fast if it takes a sample of bytes with
less waiting than compressing them would have cost.

A link that keeps up with compressed chunks may not keep up with raw ones. That wrong guess ends after a
quarter of a second of waiting, and is repeated ever more rarely.
"""

from ringgossip._base.backoff import Backoff

CODEC_RATE = 250e6  # bytes per second; one core compresses games at 200 MB/s, and makes deltas at 330
_BUSY_CODEC_RATE = 50e6  # An estimate for a machine whose event loop lags.
_SAMPLE = 4 * 2**20  # bytes on the wire; several times what a socket accepts at once
_SAMPLE_WHILE_FAST = 64 * 2**20  # A short stall of the receiver's disk must not change the verdict.
_FIRST_COOLDOWN, _MAX_COOLDOWN = 4, 1024  # good samples that are ignored after a wrong guess


class LinkSpeed:
    """The verdict on one link. A link counts as slow until it is measured."""

    def __init__(self) -> None:
        self.is_fast = False
        self._bytes = 0
        self._waited = 0.0
        self._cooldown = Backoff(_FIRST_COOLDOWN, _MAX_COOLDOWN)
        self._samples_to_ignore = 0

    def restart(self) -> None:
        """Begin a new sample. Small transfers must not add up to one, since each fits into the socket."""
        self._bytes, self._waited = 0, 0.0

    def add(self, length: int, waited: float, lagging: bool = False) -> None:
        """Count `length` bytes on the wire, and `waited` seconds."""
        self._bytes += length
        self._waited += waited
        sample = _SAMPLE_WHILE_FAST if self.is_fast else _SAMPLE
        if self._waited > max(sample, self._bytes) / (_BUSY_CODEC_RATE if lagging else CODEC_RATE):
            self._fell_behind()
        elif self._bytes >= sample:
            self._kept_up()

    def _fell_behind(self) -> None:
        if self.is_fast:
            self._samples_to_ignore = int(self._cooldown.failed())
        self.is_fast = False
        self.restart()

    def _kept_up(self) -> None:
        if self.is_fast:
            self._cooldown.reset()
        elif self._samples_to_ignore:
            self._samples_to_ignore -= 1
        else:
            self.is_fast = True
        self.restart()
