"""Format each event as one line of text, for the peer's log and for `ringgossip watch`."""

from ringgossip import events
from ringgossip._base.text import bytes_text, count_text, names_text, printable, seconds_text, utc_text
from ringgossip.events import Event


def sentence(event: Event) -> str:
    """Return the event as one line, with unprintable characters escaped."""
    return printable(_sentence(event))


def is_news(event: Event) -> bool:
    """Return whether an event is logged without `--verbose`: mainly membership changes and problems."""
    return isinstance(event, _LOGGED_EVENTS)


def level(event: Event) -> str:
    """Return the log level of an event."""
    if isinstance(event, events.StorageTrouble | events.ClonedIdentity | events.GossipKeysRefused):
        return "error"
    return "info" if isinstance(event, _INFO_EVENTS) or not is_news(event) else "warning"


# Logged by default, but at level info.
_INFO_EVENTS = (
    events.TokenExtended,
    events.PeerJoined,
    events.PeerRecovered,
    events.PeerRestarted,
    events.PeerLeft,
    events.DatagramsBlocked,
    events.ArtifactWithdrawn,
    events.ArtifactExpired,
    events.NodeRetired,
    events.OrphanGamesRegistered,
    events.CopiesComplete,
    events.BucketRecovered,
    events.BulkConnectionFailed,
    events.TerminationNoticed,
    events.DrainCompleted,
)

_LOGGED_EVENTS = (
    *_INFO_EVENTS,
    events.PeerLost,
    events.NameTakenOver,
    events.ClonedIdentity,
    events.StrangerRefused,
    events.GossipKeysRefused,
    events.PeerProtocolError,
    events.ArtifactRejected,
    events.ArtifactShrank,
    events.ArtifactConflict,
    events.ArtifactNotPermitted,
    events.AuthorChanged,
    events.OriginEquivocated,
    events.PublicationWithdrawn,
    events.VersionLost,
    events.ArtifactLost,
    events.TransferStalled,
    events.BadChunk,
    events.StorageTrouble,
    events.BucketTrouble,
    events.CertificateExpires,
    events.SnapshotDeferred,
    events.DataSyncFailed,
    events.ReceivingChanged,
    events.CopiesMissing,
    events.BudgetSpent,
    events.RouteUnavailable,
    events.BreakerOpened,
    events.TerminationNoticesUnavailable,
)


def _sentence(event: Event) -> str:
    match event:
        case events.PeerJoined():
            return f"{event.name} joined{_at(event.address)}"
        case events.PeerSuspected():
            return f"{event.name} does not answer; other nodes try to reach it"
        case events.PeerRecovered():
            return f"{event.name} answers again"
        case events.PeerRestarted():
            return f"{event.name} has restarted{_at(event.address)}"
        case events.PeerLost():
            return f"{event.name} is lost: no node could reach it before the timeout"
        case events.PeerLeft():
            return f"{event.name} has left the cluster"
        case events.NameTakenOver():
            return f"{event.name} now runs with newer credentials (generation {event.generation})"
        case events.ClonedIdentity():
            return f"another machine runs with this node's key{_at(event.address)}: each needs one of its own"
        case events.DatagramsBlocked():
            return f"UDP to {event.name} is blocked, so everything goes over TCP"
        case events.StrangerRefused():
            if event.count == 1:
                return f"refused an unauthenticated peer at {event.address}: {event.reason}"
            hosts = "1 host" if event.addresses == 1 else f"{event.addresses} hosts"
            return (
                f"refused unauthenticated peers, {event.count} times from {hosts}, "
                f"most recently {event.address}: {event.reason}"
            )
        case events.TokenExtended():
            return f"{event.token} was extended until {utc_text(event.not_after)}"
        case events.GossipKeysRefused():
            return f"{event.name}{_at(event.address)} rejects this node: {event.reason}"
        case events.PeerProtocolError():
            return f"{event.name} broke the protocol: {event.reason}"
        case events.ArtifactAnnounced():
            return f"{_version(event)} was published, {bytes_text(event.size)}"
        case events.ArtifactCompleted():
            return f"{_version(event)} is here, {bytes_text(event.size)}: {event.path}"
        case events.ArtifactDelivered():
            return f"{_version(event)} is delivered to {event.path}"
        case events.ArtifactShown():
            return (
                f"{_version(event)} can be read at {event.path}, on the disk that this node shares "
                f"with {event.via}"
            )
        case events.ArtifactRejected():
            return f"{_version(event)} was rejected: {event.reason}"
        case events.ArtifactShrank():
            return (
                f"{_version(event)} does not continue the version before it: {event.reason}; "
                f"that one is kept as {event.kept_as}"
            )
        case events.AuthorChanged():
            return (
                f"{event.kind}/{event.name} comes from {event.origin} now, and came from {event.before} "
                f"before; that is normal after a rollback or a new trainer, but if {event.origin} should not "
                "publish it, enroll that node again with --may"
            )
        case events.ArtifactNotPermitted():
            return f"{_version(event)} is not listed: its author may not publish it"
        case events.ArtifactConflict():
            return (
                f"{event.winner} and {event.loser} both published {event.kind} {event.name}; "
                f"the one from {event.winner} is used"
            )
        case events.OriginEquivocated():
            return (
                f"{_version(event)} was published twice with different content; all nodes keep the same one"
            )
        case events.PublicationWithdrawn():
            return f"{_version(event)} is no longer served from here: {event.reason}"
        case events.ArtifactWithdrawn():
            return f"{_version(event)} was withdrawn by the node that published it; files stay where they are"
        case events.VersionLost():
            return (
                f"no living node holds {_version(event)}; version {event.fallback} is used until one returns"
            )
        case events.ArtifactLost():
            return f"{event.artifact} is lost: no living node holds any version of it"
        case events.ArtifactExpired():
            return f"{_version(event)} expired; its replicas are removed unless they are pinned"
        case events.NodeRetired():
            return f"{event.name} was retired: its artifacts are no longer listed; files stay where they are"
        case events.TransferStarted():
            return f"{_version(event)} is being downloaded, {bytes_text(event.size)}"
        case events.TransferStalled():
            return f"{_version(event)} makes no progress: {event.reason}"
        case events.BadChunk():
            return f"{event.name} sent a wrong chunk of {event.artifact} (number {event.index})"
        case events.CopyConfirmed():
            return f"{event.holder} has a verified copy of {_version(event)}"
        case events.BucketTrouble():
            return f"the bucket: {event.reason}"
        case events.BucketRecovered():
            return "the bucket works again"
        case events.StorageTrouble():
            return f"disk error: {event.reason}"
        case events.CertificateExpires():
            return event.reason
        case events.EventsMissed():
            return f"{event.count} events were dropped because they were read too slowly"
        case events.SnapshotDeferred():
            return f"the snapshot of {event.path} is postponed: {event.reason}"
        case events.DataSync():
            return _sync_sentence(event)
        case events.OrphanGamesRegistered():
            wanted = f" of {event.config_key}" if event.config_key else ""
            games = count_text(event.file_count, f"database{wanted}", f"databases{wanted}")
            return f"{games} of {event.node_id} {_are(event.file_count)} safe here"
        case events.ReceivingChanged() if event.code:
            return f"this node takes no more {event.kind}: {event.reason}"
        case events.ReceivingChanged():
            return f"this node takes {event.kind} again"
        case events.PushRefused():
            return f"{event.name} does not take {event.kind}: {event.reason}"
        case events.CopiesMissing():
            have = "has" if event.artifacts == 1 else "have"
            found = count_text(
                event.artifacts, f"artifact of kind {event.kind}", f"artifacts of kind {event.kind}"
            )
            return f"{found} {have} too few copies, for {seconds_text(event.oldest)} so far"
        case events.CopiesComplete():
            return f"all artifacts of kind {event.kind} have enough copies again"
        case events.ArtifactEvicted():
            kept = f"{names_text(event.holders)} still hold{'s' if len(event.holders) == 1 else ''} it"
            after = kept if event.holders else "it is no longer listed"
            return f"{_version(event)} was deleted here: {event.reason}; {after}"
        case events.BudgetSpent():
            return f"this node has sent the {bytes_text(event.bytes)} that it may send in one {event.period}"
        case events.BulkConnectionFailed():
            return f"chunks to and from {event.name} go over TLS, which costs more CPU time: {event.reason}"
        case events.RouteUnavailable():
            return f"route {event.route} reaches no peer: {event.reason}; other routes are tried first"
        case events.BreakerOpened():
            what = _FAILS.get(event.route, "{} cannot be reached").format(event.name)
            return f"{what}: {event.reason}; the next try is in {seconds_text(event.seconds)}"
        case events.BreakerClosed():
            return _WORKS.get(event.route, "{} can be reached again").format(event.name)
        case events.TerminationNoticed():
            return f"this machine is about to be terminated ({event.source}): copying its data to others"
        case events.TerminationNoticesUnavailable():
            return f"termination notices are unavailable: {event.reason}"
        case events.DrainCompleted():
            left = f"; too few copies remain of {names_text(event.below)}" if event.below else ""
            return f"{count_text(event.copied, 'artifact was', 'artifacts were')} copied to other nodes{left}"
        case events.TrainingStarted():
            return f"{event.node_id} has begun a training run{_of(event)}"
        case events.TrainingCompleted():
            return f"{event.node_id} has ended its training run{_of(event)}"
        case events.NodeRecovered():
            return f"{event.node_id} was reported as recovered by an application"
        case events.OrphanGamesDetected():
            return f"{event.node_id} has games{_of(event)} that no other node has"
    fields = ", ".join(f"{name}={value}" for name, value in event.as_dict().items() if name != "event")
    return f"{type(event).__name__}: {fields}"


# Messages for the circuit breakers other than "dial": chunk requests ("link"), the bulk connection ("lane").
_FAILS = {"link": "downloads from {} fail", "lane": "there is no bulk connection with {}"}
_WORKS = {"link": "downloads from {} work again", "lane": "there is a bulk connection with {} again"}


def _sync_sentence(event: events.DataSync) -> str:
    what = f"{event.sync_type} sync of {event.data_type or 'data'}".strip()
    match event:
        case events.DataSyncStarted():
            return f"{what} to {names_text(event.targets) or 'all'} has begun"
        case events.DataSyncFailed():
            return f"{what}{f' to {event.target_node}' if event.target_node else ''} failed: {event.error}"
    took, moved = seconds_text(event.duration), bytes_text(event.bytes_transferred)
    return f"{what} is done: {count_text(event.file_count, 'file', 'files')}, {moved} in {took}"


def _version(event: Event) -> str:
    return f"{getattr(event, 'artifact', '')}@{getattr(event, 'sequence', '')}"


def _at(address: str) -> str:
    return f" at {address}" if address else ""


def _of(signal: events.Signal) -> str:
    return f" of {signal.config_key}" if signal.config_key else ""


def _are(count: int) -> str:
    return "is" if count == 1 else "are"
