"""Decide which chunks to compress for which peer, and estimate their size on the wire.

Compression pays off when the link is slower than the CPU (`link_speed.py`), or when bytes have a price. It is
used for each content only while its chunks shrink. Otherwise a single chunk is tried again after a cooldown.
Deltas against the receiver's older chunks are tracked separately: model weights barely compress, but two
versions of them have much in common.

With zstd, weights shrink by 7 % in fp32 and by a fifth in bf16, but that doubles the CPU cost of sending a
model. Small gains are therefore taken only on a slow link, or under a byte budget.

`weights/floats.py` shrinks weights much further, and its fast mode outruns zstd. Its small mode is for chunks
that would spend longer on the link than in that encoder.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ringgossip._base.backoff import Backoff
from ringgossip._base.bounded import put_newest
from ringgossip._base.frozen import frozen
from ringgossip._base.rate_meter import RateMeter
from ringgossip.content.chunks import MIN_CHUNK_SIZE
from ringgossip.content.manifest import page_changes
from ringgossip.identity import PeerId
from ringgossip.protocol.core import SendPages
from ringgossip.protocol.upload.link_speed import SMALL_CHUNK
from ringgossip.wire.messages import Page

_Key = tuple[PeerId, int, int]  # identifies a granted chunk: (peer, request number, chunk index)
# Key of the compression statistics: (content root, whether sent as deltas, required saving, as floats).
_Content = tuple[bytes, bool, float, bool]

_MAX_RATE = 1e9  # bytes per second; bounds a sample in which the socket was never full
_SMALL_TRANSFER = 4 * 2**20  # bytes; compressing them takes 20 ms
# Bytes per second, an estimate: below it, a fifth fewer bytes saves more time than compressing takes.
SLOW_LINE = 50e6
# Bytes of bf16 per second in the small mode of `weights/floats.py`: on one core, and if the event loop lags.
_SMALL_MODE_RATE, _BUSY_SMALL_MODE_RATE = 200e6, 100e6
# A link that our CPU kept idle seems infinitely fast. One such sample must not outweigh several slow ones.
_MAX_SAMPLE_RATE = 1.5 * SLOW_LINE
# The fraction of a chunk that compression must save on a fast link. Games shrink by more than this, and model
# weights by less.
_LARGE_GAIN = 1 / 3
# Bytes in a link rate sample; a smaller sample would measure only the copy into the kernel.
_SAMPLE = 16 * 2**20
_SAMPLE_SECONDS = 1.0  # A rate sample with fewer bytes is accepted once it has taken this many seconds.
_PAUSE = 0.25  # A gap of more than this many seconds between sends counts as an idle link.
_FIRST_COOLDOWN = 32  # chunks sent uncompressed after one that did not shrink
# First cooldown, in chunks, after a delta did not shrink. It is short because a fully changed model layer can
# be next to a barely changed one.
_DELTA_COOLDOWN = 1
_MAX_COOLDOWN = 1024
_MAX_CONTENTS = 1024
_WORTH_IT = 0.9  # average compressed/original size below which compression counts as working


@dataclass(slots=True)
class _Gain:
    """Compression statistics for one content."""

    cooldown: Backoff  # in chunks; grows while nothing shrinks
    share: float = 1.0  # compressed size / original size
    resting: int = 0  # chunks left in the current cooldown
    trial: _Key | None = None  # the single chunk being tried after a cooldown


@dataclass(slots=True)
class SendRate:
    """Measures the send rate of the link to one peer, as far as `is_slow` needs it."""

    meter: RateMeter = field(default_factory=lambda: RateMeter(_SAMPLE_SECONDS, sample_amount=_SAMPLE))
    _busy: float = 0.0  # The meter's clock: seconds spent sending in the current sample.
    _last: float = 0.0

    def moved(self, length: int, seconds: float, now: float, lagging: bool = False) -> None:
        """Record that `length` bytes took `seconds`. If `lagging`, a low rate is blamed on the CPU."""
        meter = self.meter
        # After a pause the socket buffer is empty, so the first bytes are accepted instantly.
        if not meter.amount or now - seconds > self._last + _PAUSE:
            self._busy = 0.0
            meter.restart(0.0)
        self._last = now
        self._busy += max(seconds, length / _MAX_RATE)
        before, amount = meter.rate, meter.amount + length
        if not meter.add(length, self._busy):
            return
        if lagging and amount <= max(before, SLOW_LINE) * self._busy:
            meter.rate = before
        else:
            meter.rate = min(meter.rate, (before + _MAX_SAMPLE_RATE) / 2 if before else _MAX_SAMPLE_RATE)


def pays_off(*, is_fast: bool, is_priced: bool, has_base: bool, chunk_size: int, sent: int) -> bool:
    """Return whether to try compressing a chunk, after `sent` bytes of its content went to this peer."""
    if is_priced:
        return True  # The bytes are limited or budgeted, or cross zones.
    if has_base and chunk_size <= SMALL_CHUNK:
        return True  # A few changed pages: the delta is tiny, and quick to make.
    if sent < _SMALL_TRANSFER:
        return True  # Most versions of a growing file end here, and a fleet sends many.
    return not is_fast


def least_gain(rate: float, metered: bool) -> float:
    """Return the fraction of a chunk that compression must save; `metered`: we have a byte budget.

    `rate` is the lower of the link's rate and the rate limits, or 0 while it is unknown.
    """
    return 0.0 if metered or is_slow(rate) else _LARGE_GAIN


def small_above(rate: float, metered: bool, lagging: bool) -> float:
    """Return the share of a chunk from which the small mode finishes first. Arguments as in `least_gain`."""
    if metered:
        return 0.0
    if not is_slow(rate):
        return 1.0
    return rate / (_BUSY_SMALL_MODE_RATE if lagging else _SMALL_MODE_RATE)


def is_slow(rate: float) -> bool:
    """Return whether a link is known to be slow; `rate` is 0 while it is unknown."""
    return 0.0 < rate < SLOW_LINE


@frozen
class _Granted:
    content: _Content
    length: int
    expected: int
    tried: bool


def answers_to(question: SendPages, pages: Sequence[bytes], older: Mapping[bytes, bytes]) -> list[Page]:
    """Return the `Page` replies, each as a delta of its base in `older` if that is shorter."""
    found = []
    bases = question.bases or (b"",) * len(pages)
    for (level, index), page, base in zip(question.pages, pages, bases, strict=True):
        changes = page_changes(older[base], page) if base in older else page
        short = len(changes) < len(page)
        data = changes if short else page
        found.append(Page(question.request, question.root, level, index, data, short))
    return found


class Compression:
    """Decides whether to compress each granted chunk, and learns from the results."""

    def __init__(self) -> None:
        self._gains: dict[_Content, _Gain] = {}
        self._granted: dict[_Key, _Granted] = {}

    def grant(
        self,
        key: _Key,
        root: bytes,
        length: int,
        wanted: bool,
        has_base: bool,
        least: float = 0.0,
        floats: bool = False,
    ) -> tuple[bool, int]:
        """Return whether to compress a chunk, and its expected size on the wire.

        `least` is the result of `least_gain`. `floats`: `weights/floats.py` would be tried too.
        """
        if not wanted:
            return False, length
        content = (root, has_base, least, floats)
        gain = self._gains.get(content)
        if gain is None:
            first = _DELTA_COOLDOWN if has_base else _FIRST_COOLDOWN
            gain = _Gain(Backoff(first, _MAX_COOLDOWN))
            put_newest(self._gains, content, gain, _MAX_CONTENTS)
        tried = gain.resting == 0 and gain.trial not in self._granted
        if tried and gain.cooldown.failures:
            gain.trial = key
        gain.resting = max(0, gain.resting - 1)
        expected = max(1, int(length * gain.share)) if tried else length
        self._granted[key] = _Granted(content, length, expected, tried)
        return tried, expected

    def is_float_delta(self, key: _Key) -> bool:
        """Return whether a granted chunk is tried as a difference of numbers."""
        granted = self._granted.get(key)
        if granted is None or not granted.tried:
            return False
        _, has_base, _, floats = granted.content
        return has_base and floats

    def raw_followers(self, key: _Key) -> float:
        """Return how many chunks may follow this uncompressed one before compression is tried again."""
        granted = self._granted.get(key)
        return math.inf if granted is None else self._gains[granted.content].resting

    def joined(self, key: _Key, followers: int) -> None:
        """Record that the chunk just granted became a span. Its size on the wire is then known."""
        if (granted := self._granted.pop(key, None)) is not None:
            self._gains[granted.content].resting -= followers

    def left(self, key: _Key, length: int) -> tuple[int, int]:
        """Record a chunk's size on the wire; return (bytes more than expected, bytes saved)."""
        granted = self._granted.pop(key, None)
        if granted is None:
            return 0, 0
        gain = self._gains.get(granted.content)
        # The last few bytes of a file rarely shrink, which says nothing about its other chunks.
        if gain is not None and granted.tried and granted.length >= MIN_CHUNK_SIZE:
            share = length / granted.length
            if share < 1.0:
                gain.share = 0.75 * gain.share + 0.25 * share
                gain.cooldown.reset()
                if gain.share > 0.99:
                    gain.share = share
            elif gain.share < _WORTH_IT:
                # Other chunks shrank; this one may be entirely new, like the end of a growing file.
                gain.share = 0.75 * gain.share + 0.25
            elif not gain.resting:  # Several chunks that failed to shrink together start only one cooldown.
                gain.share, gain.resting = 1.0, int(gain.cooldown.failed())
        return length - granted.expected, granted.length - length

    def forget(self, key: _Key) -> None:
        """Drop a granted chunk that will not be sent."""
        self._granted.pop(key, None)
