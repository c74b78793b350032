"""Draw the README's cluster: a trainer mirrors checkpoints, and players with databases come and go."""

from random import Random

from ringgossip.simulation.explore.drawing import MODEL, Data
from tests.helpers.virtual.databases import READERS
from tests.helpers.virtual.programs import ACCIDENTS, ROTATIONS, WAYS

TRAINER = {"command": "start", "share": [{"kind": "models", "mirror": True}], "deliver": [{"kind": "games"}]}
PLAYER = {"command": "join", "share": [{"kind": "games"}], "deliver": [{"kind": "models"}]}
DATABASE = {"kind": "games", "name": "one.db"}
LINES = {"kind": "games", "name": "two.jsonl"}
_SIZES = (
    200_000,
    1_400_000,
    1_400_000,
)  # The first gets a spare; the others also deltas and updates in place.
_PRAGMAS = ("wal_autocheckpoint=0", "wal_autocheckpoint=4", "journal_size_limit=0", "auto_vacuum=FULL")
_TIGHT, _SHORT = 12_000_000, 300_000  # free bytes: above `stop_percent`, and below `floor_bytes`
_END = 40  # seconds of play


class _Fleet:
    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._choice = self._random.choice
        self._steps: list[Data] = []
        self._writers: dict[str, Data] = {}  # how each player records its games

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _step(self, word: str, at: float, by: str, **keys: object) -> None:
        self._steps.append({word: {"at": round(at, 2), "by": by} | keys})

    def _player(self) -> str:
        return self._choice(list(self._writers)[:2])

    def _add_player(self, name: str, start: float) -> None:
        behaviour = DATABASE | {"games": 2, "size": self._choice(_SIZES)}
        behaviour |= {"wal": name == "b" or self._chance(0.5), "connected": self._chance(0.6)}
        if self._chance(0.4):
            behaviour["pragma"] = self._choice(_PRAGMAS)
        self._writers[name] = {key: value for key, value in behaviour.items() if value}
        every = self._choice((4, 7))
        self._step("play", start, name, **self._writers[name], every=every, until=_END + every)

    def _train(self) -> None:
        behaviour = {"how": self._choice(WAYS), "size": self._choice((0, 150_000))}
        last = self._random.uniform(28, _END)
        if self._chance(0.3):
            for at in (2, 14):
                self._step("save", at, "a", kind="models", name=MODEL, **behaviour)
            behaviour["how"] = self._choice(("at once", "and died", "until Ctrl-C"))
            self._step("save", last, "a", kind="models", name=MODEL, **behaviour)
            return
        behaviour |= {"rotate": self._choice((1, 2)), "folder": self._chance(0.5)}
        self._step("train", 2, "a", **behaviour, saves=3, every=8)
        if self._chance(0.4):
            behaviour["how"] = self._choice(("and died", "until Ctrl-C"))
            self._step("train", last, "a", **behaviour, delete_first=self._chance(0.6))

    # --- episodes ---------------------------------------------------------------------------------

    def _player_comes(self, at: float) -> None:
        name = "abcd"[len(self._writers) + 1]
        self._step("join", at, name)
        self._add_player(name, at + 1)

    def _player_goes(self, at: float) -> None:
        stops = ("give_back", {"only_stop": True, "cleanly": True})
        word, keys = self._choice((stops, stops, ("give_back", {}), ("terminate", {}), ("replace", {})))
        self._step(word, at, self._player(), **keys)

    def _data_folder_is_lost(self, at: float) -> None:
        self._step("lose_data", at, self._player())

    def _peer_restarts(self, at: float) -> None:
        name = self._choice(("a", self._player()))
        if self._chance(0.5):
            self._step("slow_disk", at - 5, name, seconds=5, sync=2)
        self._step(self._choice(("crash", "crash", "restart")), at, name, seconds=self._choice((1, 8)))

    def _token_is_renewed(self, at: float) -> None:
        self._step("renew_token", at, self._player(), while_stopped=self._chance(0.5))

    def _disk_fills(self, at: float) -> None:
        name = self._choice(("a", self._player(), self._player()))
        self._step("fill_disk", at, name, free=self._choice((_TIGHT, _SHORT)), seconds=65)

    def _trainer_reads(self, at: float) -> None:
        how, seconds = self._choice(list(READERS)), self._choice((0, 3, 15))
        self._step("read", at, "a", how=how, seconds=seconds, times=self._choice((1, 3)))

    def _player_reads(self, at: float) -> None:
        self._step("read", at, "b", how="in one transaction", seconds=15, own=True)

    def _games_are_deleted(self, at: float) -> None:
        name = self._player()
        then = self._choice(({}, {"then": "VACUUM"}, {"then": "PRAGMA wal_checkpoint(PASSIVE)"}))
        self._step("save", at, name, **self._writers[name], delete_games=3, **then)

    def _window_rolls(self, at: float) -> None:
        for step in range(self._choice((1, 5))):
            self._step("save", at + 2 * step, "b", **self._writers["b"] | {"games": 2, "delete_games": 2})
        if self._chance(0.3):
            self._step("crash", at - 10, "a", seconds=25)
        elif self._chance(0.4):
            self._step("read", at - 1, "a", how="adding a column", times=3)

    def _clean_up_fills_a_disk(self, at: float) -> None:
        """This comes after the last game, so that the count falls."""
        then = self._choice(({}, {"then": "VACUUM"}))
        self._step("save", _END + 10, "b", **self._writers["b"], delete_games=5, **then)
        name = self._choice(("a", "a", self._player()))
        self._step("fill_disk", _END + 25, name, free=self._choice((_TIGHT, _SHORT)), seconds=65)
        if self._chance(0.6):
            word = "crash" if name == "a" else self._choice(("crash", "give_back"))
            self._step("slow_disk", _END + 25, name, seconds=15, sync=1)
            self._step(word, _END + 25 + at / 2, name, seconds=1)

    def _database_is_set_aside(self, at: float) -> None:
        name = self._player()
        for when in self._choice(((at,), (_END + 12,), (at, _END + 12))):
            self._step("rename", when, name, **DATABASE, to=f"until-{when:.0f}-{DATABASE['name']}")

    def _lines_are_rotated(self, at: float) -> None:
        name, how = self._player(), self._choice(ROTATIONS)
        for _ in range(self._choice((1, 2, 4))):
            self._step("save", at, name, **LINES, games=2)
            at += self._choice((0.1, 1, 6))
            self._step("rotate", at, name, **LINES, games=1, how=how)
            at += self._choice((0.1, 3))
        if self._chance(0.5):
            self._step("save", at, name, **LINES, games=2)

    def _writer_dies(self, at: float) -> None:
        name = self._player()
        self._step("save", at, name, **self._writers[name], how="and died")

    # --- endings ----------------------------------------------------------------------------------

    def _last_holder_stops(self) -> None:
        """Leave the trainer with the last copy of all games, and stop it soon after a new player has come."""
        for name in self._writers:
            self._step("terminate", _END + 20, name)
        self._step("join", _END + 22, name := "abcde"[len(self._writers) + 1])
        self._writers[name] = {}
        # Once no node knows its predecessor, a torn save looks like a finished one.
        ways = {keys.get("how") for step in self._steps for keys in step.values() if keys["by"] == "a"}
        if ways.isdisjoint(ACCIDENTS) and self._chance(0.6):
            self._step("lose_index", _END + 21, "a", seconds=0)
        self._step("give_back", _END + self._choice((22, 23, 26)), "a", only_stop=True, cleanly=True)

    def _gone_players_are_retired(self) -> None:
        at = _END + self._choice((100, 140))  # The readers have finished by then.
        for when in (_END + 15, at - 15):
            self._step("terminate", when, self._player())
        self._step("retire_gone", at, "a", seconds=self._choice((20, 60)))
        self._step("gc", at + 2, "all", force=True)

    def _shards_are_saved(self, at: float) -> None:
        last = self._choice(("at once", "and died"))
        for when, how in ((at - 10, "at once"), (at, self._choice(("at once", "and died"))), (at + 8, last)):
            size = self._choice((100, 150_000))
            self._step("save_shards", when, "a", how=how, size=size)
            self._step("save_state", when, "a", size=size)

    def _checkpoints_are_tagged(self, at: float) -> None:
        for step in self._steps:
            if "train" in step:
                step["train"]["tag"] = True

    def story(self) -> Data:
        for name in self._choice(("b", "bc", "bc")):
            self._add_player(name, self._random.uniform(1, 3))
        self._train()
        for episode, probability in (
            (self._player_goes, 0.4),
            (self._data_folder_is_lost, 0.2),
            (self._peer_restarts, 0.5),
            (self._token_is_renewed, 0.2),
            (self._disk_fills, 0.4),
            (self._trainer_reads, 0.6),
            (self._player_reads, 0.2),
            (self._games_are_deleted, 0.3),
            (self._writer_dies, 0.2),
            (self._player_comes, 0.3),
            (self._database_is_set_aside, 0.15),
            (self._clean_up_fills_a_disk, 0.25),
            (self._shards_are_saved, 0.35),
            (self._checkpoints_are_tagged, 0.35),
        ):
            if self._chance(probability):
                episode(self._random.uniform(12, _END - 5))
        if self._chance(0.3):
            self._choice((self._last_holder_stops, self._gone_players_are_retired))()
        if self._chance(0.3):
            self._window_rolls(self._random.uniform(12, _END - 5))
        if self._chance(0.25):
            self._step("move_out", _END + 14, "b", **self._writers["b"], delete=self._chance(0.5))
        if self._chance(0.4):
            self._lines_are_rotated(self._random.uniform(5, _END - 10))
        peers = [{"name": "a"} | TRAINER, *({"name": name} | PLAYER for name in self._writers)]
        self._steps.sort(key=lambda step: [keys["at"] for keys in step.values()])
        return {"peers": peers, "workload": self._steps, "faults": []}


def draw_fleet(seed: int) -> Data:
    return _Fleet(seed).story()
