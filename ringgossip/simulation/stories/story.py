"""The data model of a story: peers, network conditions, workload, faults and promises.

`schema` reads stories from YAML, and `running` runs them for one seed. `Story.scaled` changes the number of
peers; individually named peers keep their names.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar

from pydantic import Field, PlainValidator, ValidationInfo, model_validator

from ringgossip import events
from ringgossip.config.checks import SIZES, did_you_mean, text, truth, unquoted
from ringgossip.config.settings import MAX_LIFETIME, PRIORITIES, ROLES
from ringgossip.config.values import one_of
from ringgossip.content.names import check_artifact_name
from ringgossip.content.record import Scalar
from ringgossip.errors import ConfigError, UsageError
from ringgossip.events import SIGNALS
from ringgossip.kinds import KINDS, MAX_VERSIONS, normalise_kind
from ringgossip.protocol.settings import ProtocolSettings
from ringgossip.simulation.faults import Fault
from ringgossip.simulation.faults.plans import (
    FAULTS,
    MAKERS,
    SHORT_WORDS,
    SOME_PEERS,
    PlanError,
    build,
    peer_number,
)
from ringgossip.simulation.net.network import (
    BurstLoss,
    Constant,
    Latency,
    Lognormal,
    Matrix,
    Regions,
    Uniform,
    Weather,
    read_matrix,
)
from ringgossip.simulation.oracle import GUARANTEES
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.stories.field_types import (
    Block,
    Keeps,
    Kind,
    Number,
    Retention,
    Role,
    State,
    Switch,
    Wants,
    Whole,
)
from ringgossip.simulation.world import Partners, World

# --- promises ---------------------------------------------------------------------------------
# A story can make four kinds of promise: always, eventually, sometimes, and limits.
#
# The `ALWAYS` promises are checked in every story: after each step for the state that it touched, and every
# half second for the rest. A story may add the `OPTIONAL` ones. `eventually` deadlines count from when faults
# stop. `sometimes` lists what must happen at least once in a batch of seeds, so that a story that never
# reaches its subject fails. `limits` are upper bounds on measures.

ALWAYS = {
    "S1": "a replica is visible only when complete",
    "S2": "no user file is changed, moved or deleted",
    "S3": "sequences never decrease, and all peers admit the same record for each",
    "S4": "peers receive only what they requested and their rules allow",
    "S5": "bytes in flight, tables and rates stay within their limits",
    "S6": "a receipt counts verified, synced, renamed copies",
    "S7": "unauthenticated peers cannot learn names, change views or cause much work",
    "no_resurrection": "a dead member returns only after a restart or a refutation",
    "monotone_incarnations": "a member's incarnation never decreases in any view",
}
OPTIONAL = {
    "no_false_death": "no running, reachable member is declared dead",
    "obtainable": "a version that reached a lasting node is available until it is superseded or expires",
    "last_copy": "nothing that reached a lasting node loses its last copy before it expires",
    "no_needless_copy": "a member that returns in time causes no whole copy while the data is safe",
    "files_advance": "while a disk is slow, each growing file keeps advancing on the nodes that want it",
}

EVENTUALLY = {
    "L1": "all peers have the same catalog, and each holds what it wants",
    "L2": "every peer sees exactly the running members",
    "L3": "every artifact has its copies, and its origin knows of them",
    "quiet": "traffic is back to idle",
    "target": "every artifact meets its copy target, as far as eligible nodes exist",
    "placed": "no peer holds an artifact that it does not want",
    "level": "disk use of the lasting nodes has levelled off",
    "lag_recovers": "after the faults, games arrive as quickly as before them",
    "healthy": "no node reports a problem",
    "guarantees": "the right versions count, games have their copies, and space has come back",
}

_TOO_FEW = "too few copies: lower `replication_target` or `copies`, or let more nodes receive that kind"
# Advice for a broken promise. Breaking a promise that is not listed here is always a bug.
_ADVICE = {
    "L1": "some peers lack data that others have: is a link too slow, a disk full, or the deadline short?",
    "L2": "some peers do not see each other: can they reach a seed, and can one of each pair be dialled?",
    "L3": _TOO_FEW,
    "target": _TOO_FEW,
    "placed": "a peer holds an artifact that it does not want: did its role or rules change afterwards?",
    "quiet": "transfers or retries are still running: is bandwidth too low, or a peer unreachable?",
    "no_false_death": "a running node was declared dead: was it paused beyond the suspicion timeout?",
    "obtainable": "a node waited a minute for what a lasting node has: is a link too slow or a disk full?",
    "last_copy": "every disk with a copy was lost: keep copies on more lasting nodes",
    "level": "disks keep filling: add a `retention` rule, or run for three times the longest lifetime",
    "no_needless_copy": "a node took an absent holder's place: can it reach the other holders?",
    "files_advance": "a growing file stood still: is a link too slow, or a disk full?",
    "lag_recovers": "games are still late: does the workload go on for a minute after the last fault?",
    "healthy": "`ringgossip status` would report this: is a lasting node gone, or `copies` too high?",
}


def advice_on(name: str, kind: str) -> str:
    """Return what to do about a promise that broke."""
    if kind == "limit":
        return "the figure is above the limit that the story sets: raise it, or see the measures below"
    if name not in ALWAYS | OPTIONAL | EVENTUALLY | GUARANTEES:
        return "this is a promise of your own program: see its check function"
    return _ADVICE.get(name, "this is a bug in ringgossip, whatever the faults: please report it")


# Conditions for `sometimes`, in addition to event and fault names.
SEEN = {
    "chunk_refused": "a corrupt chunk was received and rejected",
    "resumed_transfer": "an interrupted transfer was resumed",
    "packet_refused": "an unauthenticated packet was rejected",
    "rule_broken": "a member's protocol violation was detected",
    "copied_from_third": "a chunk came from a peer other than its origin",
}
EVENT_NAMES = tuple(
    name
    for name, value in vars(events).items()
    if isinstance(value, type) and issubclass(value, events.Event) and not name.startswith("_")
)


def sometimes() -> tuple[str, ...]:
    """Return all names that `sometimes` accepts, including user-defined faults."""
    return (*SEEN, *EVENT_NAMES, *FAULTS)


MEASURES = {
    "settle_seconds": "from the end of faults until L1 and L2 held",
    "events": "simulator events processed",
    "virtual_seconds": "length of the run in virtual time",
    "chunk_bytes": "bytes of chunks that were received",
    "bytes_between_zones": "bytes of chunks that went from one zone to another",
    "useful_bytes": "chunk bytes of completed copies, counting each chunk once",
    "overhead": "wasted chunk bytes, as a fraction of useful bytes",
    "datagram_bytes": "bytes of datagrams that were sent",
    "datagrams_per_peer_second": "datagrams sent per second by a running peer",
    "message_bytes": "bytes of messages that were sent on connections, without chunks",
    "suspicions": "how often a member was suspected",
    "false_suspicions": "how often a running, reachable member was suspected",
    "false_deaths": "how often a running, reachable member was declared dead",
    "deaths_across_walls": "how often a running member was declared dead across a partition",
    "record_seconds_half": "from publishing until half of the members knew the record",
    "record_seconds_99": "from publishing until 99 % of the members knew the record",
    "record_seconds_all": "from publishing until all members knew the record",
    "copies": "how often a published version, or a later one, reached a member",
    "copy_seconds_median": "from publishing until half of all wanted copies were there",
    "copy_seconds_90": "from publishing until nine of ten wanted copies were there",
    "copy_seconds_last": "from publishing until the last wanted copy was there",
    "bound_ratio": "worst ratio of a new file's distribution time to the minimum that bandwidth allows",
    "syncs_failed": "sync calls that failed",
    "sync_seconds_urgent": "duration of the slowest sync call of high or critical priority",
    "asked_missing": "artifacts that a sync requested and its target still lacks at the end",
    "errands_left": "sync requests still pending for absent nodes",
    "wrong_groupings": "saves without a commit that a reader saw in part, or lacks in the end",
    "pulls_at_a_time": "peak number of concurrent downloads at one peer",
    "training_ratio": "median copy time at training peers, divided by that at other peers",
    "drain_ratio": "median copy time of ephemeral nodes' artifacts, divided by that of other artifacts",
    "copies_lost_with_machines": "artifacts whose newest version was lost with terminated machines",
}


# --- hooks ------------------------------------------------------------------------------------
# Hooks let a program extend a story with its own choice of gossip targets, promises and measures:
#
#     story = read_story(Path("spread.yaml")).using(partners=neighbours, measures={"news": count_news})
#     run_story(story, seed=1)
#
# To run in worker processes, hooks must be module-level functions. For custom faults, subclass `Fault`.

Problems = Callable[[World], Sequence[str]]
"""Checks a promise: returns one line per current violation, or nothing if it holds."""

Measure = Callable[[World], Callable[[], float]]
"""Called with the world before the run, to install watchers; returns a function for the final value."""


@dataclass(frozen=True, slots=True)
class Hooks:
    """A program's extensions to a story. `eventually` values are (check, max seconds after faults stop)."""

    partners: Partners | None = None
    always: Mapping[str, Problems] = field(default_factory=dict)
    eventually: Mapping[str, tuple[Problems, float]] = field(default_factory=dict)
    measures: Mapping[str, Measure] = field(default_factory=dict)
    draw: Callable[[int], Story] | None = None  # returns the story that a seed runs in place of this one

    def __post_init__(self) -> None:
        for name in (*self.always, *self.eventually, *self.measures):
            if name in ALWAYS | OPTIONAL | EVENTUALLY | GUARANTEES | MEASURES:
                raise UsageError(f"there is a promise or measure {name!r} already: give yours another name")


def sentence_of(function: Callable[..., object]) -> str:
    """Return the first line of a function's docstring."""
    return (function.__doc__ or "").strip().partition("\n")[0].rstrip(".")


# --- value types ----------------------------------------------------------------------------------
# Pydantic types for the values in a story. Each accepts the usual ways to write its value.

_BITS = {"KBIT": 10**3, "MBIT": 10**6, "GBIT": 10**9}
_AMOUNT = re.compile(r"([0-9.]+(?:e[0-9]+)?)\s*([A-Za-z]+)(?:/s)?\Z")


def word_of(words: Iterable[str]) -> Callable[[Any], str]:
    """Return a validator that accepts exactly one of `words`."""
    known = tuple(words)

    def check(value: Any) -> str:
        if value not in known:
            raise ValueError(f"{value!r} is none of {', '.join(known)}{did_you_mean(str(value), known)}")
        return str(value)

    return check


def several_of(
    words: Iterable[str], others: Mapping[str, str] | None = None
) -> Callable[[Any], tuple[str, ...]]:
    """Return a validator for a list of `words`, or `all`. `others` maps aliases to words."""
    known = tuple(words)
    single = word_of(known)

    def check(value: Any) -> tuple[str, ...]:
        if value == "all":
            return known
        if not isinstance(value, list | tuple):
            raise ValueError(f"must be a list, for example [{known[0]}], not {value!r}")
        return tuple(single((others or {}).get(str(each), each)) for each in value)

    return check


def _artifact_name(value: Any) -> str:
    name = text(value)
    problem = check_artifact_name(name)
    if problem is not None:
        raise ValueError(f"{name[:40]!r} cannot be published: {problem}")
    return name


def _kind_or_all(value: Any) -> str:
    return "all" if value == "all" else normalise_kind(text(value))


def _amount(value: Any) -> float:
    """Parse bytes or bytes per second: a number, or text such as `64 MiB`, `5 MB/s` or `10 Mbit/s`."""
    value = unquoted(value)
    if isinstance(value, str):
        found = _AMOUNT.match(value.strip())
        unit = found[2].upper() if found else ""
        if found is None or unit not in SIZES | _BITS:
            raise ValueError(f"must be bytes, for example 200 MB, 5 MB/s or 10 Mbit/s, not {value!r}")
        value = float(found[1]) * SIZES.get(unit, 0) or float(found[1]) * _BITS[unit] / 8
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < 2**53:
        raise ValueError(f"must be bytes, for example 200 MB, not {value!r}")
    return float(value)


def _rate(value: Any) -> float | None:
    if value is None:
        return None
    checked = _amount(value)
    if checked < 1000:
        raise ValueError(f"a rate of {checked:g} bytes per second is too low: at least 1000")
    return checked


def _seconds(value: Any) -> float:
    value = unquoted(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 10:
        raise ValueError(f"must be seconds from 0 to 10, not {value!r}")
    return float(value)


def _latency(value: Any, info: ValidationInfo) -> Latency:
    """Read seconds, `{uniform: [low, high]}`, `{lognormal: [median, spread]}`, regions, or a matrix."""
    if not isinstance(value, dict):
        return Constant(_seconds(value))
    if "matrix" in value:
        said = {word_of(("matrix", "jitter"))(key): entry for key, entry in value.items()}
        return read_matrix(_file(said["matrix"], info), _share(said.get("jitter", 0)))
    if len(value) != 1:
        raise ValueError("must be one of uniform, lognormal, regions and matrix")
    [(word, bounds)] = value.items()
    if word_of(("uniform", "lognormal", "regions", "matrix"))(word) == "regions":
        return _regions(bounds)
    if not isinstance(bounds, list) or len(bounds) != 2:
        raise ValueError(f"{word} needs two numbers, for example [0.01, 0.05]")
    first, second = (_seconds(each) for each in bounds)
    return Uniform(min(first, second), max(first, second)) if word == "uniform" else Lognormal(first, second)


def _file(value: Any, info: ValidationInfo) -> Path:
    """Resolve a file name relative to the story's folder."""
    if not isinstance(value, str) or not value:
        raise ValueError(f"must be a file, for example measured.csv, not {value!r}")
    folder: Path = (info.context or {}).get("folder", Path())
    return folder / value


def _regions(value: Any) -> Regions:
    """Parse near, far, jitter and `between: [[eu, us, seconds]]`. Each group sets its own region."""
    if not isinstance(value, dict):
        raise ValueError("regions needs keys, for example {near: 0.001, far: 0.08}")
    known = ("near", "far", "jitter", "between")
    said: dict[str, Any] = {word_of(known)(key): entry for key, entry in value.items()}
    between = said.pop("between", [])
    if not isinstance(between, list) or not all(isinstance(row, list) and len(row) == 3 for row in between):
        raise ValueError("between needs rows of two regions and seconds, for example [[eu, us, 0.09]]")
    pairs = {(text(one), text(other)): _seconds(delay) for one, other, delay in between}
    numbers: dict[str, Any] = {key: _seconds(entry) for key, entry in said.items()}
    return Regions((), pairs, **numbers)


def _burst(value: Any) -> BurstLoss | None:
    """Parse a boolean, or the probabilities `[enter, leave, loss]`."""
    if isinstance(value, bool):
        return BurstLoss() if value else None
    shares = [unquoted(each) for each in value] if isinstance(value, list) else []
    if len(shares) != 3 or not all(isinstance(each, int | float) and 0 <= each <= 1 for each in shares):
        raise ValueError("must be true, or three probabilities from 0 to 1: [enter, leave, loss]")
    return BurstLoss(*map(float, shares))


def _share(value: Any) -> float:
    value = unquoted(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        raise ValueError(f"must be from 0 to 1, not {value!r}")
    return float(value)


# The keys of a peer selector, and their validators.
_SELECTORS: dict[str, Callable[[Any], Any]] = {
    "role": one_of(ROLES).parse, "provider": text, "region": text, "storage_group": text, "ephemeral": truth,
    "zone": text, "accepts": truth, "share": _share,
}  # fmt: skip


def read_who(value: Any) -> Any:
    """Validate a peer selector: an index, a name, a list of these, `all`, or e.g. `{role: training}`."""
    if isinstance(value, dict):
        for key, entry in value.items():
            try:
                _SELECTORS[word_of(_SELECTORS)(key)](entry)
            except ValueError as error:
                raise ValueError(f"{key}: {error}" if key in _SELECTORS else str(error)) from None
        if not set(value) - {"share"}:
            raise ValueError("must select peers, such as {role: training} or {accepts: false, share: 0.5}")
        return value
    if isinstance(value, list | tuple):
        return tuple(value)
    if isinstance(value, bool) or not isinstance(value, int | str):
        raise ValueError(f"must be peers: a number, a name, a list of these, all, or a role, not {value!r}")
    return value


Who = Annotated[Any, PlainValidator(read_who)]
ArtifactName = Annotated[str, PlainValidator(_artifact_name)]
KindOrAll = Annotated[str, PlainValidator(_kind_or_all)]
Priority = Annotated[str, PlainValidator(one_of(PRIORITIES).parse)]
SignalWord = Annotated[str, PlainValidator(word_of(SIGNALS))]
Size = Annotated[int, PlainValidator(lambda value: int(_amount(value)))]
Rate = Annotated[float | None, PlainValidator(_rate)]
Share = Annotated[Number, Field(ge=0, le=1)]
Time = Annotated[Number, Field(ge=0, le=86400)]
Pause = Annotated[Number, Field(ge=0.1, le=86400)]
_Games = Annotated[Whole, Field(ge=0, le=100_000)]
DataFile = Annotated[Path, PlainValidator(_file)]
LatencyModel = Annotated[Latency, PlainValidator(_latency)]
Burst = Annotated[BurstLoss | None, PlainValidator(_burst)]


# --- the story --------------------------------------------------------------------------------


class Stay(Block):
    """When the machines of a group exist: from `at` to `until`, or in turns of about `each` seconds."""

    at: Time = 0.0
    until: Time | None = None
    each: Pause | None = None

    @model_validator(mode="after")
    def _fits_together(self) -> Stay:
        if self.until is None and self.each is not None:
            raise ValueError("`each` needs `until`, the time by which all have come and gone")
        if self.until is not None and self.until <= self.at + (self.each or 0.0):
            raise ValueError("`until` must be later than `at`, and by more than `each`")
        return self

    def of(self, number: int, count: int) -> tuple[float, float | None]:
        """Return the arrival and departure time of machine `number` out of `count`."""
        if self.each is None or self.until is None:
            return self.at, self.until
        start = self.at + (self.until - self.each - self.at) * number / count
        # Multiples of the golden ratio spread the lengths evenly over 0.5 to 1.5 times `each`.
        return start, min(self.until, start + self.each * (0.5 + number * 0.6180339887 % 1))


@dataclass(frozen=True, slots=True)
class Group:
    """`count` identically configured peers. A `named` group is a single peer with exactly that name."""

    count: int
    spec: PeerSpec
    named: bool = False
    stay: Stay | None = None


# --- workload tasks -------------------------------------------------------------------------------


class OnFile(Block):
    """A task about one file. Peers that lack it, or that must run for the task and do not, do nothing."""

    by: Who
    kind: Kind = "models"
    name: ArtifactName = "file"
    at: Time = 10.0


class Save(OnFile):
    """Programs write a file once, or every `every` seconds until `until`. `{n}` in its name is a counter."""

    size: Size = 1_000_000
    at: Time = 5.0
    every: Pause | None = None
    until: Time | None = None
    changed: Share = 1.0  # The fraction of chunks that differ from the previous version.
    spread: Time = 0.0  # Max random delay of each writer's start, in seconds.
    chunk_size: Size | None = None
    same_as: ArtifactName | None = None  # Write a copy of this other file.
    metadata: dict[str, Scalar] = Field(default_factory=dict)
    age: Annotated[Number, Field(ge=-1e9, le=1e9)] = 0.0  # of the file's time; negative: in the future
    games: _Games = 0  # new games in each version of a database
    delete_games: _Games = 0  # The oldest games are deleted first; one always stays.
    begin_again: Switch = False  # The database is deleted, and a new one is made.
    append: Switch = False  # `size` bytes are added to the file's end.

    @model_validator(mode="after")
    def _games_need_a_database(self) -> Save:
        if (self.games or self.delete_games or self.begin_again) and not KINDS[self.kind].has_games:
            raise ValueError(f"{self.kind} have no games: write `kind: games`, or leave out those keys")
        return self


class Publish(Save):
    """Like `Save`, and then the user publishes the file. With `unchanged`, it is published as it is."""

    unchanged: Switch = False
    keep_versions: Annotated[Whole, Field(ge=1, le=MAX_VERSIONS)] | None = None
    expires: Annotated[Whole, Field(ge=1, le=MAX_LIFETIME)] | None = None


class Checkpoints(Block):
    """Programs save several models together, repeatedly. Each file is open and truncated until finished.

    `{n}` in a name is the number of the save, and `{word}` a random word. Other names are overwritten.
    """

    by: Who
    files: Annotated[list[ArtifactName], Field(min_length=1, max_length=64)]
    pointer: ArtifactName | None = None  # a small file that each save writes last, in one step
    at: Time = 5.0
    saves: Annotated[Whole, Field(ge=1, le=10_000)] = 3
    every: Pause = 10.0  # from the end of a save to the start of the next
    writing: Time = 1.0  # for each file
    pause: Time = 0.0  # between two files
    size: Size = 1_000_000
    chunk_size: Size | None = None
    keep: Annotated[Whole, Field(ge=1, le=10_000)] | None = None  # Older saves are deleted.
    delete_first: Switch = False  # The program makes room before it saves.
    diverges: Switch = False  # In the end, the user deletes the last save, if an earlier one is left.

    @model_validator(mode="after")
    def _is_consistent(self) -> Checkpoints:
        if len({*self.files, self.pointer}) <= len(self.files):
            raise ValueError("a name occurs twice: give each file of a save its own")
        if self.delete_first and self.keep is None:
            raise ValueError("`delete_first` deletes nothing without `keep`: add it")
        return self


class Kill(Block):
    """The programs of `checkpoints` are killed, and started again after `seconds`."""

    by: Who
    at: Time = 10.0
    seconds: Pause | None = None
    skip: Switch = False  # They leave the interrupted save as it is, and go on with the next.


class Delete(OnFile):
    """Users delete a file."""


class Take(OnFile):
    """Programs move a delivered file away."""


class Rename(OnFile):
    """Users rename a file."""

    to: ArtifactName


class Offload(OnFile):
    """Users call `offload`."""

    copies: Annotated[Whole, Field(ge=1, le=100)] = 2
    force: Switch = False
    timeout: Pause = 20.0


class OnArtifact(OnFile):
    """A task about an artifact that any peer may have published."""

    origin: Who | None = None


class Pin(OnArtifact):
    """Users call `pin`; without `origin`, for their own artifact."""


class Unpin(OnArtifact):
    """Users call `unpin`; without `origin`, for their own artifact."""


class Wait(OnArtifact):
    """Users call `wait`. With `back`, for the version that is that many rows down in `versions`."""

    back: Annotated[Whole, Field(ge=0, le=MAX_VERSIONS)] = 0
    timeout: Pause = 20.0


class Rollback(OnArtifact):
    """Users call `rollback`, to the version that is `back` rows down in `versions`."""

    back: Annotated[Whole, Field(ge=0, le=MAX_VERSIONS)] = 1
    timeout: Pause = 20.0


class Gc(Block):
    """Users call `gc`."""

    peers: Who
    force: Switch = False
    at: Time = 10.0


class Drain(Block):
    """Users call `drain`. With `destroy`, each machine goes as soon as its drain succeeds."""

    peers: Who
    seconds: Pause = 30.0
    at: Time = 10.0
    destroy: bool = False


class Replace(Block):
    """Machines are lost, and after `seconds` new ones start under the same names, or as `successor`."""

    peers: Who
    successor: Who | None = None  # This peer does not exist before.
    seconds: Time = 5.0
    keep_files: Switch = False  # The user's files are on a volume that survives.
    leftovers: list[ArtifactName] = Field(default_factory=list)  # month-old models in the new machine's image
    backup: Time | None = None  # The new machine gets the data folder and the files of this earlier time.
    at: Time = 10.0


class Train(Block):
    """Peers advertise that they are training, for `seconds`."""

    peers: Who
    at: Time = 5.0
    seconds: Time = 60.0


class Terminate(Block):
    """Machines are terminated permanently. With `notice`, each drains that long and then leaves."""

    peers: Who
    at: Time = 10.0
    notice: Annotated[Number, Field(ge=0, le=3600)] | None = None  # None: immediate power-off.
    spread: Time = 0.0


class Withdraw(OnFile):
    """Users call `withdraw`."""

    spread: Time = 0.0


class Retire(Block):
    """The authority retires peers, and submits the order to peer `by`."""

    peers: Who
    by: Who = 0
    at: Time = 10.0


class Enroll(Block):
    """Peers get new credentials for their names, as when a machine is replaced."""

    peers: Who
    at: Time = 10.0


class Sync(Block):
    """Users of these peers call `sync`."""

    peers: Who
    data_type: KindOrAll = "all"
    targets: Who = "all"
    source: Who | None = None
    priority: Priority = "normal"
    timeout: Pause = 300.0
    reason: str = ""
    at: Time = 10.0


class Signal(Block):
    """A program sends these peers the signal `word` about `node`."""

    peers: Who
    word: SignalWord = "TRAINING_STARTED"
    node: Who = 0
    at: Time = 10.0


class Fill(Block):
    """Peers see their disk as filled to the fraction `used`, with `free` bytes left."""

    peers: Who
    used: Annotated[Number, Field(ge=0, le=0.999)]
    free: Size
    at: Time = 10.0


class Change(Block):
    """Peers reload their configuration with these keys changed."""

    peers: Who
    at: Time = 10.0
    role: Role | None = None
    state: State | None = None
    ephemeral: Switch | None = None
    send_limit: Rate = None
    want: Wants | None = None
    keep: Keeps | None = None
    retention: Retention | None = None


class Day(Block):
    """A new day begins on all peers, which resets their daily budgets."""

    peers: ClassVar[str] = "all"
    at: Time


Task = (
    OnFile | Checkpoints | Kill | Gc | Drain | Replace | Train | Terminate | Retire | Enroll | Sync | Signal
    | Fill | Change | Day
)  # fmt: skip
TASKS: dict[str, type[Block]] = {
    "publish": Publish, "train": Train, "terminate": Terminate, "withdraw": Withdraw, "retire": Retire,
    "enroll": Enroll, "fill": Fill, "change": Change, "day": Day, "sync": Sync, "signal": Signal,
    "save": Save, "delete": Delete, "rename": Rename, "offload": Offload, "pin": Pin, "unpin": Unpin,
    "wait": Wait, "rollback": Rollback, "gc": Gc, "drain": Drain, "replace": Replace, "take": Take,
    "checkpoints": Checkpoints, "kill": Kill,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Planned:
    """A fault as written in the story, with its position. Peer selectors are not resolved yet."""

    word: str
    said: Mapping[str, Any]
    where: str  # The fault's position in the story file, as `file:line:column`.
    # The fault's class. It is stored so that a worker process imports the module of a user-defined fault.
    fault: type[Fault]
    place_of: Mapping[str, str] = field(default_factory=dict)

    def build(self, story: Story) -> list[Fault]:
        """Return the fault, or one per selected peer. Raises `ConfigError` if a selector matches no peer."""
        names = story.names
        try:
            said = dict(self.said)
            for key in (*SOME_PEERS, "peer"):
                value = said.get(key)
                # `plans.build` itself resolves a single `peer`, and plain lists for the other keys.
                alone = value is None or isinstance(value, int | str if key == "peer" else list)
                if alone and value != "all":
                    continue
                meant = self._meant(story, key)
                if key == "peer":
                    return [build(self.word, said | {key: index}, names) for index in meant]
                said[key] = meant
            return [build(self.word, said, names)]
        except PlanError as error:
            where = self.place_of.get(error.key, self.where)
            key = f"{self.word}.{error.key}" if error.key else self.word
            raise ConfigError(f"{where}: {key}: {error}") from None

    def _meant(self, story: Story, key: str) -> list[int]:
        try:
            meant = story.peers_of(read_who(self.said[key]))
        except ValueError as error:
            raise PlanError(key, str(error)) from None
        if not meant:
            raise PlanError(key, story.nobody(self.said[key]))
        return meant


# --- promises and phases --------------------------------------------------------------------------


class SwarmRange(Block):
    """Random faults per seed (swarm testing): at most `most`, starting between `start` and `end`."""

    kinds: Annotated[tuple[str, ...], PlainValidator(several_of(MAKERS, SHORT_WORDS))] = tuple(MAKERS)
    most: Annotated[Whole, Field(ge=1, le=1000)] = 10
    start: Time = 2.0
    end: Time = 30.0


class Liveness(Block):
    """The second phase: faults stop, and a random subset of the peers (at least `core`) keeps running."""

    within: Annotated[Number, Field(ge=0.5, le=86400)] = 120.0
    core: Annotated[Number, Field(ge=0.01, le=1)] = 1.0


class Promises(Block):
    """A story's promises. `always` adds to the built-in ones; `eventually` maps to deadlines in seconds."""

    always: Annotated[tuple[str, ...], PlainValidator(several_of((*ALWAYS, *OPTIONAL)))] = ()
    eventually: dict[
        Annotated[str, PlainValidator(word_of(EVENTUALLY))], Annotated[Number, Field(ge=0.25, le=86400)]
    ] = Field(default_factory=dict)
    sometimes: Annotated[tuple[str, ...], PlainValidator(lambda value: several_of(sometimes())(value))] = ()
    limits: dict[
        Annotated[str, PlainValidator(word_of(MEASURES))], Annotated[Number, Field(ge=0, le=1e15)]
    ] = Field(default_factory=dict)  # measure -> upper bound


@dataclass(frozen=True, slots=True)
class Story:
    """A whole story."""

    name: str
    about: str = ""
    file: str = ""
    groups: tuple[Group, ...] = (Group(5, PeerSpec("peer")),)
    found_at: Who = (0, 1)  # The seed nodes.
    weather: Weather = field(default_factory=Weather)
    carrier: str = "unlimited"
    wire: str = "sized"
    shuffle: bool = False
    acquainted: bool = False  # peers that run from the start already know each other
    copies: int = 3
    # The protocol settings that all peers share.
    settings: ProtocolSettings = field(default_factory=ProtocolSettings)
    starting: float = 0.0  # Peers start at random times within this many seconds.
    tasks: tuple[Task, ...] = ()
    planned: tuple[Planned, ...] = ()
    swarm: SwarmRange | None = None
    safety: float = 60.0
    liveness: Liveness = field(default_factory=Liveness)
    promises: Promises = field(default_factory=Promises)
    quick: int | None = None  # The number of peers to use when the story runs in the quick suite.
    said: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)  # the parsed YAML

    hooks: Hooks = field(default_factory=Hooks, compare=False)

    def using(self, **hooks: Any) -> Story:
        """Return the story with these fields of `Hooks` set."""
        return replace(self, hooks=replace(self.hooks, **hooks))

    @property
    def specs(self) -> list[PeerSpec]:
        """Every peer, in order."""
        specs: list[PeerSpec] = []
        for group in self.groups:
            for number in range(group.count):
                spec = group.spec if group.named else replace(group.spec, name=f"{group.spec.name}-{number}")
                specs.append(
                    replace(spec, there=(group.stay.of(number, group.count),)) if group.stay else spec
                )
        return specs

    @property
    def names(self) -> list[str]:
        """The names of all peers, in order."""
        return [spec.name for spec in self.specs]

    @property
    def has_lifecycle(self) -> bool:
        """Whether users do more than publish and withdraw. The oracle then checks the `GUARANTEES`."""
        specs = (group.spec for group in self.groups)
        return (
            "guarantees" in self.promises.eventually
            or any(spec.share or spec.deliver or spec.rules.collects for spec in specs)
            or any(
                isinstance(task, Delete | Rename | Offload | OnArtifact | Gc | Drain | Replace | Checkpoints)
                for task in self.tasks
            )
            or any(isinstance(task, Save) and task.games for task in self.tasks)
        )

    @property
    def seeds(self) -> tuple[int, ...]:
        """The indices of the seed nodes."""
        return tuple(self.peers_of(self.found_at))

    def weather_there(self) -> Weather:
        """Return the network conditions, with the latency model bound to the peers' locations.

        Raises `ConfigError` if a latency matrix lacks a peer.
        """
        latency = self.weather.latency
        if isinstance(latency, Matrix):
            return replace(self.weather, latency=latency.among(self.specs))
        if not isinstance(latency, Regions):
            return self.weather
        # Each run gets a fresh cache of base delays, so that runs do not affect each other.
        regions = [spec.region or spec.provider for spec in self.specs]
        return replace(self.weather, latency=replace(latency, region=regions, _base={}))

    def plan(self) -> list[Fault]:
        """Return the faults that the story lists explicitly."""
        return [fault for planned in self.planned for fault in planned.build(self)]

    def peers_of(self, who: Who) -> list[int]:
        """Return the indices of the peers that a selector matches. Raises `ValueError`."""
        specs = self.specs
        members = [i for i, spec in enumerate(specs) if not spec.stranger]
        if isinstance(who, Mapping):
            keys = who.keys() - {"share"}
            found = [i for i in members if all(getattr(specs[i], key) == who[key] for key in keys)]
            # `share` picks evenly spaced peers, not the first ones.
            count = round(who.get("share", 1.0) * len(found))
            return [found[index * len(found) // count] for index in range(count)]
        if who == "all":
            return members
        names = [spec.name for spec in specs]
        listed = who if isinstance(who, tuple) else (who,)
        return [peer_number(each, names) for each in listed]

    def nobody(self, who: Who) -> str:
        """Explain why a selector matches no peer, and which values would match."""
        for key, value in who.items() if isinstance(who, Mapping) else ():
            known = dict.fromkeys(str(getattr(spec, key)) for spec in self.specs) if key != "share" else {}
            if known and str(value) not in known:
                as_said = {"True": "true", "False": "false"}
                there = [as_said.get(word, word) for word in known if word not in ("", "None")]
                why = f"{key} is {' or '.join(there[:8])} here" if there else f"no peer has a {key}"
                return f"matches no peer in this story: {why}"
        return "matches no peer in this story"

    def scaled(self, peers: int) -> Story:
        """Return the story scaled to `peers` peers. Groups keep their proportions and at least one peer."""
        if all(group.named for group in self.groups):
            # For a cluster file, keep the first hosts.
            return replace(self, groups=self.groups[:peers])
        fixed = sum(group.count for group in self.groups if group.named)
        free = [group for group in self.groups if not group.named]
        total = sum(group.count for group in free)
        if not free or peers - fixed < len(free):
            least = fixed + len(free)
            raise ConfigError(f"{self.file or self.name}: needs at least {least} peers, not {peers}")
        left, counts = peers - fixed, {}
        for number, group in enumerate(free):
            rest = len(free) - number - 1
            share = left - rest if rest == 0 else max(1, round((peers - fixed) * group.count / total))
            counts[id(group)] = share = min(share, left - rest)
            left -= share
        groups = tuple(
            group if group.named else replace(group, count=counts[id(group)]) for group in self.groups
        )
        story = replace(self, groups=groups)
        story.plan()
        try:
            for task in story.tasks:
                story.peers_of(task.by if isinstance(task, OnFile | Checkpoints | Kill) else task.peers)
            if not story.seeds:
                raise ValueError("no seed node is left")
            story.weather_there()
        except ValueError as error:
            raise ConfigError(f"{self.file or self.name}: with {peers} peers, {error}") from None
        return story
