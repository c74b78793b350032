"""Draw a program that saves checkpoints under random names, its kills, and its readers."""

from collections.abc import Sequence
from random import Random
from typing import Any, Final

Data = dict[str, Any]

_LETTERS: Final = "abcdefghijklmnopqrstuvwxyz"
_LONGEST_WAIT: Final = 65.0  # for a save that lacks a usual file


class ProgramDrawing:
    """Adds a mirror and its readers to the peers of a story, and returns the tasks."""

    def __init__(self, random: Random, peers: list[Data]) -> None:
        self._random = random
        self._peers = peers

    def _one[T](self, choices: Sequence[T]) -> T:
        return choices[int(self._random.random() * len(choices))]

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _word(self) -> str:
        return "".join(self._one(_LETTERS) for _ in range(self._one((4, 5, 7))))

    def tasks(self, start: float, end: float, size: Data) -> tuple[list[Data], float]:
        """Return the tasks of a program that begins between two times, and when they are over."""
        top, trainer = self._word(), self._one(self._peers)
        self._configure(trainer, f"{top}/*")
        at = round(start + self._random.random() * (end - start) / 2, 2)
        keys: Data = {"at": at, "by": trainer["name"], "files": self._files(top)} | size
        keys |= {"saves": self._one((3, 4, 6)), "every": self._one((2, 7, 7, 12))}
        keys |= {"writing": self._one((0.1, 0.6, 1.5, 3)), "pause": self._one((0, 0.3, 1.2, 2.5))}
        keys |= {"pointer": f"{top}/{self._word()}"} if self._chance(0.5) else {}
        if any("{" in name for name in keys["files"]) and self._chance(0.75):
            keys |= {"keep": self._one((1, 1, 2))} | ({"delete_first": True} if self._chance(0.3) else {})
        kills, ends_at = self._kills(keys)
        if trainer["share"][0].get("match") == f"{top}/*" and self._chance(0.35):
            trainer["share"][0]["commits"] = True
        elif self._may_diverge(keys) and not kills:
            keys["diverges"] = True
            ends_at += _LONGEST_WAIT
        return [{"checkpoints": keys}, *kills], ends_at

    def _may_diverge(self, keys: Data) -> bool:
        """Return whether the program keeps enough numbered saves to show that their number is a step."""
        is_numbered = all("{n}" in name for name in keys["files"]) and "pointer" not in keys
        return is_numbered and "keep" not in keys

    def _configure(self, trainer: Data, match: str) -> None:
        """Give the program a mirror of its own, unless it shares one with the story's other checkpoints."""
        shares = trainer.get("share", [])
        if {"kind": "models", "mirror": True} not in shares or self._chance(0.7):
            trainer["share"] = [{"kind": "models", "match": match, "mirror": True}, *shares]
        others = [peer for peer in self._peers if peer is not trainer]
        for peer in others:
            if peer is others[-1] or self._chance(0.6):
                peer["deliver"] = [{"kind": "models", "match": match}, *peer.get("deliver", [])]

    def _files(self, top: str) -> list[str]:
        step, suffix = self._word(), self._one(("", ".pt", f".{self._word()}"))
        layouts = (
            "{file}",
            f"{step}-{{n}}/{{file}}",
            f"{step}-{{n}}/{{file}}",
            "{file}_{n}",
            "{word}/{file}",
        )
        layout = self._one(layouts)
        names = [self._word() for _ in range(self._one((2, 2, 3, 4)))]
        if self._chance(0.2):
            names = [f"{names[0]}{rank}" for rank in range(len(names))]
        return [f"{top}/{layout.replace('{file}', name)}{suffix}" for name in names]

    def _kills(self, keys: Data) -> tuple[list[Data], float]:
        """Kill the program inside some of its saves; the last time, perhaps without a restart."""
        count, now = len(keys["files"]), keys["at"]
        saving = count * keys["writing"] + (count - ("pointer" not in keys)) * keys["pause"]
        kills: list[Data] = []
        for _ in range(keys["saves"]):
            if len(kills) < 2 and self._chance(0.25):
                now += self._random.random() * saving
                kill = {"at": round(now, 2), "by": keys["by"]}
                if self._chance(0.3):
                    return [*kills, {"kill": kill}], now + _LONGEST_WAIT
                kill |= {"seconds": self._one((1, 8, 20))} | ({"skip": True} if self._chance(0.3) else {})
                kills.append({"kill": kill})
                now += kill["seconds"]
                if "skip" in kill:
                    continue
            now += saving + keys["every"]
        return kills, now
