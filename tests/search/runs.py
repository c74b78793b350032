"""Draw the story of one training run: two trainers take turns in mirrored folders, and a player reads."""

from random import Random

from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.programs import CHECKPOINT, SERIES, WAYS
from tests.search.fleets import DATABASE


def with_commands(peers: list[Data]) -> list[Data]:
    """Let the first peer run `start --may all`, and the others `join`."""
    first, *others = peers
    return [first | {"command": "start", "may": "all"}, *(peer | {"command": "join"} for peer in others)]


def _peers(random: Random, has_defaults: bool) -> list[Data]:
    share: Data = {"kind": "models", "mirror": True}
    trainer: Data = {"share": [share], "deliver": [{"kind": "models", "folder": "work"}]}
    player: Data = {"share": [], "deliver": [{"kind": "models"}]}
    if has_defaults:
        player["share"] = [{"kind": "games"}]
    else:
        share |= {"folders": [SERIES], "complete": CHECKPOINT[-1], "settle_seconds": 1}
        slow, direction = random.choice(((trainer, "send"), (player, "receive")))
        slow["bandwidth"] = {f"{direction}_bytes_per_second": 20_000}
        if random.random() < 0.3:
            player["bucket"] = {"interval_seconds": 5, "prune": True}
    peers = [{"name": "a"} | trainer, {"name": "b"} | trainer, {"name": "c"} | player]
    return with_commands(peers) if has_defaults else peers


def draw_run(seed: int, *, has_defaults: bool) -> Data:
    random, workload, now = Random(seed), list[Data](), 4.0
    choice, trainer, spare = random.choice, "a", "b"
    behaviour = {"how": choice(WAYS), "rotate": choice((1, 2, 2)), "folder": choice((True, True, False))}
    behaviour |= {"best": choice((True, False))} | ({} if has_defaults else {"size": 100_000})

    def step(word: str, by: str, seconds: float, keys: Data | None = None) -> None:
        nonlocal now
        workload.append({word: {"at": round(now, 2), "by": by} | (keys or {})})
        now += seconds

    def train(**keys: object) -> None:
        saves, every = choice((2, 3, 5)), choice((3, 7))
        step("train", trainer, 0, behaviour | {"saves": saves, "every": every} | keys)
        if random.random() < 0.3:
            keys = {"at": round(now + random.random() * saves * every, 2), "seconds": choice((1, 8))}
            step(choice(("crash", "restart")), choice("abc"), 0, keys)
        step("wait_all", "c", saves * every + choice((0, 8)), {"at": round(now + saves * every, 2)})

    if has_defaults:
        step("play", "c", 0, DATABASE | {"games": 2, "wal": True, "every": 15, "until": 50})
    train()
    for episode in random.sample(("fail over", "fail over", "clear", "begin again", "evaluate", "die"), 3):
        if episode == "fail over":
            step(choice(("replace", "crash", "drain")), trainer, 1, {"seconds": choice((8, 20))})
            trainer, spare = spare, trainer
            step("wait_all", trainer, choice((1, 8)))
        elif episode == "die":
            step("train", trainer, 8, behaviour | {"saves": 1, "how": "and died"})
        elif episode == "evaluate":
            step("evaluate", choice((trainer, "all")), choice((1, 8)))
        elif episode == "clear":
            step("clear", trainer, choice((1, 12)))
        if episode == "begin again" or random.random() < 0.7:
            train(**{"first": 1} if episode == "begin again" else {})
    if trainer == "b" and random.random() < 0.6:
        step("crash", "a", 2, {"seconds": 70})
        step("train", trainer, 55, behaviour | {"saves": 3, "every": 7})
        step("expire", trainer, 0)
    return {"peers": _peers(random, has_defaults), "workload": workload, "faults": []}
