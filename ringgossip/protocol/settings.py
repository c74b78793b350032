"""Every protocol setting, with its default and the reason for it.

`PeerCore` takes one `ProtocolSettings`. node.yaml controls only a few of them (`settings_of`). A simulator
story can set any of them by name, such as `gossip.fanout` or `download.in_flight`. A setting's type gives its
unit and valid range. Defaults that are guesses are marked as such.

Limits that protect against misbehaving members are not settings; they are constants next to the code that
they protect.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints

from ringgossip.config.bucket import Bucket
from ringgossip.config.checks import did_you_mean, read_size, unquoted
from ringgossip.config.model import Type, keys_of, section
from ringgossip.config.settings import DEFAULT_COPIES, DeliverRule, PeerConfig, Policy
from ringgossip.errors import UsageError
from ringgossip.filters import Filter, globs_of
from ringgossip.strategies import PLANS


class Range(NamedTuple):
    """The valid range of a numeric setting; `unit` is used in error messages."""

    least: float
    most: float
    unit: str = ""


_LONG = 3650 * 86_400.0
Seconds = Annotated[float, Range(0.001, _LONG, "seconds")]
Pause = Annotated[float, Range(0.0, _LONG, "seconds")]  # a duration in seconds that may be 0
Timeout = Annotated[float, Range(0.001, math.inf, "seconds")]  # a timeout in seconds that may be infinite
Share = Annotated[float, Range(0.0, 1.0)]
Factor = Annotated[float, Range(0.0, 1e6)]
Count = Annotated[int, Range(1, 10**9)]
Number = Annotated[int, Range(0, 10**9)]  # an integer setting that may be 0
Bytes = Annotated[int, Range(1, 2**50, "bytes")]
Rate = Annotated[float, Range(1.0, 1e15, "bytes a second")]


@dataclass(frozen=True, slots=True)
class MembershipSettings:
    """Probes, suspicion, push-pull sync, and reconnecting to dead members."""

    # SWIM probes, with memberlist's LAN defaults.
    probe_interval: Seconds = 1.0
    probe_timeout: Seconds = 0.5
    # With only one helper, a single additional lost packet causes a false suspicion.
    indirect_probes: Number = 3
    nack_after: Share = 0.8  # fraction of the timeout; a later nack would reach the requester too late
    # A wakeup this late means that this node was stalled, so missing acks are not held against anyone.
    # `never` gives plain SWIM behaviour.
    stalled_after: Timeout = 2.0
    probe_stagger: Share = 1.0  # fraction of an interval over which start times spread; 0: lockstep

    # Suspicion: Lifeguard's alpha, beta and k, with memberlist's values.
    suspicion_alpha: Factor = 4.0
    suspicion_beta: Factor = 6.0
    confirmations: Number = 3
    # Notify a suspect of the suspicion before any other update, and again shortly before it times out.
    buddy: bool = True  # Lifeguard section IV-C, "buddy system"
    worst_health: Number = 8  # Max local health score (Lifeguard's S); 0 disables local health.

    # Seeds are retried for as long as the node runs; quickly at first, because nodes often start together.
    seed_first_retry: Seconds = 0.5
    seed_longest_retry: Seconds = 15.0
    seed_answer_within: Seconds = 10.0  # a dial with no result by then counts as failed

    # Member-list digests that differ for this long are not explained by gossip still in flight.
    list_settle: Pause = 0.6
    list_gap: Pause = 1.0  # minimum time between two list comparisons, which are expensive
    list_follow_up: tuple[float, ...] = (0.4, 1.0)  # delays of repeat comparisons after joining
    # For this long after we start to suspect a member, a "dead" update about it counts only as "suspect". A
    # real suspicion lasts at least 4 s.
    doubt: Pause = 1.0
    doubt_deaths: bool = True  # downgrade "dead" to "suspect" for a live member; False follows the papers

    # Dead members are retried so that partitions heal: often at first, then rarely.
    revisit_interval: Seconds = 2.0
    revisit_recent: Pause = 600.0  # how long after its death a member is retried at `revisit_interval`
    # Retry interval for a dead member after `revisit_recent`, until its tombstone expires.
    revisit_late_interval: Seconds = 30.0
    tombstone_life: Seconds = 86_400.0  # longer than any update about a dead member can be in flight
    most_members: Count = 5000
    # Nodes that one token admits without delay; after that, one per minute. Each costs 2.3 KB for the
    # lifetime of the cluster.
    joined_at_once: Count = 10_000


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """Dissemination of membership updates."""

    # Time between gossip rounds. This and the next two settings use memberlist's defaults.
    interval: Seconds = 0.2
    fanout: Number = 3
    retransmit: Number = 4  # Each update is sent `retransmit` * ceil(log10(members + 1)) times.
    # Each received duplicate of node metadata, or of a first "alive" update, counts as this many sends, since
    # most peers then have it. With 3, 50 nodes that start together send a quarter fewer bytes, but in one run
    # of ten changed metadata reaches the last member after 1.7 s instead of 0.2 s. Suspicions and deaths are
    # always sent the full number of times.
    heard_too: Number = 0
    forward: bool = True  # forward updates on arrival instead of at the next interval
    forward_gap: Pause = 0.02  # minimum time between gossip rounds triggered by arriving updates


@dataclass(frozen=True, slots=True)
class LinkSettings:
    """How many links are kept, and when they are dialled."""

    most_links: Count = 512
    # Full mesh up to this many members: 63 idle TLS connections cost about 3 MB and 4 messages per second.
    full_mesh: Number = 64
    degree: Count = (
        12  # links that each member of a larger cluster opens; such a random graph stays connected
    )
    look_interval: Seconds = 5.0  # how often to check for missing links; a guess
    # First redial delay; it doubles each time that none of a peer's addresses answers.
    first_retry: Seconds = 1.0
    longest_retry: Seconds = 40.0  # with jitter, transfers resume within a minute of a route recovering
    simultaneous: Pause = 3.0  # two links opened within this time count as simultaneous dials
    wanted: Pause = 60.0  # how long to keep redialling after a link was last requested


@dataclass(frozen=True, slots=True)
class BreakerSettings:
    """When a circuit breaker opens, and for how long."""

    failures: Count = 5  # consecutive failures that open it
    first_open: Seconds = 60.0  # how long a breaker first stays open; doubles with each failed trial
    longest_open: Seconds = 600.0
    jitter: Share = 0.1  # so that nodes that lost the same peer do not all retry at once
    trial: Seconds = 60.0  # timeout of a trial that reports no outcome


@dataclass(frozen=True, slots=True)
class RumorSettings:
    """Dissemination of new records (rumor mongering)."""

    fanout: Number = 3
    interval: Seconds = 0.2
    # Useless rounds (or feedback replies) after which a rumor is dropped. With 1 and 50 nodes, some node has
    # to wait about a second for anti-entropy for one record in twenty at 2 % loss, and for one in four at 10
    # % loss (where a 1 MB file takes 7 s anyway). With 2, that falls to one in fifty at 10 % loss. But on an
    # ordinary low-loss day with 42 nodes, 2 costs a sixth more message bytes and 4 % more work for no gain.
    lose_interest: Count = 1
    coin: bool = False  # drop a rumor with probability 1/k per useless send, instead of after k
    # Whether receivers reply "already known". Without these replies, every later round counts toward dropping
    # the rumor.
    feedback: bool = False
    once: bool = True  # Skip peers that are known to have the record, unlike Demers et al. 1987.
    # Count consecutive rounds in which no recipient needed the rumor, instead of replies. This needs all
    # replies within the round, which suits the paper's synchronous cycles but not a lossy network.
    by_round: bool = False
    most_rounds: Count = 20  # bounds a rumor's lifetime when replies are lost
    hot: Count = 256  # max active rumors; the rest is left to anti-entropy
    burst: Number = 64  # max records that a peer forwards immediately per interval
    # Our own publication is sent to this many peers at once; further ones within an interval are batched. If
    # that covers the cluster, one message per peer replaces the six that rumors need. With 0, our records go
    # to `fanout` peers like any other.
    wide: Number = 64


@dataclass(frozen=True, slots=True)
class RoutineSettings:
    """How fast routine versions reach the nodes that do not want them."""

    interval: Seconds = 60.0  # between two batches, and so between two updates of a backup copy
    # A node that wants a file is current while it lacks nothing older than this. Several times the usual lag.
    current_within: Seconds = 10.0
    # Between two updates of a backup copy while no such node is current. It bounds the games at risk.
    fallback_interval: Seconds = 15.0

    @property
    def spread_within(self) -> float:
        """The seconds until all have a record even after one missed batch, and backups have its version."""
        return 2.5 * self.interval


@dataclass(frozen=True, slots=True)
class AntiEntropySettings:
    """When catalogs are compared."""

    settle: Pause = 0.6  # time for rumors to resolve a difference before a Merkle walk starts
    interval: Seconds = 15.0  # how often to compare with a peer even if no probe carried its root
    # While routine versions arrive, those rounds compare outlines, and exact roots only this often.
    exact_interval: Seconds = 300.0
    walk_timeout: Seconds = 10.0  # timeout for each reply during a Merkle tree walk
    # Max duration of a Merkle tree walk, so that one slow peer cannot block walks with the others.
    longest_walk: Seconds = 60.0
    again: Pause = 1.0  # pause after a walk before the next may start
    batch: Count = 500  # records per message
    # Lookup quota per member, in hashes, entries and records. A member that requests nonstop gets about a
    # third of one core. A difference of 100,000 records costs about 300,000 units.
    units_each_second: Factor = 30_000.0
    units_at_once: Factor = 500_000.0


@dataclass(frozen=True, slots=True)
class DownloadSettings:
    """Windows, timeouts and sources of downloads."""

    in_flight: Bytes = 64 * 2**20  # max bytes requested but not yet stored, across all downloads
    # A source's request window holds this many seconds of data at its link's rate, which covers an
    # intercontinental round trip.
    window_seconds: Seconds = 0.25
    largest_window: Bytes = 16 * 2**20
    batch: Bytes = 4 * 2**20  # max bytes per request; also capped at half of the request window
    # Max chunks per request; 64 is the wire format's limit.
    request_chunks: Annotated[int, Range(1, 64)] = 64
    # Max chunks outstanding per holder; less than the holder's upload queue for one requester.
    most_chunks: Count = 384
    active: Count = 12  # concurrent downloads; `max_concurrent_syncs` in node.yaml
    # With a long queue, this many tiny files share one download slot, and so share fsyncs and round trips.
    tiny_per_place: Count = 16
    silence: Seconds = 10.0  # a holder with no progress for this long loses its requests
    slow: Seconds = 30.0  # how long a holder is tried last after it hit the `silence` timeout
    second_ask: Pause = 0.25  # how overdue a chunk must be before a hedged request to an idle holder
    look_again: Seconds = 0.02  # minimum interval between scans for chunks to hedge
    # Interval between scans for chunks to hedge, when nothing else triggers a scan.
    look_at_least: Seconds = 0.25
    asked_of: Count = 8  # max holders asked for a chunk that none has started to send
    very_late: Seconds = 2.0  # how overdue chunks must be before several are hedged at once
    # Minimum chunks for a download to look for partial holders; for fewer, that costs more than it saves.
    swarm_chunks: Number = 4
    # With fewer chunks, a download is at first announced only to known holders: 16 chunks usually arrive
    # before announcing it to neighbours would help.
    swarm_at_once: Number = 32
    swarm_after: Pause = 1.0  # delay before such a download is announced to neighbours too
    # Initial number of other downloaders that we exchange chunk announcements with; raised if that helps.
    neighbours: Count = 6
    # How long to wait for a node of our zone before using other sources: several long round trips.
    zone_wait: Seconds = 2.0
    new_links: Count = 4  # holders dialled at once per download
    look_interval: Seconds = 5.0  # how often to search for more holders
    retry: Seconds = 5.0  # first retry after a local disk failure; doubles
    longest_retry: Seconds = 300.0
    # A download that was starved for this long moves to the front, at most once per `mercy` seconds.
    starving: Seconds = 5.0
    mercy: Seconds = 1.0


@dataclass(frozen=True, slots=True)
class UploadSettings:
    """Queues and pacing of uploads."""

    queue: Count = 512  # chunks queued per requester; beyond that it gets "busy"
    total_queue: Count = 8192
    ahead_seconds: Pause = 0.02  # data to queue on a link ahead of time, in seconds of its rate
    ahead_least: Count = 2  # minimum number of chunks to queue on a link ahead of time
    ahead_most: Bytes = 16 * 2**20
    progress_interval: Seconds = 0.02  # minimum interval between announcements of verified chunks
    interests: Count = 4096  # max roots that one peer may register interest in
    # Rate limit for serving manifest pages. The value is a guess: a manifest is 1/2000 the size of its
    # content, so no honest peer needs more.
    page_bytes_per_second: Rate = 32 * 2**20  # A peer that exceeds this rate gets a "busy" reply.
    retry_after: Seconds = 1.0  # the retry delay in a "busy" reply
    spent_retry: Seconds = 30.0  # the retry delay when our byte budget is used up
    starving: Seconds = 5.0  # requests held back this long by urgent ones share a ninth of the uplink


@dataclass(frozen=True, slots=True)
class ReplicaSettings:
    """When copies are counted, repaired and evicted."""

    compare_interval: Seconds = (
        30.0  # how often neighbours compare holdings; less often while nothing changes
    )
    # Placement depends on the member list, so it waits until membership has been stable for a moment.
    first_choice: Pause = 3.0  # how long a new peer waits for members before it chooses holders
    settle: Pause = 1.0
    grace: Pause = 30.0  # how long a lost member's copies still count; most lost members return
    # Long lists are scanned in batches, so that they do not block the event loop.
    scan_batch: Count = 200  # records per wakeup
    scan_pause: Seconds = 0.02  # pause between two batches of a scan
    first_offers: Pause = 5.0  # delay of the first repair scan: a new peer does not know the holders yet
    alarm_after: Factor = 2.0  # repair intervals for which copies may be missing before an alarm
    spread_within: Seconds = (
        300.0  # a push that is unconfirmed by then has failed; equals the default sync timeout
    )
    drain_patience: Seconds = 2.0  # in a drain, an offer with no result by then goes to another peer
    leaving: Seconds = 3600.0  # how long after a drain no node relies on this one's copies
    pledge: Seconds = 600.0  # how long a holder keeps a copy that it pledged to keep
    evict_interval: Seconds = 60.0  # how often the `keep` rules are evaluated
    shared_disk_interval: Seconds = 30.0  # how often to check for other nodes' files on a shared disk


@section
class RuleSettings(Policy):
    """The replication policy: node.yaml's `Policy`, and what `rules_of` derives from other keys."""

    min_games: Number = 10
    interval: Seconds | None = None  # time between replication cycles; None uses the strategy's default
    ephemeral_interval: Seconds | None = None
    collects: bool = False  # the local collector reads every database that arrives
    bucket: Bucket | None = None
    copies_given: bool = False  # The user has set `copies`, perhaps to its default.
    deliver: tuple[DeliverRule, ...] = ()

    def delivers_one_author(self, kind: str, name: str) -> bool:
        """Return whether some rule delivers a name, and none does so by node."""
        rules = [rule for rule in self.deliver if rule.matches(kind, name)]
        return bool(rules) and not any(rule.is_by_node for rule in rules)

    def has_default_copies(self, kind: str) -> bool:
        """Return whether the target number of copies of a kind is ours, and no demand of the user."""
        return (
            self.copies == DEFAULT_COPIES and not self.copies_given and kind not in dict(self.copies_per_kind)
        )


@dataclass(frozen=True, slots=True)
class ProtocolSettings:
    """All protocol settings, by group."""

    membership: MembershipSettings = field(default_factory=MembershipSettings)
    gossip: GossipSettings = field(default_factory=GossipSettings)
    links: LinkSettings = field(default_factory=LinkSettings)
    breakers: BreakerSettings = field(default_factory=BreakerSettings)
    rumors: RumorSettings = field(default_factory=RumorSettings)
    routine: RoutineSettings = field(default_factory=RoutineSettings)
    anti_entropy: AntiEntropySettings = field(default_factory=AntiEntropySettings)
    download: DownloadSettings = field(default_factory=DownloadSettings)
    upload: UploadSettings = field(default_factory=UploadSettings)
    replicas: ReplicaSettings = field(default_factory=ReplicaSettings)
    rules: RuleSettings = field(default_factory=RuleSettings)

    def with_values(self, values: Mapping[str, object]) -> ProtocolSettings:
        """Return a copy with some settings overridden by name, such as `{"gossip.fanout": 5}`.

        Raise `UsageError` with one `name: problem` line for each unknown name or invalid value.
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
    """Return the replication policy that a configuration defines."""
    policy = {policy_key.attribute: getattr(config, policy_key.attribute) for policy_key in keys_of(Policy)}
    # A node wants what it delivers.
    policy["want_filters"] += tuple(
        Filter(rule.kind, glob, exclude=rule.exclude, delivers=True, is_inbox=rule.keeps_until_taken)
        for rule in config.deliver
        for glob in globs_of(rule.match)
    )
    return RuleSettings(
        **policy,
        min_games=config.min_games_to_sync,
        interval=_changed(config.interval_seconds, PLANS["hybrid"].interval),
        ephemeral_interval=_changed(config.ephemeral_interval_seconds, PLANS["ephemeral"].interval),
        collects=config.collect.enabled,
        bucket=config.bucket and config.bucket.with_names(config.named_kinds),
        deliver=config.deliver,
        copies_given=config.origins.get("copies", "default") != "default",
    )


def _changed(interval: float, default: float) -> float | None:
    return None if interval == default else interval


def settings_of(config: PeerConfig) -> ProtocolSettings:
    """Return the protocol settings for a node.yaml; those that it does not control keep defaults."""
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


# --- access by name -------------------------------------------------------------------------------

# Pairs of settings in which the first must not exceed the second.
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
    """Return the type of every setting, by dotted name."""
    found: dict[str, Any] = {}

    def walk(kind: type, before: str) -> None:
        hints = get_type_hints(kind, include_extras=True)
        for setting in fields(kind):
            name, hint = f"{before}{setting.name}", hints[setting.name]
            if is_dataclass(hint) and isinstance(hint, type):
                walk(hint, f"{name}.")
            else:
                found[name] = _of_key(setting.metadata["type"], setting.default) if setting.metadata else hint

    walk(ProtocolSettings, "")
    return found


def _of_key(type_: Type, default: object) -> Any:
    """Return the hint for a key of node.yaml, which its own type checks."""
    hint: Any = Annotated[object, type_]
    return hint | None if default is None else hint


def _read(name: str, value: object) -> object:
    """Validate and convert a value for the named setting. Raise `ValueError` if either is invalid."""
    known = setting_types()
    if name in known:
        return _checked(value, known[name])
    inside = [option for option in known if option.startswith(f"{name}.")]
    if inside:
        raise ValueError(f"is a group of settings: name one of them, for example {inside[0]!r}")
    # The group may be missing or wrong, so suggest settings with the same last component.
    same = [option for option in known if option.rpartition(".")[2] == name.rpartition(".")[2]]
    if same:
        raise ValueError(f"is not a setting; did you mean {' or '.join(map(repr, same[:3]))}?")
    raise ValueError(f"is not a setting{did_you_mean(name, known)}")


def _checked(value: object, hint: Any) -> object:
    """Convert a value to the type `hint`. Raise `ValueError` that says what is expected."""
    if isinstance(hint, UnionType) or NoneType in get_args(hint):
        if value is None:
            return None
        [hint] = [option for option in get_args(hint) if option is not NoneType]
    if get_origin(hint) is Annotated:
        kind, limits = get_args(hint)[:2]
        if isinstance(limits, Type):
            return limits.parse(value)
        return _number(value, kind, limits)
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
    if not isinstance(value, list | tuple):
        raise ValueError(f"must be a list, not {value!r}")
    return tuple(_checked(item, get_args(hint)[0]) for item in value)


def _number(value: object, kind: type, limits: Range) -> float:
    value = math.inf if value == "never" and limits.most == math.inf else unquoted(value)
    value = read_size(value) if "bytes" in limits.unit else value
    whole = isinstance(value, int) or (isinstance(value, float) and value.is_integer())
    good = isinstance(value, int | float) and not isinstance(value, bool) and (whole or kind is float)
    if good and limits.least <= value <= limits.most:
        return kind(value)  # type: ignore[no-any-return]
    what = "a whole number" if kind is int else "a number"
    unit = f" of {limits.unit}" if limits.unit else ""
    least, most = (f"{limit:,.10g}" for limit in limits[:2])
    span = f"from {least} on, or never" if limits.most == math.inf else f"from {least} to {most}"
    raise ValueError(f"must be {what}{unit} {span}, not {value!r}")


def _put(settings: Any, path: list[str], value: object) -> Any:
    first, *rest = path
    return replace(settings, **{first: _put(getattr(settings, first), rest, value) if rest else value})


def _contradictions(settings: ProtocolSettings, given: Mapping[str, object]) -> list[str]:
    """Return the violations of `_ORDERED` that involve an overridden setting."""

    def of(name: str) -> float:
        group, _, last = name.partition(".")
        value: float = getattr(getattr(settings, group), last)
        return value

    return [
        f"{short if short in given else long}: {short} ({of(short):g}) must be at most {long} ({of(long):g})"
        for short, long in _ORDERED
        if (short in given or long in given) and of(short) > of(long)
    ]
