"""Every setting of the protocol, with its default and the reason for it.

`PeerCore` takes one `ProtocolSettings`. A node.yaml sets few of them (`settings_of`); a
story of the simulator sets any by its name: `gossip.fanout`, `download.in_flight`. The
type of a setting says its unit and what is possible. A guess is called one.

Limits against members that misbehave are no settings: they stand beside what they protect.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints

from ringgossip.config.checks import did_you_mean, read_size, unquoted
from ringgossip.config.settings import (
    STATES,
    Bandwidth,
    Budget,
    DiskRules,
    Forward,
    Keep,
    PeerConfig,
    RetentionRule,
)
from ringgossip.errors import UsageError
from ringgossip.kinds import KINDS
from ringgossip.strategies import PLANS, strategy_words


class Range(NamedTuple):
    """What a number may be; `unit` as a person says it."""

    least: float
    most: float
    unit: str = ""


class Words(NamedTuple):
    """What a word may be."""

    allowed: Callable[[], Iterable[str]]


_LONG = 3650 * 86_400.0
Seconds = Annotated[float, Range(0.001, _LONG, "seconds")]
Pause = Annotated[float, Range(0.0, _LONG, "seconds")]  # may be none
Patience = Annotated[float, Range(0.001, math.inf, "seconds")]  # may never end
Share = Annotated[float, Range(0.0, 1.0)]
Factor = Annotated[float, Range(0.0, 1e6)]
Count = Annotated[int, Range(1, 10**9)]
Number = Annotated[int, Range(0, 10**9)]  # may be none
Bytes = Annotated[int, Range(1, 2**50, "bytes")]
Rate = Annotated[float, Range(1.0, 1e15, "bytes a second")]
Kind = Annotated[str, Words(lambda: KINDS)]


@dataclass(frozen=True, slots=True)
class MembershipSettings:
    """Probes, suspicion, push-pull sync, and reconnecting to dead members."""

    # Probes: SWIM, with the numbers that memberlist has for a LAN.
    probe_interval: Seconds = 1.0
    probe_timeout: Seconds = 0.5
    # Ask several at once: with one helper, one more lost packet is a false suspicion.
    indirect_probes: Number = 3
    nack_after: Share = 0.8  # of the timeout: later it comes after the asker has given up and blames itself
    # Woken so much too late, we were not there: nobody is to blame for silence.
    # `never`: as in SWIM, which knows no such excuse.
    stalled_after: Patience = 2.0
    probe_stagger: Share = 1.0  # of an interval, over which members begin; 0: all in step

    # Suspicion: Lifeguard's alpha, beta and k, with the values of memberlist.
    suspicion_alpha: Factor = 4.0
    suspicion_beta: Factor = 6.0
    confirmations: Number = 3
    # Whoever is suspected hears that before all other news, and again before its time is over.
    buddy: bool = True  # Lifeguard section IV-C, "buddy system"
    worst_health: Number = 8  # Lifeguard's S; 0 switches local health off

    # Seeds are tried again for as long as we run, soon at first: a cluster often starts together.
    seed_first_retry: Seconds = 0.5
    seed_longest_retry: Seconds = 15.0
    seed_answer_within: Seconds = 10.0  # a dial of which nothing is heard counts as failed

    # Digests of lists that differ for so long differ for another reason than news under way.
    list_settle: Pause = 0.6
    list_gap: Pause = 1.0  # between two comparisons: a list is long
    list_follow_up: tuple[float, ...] = (0.4, 1.0)  # after joining, compare with the same member again
    doubt: Pause = 1.0  # for which a suspect can refute whatever is said; suspicions last 4 seconds at least
    doubt_deaths: bool = True  # "dead" of whom we hold alive accuses; False: it is believed, as the papers do

    # The dead are tried again, so that a partition heals: soon those of the last minutes, the others seldom.
    revisit_interval: Seconds = 2.0
    revisit_recent: Pause = 600.0  # so long somebody counts as recently dead; after that,
    revisit_late_interval: Seconds = 30.0  # each so many seconds, until the tombstone goes
    tombstone_life: Seconds = 86_400.0  # longer than anything that was said of the dead can be under way
    most_members: Count = 5000
    # By one token; then one more each minute. Each costs 2.3 KB for as long as the cluster lives.
    joined_at_once: Count = 10_000


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """How news of members spreads."""

    interval: Seconds = 0.2  # memberlist's, as are the next two
    fanout: Number = 3
    retransmit: Number = 4  # times ceil(log10(n + 1))
    # So many tellings less for each who tells us the same card, or the same of one that begins: most others
    # know it then. With 3, 50 nodes that start together send a quarter fewer bytes, but in one run of ten a
    # changed card reaches its last member after 1.7 s, not 0.2. Doubt and death are always told in full.
    heard_too: Number = 0
    forward: bool = True  # tell news on arrival instead of at the next interval
    forward_gap: Pause = 0.02  # but not more often than this


@dataclass(frozen=True, slots=True)
class LinkSettings:
    """How many links are kept, and when they are dialled."""

    most_links: Count = 512
    # Up to so many members all are linked: 63 idle TLS connections cost about 3 MB and 4 messages a second.
    full_mesh: Number = 64
    degree: Count = (
        12  # links each member of a larger cluster asks for; such a random graph does not fall apart
    )
    look_interval: Seconds = 5.0  # how often to look for links that are missing; a guess
    first_retry: Seconds = 1.0  # doubles with each round of addresses of which none answers
    longest_retry: Seconds = 40.0  # with jitter, what waits moves within a minute of a way opening
    simultaneous: Pause = 3.0  # two links opened within so long were dialled at once
    wanted: Pause = 60.0  # how long a need that could not be met is remembered


@dataclass(frozen=True, slots=True)
class BreakerSettings:
    """When a way to a peer is left alone. The numbers are those of the field notes."""

    failures: Count = 5  # in a row
    first_open: Seconds = 60.0  # doubles while trials fail
    longest_open: Seconds = 600.0
    jitter: Share = 0.1  # so that many who lost the same peer do not try it in the same instant
    trial: Seconds = 60.0  # a trial without any outcome for so long is over


@dataclass(frozen=True, slots=True)
class RumorSettings:
    """How news of artifacts is told."""

    fanout: Number = 3
    interval: Seconds = 0.2
    # Useless rounds, or answers, after which a rumor is no longer told. Of 50 nodes somebody then waits for
    # anti-entropy, about a second, with one record in twenty at 2 % loss and one in four at 10 %, where a
    # file of 1 MB takes 7 s. With 2 it is one in fifty at 10 %; but on an ordinary day of 42 nodes, which
    # lose little, that is a sixth more bytes of messages and 4 % more work for nothing.
    lose_interest: Count = 1
    coin: bool = False  # lose interest with chance 1/k at each useless call, instead of after k
    feedback: bool = False  # count answers; else blind: every round after the first counts as useless
    once: bool = True  # tell nobody who is known to know it; the paper draws partners blindly
    # Count rounds in which nobody was served, in a row, instead of answers. Needs every answer
    # within the round: right for the paper's synchronous cycles, not for a network that loses some.
    by_round: bool = False
    most_rounds: Count = 20  # an answer may be lost for ever, a rumor must not live that long
    hot: Count = 256  # news at one time; more is left to anti-entropy
    burst: Number = 64  # records forwarded at once in one interval, per peer
    # What is published here is told to so many at once, and what follows within an interval together at its
    # end: where these are all, one message to each does what rumor takes six for. 0: to `fanout`, as others.
    wide: Number = 64


@dataclass(frozen=True, slots=True)
class AntiEntropySettings:
    """When catalogs are compared."""

    settle: Pause = 0.6  # a difference that rumors have not settled by then is walked
    interval: Seconds = 15.0  # a partner is compared with this often even if no probe told its root
    walk_timeout: Seconds = 10.0  # without an answer
    longest_walk: Seconds = 60.0  # one partner must not keep us from the others
    again: Pause = 1.0  # the pause after a walk with a partner that still differs
    batch: Count = 500  # records in one message
    # What one member may have us look up, in hashes, entries and records: about a third of one core's time
    # for whoever asks without end. A difference of 100,000 records takes some 300,000.
    units_each_second: Factor = 30_000.0
    units_at_once: Factor = 500_000.0


@dataclass(frozen=True, slots=True)
class DownloadSettings:
    """Windows, timeouts and sources of downloads."""

    in_flight: Bytes = 64 * 2**20  # asked for and not yet stored, in the whole process
    window_seconds: Seconds = 0.25  # of a link's rate; long enough to hide a round trip across an ocean
    largest_window: Bytes = 16 * 2**20
    batch: Bytes = 4 * 2**20  # that one request covers, half a window at most
    request_chunks: Annotated[int, Range(1, 64)] = 64  # named by one request; more the wire does not allow
    most_chunks: Count = 384  # asked of one holder at a time: below the queue it keeps for us
    active: Count = 12  # pulls at the same time, as in the files of users
    # While many wait, so many tiny files are pulled in the place of one: they share syncs and round trips.
    tiny_per_place: Count = 16
    silence: Seconds = 10.0  # a holder without any progress for so long loses its requests
    slow: Seconds = 30.0  # and is asked last for so long
    second_ask: Pause = 0.25  # how long a chunk must be overdue before an idle holder is asked for it too
    look_again: Seconds = 0.02  # an idle holder is considered for what others owe us no more often than this
    look_at_least: Seconds = 0.25  # and so often, though nothing we know makes it worth while
    asked_of: Count = 8  # holders asked for one chunk that nobody begins to send
    very_late: Seconds = 2.0  # and how long until it is asked for many
    swarm_chunks: Number = 4  # below this size looking for partial holders costs more than it brings
    # Below this size only known holders hear of a pull at first: 16 chunks are mostly here before it helps
    # that neighbours know of it.
    swarm_at_once: Number = 32
    swarm_after: Pause = 1.0  # seconds after which neighbours hear of such a pull too
    # Of those who pull the same so many hear of a pull, and tell what they get; more where that brings more.
    neighbours: Count = 6
    new_links: Count = 4  # holders to dial at once for one pull
    look_interval: Seconds = 5.0  # how often to look for more holders
    retry: Seconds = 5.0  # first retry after our own disk refused; doubles
    longest_retry: Seconds = 300.0
    starving: Seconds = 5.0  # a pull that is overtaken for so long goes first, once in `mercy` seconds
    mercy: Seconds = 1.0


@dataclass(frozen=True, slots=True)
class UploadSettings:
    """Queues and pacing of uploads."""

    queue: Count = 512  # chunks one asker may have waiting; beyond it hears "busy"
    total_queue: Count = 8192
    ahead_seconds: Pause = 0.02  # of a link's rate, handed to the link before the last chunk has left
    ahead_least: Count = 2  # chunks
    ahead_most: Bytes = 16 * 2**20
    progress_interval: Seconds = 0.02  # verified chunks are told at once, but no more often than this
    interests: Count = 4096  # roots one peer may be interested in
    # A guess: manifests are a two-thousandth of what they describe, so nobody honest needs more.
    page_bytes_per_second: Rate = 32 * 2**20  # to one peer; beyond it hears "busy"
    retry_after: Seconds = 1.0  # when to ask again of somebody who is busy
    spent_retry: Seconds = 30.0  # the same of somebody whose byte budget has left
    starving: Seconds = 5.0  # what waits longer behind what is urgent shares a ninth of what leaves


@dataclass(frozen=True, slots=True)
class ReplicaSettings:
    """When copies are counted, repaired and evicted."""

    compare_interval: Seconds = (
        30.0  # how often neighbours compare what they hold; less while nothing changes
    )
    # Who should hold copies follows from who is there, so members must have stood still for a moment.
    first_choice: Pause = 3.0  # how long a new peer waits for members before it chooses holders
    settle: Pause = 1.0
    grace: Pause = 30.0  # how long the copies of a lost member count: most come back
    # Long lists are walked a part at a time, so that nothing else waits.
    scan_batch: Count = 200  # records looked at in one wake
    scan_pause: Seconds = 0.02  # between two of these
    first_offers: Pause = 5.0  # a new peer does not know yet who holds what
    alarm_after: Factor = 2.0  # cycles that copies may be missing before anybody is told
    spread_within: Seconds = (
        300.0  # after that, what was told to others first counts as failed; as long as a sync
    )
    drain_patience: Seconds = 2.0  # after that, an offer that brought nothing goes to somebody else
    pledge: Seconds = 600.0  # for which a holder keeps what it pledged
    evict_interval: Seconds = 60.0  # how often `keep` is looked at
    shared_disk_interval: Seconds = 30.0  # how often to look for what others put on a disk that we share


@dataclass(frozen=True, slots=True)
class RuleSettings:
    """What a node's configuration says of who gets what; the keys of node.yaml explain each."""

    state: Annotated[str, Words(lambda: STATES)] = "ready"
    receive: tuple[Kind, ...] | None = None
    want: tuple[Kind, ...] | None = None
    exclude: tuple[tuple[str, tuple[str, ...]], ...] = ()
    priority_nodes: tuple[str, ...] = ()
    strategy: Annotated[str, Words(strategy_words)] = "auto"
    copies: Number = 3
    copies_per_kind: tuple[tuple[str, int], ...] = ()
    min_games: Number = 10
    interval: Seconds | None = None  # None: what the strategy's row says
    ephemeral_interval: Seconds | None = None
    disk: DiskRules = field(default_factory=DiskRules)
    bandwidth: Bandwidth = field(default_factory=Bandwidth)
    budget: Budget = field(default_factory=Budget)
    forward: Forward = field(default_factory=Forward)
    keep: tuple[Keep, ...] = ()
    retention: tuple[RetentionRule, ...] = ()
    collects: bool = False  # the local collector reads every database that arrives

    def copies_of(self, kind: str) -> int:
        """Return how many copies of this kind are wanted, the origin's own not counted."""
        return dict(self.copies_per_kind).get(kind, self.copies)

    def excluded(self, name: str) -> tuple[str, ...]:
        """Return the kinds that a node must not be given."""
        return tuple(kind for node, kinds in self.exclude if node == name for kind in kinds)


@dataclass(frozen=True, slots=True)
class ProtocolSettings:
    """All of them."""

    membership: MembershipSettings = field(default_factory=MembershipSettings)
    gossip: GossipSettings = field(default_factory=GossipSettings)
    links: LinkSettings = field(default_factory=LinkSettings)
    breakers: BreakerSettings = field(default_factory=BreakerSettings)
    rumors: RumorSettings = field(default_factory=RumorSettings)
    anti_entropy: AntiEntropySettings = field(default_factory=AntiEntropySettings)
    download: DownloadSettings = field(default_factory=DownloadSettings)
    upload: UploadSettings = field(default_factory=UploadSettings)
    replicas: ReplicaSettings = field(default_factory=ReplicaSettings)
    rules: RuleSettings = field(default_factory=RuleSettings)

    def with_values(self, values: Mapping[str, object]) -> "ProtocolSettings":
        """Return these settings with others in place of some, by name: `{"gossip.fanout": 5}`.

        Raises `UsageError` with one line, `name: what is wrong`, for every name that
        is unknown and every value that is impossible.
        """
        problems: list[str] = []
        settings = self
        for name, value in values.items():
            try:
                settings = _put(settings, str(name).split("."), _read(str(name), value))
            except ValueError as error:
                problems.append(f"{name}: {error}")
        problems += [] if problems else _contradictions(settings, values)
        if problems:
            raise UsageError("\n".join(problems))
        return settings


def rules_of(config: PeerConfig) -> RuleSettings:
    """Return what the configuration says of who gets what."""
    return RuleSettings(
        state=config.state,
        receive=config.receive,
        want=config.want,
        exclude=config.exclude,
        priority_nodes=config.priority_nodes,
        strategy=config.strategy,
        copies=config.copies,
        copies_per_kind=config.copies_per_kind,
        min_games=config.min_games_to_sync,
        interval=_changed(config.interval_seconds, PLANS["hybrid"].interval),
        ephemeral_interval=_changed(config.ephemeral_interval_seconds, PLANS["ephemeral"].interval),
        disk=config.disk,
        bandwidth=config.bandwidth,
        budget=config.budget,
        forward=config.forward,
        keep=config.keep,
        retention=config.retention,
        collects=config.collect.enabled,
    )


def _changed(interval: float, default: float) -> float | None:
    return None if interval == default else interval


def settings_of(config: PeerConfig) -> ProtocolSettings:
    """Return the settings of a peer with this node.yaml; what it does not say keeps its default."""
    most = DownloadSettings().request_chunks
    return ProtocolSettings(
        anti_entropy=AntiEntropySettings(interval=config.gossip_interval_seconds),
        download=DownloadSettings(
            in_flight=config.memory.in_flight_bytes,
            active=config.max_concurrent_syncs,
            new_links=config.parallel,
            request_chunks=min(config.batch_size or most, most),
        ),
        rules=rules_of(config),
    )


# --- by name --------------------------------------------------------------------------------------

# What must not be longer than what.
_ORDERED = (
    ("membership.probe_timeout", "membership.probe_interval"),
    ("membership.seed_first_retry", "membership.seed_longest_retry"),
    ("links.first_retry", "links.longest_retry"),
    ("breakers.first_open", "breakers.longest_open"),
    ("anti_entropy.walk_timeout", "anti_entropy.longest_walk"),
    ("download.retry", "download.longest_retry"),
    ("upload.queue", "upload.total_queue"),
)


@cache
def setting_types() -> dict[str, Any]:
    """Return the name of every setting, and its type."""
    found: dict[str, Any] = {}

    def walk(kind: type, before: str) -> None:
        hints = get_type_hints(kind, include_extras=True)
        for each in fields(kind):
            name, hint = f"{before}{each.name}", hints[each.name]
            if is_dataclass(hint) and isinstance(hint, type):
                walk(hint, f"{name}.")
            else:
                found[name] = _with_unit(hint, each.metadata["unit"]) if each.metadata else hint

    walk(ProtocolSettings, "")
    return found


def _with_unit(hint: Any, unit: str) -> Any:
    """Return the type of a key of node.yaml, which says its unit beside it."""
    number: Any = next((each for each in (hint, *get_args(hint)) if each in (int, float)), None)
    if number is None:
        return hint
    ranged = Annotated[number, Range(0, 2**63, unit)]
    return ranged | None if NoneType in get_args(hint) else ranged


def _read(name: str, value: object) -> object:
    """Return a value as the setting of that name has it. Raises `ValueError`."""
    known = setting_types()
    if name in known:
        return _checked(value, known[name])
    inside = [each for each in known if each.startswith(f"{name}.")]
    if inside:
        raise ValueError(f"is a group of settings: say one of them, for example {inside[0]!r}")
    # Whoever leaves out the group, or takes another, means the last word.
    same = [each for each in known if each.rpartition(".")[2] == name.rpartition(".")[2]]
    if same:
        raise ValueError(f"is not a setting; did you mean {' or '.join(map(repr, same[:3]))}?")
    raise ValueError(f"is not a setting{did_you_mean(name, known)}")


def _checked(value: object, hint: Any) -> object:
    """Return a value of this type. Raises `ValueError` with what it must be."""
    if isinstance(hint, UnionType) or NoneType in get_args(hint):
        if value is None:
            return None
        [hint] = [each for each in get_args(hint) if each is not NoneType]
    if get_origin(hint) is Annotated:
        kind, limits = get_args(hint)[:2]
        return _word(value, limits) if isinstance(limits, Words) else _number(value, kind, limits)
    if hint in (int, float):
        return _number(value, hint, Range(0, _LONG))
    if hint is bool:
        value = unquoted(value)
        if not isinstance(value, bool):
            raise ValueError(f"must be true or false, not {value!r}")
        return value
    if hint is str:
        if not isinstance(value, str):
            raise ValueError(f"must be a word, not {value!r}")
        return value
    if get_args(hint)[1:] == (...,):
        [inner, _] = get_args(hint)
        if get_origin(inner) is not tuple and not is_dataclass(inner):
            if not isinstance(value, list | tuple):
                raise ValueError(f"must be a list, not {value!r}")
            return tuple(_checked(each, inner) for each in value)
    raise ValueError("is a rule of single nodes: say it where these are described")


def _word(value: object, words: Words) -> object:
    allowed = tuple(words.allowed())
    if value not in allowed:
        raise ValueError(f"{value!r} is none of {', '.join(allowed)}")
    return value


def _number(value: object, kind: type, limits: Range) -> float:
    value = math.inf if value == "never" and limits.most == math.inf else unquoted(value)
    value = read_size(value) if "bytes" in limits.unit else value
    whole = isinstance(value, int) or (isinstance(value, float) and value.is_integer())
    good = isinstance(value, int | float) and not isinstance(value, bool) and (whole or kind is float)
    if good and limits.least <= value <= limits.most:
        return kind(value)  # type: ignore[no-any-return]
    what = "a whole number" if kind is int else "a number"
    unit = f" of {limits.unit}" if limits.unit else ""
    least, most = (f"{each:,.10g}" for each in limits[:2])
    span = f"from {least} on, or never" if limits.most == math.inf else f"from {least} to {most}"
    raise ValueError(f"must be {what}{unit} {span}, not {value!r}")


def _put(settings: Any, path: list[str], value: object) -> Any:
    first, *rest = path
    return replace(settings, **{first: _put(getattr(settings, first), rest, value) if rest else value})


def _contradictions(settings: ProtocolSettings, said: Mapping[str, object]) -> list[str]:
    """Return what is wrong between two settings of which one was said."""

    def of(name: str) -> float:
        group, _, last = name.partition(".")
        value: float = getattr(getattr(settings, group), last)
        return value

    return [
        f"{short if short in said else long}: {short} ({of(short):g}) must be at most {long} ({of(long):g})"
        for short, long in _ORDERED
        if (short in said or long in said) and of(short) > of(long)
    ]
