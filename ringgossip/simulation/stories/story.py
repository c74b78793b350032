"""A story as data: who is there, what the network is like, what happens, and what must hold.

`schema` reads stories from YAML, and `running` runs them for one seed.
`scaled` returns the same story with another number of peers; peers that the story
names keep their names.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, ClassVar

from pydantic import Field, PlainValidator

from ringgossip.config.schema import Block, Kind, Number, Role, State, Switch, Whole
from ringgossip.content.record import Scalar
from ringgossip.errors import ConfigError
from ringgossip.protocol.settings import ProtocolSettings
from ringgossip.simulation.faults.plans import MAKERS, SHORT_WORDS, SOME_PEERS, PlanError, build, peer_number
from ringgossip.simulation.faults.schedule import Fault
from ringgossip.simulation.net.latency_matrix import Matrix
from ringgossip.simulation.net.network import Regions, Weather
from ringgossip.simulation.peer_spec import PeerSpec
from ringgossip.simulation.stories.hooks import Hooks
from ringgossip.simulation.stories.promises import ALWAYS, EVENTUALLY, MEASURES, OPTIONAL, sometimes
from ringgossip.simulation.stories.value_types import (
    ArtifactName,
    KindOrAll,
    Pause,
    Priority,
    Rate,
    Share,
    SignalWord,
    Size,
    Time,
    Who,
    read_who,
    several_of,
    word_of,
)


def _is_like(spec: PeerSpec, who: Mapping[str, Any]) -> bool:
    return all(getattr(spec, key) == value for key, value in who.items() if key != "share")


@dataclass(frozen=True, slots=True)
class Group:
    """So many peers that are alike; one that has a name of its own is never more than one."""

    count: int
    spec: PeerSpec
    named: bool = False


# --- what happens ---------------------------------------------------------------------------------


class Publish(Block):
    """Files are published; `every` so many seconds until `until`, else once."""

    by: Who
    kind: Kind = "models"
    name: ArtifactName = "file"
    size: Size = 1_000_000
    at: Time = 5.0
    every: Pause | None = None
    until: Time | None = None
    changed: Share = 1.0  # The share of a next version's chunks that is new.
    spread: Time = 0.0  # Each publisher begins up to so many seconds later, at random.
    chunk_size: Size | None = None
    same_as: ArtifactName | None = None  # A copy of this file, under another name.
    metadata: dict[str, Scalar] = Field(default_factory=dict)


class Train(Block):
    """Peers train for a while, and say so."""

    peers: Who
    at: Time = 5.0
    seconds: Time = 60.0


class Terminate(Block):
    """A machine goes and does not come back; with `notice` its peer says goodbye so many seconds later."""

    peers: Who
    at: Time = 10.0
    notice: Annotated[Number, Field(ge=0, le=3600)] | None = None  # None: the machine is dark at once.
    spread: Time = 0.0


class Withdraw(Block):
    """Peers withdraw a file that they published; who has not, or does not run, does nothing."""

    by: Who
    kind: Kind = "models"
    name: ArtifactName = "file"
    at: Time = 10.0
    spread: Time = 0.0


class Retire(Block):
    """The authority retires peers; `by` is handed the order."""

    peers: Who
    by: Who = 0
    at: Time = 10.0


class Enroll(Block):
    """Peers get new credentials for their name, as a machine does that takes the place of another."""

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
    """A program tells these peers what happened at `node`."""

    peers: Who
    word: SignalWord = "TRAINING_STARTED"
    node: Who = 0
    at: Time = 10.0


class Fill(Block):
    """Peers see that this share of their disk is used, and so many bytes are free."""

    peers: Who
    used: Annotated[Number, Field(ge=0, le=0.999)]
    free: Size
    at: Time = 10.0


class Change(Block):
    """Peers read their configuration again, in which these keys were changed."""

    peers: Who
    at: Time = 10.0
    role: Role | None = None
    state: State | None = None
    ephemeral: Switch | None = None
    send_limit: Rate = None


class Day(Block):
    """A new day begins for everybody."""

    peers: ClassVar[str] = "all"
    at: Time


Task = Publish | Train | Terminate | Withdraw | Retire | Enroll | Sync | Signal | Fill | Change | Day


@dataclass(frozen=True, slots=True)
class Planned:
    """A fault as the story says it, and where; peers are numbers or names still."""

    word: str
    said: Mapping[str, Any]
    where: str  # file:line:column
    fault: type[Fault]  # makes a worker process import the module of a user's fault
    place_of: Mapping[str, str] = field(default_factory=dict)

    def build(self, story: "Story") -> list[Fault]:
        """Return the fault, or one for each peer that is meant; raises `ConfigError` if nobody is."""
        names = story.names
        try:
            said, each = dict(self.said), [dict(self.said)]
            for key in (*SOME_PEERS, "peer"):
                value = said.get(key)
                # One number or name of a `peer`, and a list of others, are for `build`.
                alone = value is None or isinstance(value, int | str if key == "peer" else list)
                if alone and value != "all":
                    continue
                meant = self._meant(story, key)
                if key == "peer":
                    each = [said | {key: index} for index in meant]
                else:
                    said[key] = meant
                    each = [said]
            return [build(self.word, one, names) for one in each]
        except PlanError as error:
            where = self.place_of.get(error.key, self.where)
            key = f"{self.word}.{error.key}" if error.key else self.word
            raise ConfigError(f"{where}: {key}: {error}") from None

    def _meant(self, story: "Story", key: str) -> list[int]:
        try:
            meant = story.peers_of(read_who(self.said[key]))
        except ValueError as error:
            raise PlanError(key, str(error)) from None
        if not meant:
            raise PlanError(key, story.nobody(self.said[key]))
        return meant


# --- what must hold -------------------------------------------------------------------------------


class SwarmRange(Block):
    """Faults drawn for each seed: which kinds exist at all, then how many, then each one."""

    kinds: Annotated[tuple[str, ...], PlainValidator(several_of(MAKERS, SHORT_WORDS))] = tuple(MAKERS)
    most: Annotated[Whole, Field(ge=1, le=1000)] = 10
    start: Time = 2.0
    end: Time = 30.0


class Liveness(Block):
    """The second phase: faults stop, and only a random core, at least this share of the peers, runs."""

    within: Annotated[Number, Field(ge=0.5, le=86400)] = 120.0
    core: Annotated[Number, Field(ge=0.01, le=1)] = 1.0


class Promises(Block):
    """What must hold: `always` beside what is always checked, `eventually` within so many seconds."""

    always: Annotated[tuple[str, ...], PlainValidator(several_of((*ALWAYS, *OPTIONAL)))] = ()
    eventually: dict[
        Annotated[str, PlainValidator(word_of(EVENTUALLY))], Annotated[Number, Field(ge=0.25, le=86400)]
    ] = Field(default_factory=dict)
    sometimes: Annotated[tuple[str, ...], PlainValidator(lambda value: several_of(sometimes())(value))] = ()
    limits: dict[
        Annotated[str, PlainValidator(word_of(MEASURES))], Annotated[Number, Field(ge=0, le=1e15)]
    ] = Field(default_factory=dict)  # measure -> the most it may be


@dataclass(frozen=True, slots=True)
class Story:
    """A whole story."""

    name: str
    about: str = ""
    file: str = ""
    groups: tuple[Group, ...] = (Group(5, PeerSpec("peer")),)
    found_at: Who = (0, 1)  # Whom newcomers can find: the seeds.
    weather: Weather = field(default_factory=Weather)
    carrier: str = "unlimited"
    wire: str = "sized"
    shuffle: bool = False
    acquainted: bool = False  # all who run at the start know each other, as after a long time together
    copies: int = 3
    settings: ProtocolSettings = field(default_factory=ProtocolSettings)  # of all peers
    starting: float = 0.0  # Peers start within so many seconds of each other.
    tasks: tuple[Task, ...] = ()
    planned: tuple[Planned, ...] = ()
    swarm: SwarmRange | None = None
    safety: float = 60.0
    liveness: Liveness = field(default_factory=Liveness)
    promises: Promises = field(default_factory=Promises)
    quick: int | None = None  # How many peers it has in the quick suite.
    said: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)  # the words of its file

    hooks: Hooks = field(default_factory=Hooks, compare=False)  # what a program adds

    def using(self, **hooks: Any) -> "Story":
        """Return the same story with what a program adds: the fields of `Hooks`."""
        return replace(self, hooks=replace(self.hooks, **hooks))

    @property
    def specs(self) -> list[PeerSpec]:
        """Every peer, in order."""
        specs: list[PeerSpec] = []
        for group in self.groups:
            if group.named:
                specs.append(group.spec)
            else:
                base = group.spec.name
                specs += [replace(group.spec, name=f"{base}-{number}") for number in range(group.count)]
        return specs

    @property
    def names(self) -> list[str]:
        """The names of all peers, in order."""
        return [spec.name for spec in self.specs]

    @property
    def seeds(self) -> tuple[int, ...]:
        """The numbers of the peers that newcomers can find."""
        return tuple(self.peers_of(self.found_at))

    def weather_there(self) -> Weather:
        """Return the weather of this cast: latency by regions must know where everybody stands.

        Raises `ConfigError` if a matrix of latencies lacks somebody.
        """
        latency = self.weather.latency
        if isinstance(latency, Matrix):
            return replace(self.weather, latency=latency.among(self.specs))
        if not isinstance(latency, Regions):
            return self.weather
        # A table of its own for each run: what was drawn for one must not be seen by another.
        places = [spec.region or spec.provider for spec in self.specs]
        return replace(self.weather, latency=replace(latency, region=places, _base={}))

    def plan(self) -> list[Fault]:
        """Return the faults that the story names itself."""
        return [fault for planned in self.planned for fault in planned.build(self)]

    def peers_of(self, who: Who) -> list[int]:
        """Return the numbers of the peers that a task means; raises `ValueError`."""
        specs = self.specs
        if isinstance(who, Mapping):
            found = [i for i, spec in enumerate(specs) if not spec.stranger and _is_like(spec, who)]
            # A share of them: not the first ones, but evenly from all of them.
            count = round(who.get("share", 1.0) * len(found))
            return [found[place * len(found) // count] for place in range(count)]
        if who == "all":
            return [i for i, spec in enumerate(specs) if not spec.stranger]
        names = [spec.name for spec in specs]
        listed = who if isinstance(who, tuple) else (who,)
        return [peer_number(each, names) for each in listed]

    def nobody(self, who: Who) -> str:
        """Say why a task or fault means nobody, and what there is instead."""
        for key, value in who.items() if isinstance(who, Mapping) else ():
            known = dict.fromkeys(str(getattr(spec, key)) for spec in self.specs) if key != "share" else {}
            if known and str(value) not in known:
                as_said = {"True": "true", "False": "false"}
                there = [as_said.get(word, word) for word in known if word not in ("", "None")]
                why = f"{key} is {' or '.join(there[:8])} here" if there else f"nobody has a {key}"
                return f"names nobody in this story: {why}"
        return "names nobody in this story"

    def scaled(self, peers: int) -> "Story":
        """Return the story with so many peers: groups keep their shares, at least one each."""
        if all(group.named for group in self.groups):
            # Hosts of a cluster file: the first of them.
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
                story.peers_of(task.by if isinstance(task, Publish | Withdraw) else task.peers)
            if not story.seeds:
                raise ValueError("no peer is left that newcomers could find")
            story.weather_there()
        except ValueError as error:
            raise ConfigError(f"{self.file or self.name}: with {peers} peers, {error}") from None
        return story
