"""Keep the state of each member, and act when it changes.

Every change of belief goes through `_believe`: it moves the table, starts and
ends suspicions, spreads the word, and says what the application and the other
machines must know. Nothing else changes a standing.
"""

from collections.abc import Callable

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
    StrangerRefused,
)
from ringgossip.frozen import frozen
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate, expired
from ringgossip.protocol.core import (
    NEVER,
    CardChanged,
    CertificateHeard,
    Draw,
    LimitHit,
    MemberDown,
    MemberReached,
    MemberUp,
    NeedCertificate,
    Notary,
    Out,
    Stop,
    Tell,
)
from ringgossip.protocol.membership.failure_detector import Suspicion, suspicion_span
from ringgossip.protocol.membership.gossip import Broadcaster
from ringgossip.protocol.membership.member_table import (
    ALIVE,
    DEAD,
    LEFT,
    NOBODY,
    SUSPECT,
    MemberTable,
    Standing,
    standing_of,
)
from ringgossip.protocol.membership.node_metadata import Card, fault_of
from ringgossip.protocol.membership.routes import Routes
from ringgossip.protocol.rate_limits import TOO_MANY
from ringgossip.protocol.settings import MembershipSettings
from ringgossip.protocol.timers import Deadlines

Statement = tuple[int, int, int]  # boot, incarnation, state

_MAX_PARKED = 256  # cards that wait for a certificate
_MAX_LEARNED = 512  # certificates that gossip brought
# So many members (on average) tell a suspect once more, so many probe intervals before its time is over.
_WARNERS = 8
_WARNING = 1.0
_COMPLAINT_GAP = 10.0  # seconds between two complaints

LENIENT = 7 * 86_400  # as much as certificates begin in the past


@frozen
class Origin:
    """Who told us something, and whether it is to be passed on."""

    peer: PeerId
    spread: bool = True


class MemberStates:
    """The standings of all members but ourselves."""

    __slots__ = (
        "_backoff",
        "_broadcaster",
        "_certificates",
        "_cluster",
        "_complained_at",
        "_deadlines",
        "_learned",
        "_member_table",
        "_notary",
        "_read",
        "_rng",
        "_routes",
        "_settings",
        "_superseded",
        "_suspicions",
        "back_at",
        "changed_at",
        "dirty",
        "ended",
        "wall",
    )  # fmt: skip

    def __init__(
        self,
        cluster: str,
        notary: Notary,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        deadlines: Deadlines,
        settings: MembershipSettings,
        certificates: Callable[[PeerId], NodeCertificate | None],
        rng: Draw,
        ended: Callable[[NodeCertificate], NodeCertificate | None],
    ) -> None:
        self.ended = ended  # what ended these credentials; None: they are valid
        self._cluster = cluster
        self._notary = notary
        self._member_table = member_table
        self._routes = routes
        self._broadcaster = broadcaster
        self._deadlines = deadlines
        self._settings = settings
        self._certificates = certificates
        self._rng = rng
        self._suspicions: dict[bytes, Suspicion] = {}
        self._superseded: dict[bytes, int] = {}  # names taken over: key of the loser -> winning generation
        self._backoff: dict[PeerId, tuple[Card, Statement | None, Origin]] = {}
        self._learned: dict[PeerId, NodeCertificate] = {}
        self._read: dict[bytes, None] = {}  # certificates that gossip brought, as bytes, read once
        self._complained_at = -NEVER
        self.dirty = False  # something changed, or is to be spread
        self.back_at = -NEVER  # when we last found out that we had been away
        self.changed_at = -NEVER  # when the list last became another
        self.wall: int | None = None  # what the wall clock showed last

    # --- evidence ---------------------------------------------------------------------

    def hear(self, standing: Standing, statement: Statement, accuser: bytes, now: float) -> Out:
        """Weigh a statement about a member's present life; newer lives are believed from cards only."""
        boot, incarnation, state = statement
        if boot != standing.card.boot:
            return []
        if standing.is_overridden_by(boot, incarnation, state):
            return self._believe(standing_of(standing.card, incarnation, state), now, accuser)
        if state == SUSPECT and standing.state == SUSPECT and incarnation == standing.incarnation:
            return self._confirm(standing, accuser, now)
        return []

    def suspect(self, standing: Standing, now: float) -> Out:
        """We ourselves had no answer from this member."""
        incarnation = standing.incarnation
        return self.hear(standing, (standing.card.boot, incarnation, SUSPECT), self._broadcaster.tag, now)

    def _confirm(self, standing: Standing, accuser: bytes, now: float) -> Out:
        key = standing.card.key
        suspicion = self._suspicions.get(key)
        if suspicion is not None and suspicion.confirm(accuser):
            self._set_deadline(key, suspicion.deadline, now)
            # Each accuser's word goes round, else nobody would hear of several.
            self._broadcaster.tell(standing, accuser)
            self.dirty = True
        return []

    def suspicion_due(self, key: bytes, now: float) -> Out:
        """A suspect had its time."""
        standing = self._member_table.by_key.get(key)
        if standing is None or standing.state != SUSPECT:
            return []
        return self._believe(
            standing_of(standing.card, standing.incarnation, DEAD), now, self._broadcaster.tag
        )

    def suspected_since(self, key: bytes) -> float:
        """Return since when we suspect a member; whom we do not suspect, from later on."""
        suspicion = self._suspicions.get(key)
        return NEVER if suspicion is None else suspicion.started

    def came_back(self, after: float, now: float) -> None:
        """We were away for so long, and could have heard nobody refute."""
        self.back_at = now
        for key, suspicion in self._suspicions.items():
            # Whose time was all but over gets an interval, in which it hears of it and answers.
            suspicion.postpone(max(after, now + self._settings.probe_interval - suspicion.deadline))
            self._set_deadline(key, suspicion.deadline, -NEVER)

    def _believe(self, new: Standing, now: float, accuser: bytes = NOBODY, spread: bool = True) -> Out:
        card = new.card
        key = card.key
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
            self._broadcaster.tell(new, accuser)
        # Whoever is muted is down to us already, whatever becomes of it.
        out = self._consequences(old, new) if key not in self._member_table.muted else []
        if old is not None and old.card is not card and old.card.facts != card.facts:
            out.append(CardChanged(card.peer))
        return out

    def conclude(self, new: Standing, now: float) -> Out:
        """What nobody need have said: it follows from what all know."""
        return self._believe(new, now)

    def _start_suspicion(self, standing: Standing, accuser: bytes, now: float) -> None:
        members = self._member_table.live
        needed = self._settings.confirmations if members - 2 >= self._settings.confirmations else 0
        span = suspicion_span(self._settings, members, standing.card.facts.patience)
        suspicion = Suspicion(accuser, now, *span, needed)
        key = standing.card.key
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

    def _consequences(self, old: Standing | None, new: Standing) -> Out:
        """Say what a change of belief means to the application and to the other machines."""
        card = new.card
        peer, name = card.peer, card.name
        lives = new.state < DEAD
        lived = old is not None and old.state < DEAD
        if old is None:
            return [Tell(PeerJoined(name, self._place(new))), MemberUp(peer, card.boot)] if lives else []
        # A boot that was only bumped, because the incarnations ran out, keeps its nonce.
        if old.card.nonce != card.nonce and lives:
            return [Tell(PeerRestarted(name, self._place(new))), MemberUp(peer, card.boot)]
        if lives and not lived:
            return [Tell(PeerRecovered(name)), MemberUp(peer, card.boot)]
        if lived and not lives:
            if card.key in self._superseded:
                event: Event = NameTakenOver(name, self._superseded[card.key])
            else:
                event = PeerLeft(name) if new.state == LEFT else PeerLost(name)
            return [Tell(event), MemberDown(peer, left=new.state == LEFT)]
        if old.state == SUSPECT and new.state == ALIVE:
            return [Tell(PeerRecovered(name)), MemberReached(peer)]
        if old.state == ALIVE and new.state == SUSPECT:
            return [Tell(PeerSuspected(name))]
        return []

    def _place(self, standing: Standing) -> str:
        addresses = self._routes.addresses(standing)
        return str(addresses[0]) if addresses else ""

    # --- cards ----------------------------------------------------------------------------

    def admit(self, card: Card, stated: Statement | None, origin: Origin, now: float) -> Out:
        """Take in a member's card if it is newer than what we have.

        `stated` is what its teller believes of it: of a life that is new to us we know nothing better.
        """
        known = self._member_table.by_key.get(card.key)
        if known is not None and (known.card.peer != card.peer or card.age <= known.card.age):
            return []
        certificate = self.certificate_of(card.peer)
        if certificate is None:
            return self._park(card, stated, origin)
        fault = fault_of(card, certificate, self._notary, self._cluster)
        if fault is not None:
            return self.complain(origin.peer, fault, now)
        if known is None and not self._member_table.has_room(card.joined):
            return [] if certificate.grant is None else [LimitHit(certificate.grant.token, TOO_MANY)]
        over = self.wall is not None and expired(certificate, self.wall)
        if known is None and (over or self.ended(certificate) is not None):
            self._member_table.mute(card.key)
        out = self._settle_name(card, certificate, now)
        if card.key in self._superseded:
            new = standing_of(card, 0, LEFT)
        elif known is not None and known.card.boot == card.boot and known.card.nonce == card.nonce:
            new = standing_of(card, known.incarnation, known.state)
        elif stated is not None and stated[0] == card.boot:
            new = standing_of(card, stated[1], stated[2])
        else:
            new = standing_of(card, 0, ALIVE)
        if known is None or known.state >= DEAD or known.card.boot != card.boot:
            self._routes.introduced(card.key, origin.peer[:8])
        same = known is not None and known.card.boot == card.boot and known.state == new.state
        out += self._believe(new, now, spread=origin.spread and not same)
        if origin.spread:
            self._broadcaster.introduce(card, b"" if known is not None else certificate.der)
            self.dirty = True
        return out

    def _settle_name(self, card: Card, certificate: NodeCertificate, now: float) -> Out:
        """Of two certificates with one name the higher generation owns it; a tie goes to the larger id."""
        table = self._member_table.by_key
        rival_key = self._member_table.names.get(card.name)
        if rival_key is None or rival_key == card.key:
            return []
        rival = table[rival_key]
        theirs = self._generation(rival.card.peer)
        if (certificate.generation, card.peer) < (theirs, rival.card.peer):
            self._superseded[card.key] = theirs
            return []
        self._member_table.name(card.name, card.key)
        if rival_key == self._member_table.me:
            self.dirty = True
            return [
                Tell(NameTakenOver(card.name, certificate.generation)),
                Stop(
                    f"the name {card.name!r} was enrolled again (generation {certificate.generation}) and "
                    "runs elsewhere; this node's credentials are out of date"
                ),
            ]
        self._superseded[rival_key] = certificate.generation
        return self._believe(standing_of(rival.card, rival.incarnation, LEFT), now, spread=False)

    def _generation(self, peer: PeerId) -> int:
        if peer[:8] == self._member_table.me:
            return self._notary.certificate.generation
        certificate = self.certificate_of(peer)
        return certificate.generation if certificate is not None else 0

    def _park(self, card: Card, stated: Statement | None, origin: Origin) -> Out:
        self._backoff.pop(card.peer, None)
        if len(self._backoff) >= _MAX_PARKED:
            del self._backoff[next(iter(self._backoff))]
        self._backoff[card.peer] = (card, stated, origin)
        return [NeedCertificate(card.peer, origin.peer)]

    # --- certificates ---------------------------------------------------------------------

    def certificate_of(self, peer: PeerId) -> NodeCertificate | None:
        """Return a verified certificate."""
        return self._certificates(peer) or self._learned.get(peer)

    def certificate_arrived(self, certificate: NodeCertificate, now: float) -> Out:
        """A certificate was verified; a card may have waited for it."""
        self._learned[certificate.peer_id] = certificate
        if len(self._learned) > _MAX_LEARNED:
            del self._learned[next(iter(self._learned))]
        parked = self._backoff.pop(certificate.peer_id, None)
        return self.admit(*parked, now) if parked is not None else []

    def learn(self, certificates: tuple[bytes, ...], sender: PeerId, now: float) -> Out:
        """Read certificates that came with cards, each once."""
        out: Out = []
        for der in certificates:
            if der in self._read:
                continue
            try:
                certificate = self._notary.read_certificate(der)
            except PeerMisbehaved as error:
                out += self.complain(sender, str(error), now)
                continue
            self._read[der] = None
            if len(self._read) > _MAX_LEARNED:
                del self._read[next(iter(self._read))]
            if self.certificate_of(certificate.peer_id) is None:
                out += self.certificate_arrived(certificate, now)
                out.append(CertificateHeard(certificate))
        return out

    def complain(self, peer: PeerId, reason: str, now: float) -> Out:
        """Say, once in a while, that a member sent what no member may send."""
        if now < self._complained_at + _COMPLAINT_GAP:
            return []
        self._complained_at = now
        standing = self._member_table.by_key.get(peer[:8])
        name = standing.card.name if standing is not None else peer.hex()[:12]
        return [Tell(PeerProtocolError(name, reason))]

    # --- forgetting -----------------------------------------------------------------------

    def forget_old(self, now: float) -> None:
        """Drop tombstones that are older than anything still under way can be."""
        fallen = self._member_table.fallen
        while fallen:
            key, since = next(iter(fallen.items()))
            if since + self._settings.tombstone_life > now:
                self._deadlines.set(("tombs", 0), since + self._settings.tombstone_life)
                return
            self._member_table.forget(key)
            self._broadcaster.forget(key)
            self._superseded.pop(key, None)


class Expiry:
    """Looks whose certificate is over: it has expired, or its credentials have ended.

    Every peer judges by its own clock, and clocks differ. Whoever is over here is
    no member to us: it is not live, not probed, not dialled, and not heard. But it
    is not accused either, and what others say of it is noted as of anybody: in the
    hours in which one clock says so and another does not yet, it must not come and
    go, and lists of members must go on to agree. When every clock agrees, `LENIENT`
    seconds later, it has left, and everybody says so.

    A clock that was wrong and is put right finds everybody back. Records stay valid.
    Whose credentials have ended has left at once: what ended them proves it to everybody.
    """

    __slots__ = ("_member_table", "_routes", "_states")

    def __init__(self, member_table: MemberTable, routes: Routes, states: MemberStates) -> None:
        self._member_table = member_table
        self._routes = routes
        self._states = states

    def clock_read(self, wall: int, now: float) -> Out:
        """The wall clock shows `wall`, in Unix seconds."""
        self._states.wall = wall
        return self.look(now)

    def look(self, now: float) -> Out:
        """Judge every member's certificate anew."""
        member_table, wall = self._member_table, self._states.wall
        out: Out = []
        for key, standing in list(member_table.by_key.items()):
            certificate = self._states.certificate_of(standing.card.peer)
            if key == member_table.me or certificate is None:
                continue
            ended = self._states.ended(certificate)
            if ended is None and (wall is None or not expired(certificate, wall)):
                if key in member_table.muted:
                    out += self._back(standing)
                continue
            fresh = key not in member_table.muted
            if fresh:
                out += self._over(standing, ended)
            agreed = wall is not None and wall > certificate.not_after + LENIENT
            if (agreed or (fresh and ended is not None)) and standing.state < DEAD:
                out += self._states.conclude(standing_of(standing.card, standing.incarnation, LEFT), now)
        return out

    def _over(self, standing: Standing, ended: NodeCertificate | None) -> Out:
        card = standing.card
        self._member_table.mute(card.key)
        self._states.dirty = True
        if standing.state >= DEAD:
            return []
        if ended is not None:
            event = PeerLeft(card.name) if ended.retires else NameTakenOver(card.name, ended.generation)
            return [Tell(event), MemberDown(card.peer, left=True)]
        place = next(iter(self._routes.addresses(standing)), None)
        certificate = self._states.certificate_of(card.peer)
        remedy = "" if certificate is None else f": {certificate.renewal}"
        reason = f"the certificate of {card.name!r} has expired (is a clock wrong?){remedy}"
        refused = StrangerRefused("" if place is None else str(place), reason)
        return [Tell(refused), MemberDown(card.peer, left=True)]

    def _back(self, standing: Standing) -> Out:
        card = standing.card
        self._member_table.unmute(card.key)
        self._states.dirty = True
        return (
            [Tell(PeerRecovered(card.name)), MemberUp(card.peer, card.boot)] if standing.state < DEAD else []
        )
