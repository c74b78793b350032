"""Format each event as one line of text, for the peer's log and for `ringgossip watch`."""

from ringgossip import events
from ringgossip._base.batch_text import is_batch_key, reword_batches
from ringgossip._base.text import (
    bytes_text,
    count_text,
    names_text,
    printable,
    rollback_command,
    seconds_text,
    utc_text,
)
from ringgossip._base.tree_names import is_tree_part
from ringgossip.events import Event
from ringgossip.protocol.membership.releases import too_old


def sentence(event: Event) -> str:
    """Return the event as one line, with unprintable characters escaped."""
    return printable(reword_batches(_sentence(event)))


def is_news(event: Event) -> bool:
    """Return whether an event is logged without `--verbose`: mainly membership changes and problems."""
    if isinstance(event, events.ArtifactExpired) and is_batch_key(event.artifact):
        return False  # A queue ends many a second.
    if isinstance(event, events.ArtifactExpired) and is_tree_part(event.artifact.split("/", 2)[-1]):
        return False  # Each change ends some. The author logs which of the user's files it deletes.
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
    events.PeerTooOld,
    events.NameTakenOver,
    events.ClonedIdentity,
    events.StrangerRefused,
    events.GossipKeysRefused,
    events.PeerProtocolError,
    events.ArtifactRejected,
    events.ArtifactShrank,
    events.ProtectionDropped,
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


# Sentences that only insert the fields of their event.
_TEMPLATES: dict[type[Event], str] = {
    events.PeerSuspected: "{name} does not answer; other nodes try to reach it",
    events.PeerRecovered: "{name} answers again",
    events.PeerLost: "{name} is lost: no node could reach it before the timeout",
    events.PeerLeft: "{name} has left the cluster",
    events.NameTakenOver: "{name} now runs with newer credentials (generation {generation})",
    events.DatagramsBlocked: "UDP to {name} is blocked, so everything goes over TCP",
    events.PeerProtocolError: "{name} broke the protocol: {reason}",
    events.ArtifactDelivered: "{artifact}@{sequence} is delivered to {path}",
    events.ArtifactShrank: (
        "{artifact}@{sequence} does not continue the version before it: {reason}; "
        "that one is kept as {kept_as}"
    ),
    events.AuthorChanged: (
        "{kind}/{name} comes from {origin} now, and came from {before} before; that is normal after a "
        "rollback or a new trainer, but if {origin} should not publish it, enroll that node again with --may"
    ),
    events.ArtifactConflict: (
        "{winner} and {loser} both published {kind} {name}; the one from {winner} is used"
    ),
    events.OriginEquivocated: (
        "{artifact}@{sequence} was published twice with different content; all nodes keep the same one"
    ),
    events.ArtifactWithdrawn: (
        "{artifact}@{sequence} was withdrawn by the node that published it; files stay where they are"
    ),
    events.VersionLost: (
        "no living node holds {artifact}@{sequence}; version {fallback} is used until one returns"
    ),
    events.CertificateExpires: "{reason}",
    events.TerminationNoticed: (
        "this machine is about to be terminated ({source}): copying its data to others"
    ),
    events.ArtifactRejected: "{artifact}@{sequence} was rejected: {reason}",
    events.ProtectionDropped: "{reason}",
    events.ArtifactNotPermitted: "{artifact}@{sequence} is not listed: its author may not publish it",
    events.PublicationWithdrawn: "{artifact}@{sequence} is no longer served from here: {reason}",
    events.ArtifactLost: "{artifact} is lost: no living node holds any version of it",
    events.ArtifactSetAside: "{artifact}@{sequence} is set aside; `rollback` can still bring it back",
    events.NodeRetired: "{name} was retired: its artifacts are no longer listed; files stay where they are",
    events.TransferStalled: "{artifact}@{sequence} makes no progress: {reason}",
    events.BadChunk: "{name} sent a wrong chunk of {artifact} (number {index})",
    events.CopyConfirmed: "{holder} has a verified copy of {artifact}@{sequence}",
    events.BucketTrouble: "the bucket: {reason}",
    events.BucketRecovered: "the bucket works again",
    events.StorageTrouble: "disk error: {reason}",
    events.EventsMissed: "{count} events were dropped because they were read too slowly",
    events.SnapshotDeferred: "the snapshot of {path} is postponed: {reason}",
    events.PushRefused: "{name} does not take {kind}: {reason}",
    events.CopiesComplete: "all artifacts of kind {kind} have enough copies again",
    events.BulkConnectionFailed: "chunks to and from {name} go over TLS, which costs more CPU time: {reason}",
    events.RouteUnavailable: "route {route} reaches no peer: {reason}; other routes are tried first",
    events.TerminationNoticesUnavailable: "termination notices are unavailable: {reason}",
    events.NodeRecovered: "{node_id} was reported as recovered by an application",
}


def _sentence(event: Event) -> str:
    if template := _TEMPLATES.get(type(event)):
        return template.format_map(event.as_dict())
    match event:
        case events.PeerJoined():
            return f"{event.name} joined{_at(event.address)}"
        case events.PeerRestarted():
            return f"{event.name} has restarted{_at(event.address)}"
        case events.PeerTooOld():
            return too_old(event.name, event.host, event.software).message
        case events.ClonedIdentity():
            return f"another machine runs with this node's key{_at(event.address)}: each needs one of its own"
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
        case events.ArtifactAnnounced():
            return f"{_version(event)} was published, {bytes_text(event.size)}"
        case events.ArtifactCompleted() | events.ArtifactShown() if is_batch_key(event.artifact):
            return (
                f"{_version(event)} is here, {bytes_text(event.size)}"  # Its path is of no use to a reader.
            )
        case events.ArtifactShown():
            return (
                f"{_version(event)} can be read at {event.path}, "
                f"on the disk that this node shares with {event.via}"
            )
        case events.ArtifactCompleted():
            return f"{_version(event)} is here, {bytes_text(event.size)}: {event.path}"
        case events.ArtifactExpired() if event.undo_to and not is_batch_key(event.artifact):
            kind, _, rest = event.artifact.partition("/")
            origin, _, name = rest.partition("/")
            command = rollback_command(kind, origin, name, event.undo_to)
            return f"{_version(event)} expired; to undo that, run `{command}`"
        case events.ArtifactExpired():
            return f"{_version(event)} expired; its replicas are removed unless they are pinned"
        case events.TransferStarted():
            return f"{_version(event)} is being downloaded, {bytes_text(event.size)}"
        case events.DataSync():
            return _sync_sentence(event)
        case events.OrphanGamesRegistered():
            wanted = f" of {event.config_key}" if event.config_key else ""
            games = count_text(event.file_count, f"database{wanted}", f"databases{wanted}")
            return f"{games} of {event.node_id} {'is' if event.file_count == 1 else 'are'} safe here"
        case events.ReceivingChanged() if event.code:
            return f"this node takes no more {event.kind}: {event.reason}"
        case events.ReceivingChanged():
            return f"this node takes {event.kind} again"
        case events.CopiesMissing():
            have = "has" if event.artifacts == 1 else "have"
            found = count_text(
                event.artifacts, f"artifact of kind {event.kind}", f"artifacts of kind {event.kind}"
            )
            return f"{found} {have} too few copies, for {seconds_text(event.oldest)} so far"
        case events.ArtifactEvicted():
            kept = f"{names_text(event.holders)} still hold{'s' if len(event.holders) == 1 else ''} it"
            after = kept if event.holders else "it is no longer listed"
            return f"{_version(event)} was deleted here: {event.reason}; {after}"
        case events.BudgetSpent():
            return f"this node has sent the {bytes_text(event.bytes)} that it may send in one {event.period}"
        case events.BreakerOpened():
            what = _FAILS.get(event.route, "{} cannot be reached").format(event.name)
            return f"{what}: {event.reason}; the next try is in {seconds_text(event.seconds)}"
        case events.BreakerClosed():
            return _WORKS.get(event.route, "{} can be reached again").format(event.name)
        case events.DrainCompleted():
            left = f"; too few copies remain of {names_text(event.below)}" if event.below else ""
            return f"{count_text(event.copied, 'artifact was', 'artifacts were')} copied to other nodes{left}"
        case events.TrainingStarted():
            return f"{event.node_id} has begun a training run{_of(event)}"
        case events.TrainingCompleted():
            return f"{event.node_id} has ended its training run{_of(event)}"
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
