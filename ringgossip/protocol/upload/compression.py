"""Decide which chunks are compressed for whom, and estimate how many bytes will leave.

Compressing pays where the line is slower than the processor. So it is done for
whoever can open it, until the line has shown that it is faster than that; and of
each content only while its chunks become shorter. If they do not, one is tried in
a while. What an older chunk of the receiver's helps is a matter of its own:
weights of a model hardly shrink, but two versions of them have much in common.

Weights shrink by 7 % in fp32 and by a fifth in bf16, but compressing them doubles the CPU
that a model costs. So small gains are taken only on a slow line, or with a byte budget.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ringgossip.content.manifest import page_changes
from ringgossip.frozen import frozen
from ringgossip.identity import PeerId
from ringgossip.protocol.core import SendPages
from ringgossip.wire.messages import Page

_Key = tuple[PeerId, int, int]  # peer, request, chunk
_Content = tuple[bytes, bool, float]  # root, whether as patches, and the gain that is asked for

# Bytes a second of a line that brings whole chunks as soon as a core has made shorter ones.
FASTER_THAN_US = 750e6
# Bytes a second, an estimate: below it, a fifth fewer bytes saves more time than compressing takes.
SLOW_LINE = 50e6
_LARGE_GAIN = 1 / 3  # of a chunk's length: more than weights shrink, less than games do
_SAMPLE = 16 * 2**20  # bytes; a shorter sample measures how fast the kernel copies,
_SAMPLE_SECONDS = 1.0  # unless it had to wait so long for the line
_PAUSE = 0.25  # seconds
_FIRST_REST = 32  # chunks that are sent as they are after one that did not shrink
_FIRST_REST_OF_PATCHES = 1  # beside a layer that is all new lies one that has hardly changed
_MAX_COOLDOWN = 1024
_MAX_CONTENTS = 1024
_WORTH_IT = 0.9  # of their length that chunks travel as, on average


@dataclass(slots=True)
class _Gain:
    """What compressing does to the chunks of one content."""

    first_rest: int
    share: float = 1.0  # of its length that a chunk travels as
    resting: int = 0  # chunks to send before the next try
    rest: int = 0  # how many that were the last time; it doubles while nothing shrinks
    trial: _Key | None = None  # the one chunk that is being tried after a rest


@dataclass(slots=True)
class Line:
    """How fast one peer's line takes what we send."""

    rate: float = 0.0  # bytes a second; 0 while unknown
    _bytes: int = 0
    _seconds: float = 0.0
    _last: float = 0.0

    def moved(self, length: int, seconds: float, now: float, lagging: bool = False) -> None:
        """Bytes left, and the line took so long for them; or the processors did, if we are `lagging`."""
        if now - seconds > self._last + _PAUSE:
            # The kernel has room again, and takes the first ones at once.
            self._bytes, self._seconds = 0, 0.0
        self._last = now
        self._bytes += length
        self._seconds += seconds
        if (self._bytes >= _SAMPLE and self._seconds) or self._seconds >= _SAMPLE_SECONDS:
            sample = self._bytes / self._seconds
            if not lagging or sample > max(self.rate, SLOW_LINE):
                self.rate = sample if not self.rate else 0.5 * (self.rate + sample)
            self._bytes, self._seconds = 0, 0.0


def least_gain(rate: float, metered: bool) -> float:
    """Return the share of a chunk that compressing must save; `metered`: we have a byte budget.

    `rate` is that of the line or of a limit, whichever is slower, and 0 while it is unknown.
    """
    return 0.0 if metered or 0.0 < rate < SLOW_LINE else _LARGE_GAIN


@frozen
class _Granted:
    content: _Content
    length: int
    expected: int
    tried: bool


def answers_to(question: SendPages, pages: Sequence[bytes], older: Mapping[bytes, bytes]) -> list[Page]:
    """Return what to send: whole pages, or the changes of those in `older` that the asker has too."""
    found = []
    bases = question.bases or (b"",) * len(pages)
    for (level, index), page, base in zip(question.pages, pages, bases, strict=True):
        changes = page_changes(older[base], page) if base in older else page
        short = len(changes) < len(page)
        data = changes if short else page
        found.append(Page(question.request, question.root, level, index, data, short))
    return found


class Compression:
    """Decides for each chunk that is granted, and learns from what left."""

    def __init__(self) -> None:
        self._gains: OrderedDict[_Content, _Gain] = OrderedDict()
        self._granted: dict[_Key, _Granted] = {}

    def grant(
        self,
        key: _Key,
        root: bytes,
        length: int,
        wanted: bool,
        has_base: bool,
        rate: float,
        least: float = 0.0,
    ) -> tuple[bool, int]:
        """Return whether to compress a chunk, and how many bytes will probably leave.

        `least` is what `least_gain` says of this `rate`.
        """
        if not wanted:
            return False, length
        content = (root, has_base, least)
        gain = self._gains.get(content)
        if gain is None:
            gain = self._gains[content] = _Gain(_FIRST_REST_OF_PATCHES if has_base else _FIRST_REST)
            if len(self._gains) > _MAX_CONTENTS:
                self._gains.popitem(last=False)
        tried = gain.resting == 0 and gain.trial not in self._granted and rate < FASTER_THAN_US
        if tried and gain.rest:
            gain.trial = key
        gain.resting = max(0, gain.resting - 1)
        expected = max(1, int(length * gain.share)) if tried else length
        self._granted[key] = _Granted(content, length, expected, tried)
        return tried, expected

    def left(self, key: _Key, length: int) -> tuple[int, int]:
        """So many bytes left; return how many more than expected, and how many were saved."""
        granted = self._granted.pop(key, None)
        if granted is None:
            return 0, 0
        gain = self._gains.get(granted.content)
        if gain is not None and granted.tried:
            share = length / granted.length
            if share < 1.0:
                gain.share, gain.rest = 0.75 * gain.share + 0.25 * share, 0
                if gain.share > 0.99:
                    gain.share = share
            elif gain.share < _WORTH_IT:
                # Others became shorter: this one may be new altogether, as the end of a file that grew.
                gain.share = 0.75 * gain.share + 0.25
            elif not gain.resting:  # chunks that were tried together count once
                gain.rest = min(_MAX_COOLDOWN, 2 * gain.rest or gain.first_rest)
                gain.share, gain.resting = 1.0, gain.rest
        return length - granted.expected, granted.length - length

    def forget(self, key: _Key) -> None:
        """This chunk will not leave after all."""
        self._granted.pop(key, None)
