"""Read stories from YAML. Each problem is reported as one line with file, line and column.

A user's `distributed_hosts.yaml` is also accepted, and becomes a story of an ordinary day on its hosts.
`suppose` adds a task or a fault to a story, to answer "what if ...?".

Pydantic validates each block on its own. Constraints across several values (a fault that names a missing
peer, a promise that cannot be kept) are checked last.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import Annotated, Any

from pydantic import AfterValidator, Field, PlainValidator, ValidationError, model_validator

from ringgossip.config import model
from ringgossip.config.bucket import Bucket
from ringgossip.config.checks import did_you_mean, unquoted
from ringgossip.config.hosts_file import ClusterRules, is_hosts_file, read_hosts_file
from ringgossip.config.loading import host_config
from ringgossip.config.settings import DeliverRule, Keep, ShareFolder, Streams, check_zone
from ringgossip.config.yaml_nodes import (
    Document,
    FilePosition,
    KeyPath,
    Problem,
    dotted,
    read_document,
    read_text,
    refusal,
)
from ringgossip.errors import ConfigError, UsageError
from ringgossip.filters import Filter
from ringgossip.identity import check_node_name
from ringgossip.identity.certificate import read_rights
from ringgossip.kinds import KINDS
from ringgossip.protocol.settings import ProtocolSettings, RuleSettings, rules_of, setting_types
from ringgossip.simulation.disk import DiskTimes
from ringgossip.simulation.faults.plans import FAULTS
from ringgossip.simulation.net.links import ADDS_FIELDS
from ringgossip.simulation.net.network import Weather
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.stories.arrivals import read_arrivals
from ringgossip.simulation.stories.field_types import (
    Block,
    Exclusions,
    Keeps,
    Kind,
    Kinds,
    Number,
    Retention,
    Role,
    State,
    Strategy,
    Switch,
    Text,
    Wants,
    Whole,
    sentence,
)
from ringgossip.simulation.stories.story import (
    TASKS,
    Burst,
    Checkpoints,
    DataFile,
    Group,
    LatencyModel,
    Liveness,
    Planned,
    Promises,
    Rate,
    Save,
    Share,
    Size,
    Stay,
    Story,
    SwarmRange,
    Task,
    Who,
    word_of,
)

# --- YAML blocks that are converted before they go into a `Story` ---------------------------------

_Minute = Annotated[Number, Field(ge=0, le=60)]


class FolderBlock(Block):
    """An entry of `share:` or `deliver:`. A simulated machine needs no path."""

    kind: Kind
    match: Text = "*"


class ShareBlock(FolderBlock):
    """An entry of `share:`."""

    after: Text = ""
    mirror: Switch = False
    commits: Switch = False

    @model_validator(mode="after")
    def _suits_its_kind(self) -> ShareBlock:
        if self.after and KINDS[self.kind].has_games:
            raise ValueError(f"{self.kind} cannot be pointers: leave out `after`, or write `kind: files`")
        if self.mirror and KINDS[self.kind].has_games:
            raise ValueError(f"{self.kind} cannot be mirrored: leave out `mirror`")
        if self.commits and (self.after or not self.mirror):
            raise ValueError("only a mirror has commits: add `mirror: true`, and leave out `after`")
        return self


class DeliverBlock(FolderBlock):
    """An entry of `deliver:`."""

    by_node: Switch | None = None
    once: Switch = False


class PeerBlock(Block):
    """A group of identically configured peers."""

    name: Annotated[Text, AfterValidator(check_node_name)] | None = None
    arrivals: DataFile | None = None
    speed: Annotated[Number, Field(ge=1, le=1e6)] = 1.0
    notice: Annotated[Number, Field(ge=0, le=3600)] | None = None
    stay: Stay | None = None
    count: Annotated[Whole, Field(ge=1, le=10_000)] = 1
    role: Role = "selfplay"
    ephemeral: Switch = False
    provider: Text = ""
    storage_group: Text | None = None
    zone: Annotated[Text, AfterValidator(check_zone)] = ""
    accepts: Switch = True
    udp_blocked: Switch = False
    up: Rate = None
    down: Rate = None
    streams: Annotated[Streams, PlainValidator(model.block(Streams).parse)] | None = None
    want: Wants | None = None
    receive: Kinds | None = None
    region: Text = ""
    max_concurrent: Annotated[Whole, Field(ge=1, le=1000)] | None = None
    version: Annotated[str, PlainValidator(word_of(ADDS_FIELDS))] = "current"
    may: Annotated[list[Text], AfterValidator(read_rights)] | None = None
    reads: Annotated[list[Text], AfterValidator(read_rights)] | None = None
    joined: Switch = False
    stranger: Switch = False
    certified: Switch = False
    state: State | None = None
    strategy: Strategy | None = None
    keep_newest: Annotated[Whole, Field(ge=0, le=10**6)] | None = None
    keep: Keeps | None = None
    retention: Retention | None = None
    share: list[ShareBlock] = Field(default_factory=list)
    deliver: list[DeliverBlock] = Field(default_factory=list)
    collect: Switch = False
    send_limit: Rate = None
    receive_limit: Rate = None
    day_budget: Size | None = None
    bucket: Annotated[Bucket, PlainValidator(model.block(Bucket).parse)] | None = None
    disk_capacity: Size | None = None
    disk_sync: _Minute | None = None
    disk_rate: Rate = None


class ClusterFileBlock(Block):
    """The hosts of a cluster file."""

    cluster_file: Text
    alive: Annotated[Whole, Field(ge=1, le=10_000)] | None = None


class NetworkBlock(Block):
    """The `network` block: the fields of `Weather`, plus the bandwidth model and the wire encoding."""

    latency: LatencyModel | None = None
    loss: Share = 0.0
    burst: Burst = None
    duplication: Share = 0.0
    reordering: Share = 0.0
    reorder_delay: _Minute = 0.0
    corruption: Share = 0.0
    mtu: Annotated[Whole, Field(ge=576, le=65535)] = 0
    mapping_seconds: Annotated[Number, Field(ge=1, le=3600)] = 0.0
    carrier: Annotated[str, PlainValidator(word_of(("unlimited", "pieces", "fluid")))] | None = None
    wire: Annotated[str, PlainValidator(word_of(("sized", "real")))] = "sized"


class StoryFile(Block):
    """The top-level keys of a story file."""

    story: Text | None = None
    about: Text = ""
    peers: Any = 5
    seeds: Who | None = None
    network: NetworkBlock = NetworkBlock()
    copies: Annotated[Whole, Field(ge=0, le=100)] = 3
    shuffle: Switch = False
    acquainted: Switch = False
    starting: Annotated[Number, Field(ge=0, le=3600)] = 0.0
    settings: Any = None
    workload: Any = None
    faults: Any = None
    swarm: SwarmRange | None = None
    safety: Annotated[Number, Field(ge=0.1, le=86400)] = 60.0
    liveness: Liveness = Liveness()
    promises: Promises = Promises()
    quick: Annotated[Whole, Field(ge=1, le=200)] | None = None
    exclude: Exclusions | None = None


BLOCKS: dict[str, type[Block]] = {
    "network": NetworkBlock, "swarm": SwarmRange, "liveness": Liveness, "promises": Promises,
}  # fmt: skip
_IN_GROUP: dict[str, type[Block]] = {"stay": Stay, "share": ShareBlock, "deliver": DeliverBlock}
_NAMES = ("peers", "by", "targets", "source", "node", "origin", "successor")  # keys of tasks that name peers
# Keys that are copied unchanged from the file into the `Story`.
_COPIED_KEYS = (
    "about", "shuffle", "acquainted", "copies", "starting", "swarm", "safety", "liveness", "quick",
)  # fmt: skip
SUPPOSED = "--if"  # the "file name" in errors from `suppose`


def read_story(path: Path, changes: Mapping[str, Any] | None = None) -> Story:
    """Read a story or a cluster file. Raises `ConfigError` with one line per problem.

    `changes` overrides values by dotted key: `{"network.loss": 0.1}`. List entries are selected by index or
    by name: `workload.publish.size` sets the size in every `publish` task.
    """
    document = read_document(path)
    if is_hosts_file(document.value):
        rules = read_hosts_file(path, document)
        ready = [host for host in rules.hosts.values() if host.state == "ready"]
        if not any(host.reachable for host in ready):
            why = "that is ready can be dialled" if ready else "is ready"
            position = document.position_of(("hosts",))
            where = f"{path}:{position.line}:{position.column}"
            raise ConfigError(f"{where}: hosts: none {why}: there is nothing to simulate")
        document = read_text(ordinary_day(path, rules), str(path))
    for key, value in (changes or {}).items():
        if not _put(document.value, key.split("."), value):
            raise ConfigError(f"{path}: {key}: there is no such key in this story")
    return _Reader(path, document).story()


def story_of(data: Mapping[str, Any]) -> Story:
    """Return the story whose file has this data. Raises `ConfigError`."""
    return _Reader(Path(f"{data.get('story', 'story')}.yaml"), Document(dict(data))).story()


def read_varied(path: Path, changes: Mapping[str, Any]) -> Story:
    """Like `read_story`, except that `changes["peers"]` may be a number, which scales the story."""
    peers = changes.get("peers")
    if type(peers) is not int:
        return read_story(path, changes)
    return read_story(path, {key: value for key, value in changes.items() if key != "peers"}).scaled(peers)


def _put(block: Any, steps: Sequence[str], value: Any) -> int:
    """Set the value at a key path, creating missing blocks. Return how many values were set."""
    step, *rest = steps
    if isinstance(block, list) and not step.isdecimal():
        return sum(_put(each, steps, value) for each in block if isinstance(each, dict) and step in each)
    if isinstance(block, list):
        number = int(step)
        if number < len(block) and rest:
            return _put(block[number], rest, value)
        block[number : number + 1] = [value] if number < len(block) else []
        return int(number < len(block))
    if not isinstance(block, dict):
        return 0
    if rest and block.get(step) is None:
        block[step] = {}
    if rest:
        return _put(block[step], rest, value)
    block[step] = value
    return 1


def suppose(story: Story, text: str) -> Story:
    """Return the story with one more task or fault, such as `crash: {peer: 3}`. Raises `ConfigError`."""
    given = read_text(text, SUPPOSED)
    block = "workload"
    if isinstance(given.value, dict) and len(given.value) == 1:
        [(word, inner)] = given.value.items()
        if word not in TASKS and word not in FAULTS:
            close = did_you_mean(word, (*FAULTS, *TASKS))
            raise ConfigError(f"{SUPPOSED}:1:1: {word}: is not a fault or task{close}")
        block = "faults" if word in FAULTS else "workload"
        known = TASKS[word].model_fields if word in TASKS else [field.name for field in fields(FAULTS[word])]
        if isinstance(inner, dict) and "at" in known:
            # Default to a third of the safety phase: the cluster has settled by then, and time remains.
            inner.setdefault("at", round(story.safety / 3))
    moved = Document(
        {block: [given.value]},
        {(block, 0, *path): position for path, position in given.keys.items()},
        {(block, 0, *path): position for path, position in given.values.items()},
        given.problems,
    )
    asked = _Reader(Path(SUPPOSED), moved).more(story)
    return replace(asked, about=f"{story.about} What if {text.strip()}?".strip())


class _Reader:
    """Validates one document and collects its problems."""

    def __init__(self, path: Path, document: Document) -> None:
        self._path = path
        self._document = document
        self._problems = list(document.problems)

    def story(self) -> Story:
        top = self._document.value
        if not isinstance(top, dict):
            raise ConfigError(f"{self._path}:1:1: must be keys and values, for example `story: my_story`")
        # An empty block means the defaults.
        given: dict[str, Any] = {
            key: {} if value is None and key in BLOCKS else value for key, value in top.items()
        }
        said = self._read(StoryFile, given, ()) or StoryFile()
        values, settings = self._settings(said.settings)
        if "copies" not in said.model_fields_set and "rules.copies" in values:
            said = said.model_copy(update={"copies": settings.rules.copies})
        common = replace(settings.rules, copies=said.copies)
        rules = {name: value for name, value in values.items() if name.startswith("rules.")}
        groups = self._groups(said.peers, common, rules, said.exclude, said.safety)
        tasks, planned = self._tasks(), self._faults()
        self._raise()
        promises = said.promises
        if not promises.eventually:
            usual = dict.fromkeys(("L1", "L2"), min(120.0, said.liveness.within))
            promises = promises.model_copy(update={"eventually": usual})
        network, carrier = said.network, said.network.carrier
        if carrier is None:
            # Rate limits need the `pieces` carrier, unless the story names a cheaper one.
            limited = any(group.spec.up or group.spec.down for group in groups)
            thin = any(each.word == "thin_line" for each in planned)
            carrier = "pieces" if limited or thin else "unlimited"
        weather = {key: getattr(network, key) for key in network.model_fields_set - {"carrier", "wire"}}
        story = Story(
            name=said.story or self._path.stem,
            file=str(self._path),
            groups=groups,
            weather=Weather(**weather),
            carrier=carrier,
            wire=network.wire,
            settings=settings,
            tasks=tuple(task for _, task in tasks),
            planned=planned,
            promises=promises,
            said=top,
            **{key: getattr(said, key) for key in _COPIED_KEYS},
        )
        story = self._seeds(story, said.seeds)
        self._fits(story, tasks)
        self._possible(story)
        self._raise()
        return story

    def more(self, story: Story) -> Story:
        """Return the story with this document's tasks and faults added."""
        tasks, planned = self._tasks(), self._faults()
        self._raise()
        if story.carrier == "unlimited" and any(each.word == "thin_line" for each in planned):
            story = replace(story, carrier="pieces")
        self._fits(replace(story, planned=planned), tasks)
        self._raise()
        said = dict(story.said)
        for block, entries in self._document.value.items():
            said[block] = [*(said.get(block) or ()), *entries]
        more = tuple(task for _, task in tasks)
        return replace(story, tasks=story.tasks + more, planned=story.planned + planned, said=said)

    # --- blocks -----------------------------------------------------------------------------

    def _read[B: Block](self, kind: type[B], value: Any, path: KeyPath) -> B | None:
        """Validate the block at `path`. If it is invalid, record its problems and return None."""
        try:
            return kind.model_validate(value, context={"folder": self._path.parent})
        except ValidationError as error:
            for each in error.errors():
                # Pydantic appends "[key]" to the location of an invalid mapping key.
                inner: KeyPath = tuple(step for step in each["loc"] if step != "[key]")
                if isinstance(cause := each.get("ctx", {}).get("error"), model.Invalid):
                    for mistake in cause.invalid_values:
                        self._problem((*path, *inner, *mistake.path), mistake.text, at_key=mistake.at_key)
                    continue
                block = BLOCKS.get(str(inner[0]), kind) if len(inner) > 1 and not path else kind
                if kind is PeerBlock and len(inner) > 1:
                    block = _IN_GROUP.get(str(inner[0]), block)
                unknown = each["type"] == "extra_forbidden"
                self._problem((*path, *inner), sentence(each, block.model_fields), at_key=unknown)
        return None

    def _entries(self, key: str) -> list[tuple[KeyPath, str, Any]]:
        """Return the entries of a list of `{word: {...}}`."""
        value = self._document.value.get(key)
        if value is None:
            return []
        if not isinstance(value, list):
            self._problem((key,), "must be a list of entries like `- {pause: {at: 5, peer: 1}}`")
            return []
        found = []
        known: Mapping[str, Any]
        known, what = (FAULTS, "fault") if key == "faults" else (TASKS, "task")
        for number, entry in enumerate(value):
            path: KeyPath = (key, number)
            if not isinstance(entry, dict) or len(entry) != 1:
                self._problem(path, "must be one word and its keys, for example `{pause: {at: 5, peer: 1}}`")
                continue
            [(word, inner)] = entry.items()
            if word not in known:
                self._problem((*path, word), f"is not a {what}{did_you_mean(word, known)}", at_key=True)
            elif not isinstance(inner, dict):
                self._problem((*path, word), "must be a block of keys and values")
            else:
                found.append(((*path, word), word, inner))
        return found

    # --- sections -----------------------------------------------------------------------------

    def _settings(self, value: Any) -> tuple[dict[str, Any], ProtocolSettings]:
        """Return the story's overrides by dotted setting name, and the resulting protocol settings."""
        values: dict[str, Any] = {}
        paths: dict[str, KeyPath] = {}

        def walk(block: Any, path: KeyPath) -> None:
            if isinstance(block, dict):
                for key, entry in block.items():
                    walk(entry, (*path, key))
            else:
                name = ".".join(map(str, path[1:]))
                values[name], paths[name] = block, path

        settings = ProtocolSettings()
        if value is not None and not isinstance(value, dict):
            self._problem(
                ("settings",), "must be a block of keys and values, for example `gossip: {fanout: 5}`"
            )
            return {}, settings
        walk(value or {}, ("settings",))
        try:
            return values, settings.with_values(values)
        except UsageError as error:
            for line in str(error).splitlines():
                name, _, text = line.partition(": ")
                path = paths.get(name, ("settings",))
                self._problem(path, text, at_key=name not in setting_types())
            return {}, settings

    def _groups(
        self,
        value: Any,
        common: RuleSettings,
        rules: Mapping[str, Any],
        exclude: tuple[tuple[str, tuple[str, ...]], ...] | None,
        safety: float,
    ) -> tuple[Group, ...]:
        path: KeyPath = ("peers",)
        value = unquoted(value)
        if isinstance(value, int) and not isinstance(value, bool):
            if not 1 <= value <= 10_000:
                self._problem(path, f"must be from 1 to 10000, not {value}")
                return ()
            value = [{"count": value}]
        if isinstance(value, dict) and "cluster_file" in value:
            hosts = self._read(ClusterFileBlock, value, path)
            if hosts is None:
                return ()
            try:
                groups = cluster_groups(self._path.parent / hosts.cluster_file, hosts.alive)
                for number, group in enumerate(groups if rules else ()):
                    own = ProtocolSettings(rules=group.spec.rules).with_values(rules).rules
                    groups[number] = replace(group, spec=replace(group.spec, rules=own))
            except ConfigError as error:
                self._problem((*path, "cluster_file"), str(error))
                return ()
        elif isinstance(value, list) and value:
            blocks = [self._read(PeerBlock, entry, (*path, number)) for number, entry in enumerate(value)]
            groups = []
            for number, block in enumerate(blocks):
                if block is not None and block.arrivals is not None:
                    groups += self._arriving(block, group_of(block, common), (*path, number), safety)
                elif block is not None:
                    groups.append(group_of(block, common))
                    for key in ("speed", "notice"):
                        if key in block.model_fields_set:
                            self._problem((*path, number, key), "requires `arrivals: FILE`")
        else:
            self._problem(path, "must be a number, a list of groups, or {cluster_file: ...}")
            return ()
        names = [group.spec.name for group in groups]
        for number, name in enumerate(names):
            if name in names[:number]:
                self._problem((*path, number), f"another group is also called {name!r}: rename one")
        if exclude:
            groups = [
                replace(group, spec=replace(group.spec, rules=replace(group.spec.rules, exclude=exclude)))
                for group in groups
            ]
        return tuple(groups)

    def _arriving(self, block: PeerBlock, alike: Group, path: KeyPath, safety: float) -> list[Group]:
        """Return one group per machine in the `arrivals` file."""
        for key in ("name", "count", "stay"):
            if key in block.model_fields_set:
                self._problem((*path, key), "the file of `arrivals` names these peers: leave this out")
        assert block.arrivals is not None
        try:
            stays = read_arrivals(block.arrivals, safety, block.speed)
        except ConfigError as error:
            self._problem((*path, "arrivals"), str(error))
            return []
        return [
            Group(1, replace(alike.spec, name=name, there=there), named=True) for name, there in stays.items()
        ]

    def _tasks(self) -> list[tuple[KeyPath, Task]]:
        found: list[tuple[KeyPath, Any]] = [
            (path, self._read(TASKS[word], inner, path)) for path, word, inner in self._entries("workload")
        ]
        return [(path, task) for path, task in found if task is not None]

    def _faults(self) -> tuple[Planned, ...]:
        found = []
        for path, word, inner in self._entries("faults"):
            locations = {key: self._where(self._document.keys.get((*path, key))) for key in inner}
            found.append(
                Planned(word, inner, self._where(self._document.keys.get(path)), FAULTS[word], locations)
            )
        return tuple(found)

    def _seeds(self, story: Story, value: Any) -> Story:
        if value is None:
            return story if len(story.names) > 1 else replace(story, found_at=(0,))
        story = replace(story, found_at=value)
        try:
            if not story.seeds:
                raise ValueError("matches no peer: without a seed, peers cannot find each other")
        except ValueError as error:
            self._problem(("seeds",), str(error))
        return story

    # --- cross-checks -----------------------------------------------------------------------------

    def _fits(self, story: Story, tasks: list[tuple[KeyPath, Task]]) -> None:
        late = f"after the safety phase of {story.safety:g} s"
        for path, task in tasks:
            for key in _NAMES:
                try:
                    who = getattr(task, key, None)
                    if who is not None and not story.peers_of(who):
                        self._problem((*path, key), story.nobody(who))
                except ValueError as error:
                    self._problem((*path, key), str(error))
            if task.at >= story.safety:
                self._problem((*path, "at"), f"{task.at:g} s is {late}")
        for number, planned in enumerate(story.planned):
            path = ("faults", number, planned.word)
            try:
                fault, *_ = planned.build(story)
            except ConfigError as error:
                self._problems.append(_ready(str(error), self._path))
                continue
            if fault.at >= story.safety:
                self._problem((*path, "at"), f"{fault.at:g} s is {late}")
            if planned.word == "thin_line" and story.carrier != "pieces":
                self._problem(path, "needs `network: {carrier: pieces}`", at_key=True)
        if story.swarm is not None and not story.swarm.start < story.swarm.end <= story.safety:
            self._problem(("swarm",), "must satisfy start < end <= safety")

        try:
            story.weather_there()
        except ConfigError as error:
            self._problem(("network", "latency"), str(error))

    def _possible(self, story: Story) -> None:
        """Report promises that cannot possibly be kept."""
        promises = story.promises
        for word, seconds in promises.eventually.items():
            if seconds > story.liveness.within:
                self._problem(
                    ("promises", "eventually", word),
                    f"cannot be checked: the liveness phase ends after {story.liveness.within:g} s",
                )
        peers = sum(not spec.stranger for spec in story.specs)
        if peers == 1 and promises.sometimes:
            self._problem(("promises", "sometimes"), "cannot come true: there is one peer")
        if not any(isinstance(task, Save | Checkpoints) for task in story.tasks):
            about_data = ("chunk_refused", "resumed_transfer", "copied_from_third", "ArtifactCompleted")
            for word in promises.sometimes:
                if word in about_data:
                    self._problem(("promises", "sometimes"), f"{word} cannot come true: nothing is published")
        if "L3" in promises.eventually and story.copies > peers - 1:
            self._problem(
                ("promises", "eventually", "L3"),
                f"cannot be kept: {story.copies} copies besides the origin's need more than {peers} peers",
            )
        rates = any(spec.up or spec.down for spec in story.specs)
        if "bound_ratio" in promises.limits and not rates:
            self._problem(("promises", "limits", "bound_ratio"), "cannot be measured: no peer has a rate")
        if rates and story.carrier == "unlimited":
            self._problem(("peers",), "have rate limits: set `network: {carrier: pieces}`, or fluid")

    # --- reporting --------------------------------------------------------------------------------

    def _problem(self, path: KeyPath, text: str, *, at_key: bool = False) -> None:
        position = self._document.keys.get(path) if at_key else None
        self._problems.append(Problem(position or self._document.position_of(path), dotted(path), text))

    def _where(self, position: FilePosition | None) -> str:
        position = position or FilePosition(1, 1)
        return f"{self._path}:{position.line}:{position.column}"

    def _raise(self) -> None:
        if self._problems:
            raise refusal(str(self._path), self._problems)


def _ready(line: str, path: Path) -> Problem:
    """Parse a formatted error line back into a `Problem`, so that all problems sort in file order."""
    row, column, rest = line.removeprefix(f"{path}:").split(":", 2)
    key, _, text = rest.strip().partition(": ")
    return Problem(FilePosition(int(row), int(column)), key, text)


def files_of(said: Mapping[str, Any], path: Path) -> list[tuple[dict[str, Any], str, Path]]:
    """Return the other files that a story refers to, as (block, key, path)."""
    found = []
    network, peers = said.get("network"), said.get("peers")
    latency = network.get("latency") if isinstance(network, dict) else None
    for block in (latency, *(peers if isinstance(peers, list) else [peers])):
        for key in ("matrix", "cluster_file", "arrivals"):
            if isinstance(block, dict) and key in block:
                found.append((block, key, path.parent / str(block[key])))
    return found


# --- the peers of a story ---------------------------------------------------------------------------


def group_of(said: PeerBlock, common: RuleSettings) -> Group:
    """Build a `Group` from its block. Rules that the block does not set come from `common`."""
    # An empty `disk_rate:` means no limit; any other empty key means the default.
    asked = said.model_fields_set
    given = {key: value for key, value in said if key in asked and (value is not None or key == "disk_rate")}

    def some(keys: Mapping[str, str]) -> dict[str, Any]:
        """Return the values of those `keys` that were set, under the names that `keys` maps them to."""
        return {theirs: given[ours] for ours, theirs in keys.items() if ours in given}

    keys = ("want", "receive", "state", "strategy", "keep", "retention", "bucket")
    rules = some({key: key for key in keys} | {"collect": "collects"})
    given["share"] = tuple(ShareFolder(folder=Path("/user"), **dict(one)) for one in said.share)
    given["deliver"] = tuple(DeliverRule(folder=Path("/delivered"), **dict(one)) for one in said.deliver)
    if said.deliver:  # A node wants what it delivers.
        rules["deliver"] = given["deliver"]
        filters = (Filter(rule.kind, rule.match, delivers=True) for rule in said.deliver)
        rules["want_filters"] = (*common.want_filters, *filters)
    if said.keep_newest is not None:
        # node.yaml has no `newest: 0`; a limit of one byte keeps nothing either.
        limit = {"newest": said.keep_newest} if said.keep_newest else {"bytes": 1}
        rules["keep"] = (said.keep or ()) + tuple(Keep(kind=kind, **limit) for kind in KINDS)
    limits = {"send_limit": "send_bytes_per_second", "receive_limit": "receive_bytes_per_second"}
    rules["bandwidth"] = replace(common.bandwidth, **some(limits))
    rules["budget"] = replace(common.budget, **some({"day_budget": "send_bytes_per_day"}))
    disk = {"disk_capacity": "capacity", "disk_sync": "sync", "disk_rate": "bytes_per_second"}
    alike = some({field.name: field.name for field in fields(PeerSpec)})
    name = alike.pop("name", "stranger" if said.stranger else given.get("role", "peer"))
    spec = PeerSpec(name, disk=DiskTimes(**some(disk)), rules=replace(common, **rules), **alike)
    return Group(said.count, spec, named="name" in given and "count" not in given, stay=said.stay)


# The default story for a cluster file.
_DAY = """
story: ordinary_day
about: An ordinary day of a cluster, in minutes. Assumes round trips of about 25 ms within a provider
  and 150 ms between providers, and {loss:.1%} packet loss.
peers: {{cluster_file: {file}}}
seeds: {{accepts: true}}
copies: {copies}
network: {{latency: {{regions: {{near: 0.01, far: 0.06, jitter: 0.5}}}}, loss: {loss}}}
starting: 5
safety: 180
liveness: {{within: 180}}
promises: {{eventually: {{L1: 120, L2: 90, L3: 170, quiet: 180}}}}
workload:
"""
# The default story's packet loss. It is an assumption, between a good intercontinental route (0.1 %) and a
# poor one (1 %).
_DAY_LOSS = 0.005
_WORK = {
    "selfplay": "  - publish: {by: {role: selfplay}, kind: games, name: selfplay.db, size: 300 KB, at: 10, "
    "every: 60, until: 170, changed: 0.3, spread: 30}\n",
    "training": "  - publish: {by: {role: training}, kind: models, name: best.pth, size: 2 MB, at: 20, "
    "every: 80, until: 170, spread: 20}\n",
}


def ordinary_day(path: Path, rules: ClusterRules) -> str:
    """Return a story for a cluster file, as YAML."""
    roles = [host.role for host in rules.hosts.values() if host.state == "ready"]
    copies = max(0, min(rules.replication_target, len(roles) - 1))
    work = [lines for role, lines in _WORK.items() if role in roles]
    day = _DAY.format(file=json.dumps(path.name), copies=copies, loss=_DAY_LOSS)
    return day + ("".join(work) or "  []\n")


def cluster_groups(path: Path, alive: int | None = None) -> list[Group]:
    """Return the ready hosts of a `distributed_hosts.yaml` with their settings, at most `alive` of them.

    Raises `ConfigError`.
    """
    document = read_document(path)
    groups = []
    for host in read_hosts_file(path, document).hosts.values():
        if host.state != "ready":
            continue
        # The same settings that `peer --config` uses on that host.
        config = host_config(path, document, host.name)
        spec = PeerSpec(
            host.name,
            role=config.role,
            ephemeral=config.ephemeral,
            provider=host.provider,
            storage_group=config.storage_group,
            zone=config.zone,
            accepts=host.reachable,
            up=host.bandwidth,
            down=host.bandwidth,
            max_concurrent=config.max_concurrent_syncs,
            rules=rules_of(config),
            streams=config.streams,
        )
        groups.append(Group(1, spec, named=True))
    return groups[:alive]
