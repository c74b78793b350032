"""Find out whether a link is faster than the compressor.

Throughput cannot tell: while we compress, it is the compressor's. So only the time in which we wait counts,
for room in the socket or for the receiver's next request. A link is fast if it takes a sample of bytes with
less waiting than compressing them would have cost.

A link that keeps up with compressed chunks may not keep up with raw ones. That wrong guess ends once
the link is 50 ms behind, and is repeated ever more rarely. Where a guess is needless or costly,
all time counts, so that the link must really have carried that rate (`guesses`).

Compressed small chunks form no spans, and cost over twice the CPU of raw ones. So a link that is confirmed as
fast stays raw for them as long as it really carries more than 1 Gbit/s. A guess gets no such allowance: it
would take a whole sample of raw chunks to tell a link of 1 Gbit/s from a slightly faster one.
"""

from ringgossip._base.backoff import Backoff

CODEC_RATE = 250e6  # bytes per second; one core compresses games at 200 MB/s
SMALL_CHUNK = 64 * 1024  # the chunk size of databases and growing files
_SMALL_CHUNK_CODEC_RATE = 125e6
# Estimates for a machine whose event loop lags: for small chunks, and for weights, which outrun 1 Gbit/s.
_BUSY_CODEC_RATE = 50e6
_BUSY_FLOATS_RATE = 180e6
_MAX_GUESSED_RATIO = 8  # Games shrink to a quarter, and sparse deltas to far less.
_SAMPLE = 64 * 2**20  # bytes on the wire; far more than buffers absorb, or a stalling disk holds up
_GUESS_SAMPLE = 4 * 2**20  # Short, since all of it has to be compressed.
_GUESS_SLACK = 0.05  # seconds by which a link may fall behind before a full sample confirms the guess
_FIRST_COOLDOWN, _MAX_COOLDOWN = 4, 1024  # good samples that are ignored after a wrong guess


class LinkSpeed:
    """The verdict on one link. A link counts as slow until it is measured."""

    def __init__(self) -> None:
        self.is_fast = False
        self._is_confirmed = False  # by a full sample
        self._bytes = 0
        self._waited = 0.0
        self._elapsed = 0.0  # waiting or not
        self._has_small_chunks = False
        self._cooldown = Backoff(_FIRST_COOLDOWN, _MAX_COOLDOWN)
        self._samples_to_ignore = 0

    @property
    def is_on_trial(self) -> bool:
        """Whether the link is only guessed to be fast."""
        return self.is_fast and not self._is_confirmed

    def guesses(self, *, is_local: bool, length: int, saved: int) -> bool:
        """Return whether only waiting counts for a body of `length` bytes, on which `saved` were saved."""
        if not is_local:
            return False  # A long link has buffers for many samples.
        if self.is_fast:
            return True
        if not saved:
            return False  # The compressor did not hold it up.
        return length + saved < _MAX_GUESSED_RATIO * length

    def expect(self, chunk_size: int) -> None:
        """Note the size of the chunks that were just requested."""
        self._has_small_chunks = chunk_size <= SMALL_CHUNK

    def begin_transfer(self) -> None:
        """Keep small transfers from adding up to a fast link, since each fits into the socket."""
        if not self.is_fast:
            self._restart()

    def _restart(self) -> None:
        self._bytes = 0
        self._waited = 0.0
        self._elapsed = 0.0

    def add(
        self,
        length: int,
        waited: float,
        lagging: bool = False,
        is_guess: bool = False,
        elapsed: float | None = None,
    ) -> None:
        """Count `length` bytes on the wire, and `waited` of `elapsed` seconds.

        `is_guess` comes from `guesses`.
        """
        self._bytes += length
        self._waited += waited
        self._elapsed += waited if elapsed is None else elapsed
        sample = _GUESS_SAMPLE if is_guess and not self.is_fast else _SAMPLE
        rate = CODEC_RATE
        if lagging and self.is_fast:
            rate = _BUSY_CODEC_RATE if self._has_small_chunks else _BUSY_FLOATS_RATE
        allowed = max(sample, self._bytes) / rate
        if self.is_on_trial:
            allowed = min(allowed, self._bytes / rate + _GUESS_SLACK)
        if self._waited > allowed and not self._outruns_small_chunks():
            self._fell_behind()
        elif self._bytes >= sample:
            self._is_confirmed = sample == _SAMPLE
            self._kept_up()

    def _outruns_small_chunks(self) -> bool:
        if not (self._has_small_chunks and self.is_fast and self._is_confirmed):
            return False
        return self._elapsed <= max(_SAMPLE, self._bytes) / _SMALL_CHUNK_CODEC_RATE

    def _fell_behind(self) -> None:
        if self.is_fast:
            self._samples_to_ignore = int(self._cooldown.failed())
        self.is_fast = False
        self._restart()

    def _kept_up(self) -> None:
        if self.is_fast:
            self._cooldown.reset()
        elif self._samples_to_ignore:
            self._samples_to_ignore -= 1
        else:
            self.is_fast = True
        self._restart()
