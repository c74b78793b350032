"""`PeerCore`: one peer without I/O. It routes inputs to the state machines and connects them.

Every input returns a list of effects; `core` describes both. Nothing here raises because of what another peer
sent: a protocol violation becomes a counter and an event.

Each state machine handles one concern. It receives the machines that it queries in its constructor, and
returns effects for the driver and notices for other machines. `_follow` is the dispatch table for notices. A
change that affects many machines has its own method, which calls them in order: a link opened, a record was
admitted, copies were confirmed, a version became visible or is no longer held, an artifact ended.
"""

from collections import deque
from collections.abc import Iterable
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.catalog import CERTIFICATES, JOINED, SETS, Catalog, folders_of
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import PeerMisbehaved, UsageError
from ringgossip.events import (
    SIGNALS,
    ArtifactAnnounced,
    ArtifactCompleted,
    ArtifactConflict,
    ArtifactEvicted,
    ArtifactExpired,
    ArtifactNotPermitted,
    ArtifactRejected,
    ArtifactShrank,
    ArtifactWithdrawn,
    AuthorChanged,
    BulkConnectionFailed,
    CertificateExpires,
    CopyConfirmed,
    GossipKeysRefused,
    NameTakenOver,
    NodeRecovered,
    NodeRetired,
    PeerProtocolError,
    PublicationWithdrawn,
    Signal,
    StorageTrouble,
    StrangerRefused,
    signal,
)
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import TOKEN_NAMES
from ringgossip.kinds import FIRST_KINDS, KINDS
from ringgossip.protocol.breakers import Breakers
from ringgossip.protocol.catalog.admission import Admission, Offered
from ringgossip.protocol.catalog.anti_entropy import AntiEntropy
from ringgossip.protocol.catalog.authorship import Authorship
from ringgossip.protocol.catalog.retention_rules import RetentionRules
from ringgossip.protocol.catalog.rollback import is_rollback, rollback_draft
from ringgossip.protocol.catalog.rumors import Rumors
from ringgossip.protocol.cluster_clock import ClusterClock
from ringgossip.protocol.connections import Dialing, Overlay, Unsent
from ringgossip.protocol.core import (
    BY_BULK,
    BY_DIALLING,
    LINK,
    NEVER,
    NOTICES,
    CardChanged,
    CertificateReceived,
    Choose,
    CloseLink,
    Draft,
    Draw,
    Drop,
    Effect,
    Evict,
    Expired,
    HeartbeatReceived,
    LimitHit,
    LinkId,
    Machine,
    MemberDown,
    MemberReached,
    MemberUp,
    NeedCertificate,
    NeedLink,
    OlderVersionKnown,
    Out,
    Persist,
    PersistCertificate,
    Published,
    PublishRefused,
    ReadableHere,
    RemoveCopy,
    Restored,
    RouteFailed,
    RouteWorked,
    Send,
    SendLocation,
    Signer,
    Stop,
    Tell,
    UnreadableHere,
    WantChanged,
)
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.explaining import Explainer, Waiting
from ringgossip.protocol.key_rotation import KeyRotation
from ringgossip.protocol.membership.member_table import Rollout
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import (
    BRIDGES,
    FOLDERS,
    HEARS_KEYS,
    LEAF,
    SHOWS_ITSELF,
    TOKENS,
    MemberFacts,
    kinds_of,
    max_streams,
)
from ringgossip.protocol.policy.eligibility import DiskUse
from ringgossip.protocol.policy.persisted_flags import TRIES, PersistedFlags
from ringgossip.protocol.policy.rules import DISK_STOPPED, OUR_DISK, Rules
from ringgossip.protocol.rate_limits import TOO_MANY, EventThrottle, LimitsHit, RefusalSummary, TokenAdmission
from ringgossip.protocol.reachability import Reachability
from ringgossip.protocol.replicas.expiry import Expiry
from ringgossip.protocol.replicas.history import History
from ringgossip.protocol.replicas.inventory import Inventory, Versions
from ringgossip.protocol.replicas.keep_rules import KeepRules
from ringgossip.protocol.replicas.placement import Placement
from ringgossip.protocol.replicas.repair import Pushes, Repair
from ringgossip.protocol.replicas.replica_map import Relaying, ReplicaMap, entries_of, entry_of, version_of
from ringgossip.protocol.replicas.retention import Retention
from ringgossip.protocol.replicas.shared_storage import SharedStorage
from ringgossip.protocol.replicas.survivors import Survivors
from ringgossip.protocol.replicas.verification import Check, Verification
from ringgossip.protocol.reports import Reports
from ringgossip.protocol.requests.answers import SyncRequest
from ringgossip.protocol.requests.offers import Fetching, Offers, PendingOffers
from ringgossip.protocol.requests.requests import Requests, Signals
from ringgossip.protocol.settings import ProtocolSettings, RuleSettings
from ringgossip.protocol.upload.budget import Forwarding
from ringgossip.protocol.upload.serving import Serving
from ringgossip.protocol.views import Search, Views
from ringgossip.wire.messages import (
    MESSAGES,
    PROTOCOL_VERSION,
    Busy,
    CatalogRoot,
    Certificates,
    CertificatesWanted,
    DialMe,
    DigestStep,
    Echo,
    Have,
    HaveMore,
    Hello,
    Holding,
    HoldingsDigest,
    HoldingsList,
    HoldingsWanted,
    Knocked,
    KnockWanted,
    Message,
    NewGossipKey,
    News,
    NewsKnown,
    NoChunks,
    Offer,
    OfferAnswered,
    Page,
    Placed,
    PlaceWanted,
    Pledged,
    PledgeWanted,
    Records,
    RecordsWanted,
    Relayed,
    Report,
    ReportWanted,
    SetRoots,
    SignalTold,
    SyncDone,
    SyncWanted,
    Verified,
    VerifyWanted,
    VersionsWanted,
    WallClock,
)

if TYPE_CHECKING:
    from ringgossip.identity.certificate import NodeCertificate


# TLS authenticates the sender on a link, but a datagram proves only cluster membership. Datagrams may
# therefore carry only probes, signed data and harmless messages.
_LINKS_ONLY = frozenset(message for tag, message in MESSAGES.items() if tag in (1, 3) or tag >= 30)

# Messages that idle peers exchange constantly; only membership handles them.
_MEMBERSHIP = frozenset(message for tag, message in MESSAGES.items() if 10 <= tag <= 19)

# Chunk transfer messages. `transfer` handles those from holders (`_GIVEN`), and `serving` the rest.
_BYTES = frozenset(message for tag, message in MESSAGES.items() if 50 <= tag <= 59)
_GIVEN = frozenset((Have, HaveMore, Page, Busy, NoChunks))

# Frequent message types that change no timer, so the cached wakeup time stays valid.
_TIMELESS = frozenset((News, Records, HoldingsDigest))

# Output types that other state machines react to; all others concern only the driver.
_HEARD_BY_OTHERS = NOTICES | {Tell}


class PeerCore:
    """The state machines of one peer, and the inputs through which the driver runs them."""

    def __init__(
        self,
        *,
        cluster: str,
        signer: Signer,
        facts: MemberFacts,
        seeds: tuple[Address, ...],
        settings: ProtocolSettings,
        boot: int,
        nonce: bytes,
        restored: Restored,
        rng: Draw,
        now: float,
    ) -> None:
        self.me = signer.certificate.peer_id
        self.name = name = signer.certificate.name
        self.counters: dict[str, int] = {}
        self._signer = signer
        self._settings = settings
        self._boot = boot
        self._nonce = nonce
        self._event_throttle = EventThrottle()
        self.limits_hit = LimitsHit()
        self._refusal_summary = RefusalSummary()
        self._asked_certificates: dict[PeerId, float] = {}

        # The catalog, local copies, and per-artifact flags.
        self.catalog = catalog = Catalog(cluster, kinds=kinds_of(facts.abilities))
        self.inventory = inventory = Inventory()
        self.flags = flags = PersistedFlags(restored.flags)

        # Membership and policy. They depend on each other, so some callbacks are late-bound through `self`.
        self.rules = rules = Rules(
            settings.rules,
            settings.replicas,
            facts,
            self.me,
            name,
            rng,
            catalog,
            flags,
            lambda peer: self.membership.member(peer),
            lambda: self.membership.alive(),
            lambda key: self.placement.held_sequence(key),
            lambda record, asked: self.shared_storage.is_unreadable(record, asked),
            now,
            restored.disk,
            (OUR_DISK, DISK_STOPPED, 1) in restored.flags,
        )
        self.membership = membership = Membership(
            cluster,
            signer,
            rules.facts(),
            seeds,
            boot,
            nonce,
            settings.membership,
            settings.gossip,
            rng,
            catalog.certificate,
            catalog.ended,
        )
        self.lag = membership.lag

        # The state machines that open and maintain links to other peers.
        self.breakers = breakers = Breakers(settings.breakers, rng, membership.name_of)
        self.dialing = dialing = Dialing(
            settings.links,
            self.me,
            rng,
            membership.addresses,
            self._not_dialled_until,
            lambda peer, now: breakers.tried(peer, BY_DIALLING, now),
        )
        self.overlay = Overlay(settings.links, self.me, rng, membership.alive, dialing.linked, now, boot)
        unsent = self.unsent = Unsent(dialing.linked)
        self.reachability = Reachability(self.me, membership, dialing, rng)
        self.clock = ClusterClock(signer.certificate.grant is None, membership, dialing)

        # Local and remote copies.
        self.serving = serving = Serving(
            settings.upload,
            inventory,
            rng,
            now,
            lambda peer: rules.limit_of(peer).rate,
            rules.weights.partner,
            settings.rules.budget,
            restored.spent,
            settings.rules.bandwidth.send_bytes_per_second,
            rules.refers,
            self.lag,
        )
        self.forwarding = Forwarding(settings.rules.forward, now)
        self.versions = versions = Versions(inventory, serving.is_pulled, restored.store)
        self.replica_map = replica_map = ReplicaMap(inventory, rng, settings.replicas.compare_interval)
        self.placement = placement = Placement(
            name, catalog, membership, dialing, unsent, rules, versions, replica_map, rng
        )
        self.transfer = transfer = Transfer(
            settings.download,
            self.me,
            inventory,
            rules,
            breakers,
            rng,
            placement.sources,
            lambda record: versions.shrinks(record) is not None,
            membership.name_of,
            membership.suspected,
            now,
            {key: number for key, flag, number in restored.flags if flag == TRIES},
            self.lag,
            lambda peer: peer in membership.alive(),
            replica_map.has_copy,
        )

        # Dissemination and publication of records.
        self.rumors = Rumors(
            settings.rumors,
            rng,
            rules.partners,
            self._route,
            lambda: len(membership.alive()),
            self._knows,
            catalog.set_of,
        )
        self.anti_entropy = AntiEntropy(settings.anti_entropy, catalog, rng, now, self._shared_sets)
        self.history = History(catalog, membership, dialing, unsent, rules, versions, replica_map, transfer)
        self.admission = Admission(catalog, self.history.awaits)
        self.authorship = authorship = Authorship(
            cluster,
            signer,
            restored.store,
            restored.fresh,
            catalog,
            inventory,
            lambda: len(membership.alive()) <= 1,
            now,
            self.clock.wall,
        )

        # Repair, retention and verification of copies.
        self.shared_storage = shared_storage = SharedStorage(
            settings.replicas, catalog, membership, dialing, rules, replica_map, placement, rng, now
        )
        self.repair = Repair(settings.replicas, placement, rules, versions, serving, rng, now)
        self.keep = KeepRules(name, catalog, membership, self.clock, rules, flags, versions, placement)
        rules.would_evict = self.keep.would_evict
        self.expiry = Expiry(
            catalog, self.clock, inventory, flags, rules, lambda: self.anti_entropy.exchanges > 0
        )
        self.retention_rules = RetentionRules(name, catalog, rules, placement, authorship)
        self.retention = Retention(
            settings.replicas,
            self.keep,
            catalog,
            dialing,
            rules,
            versions,
            serving,
            replica_map,
            placement,
            rng,
            now,
        )
        self.verification = Verification(
            self.membership,
            self.unsent,
            rules,
            versions,
            replica_map,
            placement,
            self.retention,
            serving.is_pulled,
        )
        self.survivors = Survivors(
            catalog, membership, dialing, rules, flags, inventory, replica_map, placement, self.history,
            transfer, self.repair,
        )  # fmt: skip
        transfer.substitute, rules.is_spared = self.survivors.substitute, placement.is_spared
        self.relaying = Relaying(
            cluster,
            signer,
            boot,
            rng,
            inventory.versions,
            dialing.peers,
            dialing.linked,
            membership.member,
            membership.peer_named,
            self._valid_certificate,
            lambda holder: replica_map.booked(holder, self.catalog.keys_of(self.name)),
            lambda: replica_map.counted(self.catalog.keys_of(self.name)),
            now,
            settings.replicas.compare_interval,
        )

        # Requests from users and other nodes.
        self.fetching = fetching = Fetching(membership, rules, flags, placement, transfer, shared_storage)
        self.pending_offers = pending_offers = PendingOffers(restored.flags)
        self.offers = Offers(
            name,
            catalog,
            inventory,
            membership,
            authorship,
            rules,
            flags,
            placement,
            transfer,
            fetching,
            pending_offers,
        )
        self.requests = Requests(name, catalog, membership, dialing, placement, fetching, pending_offers)
        self.pushes = Pushes(name, settings.replicas.spread_within)
        self.token_admission = TokenAdmission(
            catalog, dialing.peers, settings.links.most_links, settings.membership.joined_at_once
        )
        self.signals = Signals(name, catalog, membership, rules, self.anti_entropy, transfer, self.requests)
        self.waiting = Waiting(transfer, placement, membership, breakers, dialing)
        self.explainer = Explainer(
            catalog,
            inventory,
            membership,
            breakers,
            rules,
            serving,
            replica_map,
            placement,
            transfer,
            shared_storage,
            dialing.retry_in,
        )
        self.views = Views(
            name,
            catalog,
            inventory,
            membership,
            breakers,
            replica_map,
            placement,
            transfer,
            shared_storage,
            serving,
        )

        self.search = Search(catalog, membership, inventory, replica_map, self.views)
        self.reports = Reports(
            self.me,
            catalog,
            membership,
            dialing,
            versions,
            transfer,
            serving,
            lambda: (
                self.counters.get("chunk_bytes_received", 0),
                self.counters.get("chunk_bytes_sent", 0),
            ),
            now,
        )

        self.key_rotation = KeyRotation(
            signer, restored.keys, dialing.peers, self._hears_keys, self._deaf_to_keys, now
        )

        self._showing = Rollout(SHOWS_ITSELF, catalog, membership.members, restored.flags)

        # The state machines with timers, in the order that `wake` runs them. Membership runs first.
        self._timed: tuple[Machine, ...] = (
            self.breakers, self.dialing, self.overlay, self.rules, self.serving,
            self.replica_map, self.transfer, self.rumors, self.anti_entropy, self.authorship, self.requests,
            self.pushes, self.repair, self.retention, self.relaying, self.shared_storage, self.key_rotation,
            self.expiry, self.retention_rules, self._refusal_summary, self.history, self.survivors,
        )  # fmt: skip
        # Wakeup times are cached in `_due` (all timed machines) and `_rest_due` (those not in `_by_bytes`);
        # None means recompute. Probes invalidate neither, and chunk messages only `_due`.
        self._by_bytes: tuple[Machine, ...] = (
            self.breakers, self.dialing, self.serving, self.transfer, self.survivors,
        )  # fmt: skip
        rest = (self.versions, *(machine for machine in self._timed if machine not in self._by_bytes))
        self._asks = tuple(machine.next_wakeup for machine in rest)
        self._due: float | None = None
        self._rest_due: float | None = None
        self._restore(restored)

    def _restore(self, restored: Restored) -> None:
        """Load the state that was restored from disk."""
        self.catalog.add_certificate(self._signer.certificate)
        for der in restored.certificates:
            try:
                self.catalog.add_certificate(self._signer.read_certificate(der))
            except PeerMisbehaved:
                self._count("certificates_not_restored")
        for record in restored.records:
            self.catalog.admit(record)
        self.versions.restore(restored.holdings, restored.unpinned)
        self.replica_map.restore()
        self.expiry.restore(restored.flags)
        self.keep.restore(restored.flags, restored.holdings)
        self.membership.catalog_changed(lambda: self.catalog.root)
        for key, sequence, priority in self.flags.asked():
            self.rules.ask(key, sequence, priority)

    # --- callbacks for the state machines ---------------------------------------------------------

    def _route(self, peer: PeerId) -> Address | bool | None:
        """Return True if the peer is linked, otherwise its datagram address or None."""
        if self.dialing.linked(peer):
            return True
        return self.membership.datagram_address(peer)

    def _valid_certificate(self, peer: PeerId) -> "NodeCertificate | None":
        certificate = self.catalog.certificate(peer)
        return None if certificate is None or self.catalog.ended(certificate) else certificate

    def _shared_sets(self, peer: PeerId) -> list[str]:
        """Return the optional catalog sets that both this node and the member support."""
        member = self.membership.member(peer)
        if member is None:
            return []
        return _sets_known(member.facts.abilities, tuple(self.catalog.kinds))

    def _knows(self, peer: PeerId, set_: str) -> bool:
        return set_ in SETS or set_ in self._shared_sets(peer)

    def _hears_keys(self, peer: PeerId) -> bool:
        """Return whether a member may be sent a new gossip key. Token nodes use different keys."""
        member, certificate = self.membership.member(peer), self._valid_certificate(peer)
        enrolled = certificate is not None and certificate.grant is None
        return enrolled and member is not None and HEARS_KEYS in member.facts.abilities

    def _deaf_to_keys(self) -> list[str]:
        """Return the names of the live enrolled members that cannot receive a new gossip key."""
        others = [peer for peer in self.membership.alive() if peer != self.me]
        enrolled = [peer for peer in others if (one := self.catalog.certificate(peer)) and one.grant is None]
        return [self.membership.name_of(peer) for peer in enrolled if not self._hears_keys(peer)]

    def _is_alive(self, peer: PeerId) -> bool:
        member = self.membership.member(peer)
        return member is not None and member.state == "alive"

    def _not_dialled_until(self, peer: PeerId, now: float) -> float:
        """Return when a peer may next be dialled. Its breaker does not apply if it is suspect or dead."""
        if self._signer.certificate.grant is not None and not self._knows(peer, JOINED[CERTIFICATES]):
            return NEVER  # We are a token node, and this peer's release would reject our certificate.
        until = self.breakers.held_until(peer, BY_DIALLING, now)
        if now < until and self._is_awaited(peer):
            longest = self._settings.links.longest_retry
            until = self.breakers.held_until(peer, BY_DIALLING, now, longest)
        return until if now < until and self._is_alive(peer) else now

    def _is_awaited(self, peer: PeerId) -> bool:
        """Return whether the peer holds a version that we want and that no linked peer can serve."""
        return self.transfer.unserved.awaits(self.membership.name_of(peer)) or any(
            not pull.holders and peer in self.placement.sources(pull.record) for pull in self.transfer.pulls()
        )

    def _count(self, name: str, amount: int = 1) -> None:
        self.counters[name] = self.counters.get(name, 0) + amount

    # --- notice dispatch --------------------------------------------------------------------------

    def _settle(self, out: Out, now: float) -> list[Effect]:
        """Dispatch the notices and events of one input; return all resulting effects, in order."""
        self._due = self._rest_due = None
        effects = self._carry(out, now)
        # Transfer events may decide the outcome of a sync or an offer.
        for event in [effect.event for effect in effects if type(effect) is Tell]:
            more = self.requests.observe(event, now)
            if isinstance(event, ArtifactRejected):
                more += self.offers.failed(event)
            effects += self._carry(more, now)
        return effects

    def _carry(self, out: Out, now: float) -> list[Effect]:
        """Dispatch notices, depth first, until only effects remain."""
        for item in out:
            if type(item) in NOTICES:
                break
        else:
            effects: list[Any] = out
            return effects
        effects = []
        queue = deque(out)
        while queue:
            item = queue.popleft()
            if type(item) in NOTICES:
                queue.extendleft(reversed(self._follow(item, now)))
            else:
                effects.append(item)
        return effects

    def _follow(self, notice: Any, now: float) -> Out:
        """Pass one notice to the state machines that handle it."""
        match notice:
            case NeedLink():
                return self.dialing.need(notice.peer, now)
            case MemberUp():
                self.dialing.member_up(notice.peer, now)
                self.overlay.member_up(notice.peer, notice.boot, now)
                self.rules.member_up(notice.peer, now)
                self.transfer.member_up(notice.peer, now)
                self.survivors.members_changed(now)
                return self._try_again(notice.peer, now)
            case MemberDown():
                self.anti_entropy.member_down(notice.peer)
                self.dialing.forget(notice.peer)
                self.breakers.forget(notice.peer)
                self.rules.member_down(notice.peer, notice.left, now)
                self.survivors.member_down(notice.peer, now)
            case OlderVersionKnown():
                return self.survivors.older_version_known(notice.record.key, now)
            case MemberReached():
                return self._try_again(notice.peer, now)
            case RouteFailed():
                return self._route_failed(notice, now)
            case RouteWorked():
                out = self.breakers.worked(notice.peer, notice.route)
                # Resume the requests that were waiting for the breaker's trial.
                return [*out, *self.transfer.wake(now)] if out else []
            case CardChanged():
                self.rules.members_changed(now)
                self.serving.limits_changed(notice.peer, now)
            case WantChanged():
                return self._want_changed(notice, now)
            case HeartbeatReceived():
                return self._compared(self.anti_entropy.heard_root(notice.peer, notice.root, now), now)
            case CertificateReceived():
                return self._certificate_arrived(notice.certificate, now)
            case NeedCertificate():
                return self._ask_certificate(notice, now)
            case RemoveCopy():
                return self._let_go(notice, now)
            case Expired():
                record = notice.record
                return [Tell(ArtifactExpired(record.key.text, record.sequence)), *self._ended(record, now)]
            case LimitHit():
                self.limits_hit.note(notice, now)
            case ReadableHere():
                return self.requests.answered(self.me, entry_of(notice.record), "present", now)
            case UnreadableHere():
                return self._unreadable_here(notice, now)
        return []

    def _of_membership(self, out: Out, now: float) -> list[Effect]:
        """Fast path of `_settle` for membership output, which is mostly sends and heartbeats."""
        if not self.authorship.ready:
            return self._settle(out, now)
        effects: list[Effect] = []
        for place, item in enumerate(out):
            if type(item) is Send:
                effects.append(item)
                continue
            if type(item) is not HeartbeatReceived:
                return effects + self._settle(out[place:], now)
            if self.anti_entropy.agrees(item.peer, item.root, now):
                continue
            self._due = self._rest_due = None
            more = self.anti_entropy.heard_root(item.peer, item.root, now)
            if more:
                return effects + self._settle(more + out[place + 1 :], now)
        return effects

    def _of_bytes(self, out: Out, now: float) -> list[Effect]:
        """Fast path of `_settle` for chunk traffic, which rarely concerns other state machines."""
        self._due = None
        for item in out:
            if type(item) in _HEARD_BY_OTHERS:
                return self._settle(out, now)
        effects: list[Any] = out
        return effects

    # --- reactions: members and routes ------------------------------------------------------------

    def _try_again(self, peer: PeerId, now: float) -> Out:
        """Retry a peer that is known to be reachable, without waiting for its breakers."""
        if not self.breakers.reachable(peer, now):
            return []
        self.dialing.member_up(peer, now)
        return self.transfer.wake(now)

    def _route_failed(self, failure: RouteFailed, now: float) -> Out:
        """Count a route failure, but only for a member that is alive; membership handles the others."""
        if not self._is_alive(failure.peer):
            self.breakers.undecided(failure.peer, failure.route)
            return []
        return self.breakers.failed(failure.peer, failure.route, failure.reason, now, failure.in_use)

    def _facts_changed(self, before: MemberFacts, now: float) -> Out:
        """If our facts changed, re-evaluate the policy and advertise the new metadata."""
        if self.rules.facts() == before:
            return []
        self.rules.members_changed(now)
        return self.membership.change_facts(self.rules.facts(), now)

    def _signalled(self, told: Signal, now: float) -> Out:
        """Handle an application's signal about a node."""
        out: Out = [Tell(told)]
        if isinstance(told, NodeRecovered):
            # Connectivity is back, so do not wait for open breakers.
            back = self.membership.peer_named(told.node_id)
            ours = told.node_id == self.name
            for peer in self.breakers.peers() if ours else [back] if back is not None else []:
                out += self._try_again(peer, now)
        return out + self.signals.heard(told, now)

    # --- reactions: certificates and records ------------------------------------------------------

    def _compared(self, out: Out, now: float) -> Out:
        """Release held publications once the first catalog exchange has completed."""
        if self.anti_entropy.exchanges and not self.authorship.informed:
            out = out + self.authorship.exchange_completed(now)
        return out

    def _ask_certificate(self, need: NeedCertificate, now: float) -> Out:
        """Request a missing certificate from the peer that sent the signed data; rate-limited."""
        if self.catalog.certificate(need.signer) is not None:
            return []
        if now < self._asked_certificates.get(need.signer, now - 2.0) + 1.0:
            return []
        if len(self._asked_certificates) >= 4096:
            self._asked_certificates.clear()
        self._asked_certificates[need.signer] = now
        question = CertificatesWanted(need.signer)
        if self.dialing.linked(need.from_peer):
            return [Send(need.from_peer, question, LINK)]
        # A datagram cannot carry the reply. Once linked, anti-entropy delivers the certificate.
        return [NeedLink(need.from_peer)]

    def _certificate_arrived(self, certificate: "NodeCertificate", now: float) -> Out:
        """Store a verified certificate, which may revoke older credentials with the same name."""
        if self.catalog.certificate(certificate.peer_id) is not None:
            return []
        if not self.token_admission.may_enter(certificate, now):
            return self._too_many(certificate)
        name, catalog = certificate.name, self.catalog
        retired, holder = catalog.retired(name), catalog.newest(name)
        catalog.add_certificate(certificate)
        self.token_admission.entered(certificate, now)
        self.membership.catalog_changed(lambda: catalog.root)
        out: Out = [PersistCertificate(certificate.der)]
        out += self.membership.certificate_arrived(certificate, now)
        out += self.admission.certificate_arrived(certificate)
        if catalog.retired(name) != retired:
            out.append(Tell(NodeRetired(name, certificate.generation)))
            # A token's name is not an origin, so revoking a token requires checking every record.
            named = [one for one in catalog.records() if one.origin == name or name.startswith(TOKEN_NAMES)]
            for record in named:
                if catalog.unlisted(record) == "retired":
                    out += self._ended(record, now)
            out += self._credentials_ended(now)
        elif holder is not None and catalog.ended(holder) and self._is_known(holder.peer_id):
            out += self._credentials_ended(now)
        return out

    def _too_many(self, certificate: "NodeCertificate") -> Out:
        """Report that this node's join token has reached its admission limit."""
        return [] if certificate.grant is None else [LimitHit(certificate.grant.token, TOO_MANY)]

    def _is_known(self, peer: PeerId) -> bool:
        """Return whether a peer is a known member or has a link to us."""
        return self.membership.member(peer) is not None or self.dialing.linked(peer)

    def _credentials_ended(self, now: float) -> Out:
        """Handle a revocation: send the revoked peers the proof, and close their links."""
        out = self.membership.credentials_ended(now)
        for peer in self.dialing.peers():
            certificate = self.catalog.certificate(peer)
            proof = None if certificate is None else self.catalog.ended(certificate)
            if proof is not None:
                out.append(Send(peer, Certificates((proof.der,)), LINK))
                out += self.dialing.hang_up(peer, _why_ended(proof))
                out += self._link_gone(peer, now)
        ours = self.catalog.ended(self._signer.certificate)
        return out if ours is None else out + self._outdated(ours)

    def _outdated(self, proof: "NodeCertificate") -> Out:
        """Handle the revocation of our own credentials: warn if retired, stop if the name was re-enrolled."""
        if proof.retires:
            ours = self._signer.certificate
            # A token node's name is tied to its key, so it needs a new key to rejoin.
            ends = ours.grant is not None and proof.name == ours.name
            remedy = "without the folder `credentials` in its data it joins anew" if ends else ours.renewal
            reason = f"{_why_ended(proof)}: nobody links with this peer any more; {remedy}"
            return [Tell(CertificateExpires(0, reason))]
        reason = f"{_why_ended(proof)}; this node's credentials are out of date"
        return [Tell(NameTakenOver(self.name, proof.generation)), Stop(reason)]

    def _admitted(self, record: Record, before: Record | None, sender: PeerId | None, now: float) -> Out:
        """Handle a record that entered the catalog. It replaced `before`, and came from `sender`."""
        was_listed = before is not None and not self.catalog.unlisted(before)
        out = self.expiry.admitted(record, now)
        self.retention_rules.changed(record, now)
        if before is not None:
            self.history.replaced(before, record)
        ended = self.catalog.unlisted(record)
        listed = not ended
        if ended == "not_permitted":
            told = ArtifactNotPermitted(record.key.text, record.sequence)
            out += self._event_throttle.tell(record.origin, told, now)
        if listed:
            out.append(Tell(ArtifactAnnounced(record.key.text, record.sequence, record.size)))
            if record.origin != self.name:
                self.keep.admitted(record, now)
        elif ended == "expired":
            out += [Tell(ArtifactExpired(record.key.text, record.sequence))] if was_listed else []
        elif record.withdrawn:
            out.append(Tell(ArtifactWithdrawn(record.key.text, record.sequence)))
        # Spread every record, whether or not it is listed.
        self._count("records_admitted")
        self.membership.catalog_changed(lambda: self.catalog.root)
        out += self.rumors.tell(record, now, but=sender)
        if record.origin == self.name:
            out += self.authorship.met(record, before, now)
        if not listed:
            out += self.requests.entered(record, now)
            return out + self._ended(record, now)
        # An author that sends its own record holds the content, unless the record is a rollback.
        if sender is not None and sender == record.signer and not is_rollback(record):
            # Without a link the author will not announce that it dropped the previous version, so assume it.
            gone = b"" if before is None or self.dialing.linked(sender) else entry_of(before)
            self.replica_map.note(Holding(entry_of(record), gone), sender)
        self.survivors.admitted(record, now)
        conflict = self.catalog.conflict(record.kind, record.name)
        if conflict is not None and record in conflict:
            winner, loser = conflict
            out.append(Tell(ArtifactConflict(record.kind, record.name, winner.origin, loser.origin)))
        out += self._author_changed(record, before)
        if self.rules.wants_now(record, now):
            out += self.transfer.want(record, now)
        out += self.offers.entered(record, now)
        out += self.requests.entered(record, now)
        return out + self.shared_storage.entered(record, now)

    def _author_changed(self, record: Record, before: Record | None) -> Out:
        """Emit `AuthorChanged` if this record displaces another origin's as the current one."""
        if KINDS[record.kind].live or self.catalog.newer_author(record):
            return []
        others = [
            one
            for one in self.catalog.named(record.kind, record.name)
            if one.origin != record.origin and not self.catalog.unlisted(one)
        ]
        if not others:
            return []
        latest = others[0]
        if before is not None and (-before.stamp, before.origin) < (-latest.stamp, latest.origin):
            return []  # this origin's previous version was already current
        return [Tell(AuthorChanged(record.kind, record.name, record.origin, latest.origin))]

    def _ended(self, record: Record, now: float) -> Out:
        """Handle an artifact that is no longer listed: cancel its requests, repairs and downloads.

        Unless it expired, its files stay and are still served; only this node's own `keep` removes them.
        """
        key = record.key
        self.expiry.check(key, now)
        self.shared_storage.forget(key)
        self.rules.forget(key)
        self.repair.gone(key)
        self.survivors.ended(key)
        out = self.flags.forget(key)
        out += self.transfer.unwant(key, now)
        return out + self.requests.ended(key.hash, self.catalog.unlisted(record), now)

    def _want_changed(self, change: WantChanged, now: float) -> Out:
        """Start or stop downloading a version after the policy re-evaluated it."""
        record = change.record
        if self.catalog.get(record.key) != record:
            return []
        if change.wanted:
            return self.transfer.want(record, now)
        # A full disk stops only downloads that have not begun; running ones already have their space.
        return self.transfer.unwant(record.key, now, running=change.code != "disk")

    def _announce(self, record: Record, to: Iterable[PeerId]) -> Out:
        """Send a record to its push targets, or open links to them, so that they pull immediately."""
        news, set_ = News((record.packed,)), self.catalog.set_of(record)
        knowing = [peer for peer in to if self._knows(peer, set_)]
        return [Send(peer, news, LINK) if self.dialing.linked(peer) else NeedLink(peer) for peer in knowing]

    # --- reactions: copies ------------------------------------------------------------------------

    def _copies_confirmed(self, holder: PeerId, entries: list[bytes], now: float) -> Out:
        """Handle another peer's confirmation that it has verified copies of these versions."""
        out: Out = []
        for entry in self.replica_map.take_dropped():
            self.survivors.copy_dropped(entry, now)
        if not entries:
            return out
        name = self.membership.name_of(holder)
        for entry in entries:
            sequence, root = version_of(entry)
            out += self.transfer.holder_known(root, holder, now)
            # Several names, or versions that differ only in metadata, may share the same content.
            for own in self.inventory.with_content(root):
                if own.origin == self.name and own.key.hash == entry[:32] and own.sequence == sequence:
                    self.rules.weights.given(holder, now)
                    out.append(Tell(CopyConfirmed(own.key.text, sequence, name)))
        for entry in entries:
            out += self.offers.answered(holder, entry)
            out += self.pushes.confirmed(entry[:32], version_of(entry)[0], name, now)
            out += self.requests.held(holder, entry[:32], version_of(entry)[0], now)
        for entry in entries:
            record = self.catalog.with_key_hash(entry[:32])
            if record is not None:
                out += self.survivors.copy_found(record.key, now)
                if self.placement.is_spared(self.me, record) and not self.rules.is_asked(record):
                    out += self.transfer.unwant(record.key, now)
                out += self.transfer.copy_confirmed(record.key, holder, now)
                out += self.repair.copied(record.key, now)
                self.retention_rules.changed(record, now)
        return out + self.shared_storage.copied(holder, entries, now)

    def _became_visible(self, record: Record, now: float) -> Out:
        """Handle a complete version that became readable here, by download or by publication."""
        self.history.arrived(record, now)
        self.shared_storage.forget(record.key)
        shrank, before = self.versions.shrinks(record), self.versions.visible(record.key)
        if record.origin != self.name:
            self.rules.weights.saved(self.placement.sources(record), now)
        replaced = self.versions.became_visible(record, shrank is not None, now)
        out = self.replica_map.held(record, self.shared_storage.concerned(record), now)
        out += self.serving.root_completed(record.root, now)
        if replaced is not None:
            out += self._no_longer_held(replaced, now)
        if shrank is not None and before is not None:
            kept_as = f"{record.name}@{before.sequence}"
            out.append(Tell(ArtifactShrank(record.key.text, record.sequence, kept_as, shrank)))
        self.offers.here(record.key)
        out += self.requests.held(self.me, record.key.hash, record.sequence, now)
        self.expiry.check(record.key, now)
        self.relaying.held(record, now)
        if record.origin == self.name and self.versions.visible(record.key) == record:
            out += self.repair.published(record, now)
        return out

    def _no_longer_held(self, record: Record, now: float) -> Out:
        """Notify the other state machines and peers that we no longer hold this version."""
        self.retention.gone(record)
        self.survivors.copy_dropped(entry_of(record), now)
        if self.versions.visible(record.key) is None:
            self.repair.gone(record.key)
        out = self.replica_map.dropped(record, self.shared_storage.concerned(record), now)
        out += self.serving.root_lost(record.root, now) + self.keep.gone(record)
        if not self.replica_map.has(entry_of(record)):
            self.relaying.dropped(record, now)
        return out

    def _let_go(self, leaving: RemoveCopy, now: float) -> Out:
        """Remove a copy that expired, or that is beyond this node's `keep`."""
        record = leaving.record
        names = tuple(sorted(map(self.membership.name_of, leaving.holders)))
        newest = self.versions.visible(record.key) == record
        self.versions.lost(record, let_go=True)
        out: Out = []
        if newest:
            self.rules.forget(record.key)
            out += [] if self.catalog.is_over(record.key) else self.flags.evict(record)
        out += self._no_longer_held(record, now)
        told = ArtifactEvicted(record.key.text, record.sequence, leaving.reason, names)
        return [*out, Evict(record), Tell(told)]

    def _unreadable_here(self, found: UnreadableHere, now: float) -> Out:
        """Report an unreadable file on the shared disk, and download it if it was requested."""
        record, name = found.record, self.membership.name_of(found.holder)
        trouble = StorageTrouble(
            f"{name} has {record.key.text} on the disk of storage group "
            f"{self.rules.storage_group}, but it cannot be read here: {found.reason}; "
            "see `shared_folder` of node.yaml"
        )
        out = self._event_throttle.tell(name, trouble, now)
        if found.asked:
            code, more = self.fetching.fetch(record, PRIORITIES.index("low"), None, now)
            out += more
            if code:
                out += self.requests.answered(self.me, entry_of(record), code, now)
        return out

    def _offer_answered(self, message: OfferAnswered, sender: PeerId, now: float) -> Out:
        """Handle a peer's answer to our offer."""
        out: Out = []
        for entry in entries_of(message.entries):
            out += self.offers.answered(sender, entry)
        out += self.requests.answered(sender, message.entries, message.code, now)
        if message.code in ("", "present"):
            return out
        for entry in entries_of(message.entries):
            record = self.catalog.with_key_hash(entry[:32])
            if record is None or record.sequence != version_of(entry)[0]:
                continue
            out += self.repair.refused(record.key, sender, now)
            if not message.code.startswith(("failed:", "not_wanted")):
                for effect in self.rules.refusal_heard(sender, record.kind, message.code):
                    if isinstance(effect, Tell):  # throttled, in case the answer keeps changing
                        out += self._event_throttle.tell(f"{sender.hex()} {record.kind}", effect.event, now)
        return out

    # --- inputs: time -----------------------------------------------------------------------------

    def wake(self, now: float) -> list[Effect]:
        """Run the timers that are due."""
        due = self.membership.next_wakeup()
        if due <= now:
            self.lag.woken(due, now)
            if now < self._others_wakeup():
                return self._of_membership(self.membership.wake(now), now)
        out: Out = []
        if now < due and self._rest_due is not None and now < self._rest_due:
            for machine in self._by_bytes:
                if machine.next_wakeup() <= now:
                    out += machine.wake(now)
            return self._of_bytes(out, now)
        for machine in (self.membership, *self._timed):
            if machine.next_wakeup() <= now:  # an earlier machine may have moved this deadline
                out += machine.wake(now)
        dropped, gone = self.versions.drop_unpulled(now)
        out += dropped
        for record in gone:
            out += self._no_longer_held(record, now)
        return self._settle(self._compared(out, now), now)

    def next_wakeup(self) -> float:
        """Return when `wake` must be called at the latest."""
        due, others = self.membership.next_wakeup(), self._due
        if others is None:
            others = self._others_wakeup()
        return due if due < others else others

    def _others_wakeup(self) -> float:
        """Return the earliest wakeup of all state machines except membership."""
        if self._due is None:
            if self._rest_due is None:
                self._rest_due = min([ask() for ask in self._asks])
            self._due = min(
                self._rest_due,
                self.breakers.next_wakeup(),
                self.dialing.next_wakeup(),
                self.serving.next_wakeup(),
                self.transfer.next_wakeup(),
                self.survivors.next_wakeup(),
            )
        return self._due

    def choose_partners(self, choose: Choose) -> None:
        """Install a callback that chooses gossip partners. Anti-entropy still repairs what it misses."""
        self.rules.choose = choose
        self.membership.choose_partners(choose)

    # --- inputs: this node ------------------------------------------------------------------------

    def start(self, now: float) -> list[Effect]:
        """Join the cluster, and start downloading the wanted versions that we lack."""
        self.retention_rules.changed(None, now)
        proof = self.catalog.ended(self._signer.certificate)
        out: Out = [] if proof is None else self._outdated(proof)
        out += [PersistCertificate(self._signer.certificate.der), *self.membership.start(now)]
        self.survivors.members_changed(now)
        for record in self.catalog.records():
            if not self.inventory.holds(record) and self.rules.wants_now(record, now):
                out += self.transfer.want(record, now)
        return self._settle(out, now)

    def leave(self, now: float) -> list[Effect]:
        """Announce that this node is leaving. The driver stops soon afterwards."""
        return self._settle(self.membership.leave(now) + self.serving.account.close(), now)

    def change_facts(self, facts: MemberFacts, now: float) -> list[Effect]:
        """Update this node's metadata, and re-evaluate the policy."""
        before = self.rules.facts()
        self.rules.change_facts(facts)
        return self._settle(self._facts_changed(before, now), now)

    def change_rules(self, settings: RuleSettings, now: float) -> list[Effect]:
        """Apply a reloaded configuration."""
        before, keep = self.rules.facts(), self.rules.settings.keep
        out = self.rules.change_settings(settings, now)
        if settings.keep != keep:
            self.retention.rules_changed(now)
            self.keep.tick(now)
        self.retention_rules.changed(None, now)
        out += self.serving.set_limits(settings.bandwidth.send_bytes_per_second, settings.budget, now)
        self.forwarding.change(settings.forward, now)
        out += self.transfer.set_limits(settings.bandwidth.receive_bytes_per_second, now)
        return self._settle(out + self._facts_changed(before, now), now)

    def day_changed(self, day: int, now: float) -> list[Effect]:
        """Set the current day, in days since 1970-01-01, which resets the byte budgets."""
        self.forwarding.day_changed(day)
        return self._settle(self.serving.account.day_changed(day), now)

    def clock_read(self, wall: float, now: float) -> list[Effect]:
        """Take a wall-clock reading in Unix seconds, and check certificates and artifacts for expiry."""
        self.reports.count_traffic(now)
        out = self.membership.clock_read(int(wall), now) + self._showing.look(int(wall))
        out += self.clock.read(wall, now)
        self.keep.tick(now)
        return self._settle(out + self.expiry.clock_changed(now), now)

    def hides_names(self) -> bool:
        """Return whether to show our certificate only to peers that prove they know the cluster."""
        return self._showing.complete

    def disk_changed(self, disk: DiskUse | None, now: float) -> list[Effect]:
        """Apply a new disk usage reading; None means unknown."""
        before, was = self.rules.facts(), self.rules.disk
        out = self.rules.disk_changed(disk, now, self.lag.slack > 0)
        if disk is not None and was is not None and disk.free > was.free:
            out += self.transfer.room_made(disk.free - was.free, now)
        return self._settle(out + self._facts_changed(before, now), now)

    # --- inputs: user requests --------------------------------------------------------------------

    def ask(self, record: Record, priority: str, now: float) -> list[Effect]:
        """Request this version of an artifact, or a later one. Idempotent."""
        if self.rules.is_asked(record):
            return []
        _, out = self.fetching.fetch(record, PRIORITIES.index(priority), None, now)
        return self._settle(out, now)

    def find_versions(self, key: ArtifactKey, now: float) -> list[Effect]:
        """Query peers for the older versions of an artifact; `history.available` has the result."""
        return self._settle(self.history.request(key, now), now)

    def fetch_version(self, record: Record, now: float) -> list[Effect]:
        """Download exactly this version, and keep it for a while; repeat the call until it is here."""
        return self._settle(self.history.fetch(record, now), now)

    def expect(
        self, kind: str, name: str, origin: str | None, newer_than: int | None, now: float
    ) -> list[Effect]:
        """Request a version that is not published yet. It is pulled when it is, even after a restart."""
        key = ArtifactKey(kind, origin or "", name)
        return self._settle(self.flags.expect(key, (newer_than or 0) + 1), now)

    def need_copies(self, record: Record, copies: int, tried: dict[PeerId, None], now: float) -> list[Effect]:
        """Offer our version to more nodes for a caller that awaits `copies`; `tried` tracks those asked."""
        return self._settle(self.placement.offer_to_spots(record, copies, tried), now)

    def verify_copies(self, check: Check, now: float) -> list[Effect]:
        """Advance a check in which other members rehash their copies of our version."""
        return self._settle(self.verification.advance(check, now), now)

    def copy_verified(self, record: Record, intact: bool, now: float) -> list[Effect]:
        """Handle the result of `VerifyCopy`."""
        return self._settle(self.verification.hashed(record, intact, now), now)

    def release_copy(self, record: Record, reason: str, now: float) -> list[Effect]:
        """Remove our copy once another node pledges to keep its own."""
        held = self.inventory.holds(record)
        return self._settle(self.retention.release(record, reason, now) if held else [], now)

    def remove_copy(self, record: Record, reason: str, now: float, force: bool = False) -> list[Effect]:
        """Remove our copy now; without `force`, not while another node relies on it."""
        if not self.inventory.holds(record) or (not force and self.retention.is_relied_on(record, now)):
            return []
        return self._settle([RemoveCopy(record, reason, ())], now)

    def look(self, now: float) -> list[Effect]:
        """Poll the other members for status reports, for the cluster overview."""
        return self._settle(self.reports.look(now), now)

    def sync(self, ticket: int, asked: SyncRequest, now: float) -> list[Effect]:
        """Start copying artifacts to nodes; `SyncAnswered` reports each outcome."""
        return self._settle(self.requests.sync(ticket, asked, now), now)

    def drain(self, ticket: int, seconds: float, now: float) -> list[Effect]:
        """Replicate our data for up to `seconds`; `DrainAnswered` lists what still lacks copies."""
        return self._settle(self.repair.drain(ticket, seconds, now), now)

    def signal(self, told: Signal, now: float) -> list[Effect]:
        """Handle an application's signal about a node, and forward it to that node."""
        out = self._signalled(told, now)
        peer = None if told.node_id == self.name else self.membership.peer_named(told.node_id)
        if peer is not None:
            word = next(word for word, kind in SIGNALS.items() if type(told) is kind)
            out += self.unsent.say(peer, SignalTold(word, told.node_id, told.config_key))
        return self._settle(out, now)

    # --- inputs: links ----------------------------------------------------------------------------

    def link_opened(
        self,
        link: LinkId,
        peer: PeerId,
        certificate: "NodeCertificate",
        address: Address,
        dialled: bool,
        now: float,
    ) -> list[Effect]:
        """Handle a newly opened, mutually authenticated link."""
        proof = self.catalog.ended(certificate)
        if proof is not None:
            return self._turn_away(link, peer, proof, address, now)
        known = self.catalog.certificate(peer) is not None or self.token_admission.may_enter(certificate, now)
        replaced = self.dialing.linked(peer)
        if not known or not (replaced or self.token_admission.may_link(certificate)):
            self.dialing.no_room(peer, now)
            return self._settle([CloseLink(link, "too many links"), *self._too_many(certificate)], now)
        out, in_use = self.dialing.link_opened(link, peer, dialled, now)
        if not in_use:
            # Do not redial a seed that turned out to be this node or an already linked peer.
            self.membership.seed_answered(address, peer)
            return self._settle(out, now)
        if replaced:
            out += self._link_gone(peer, now, replaced=True)
        out += self.breakers.worked(peer, BY_DIALLING)
        out += self._certificate_arrived(certificate, now)
        hello = Hello(PROTOCOL_VERSION, self._boot, self._nonce, self.membership.own_card)
        out.append(Send(peer, hello, LINK))
        out += self.membership.link_opened(peer, address, now)
        out += self.serving.link_opened(peer, now)
        out += self.replica_map.link_opened(peer, now)
        self.relaying.link_opened(peer)
        self.survivors.members_changed(now)
        out += self.transfer.link_opened(peer, now)
        out += self.anti_entropy.link_opened(peer, now)
        self.shared_storage.expedite(now)
        out += self.unsent.link_opened(peer)
        out += self.offers.link_opened(peer)
        out += self.requests.link_opened(peer, now)
        return self._settle(out, now)

    def _turn_away(
        self, link: LinkId, peer: PeerId, proof: "NodeCertificate", address: Address, now: float
    ) -> list[Effect]:
        """Refuse a link from a revoked peer, sending it only the proof of the revocation."""
        reason = _why_ended(proof)
        out: Out = [Send(peer, Certificates((proof.der,)), LINK), CloseLink(link, reason)]
        out += self.dialing.dial_failed(address, peer, reason, now)
        # Keep retrying a seed address, since another node may start there.
        out += self.membership.dial_failed(address, None, now)
        self._count("strangers_refused")
        # Throttle by reason, because the peer reconnects from a different port each time.
        out += self._event_throttle.tell(reason, StrangerRefused(str(address), reason), now)
        return self._settle(out, now)

    def _link_gone(self, peer: PeerId, now: float, replaced: bool = False) -> Out:
        out: Out = []
        out += self.membership.link_broken(peer, now)
        out += self.serving.link_broken(peer, now)
        self.replica_map.link_broken(peer)
        self.relaying.link_broken(peer)
        self.survivors.members_changed(now)  # A link that was silently dead made its artifacts look lost.
        out += self.transfer.link_broken(peer, now, replaced)
        out += self.anti_entropy.link_broken(peer, now)
        return out

    def link_broken(self, link: LinkId, reason: str, now: float) -> list[Effect]:
        """Handle a link that closed or broke."""
        peer = self.dialing.link_broken(link, now)
        return self._settle([] if peer is None else self._link_gone(peer, now), now)

    def dial_failed(self, address: Address, peer: PeerId | None, reason: str, now: float) -> list[Effect]:
        """Handle a dial that got no answer or reached the wrong peer."""
        out = self.dialing.dial_failed(address, peer, reason, now)
        return self._settle(out + self.membership.dial_failed(address, peer, now), now)

    def ask_reachability(self, again: bool, now: float) -> list[Effect]:
        """Start a dial-back test or, with `again`, resend its missing echoes; see `reachability`."""
        ask = self.reachability.ask_again if again else self.reachability.ask
        return self._settle(ask(), now)

    def dial_back_reply(self, token: bytes) -> bytes:
        """Return the reply to a dial-back token; empty if we did not issue the token."""
        return self.reachability.answer(token)

    def knocked(self, peer: PeerId, request: int, reason: str, clock: int, now: float) -> list[Effect]:
        """Handle the result of a dial-back that `peer` requested; `reason` is empty on success."""
        return self._settle(self.reachability.knocked(peer, request, reason, clock), now)

    def may_open_bulk(self, peer: PeerId, now: float) -> bool:
        """Return whether to try a bulk connection to this peer. True counts as its breaker's trial."""
        if now < self.breakers.held_until(peer, BY_BULK, now):
            return False
        self.breakers.tried(peer, BY_BULK, now)
        self._due = None
        return True

    def max_streams(self, peer: PeerId) -> int:
        """Return a member's limit of bulk connections; 0 for an older release, or an unknown member."""
        member = self.membership.member(peer)
        return 0 if member is None else max_streams(member.facts.abilities)

    def backlog(self, peer: PeerId) -> int:
        """Return the bytes that a peer has requested and that we have not sent yet."""
        return self.serving.backlog(peer)

    def link_measured(self, peer: PeerId, rtt: float, now: float) -> None:
        """Record the round-trip time of a peer's current link, in seconds."""
        if (source := self.transfer.scheduler.sources.get(peer)) is not None:
            source.rtt = rtt
        self.serving.link_measured(peer, rtt)

    def can_use_relay(self, peer: PeerId) -> bool:
        """Return whether a member is alive and can use relays (see `wire/messages.py`)."""
        member = self.membership.member(peer)
        return member is not None and member.state == "alive" and BRIDGES in member.facts.abilities

    def is_relay(self, peer: PeerId) -> bool:
        """Return whether a member is alive and acts as a relay for others."""
        member = self.membership.member(peer)
        return self.can_use_relay(peer) and member is not None and LEAF not in member.facts.abilities

    def may_forward(self, now: float) -> float:
        """Return the seconds until we may relay more traffic; `NEVER` if the budget is used up."""
        return max(self.forwarding.ready(now), self.serving.may_send(now))

    def forwarded(self, length: int, now: float) -> list[Effect]:
        """Charge `length` relayed bytes to both the relay budget and the send budget."""
        self.forwarding.passed(length, now)
        return self.sent(length, now)

    def may_send(self, now: float) -> float:
        """Return the seconds until we may send data to a non-peer; `NEVER` if the budget is used up."""
        return self.serving.may_send(now)

    def sent(self, length: int, now: float) -> list[Effect]:
        """Charge `length` bytes of non-chunk traffic to the send budget."""
        return self._settle(self.serving.sent(length, now), now)

    def bulk_opened(self, peer: PeerId, now: float) -> list[Effect]:
        """Record that a bulk connection has carried chunks for a while, which closes its breaker."""
        return self._settle([RouteWorked(peer, BY_BULK)], now)

    def bulk_failed(self, peer: PeerId, reason: str, in_use: bool, now: float) -> list[Effect]:
        """Handle a bulk connection that failed to open or broke while `in_use`; chunks use the link."""
        told: list[Effect] = []
        if not self.breakers.troubled(peer, BY_BULK):
            told.append(Tell(BulkConnectionFailed(self.membership.name_of(peer), reason)))
        return told + self._settle([RouteFailed(peer, BY_BULK, reason, in_use)], now)

    # --- inputs: messages -------------------------------------------------------------------------

    def receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> list[Effect]:
        """Handle a message from a verified member."""
        kind = type(message)
        if isinstance(source, Address):
            if self.membership.is_over(sender):
                # Links need no such check, because TLS verifies the certificate.
                return self.outsider_refused(str(source), self._why_over(sender), now)
            if kind in _LINKS_ONLY:
                # Any holder of the gossip key could forge the sender of a datagram.
                return self.misbehaved(sender, f"sent {kind.__name__} as a datagram", now)
        else:
            if self.dialing.peer_of(source) != sender:
                return []  # a late message on a link that was replaced
            self.transfer.heard(sender, now)
        try:
            out = self._receive(message, sender, source, now)
        except PeerMisbehaved as error:
            return self.misbehaved(sender, str(error), now)
        if kind in _MEMBERSHIP:
            return self._of_membership(out, now)
        if kind in _BYTES or (kind is Holding and not out and not self._waits_for_copies()):
            return self._of_bytes(out, now)
        if kind in _TIMELESS and _HEARD_BY_OTHERS.isdisjoint(map(type, out)):
            return self._carry(out, now)
        return self._settle(out, now)

    def _waits_for_copies(self) -> bool:
        """Return whether a remote copy can change a deadline here without producing any output."""
        return self.placement.leaving or self.shared_storage.shares()

    def _why_over(self, peer: PeerId) -> str:
        certificate = self.catalog.certificate(peer)
        proof = None if certificate is None else self.catalog.ended(certificate)
        if proof is not None:
            return _why_ended(proof)
        return f"the certificate of {self.membership.name_of(peer)!r} has expired (is a clock wrong?)"

    def _offered(self, offered: Offered, sender: PeerId, now: float) -> Out:
        if offered.skipped:
            self._count("records_of_unknown_kinds", offered.skipped)
        broken = [] if offered.problem is None else self.misbehaved(sender, offered.problem, now)
        return [*offered.effects, *broken]

    def _receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> Out:
        kind = type(message)
        if kind in _MEMBERSHIP:
            return self.membership.receive(message, sender, source, now)
        if kind in _GIVEN:
            return self.transfer.receive(message, sender, source, now)
        if kind in _BYTES:
            return self.serving.receive(message, sender, source, now)
        match message:  # most frequent first
            case News():
                offered = self.admission.offer(message.records, sender)
                out = self._offered(offered, sender, now)
                return out + self.rumors.heard(offered.known, sender, source)
            case NewsKnown():
                return self.rumors.receive(message, sender, source, now)
            case CatalogRoot() | SetRoots() | DigestStep() | RecordsWanted() | CertificatesWanted():
                return self._compared(self.anti_entropy.receive(message, sender, source, now), now)
            case Holding() | HoldingsDigest() | HoldingsWanted() | HoldingsList():
                out, added = self.replica_map.receive(message, sender, source, now)
                return out + self._copies_confirmed(sender, added, now)
            case Records():
                return self._offered(self.admission.offer(message.records, sender), sender, now)
            case VersionsWanted():
                return self.history.answer(message, sender)
            case Certificates():
                return self._certificates_heard(message, sender, now)
            case Hello():
                if message.version < 1:
                    raise PeerMisbehaved(f"speaks protocol version {message.version}")
                self.dialing.greeted(sender)
                out = self.membership.card_heard(message.card, sender, now) + self.clock.greeted(sender, now)
                return out + self.anti_entropy.greeted(sender) + self.key_rotation.greeted(sender)
            case WallClock():
                certificate = self._valid_certificate(sender)
                if certificate is not None and certificate.grant is None:
                    self.clock.heard(sender, message, now)
                    return self.expiry.clock_changed(now)
            case NewGossipKey():
                return self.key_rotation.ordered(message.order, sender, now)
            case DialMe():
                # The peer wants a link but cannot dial us, so this is the best time to try.
                return self._try_again(sender, now) + self.dialing.need(sender, now)
            case Relayed():
                out, word = self.relaying.receive(message, sender, now)
                if word is None:
                    return out
                holder = PeerId(message.sender)
                return out + self._copies_confirmed(holder, self.replica_map.note(word, holder), now)
            case Echo() | KnockWanted() | Knocked():
                return self.reachability.receive(message, sender, source, now)
            case Offer():
                return self.offers.heard(message, sender, now)
            case OfferAnswered():
                return self._offer_answered(message, sender, now)
            case SyncWanted():
                return self.offers.list_for(message, sender, now)
            case SyncDone():
                return self.requests.list_heard(sender, message, now)
            case PledgeWanted() | Pledged():
                return self.retention.receive(message, sender, now)
            case SignalTold():
                return self._signal_heard(message, now)
            case VerifyWanted() | Verified():
                return self.verification.receive(message, sender)
            case PlaceWanted():
                # Reveal file locations only to peers that share our disk.
                record = self.placement.held_version(message.entry)
                exact = record is not None and entry_of(record) == message.entry
                ours = exact and self.shared_storage.is_in_group(sender)
                return [SendLocation(sender, message.entry, record if ours else None)]
            case ReportWanted() | Report():
                return self.reports.receive(message, sender, now)
            case Placed():
                return self.shared_storage.placed(sender, message.entry, message.place, now)
        return []  # link-level messages, which the driver handles

    def _signal_heard(self, message: SignalTold, now: float) -> Out:
        """Handle a signal about this node that another node forwarded."""
        try:
            told = signal(message.kind, {"node_id": message.node, "config_key": message.config_key})
        except ValueError:
            return []  # an unknown signal from a newer release
        return self._signalled(told, now) if told.node_id == self.name else []

    def _certificates_heard(self, message: Certificates, sender: PeerId, now: float) -> Out:
        """Store the valid certificates; an invalid one must not discard the effects of the others."""
        out, problem = Out(), ""
        for der in message.certificates:
            try:
                certificate = self._signer.read_certificate(der)
            except PeerMisbehaved as error:
                problem = problem or str(error)
                continue
            out += self._certificate_arrived(certificate, now)
        return [*out, *self.misbehaved(sender, problem, now)] if problem else out

    # --- inputs: refusals and protocol violations -------------------------------------------------

    def packet_refused(self, address: str, reason: str, now: float) -> list[Effect]:
        """Record that a datagram or connection from an unauthenticated peer was refused."""
        self._count("strangers_refused")
        return self._settle(self._refusal_summary.refused(address, reason, now), now)

    def outsider_refused(self, address: str, reason: str, now: float) -> list[Effect]:
        """Record the refusal of a non-member that we dialled, or that was a member until recently."""
        self._count("strangers_refused")
        # Ignore the port, which changes with every connection.
        subject = f"{address.rpartition(':')[0]} {reason}"
        return self._settle(self._event_throttle.tell(subject, StrangerRefused(address, reason), now), now)

    def keys_refused(self, address: str, name: str, reason: str, now: float) -> list[Effect]:
        """Report that a member that we dialled accepts none of our gossip keys."""
        self._count("strangers_refused")
        event = GossipKeysRefused(name, address, reason)
        return self._settle(self._event_throttle.tell(name, event, now), now)

    def misbehaved(self, sender: PeerId, reason: str, now: float) -> list[Effect]:
        """Count a member's protocol violation, and emit a rate-limited event."""
        self._count("protocol_errors")
        name = self.membership.name_of(sender)
        return self._settle(self._event_throttle.tell(name, PeerProtocolError(name, reason), now), now)

    # --- inputs: records --------------------------------------------------------------------------

    def records_verified(self, batch: int, reasons: tuple[str | None, ...], now: float) -> list[Effect]:
        """Handle the result of `VerifyRecords`."""
        admitted = self.admission.records_verified(batch, reasons)
        out = admitted.effects
        for record, sender, before in admitted.records:
            out.append(Persist(record))
            out += self._admitted(record, before, sender, now)
        for record in admitted.older:
            out += self.history.verified(record)
        effects = self._settle(out, now)
        for sender, reason in admitted.refused:
            effects += self.misbehaved(sender, reason, now)
        return effects

    def publish(self, draft: Draft, now: float) -> list[Effect]:
        """Publish content that the store has prepared; `Published` or `PublishRefused` answers."""
        return self._settle(self.authorship.publish(self.retention_rules.applied(draft), now), now)

    def roll_back(self, ticket: int, target: Record, current: Record, now: float) -> list[Effect]:
        """Publish the content of `target` in place of the version `current`; answered like `publish`."""
        key, out = target.key._replace(origin=self.name), Out()
        for record in self.versions.drop_overwritten(key, target.root):
            out += [Drop(record), *self._no_longer_held(record, now)]
        draft = rollback_draft(ticket, target, current, self.catalog.get(key), self.clock.wall(now))
        return self._settle(out + self.authorship.publish(draft, now), now)

    def withdraw(self, ticket: int, key: ArtifactKey, now: float) -> list[Effect]:
        """Withdraw one of our artifacts; `Published` (with the withdrawal) or `PublishRefused` answers."""
        return self._settle(self.authorship.withdraw(ticket, key, now), now)

    def pin(self, ticket: int, key: ArtifactKey, pinned: bool, now: float) -> list[Effect]:
        """Set or clear a pin; `Published` or `PublishRefused` answers. An author signs it for all nodes."""
        record = self.catalog.get(key)
        if record is None:
            return [PublishRefused(ticket, "no node has published it: see `ringgossip artifacts`")]
        if pinned and self.catalog.unlisted(record) and self.versions.visible(key) is None:
            return [PublishRefused(ticket, f"it is {self.catalog.unlisted(record)}, and no copy is here")]
        out = self.flags.pin(key, pinned)
        self.expiry.check(key, now)
        self.retention.rules_changed(now)
        if key.origin == self.name:
            out += self.authorship.amend(ticket, record, record.life._replace(pinned=pinned), now)
        else:
            out.append(Published(ticket, record, unchanged=True))
        return self._settle(out, now)

    def order(self, der: bytes, now: float) -> tuple["NodeCertificate", list[Effect]]:
        """Apply the authority's order to retire a name. The order spreads like a certificate.

        Raise `UsageError` if it is not a retirement order from our cluster's authority.
        """
        try:
            order = self._signer.read_certificate(der)
        except PeerMisbehaved as error:
            raise UsageError(f"this is not an order of the cluster's authority: {error}") from None
        if not order.retires:
            raise UsageError(f"this is a certificate of {order.name}, not a retirement order")
        return order, self._settle(self._certificate_arrived(order, now), now)

    def new_gossip_key(self, order: bytes, now: float) -> tuple[list[str], list[Effect]]:
        """Start a gossip key rotation; return the members that are too old to receive it, and effects.

        Raise `UsageError` if the order is not from our cluster's authority.
        """
        try:
            out = self.key_rotation.ordered(order, None, now)
        except PeerMisbehaved as error:
            raise UsageError(str(error)) from None
        return self._deaf_to_keys(), self._settle(out, now)

    def record_persisted(self, record: Record, now: float) -> list[Effect]:
        """Handle a persisted record. If it is our own, admit and announce it."""
        ticket = self.authorship.record_persisted(record)
        if ticket is None:
            return []
        before = self.catalog.get(record.key)
        self.catalog.admit(record)
        if self.catalog.get(record.key) != record:
            return self._settle(self.authorship.again(ticket, record), now)
        out: Out = []
        amended = before is not None and (before.root, before.stamp) == (record.root, record.stamp)
        if amended and before is not None:  # Leftovers share a stamp, so compare the times too.
            amended = before.life.published_at in (0, record.life.published_at)
        if record.withdrawn or (amended and not self.inventory.holds_content(record)):
            out += self._admitted(record, before, None, now)
        else:
            shown, rollback = self.versions.visible(record.key), is_rollback(record)
            if not rollback or (shown is not None and shown.root == record.root):
                out += self._became_visible(record, now)
            out += self.transfer.superseded(record, now)
            out += self._admitted(record, before, None, now)
            if rollback:
                out += self.history.offer_rollback(record)
                out += self.fetching.pull(record, PRIORITIES.index("high"), None, now)[1]
            targets, refusals = self.rules.push_targets(record, now)
            out += self._announce(record, targets) + refusals
            names = [self.membership.name_of(peer) for peer in targets]
            out += self.pushes.began(record, self.rules.plan(record.kind).name, names, now)
        out.append(Published(ticket, record, unchanged=False))
        out += self.authorship.next_after(record.key)
        return self._settle(out, now)

    def persist_failed(self, record: Record, reason: str, now: float) -> list[Effect]:
        """Handle a record that could not be written to disk."""
        return self._settle(self.authorship.persist_failed(record, reason), now)

    # --- inputs: disk and chunks ------------------------------------------------------------------

    def finalised(self, record: Record, path: str, now: float) -> list[Effect]:
        """Handle a downloaded copy that is now verified and visible."""
        out = self._became_visible(record, now)
        self._count("artifacts_completed")
        if self.versions.visible(record.key) == record:
            out.append(Tell(ArtifactCompleted(record.key.text, record.sequence, record.size, path)))
        out += self.transfer.finalised(record, now)
        return self._settle(out, now)

    def rejected(self, record: Record, reason: str, final: bool, now: float) -> list[Effect]:
        """Handle a download that could not be finalised."""
        return self._settle(self.transfer.rejected(record, reason, final, now), now)

    def copy_lost(self, record: Record, reason: str, now: float, deleted: bool = False) -> list[Effect]:
        """Stop serving a damaged or modified copy, and pull it again if we want it.

        With `deleted`, the user removed the source of our own version; it is then pulled only on request.
        """
        if not self.inventory.holds(record):
            return []
        self.versions.lost(record)
        out = self._no_longer_held(record, now)
        if record.origin == self.name:
            out.append(Tell(PublicationWithdrawn(record.key.text, record.sequence, reason)))
        if deleted:
            self.rules.forget(record.key)
            out += self.flags.evict(record)
        elif record.origin == self.name:
            # An author wants its own version back, whatever its role.
            self.rules.ask(record.key, record.sequence, "high")
        newest = self.catalog.get(record.key)
        if newest is not None and self.placement.current(newest) == record and self.rules.wanting(newest):
            out += self.transfer.want(record, now)
        return self._settle(out, now)

    def copy_found(self, record: Record, now: float) -> list[Effect]:
        """Handle an unindexed file that the store verified to be a copy of this version."""
        out = self._became_visible(record, now) + self.transfer.unwant(record.key, now)
        newest = self.catalog.get(record.key)
        if newest is not None and newest != record and self.rules.wants_now(newest, now):
            out += self.transfer.want(newest, now)
        return self._settle(out, now)

    def source_deleted(self, record: Record, now: float) -> list[Effect]:
        """The user deleted the source of our version: release our copy once the version is safe."""
        if not self.placement.is_safe(record) or self.retention.awaits_collector(record):
            return []
        return self.release_copy(record, "its source was deleted", now)

    def looked(self, record: Record, path: str | None, reason: str, now: float) -> list[Effect]:
        """Handle the result of `CheckLocation`, a check of a file on the shared disk."""
        return self._settle(self.shared_storage.looked(record, path, reason, now), now)

    def reserved(
        self, root: bytes, manifest: Manifest | None, now: float, base: Manifest | None = None
    ) -> list[Effect]:
        """Handle a successful `Reserve`. `base` is the manifest of an older version that we hold."""
        return self._of_bytes(self.transfer.reserved(root, manifest, now, base), now)

    def reserve_refused(self, root: bytes, reason: str, now: float) -> list[Effect]:
        """Handle a failed `Reserve`."""
        return self._settle(self.transfer.reserve_refused(root, reason, now), now)

    def pages_found(self, root: bytes, found: dict[bytes, bytes], now: float) -> list[Effect]:
        """Handle the result of `FindPages`: the manifest pages that we already have."""
        return self._of_bytes(self.transfer.pages_found(root, found, now), now)

    def partial_ready(self, root: bytes, have: int, copying: int, now: float) -> list[Effect]:
        """Handle the result of `BeginPartial`: the partial file is open."""
        return self._settle(self.transfer.partial_ready(root, have, copying, now), now)

    def chunks_copied(self, root: bytes, copied: int, failed: int, now: float) -> list[Effect]:
        """Record which chunks were, or could not be, copied from elsewhere in our store."""
        return self._of_bytes(self.transfer.chunks_copied(root, copied, failed, now), now)

    def body_arrives(self, peer: PeerId, request: int, index: int, length: int, now: float) -> list[Effect]:
        """Return exactly one `AcceptBody` or `DiscardBody` for an incoming chunk."""
        return self._of_bytes(self.transfer.body_arrives(peer, request, index, length, now), now)

    def chunk_stored(
        self, peer: PeerId, request: int, root: bytes, index: int, length: int, now: float
    ) -> list[Effect]:
        """Handle a chunk that was verified and written."""
        self._count("chunk_bytes_received", length)
        before = self.transfer.chunk_bytes_not_received
        out = self.transfer.chunk_stored(peer, request, root, index, length, now)
        self._count("chunk_bytes_not_received", self.transfer.chunk_bytes_not_received - before)
        self.serving.chunk_held(root, index, now)
        return self._of_bytes(out, now)

    def chunk_bad(
        self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float
    ) -> list[Effect]:
        """Handle a chunk that failed verification."""
        self._count("bad_chunks")
        return self._settle(self.transfer.chunk_bad(peer, request, root, index, reason, now), now)

    def chunk_unstored(
        self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float
    ) -> list[Effect]:
        """Handle a chunk that could not be written to our disk."""
        return self._settle(self.transfer.chunk_unstored(peer, request, root, index, reason, now), now)

    def base_lost(self, peer: PeerId, request: int, root: bytes, index: int, now: float) -> list[Effect]:
        """Handle a delta chunk whose base is no longer readable here."""
        return self._settle(self.transfer.base_lost(peer, request, root, index, now), now)

    def chunk_sent(
        self, peer: PeerId, request: int, index: int, length: int, now: float, seconds: float = 0.0
    ) -> list[Effect]:
        """Record that a chunk was sent, and that sending it took `seconds`."""
        self._count("chunk_bytes_sent", length)
        before = self.serving.chunk_bytes_not_sent
        out = self.serving.chunk_sent(peer, request, index, length, now, seconds)
        self._count("chunk_bytes_not_sent", self.serving.chunk_bytes_not_sent - before)
        return self._of_bytes(out, now)

    def chunk_unreadable(
        self, peer: PeerId, request: int, root: bytes, index: int, now: float
    ) -> list[Effect]:
        """Handle a requested chunk that could not be read from our disk."""
        out = self.serving.chunk_unreadable(peer, request, root, index, now)
        return self._settle(out, now)


@lru_cache(maxsize=64)  # members have few distinct sets of abilities
def _sets_known(abilities: frozenset[str], ours: tuple[str, ...]) -> list[str]:
    """Return the optional catalog sets, for our kinds, that a member with these abilities supports."""
    known = kinds_of(abilities)
    joined = JOINED.values() if TOKENS in abilities else ()
    kinds = [kind for kind in ours if kind in known]
    folders = map(folders_of, kinds) if FOLDERS in abilities else ()
    return [*joined, *(kind for kind in kinds if kind not in FIRST_KINDS), *folders]


def _why_ended(proof: "NodeCertificate") -> str:
    """Describe why a node's credentials were revoked, for the log."""
    if proof.retires:
        if proof.name.startswith(TOKEN_NAMES):
            return f"the authority revoked {proof.name!r}"
        return f"the authority retired the name {proof.name!r}"
    return f"the name {proof.name!r} was enrolled again (generation {proof.generation})"
