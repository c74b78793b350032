"""What was published, in which order, and what may have ended.

Nodes act on partial knowledge, so predicates come in two forms. `may_*` is true if some node could validly
conclude it, and permits a deletion. `surely_*` is true if all nodes must eventually agree, and requires one.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from ringgossip.config.settings import DeliverRule, RetentionRule
from ringgossip.content.order import numbers
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.filters import fits
from ringgossip.kinds import KINDS

_ROUNDING = 3.0  # seconds by which timestamps may differ although all clocks are right


class Cause(Enum):
    """Why a record was signed."""

    USER = auto()  # a command, or a file that was saved while its folder was shared
    FOUND = auto()  # the first scan of a shared folder
    RENAMED = auto()  # a shared folder withdrew the old name of a file
    PIN = auto()
    PEER = auto()  # the peer's own decision: an amendment, an expiry, a republication


@dataclass(frozen=True, slots=True)
class Asked:
    """What the story asked for. Expectations come from here, and not from the record that results."""

    cause: Cause = Cause.PEER
    versions: int | None = None
    lifetime: int = 0
    rules: Sequence[RetentionRule] = ()  # the author's, at that moment
    is_shared: bool = False  # The file was found in a shared folder, or committed there.
    is_committed: bool = False
    offloads: bool = False


@dataclass(slots=True)
class Machine:
    """What the oracle sees of one machine, or of the bucket, at one moment."""

    name: str
    held: Collection[Record]
    lasting: bool = True
    trash: Collection[Record] = ()  # Only the promise of the history may count these copies.
    running: bool = False
    known: Mapping[ArtifactKey, Record] = field(default_factory=dict)  # its catalog
    unlisted: Callable[[Record], str] = lambda record: ""  # what `artifacts` shows for a known record
    files: Mapping[str, bytes] = field(default_factory=dict)  # the content of its user's models, by name
    retention: Sequence[RetentionRule] = ()
    copies: int = 1
    repair_after: float = 0.0  # seconds for which it waits for an absent holder
    collects: bool = False
    is_short_of_room: bool = False  # A story has limited its disk or its quota.
    limits_history: bool = False  # A story has set `history_bytes`.
    is_enrolled: bool = False  # It is a member without a token.
    has_wrong_clock: bool = False
    behind: float = 0.0  # seconds by which its wall clock is late
    reads: Collection[str] = ()  # the kinds that it may read
    takes: Collection[str] = ()  # the kinds of which it wants everything
    stores: Collection[str] = ()  # the kinds that it uploads to the bucket
    keeps: Mapping[str, int | None] = field(default_factory=dict)  # the kinds of `keep:`, with their `newest`
    deliver: Sequence[DeliverRule] = ()

    def state(self, record: Record) -> str:
        """Return how this node shows a version's artifact to have ended; empty if it is listed."""
        return self.unlisted(self.known.get(record.key, record))

    def may_be_outranked(self, record: Record) -> bool:
        """Return whether it delivers one author of this name, and knows two others or an equal one."""
        rules = [rule for rule in self.deliver if rule.matches(record.kind, record.name)]
        if KINDS[record.kind].live or not rules or any(rule.is_by_node for rule in rules):
            return False
        named = [
            other for key, other in self.known.items() if key._replace(origin=record.origin) == record.key
        ]
        other_roots = [other.root for other in named if other.origin != record.origin]
        has_equal = record.root in other_roots or self.known.get(record.key, record).root in other_roots
        return record.origin != self.name and (len(other_roots) > 1 or has_equal)

    def wants_all(self, kind: str) -> bool:
        """Return whether it wants a copy of every artifact of a kind."""
        return kind in self.takes and kind not in self.keeps


@dataclass(slots=True, eq=False)
class Version:
    """One publication, with the records that amended or republished it."""

    records: list[Record]
    asked: Asked
    at: float  # when it was signed, in true Unix seconds
    versions: tuple[int, int | None]  # how many versions holders keep: at least, at most; None: not set yet
    series: RetentionRule | None  # the rule with `newest` under which it was published
    beats: set[Version] = field(default_factory=set)  # the versions that must not count while it stands
    receivers: dict[str, bool] = field(default_factory=dict)  # who has held it -> whether that one is lasting

    @property
    def cause(self) -> Cause:
        return self.asked.cause

    @property
    def keeps_previous(self) -> bool:
        """Whether holders owe the user one step back from this version, or from its deletion in a mirror."""
        return self.asked.is_shared and self.key.kind == "models" and self.versions[1] != 1

    @property
    def key(self) -> ArtifactKey:
        return self.records[0].key

    @property
    def root(self) -> bytes:
        return self.records[0].root

    @property
    def position(self) -> float:
        """Its position in a series: the file's time, but no later than its publication."""
        attrs = self.records[0].attrs
        return min(attrs.modified_ns / 1e9, attrs.published_at / 1e3)

    def is_found_after(self, other: Version) -> bool:
        """Return whether a starting peer found both, and this has the higher step, whatever its time."""
        return self.cause is other.cause is Cause.FOUND and numbers(self.key.name) > numbers(other.key.name)


def matching(rules: Iterable[RetentionRule], key: ArtifactKey) -> list[RetentionRule]:
    """Return the rules that apply to a name."""
    return [rule for rule in rules if rule.kind == key.kind and fits(key.name, rule.match)]


def series_of(rules: Iterable[RetentionRule], key: ArtifactKey) -> RetentionRule | None:
    """Return the rule that counts this name toward `newest`."""
    return next((rule for rule in matching(rules, key) if rule.newest is not None), None)


def is_safe(holders: Mapping[str, bool], author: str) -> bool:
    """Return whether one lasting holder or any two, besides the author, are among `holders`."""
    others = [lasting for name, lasting in holders.items() if name != author]
    return any(others) or len(others) >= 2


class Ledger:
    """Every signed record, and the versions that they belong to."""

    def __init__(self, games: Mapping[bytes, frozenset[int]]) -> None:
        """`games` has the games of each database, by content."""
        self.now = 0.0  # true Unix seconds
        self.skew = 0.0  # seconds by which a clock that the cluster accepts may be wrong
        self.games = games
        self.deleted_games: set[int] = set()  # The user deleted these from a database that goes on.
        self.rules: dict[str, dict[RetentionRule, None]] = {}  # every rule that each author has had
        self.signed: dict[ArtifactKey, dict[Record, Cause]] = {}  # in the order of signing
        self.version_of: dict[Record, Version] = {}
        self.versions: list[Version] = []
        self.offloaded: set[Record] = set()  # the records whose file `offload` deleted, and their amendments
        self.rotated: set[Record] = set()  # the records that a mirror has given up
        self.wiped_at: dict[str, float] = {}  # when each machine last lost its disk

    @property
    def slack(self) -> float:
        """Seconds within which two times cannot be ordered."""
        return _ROUNDING + self.skew

    # --- publications -----------------------------------------------------------------------------

    def sign(self, record: Record, asked: Asked, rules: Sequence[RetentionRule]) -> None:
        """Enter a new record. `rules` are those that its author has now."""
        cause = asked.cause
        self.signed.setdefault(record.key, {})[record] = cause
        if record.withdrawn:
            return
        same = [one for one in self.versions if (one.key, one.root) == (record.key, record.root)]
        if same and cause in (Cause.PEER, Cause.PIN):
            self.offloaded |= {record} if same[-1].records[-1] in self.offloaded else set()
            same[-1].records.append(record)
            self.version_of[record] = same[-1]
            return
        numbers = [asked.versions, *(rule.versions for rule in matching(rules, record.key))]
        kept = next((number for number in numbers if number is not None), None)
        version = Version([record], asked, self.now, (kept or 1, kept), series_of(rules, record.key))
        if "rollback_of" in record.metadata:  # It inherits the terms of the version that it replaces.
            version.versions = 1, max(self.max_versions(one) for one in self.named(record.key))
        if cause is Cause.FOUND:
            for other in self.named(record.key):
                if other.cause is Cause.USER and self._is_leftover(version, other):
                    other.beats.add(version)
        self.versions.append(version)
        self.version_of[record] = version

    def _is_leftover(self, found: Version, other: Version) -> bool:
        theirs = other.records[0]
        is_same_disk = theirs.store == found.records[0].store and other.at > self.wiped_at.get(
            theirs.origin, 0
        )
        if is_same_disk and "rollback_of" not in theirs.metadata:
            return False  # The user has overwritten the very file that `other` was published from.
        published = min(other.at, theirs.attrs.published_at / 1e3)
        return found.records[0].attrs.modified_ns / 1e9 + self.slack < published

    def prefer(self, record: Record, known: Iterable[Record]) -> None:
        """Note that a user published this version on a node that knew the records `known`."""
        version = self.version_of[record]
        for seen in known:
            for other in self.named(record.key) if seen.name == record.name else ():
                before = (one.store == seen.store and one.sequence <= seen.sequence for one in other.records)
                if other is not version and other.key == seen.key and any(before):
                    version.beats |= {other, *other.beats} - {version}
                    other.beats.discard(version)

    def named(self, key: ArtifactKey) -> list[Version]:
        """Return the versions of all authors that have this kind and name."""
        return [one for one in self.versions if one.key.name == key.name and one.key.kind == key.kind]

    def max_versions(self, version: Version) -> int:
        """Return how many versions a holder may keep; a later rule may set what was left open."""
        rules = matching(self.rules.get(version.key.origin, ()), version.key)
        return version.versions[1] or max((rule.versions or 1 for rule in rules), default=1)

    def was_shared(self, key: ArtifactKey) -> bool:
        """Return whether a folder has shared a model's name, so that holders may keep one step back."""
        return key.kind == "models" and any(version.asked.is_shared for version in self.named(key))

    def since(self, record: Record) -> list[Record]:
        """Return this record and those that follow it, by number or in time: a new data folder mixes them."""
        records = list(self.signed[record.key])
        index = records.index(record)
        return [
            one for number, one in enumerate(records) if number >= index or one.sequence >= record.sequence
        ]

    # --- ended versions ---------------------------------------------------------------------------

    def is_renamed(self, record: Record) -> bool:
        """Return whether a version's file was renamed. Like an expiry by count, that uncovers nothing."""
        return self.is_withdrawn(record, Cause.RENAMED)

    def is_withdrawn(self, record: Record, *causes: Cause) -> bool:
        """Return whether a withdrawal with one of these causes follows a record."""
        return any(one.withdrawn and self.signed[one.key][one] in causes for one in self.since(record))

    def may_be_aged(self, record: Record) -> bool:
        """Return whether a lifetime that the artifact has had since this record has passed."""
        expiries = [one.expires_at for one in self.since(record) if one.expires_at]
        if (
            KINDS[record.kind].live or record in self.offloaded
        ):  # An earlier epoch ages from its own last version.
            lifetimes = (one.attrs.lifetime for one in self.since(record) if one.expires_at)
            expiries += [record.attrs.published_at // 1000 + lifetime for lifetime in lifetimes]
        return any(expiry <= self.now + self.slack for expiry in expiries)

    def may_be_outnumbered(self, record: Record) -> bool:
        """Return whether a mirror may have expired it, or `newest: N` because N newer names were safe."""
        if self.rotated and not self.rotated.isdisjoint(self.since(record)):
            return True
        rules = [one for one in matching(self.rules.get(record.origin, ()), record.key) if one.newest]
        later = {self.version_of[one] for one in self.since(record) if not one.withdrawn} if rules else ()
        return any(
            len(self._maybe_newer(version, rule)) >= (rule.newest or 0) for rule in rules for version in later
        )

    def _maybe_newer(self, version: Version, rule: RetentionRule) -> set[str]:
        return {
            other.key.name
            for other in self.versions
            if other.key != version.key and matching([rule], other.key)
            if other.key.origin == version.key.origin or rule.authors == "all"
            if other.position + self.slack >= version.position
            or other.is_found_after(version)
            or (other.cause is Cause.USER and other.at >= version.at)
            if is_safe(other.receivers, other.key.origin)
        }

    def surely_newer(self, other: Version, version: Version) -> bool:
        """Return whether `other` follows `version` in a series, by file time and by publication."""
        last = version.records[-1].attrs.published_at / 1e3
        return other.cause is Cause.USER and other.position > max(version.at, last) + self.slack

    def may_be_ended(self, record: Record) -> bool:
        """Return whether the user, or a rule of the user, may have ended a version."""
        withdrawn = self.is_withdrawn(record, Cause.USER, Cause.RENAMED)
        return withdrawn or self.may_be_aged(record) or self.may_be_outnumbered(record)

    # --- data -------------------------------------------------------------------------------------

    def games_of(self, records: Iterable[Record]) -> set[int]:
        """Return the games in these versions that the user has not deleted."""
        return {game for record in records for game in self.games.get(record.root, ())} - self.deleted_games

    def covers(self, copies: Collection[Record], record: Record) -> bool:
        """Return whether `copies` have a version's data: all its games, or else it or a later version."""
        if self.games.get(record.root):
            return self.games_of([record]) <= self.games_of(copies)
        later = [] if record in self.offloaded else self.since(record)
        return any(one.root == record.root or one in later for one in copies)
