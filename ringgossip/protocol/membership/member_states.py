"""Track the state of every other member, and act on state changes.

Every change goes through `believe`, which updates the member table, starts and cancels suspicions, queues
the broadcast, and notifies the application and the other state machines.
"""

from collections.abc import Callable

from ringgossip._base.bounded import put_newest
from ringgossip._base.frozen import frozen
from ringgossip.errors import PeerMisbehaved
from ringgossip.events import (
    Event,
    NameTakenOver,
    PeerJoined,
    PeerLeft,
    PeerLost,
    PeerProtocolError,
    PeerRecovered,
    PeerRestarted,
    PeerSuspected,
    PeerTooOld,
    StrangerRefused,
)
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate, expired
from ringgossip.protocol.core import (
    NEVER,
    CertificateReceived,
    Dial,
    Emit,
    LimitHit,
    MemberDown,
    MemberReached,
    MemberUp,
    MetadataChanged,
    NeedCertificate,
    Out,
    RandomSource,
    Signer,
    Stop,
)
from ringgossip.protocol.membership.failure_detector import Suspicion, suspicion_span
from ringgossip.protocol.membership.gossip import Broadcaster
from ringgossip.protocol.membership.member_table import (
    ALIVE,
    DEAD,
    LEFT,
    NOBODY,
    SUSPECT,
    MemberEntry,
    MemberTable,
    entry_of,
)
from ringgossip.protocol.membership.node_metadata import NodeMetadata, fault_of
from ringgossip.protocol.membership.routes import Routes
from ringgossip.protocol.membership.token_admission import TOO_MANY
from ringgossip.protocol.settings import MembershipSettings
from ringgossip.protocol.timers import Deadlines

Statement = tuple[int, int, int]  # boot, incarnation, state

_MAX_PARKED = 256  # node metadata entries waiting for a certificate
_MAX_LEARNED = 512  # certificates received by gossip
# On average `_WARNERS` members warn a suspect again, `_WARNING` probe intervals before its timeout.
_WARNERS = 8
_WARNING = 1.0
_COMPLAINT_GAP = 10.0  # minimum seconds between two `PeerProtocolError` events

# Seconds without a sign of a refused member until we declare it dead. It is not probed, so a rented machine
# that was given back would otherwise be named in `status` for ever.
REFUSED_SILENCE = 3600.0
REFUSED_DIAL_INTERVAL = REFUSED_SILENCE / 4

LENIENT = 7 * 86_400  # tolerated clock skew in seconds; certificates are backdated by the same amount


@frozen
class Origin:
    """The peer that sent an update, and whether to rebroadcast the update."""

    peer: PeerId
    spread: bool = True


class MemberStates:
    """Applies updates and metadata about other members to the member table."""

    def __init__(
        self,
        *,
        cluster: str,
        signer: Signer,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        deadlines: Deadlines,
        settings: MembershipSettings,
        certificates: Callable[[PeerId], NodeCertificate | None],
        rng: RandomSource,
        # returns the certificate that revoked the given one, or None if it is valid
        ended: Callable[[NodeCertificate], NodeCertificate | None],
        extended: Callable[[NodeCertificate], NodeCertificate],
    ) -> None:
        self._cluster = cluster
        self._signer = signer
        self._member_table = member_table
        self._routes = routes
        self._broadcaster = broadcaster
        self._deadlines = deadlines
        self._settings = settings
        self._certificates = certificates
        self._rng = rng
        self.ended = ended
        self._extended = extended
        self._suspicions: dict[bytes, Suspicion] = {}
        # Members whose name another node took over: member key -> the new owner's generation.
        self._superseded: dict[bytes, int] = {}
        self._parked: dict[PeerId, tuple[NodeMetadata, Statement | None, Origin]] = {}
        self._learned: dict[PeerId, NodeCertificate] = {}
        self._read: dict[bytes, None] = {}  # DER certificates already parsed
        self._complained_at = -NEVER
        self.refused: dict[bytes, float] = {}  # refused members that seem to run -> time of the last sign
        self.dirty = False  # set when a member's state changes or a broadcast is queued
        self.back_at = -NEVER  # when this node last detected that it had been stalled
        self.changed_at = -NEVER  # when the member list last changed
        self.wall: int | None = None  # last wall-clock reading

    # --- state updates ----------------------------------------------------------------------------

    def hear(self, entry: MemberEntry, statement: Statement, accuser: bytes, now: float) -> Out:
        """Apply an update about a member's current boot. A newer boot requires signed metadata."""
        boot, incarnation, state = statement
        if boot != entry.meta.boot:
            return []
        if entry.is_overridden_by(boot, incarnation, state):
            return self.believe(entry_of(entry.meta, incarnation, state), now, accuser)
        if state == SUSPECT and entry.state == SUSPECT and incarnation == entry.incarnation:
            return self._confirm(entry, accuser, now)
        return []

    def suspect(self, entry: MemberEntry, now: float) -> Out:
        """Suspect a member that failed our own probe."""
        return self.hear(entry, (entry.meta.boot, entry.incarnation, SUSPECT), self._broadcaster.tag, now)

    def _confirm(self, entry: MemberEntry, accuser: bytes, now: float) -> Out:
        key = entry.meta.key
        suspicion = self._suspicions.get(key)
        if suspicion is not None and suspicion.confirm(accuser):
            self._set_deadline(key, suspicion.deadline, now)
            # Rebroadcast each confirmation, so that other members can count independent accusers.
            self._broadcaster.broadcast(entry, accuser)
            self.dirty = True
        return []

    def suspicion_due(self, key: bytes, now: float) -> Out:
        """Declare a suspect dead: its suspicion has timed out."""
        entry = self._member_table.by_key.get(key)
        if entry is None or entry.state != SUSPECT:
            return []
        return self.believe(entry_of(entry.meta, entry.incarnation, DEAD), now, self._broadcaster.tag)

    def suspected_since(self, key: bytes) -> float:
        """Return when we started to suspect a member, or `NEVER` if it is not a suspect."""
        suspicion = self._suspicions.get(key)
        return NEVER if suspicion is None else suspicion.started

    def came_back(self, after: float, now: float) -> None:
        """Extend all suspicions after this node was stalled for `after` seconds."""
        self.back_at = now
        for key, suspicion in self._suspicions.items():
            # Leave each suspect at least one probe interval to refute.
            suspicion.postpone(max(after, now + self._settings.probe_interval - suspicion.deadline))
            self._set_deadline(key, suspicion.deadline, -NEVER)

    def believe(self, new: MemberEntry, now: float, accuser: bytes = NOBODY, spread: bool = True) -> Out:
        """Store a member's new state; return the events and notices that follow from it."""
        meta = new.meta
        key = meta.key
        if key in self._superseded and new.state != LEFT:
            return []
        old = self._member_table.by_key.get(key)
        self._member_table.put(new, now)
        self._broadcaster.changed()
        self.changed_at = now
        self.dirty = True
        if new.state == SUSPECT:
            self._start_suspicion(new, accuser, now)
        elif self._suspicions.pop(key, None) is not None:
            self._deadlines.cancel(("suspicion", key))
            self._deadlines.cancel(("warning", key))
        if new.state >= DEAD:
            self._routes.forget(key)
            if self._deadlines.get(("tombs", 0)) == NEVER:
                self._deadlines.set(("tombs", 0), now + self._settings.tombstone_life)
        if spread:
            self._broadcaster.broadcast(new, accuser)
        # A muted member was already reported as down.
        out = self._consequences(old, new) if key not in self._member_table.muted else []
        if new.state == LEFT or not meta.is_too_old:
            self.refused.pop(key, None)
        elif new.state == ALIVE:  # An accusation proves nothing, because a refused member cannot refute it.
            out += self.refused_is_running(new, now)
        if old is not None and old.meta is not meta and old.meta.facts != meta.facts:
            out.append(MetadataChanged(meta.peer))
        return out

    def _start_suspicion(self, entry: MemberEntry, accuser: bytes, now: float) -> None:
        members = self._member_table.live
        needed = self._settings.confirmations if members - 2 >= self._settings.confirmations else 0
        span = suspicion_span(self._settings, members, entry.meta.facts.patience)
        suspicion = Suspicion(accuser, now, *span, needed)
        key = entry.meta.key
        self._suspicions[key] = suspicion
        if self._rng.random() * members < _WARNERS and self._settings.buddy:
            self._deadlines.set(("warning", key), suspicion.deadline)
        self._set_deadline(key, suspicion.deadline, now)

    def _set_deadline(self, key: bytes, deadline: float, now: float) -> None:
        self._deadlines.set(("suspicion", key), deadline)
        if self._deadlines.get(("warning", key)) < NEVER:
            self._deadlines.set(
                ("warning", key), max(now, deadline - _WARNING * self._settings.probe_interval)
            )

    def _consequences(self, old: MemberEntry | None, new: MemberEntry) -> Out:
        """Return the application events and internal notices for a state change."""
        meta = new.meta
        peer, name = meta.peer, meta.name
        lives = new.state < DEAD
        lived = old is not None and old.state < DEAD
        if old is None:
            return [Emit(PeerJoined(name, self._address(new))), MemberUp(peer, meta.boot)] if lives else []
        # Detect a restart by the nonce. The boot number also rises when a member runs out of incarnations.
        if old.meta.nonce != meta.nonce and lives:
            return [Emit(PeerRestarted(name, self._address(new))), MemberUp(peer, meta.boot)]
        if lives and not lived:
            return [Emit(PeerRecovered(name)), MemberUp(peer, meta.boot)]
        if lived and not lives:
            if meta.key in self._superseded:
                event: Event = NameTakenOver(name, self._superseded[meta.key])
            else:
                event = PeerLeft(name) if new.state == LEFT else PeerLost(name)
            return [Emit(event), MemberDown(peer, left=new.state == LEFT)]
        if old.state == SUSPECT and new.state == ALIVE:
            return [Emit(PeerRecovered(name)), MemberReached(peer)]
        if old.state == ALIVE and new.state == SUSPECT:
            return [Emit(PeerSuspected(name))]
        return []

    def _address(self, entry: MemberEntry) -> str:
        addresses = self._routes.addresses(entry)
        return str(addresses[0]) if addresses else ""

    # --- node metadata ----------------------------------------------------------------------------

    def admit(self, meta: NodeMetadata, stated: Statement | None, origin: Origin, now: float) -> Out:
        """Verify and store a member's metadata if it is newer than ours.

        `stated` is the member's state according to the sender. It is adopted if the boot is new to us.
        """
        known = self._member_table.by_key.get(meta.key)
        if known is not None and (known.meta.peer != meta.peer or meta.age <= known.meta.age):
            return []
        certificate = self.certificate_of(meta.peer)
        if certificate is None:
            return self._park(meta, stated, origin)
        fault = fault_of(meta, certificate, self._signer, self._cluster)
        if fault is not None:
            return self.complain(origin.peer, fault, now)
        if known is None and not self._member_table.has_room(meta.joined):
            return [] if certificate.grant is None else [LimitHit(certificate.grant.token, TOO_MANY)]
        out: Out = []
        if known is None or known.meta.is_too_old != meta.is_too_old:
            out += self._mute_or_unmute(meta, certificate)
        out += self._settle_name(meta, certificate, now)
        new = self._entry_with(meta, known, stated)
        # The member's state so far in this boot; None if the boot is new to us.
        state = known.state if known is not None and known.meta.boot == meta.boot else None
        if state is None or state >= DEAD:
            self._routes.introduced(meta.key, origin.peer[:8])
        out += self.believe(new, now, spread=origin.spread and new.state != state)
        if origin.spread:
            self._broadcaster.introduce(meta, b"" if known is not None else certificate.der)
            self.dirty = True
        return out

    def _mute_or_unmute(self, meta: NodeMetadata, certificate: NodeCertificate) -> Out:
        """Decide whether to listen to a member that is new, or has changed its release."""
        member_table, key = self._member_table, meta.key
        has_expired = self.wall is not None and expired(certificate, self.wall)
        if meta.is_too_old or has_expired or self.ended(certificate) is not None:
            was_live = member_table.is_target(key)
            member_table.mute(key)
            return [MemberDown(meta.peer, left=True)] if was_live else []
        if key in member_table.muted:
            member_table.unmute(key)
        return []

    def _entry_with(
        self, meta: NodeMetadata, known: MemberEntry | None, stated: Statement | None
    ) -> MemberEntry:
        """Return a member's entry with its new metadata."""
        if meta.key in self._superseded:
            return entry_of(meta, 0, LEFT)  # Another node has taken its name.
        if known is not None and known.meta.boot == meta.boot and known.meta.nonce == meta.nonce:
            return entry_of(meta, known.incarnation, known.state)  # The same process changed its facts.
        if stated is not None:
            boot, incarnation, state = stated
            if boot == meta.boot:
                return entry_of(meta, incarnation, state)
        return entry_of(meta, 0, ALIVE)

    def _settle_name(self, meta: NodeMetadata, certificate: NodeCertificate, now: float) -> Out:
        """Resolve a name conflict: the higher generation wins, and a tie goes to the larger peer id."""
        table = self._member_table.by_key
        other_key = self._member_table.names.get(meta.name)
        if other_key is None or other_key == meta.key:
            return []
        other = table[other_key]
        theirs = self._generation(other.meta.peer)
        if (certificate.generation, meta.peer) < (theirs, other.meta.peer):
            self._superseded[meta.key] = theirs
            return []
        self._member_table.name(meta.name, meta.key)
        if other_key == self._member_table.me:
            self.dirty = True
            return [
                Emit(NameTakenOver(meta.name, certificate.generation)),
                Stop(
                    f"the name {meta.name!r} was enrolled again (generation {certificate.generation}) and "
                    "runs elsewhere; this node's credentials are out of date"
                ),
            ]
        self._superseded[other_key] = certificate.generation
        return self.believe(entry_of(other.meta, other.incarnation, LEFT), now, spread=False)

    def _generation(self, peer: PeerId) -> int:
        if peer[:8] == self._member_table.me:
            return self._signer.certificate.generation
        certificate = self.certificate_of(peer)
        return certificate.generation if certificate is not None else 0

    def _park(self, meta: NodeMetadata, stated: Statement | None, origin: Origin) -> Out:
        put_newest(self._parked, meta.peer, (meta, stated, origin), _MAX_PARKED)
        return [NeedCertificate(meta.peer, origin.peer)]

    # --- refused members --------------------------------------------------------------------------

    def refused_is_running(self, entry: MemberEntry, now: float) -> Out:
        """Note a sign of a refused member, from itself or by gossip. Only the first one is reported."""
        meta = entry.meta
        if entry.state == LEFT:
            return []
        is_reported = meta.key in self.refused
        self.refused[meta.key] = now
        if is_reported:
            return []
        self._deadlines.set(("refused", meta.key), now + REFUSED_DIAL_INTERVAL)
        return [Emit(PeerTooOld(meta.name, meta.facts.host, meta.facts.software))]

    def check_refused(self, key: bytes, now: float) -> Out:
        """Dial a refused member for a sign that it runs, or declare it dead after a long silence.

        An old member forgets us a day after its probes have failed. Without these dials, each group would
        then take the other for gone, and `retire --gone-for` would end the artifacts of running nodes.
        """
        entry = self._member_table.by_key.get(key)
        if entry is None or key not in self.refused:
            self.refused.pop(key, None)
            return []
        if now >= self.refused[key] + REFUSED_SILENCE:
            del self.refused[key]
            return self.hear(entry, (entry.meta.boot, entry.incarnation, DEAD), self._broadcaster.tag, now)
        self._deadlines.set(("refused", key), now + REFUSED_DIAL_INTERVAL)
        return [Dial(address, entry.meta.peer) for address in self._routes.addresses(entry)]

    # --- certificates ---------------------------------------------------------------------

    def certificate_of(self, peer: PeerId) -> NodeCertificate | None:
        """Return the peer's verified certificate, if known, with the end that is in force."""
        certificate = self._certificates(peer) or self._learned.get(peer)
        return certificate and self._extended(certificate)

    def certificate_arrived(self, certificate: NodeCertificate, now: float) -> Out:
        """Store a verified certificate, and admit any metadata that was waiting for it."""
        put_newest(self._learned, certificate.peer_id, certificate, _MAX_LEARNED)
        parked = self._parked.pop(certificate.peer_id, None)
        return self.admit(*parked, now) if parked is not None else []

    def learn(self, certificates: tuple[bytes, ...], sender: PeerId, now: float) -> Out:
        """Verify and store certificates that came with metadata, skipping those already seen."""
        out: Out = []
        for der in certificates:
            if der in self._read:
                continue
            try:
                certificate = self._signer.read_certificate(der)
            except PeerMisbehaved as error:
                out += self.complain(sender, str(error), now)
                continue
            put_newest(self._read, der, None, _MAX_LEARNED)
            if self.certificate_of(certificate.peer_id) is None:
                out += self.certificate_arrived(certificate, now)
                out.append(CertificateReceived(certificate))
        return out

    def complain(self, peer: PeerId, reason: str, now: float) -> Out:
        """Emit a rate-limited `PeerProtocolError` about `peer`."""
        if now < self._complained_at + _COMPLAINT_GAP:
            return []
        self._complained_at = now
        entry = self._member_table.by_key.get(peer[:8])
        name = entry.meta.name if entry is not None else peer.hex()[:12]
        return [Emit(PeerProtocolError(name, reason))]

    # --- tombstones -------------------------------------------------------------------------------

    def forget_old(self, now: float) -> None:
        """Drop tombstones older than `tombstone_life`, which outlasts any update still in flight."""
        fallen = self._member_table.fallen
        while fallen:
            key, since = next(iter(fallen.items()))
            if since + self._settings.tombstone_life > now:
                self._deadlines.set(("tombs", 0), since + self._settings.tombstone_life)
                return
            if key in self.refused:  # A member that cannot reach it has declared it dead, but we hear it.
                del fallen[key]
                fallen[key] = now
                continue
            self._member_table.forget(key)
            self._broadcaster.forget(key)
            self._superseded.pop(key, None)


class Expiry:
    """Mutes members whose certificate has expired or been revoked.

    Each peer judges expiry by its own clock, and clocks differ. A muted member is not counted as live,
    probed, dialled or listened to. It is not accused either, and updates about it are still applied. That
    prevents flapping, and keeps member lists in agreement while some clocks consider it expired and others do
    not. `LENIENT` seconds after expiry all clocks agree, and every peer marks the member as left.

    Correcting a wrong clock unmutes the members. Their records stay valid throughout. A revoked member is
    marked as left immediately, because every peer can verify the revoking certificate.
    """

    def __init__(self, member_table: MemberTable, routes: Routes, states: MemberStates) -> None:
        self._member_table = member_table
        self._routes = routes
        self._states = states

    def recheck(self, now: float) -> Out:
        """Recheck every member's certificate, and mute or unmute the member accordingly."""
        member_table, wall = self._member_table, self._states.wall
        out: Out = []
        for key, entry in list(member_table.by_key.items()):
            certificate = self._states.certificate_of(entry.meta.peer)
            if key == member_table.me or certificate is None:
                continue
            ended = self._states.ended(certificate)
            if ended is None and (wall is None or not expired(certificate, wall)):
                if key in member_table.muted and not entry.meta.is_too_old:
                    out += self._unmute(entry)
                continue
            fresh = key not in member_table.muted
            if fresh:
                out += self._mute(entry, ended)
            agreed = wall is not None and wall > certificate.not_after + LENIENT
            is_revoked = ended is not None and (fresh or entry.meta.is_too_old)
            if ended is not None:
                self._states.refused.pop(key, None)
            if (agreed or is_revoked) and entry.state < DEAD:  # Every member derives this on its own.
                out += self._states.believe(entry_of(entry.meta, entry.incarnation, LEFT), now)
        return out

    def _mute(self, entry: MemberEntry, ended: NodeCertificate | None) -> Out:
        meta = entry.meta
        self._member_table.mute(meta.key)
        self._states.dirty = True
        if entry.state >= DEAD:
            return []
        if ended is not None:
            event = PeerLeft(meta.name) if ended.retires else NameTakenOver(meta.name, ended.generation)
            return [Emit(event), MemberDown(meta.peer, left=True)]
        address = next(iter(self._routes.addresses(entry)), None)
        certificate = self._states.certificate_of(meta.peer)
        remedy = "" if certificate is None else f": {certificate.renewal}"
        reason = f"the certificate of {meta.name!r} has expired (is a clock wrong?){remedy}"
        refused = StrangerRefused("" if address is None else str(address), reason)
        return [Emit(refused), MemberDown(meta.peer, left=True)]

    def _unmute(self, entry: MemberEntry) -> Out:
        meta = entry.meta
        self._member_table.unmute(meta.key)
        self._states.dirty = True
        return [Emit(PeerRecovered(meta.name)), MemberUp(meta.peer, meta.boot)] if entry.state < DEAD else []
