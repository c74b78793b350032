"""Stories of a trainer that commits, and their oracle: at rest, each reader's folder is a committed state.

While the trainer lives, that is its last commit that returned, or a later one. Files are written, overwritten
and deleted at random, because nothing may depend on their names or their timing.
"""

import re
from collections.abc import Iterator
from random import Random

from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.files import files_in
from tests.helpers.virtual.history import Finding
from tests.helpers.virtual.machine import Machine
from tests.search.oracle import Oracle

_NAMES = ("model.pt", "optimizer.pt", "latest", "best/model.pt", "step-{n}/a", "step-{n}/b", "epoch_{n}.pt")


def draw_commits(seed: int) -> Data:
    random = Random(seed)
    trainer = {"name": "a", "share": [{"kind": "models", "mirror": True, "commits": True}]}
    if random.random() < 0.5:
        trainer["bandwidth"] = {"send_bytes_per_second": 100_000}
    readers = [{"name": name, "deliver": [{"kind": "models"}]} for name in "bc"]
    steps, present, at = [], set(), 5.0
    for number in range(random.randint(4, 10)):
        written = [name.format(n=number) for name in random.sample(_NAMES, random.randint(1, 4))]
        deleted = [name for name in sorted(present.difference(written)) if random.random() < 0.4]
        present = present.union(written).difference(deleted)
        sizes = {name: random.choice((20, 2000, 300_000)) for name in written}
        is_killed = random.random() < 0.2
        steps.append(
            {"commit": {"at": at, "by": "a", "sizes": sizes, "delete": deleted, "killed": is_killed}}
        )
        if random.random() < 0.4:
            fault = {"at": at + random.choice((0.01, 0.03, 0.1, 1)), "by": random.choice("aabc")}
            steps.append({random.choice(("crash", "restart")): fault | {"seconds": random.choice((1, 15))}})
        at += random.choice((0.25, 2, 2, 12))
    if random.random() < 0.5:
        steps.append({"vanish": {"at": at, "by": "a"}})
    if random.random() < 0.5:
        steps.append({"join": {"at": at + 5, "by": "c"}})
    if random.random() < 0.5 and not any("vanish" in step for step in steps):
        last = {"by": "a", "sizes": {"model.pt": 2000}, "delete": [], "killed": False}
        steps.append({"lose_data": {"at": at + 90, "by": "a", "seconds": 1}})
        steps.append({"commit": last | {"at": at + 90 + random.choice((2, 20))}})
    return {"peers": [trainer, *readers], "workload": steps, "faults": []}


def state_of(folder) -> dict[str, bytes]:
    """Return the first line of each file, which says when it was written."""
    return {str(path.relative_to(folder)): path.read_bytes().partition(b"\n")[0] for path in files_in(folder)}


class CommitOracle(Oracle):
    def read(self, machine: Machine) -> Iterator[Finding]:
        for name, line in state_of(machine.inbox / "models").items():
            if not any(state.get(name) == line for state in self._history.commits):
                yield Finding("an uncommitted file was delivered", machine.name, name)

    def judge(self) -> Iterator[Finding]:
        trainer, *readers = self._machines
        states = self._history.commits[self._history.last_returned if trainer.peer else 0 :]
        for reader in (reader for reader in readers if reader.peer and reader.settings.get("deliver")):
            shown = state_of(reader.inbox / "models")
            # By the manual, a deletion needs `expire` if the peer has missed it, or was lost too early.
            listed = {artifact.name for artifact in reader.peer.artifacts()}
            stay = listed & self._history.unnoticed if trainer.peer else listed
            passed = set() if trainer.peer else _passed_steps(shown, self._history.commits)
            if not any(_is_state(shown, state, self._history.commits, stay, passed) for state in states):
                yield Finding("not a committed state", reader.name, "", f"{shown} is none of {states}")


def _passed_steps(shown: dict, commits: list[dict]) -> set[str]:
    """Return the files of the deleted steps that a reader may drop for a later one, ahead of their commit."""

    def step(name: str) -> int:
        return int(found[1]) if (found := re.match(r"(?:step-|epoch_)(\d+)", name)) else -1

    newest = max(map(step, shown), default=-1)
    staying = {name.partition("/")[0] for name in (*shown, *commits[-1])}
    older = (name for state in commits for name in state if 0 <= step(name) < newest)
    return {name for name in older if name.partition("/")[0] not in staying}


def _is_state(shown: dict, state: dict, commits: list[dict], stay: set[str], passed: set[str]) -> bool:
    earlier = commits[: next(at for at, other in enumerate(commits) if other is state)]
    deleted = {file for other in earlier for file in other.items() if file[0] in stay}
    missing = {name for name, _ in state.items() - shown.items()}
    return missing <= passed and shown.items() - state.items() <= deleted
