"""Stories of two jobs that save into one mirror without commits, and their oracle.

Series by series, a reader's folder at rest is as the trainer's was when it last had a checkpoint of that
series. At no time does a reader that had a whole checkpoint of a series have none.
"""

from collections.abc import Iterator
from random import Random

from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.history import Finding
from tests.helpers.virtual.machine import Machine
from tests.search.commits import state_of
from tests.search.oracle import Oracle

_LAYOUTS = (
    ["{job}_epoch{n}.bin"],
    ["{job}-actor-{n}.bin", "{job}-critic-{n}.bin"],
    ["{job}/step-{n}/model.bin", "{job}/step-{n}/optimizer.bin"],
    ["{job}/checkpoint-{n}/model.bin", "{job}/checkpoint-{n}/optimizer.bin"],
)
_JOBS = ("hex8_2p", "hex8_4p")


def draw_series(seed: int) -> Data:
    random = Random(seed)
    peers: list[Data] = [{"name": "a", "share": [{"kind": "models", "mirror": True}]}]
    for name in "bc":
        limit = {"bandwidth": {"receive_bytes_per_second": 20_000}} if random.random() < 0.4 else {}
        peers.append({"name": name, "deliver": [{"kind": "models"}]} | limit)
    layout, keep, deletes_first = random.choice(_LAYOUTS), random.choice((1, 2, 9)), random.random() < 0.4
    steps: list[Data] = []
    kept: dict[str, list[list[str]]] = {job: [] for job in _JOBS}
    running, at = list(_JOBS), 5.0

    def change(written: list[str], deleted: list[list[str]]) -> None:
        sizes = dict.fromkeys(written, 200_000)
        names = [name for checkpoint in deleted for name in checkpoint]
        tops = [name.rpartition("/")[0] or name for name in names]
        steps.append(
            {"save_series": {"at": at, "by": "a", "sizes": sizes, "delete": list(dict.fromkeys(tops))}}
        )

    for number in range(1, random.randint(4, 9)):
        for job in list(running):
            checkpoints = kept[job]
            new = [name.format(job=job, n=number) for name in layout]
            old = checkpoints[: max(0, len(checkpoints) + 1 - keep)]
            is_killed = deletes_first and number > 2 and len(running) > 1 and random.random() < 0.2
            change([] if is_killed else new, old)
            kept[job] = checkpoints[len(old) :] + ([] if is_killed else [new])
            if is_killed:
                running.remove(job)
            at += random.choice((7, 7, 12, 70))
        if random.random() < 0.3:
            fault = {"at": at - 3, "by": random.choice("bc"), "seconds": random.choice((1, 30))}
            steps.append({random.choice(("crash", "restart")): fault})
    if len(diverged := kept[running[0]]) > 1 and random.random() < 0.6:
        change([], diverged[random.randint(1, len(diverged) - 1) :])
    if random.random() < 0.5:
        steps.append({"join": {"at": at + 5, "by": "c"}})
    return {"peers": peers, "workload": steps, "faults": []}


def _of_job(state: dict[str, bytes], job: str) -> dict[str, bytes]:
    return {name: line for name, line in state.items() if name.startswith(job)}


class SeriesOracle(Oracle):
    def __init__(self, *args) -> None:
        super().__init__(*args)
        self._had_whole: set[tuple[str, str]] = set()  # (reader, job)

    def _checkpoints(self, job: str) -> Iterator[set[str]]:
        """Yield the files of each save of a job. Those of one save have the same first line."""
        for state in self._history.commits:
            files = _of_job(state, job)
            yield from ({name for name in files if files[name] == line} for line in set(files.values()))

    def read(self, machine: Machine) -> Iterator[Finding]:
        shown = state_of(machine.inbox / "models")
        for job in _JOBS:
            if any(files <= shown.keys() for files in self._checkpoints(job)):
                self._had_whole.add((machine.name, job))
            elif (machine.name, job) in self._had_whole:
                yield Finding("the last checkpoint of a series is gone", machine.name, job)

    def judge(self) -> Iterator[Finding]:
        for reader in (reader for reader in self._machines[1:] if reader.peer):
            shown = state_of(reader.inbox / "models")
            for job in _JOBS:
                states = [files for state in self._history.commits if (files := _of_job(state, job))]
                if _of_job(shown, job) != states[-1]:
                    detail = f"{sorted(_of_job(shown, job))} instead of {sorted(states[-1])}"
                    yield Finding("not the trainer's state", reader.name, job, detail)
