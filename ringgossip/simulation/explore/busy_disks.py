"""Draw players whose files keep growing while a disk is slow, for long enough that a starved file shows."""

from collections.abc import Sequence
from random import Random
from typing import Any, Final

Data = dict[str, Any]

_SLOW_FROM: Final = 15  # By then every file has its first copy.
_SLOW_SECONDS: Final = 70  # longer than any bound of `files_advance` for these loads
_LOADS: Final = ((3, 2.0), (3, 1.0), (6, 1.5), (12, 0.5), (12, 1.0))  # (files, seconds for a sync)
_DEADLINE: Final = 240


def draw_busy_disk(random: Random, membership: Data) -> Data:
    """Return the data of a story, with these settings for failure detection."""

    def choose[T](choices: Sequence[T]) -> T:
        return choices[int(random.random() * len(choices))]

    trainers, players = choose(("a", "a", "ab")), choose(("p", "p", "pq"))
    count, sync = choose(_LOADS)
    until = _SLOW_FROM + _SLOW_SECONDS
    database = {"kind": "games", "size": choose(("4 KiB", "64 KiB")), "games": 1}
    log = {"kind": "files", "size": "4 KiB", "append": True}
    workload = []
    for number in range(count):
        file = choose((database | {"name": f"{number}.db"},) * 3 + (log | {"name": f"{number}.log"},))
        pace = {"at": 4, "every": choose((1, 1, 2)), "until": until, "spread": 2}
        workload.append({"save": {"by": choose(players)} | file | {"chunk_size": "16 KiB"} | pace})
    slow = {"at": _SLOW_FROM, "peer": choose(("a", "a", "a", "p")), "sync": sync, "seconds": _SLOW_SECONDS}
    return {
        "peers": [
            *({"name": name, "want": ["games", "files"]} for name in trainers),
            *(
                {"name": name, "want": [], "share": [{"kind": "games"}, {"kind": "files"}]}
                for name in players
            ),
        ],
        "seeds": "all",
        "copies": choose((1, 2)),
        "network": {"latency": choose((0.002, 0.02, 0.1))},
        "settings": {"membership": membership},
        "workload": workload,
        "faults": [{"slow_disk": slow}],
        "safety": until + 5,
        "liveness": {"within": _DEADLINE},
        "promises": {"always": ["files_advance"], "eventually": {"guarantees": _DEADLINE, "L1": _DEADLINE}},
    }
