"""Predict when the disk reaches the limit at which this node stops receiving, and what would help."""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Mapping
from itertools import pairwise
from statistics import median
from typing import Any, Final, NamedTuple

import trio

from ringgossip._base.disk_use import DiskUse
from ringgossip._base.text import bytes_text, estimate_text
from ringgossip.config.settings import DiskRules
from ringgossip.kinds import KINDS
from ringgossip.node.engine import Engine
from ringgossip.problems import Problem, problem
from ringgossip.protocol.policy.eligibility import disk_stops

INTERVAL: Final = 60.0
HORIZON: Final = 3 * 86400.0
MIN_SAMPLES: Final = 10
_WINDOW: Final = 24 * 60  # Number of samples kept: one per minute for a day.


class _Sample(NamedTuple):
    time: float
    disk: DiskUse
    held: Mapping[str, int]  # Bytes of artifacts stored on this node, by kind.


class DiskForecast:
    """The growth of one disk over the last day. No I/O: `add` takes the samples."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=_WINDOW)

    def add(self, now: float, disk: DiskUse, held: Mapping[str, int]) -> None:
        """Record how full the disk is, and how many bytes of each kind are held."""
        self._samples.append(_Sample(now, disk, held))

    def growth(self) -> float | None:
        """Return bytes per second; None while there are too few samples.

        It is the median over the thirds of the window, so that one large download is no trend.
        """
        if len(self._samples) < MIN_SAMPLES:
            return None
        marks = [self._samples[(len(self._samples) - 1) * third // 3] for third in range(4)]
        return median((b.disk.used - a.disk.used) / (b.time - a.time) for a, b in pairwise(marks))

    def seconds_left(self, rules: DiskRules) -> float | None:
        """Return the time until `rules` stop receiving; None if the disk does not grow."""
        growth = self.growth()
        if growth is None or growth <= 0:
            return None
        disk = self._samples[-1].disk

        def stops(more: int) -> bool:
            return disk_stops(False, DiskUse(disk.used + more, disk.free - more), rules)

        return bisect_left(range(disk.free), True, key=stops) / growth

    def problems(self, rules: DiskRules) -> list[Problem]:
        """Return a warning if the limit is less than three days away. The health check covers a full disk."""
        left = self.seconds_left(rules)
        if not left or left > HORIZON:
            return []
        rate, when = bytes_text(int(86400 * (self.growth() or 0))), estimate_text(left)
        text = f"the disk grows by {rate} a day and reaches its limit in {when}"
        return [problem("disk_filling", text, self._advice())]

    def _advice(self) -> str:
        first, last = self._samples[0], self._samples[-1]
        grown = Counter(last.held)
        grown.subtract(first.held)
        if not grown or 2 * grown.total() < last.disk.used - first.disk.used:
            return "most of the growth is not artifacts: `ringgossip gc --dry-run` shows what takes the space"
        [(kind, _)] = grown.most_common(1)
        rule = "seconds: 2592000" if KINDS[kind].live else "newest: 3"
        return (
            f"{kind} grow most: set a rule such as `retention: [{{kind: {kind}, {rule}}}]` where they are "
            f"published, or `keep: [{{kind: {kind}, bytes: SIZE}}]` here if enough other nodes hold them"
        )

    def to_json(self, rules: DiskRules) -> dict[str, Any]:
        """Return what `status --json` shows."""
        growth = self.growth()
        per_day = None if growth is None else int(86400 * growth)
        return {"growth_bytes_per_day": per_day, "limit_in_seconds": self.seconds_left(rules)}


async def sample_disk(forecast: DiskForecast, engine: Engine) -> None:
    """Add a sample to `forecast` every `INTERVAL` seconds, until cancelled."""
    while True:
        if (disk := engine.core.query.disk()) is not None:
            forecast.add(trio.current_time(), disk, engine.core.query.held_bytes())
        await trio.sleep(INTERVAL)
