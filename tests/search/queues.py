"""Stories of a queue, and their oracle: each trainer takes each item once, and nothing stays."""

from collections import Counter
from collections.abc import Iterator
from random import Random

from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.history import Finding
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.queues import TRAINER, WORKER, paths, put, take
from tests.search.oracle import Oracle
from tests.search.replacements import ReplacementSteps


def draw_queue(seed: int) -> Data:
    random = Random(seed)
    trainers = random.choice(("t", "te"))
    shared = {"bucket": {"interval_seconds": 5, "prune": True}} if random.random() < 0.3 else {}
    peers = [{"name": name} | TRAINER | shared for name in trainers]
    peers += [{"name": name} | WORKER for name in "vw"]
    steps, at = [], 15.0
    for _ in range(random.randint(10, 40)):
        steps.append({"send": {"at": at, "by": random.choice("vw"), "count": random.choice((1, 1, 5, 70))}})
        if random.random() < 0.6:
            consume = {"by": random.choice(trainers), "every": random.choice((1, 1, 2))}
            steps.append({"consume": consume | {"at": at + random.choice((0.1, 0.5, 2))}})
        if random.random() < 0.25:
            by = random.choice(f"vw{trainers}")
            word = random.choice(("crash", "crash", "restart", "lose_index", "lose_data"))
            if word != "lose_data" or by in "vw":
                when = {"at": at + random.choice((0.01, 0.1, 0.3, 1)), "seconds": random.choice((1, 15))}
                steps.append({word: when | {"by": by}})
        at += random.choice((0.1, 0.25, 1, 3))
    if trainers == "t" and random.random() < 0.5:  # Its last receipts have left by then.
        steps.append({random.choice(("replace", "lose_data")): {"at": at + 60, "by": "t", "seconds": 5}})
    return {"peers": peers, "workload": steps, "faults": []}


class QueueSteps(ReplacementSteps):
    async def send(self, machine: Machine, keys: Data) -> None:
        """Write items. The first names are used again once they are free."""
        sent = self._history.sent
        for _ in range(keys["count"]):
            sent.append(str(len(sent)))
            free = {"r0", "r1", "r2"}.difference(paths(machine))
            put(machine, min(free, default=f"step/{sent[-1]}"), sent[-1])

    async def consume(self, machine: Machine, keys: Data) -> None:
        if some := paths(machine)[:: keys["every"]]:
            self._history.consumed[machine.name] += take(machine, *some)


class QueueOracle(Oracle):
    def read(self, machine: Machine) -> Iterator[Finding]:
        for item, times in Counter(self._history.consumed[machine.name]).items():
            if times > 1:
                yield Finding("an item was taken twice", machine.name, item)

    def judge(self) -> Iterator[Finding]:
        for machine in self.living:
            if machine.name in "te":
                self._history.consumed[machine.name] += take(machine)
                yield from self.read(machine)
                if missing := set(self._history.sent).difference(self._history.consumed[machine.name]):
                    yield Finding("an item never arrived", machine.name, min(missing), str(sorted(missing)))
            if left := paths(machine) or [artifact.name for artifact in machine.peer.artifacts()]:
                yield Finding("an item has not ended", machine.name, left[0])
