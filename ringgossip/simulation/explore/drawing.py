"""Draw a story from a seed: a small cluster, its configuration, and what its users and faults do.

The story is plain data, as in a story file, so that it can be shrunk and printed.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from ringgossip.simulation.explore.busy_disks import draw_busy_disk
from ringgossip.simulation.explore.disturbances import draw_disturbances
from ringgossip.simulation.explore.keepers import KeeperDrawing
from ringgossip.simulation.explore.programs import ProgramDrawing
from ringgossip.simulation.kernel import derive

Data = dict[str, Any]

# Rare probes make idle seconds cheap, and short periods let a rule act within a short story.
SETTINGS: Data = {
    "membership": {"probe_interval": 4, "probe_timeout": 1, "suspicion_alpha": 1.25, "suspicion_beta": 2},
    "replicas": {"evict_interval": 6, "pledge": 25, "grace": 10, "leaving": 60},
    "rules": {"interval": 15, "ephemeral_interval": 10},
}
_START = 4.0
_GAPS = (0.0, 0.03, 0.5, 1.0, 2.0, 2.0, 3.0, 4.0, 4.0, 8.0)  # seconds between two steps; the shortest race
_QUIET = 16.0  # seconds after the last step, in which a node that is alone begins to publish
_STORING = 50.0  # seconds without a step, in which the bucket gets everything
_DEADLINE = 240
_HOURS = 8 * 3600
# These seeds are regression tests, so a new family of stories takes none of them.
_SETTLED = (range(200), range(700_000, 700_300))

MODEL, SERIES, DATABASE = "best.pth", "step-*", "*.db"
LOG, POINTER = "train.log", "latest"


class _Drawing:
    """One story in the making."""

    def __init__(self, seed: int, *, with_programs: bool) -> None:
        self._random = Random(derive(seed, "explore"))
        # Themes take turns by number, so a new theme leaves the stories of other seeds as they are.
        self._is_pipeline = seed % 3 == 0
        self._is_failover = seed % 7 == 6
        self._is_forking = seed % 13 == 7
        self._is_mirror = seed % 11 == 1
        has_program = with_programs and (self._is_mirror or seed % 9 == 8)
        # The search on real peers draws without programs, and has its own stories of several trainers.
        self._takes_turns = with_programs and seed % 19 in (2, 5) and not (self._is_failover or has_program)
        self._saving = Random(derive(seed, "saves")) if has_program else None
        self._is_fleet = seed % 17 in (3, 8, 12) and not self._is_pipeline
        self._is_returning = seed % 4 == 1 and not self._is_failover
        self._zoning = Random(derive(seed, "zones")) if seed % 5 == 4 else None
        self._limiting = Random(derive(seed, "keep")) if seed % 6 == 3 else None
        self._node_keys: Data = {"repair_after_seconds": (0, 40)[seed // 2 % 2]}
        if seed % 7 == 3:
            self._node_keys["disk"] = {"history_bytes": (0, 250_000)[seed // 7 % 2]}
        self._names = list("abcde"[: self._one((3, 3, 4, 4, 5))])
        self._names = list("abcde") if self._takes_turns else self._names
        self._present = list(self._names)  # nodes that have joined and are not permanently removed
        self._subjects = self._some((MODEL, SERIES, DATABASE), 0.25) or [self._one((MODEL, SERIES, DATABASE))]
        if self._is_failover or self._is_mirror:
            self._subjects = list(dict.fromkeys([SERIES, *self._subjects]))
        if self._is_pipeline:
            self._subjects = [one for one in self._subjects if one != DATABASE or self._chance(0.3)]
            self._subjects += self._some([LOG], 0.5 if self._subjects else 1.0)
        if self._is_fleet:
            self._subjects = list(dict.fromkeys([DATABASE, *self._subjects]))
        if self._takes_turns:
            self._subjects = list(dict.fromkeys([MODEL, *self._subjects]))
        self._kinds = sorted({_kind(subject) for subject in self._subjects})
        self._authors = self._names[: self._one((1, 2, 2) if self._is_pipeline else (1, 1, 2))]
        self._authors = self._names[:2] if self._is_failover else self._authors
        if self._takes_turns:
            self._authors = self._names[:4]
        self._sharing = self._chance(0.5) or self._is_mirror or self._is_fleet
        self._pointer = self._pointer_entry() if self._is_pipeline else {}
        self._is_slow = self._chance(0.2)
        self._across = self._chance(0.4) or self._is_failover
        self._rules = self._retention() if self._chance(0.75) or self._is_failover else []
        self._rules = self._some(self._rules, 0.3) if self._is_mirror or self._takes_turns else self._rules
        self._peers = [self._peer(name) for name in self._names]
        self._written: list[Data] = []  # `by`, `kind` and `name` of each file so far
        self._step = 0
        self._now = _START
        self._workload: list[Data] = []
        self._faults: list[Data] = []
        self._has_skew = False

    # Only `random()` gives the same numbers in every version of Python.

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _one[T](self, choices: Sequence[T]) -> T:
        return choices[int(self._random.random() * len(choices))]

    def _some[T](self, choices: Sequence[T], probability: float) -> list[T]:
        return [choice for choice in choices if self._chance(probability)]

    def _maybe(self, probability: float, **keys: Any) -> Data:
        return keys if self._chance(probability) else {}

    # --- the configuration ------------------------------------------------------------------------

    def _retention(self) -> list[Data]:
        rules = []
        for subject in self._subjects:
            terms = self._maybe(0.25, seconds=self._one((15, 40, 3600)))
            terms |= self._maybe(0.8 if subject == MODEL else 0.15, versions=self._one((1, 2, 3)))
            if self._chance({MODEL: 0.0, SERIES: 0.9, DATABASE: 0.1, LOG: 0.1}[subject]):
                terms["newest"] = self._one((1, 2))
                terms |= {"authors": "all"} if self._across and subject == SERIES else {}
            rules += [{"kind": _kind(subject), "match": subject} | terms] if terms else []
        general: Data = {"kind": self._one(self._kinds)} | (self._maybe(0.6, versions=3) or {"seconds": 60})
        return rules + self._some([general], 0.2)

    def _pointer_entry(self) -> Data:
        """Return the entry of `share:` for a pointer, or nothing."""
        targets = [one for one in self._subjects if one in (MODEL, SERIES)]
        if not targets or self._chance(0.35):
            return {}
        self._sharing = True
        return {
            "kind": self._one([kind for kind in self._kinds if kind != "games"]),
            "match": POINTER,
            "after": self._one(targets),
        }

    def _deliver(self) -> list[Data]:
        """Return rules for a pipeline. The pointer may have one of its own, or be all that is delivered."""
        rules = [{"kind": kind} for kind in self._some(self._kinds, 0.85)]
        rules = (
            self._some([{"kind": self._pointer["kind"], "match": POINTER}], 0.3) + rules
            if self._pointer
            else rules
        )
        return [
            rule | self._maybe(0.3, once=True) | self._maybe(0.35, by_node=rule["kind"] != "games")
            for rule in rules
        ]

    def _keep(self) -> list[Data]:
        return [{"kind": self._one(self._kinds)} | self._one(({"newest": 1}, {"newest": 1}, {"seconds": 8}))]

    def _peer(self, name: str) -> Data:
        peer: Data = {"name": name, "want": self._kinds if self._chance(0.75) else []}
        if self._is_fleet:  # One trainer; the others hold only backup copies, and hear of games late.
            peer["want"] = self._kinds if name == self._names[-1] else []
        if name in self._authors:
            peer |= {"retention": self._rules} if self._rules else {}
            shares = [*filter(None, [self._pointer]), *({"kind": kind} for kind in self._kinds)]
            if self._is_mirror:
                shares = [one | {"mirror": one["kind"] != "games"} for one in shares]
            peer |= {"share": shares} if self._sharing else {}
        else:
            peer |= self._maybe(0.3, deliver=[{"kind": "models"}]) if "models" in self._kinds else {}
            peer |= self._maybe(0.25, collect=True, want=self._kinds) if "games" in self._kinds else {}
        if self._is_pipeline:
            peer |= self._maybe(0.3 if name in self._authors else 0.9, deliver=self._deliver())
        elif self._takes_turns:
            peer |= self._maybe(0.9, deliver=[{"kind": "models"}])
        return peer

    def _features(self) -> None:
        """Turn on the features that concern the whole cluster."""
        peers = self._peers
        for peer in self._some(peers, self._one((0, 0, 0.4, 0.7))):
            peer["ephemeral"] = True
        if self._chance(0.3):
            for peer in peers:
                peer |= {"joined": True} if peer.get("ephemeral") and peer is not peers[-1] else {}
        for peer in self._some(peers, self._one((0, 0, 0.4))):
            peer["keep"] = self._keep()
        if self._chance(0.2):
            self._one(peers)["reads"] = [self._one(("games", "models"))]
        if self._is_slow:
            peers[-1] |= {"down": self._one(("12 KB/s", "25 KB/s")), "want": self._kinds}
        if self._chance(0.15) or self._is_failover:
            bucket = {"url": "file:///bucket", "interval_seconds": 5} | self._maybe(0.6, prune=True)
            bucket |= self._maybe(0.7, kinds=self._kinds) if LOG in self._subjects else {}
            for peer in self._some(peers, 0.8 if self._is_failover else 0.5):
                peer["bucket"] = bucket
            with_keys = [peer for peer in peers if "bucket" in peer]
            if any(peer.get("joined") for peer in with_keys):
                # Token nodes do not stand in for an enrolled one that may not read. Its `status` says so.
                for peer in (peer for peer in with_keys if not peer.get("joined")):
                    peer.pop("reads", None)

    def _limit_receivers(self, random: Random) -> None:
        """Give the receivers of a finished pipeline a `keep:` that its pointers and logs exceed."""
        limits: list[Data] = [{"newest": 1}, {"newest": 2}, {"bytes": "1 KiB"}, {"seconds": 8}]
        for peer in self._peers:
            if peer.get("deliver") and peer["name"] not in self._authors:
                peer["keep"] = [{"kind": kind} | limits[int(random.random() * 4)] for kind in self._kinds]

    def _add_zones(self, random: Random) -> None:
        """Put most peers of the finished story into zones, and make some files large enough for stripes."""
        zones = ("east", "east", "east", "west", "west", "")
        for peer in self._peers:
            peer |= {"zone": zone} if (zone := zones[int(random.random() * len(zones))]) else {}
        if not self._is_slow and random.random() < 0.5:
            for keys in (keys for task in self._workload for keys in task.values()):
                if (keys.get("kind"), keys.get("size")) == ("models", "4 KiB"):
                    keys["size"] = "6 MiB"

    def _add_program(self, random: Random) -> None:
        """Let a program save checkpoints of several files during the finished story."""
        successors = {keys.get("successor") for task in self._workload for keys in task.values()}
        drawing = ProgramDrawing(random, [peer for peer in self._peers if peer["name"] not in successors])
        tasks, ends_at = drawing.tasks(_START, self._now, self._size())
        self._workload += tasks
        self._now = max(self._now, ends_at)

    # --- files ------------------------------------------------------------------------------------

    def _task(self, word: str, keys: Data) -> None:
        self._workload.append({word: {"at": round(self._now, 2)} | keys})

    def _size(self) -> Data:
        return {"size": "64 KiB", "chunk_size": "16 KiB"} if self._is_slow else {"size": "4 KiB"}

    def _write(self, extra: Data | None = None, subjects: Sequence[str] = ()) -> None:
        subject = self._one([one for one in self._subjects if one in subjects] or self._subjects)
        keys: Data = {"by": self._one(self._authors), "kind": _kind(subject), "name": subject}
        more = self._size()
        if subject == SERIES:
            self._step = max(1, self._step + self._one((1, 1, 1, 1, 0, -1)))  # A trainer may resume earlier.
            keys["name"] = f"step-{self._step}"
        elif subject == DATABASE:
            keys["name"] = self._one(("one.db", "one.db", "two.db"))
            more["games"] = self._one((10, 12, 30))
        elif subject == LOG:
            more |= {"chunk_size": "16 KiB", "size": "24 KiB"} | self._maybe(0.8, append=True)
        self._written.append(keys)
        saved = self._sharing and not {"keep_versions", "expires"} & set(extra or ()) and self._chance(0.85)
        self._task("save" if saved else "publish", keys | more | (extra or {}))

    def _point(self) -> None:
        """Write the pointer on the machine that wrote last. A marker has the same content every time."""
        keys = {"by": self._written[-1]["by"], "kind": self._pointer["kind"], "name": POINTER}
        self._written.append(keys)
        self._task("save", keys | {"size": 100} | self._maybe(0.25, same_as=POINTER))

    def _take(self) -> None:
        self._task("take", self._file() | {"by": "all"})

    def _file(self) -> Data:
        """Return a file that was written; more often a recent one."""
        return self._one(self._written[-2:] if self._chance(0.5) else self._written)

    def _artifact(self) -> Data:
        """Return a file that was written, and a node that acts on it: often its author."""
        file = self._file()
        return file | {
            "by": file["by"] if self._chance(0.5) else self._one(self._present),
            "origin": file["by"],
        }

    def _burst(self) -> None:
        every, count = self._one((1, 2)), self._one((3, 6))
        self._write({"every": every, "until": round(self._now + every * count, 2)})
        [keys] = self._workload[-1].values()
        if keys["name"].startswith("step-"):
            keys["name"] += ".{n}"
            self._written[-1] = self._written[-1] | {"name": keys["name"].replace("{n}", "1")}
        self._now += every * count

    def _take_turns(self) -> None:
        """Let several trainers save one name, and leave the others time to remove what is outranked."""
        for _ in range(4):
            self._write(subjects=[MODEL])
            self._now += self._one(_GAPS)
        self._now += self._one((0, 8, 15))

    def _play(self) -> None:
        """Let a database grow for a while, also during the next steps."""
        self._write({"every": 2, "until": round(self._now + 12, 2)}, [DATABASE])
        self._now += self._one((5, 12))

    def _copy_in(self) -> None:
        self._write({"age": self._one((_HOURS, -_HOURS))})

    def _terms(self) -> None:
        self._write(self._one(({"keep_versions": self._one((1, 3))}, {"expires": self._one((10, 30))})))

    def _recreate(self) -> None:
        if DATABASE in self._subjects:
            self._write({"begin_again": True}, [DATABASE])

    def _delete_games(self) -> None:
        if DATABASE in self._subjects:
            self._write({"delete_games": self._one((5, 15))} | self._maybe(0.5, games=0), [DATABASE])

    def _republish(self) -> None:
        self._task("publish", self._file() | {"unchanged": True})

    def _delete(self) -> None:
        self._task("delete", self._file())

    def _rotate(self) -> None:
        """Save checkpoints, and delete each one's predecessor unless it is the best so far."""
        for _ in range(self._one((1, 3, 9))):
            before = [one for one in self._written if one["name"].startswith("step-")]
            self._write(subjects=[SERIES])
            for file in self._some(before[-1:], 0.85):
                self._task("delete", file)
            self._now += self._one(_GAPS[3:6])

    def _rename(self) -> None:
        file = self._file()
        self._task("rename", file | {"to": f"old-{file['name']}"})

    # --- commands ---------------------------------------------------------------------------------

    def _withdraw(self) -> None:
        self._task("withdraw", self._file())

    def _pin(self) -> None:
        self._task("pin" if self._chance(0.75) else "unpin", self._artifact())

    def _gc(self) -> None:
        self._task(
            "gc", {"peers": self._one(("all", self._one(self._present)))} | self._maybe(0.3, force=True)
        )

    def _offload(self) -> None:
        self._task("offload", self._file() | {"copies": self._one((1, 1, 2))} | self._maybe(0.2, force=True))

    def _reuse(self) -> None:
        """Offload a file, and write another under its name."""
        file = self._file()
        self._task("offload", file | {"copies": 1} | self._maybe(0.3, force=True))
        self._now += self._one(_GAPS[3:])
        games = {"games": 12} if file["kind"] == "games" else {}
        self._task("save" if self._sharing else "publish", file | self._size() | games)

    def _rollback(self) -> None:
        if (file := self._artifact())["kind"] == "models":
            self._task("rollback", {"by": file["by"], "name": file["name"], "back": self._one((1, 1, 2))})

    def _wait(self) -> None:
        file = self._file() | {"by": self._one(self._present)}
        origin = {"origin": self._one(self._authors)} if file["kind"] != "models" else {}
        self._task("wait", file | origin | self._maybe(0.3, back=1))

    def _drain(self) -> None:
        self._task("drain", {"peers": self._one(self._present), "seconds": 8})

    def _change(self) -> None:
        if self._chance(0.5):
            self._task("change", {"peers": self._one(self._authors), "retention": self._retention()})
        else:
            changes: list[Data] = [{"keep": self._keep()}, {"keep": []}, {"want": self._kinds}]
            self._task("change", {"peers": self._one(self._present)} | self._one(changes))

    # --- machines ---------------------------------------------------------------------------------

    def _victim(self) -> str:
        return self._one(self._authors if self._chance(0.5) else self._present)

    def _replace(self) -> None:
        old = self._victim()
        keys: Data = {"peers": old, "seconds": self._one((1, 8))}
        image = {file["name"] for file in self._written if file["kind"] == "models"}
        if old in self._authors and self._chance(0.7):
            keys |= self._one(({"keep_files": True}, {"leftovers": sorted(image)[:2]}))
        if self._chance(0.4) and len(self._peers) < 6:
            keys["successor"] = new = "abcdef"[len(self._peers)]
            self._peers.append(next(peer for peer in self._peers if peer["name"] == old) | {"name": new})
            self._present = [new if name == old else name for name in self._present]
            self._authors = [new if name == old else name for name in self._authors]
        self._task("replace", keys)

    def _restore(self) -> None:
        keys = {"peers": self._victim(), "backup": round(self._now * self._one((0.3, 0.6, 0.9)), 2)}
        self._task("replace", keys | {"seconds": self._one((1, 8))} | self._maybe(0.3, keep_files=True))

    def _terminate(self) -> None:
        name = self._one(self._present)
        if len(self._present) > 2 and self._authors != [name]:
            self._task("terminate", {"peers": name} | self._maybe(0.5, notice=5))
            self._present.remove(name)
            self._authors = [author for author in self._authors if author != name]

    def _fault(self, word: str, keys: Data) -> None:
        self._faults.append({word: {"at": round(self._now, 2)} | keys})

    def _crash(self) -> None:
        keys = {"peer": self._victim(), "seconds": self._one((1, 5, 20))}
        self._fault("crash", keys | self._maybe(0.5, machine=True))

    def _partition(self) -> None:
        self._fault("partition", {"group": [self._victim()], "seconds": self._one((3, 15))})

    def _pause(self) -> None:
        self._fault("pause", {"peer": self._victim(), "seconds": self._one((2, 12))})

    def _slow_disk(self) -> None:
        """Stretch the time between a decision and its effect on the disk, where races hide."""
        self._fault("slow_disk", {"peer": self._victim(), "sync": self._one((0.3, 1.5)), "seconds": 20})

    def _power_cut(self) -> None:
        self._fault("power_cut", {"seconds": 2, "within": self._one((1, 15))})

    def _enroll(self) -> None:
        self._task("enroll", {"peers": self._victim()})

    def _skew(self) -> None:
        if not self._has_skew:  # The cluster's clock is a median, so most clocks must be right.
            self._fault("wall_clock", {"peer": self._victim(), "by": self._one((-_HOURS, -20, 20, _HOURS))})
        self._has_skew = True

    def _outage(self, seconds: int = 10) -> None:
        if any("bucket" in peer for peer in self._peers):
            self._fault("bucket_unmounted" if int(self._now) % 2 else "bucket_outage", {"seconds": seconds})

    def _fail_over(self) -> None:
        """Lose a trainer. The other one goes on, perhaps while the bucket is out of reach."""
        if len(self._authors) > 1 and len(self._present) > 2:
            self._authors, [lost, *others] = self._authors[:1], self._authors
            self._write(subjects=[SERIES])
            self._now += self._one((1, 8, 8))
            self._authors = others
            self._present.remove(lost)
            self._task("terminate", {"peers": lost})
        if self._chance(0.7):
            self._outage(self._one((10, 30)))
        for _ in range(self._one((3, 6))):
            self._now += self._one((1, 4))
            self._write(subjects=[SERIES])

    def _give_back(self) -> None:
        """Drain several machines, at once or in turn, and destroy them. The others may free space."""
        staying = self._one(self._present)
        others = [name for name in self._present if name != staying]
        for name in self._some(others, 0.8):
            self._now += self._one((0, 0, 0, 0.03, 0.5, 4, 20))
            self._task("drain", {"peers": name, "seconds": 15} | self._maybe(0.7, destroy=True))
            if self._chance(0.3):
                self._one((self._gc, self._offload, self._change, self._write, self._crash))()

    def _cold_start(self) -> None:
        """Lose all machines at once, so that only the bucket is left."""
        self._now += _STORING + self._one((0, 30))
        for name in self._present:
            # A trainer that comes back would sign its cutoffs again.
            is_gone = name in self._authors and name != self._present[-1] and self._chance(0.7)
            self._task("terminate" if is_gone else "replace", {"peers": name})
        self._now += 5

    # --- the story --------------------------------------------------------------------------------

    def story(self) -> Data:
        self._features()
        files = (self._burst, self._copy_in, self._terms, self._republish, self._delete, self._rename)
        games = (self._recreate, self._delete_games)
        commands = (
            self._withdraw,
            self._pin,
            self._gc,
            self._offload,
            self._rollback,
            self._wait,
            self._drain,
        )
        faults = (self._terminate, self._crash, self._partition, self._pause, self._skew, self._outage)
        steps: list[Callable[[], None]] = [*self._some((*files, self._change), 0.3), *self._some(faults, 0.2)]
        steps += self._some((self._slow_disk, self._power_cut, self._enroll), 0.15)
        steps += self._some((*games, *commands, self._replace), 0.4)
        steps += [self._take] * self._one((1, 3)) if self._is_pipeline else []
        steps += [self._reuse, self._restore] * 2 if self._is_forking else []
        steps += [self._rotate] * 3 if self._is_mirror else []
        steps += [self._play] * 3 if self._is_fleet else []
        steps += [self._take_turns] * 3 if self._takes_turns else []
        self._write()
        for _ in range(self._one((10, 16, 24))):
            self._now += self._one(_GAPS)
            (self._one(steps) if steps and self._chance(0.6) else self._write)()
            if self._pointer and self._written[-1]["name"] != POINTER and self._chance(0.7):
                self._now += self._one(_GAPS[:5])
                self._point()
        if self._is_failover:
            self._fail_over()
            self._cold_start()
        if self._is_returning:
            self._give_back()
        if self._saving is not None:
            self._add_program(self._saving)
        if self._limiting is not None:
            self._limit_receivers(self._limiting)
        if self._zoning is not None:
            self._add_zones(self._zoning)
        return {
            "peers": self._peers,
            "seeds": "all",
            "copies": self._one((1, 2, 2, 3)),
            "network": {"latency": self._one((0.002, 0.02, 0.1))}
            | ({"carrier": "fluid"} if self._is_slow else {}),
            "settings": SETTINGS | {"rules": SETTINGS["rules"] | self._node_keys},
            "workload": self._workload,
            "faults": self._faults,
            "safety": round(self._now + _QUIET),
            "liveness": {"within": _DEADLINE},
            "promises": {"eventually": {"guarantees": _DEADLINE, "L1": _DEADLINE}},
        }


def _kind(subject: str) -> str:
    return {DATABASE: "games", LOG: "files"}.get(subject, "models")


def draw(seed: int, *, with_programs: bool = True) -> Data:
    """Return the story of a seed, as the data of a story file."""
    name = {"story": f"explored_{seed}"}
    is_free = with_programs and not any(seed in seeds for seeds in _SETTLED)
    if is_free and seed % 29 in (3, 15, 25):
        return name | KeeperDrawing(Random(derive(seed, "keepers")), SETTINGS).story()
    if is_free and seed % 29 == 8:
        return name | draw_busy_disk(Random(derive(seed, "busy disk")), SETTINGS["membership"])
    if with_programs and seed % 23 == 20:
        return name | draw_disturbances(Random(derive(seed, "disturbances")), SETTINGS["membership"])
    return name | _Drawing(seed, with_programs=with_programs).story()
