"""Stories of a queue. `queue_steps.py` has their words, and `queue_oracle.py` the promises.

Each story has two workers that send files, and peers that are killed or lose their data. Some also have
lines, folders, wrong clocks, damage, full disks, or an inbox that joins late. Exactly-once stays possible:

- No program deletes or overwrites a file in an outbox, so a damaged batch is never the only copy.
- A worker rotates its lines only if it keeps its ledger and its batches, which alone have their former name.
- A trainer is lost only at rest, and not once it has had to skip lines that a worker sent again.
"""

from random import Random

from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.queues import TRAINER, WORKER
from tests.search.queue_programs import TAKING
from tests.search.queue_steps import BATCH_DAMAGE, JOINING, LEDGER_DAMAGE

QUEUE_SITUATIONS = (
    "peer killed",
    "data folder lost",
    "index lost",
    "machine replaced",
    "clock stepped",
    "batch damaged on a worker",
    "batch damaged on a trainer",
    "ledger damaged",
    "disk ran short",
    "lines held open",
    "half a line written",
    "lines rotated",
    "folder sent while the peer was down",
    *(f"folder taken by {how}" for how in TAKING),
    "inbox joined late",
)
_WORKERS = "vw"
_START = 15.0  # All peers know each other by then.
_CLOCK_ERRORS = (-270, -270, -3, 0, 40, 270, 270)  # at most nine minutes apart
_FLOOR = 2 * 2**20  # at the scale of `SmallDisks`
_ARRIVING = 5 + 3  # the settle time, and seconds for the transfer
_FORGETTING = ("lose_data", "damage_ledger")
_STOPPING = ("crash", "restart", "lose_index", "replace", *_FORGETTING)


class _Drawing:
    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._choice = self._random.choice
        self._trainers = self._choice(("t", "te"))
        self._bucket = {"bucket": {"interval_seconds": 5, "prune": True}} if self._chance(0.3) else {}
        self._steps: list[tuple[str, Data]] = []
        self._begin = self._end = _START  # of the part with faults

    def story(self) -> Data:
        has_lines, has_folders, has_full_disks = self._chance(0.5), self._chance(0.5), self._chance(0.35)
        if has_lines and self._chance(0.4):
            self._expect_open_lines()
        if has_full_disks and self._chance(0.4):
            self._expect_files_from_full_disk()
        self._add_files_and_kills()
        if self._chance(0.45):
            self._add_damage()
        if has_lines:
            self._add_lines()
        if has_folders:
            self._add_folders()
        if has_full_disks:
            self._add_full_disks()
        resends_lines = any(self._has(_FORGETTING, by) and self._has(("send_lines",), by) for by in _WORKERS)
        if self._trainers == "t" and self._chance(0.55):
            self._add_late_inbox()
        elif self._trainers == "t" and not resends_lines:  # Its last receipts have left by then.
            self._add(self._choice(("replace", "lose_data")), self._end + 60, "t", seconds=5)
        peers = [{"name": name} | TRAINER | self._bucket for name in self._trainers]
        peers += [{"name": name} | WORKER for name in _WORKERS]
        if self._chance(0.5):
            self._add_clocks(peers)
        steps = sorted(self._steps, key=lambda step: step[1]["at"])
        return {"peers": peers, "workload": [{word: keys} for word, keys in steps], "faults": []}

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _moment(self) -> float:
        return self._random.uniform(self._begin, self._end)

    def _add(self, word: str, at: float, by: str, **keys: object) -> None:
        self._steps.append((word, {"at": round(at, 2), "by": by} | keys))

    def _has(self, words: tuple[str, ...], by: str) -> bool:
        return any(word in words and keys["by"] == by for word, keys in self._steps)

    def _consume(self, at: float, by: str) -> None:
        self._add("consume", at, by, every=self._choice((1, 1, 2)), how=self._choice(TAKING))

    # --- deadlines, before the first fault --------------------------------------------------------

    def _expect(self, of: str, seconds: float) -> None:
        for trainer in self._trainers:
            self._add("expect", self._begin + 0.1, trainer, of=of, seconds=seconds)
        self._begin += seconds + 0.5

    def _expect_open_lines(self) -> None:
        worker = self._choice(_WORKERS)
        for _ in range(2):
            self._add(
                "send_lines", self._begin, worker, name="a.jsonl", count=3, hold=True, half=self._chance(0.5)
            )
            self._expect("lines of an open file", _ARRIVING)

    def _expect_files_from_full_disk(self) -> None:
        worker, noticing = self._choice(_WORKERS), self._choice((1, 31))  # A peer polls its disk every 30 s.
        free = self._choice((_FLOOR // 16, _FLOOR // 2))
        self._add("fill_disk", self._begin, worker, free=free, seconds=noticing + 2 * _ARRIVING)
        self._begin += noticing
        self._add("send", self._begin, worker, count=5)
        self._expect("files from a full disk", 2 * _ARRIVING)

    # --- items ------------------------------------------------------------------------------------

    def _add_files_and_kills(self) -> None:
        at = self._begin
        for _ in range(self._random.randint(8, 20)):
            count = 70 if self._chance(0.07) else self._choice((1, 1, 5))
            self._add("send", at, self._choice(_WORKERS), count=count)
            if self._chance(0.6):
                self._consume(at + self._choice((0.1, 0.5, 2)), self._choice(self._trainers))
            if self._chance(0.2):
                by = self._choice(_WORKERS + self._trainers)
                word = self._choice(("crash", "crash", "restart", "lose_index", "lose_data"))
                if word != "lose_data" or by in _WORKERS:
                    self._add(word, at + self._choice((0.01, 0.1, 0.3, 1)), by, seconds=self._choice((1, 15)))
            at += self._choice((0.1, 0.25, 1, 3))
        self._end = at

    def _add_lines(self) -> None:
        for worker in self._choice(("v", "w", "vw")):
            may_rotate = not self._has((*_FORGETTING, "lose_index", "damage_batch"), worker)
            holding = self._choice((0, 0.7, 1))
            for _ in range(self._random.randint(3, 10)):
                at, name = self._moment(), self._choice(("a.jsonl", "a.jsonl", "b.jsonl"))
                how = {"hold": self._chance(holding), "half": self._chance(0.3)}
                self._add("send_lines", at, worker, name=name, count=self._choice((1, 3, 20)), **how)
                if may_rotate and self._chance(0.2):
                    self._add("rotate_lines", at + self._choice((0.01, 1, 6)), worker, name=name)
                if self._chance(0.5):
                    self._consume(at + self._choice((1, 6)), self._choice(self._trainers))

    def _add_folders(self) -> None:
        counts = [self._choice((1, 3, 3)) for _ in range(self._random.randint(2, 6))]
        if self._chance(0.25):
            counts.append(300)
        for count in counts:
            at, how = self._moment(), {"nested": self._chance(0.5), "inside": self._chance(0.5)}
            self._add("send_folder", at, self._choice(_WORKERS), count=count, **how)
            self._consume(at + self._choice((0.5, 2, 7)), self._choice(self._trainers))

    # --- faults -----------------------------------------------------------------------------------

    def _add_damage(self) -> None:
        for _ in range(self._random.randint(1, 3)):
            at, worker, trainer = self._moment(), self._choice(_WORKERS), self._choice(self._trainers)
            how = {"which": self._random.randrange(8), "how": self._choice(BATCH_DAMAGE)}
            match self._choice(("worker", "unsent", "trainer", "unplaced", "ledger")):
                case "worker":
                    self._add("damage_batch", at, worker, **how)
                case "unsent":  # While the trainer is away, the worker has the only batch.
                    self._add("crash", at, trainer, seconds=10)
                    self._add("send", at + 0.5, worker, count=5)
                    self._add("damage_batch", at + 8, worker, **how)
                case "trainer":
                    self._add("damage_batch", at, trainer, **how)
                case "unplaced":  # Later lines wait in their batch until the earlier ones are taken.
                    for delay in (0, 6):
                        self._add("send_lines", at + delay, worker, name="c.jsonl", count=3)
                    self._add("damage_batch", at + 12, trainer, **how | {"which": -1})
                case "ledger":
                    how = {"ledger": self._choice(LEDGER_DAMAGE), "seconds": self._choice((1, 15))}
                    self._add("damage_ledger", at, worker, **how)

    def _add_full_disks(self) -> None:
        for name in self._random.sample(_WORKERS + self._trainers, self._choice((1, 2))):
            at = self._moment()
            free = self._choice((0, _FLOOR // 16, _FLOOR // 2, _FLOOR + 200_000))
            self._add("fill_disk", at, name, free=free, seconds=self._choice((12, 35)))
            self._add("send", at + 3, self._choice(_WORKERS), count=10, size=50_000)

    def _add_late_inbox(self) -> None:
        self._trainers += "e"
        joined_at = self._moment()
        self._add("join", joined_at, "e")
        for delay in (-0.4, 0.1, 0.5, 1, 2):  # The first inbox is in use meanwhile.
            self._add("consume", joined_at + delay, "t", every=3)
        self._consume(joined_at + self._choice((2, 10)), "e")
        at = joined_at + JOINING + 1
        if self._chance(0.5):
            self._add("crash", at + self._choice((0, 1)), "e", seconds=self._choice((1, 15)))
        for worker in _WORKERS:
            self._add("send", at, worker, count=5)
            self._add("send_lines", at, worker, name="a.jsonl", count=3)
            self._add("send_folder", at, worker, count=3)
        for delay in (2, 8):
            self._consume(at + delay, "t")

    def _add_clocks(self, peers: list[Data]) -> None:
        for peer in peers:
            peer["clock"] = self._choice(_CLOCK_ERRORS)
        for word, keys in self._steps:
            if word in _STOPPING and self._chance(0.5):
                keys["clock"] = self._choice(_CLOCK_ERRORS)


def draw_queue(seed: int) -> Data:
    return _Drawing(seed).story()
