"""Draw a story for real peers: one of the simulator's stories, with programs and departures added.

Of ten seeds, four are the README's cluster (`fleets.py`), and two are training runs (`runs.py`).
Those four and two others run `start` and `join`, with default settings. In one, a trainer commits
(`commits.py`), or two jobs share a mirror (`series.py`). In every other ten, the kind `files` has a name of
the user's. Every seventh seed has network volumes.

Every eleventh of a hunt has imported hosts (`hosts.py`). Of the others there, five in 23 have replaced hosts,
rotated files, lost keepers or a busy disk (`replacements.py`), and two have a queue (`queues.py`).
"""

import json
import re
from collections.abc import Iterator
from fnmatch import fnmatch
from itertools import count
from random import Random

from ringgossip.simulation.explore import drawing as simulator
from ringgossip.simulation.explore.drawing import LOG, MODEL, POINTER, SERIES, Data
from tests.helpers.virtual.programs import CHECKPOINT, REPORT, SIDECAR, WAYS
from tests.search.commits import draw_commits
from tests.search.fleets import draw_fleet
from tests.search.hosts import draw_hosts
from tests.search.queues import draw_queue
from tests.search.replacements import draw_busy_disk, draw_keepers, draw_replacements, draw_rotations
from tests.search.runs import draw_run, with_commands
from tests.search.series import draw_series
from tests.search.steps import Steps

_SETTINGS = ("name", "want", "retention", "keep", "ephemeral", "zone", "deliver", "collect", "bucket")
_SIMULATED = ("peer", "peers", "group", "size", "chunk_size", "age", "same_as", "machine", "leftovers", "to")
# What happens here in place of a fault that needs the simulator. Its other such faults are left out.
_INSTEAD = {"partition": "restart", "pause": "restart", "enroll": "restart"}
_MAX_MACHINES = 4
_FIRST_HUNTED = 1_000_000  # Lower seeds keep their stories, whose wrong groupings are counted.
_NEXT_CANDIDATE = 1_000_003  # added to a seed whose story has more machines
_BY_REMAINDER = {  # of 23
    1: draw_replacements,
    4: draw_queue,
    7: draw_keepers,
    9: draw_rotations,
    12: draw_replacements,
    15: draw_queue,
    18: draw_busy_disk,
}

Step = tuple[str, Data]


class _Drawing:
    def __init__(self, seed: int) -> None:
        # This search has programs of its own (`runs.py`), and cannot play the simulator's.
        candidates = (simulator.draw(base, with_programs=False) for base in count(seed, _NEXT_CANDIDATE))
        self._base = next(story for story in candidates if len(story["peers"]) <= _MAX_MACHINES)
        self._random = Random(seed)
        self._has_defaults = seed % 2 == 0
        self._has_folders, self._has_jsonl, self._has_wal, self._rotates = (
            self._chance(0.4) for _ in range(4)
        )
        self._has_sidecars, self._has_report, self._dies = (self._chance(0.3) for _ in range(3))
        self._ways = self._random.sample(WAYS, self._random.choice((1, 2, 3)))
        self._is_mirror = self._has_defaults or self._chance(0.5)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _translate(self, word: str, drawn: Data) -> Iterator[Step]:
        who = drawn.get("by") or drawn.get("peer") or drawn.get("peers") or drawn.get("group", ["all"])[0]
        keys = {key: value for key, value in drawn.items() if key not in _SIMULATED} | {"by": who}
        word = _INSTEAD.get(word, word)
        if keys.get("name") == POINTER and word in ("publish", "offload", "rollback"):
            return  # Only `share:` ties a pointer to its target.
        if keys.get("name") == POINTER and "kind" in keys:
            keys["kind"] = "models"  # It is in the folder of its targets.
        if word == "rename" and self._has_defaults and self._has_folders and fnmatch(keys["name"], SERIES):
            return  # Under another name, only `folders:` keeps a checkpoint whole.
        if self._has_jsonl and keys.get("name") == "one.db":
            keys["name"] = "one.jsonl"
        if "backup" in keys:
            yield "back_up", {"at": keys.pop("backup"), "by": who}
            word = "restore"
        if keys.pop("notice", None) or keys.pop("destroy", None):
            word = "give_back"
        if word in ("save", "publish") and not keys.get("unchanged"):
            every, until = keys.pop("every", 1), keys.pop("until", keys["at"])
            for number in range(round((until - keys["at"]) / every) + 1):
                name = keys["name"].replace("{n}", str(number + 1))
                save = self._save(keys | {"at": keys["at"] + number * every, "name": name})
                yield "save" if self._has_defaults else word, save
        elif hasattr(Steps, word) and not (word == "change" and self._has_defaults):
            yield word, keys

    def _save(self, keys: Data) -> Data:
        """Add how the program writes this file."""
        name, is_numbered = keys["name"], fnmatch(keys["name"], SERIES)
        if name == POINTER or name.endswith(".db"):
            return keys | ({"wal": True} if self._has_wal and name != POINTER else {})
        dies = keys["kind"] == "models" and self._dies and self._chance(0.2)
        if is_numbered and self._has_folders and self._has_defaults:
            dies = False  # Without `complete:` that needs an earlier checkpoint, which a training run has.
        behaviour = {
            "how": "and died" if dies else self._random.choice(self._ways),
            "folder": is_numbered and self._has_folders,
            "rotate": is_numbered and self._rotates and 2,
            "sidecar": name == MODEL and self._has_sidecars,
        }
        if name == LOG and self._has_report and self._chance(0.5):
            keys = {key: keys[key] for key in ("at", "by", "kind")} | {"name": REPORT}
        return keys | {key: value for key, value in behaviour.items() if value}

    def _peer(self, drawn: Data, saves: list[Data], is_author: bool) -> Data:
        kinds = sorted({keys["kind"] for keys in saves})
        entries = [{"kind": kind} for kind in kinds]
        if self._has_defaults:
            delivers = self._chance(0.3 if is_author else 0.8)
            shares = [entry | ({"mirror": True} if entry["kind"] == "models" else {}) for entry in entries]
            return {"name": drawn["name"], "share": shares * is_author, "deliver": entries * delivers}
        peer = {key: drawn[key] for key in _SETTINGS if key in drawn} | {"copies": self._base["copies"]}
        if "share" in drawn:
            peer["share"] = [entry for entry in entries if entry["kind"] != "models"]
            if "models" in kinds:
                folders = {"folders": True, "complete": CHECKPOINT[-1]} if self._has_folders else {}
                peer["share"] += [
                    {"kind": "models", "match": f"*{MODEL}"}
                    | ({"sidecars": [SIDECAR]} if self._has_sidecars else {}),
                    {"kind": "models", "match": f"*{SERIES}", "mirror": self._is_mirror} | folders,
                    *(entry | {"kind": "models"} for entry in drawn["share"] if "after" in entry),
                ]
        if not is_author and "deliver" not in peer and self._chance(0.5):
            peer["deliver"] = entries
        if not is_author and "games" in kinds and self._chance(0.2):
            peer |= {"collect": True, "want": kinds}
        return peer

    def _episodes(self, saves: list[Data], names: list[str]) -> Iterator[Step]:
        """Yield sequences of steps that would rarely meet by chance."""
        choice, end = self._random.choice, max(keys["at"] for keys in saves)
        if self._chance(0.3):
            save = choice([keys for keys in saves if keys["name"] != POINTER])
            file = {key: save[key] for key in ("by", "kind", "name")}
            yield "offload", file | {"at": save["at"] + 1}
            yield "publish", save | {"at": save["at"] + choice((2, 10))}
        if self._chance(0.3):
            save, at = choice(saves), end + choice((-5, 10, 10))
            yield "back_up", {"at": save["at"] + choice((1, 8)), "by": save["by"]}
            if self._chance(0.6):
                yield "drain", {"at": at - 2, "by": save["by"], "seconds": 8}
            yield "restore", {"at": at, "by": save["by"], "keep_files": self._chance(0.2)}
        if numbered := [keys for keys in saves if fnmatch(keys["name"], SERIES)]:
            last = numbered[-1]
            if self._has_folders and self._chance(0.5):
                yield "evaluate", {"at": last["at"] + choice((1, 10)), "by": choice((last["by"], "all"))}
            if (others := sorted({keys["by"] for keys in saves} - {last["by"]})) and self._chance(0.4):
                yield "copy_run", {"at": last["at"] + 8, "by": choice(others), "origin": last["by"]}
        if self._chance(0.5):
            at = end + choice((0.1, 3, 15))
            if self._chance(0.3):
                yield "bucket_outage", {"at": end - 5, "by": "all", "seconds": 40}
            for name in self._random.sample(names, self._random.randint(1, len(names))):
                drains = {"seconds": choice((0, 2, 10)), "cleanly": self._chance(0.5)}
                stops = {"only_stop": True, "cleanly": True}
                yield "give_back", {"at": at, "by": name} | choice((drains, drains, stops))
                at += choice((0, 0, 1, 12))

    def story(self) -> Data:
        drawn = [item for step in self._base["workload"] + self._base["faults"] for item in step.items()]
        steps = [step for word, keys in drawn for step in self._translate(word, keys)]
        saves = [keys for word, keys in steps if word in ("save", "publish") and not keys.get("unchanged")]
        authors = {keys["by"] for keys in saves}
        peers = [self._peer(peer, saves, peer["name"] in authors) for peer in self._base["peers"]]
        steps += self._episodes(saves, [peer["name"] for peer in peers])
        steps.sort(key=lambda step: step[1]["at"])
        workload = [{word: keys | {"at": round(keys["at"], 2)}} for word, keys in steps]
        return {
            "peers": with_commands(peers) if self._has_defaults else peers,
            "workload": workload,
            "faults": [],
        }


def draw(seed: int) -> Data:
    if seed >= _FIRST_HUNTED and seed % 11 == 0:
        return draw_hosts(seed)
    if seed >= _FIRST_HUNTED and seed % 23 in _BY_REMAINDER:
        return _BY_REMAINDER[seed % 23](seed)
    story = _draw(seed)
    if seed % 3 == 0 and "command" not in story["peers"][0]:
        choice = Random(seed).choice
        keys = {"repair_after_seconds": choice((0, 40)), "disk": {"history_bytes": choice((0, 100_000))}}
        story["peers"] = [keys | peer for peer in story["peers"]]
    if seed % 7 == 3:
        _put_on_volumes(story, Random(seed))
    if seed // 10 % 2:
        story = _with_named_kind(story)
    return story


def _with_named_kind(story: Data) -> Data:
    """Call the kind `files` by a name of the user's. A peer's keys may mention it only if a folder has it."""
    text = json.dumps(story)
    if '"kind": "files"' not in text:
        return story
    story = json.loads(re.sub(r'"files"(?!:)', '"logs"', text))
    for peer in story["peers"]:
        kinds = {entry["kind"] for key in ("share", "deliver") for entry in peer.get(key, ())}
        if "logs" not in kinds and "command" not in peer:
            peer["deliver"] = [*peer.get("deliver", ()), {"kind": "logs"}]
    return story


def _put_on_volumes(story: Data, random: Random) -> None:
    """Give most machines a network volume, half of them with its size. No peer sees other files fill one."""
    filled = {step["fill_disk"]["by"] for step in story["workload"] if "fill_disk" in step}
    for peer in story["peers"]:
        if not filled & {peer["name"], "all"} and random.random() < 0.7:
            peer["volume"] = True
            if random.random() < 0.5:
                peer["disk"] = peer.get("disk", {}) | {"size_bytes": 128 * 2**20}
                if peer.get("collect"):  # By default a collector leaves more free than this volume has.
                    peer["collect"] = {"enabled": True, "min_free_bytes": 2**20}
    for peer in story["peers"]:
        if peer.get("volume") and random.random() < 0.5:
            peer["disk"] = peer.get("disk", {}) | {"private": True}


def _draw(seed: int) -> Data:
    if seed % 10 in (1, 4, 6, 8):
        return draw_fleet(seed)
    if seed % 20 == 17:
        return draw_series(seed)
    if seed % 10 == 7:
        return draw_commits(seed)
    if seed % 10 in (0, 5):
        return draw_run(seed, has_defaults=seed % 2 == 0)
    # Use the Trainer's names: the simulator's `step-3` and `step-3.1` become checkpoints 30 and 31.
    text = json.dumps(_Drawing(seed).story())
    text = re.sub(r"step-(\d+)\.?(\d?)", lambda step: f"step-{step[1]}{step[2] or 0}", text)
    return json.loads(text.replace("step-", "checkpoint-"))
