"""The events that a peer emits to its application, each a frozen dataclass.

`peer.listen()` yields them in order. Events carry no timestamps. Artifacts are named `kind/origin/name`.
"""

import re
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from ringgossip._base.frozen import Immutable, frozen

_WORDS = re.compile("(?<=[a-z])(?=[A-Z])")


@frozen
class Event(Immutable):
    """The base class of all events."""

    @property
    def event_type(self) -> str:
        """The event's name in the older sync daemon's style, such as `DATA_SYNC_STARTED`."""
        return _WORDS.sub("_", type(self).__name__).upper()

    def as_dict(self) -> dict[str, Any]:
        """Return the event as plain data: its class name under `event`, then its fields."""
        return {"event": type(self).__name__, **asdict(self)}


# --- membership -----------------------------------------------------------------------------------


@frozen
class PeerJoined(Event):
    name: str
    address: str


@frozen
class PeerSuspected(Event):
    name: str


@frozen
class PeerRecovered(Event):
    """A suspected or lost member is alive again."""

    name: str


@frozen
class PeerRestarted(Event):
    name: str
    address: str


@frozen
class PeerLost(Event):
    """A member was declared dead, because it did not refute a suspicion in time."""

    name: str


@frozen
class PeerLeft(Event):
    """A member left the cluster gracefully."""

    name: str


@frozen
class PeerTooOld(Event):
    """A member is refused until it is upgraded. `host` is empty unless it joined with a token."""

    name: str
    host: str
    software: str


@frozen
class NameTakenOver(Event):
    """A certificate of a higher generation now owns this name."""

    name: str
    generation: int


@frozen
class ClonedIdentity(Event):
    """Another machine runs with our key; this peer stops."""

    address: str


@frozen
class DatagramsBlocked(Event):
    """UDP does not reach a member, so all traffic to it uses TCP links."""

    name: str


# --- authentication and protocol errors -----------------------------------------------------------


@frozen
class StrangerRefused(Event):
    """Inbound connections or datagrams failed to authenticate as members of this cluster.

    One event summarises half a minute: `count` attempts from `addresses` distinct hosts (counted up to 1000),
    the latest from `address`. Failed outbound connections have their own events.
    """

    address: str
    reason: str  # one or more reasons, in order of first occurrence
    count: int = 1
    addresses: int = 1


@frozen
class TokenExtended(Event):
    """The authority extended a join token until `not_after` (Unix seconds)."""

    token: str
    not_after: int


@frozen
class GossipKeysRefused(Event):
    """A member that we dialled accepts none of our gossip keys."""

    name: str
    address: str
    reason: str


@frozen
class PeerProtocolError(Event):
    """A member sent something that breaks the protocol."""

    name: str
    reason: str


# --- artifacts ------------------------------------------------------------------------------------


@frozen
class ArtifactAnnounced(Event):
    """A record entered our catalog for the first time."""

    artifact: str
    sequence: int
    size: int


@frozen
class ArtifactCompleted(Event):
    """A verified copy is visible at `path`."""

    artifact: str
    sequence: int
    size: int
    path: str


@frozen
class ArtifactShown(Event):
    artifact: str
    sequence: int
    size: int
    path: str
    via: str  # the member whose copy we read from a shared disk; we hold no copy ourselves


@frozen
class ArtifactDelivered(Event):
    """A rule of `deliver:` put this version, or new sidecars of it, at `path`."""

    artifact: str
    sequence: int
    path: str


@frozen
class ArtifactRejected(Event):
    """All chunks were verified, but the file failed its kind's checks or could not be stored."""

    artifact: str
    sequence: int
    reason: str


@frozen
class ProtectionDropped(Event):
    """Our record of a version had no room for something that protects data; `reason` says what."""

    artifact: str
    sequence: int
    reason: str


@frozen
class ArtifactShrank(Event):
    """A new version may lack data that its predecessor has, so the predecessor was kept as `kept_as`."""

    artifact: str
    sequence: int
    kept_as: str
    reason: str


@frozen
class ArtifactWithdrawn(Event):
    """The origin withdrew the artifact. It is no longer listed or downloaded; local files stay."""

    artifact: str
    sequence: int


@frozen
class VersionLost(Event):
    """No living member holds this version. The older version `fallback` is used until a holder returns."""

    artifact: str
    sequence: int
    fallback: int


@frozen
class ArtifactLost(Event):
    """No living member holds any version. It stays listed, and is wanted again when a holder returns."""

    artifact: str
    sequence: int


@frozen
class ArtifactExpired(Event):
    """Its retention has ended: it is unlisted, and replicas that are not pinned are removed.

    If a mirror has ended it, `rollback` to the version `undo_to` brings it back from the history.
    """

    artifact: str
    sequence: int
    undo_to: int = 0


@frozen
class ArtifactSetAside(Event):
    """A mirror has ended it. It is no longer delivered, but stays in the history for a while."""

    artifact: str
    sequence: int


@frozen
class NodeRetired(Event):
    """The authority retired a node name up to this generation. The node's artifacts are unlisted."""

    name: str
    generation: int


@frozen
class AuthorChanged(Event):
    """The latest version of this name is now from `origin` instead of `before`; `wait_for` follows it."""

    kind: str
    name: str
    origin: str
    before: str


@frozen
class ArtifactNotPermitted(Event):
    """A node published an artifact outside its certificate's rights. Peers do not list or use it."""

    artifact: str
    sequence: int


@frozen
class ArtifactConflict(Event):
    """Two nodes published the same name, and neither version is later. `wait_for` returns `winner`'s."""

    kind: str
    name: str
    winner: str
    loser: str


@frozen
class OriginEquivocated(Event):
    """An origin signed two different records with one sequence."""

    artifact: str
    sequence: int


@frozen
class PublicationWithdrawn(Event):
    """A published source file was modified, so this node no longer serves that version."""

    artifact: str
    sequence: int
    reason: str


# --- transfers ------------------------------------------------------------------------------------


@frozen
class TransferStarted(Event):
    artifact: str
    sequence: int
    size: int
    missing: int


@frozen
class TransferStalled(Event):
    """No reachable peer serves the missing chunks. The transfer resumes when one does."""

    artifact: str
    sequence: int
    reason: str


@frozen
class BadChunk(Event):
    """A peer sent a chunk with the wrong hash."""

    name: str
    artifact: str
    index: int


@frozen
class CopyConfirmed(Event):
    """Another peer confirmed that it holds a verified, fsynced copy."""

    artifact: str
    sequence: int
    holder: str


# --- this node ------------------------------------------------------------------------------------


@frozen
class StorageTrouble(Event):
    """A local storage problem: a full disk, an I/O error or a damaged file. The peer keeps running."""

    reason: str


@frozen
class BucketTrouble(Event):
    """The bucket cannot be used, or an object in it is damaged. Replication between peers continues."""

    reason: str


@frozen
class BucketRecovered(Event):
    """The bucket can be used again."""


@frozen
class CertificateExpires(Event):
    """This node's certificate expires, or has expired, at `not_after` (Unix seconds).

    Peers refuse links after that. `not_after` is 0 if the authority retired this node.
    """

    not_after: int
    reason: str


@frozen
class SnapshotDeferred(Event):
    """A snapshot would have blocked the user's writer too long; it is tried again."""

    path: str
    reason: str


# --- sync policy, limits and routes ---------------------------------------------------------------


@frozen
class DataSync(Event):
    """A sync that a user requested or a strategy started.

    The fields are all those that consumers of the older sync daemon's events read. `targets` are node names;
    `duration` is in seconds.
    """

    sync_type: str = ""  # hybrid, ephemeral, broadcast, manual, priority, catch_up, drain
    data_type: str = ""  # games, models, npz or all
    targets: tuple[str, ...] = ()
    host: str = ""  # the node on which this happened
    node_id: str = ""  # The node that the event is about: the source node of a download, otherwise `host`.
    config_key: str = ""
    target_node: str = ""
    duration: float = 0.0
    file_count: int = 0
    bytes_transferred: int = 0
    error: str = ""


@frozen
class DataSyncStarted(DataSync):
    """`DATA_SYNC_STARTED`: a sync has begun."""


@frozen
class DataSyncCompleted(DataSync):
    """`DATA_SYNC_COMPLETED`: all requested artifacts reached their targets."""


@frozen
class DataSyncFailed(DataSync):
    """`DATA_SYNC_FAILED`: a sync failed. `error` is the reason, and `target_node` the affected node."""


@frozen
class OrphanGamesRegistered(Event):
    """`ORPHAN_GAMES_REGISTERED`: `file_count` game files from `node_id` are now stored on this node."""

    node_id: str
    config_key: str = ""
    file_count: int = 0
    bytes_transferred: int = 0


@frozen
class ReceivingChanged(Event):
    """This node stopped or resumed receiving a kind of artifact.

    If it stopped, `code` and `reason` identify the rule that applies. If it resumed, both are empty.
    """

    kind: str
    code: str = ""
    reason: str = ""


@frozen
class PushRefused(Event):
    """A peer refused to receive artifacts that we offered."""

    name: str
    kind: str
    code: str
    reason: str


@frozen
class CopiesMissing(Event):
    """Some of this node's artifacts have too few copies.

    `artifacts` is their number, and `oldest` is the longest time, in seconds, that one has been short.
    """

    kind: str
    artifacts: int
    oldest: float


@frozen
class CopiesComplete(Event):
    """All our artifacts of this kind have the wanted number of copies again."""

    kind: str


@frozen
class ArtifactEvicted(Event):
    """A local copy was evicted, after enough other holders promised to keep theirs."""

    artifact: str
    sequence: int
    reason: str
    holders: tuple[str, ...]


@frozen
class BudgetSpent(Event):
    """The send budget for this `day` or `month` is used up. Until it resets, only critical data is served."""

    period: str
    bytes: int


@frozen
class BulkConnectionFailed(Event):
    """The bulk connection to a peer is unusable, so chunks use the TLS link, which costs more CPU."""

    name: str
    reason: str


@frozen
class RouteUnavailable(Event):
    """A route, such as the proxy, fails for all peers. Other routes are tried first."""

    route: str
    reason: str


@frozen
class BreakerOpened(Event):
    """A route to a peer failed repeatedly. Its circuit breaker retries it after `seconds`."""

    name: str
    route: str
    seconds: float
    reason: str


@frozen
class BreakerClosed(Event):
    """A route that had failed works again."""

    name: str
    route: str


@frozen
class TerminationNoticed(Event):
    """The provider announced that this machine will be terminated. A drain starts."""

    source: str


@frozen
class TerminationNoticesUnavailable(Event):
    """The provider's metadata service does not answer: this machine may end without notice."""

    reason: str


@frozen
class DrainCompleted(Event):
    """A drain finished or timed out. `below` lists the artifacts that are still under-replicated."""

    copied: int
    below: tuple[str, ...]


# --- signals from programs: `peer.notify(NAME, ...)` ----------------------------------------------


@frozen
class Signal(Event):
    """An application event at `node_id` that affects sync priorities."""

    node_id: str
    config_key: str = ""


@frozen
class TrainingStarted(Signal):
    """`TRAINING_STARTED`: the node gets a higher weight until `TrainingCompleted`."""


@frozen
class TrainingCompleted(Signal):
    """`TRAINING_COMPLETED`: the node loses the higher weight that `TrainingStarted` gave it."""


@frozen
class NodeRecovered(Signal):
    """`NODE_RECOVERED`: the artifacts that the node missed are offered to it at once."""


@frozen
class OrphanGamesDetected(Signal):
    """`ORPHAN_GAMES_DETECTED`: the node's games are pulled at critical priority."""

    KIND = "games"


SIGNALS: dict[str, type[Signal]] = {
    "TRAINING_STARTED": TrainingStarted,
    "TRAINING_COMPLETED": TrainingCompleted,
    "NODE_RECOVERED": NodeRecovered,
    "ORPHAN_GAMES_DETECTED": OrphanGamesDetected,
}

# Accepted names for the field that identifies the node.
_NODE_FIELDS = ("node_id", "host", "source_node", "node")


def signal(name: str, fields: Mapping[str, object]) -> Signal:
    """Build the signal called `name` from `fields`. Raises `ValueError` if either is invalid.

    The node may be given as `node_id`, `host`, `source_node` or `node`. Unknown fields are ignored, because
    programs written for the older sync daemon send many.
    """
    kind = SIGNALS.get(name)
    if kind is None:
        raise ValueError(f"{name!r} is not a signal: use one of {', '.join(SIGNALS)}")
    node = next((fields[word] for word in _NODE_FIELDS if fields.get(word)), None)
    if not isinstance(node, str):
        raise ValueError(f"{name} is about a node: pass node_id")
    config_key = fields.get("config_key") or ""
    return kind(node, config_key if isinstance(config_key, str) else "")


# --- listeners ------------------------------------------------------------------------------------


@frozen
class EventsMissed(Event):
    """The listener was too slow, and `count` events were dropped at this point."""

    count: int


# --- registry -------------------------------------------------------------------------------------

# Every concrete event class, by name.
EVENTS: dict[str, type[Event]] = {
    name: kind
    for name, kind in list(globals().items())
    if isinstance(kind, type) and issubclass(kind, Event) and not kind.__subclasses__()
}
