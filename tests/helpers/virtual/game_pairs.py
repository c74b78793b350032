"""A player and a trainer for scenarios with files of games."""

from tests.helpers.virtual.machine import Machine

GAMES = {"kind": "games"}
PAIR = {"a": {"share": [GAMES]}, "b": {"deliver": [GAMES]}}


def warnings(machine: Machine, code: str = "not_published") -> str:
    return "".join(str(found) for found in machine.peer.status()["problems"] if found["code"] == code)
