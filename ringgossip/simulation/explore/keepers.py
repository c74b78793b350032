"""Draw trainers that share old games with `keep:`, and machines that are lost or replaced one after another.

The other stories lose machines within seconds of each other, when no repair could have finished. Here the
cluster has time after each loss, so every loss that `copies` allows must leave all games.
"""

from collections.abc import Sequence
from random import Random
from typing import Any, Final

Data = dict[str, Any]

_EVICTING: Final = 30.0  # seconds in which `keep:` evicts what it may
_REPAIRING: Final = 75.0  # seconds between two losses, beyond `repair_after_seconds`
_DEADLINE: Final = 240
_DATABASE: Final = "selfplay.db"


class KeeperDrawing:
    """One story in the making."""

    def __init__(self, random: Random, settings: Data) -> None:
        self._random = random
        self._settings = settings
        self._trainers = list("abcd"[: self._one((3, 3, 4))])
        self._players = list("pq"[: self._one((1, 1, 2))])  # those that have not left
        self._repair_after = self._one((0, 0, 40))
        self._workload: list[Data] = []
        self._now = 4.0
        self._jobs = 0

    def _one[T](self, choices: Sequence[T]) -> T:
        return choices[int(self._random.random() * len(choices))]

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _task(self, word: str, **keys: Any) -> None:
        self._workload.append({word: {"at": round(self._now, 2)} | keys})

    def _save(self, player: str, name: str, **keys: Any) -> None:
        self._task("save", by=player, kind="games", name=name, size="4 KiB", **keys)
        self._now += self._one((3, 6))

    def _play(self) -> None:
        self._save(self._one(self._players), _DATABASE, games=self._one((10, 30)))

    def _finish_job(self) -> None:
        self._jobs += 1
        self._save(self._one(self._players), f"job-{self._jobs}.db", games=10)

    def _clean_up(self) -> None:
        self._save(self._one(self._players), _DATABASE, delete_games=self._one((5, 20)))

    def _recreate(self) -> None:
        self._save(self._one(self._players), _DATABASE, games=10, begin_again=True)

    def _replace_player(self) -> None:
        """Start a new machine under a player's name. With `keep_files`, it has lost only its data folder."""
        player = self._one(self._players)
        keeps_files = {"keep_files": True} if self._chance(0.4) else {}
        self._task("replace", peers=player, seconds=self._one((1, 8)), **keeps_files)
        self._now += 15
        if self._chance(0.7):
            self._save(player, _DATABASE, games=self._one((10, 40)))

    def _add_retention(self) -> None:
        """Give all games a lifetime that outlasts the story, so that their authors sign them again."""
        self._task("change", peers=list(self._players), retention=[{"kind": "games", "seconds": 86400}])
        self._now += self._one((1, 15))

    def _lose_trainer(self) -> None:
        trainer = self._one(self._trainers)
        if len(self._trainers) > 1 and self._chance(0.7):
            self._trainers.remove(trainer)
            self._task("terminate", peers=trainer)
        else:
            self._task("replace", peers=trainer, seconds=self._one((1, 8)))

    def _peers(self) -> list[Data]:
        keep = [{"kind": "games"} | self._one(({"newest": 1}, {"newest": 1}, {"newest": 2}, {"seconds": 8}))]
        trainer: Data = {"want": ["games"], "keep": keep}
        if self._chance(0.5):
            trainer["deliver"] = [{"kind": "games"}]
        player: Data = {"want": [], "share": [{"kind": "games"}]}
        if self._chance(0.3):
            player["ephemeral"] = True
        return [
            *({"name": name} | trainer for name in self._trainers),
            *({"name": name} | player for name in self._players),
        ]

    def story(self) -> Data:
        """Return the data of the story."""
        peers = self._peers()
        for player in self._players:
            self._save(player, _DATABASE, games=30)
        writes = (self._play, self._finish_job, self._clean_up, self._clean_up, self._recreate)
        for _ in range(self._one((2, 4))):
            self._one((*writes, self._replace_player))()
        self._finish_job()
        self._finish_job()
        self._now += _EVICTING
        for step in (self._replace_player, self._add_retention):
            if self._chance(0.5):
                step()
        if self._chance(0.5):
            self._now += _EVICTING
            self._task("terminate", peers=list(self._players), notice=10)
            self._now += 15
        self._lose_trainer()
        for _ in range(self._one((0, 1, 1, 2))):
            self._now += self._repair_after + _REPAIRING
            self._lose_trainer()
        rules = self._settings["rules"] | {"repair_after_seconds": self._repair_after}
        return {
            "peers": peers,
            "seeds": "all",
            "copies": self._one((2, 2, 3)),
            "network": {"latency": self._one((0.002, 0.02, 0.1))},
            "settings": self._settings | {"rules": rules},
            "workload": self._workload,
            "faults": [],
            "safety": round(self._now + _EVICTING),
            "liveness": {"within": _DEADLINE},
            "promises": {"eventually": {"guarantees": _DEADLINE, "L1": _DEADLINE}},
        }
