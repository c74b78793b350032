"""Predict when the disk reaches the limit at which this node stops receiving, and what would help."""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Container, Mapping
from itertools import pairwise
from statistics import median
from typing import Any, Final, NamedTuple

import trio

from ringgossip._base.disk_use import DiskUse
from ringgossip._base.text import bytes_text, estimate_text
from ringgossip.config.settings import DiskRules
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.policy.keep_advice import keep_line, room_for_replicas
from ringgossip.protocol.policy.receiving_rules import disk_stops
from ringgossip.runtime.engine import Engine

INTERVAL: Final = 60.0
HORIZON: Final = 3 * 86400.0
MIN_SAMPLES: Final = 10
_WINDOW: Final = 24 * 60  # Number of samples kept: one per minute for a day.


class _Sample(NamedTuple):
    time: float
    disk: DiskUse
    held: Mapping[str, int]  # Bytes of artifacts stored on this node, by kind.
    replicas: Mapping[str, int]  # The same without its own, which `keep:` does not limit.


class DiskForecast:
    """The growth of one disk over the last day. No I/O: `add` takes the samples."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=_WINDOW)

    def add(
        self, now: float, disk: DiskUse, held: Mapping[str, int], replicas: Mapping[str, int] | None = None
    ) -> None:
        """Record the usage, and how many bytes of each kind are held, by default as replicas."""
        self._samples.append(_Sample(now, disk, held, held if replicas is None else replicas))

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

    def problems(self, rules: DiskRules, limited: Container[str] = ()) -> list[Problem]:
        """Return a warning if the limit is less than three days away. The health check covers a full disk.

        `limited` are the kinds that have a `keep:` rule already.
        """
        left = self.seconds_left(rules)
        if not left or left > HORIZON:
            return []
        rate, when = bytes_text(int(86400 * (self.growth() or 0))), estimate_text(left)
        text = f"the disk grows by {rate} a day and reaches its limit in {when}"
        return [problem("disk_filling", text, self._advice(rules, limited))]

    def _advice(self, rules: DiskRules, limited: Container[str]) -> str:
        first, last = self._samples[0], self._samples[-1]
        grown = Counter(last.held)
        grown.subtract(first.held)
        if not grown or 2 * grown.total() < last.disk.used - first.disk.used:
            return "most of the growth is not artifacts: `ringgossip gc --dry-run` shows what takes the space"
        [(kind, _)] = grown.most_common(1)
        room = room_for_replicas(last.disk, rules, last.replicas.get(kind, 0))
        return f"{kind} grow most: {_rules_to_paste(kind, room, limited)}"

    def to_json(self, rules: DiskRules) -> dict[str, Any]:
        """Return what `status --json` shows."""
        growth = self.growth()
        per_day = None if growth is None else int(86400 * growth)
        return {"growth_bytes_per_day": per_day, "limit_in_seconds": self.seconds_left(rules)}


def _rules_to_paste(kind: str, room: int, limited: Container[str]) -> str:
    rule = "seconds: 2592000" if KINDS[kind].live else "newest: 3"
    end = f"permanently delete old ones with `retention: [{{kind: {kind}, {rule}}}]` where they are published"
    if kind in limited:
        return f"lower the limit of `keep:`, add a node that wants them, or {end}"
    if not (line := keep_line(kind, room)):
        return end
    return (
        f"put `{line}` into node.yaml here, so that the nodes with such a rule share the old ones "
        f"(see `ringgossip help outgrow-one-disk`), or {end}"
    )


def with_disk_advice(found: Problem, engine: Engine) -> Problem:
    """Add to the problem of a full disk what is short, and the rule that would make room."""
    query, config = engine.core.query, engine.config
    if found.code != "disk_limit" or (disk := query.disk()) is None:
        return found
    if disk.inodes is not None and disk.lacks_inodes(2):
        remedy = (
            f"delete files until {2 * disk.inodes.reserve:,} are free, "
            "or limit their number with `newest` in `keep:`"
        )
        return found._replace(text=f"{found.text}: {disk.inodes.text}", remedy=remedy)
    for kind, held in query.replica_bytes().most_common(1):
        if room := room_for_replicas(disk, config.disk, held):
            advice = _rules_to_paste(kind, room, {rule.kind for rule in config.keep})
            return found._replace(remedy=f"{found.remedy}; {kind} take {bytes_text(held)}: {advice}")
    return found


async def sample_disk(forecast: DiskForecast, engine: Engine) -> None:
    """Add a sample to `forecast` every `INTERVAL` seconds, until cancelled."""
    while True:
        if (disk := engine.core.query.disk()) is not None:
            forecast.add(
                trio.current_time(),
                disk,
                engine.core.query.bytes_by_kind(),
                engine.core.query.replica_bytes(),
            )
        await trio.sleep(INTERVAL)
