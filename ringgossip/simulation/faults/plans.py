"""Fault plans: parse them from a story, write them back, or generate them from a seed or with Hypothesis.

A fault's keys are the fields of its class, so stories can use a new fault as soon as its class exists. Seeds
generate only the faults listed in `MAKERS`. Peers are given by index or by name.
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import MISSING, fields
from math import fsum
from random import Random
from typing import TYPE_CHECKING, Any, get_type_hints

from ringgossip.config.checks import did_you_mean, truth, unquoted
from ringgossip.simulation.faults import FAULTS as FAULTS
from ringgossip.simulation.faults import ONE_PEER, Fault, builtin
from ringgossip.simulation.faults import SOME_PEERS as SOME_PEERS
from ringgossip.simulation.faults.builtin import below
from ringgossip.simulation.faults.byzantine import LIES, Knocking, Liar

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy


class PlanError(ValueError):
    """An invalid fault specification. `key` is the offending key, or empty for the fault as a whole."""

    def __init__(self, key: str, text: str) -> None:
        super().__init__(text)
        self.key = key


def peer_number(value: Any, names: Sequence[str]) -> int:
    """Return the index of a peer given by index or name. Raises `ValueError`."""
    if isinstance(value, str):
        if value in names:
            return names.index(value)
        raise ValueError(f"there is no peer {value!r}{did_you_mean(value, names)}")
    if not isinstance(value, int) or isinstance(value, bool):
        raise ValueError(f"must be the number or name of a peer, not {value!r}")
    if not 0 <= value < len(names):
        raise ValueError(f"there is no peer {value}: they are numbered 0 to {len(names) - 1}")
    return value


def build(word: str, given: Mapping[str, Any], names: Sequence[str]) -> Fault:
    """Build a fault from its entry in a story. Raises `PlanError` with the offending key."""
    known = {field.name: field for field in fields(FAULTS[word])}
    types = get_type_hints(FAULTS[word])
    made: dict[str, Any] = {}
    for key, value in given.items():
        if key not in known:
            raise PlanError(key, f"is not a key of {word}{did_you_mean(key, known)}")
        try:
            made[key] = _value(key, types[key], value, names)
        except ValueError as error:
            raise PlanError(key, str(error)) from None
    for key, field in known.items():
        if key not in made and field.default is MISSING and field.default_factory is MISSING:
            raise PlanError("", f"{word} needs {key!r}")
    return FAULTS[word](**made)


def _value(key: str, kind: Any, value: Any, names: Sequence[str]) -> Any:
    if key in ONE_PEER:
        return peer_number(value, names)
    if key in SOME_PEERS:
        if not isinstance(value, list):
            raise ValueError(f"must be a list of peers, not {value!r}")
        return tuple(peer_number(each, names) for each in value)
    if key == "ways":
        for way in value if isinstance(value, list) else [value]:
            if way not in LIES:
                raise ValueError(
                    f"{way!r} is not a kind of misbehaviour: use {', '.join(LIES)}{did_you_mean(way, LIES)}"
                )
        return tuple(value) if isinstance(value, list) else (value,)
    if kind is str:
        return str(value)
    if kind is bool:
        return truth(value)
    value = unquoted(value)
    if value is None and kind == float | None:
        return None
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError(f"must be a number, not {value!r}")
    if value < 0 and key not in ("by", "share"):
        raise ValueError(f"must not be negative, but is {value}")
    return int(value) if kind is int else float(value)


def as_data(fault: Fault) -> dict[str, dict[str, Any]]:
    """Return a fault in story form, `{word: {key: value}}`, omitting defaults."""
    said: dict[str, Any] = {}
    for field in fields(fault):
        value = getattr(fault, field.name)
        if field.default is MISSING or value != field.default:
            said[field.name] = list(value) if isinstance(value, tuple) else value
    return {fault.word: said}


def as_text(fault: Fault) -> str:
    """Return a fault as one line of story YAML."""
    [(word, said)] = as_data(fault).items()
    inner = ", ".join(f"{key}: {_yaml(value)}" for key, value in said.items())
    return f"{word}: {{{inner}}}"


def plan_text(plan: Iterable[Fault]) -> str:
    """Return a plan as the `faults:` block of a story."""
    lines = [f"  - {as_text(fault)}" for fault in plan]
    return "\n".join(["faults:", *lines]) if lines else "faults: []"


def _yaml(value: Any) -> str:
    if value is None or isinstance(value, bool):
        return json.dumps(value)
    if isinstance(value, list):
        return "[" + ", ".join(_yaml(each) for each in value) + "]"
    return f'"{value}"' if isinstance(value, str) else repr(value)


# --- generating plans from a seed -----------------------------------------------------------------
# Each seed first picks which kinds of fault occur at all, then their rates, then the individual faults. If
# every kind always occurred, all runs would look alike, and some bugs appear only in the absence of a fault.
# Rates vary for the same reason. Source: swarm testing (Groce et al. 2012).

# A function that makes a random fault from (random generator, start time, number of peers).
Maker = Callable[[Random, float, int], Fault]


def between(generator: Random, low: float, high: float) -> float:
    """Return a random number between two bounds, rounded to keep plans readable."""
    return round(low + (high - low) * generator.random(), 3)


def _group(generator: Random, peers: int) -> tuple[int, ...]:
    members = [i for i in range(peers) if generator.random() < 0.5]
    return tuple(members) if 0 < len(members) < peers else (below(generator, peers),)


def _pair(generator: Random, peers: int) -> tuple[int, int]:
    one = below(generator, peers)
    return one, (one + 1 + below(generator, max(1, peers - 1))) % peers


def _bad_weather(generator: Random, at: float, peers: int) -> Fault:
    return builtin.BadWeather(
        at,
        loss=between(generator, 0.0, 0.4),
        duplication=between(generator, 0.0, 0.3),
        reordering=between(generator, 0.0, 0.5),
        corruption=between(generator, 0.0, 0.05),
        burst=generator.random() < 0.3,
        seconds=between(generator, 1.0, 30.0),
    )


# The faults that seeds can generate, by name. `power` and `wipe` are variants of `crash`.
MAKERS: dict[str, Maker] = {
    "crash": lambda g, at, n: builtin.Crash(at, below(g, n), between(g, 0.5, 20.0)),
    "power": lambda g, at, n: builtin.Crash(at, below(g, n), between(g, 0.5, 40.0), machine=True),
    "wipe": lambda g, at, n: builtin.Crash(at, below(g, n), between(g, 0.5, 20.0), wipe=True),
    "leave": lambda g, at, n: builtin.Leave(at, below(g, n), between(g, 1.0, 20.0)),
    "pause": lambda g, at, n: builtin.Pause(at, below(g, n), between(g, 0.1, 20.0)),
    "slow": lambda g, at, n: builtin.Slow(at, below(g, n), between(g, 0.001, 0.02), between(g, 1.0, 20.0)),
    "clock_jump": lambda g, at, n: builtin.ClockJump(at, below(g, n), between(g, 0.1, 5.0)),
    "partition": lambda g, at, n: builtin.Partition(
        at, _group(g, n), (), between(g, 0.5, 40.0), g.random() < 0.3, g.random() < 0.2
    ),
    "flap": lambda g, at, n: builtin.Flap(
        at, below(g, n), between(g, 0.2, 5.0), between(g, 0.2, 5.0), between(g, 5.0, 30.0)
    ),
    "reset_links": lambda g, at, n: builtin.ResetLinks(at, below(g, n), below(g, n)),
    "bad_weather": _bad_weather,
    "block_udp": lambda g, at, n: builtin.BlockUdp(at, below(g, n), between(g, 1.0, 40.0)),
    "disk_trouble": lambda g, at, n: builtin.DiskTrouble(
        at, below(g, n), "input/output error", between(g, 1.0, 30.0)
    ),
    "bit_rot": lambda g, at, n: builtin.BitRot(at, below(g, n), g.random()),
    # Skip the first two peers: they are the seed nodes, whose addresses must stay fixed.
    "move": lambda g, at, n: builtin.Move(at, min(2, n - 1) + below(g, max(1, n - 2)), g.random() < 0.5),
    "churn": lambda g, at, n: builtin.Churn(
        at, between(g, 1.0, 8.0), between(g, 2.0, 10.0), seconds=between(g, 5.0, 30.0)
    ),
    "power_cut": lambda g, at, n: builtin.PowerCut(
        at, _group(g, n), between(g, 1.0, 15.0), between(g, 0.1, 3.0)
    ),
    "clock_drift": lambda g, at, n: builtin.ClockDrift(
        at, below(g, n), between(g, -0.2, 0.2), between(g, 5.0, 40.0)
    ),
    "wall_clock": lambda g, at, n: builtin.WallClockStep(at, below(g, n), between(g, -1e6, 1e6)),
    "clog": lambda g, at, n: builtin.Clog(at, *_pair(g, n), between(g, 0.5, 20.0)),
    "swizzle": lambda g, at, n: builtin.Swizzle(at, (), between(g, 0.1, 2.0), between(g, 3.0, 20.0)),
    "half_open": lambda g, at, n: builtin.HalfOpen(at, *_pair(g, n)),
    "ring_cut": lambda g, at, n: builtin.RingCut(at, 1 + below(g, 2), between(g, 1.0, 30.0)),
    "bridge": lambda g, at, n: builtin.Bridge(at, below(g, n), between(g, 1.0, 30.0)),
    "close_door": lambda g, at, n: builtin.CloseDoor(at, below(g, n), between(g, 1.0, 30.0)),
    "torn_writes": lambda g, at, n: builtin.TornWrites(at, below(g, n), between(g, 1.0, 20.0)),
    "lost_writes": lambda g, at, n: builtin.LostWrites(
        at, below(g, n), between(g, 0.5, 8.0), between(g, 8.0, 20.0)
    ),
    "slow_disk": lambda g, at, n: builtin.SlowDisk(
        at, below(g, n), between(g, 0.01, 0.5), between(g, 1.0, 20.0)
    ),
    "liar": lambda g, at, n: Liar(
        at, below(g, n), (LIES[below(g, len(LIES))],), between(g, 1.0, 10.0), between(g, 1.0, 15.0)
    ),
    "knocking": lambda g, at, n: Knocking(at, below(g, n), between(g, 1.0, 50.0), between(g, 1.0, 10.0)),
}

SHORT_WORDS = {
    "clock": "clock_jump", "reset": "reset_links", "weather": "bad_weather", "udp": "block_udp",
    "disk": "disk_trouble", "rot": "bit_rot",
}  # fmt: skip
"""Aliases that `kinds` accepts."""


def _maker(kind: str) -> Maker:
    return MAKERS[SHORT_WORDS.get(kind, kind)]


def _drawn(generator: Random, kinds: Sequence[str], rates: Sequence[float]) -> str:
    left = generator.random() * fsum(rates)
    for kind, rate in zip(kinds, rates, strict=True):
        left -= rate
        if left < 0.0:
            return kind
    return kinds[-1]


def draw_plan(
    generator: Random,
    peers: int,
    start: float,
    end: float,
    kinds: Sequence[str] = tuple(MAKERS),
    most: int = 20,
) -> list[Fault]:
    """Return one seed's faults, starting between `start` and `end` and sorted by time."""
    existing = [kind for kind in kinds if generator.random() < 0.4]
    if not existing:
        return []
    rates = [generator.random() for _ in existing]
    plan = [
        _maker(_drawn(generator, existing, rates))(generator, between(generator, start, end), peers)
        for _ in range(1 + below(generator, most))
    ]
    return sorted(plan, key=lambda fault: fault.at)


# --- generating plans with Hypothesis, for users' own tests ---------------------------------------
# The length is drawn before the list, because Hypothesis otherwise favours short lists. The `hypothesis`
# package is an optional dependency.


def fault_plans(
    peers: int = 5,
    *,
    start: float = 2.0,
    end: float = 30.0,
    most: int = 20,
    kinds: Sequence[str] = tuple(MAKERS),
) -> "SearchStrategy[list[Fault]]":
    """Return a Hypothesis strategy for plans of 1 to `most` faults, sorted by time."""
    from hypothesis import strategies as st

    times = st.integers(0, 1000).map(lambda part: round(start + (end - start) * part / 1000, 3))
    generators = st.randoms(use_true_random=False)

    def make(kind: str, at: float, generator: Random) -> Fault:
        return _maker(kind)(generator, at, peers)

    one = st.builds(make, st.sampled_from(list(kinds)), times, generators)
    plans = st.integers(1, most).flatmap(lambda length: st.lists(one, min_size=length, max_size=length))
    return plans.map(lambda plan: sorted(plan, key=lambda fault: fault.at))
