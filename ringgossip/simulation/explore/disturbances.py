"""Draw a fleet that plays without a pause through reboots, upgrades and partitions, from which all return.

The other stories have drains, evictions and requests, each a good reason for a further copy. This one has
none, so it can promise what a disturbance may cost.
"""

from collections.abc import Sequence
from random import Random
from typing import Any

Data = dict[str, Any]

_FIRST_FAULT = 45.0  # By then every database has its copies.
_RECOVERY = 75.0  # seconds of play after the last fault
_DEADLINE = 240


def draw_disturbances(random: Random, membership: Data) -> Data:
    """Return the data of a story, with these settings for failure detection."""

    def choose[T](choices: Sequence[T]) -> T:
        return choices[int(random.random() * len(choices))]

    players = list("bcdefg"[: choose((4, 5, 6))])
    faults: list[Data] = []
    now = ends_at = _FIRST_FAULT
    for _ in range(choose((2, 3, 5))):
        word = choose(("leave", "leave", "crash", "pause", "partition"))
        victim, seconds = choose(("a", "a", *players)), choose((3, 10, 50, 90))
        who: Data = {"group": [victim]} if word == "partition" else {"peer": victim}
        faults.append({word: {"at": now, "seconds": seconds} | who})
        ends_at = max(ends_at, now + seconds)
        now += choose((seconds / 2, seconds + 0.5, seconds + 50))  # overlapping, rolling, or apart
    until = ends_at + _RECOVERY
    file = {"kind": "games", "name": "one.db", "size": "4 KiB", "games": 10}
    return {
        "peers": [
            {"name": "a", "want": ["games"]},
            *({"name": name, "want": [], "share": [{"kind": "games"}]} for name in players),
        ],
        "seeds": "all",
        "copies": choose((2, 3, 3)),
        "network": {"latency": choose((0.002, 0.02, 0.1))},
        "settings": {"membership": membership, "rules": {"repair_after_seconds": choose((60, 900, 900))}},
        "workload": [{"save": file | {"by": players[:3], "at": 8, "every": 10, "until": until, "spread": 5}}],
        "faults": faults,
        "safety": round(until + 10),
        "liveness": {"within": _DEADLINE},
        "promises": {
            "always": ["no_needless_copy"],
            "eventually": {"guarantees": _DEADLINE, "L1": _DEADLINE, "lag_recovers": 5},
        },
    }
