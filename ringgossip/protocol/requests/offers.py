"""Offers ask a peer to pull a version. This module answers them and delivers pending ones.

The target answers with `present`, a refusal code, or an empty code that means it accepts. It pulls a version
that a user requested like a local request (`Fetching`), regardless of its role. If the content turns out to
be invalid, it notifies the offering peer.

An outgoing offer is persisted, so that it survives both the target's absence and our own restart, and is sent
as soon as there is a link. It is kept until the target gives any answer or has a copy. A target persists the
offers that it accepts.
"""

from itertools import batched

from ringgossip._base.bounded import put_newest
from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactRejected
from ringgossip.identity import PeerId
from ringgossip.protocol import flag_rows
from ringgossip.protocol.catalog.authorship import Authorship
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, Out, Send
from ringgossip.protocol.links.rate_limits import TokenBucket
from ringgossip.protocol.policy.receiving_rules import Refusal
from ringgossip.protocol.replicas.holdings.replica_map import entries_of, entry_of, key_hash_of, version_of
from ringgossip.protocol.replicas.holdings.shared_storage import SharedStorage
from ringgossip.protocol.replicas.removal.rebalancing import Rebalancing
from ringgossip.wire.messages import Offer, OfferAnswered, RecordsWanted, SyncDone, SyncWanted

_MAX_PENDING = 10_000

_MAX_EARLY = 10_000  # offers whose record has not arrived yet
_MAX_OFFERERS = 10_000
# Minimum bytes per second for an offer's rate limit: a tiny limit would never finish the transfer.
_MIN_RATE = 64 * 2**10
_LIST_PAUSE = 0.5
_IN_ONE_LIST = 1000
IN_ONE_OFFER = 500


def send_offers(peer: PeerId, entries: list[bytes], priority: int, rate: int) -> Out:
    """Offer a peer the versions that a user has requested there."""
    parts = batched(entries, IN_ONE_OFFER, strict=False)
    return [Send(peer, Offer(b"".join(part), priority, True, rate), LINK) for part in parts]


class PendingOffers:
    """A durable outbox of offers, keyed by node name because an absent node's id may be unknown."""

    def __init__(self, restored: flag_rows.FlagRows = ()) -> None:
        # The pending offers: target node name -> artifact -> (sequence, priority).
        self._offers: dict[str, dict[ArtifactKey, tuple[int, int]]] = {}
        self._count = 0
        for offer in flag_rows.pending_offers(restored):
            self._put(*offer)

    def __len__(self) -> int:
        return self._count

    def _put(self, node: str, key: ArtifactKey, sequence: int, priority: int) -> Out:
        out: Out = []
        known = key in self._offers.get(node, {})
        if not known and self._count >= _MAX_PENDING:
            # Drop the oldest, so that a node that never returns cannot block offers to the others.
            oldest = next(iter(self._offers))
            first, (number, _) = next(iter(self._offers[oldest].items()))
            out = self.drop(oldest, first, number)
        self._count += not known
        self._offers.setdefault(node, {})[key] = (sequence, priority)
        return out

    def keep(self, record: Record, node: str, priority: int) -> Out:
        """Persist an offer of this version to `node`."""
        known, before = self._offers.get(node, {}).get(record.key, (0, 0))
        sequence, urgent = max(known, record.sequence), max(before, priority)
        if (sequence, urgent) == (known, before):
            return []
        stored = flag_rows.store_offer(node, record.key, sequence, urgent)
        return [*self._put(node, record.key, sequence, urgent), stored]

    def drop(self, node: str, key: ArtifactKey, sequence: int) -> Out:
        """Drop the pending offer, because `node` answered it or has this version."""
        of_node = self._offers.get(node)
        if of_node is None or of_node.get(key, (sequence + 1, 0))[0] > sequence:
            return []
        del of_node[key]
        self._count -= 1
        if not of_node:
            del self._offers[node]
        return [flag_rows.store_offer(node, key, 0)]

    def of(self, node: str) -> list[tuple[ArtifactKey, int, int]]:
        """Return a node's pending offers as (artifact, sequence, priority)."""
        return [(key, *what) for key, what in self._offers.get(node, {}).items()]


class Fetching:
    """Checks a request for a version against the rules, and fetches the version.

    A file that another node has stored on our shared disk is exposed in place; anything else is pulled.
    """

    def __init__(self, context: Context, shared_storage: SharedStorage) -> None:
        self._me = context.membership.me
        self._membership = context.membership
        self._rules = context.rules
        self._wants = context.wants
        self._demand = context.demand
        self._flags = context.flags
        self._versions = context.versions
        self._transfer = context.transfer
        self._shared_storage = shared_storage

    def refusal(self, peer: PeerId, record: Record) -> str:
        """Return the code with which `peer` would refuse a request for this version; empty if none."""
        if code := self._rules.read_refusal(peer, record):
            return code
        if peer == self._me and not self._transfer.quotas.verdict(record):
            return "quota"
        verdict = self._wants.verdict_for(peer, record, asked=True)
        # A member that is down is reported as unreachable, not as refusing.
        if not isinstance(verdict, Refusal) or peer not in self._membership.alive():
            return ""
        if (
            verdict.code == "storage_group"
            and peer == self._me
            and self._shared_storage.must_download_instead(record)
        ):
            return ""
        return verdict.code

    def is_wanted_anyway(self, record: Record) -> bool:
        """Return whether our role and rules want a version for this node's own use, within `keep:`."""
        verdict = self._wants.our_verdict(record)
        if isinstance(verdict, Refusal) and verdict.code == "storage_group":
            return self._rules.takes(record)  # It gets here over the shared disk.
        return self._wants.wants_now_or_later(record) and not self._demand.is_backup_copy(record)

    def hurry(self, record: Record, priority: int, now: float) -> tuple[str, Out]:
        """Like `fetch`, for a version that `is_wanted_anyway`.

        No request is stored. With one, a model would stay here after another trainer's has outranked it.
        """
        if self._shared_storage.has_shared_copy(record):
            return "present", []
        if self._is_on_shared_disk(record):
            return "", self._shared_storage.on_user_request(record, now)
        if self._is_here(record):
            return "present", []
        self._demand.request(record.key, record.sequence, PRIORITIES[priority])
        return "", self._transfer.want(record, now, insist=True)

    def _is_here(self, record: Record) -> bool:
        held = self._versions.visible(record.key)
        if held is None or held.sequence < record.sequence:
            return False
        return not self._demand.lacks_needed_files(held)

    def _is_on_shared_disk(self, record: Record) -> bool:
        if self._shared_storage.group_holder(record) is None:
            return False
        return not self._shared_storage.must_download_instead(record)

    def fetch(
        self, record: Record, priority: int, limit: TokenBucket | None, now: float, is_backup: bool = False
    ) -> tuple[str, Out]:
        """Fetch a version; return a code (`present`, a refusal, or empty if started) and effects.

        `is_backup`: another node's repair or drain asks for it, and no user.
        """
        if self._shared_storage.has_shared_copy(record):
            return "present", []
        if self._is_on_shared_disk(record):
            return "", self._shared_storage.on_user_request(record, now)
        return self.pull(record, priority, limit, now, is_backup)

    def pull(
        self, record: Record, priority: int, limit: TokenBucket | None, now: float, is_backup: bool = False
    ) -> tuple[str, Out]:
        """Like `fetch`, but always download our own copy instead of using the shared disk."""
        if self._is_here(record):
            return "present", [] if is_backup else self.mark_requested_if_backup(record)
        code = self.refusal(self._me, record)
        if code:
            return code, []
        stays_backup = is_backup and self._demand.is_for_others(record)
        if stays_backup and not self._demand.has_room_for(record):
            return "disk", []
        self._demand.request(record.key, record.sequence, PRIORITIES[priority])
        out = [] if stays_backup else self._flags.mark_requested(record, PRIORITIES[priority])
        self._transfer.scheduler.limit(record.key, limit)
        return "", out + self._transfer.want(record, now, insist=True)

    def fetch_whole(
        self, record: Record, priority: int, limit: TokenBucket | None, now: float
    ) -> tuple[str, Out]:
        """Like `fetch`, also with the files of a folder that this node's rules skip."""
        self._demand.request_whole(record)
        return self.fetch(record, priority, limit, now)

    def mark_requested_if_backup(self, record: Record) -> Out:
        """Note that a user relies on a version, so that it is no backup copy any more."""
        return self._flags.mark_requested(record) if self._demand.is_backup_copy(record) else []


class Offers:
    """The state machine that sends pending offers and answers incoming ones."""

    def __init__(
        self,
        *,
        context: Context,
        authorship: Authorship,
        fetching: Fetching,
        pending_offers: PendingOffers,
        rebalancing: Rebalancing,
    ) -> None:
        self._name = context.name
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._membership = context.membership
        self._authorship = authorship
        self._demand = context.demand
        self._wants = context.wants
        self._flags = context.flags
        self._versions = context.versions
        self._transfer = context.transfer
        self._fetching = fetching
        self._rebalancing = rebalancing
        self._pending_offers = pending_offers
        # Key hash -> an offer that arrived before its record.
        self._early: dict[bytes, tuple[bytes, PeerId, Offer, TokenBucket | None]] = {}
        self._offerers: dict[bytes, dict[PeerId, bytes]] = {}  # key hash -> offering peer -> entry
        self._listed: dict[tuple[PeerId, str], float] = {}  # when we last listed a kind for a peer

    # --- incoming offers --------------------------------------------------------------------------

    def on_offer_received(self, offer: Offer, sender: PeerId, now: float) -> Out:
        """Answer an offer, and pull the versions that we accept."""
        out: Out = []
        answers: dict[str, list[bytes]] = {}
        unknown: list[bytes] = []
        limit = TokenBucket(max(offer.rate, _MIN_RATE), now) if offer.rate else None
        for entry in entries_of(offer.entries):
            record = self._catalog.with_key_hash(key_hash_of(entry))
            if record is None or record.sequence < version_of(entry)[0]:
                # Drop the oldest, so that bogus offers from one member cannot block later ones.
                put_newest(self._early, key_hash_of(entry), (entry, sender, offer, limit), _MAX_EARLY)
                unknown.append(key_hash_of(entry))
                continue
            code, effects = self._take(record, offer, limit, entry, sender, now)
            answers.setdefault(code, []).append(entry)
            out += effects
        if unknown:
            # A key hash does not reveal its kind, so query every set; a miss gets no reply.
            keys = b"".join(unknown)
            out += [Send(sender, RecordsWanted(kind, keys), LINK) for kind in self._catalog.kinds]
        reply = [Send(sender, OfferAnswered(b"".join(same), code), LINK) for code, same in answers.items()]
        return [*reply, *out]

    def _take(
        self,
        record: Record,
        offer: Offer,
        limit: TokenBucket | None,
        entry: bytes,
        sender: PeerId,
        now: float,
    ) -> tuple[str, Out]:
        """Accept or refuse one offered version, and start pulling it if accepted."""
        is_here = self._versions.whole_sequence(record.key) >= record.sequence
        if not is_here and not self._rebalancing.try_accept(record, offer, now):
            return "not_wanted", []
        if offer.asked:
            self._demand.request_whole(record, is_backup=offer.backup)
            code, out = self._fetching.fetch(record, offer.priority, limit, now, offer.backup)
        elif is_here:
            code, out = "present", []
        else:
            # An automatic offer means that the version is under-replicated, which overrides eviction.
            freed = self._wants.want_despite_keep(record)
            verdict = self._wants.our_verdict(record) and self._transfer.quotas.verdict(record)
            code = verdict.code if isinstance(verdict, Refusal) else ""
            if not code:
                self._demand.request_whole(record, is_backup=True)
            out = freed if code else [*freed, *self._transfer.want(record, now)]
        if not code:
            if record.key.hash not in self._offerers and len(self._offerers) >= _MAX_OFFERERS:
                del self._offerers[next(iter(self._offerers))]
            self._offerers.setdefault(record.key.hash, {})[sender] = entry
        return code, out

    def on_record_admitted(self, record: Record, now: float) -> Out:
        """Handle a new record that an earlier offer or a local request may be waiting for."""
        out: Out = []
        early = self._early.get(record.key.hash)
        if early is not None and record.sequence >= version_of(early[0])[0]:
            del self._early[record.key.hash]
            entry, offerer, offer, limit = early
            code, effects = self._take(record, offer, limit, entry, offerer, now)
            out += [Send(offerer, OfferAnswered(entry, code), LINK), *effects]
        expected, forgotten = self._flags.take_expectations(record)
        out += forgotten
        if expected and record.origin != self._name:
            out += self._fetching.fetch(record, PRIORITIES.index("normal"), None, now)[1]
        return out

    def forget_offerers(self, key: ArtifactKey) -> None:
        """Forget the peers that offered this artifact, now that it is available here."""
        self._offerers.pop(key.hash, None)

    def failed(self, event: ArtifactRejected) -> Out:
        """Notify the peers that offered an artifact that its content was rejected."""
        offerers = self._offerers.pop(ArtifactKey.of_text(event.artifact).hash, {})
        reply = f"failed: {event.reason}"[:200]
        return [Send(peer, OfferAnswered(entry, reply), LINK) for peer, entry in offerers.items()]

    # --- outgoing offers --------------------------------------------------------------------------

    def link_opened(self, peer: PeerId) -> Out:
        """Send the pending offers for this peer."""
        out: Out = []
        offers: dict[int, list[bytes]] = {}
        name = self._membership.name_of(peer)
        for key, sequence, priority in self._pending_offers.of(name):
            record = self._catalog.get(key)
            if record is not None:
                offers.setdefault(priority, []).append(entry_of(record))
            elif self._authorship.ready:
                out += self._pending_offers.drop(name, key, sequence)  # it is no longer listed
        for priority, entries in offers.items():
            out += send_offers(peer, entries, priority, rate=0)
        return out

    def drop_pending_offer(self, peer: PeerId, entry: bytes) -> Out:
        """Drop the pending offer of this version, because the peer answered it or has the version."""
        record = self._catalog.with_key_hash(key_hash_of(entry)) if self._pending_offers else None
        if record is None:
            return []
        return self._pending_offers.drop(self._membership.name_of(peer), record.key, version_of(entry)[0])

    # --- listing our versions ---------------------------------------------------------------------

    def list_for(self, message: SyncWanted, sender: PeerId, now: float) -> Out:
        """Reply with the versions that this node holds; rate-limited per peer and kind."""
        slot = (sender, message.kind)
        if now < self._listed.get(slot, now - _LIST_PAUSE) + _LIST_PAUSE:
            return []
        if len(self._listed) >= 4096:
            self._listed.clear()
        self._listed[slot] = now
        entries = [
            entry_of(record)
            for record in self._inventory.whole_versions()
            if message.kind in ("", record.kind)
        ]
        out: Out = []
        for start in range(0, max(1, len(entries)), _IN_ONE_LIST):
            stop = start + _IN_ONE_LIST
            page = SyncDone(message.request, stop >= len(entries), b"".join(entries[start:stop]))
            out.append(Send(sender, page, LINK))
        return out
