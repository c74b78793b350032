"""Random stories of a job on several machines, which knows no framework: all its names are drawn.

`JOB_SEEDS=1..100` runs more of them. Two things must hold, whatever is lost or killed:

- Once the reader has had a whole step, it always has one.
- After `wait --set-aside`, the highest step of each machine is the same, is whole, and is of one attempt.
"""

import os
import shutil
from pathlib import Path
from random import Random
from string import ascii_lowercase

import pytest
import trio

from tests.helpers.mirrors.rank_files import write
from tests.helpers.release_cases import at_release
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import MIRROR, MODELS, Start, on, tree

pytestmark = [pytest.mark.slow, pytest.mark.linux]
FIRST, _, LAST = os.environ.get("JOB_SEEDS", "1..2").partition("..")
SEEDS = range(int(FIRST), int(LAST or FIRST) + 1)
_LOSSES = 2


class Job:
    """The program, and what it has saved."""

    def __init__(self, random: Random, ranks: int) -> None:
        self._random = random

        def word() -> str:
            return "".join(random.choices(ascii_lowercase[6:], k=7))

        self._folder = random.choice(["checkpoint_{}", word() + "-{}", f"{word()}-7/{word()}{{}}"])
        self._own = [
            random.choice([word() + "_{}", word() + "{}/" + word()]) for _ in range(random.randint(1, 2))
        ]
        self._of_first = [word() for _ in range(random.randint(0, 2))]
        self._all_delete = random.random() < 0.5
        self._deletes_first = random.random() < 0.3
        self._ranks = ranks
        self.attempt = 0

    def _share(self, rank: int) -> list[str]:
        return [name.format(rank) for name in self._own] + self._of_first * (rank == 0)

    def _path(self, machine: Machine, step: int) -> Path:
        return machine.work / "models" / self._folder.format(step)

    async def save(self, step: int, machines: list[Machine], *, is_killed: bool = False) -> None:
        async def save_rank(rank: int, machine: Machine) -> None:
            share = self._share(rank)
            done = self._random.randint(0, len(share)) if is_killed else len(share)
            earlier = self.steps(machine) if rank == 0 or self._all_delete else []
            if self._deletes_first:
                self._delete(machine, earlier)
            self._path(machine, step).mkdir(parents=True, exist_ok=True)
            for name in share[:done]:
                await trio.sleep(self._random.uniform(0.1, 1.0))
                write(
                    machine, f"{self._folder.format(step)}/{name}", f"{self.attempt} {step} {name}".encode()
                )
            if done == len(share):
                self._delete(machine, earlier)

        async with trio.open_nursery() as ranks:
            for rank, machine in enumerate(machines):
                ranks.start_soon(save_rank, rank, machine)

    def _delete(self, machine: Machine, steps: list[int]) -> None:
        for step in steps:
            shutil.rmtree(self._path(machine, step), ignore_errors=True)

    def steps(self, machine: Machine) -> list[int]:
        return [step for step in range(1, 30) if self._path(machine, step).exists()]

    def is_whole(self, machine: Machine, step: int) -> bool:
        paths = [
            self._path(machine, step) / name for rank in range(self._ranks) for name in self._share(rank)
        ]
        return all(map(Path.exists, paths)) and len({path.read_text().split()[0] for path in paths}) == 1


@pytest.mark.parametrize("seed", [*at_release(*SEEDS[:-1]), SEEDS[-1]])
def test_job_always_has_a_step_to_resume_from(tmp_path, seed):
    random = Random(seed)
    ranks = random.randint(2, 3)
    job = Job(random, ranks)

    async def watch(reader: Machine) -> None:
        while True:
            assert any(job.is_whole(reader, step) for step in job.steps(reader)), tree(reader)
            await trio.sleep(0.5)

    async def resume(machines: list[Machine]) -> int:
        async with trio.open_nursery() as waits:
            for machine in machines:
                waits.start_soon(
                    lambda peer: peer.wait_for_all("models", timeout=200, set_aside=True), machine.peer
                )
        [step] = {job.steps(machine)[-1] for machine in machines}
        assert all(job.is_whole(machine, step) for machine in machines)
        job.attempt += 1
        return step

    @on(reader={"deliver": [MODELS]}, **{f"trainer-{at}": MIRROR for at in range(ranks + _LOSSES)})
    async def story(start: Start, reader: Machine, *trainers: Machine) -> None:
        machines, spares = list(trainers[:ranks]), trainers[ranks:]
        for spare in spares:
            await spare.stop(cleanly=True)
        await job.save(step := 1, machines)
        await trio.sleep(30)
        async with trio.open_nursery() as watching:
            watching.start_soon(watch, reader)
            for spare in spares:
                for _ in range(random.randint(0, 2)):
                    await job.save(step := step + 1, machines)
                    await trio.sleep(random.uniform(6, 15))
                await job.save(step + 1, machines, is_killed=random.random() < 0.7)
                await trio.sleep(random.choice([0, 0.5, 2, 70]))
                await machines[lost := random.randrange(ranks)].stop()
                machines[lost] = spare
                await start(spare)
                finished, step = step, await resume(machines)
                assert step >= finished - 1
            await job.save(step + 1, machines)
            await trio.sleep(30)
            assert job.steps(reader)[-1] == step + 1 and job.is_whole(reader, step + 1)
            watching.cancel_scope.cancel()

    story(tmp_path)
