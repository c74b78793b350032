"""Report holdings to an origin through a third member (the relay) when holder and origin have no link.

Node A publishes a model, and node B gets a copy. Neither accepts connections, so they never link. Yet A must
learn of that copy for its receipt. So B signs the messages that it would have sent on the link, and a relay
forwards them one hop without inspecting them. The receipt still rests on B's own statement about a verified,
fsynced and visible copy (promise S6).

B reports only A's artifacts to A, since those are the copies that A counts. B sends three sorts of message:

- An update, as soon as B gains or drops a copy. It goes through two relays.
- A digest (`replica_map.py`) in each round of 30 seconds, through a random relay. It reveals a lost update.
- The full list of entries. A requests it if a digest differs from its records, or B has long been silent.

The relay rate-limits each sender, and A rejects late or repeated messages by their number.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import filterfalse, islice

from ringgossip._base.bounded import put_newest
from ringgossip._base.passes import Survey
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import Record
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, NEVER, LimitHit, Out, Send
from ringgossip.protocol.replicas.holdings.replica_map import (
    DIGEST_BYTES,
    ENTRIES_PER_MESSAGE,
    LIST_PAUSE,
    LIST_REPLY_PAUSE,
    entries_of,
    entry_of,
    fingerprint,
    jittered,
)
from ringgossip.wire.codec import decode, encode
from ringgossip.wire.messages import Holding, HoldingsDigest, HoldingsList, HoldingsWanted, Message, Relayed

MAX_REPORTED = 10_000  # entries that one holder may report to one origin by relay: 720 kB
MAX_HOLDERS = 1024
_UPDATE_PAUSE = 0.25  # minimum seconds between two updates for the same origin
_RELAYS_PER_UPDATE = 2
_RELAY_CANDIDATES = 8  # a random relay is drawn from this many best candidates
# A relay's token bucket per sender: bytes per second, burst size, and the minimum cost of a message.
RELAY_RATE = 64 * 1024
RELAY_BURST = 1 << 20
_MIN_MESSAGE_COST = 4096
_SILENT_ROUNDS = 3  # silent rounds until a holder's list is requested: it may have lost everything
_MIN_QUERIED = 8  # minimum number of silent holders to query per round, even if the holder table is full

_SIGNATURE_DOMAIN = b"ringgossip relayed 1\0"


@dataclass(slots=True)
class _Reported:
    """The entries that one holder has reported through relays, and their digest."""

    entries: dict[bytes, None] = field(default_factory=dict)
    xor: int = 0
    heard_at: float = -NEVER
    list_requested_at: float = -NEVER
    # A full list has arrived. Until then, the replica map may have stale entries from an earlier link.
    has_full_list: bool = False
    awaits_list: bool = False  # we requested a list, and its first part has not arrived
    partial_list: dict[bytes, None] | None = None  # the entries received so far; None if no list is arriving

    def matches(self, digest: HoldingsDigest) -> bool:
        """Return whether the holder's digest is that of these entries."""
        return len(self.entries) == digest.count and self.xor.to_bytes(DIGEST_BYTES, "big") == digest.xor


class RelayedReceipts:
    """The state machine for all three roles of relayed announcements: holder, origin and relay."""

    def __init__(self, context: Context, certificate: Callable[[PeerId], NodeCertificate | None]) -> None:
        """`certificate` returns a peer's certificate, unless it is unknown or revoked."""
        self._cluster = context.cluster
        self._signer = context.signer
        self._me = context.signer.certificate.peer_id
        self._name = context.signer.certificate.name
        self._rng = context.rng
        self._inventory = context.inventory
        self._linked_peers = context.dialing.peers
        self._is_linked = context.dialing.linked
        self._member = context.membership.member
        self._is_refused = context.membership.is_refused
        self._peer_named = context.membership.peer_named
        self._certificate = certificate
        self._catalog = context.catalog
        self._replica_map = context.replica_map
        self._interval = context.settings.replicas.compare_interval
        self._holders_cache = Survey[list[PeerId]]()  # caches `_holders_of_ours` among many artifacts
        self._last_message_number = 0
        self._round_at = context.started_at + self._interval * context.rng.random()
        # As a holder, per origin: pending updates, when they may be sent, and when our list was last sent.
        self._updates: dict[PeerId, dict[bytes, bool]] = {}  # entry -> whether we hold it now
        self._updates_at: dict[PeerId, float] = {}
        self._list_sent_at: dict[PeerId, float] = {}
        # State for the origin role: what each holder has reported to us through relays.
        self._reported: dict[PeerId, _Reported] = {}
        self._heard: dict[PeerId, tuple[int, int]] = {}  # (boot, number) of a peer's last accepted message
        # As a relay, per sender: (tokens left, time of the last refill).
        self._budget: dict[PeerId, tuple[float, float]] = {}

    def _holders_of_ours(self) -> Iterable[PeerId]:
        """Return the peers that are recorded as holding any artifact that we have published."""
        our_artifacts = self._catalog.authored(self._name).keys()
        return self._replica_map.holders_of_artifacts(our_artifacts)

    def _our_entries_held_by(self, holder: PeerId) -> Iterable[bytes]:
        """Return the versions of our own artifacts that a peer is recorded as holding."""
        is_ours = partial(self._catalog.is_by, self._name)
        return self._replica_map.selected_entries(holder, is_ours)

    # --- links ------------------------------------------------------------------------------

    def on_link_opened(self, peer: PeerId) -> None:
        """Drop the relay state for a peer: announcements now use the link."""
        for table in (self._updates, self._updates_at, self._list_sent_at, self._reported):
            table.pop(peer, None)

    def on_link_broken(self, peer: PeerId) -> None:
        """Drop a peer's token bucket."""
        self._budget.pop(peer, None)

    # --- what we hold --------------------------------------------------------------------------

    def on_copy_added(self, record: Record, now: float) -> None:
        """Queue the announcement of a verified, fsynced and visible copy."""
        if not self._inventory.is_thin(record):
            self._queue_update(record, is_held=True, now=now)

    def on_copy_dropped(self, record: Record, now: float) -> None:
        """Queue the announcement that we dropped a copy."""
        self._queue_update(record, is_held=False, now=now)

    def _queue_update(self, record: Record, is_held: bool, now: float) -> None:
        """Queue an update for a version's origin, if that is alive and has no link to us."""
        origin = self._peer_named(record.origin)
        if origin is None or not self._needs_relay(origin):
            return
        updates = self._updates.setdefault(origin, {})
        if len(updates) < MAX_REPORTED:  # the full list covers any overflow
            updates[entry_of(record)] = is_held
        self._updates_at.setdefault(origin, now)

    def _needs_relay(self, peer: PeerId) -> bool:
        """Return whether this is a live member that we have no link to."""
        if peer == self._me or self._is_linked(peer):
            return False
        member = self._member(peer)
        return member is not None and member.is_live

    def wake(self, now: float) -> Out:
        """Send the updates, digests and list requests that are due."""
        out: Out = []
        for origin, due_at in list(self._updates_at.items()):
            if now >= due_at:
                out += self._send_updates(origin, now)
        if now >= self._round_at:
            self._round_at = now + jittered(self._interval, self._rng)
            if self._linked_peers():  # Only those can be relays.
                out += self._send_digests()
                out += self._query_silent_holders(now)
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._updates_at:
            return self._round_at
        return min(self._round_at, *self._updates_at.values())

    def _send_updates(self, origin: PeerId, now: float) -> Out:
        """Send an origin one message of queued updates. Any more wait for `_UPDATE_PAUSE` seconds."""
        updates = self._updates.pop(origin, None)
        if not updates:
            self._updates_at.pop(origin, None)  # no change since the last update
            return []
        self._updates_at[origin] = now + _UPDATE_PAUSE
        changes = list(updates.items())
        part = changes[:ENTRIES_PER_MESSAGE]
        if len(changes) > ENTRIES_PER_MESSAGE:
            self._updates[origin] = dict(changes[ENTRIES_PER_MESSAGE:])
        added = b"".join(entry for entry, is_held in part if is_held)
        dropped = b"".join(entry for entry, is_held in part if not is_held)
        # Use the same two relays each time, so that messages mostly arrive in order.
        relays = self._ranked_relays(origin)[:_RELAYS_PER_UPDATE]
        return self._send_signed(origin, [Holding(added, dropped)], relays)

    def _send_digests(self) -> Out:
        """Send each live, unlinked origin the digest of what we hold of its artifacts."""
        out: Out = []
        for name in self._inventory.by_origin:
            origin = self._peer_named(name)
            if origin is not None and self._needs_relay(origin):
                entries = self._entries_held_from(name)
                xor = _xor_of_fingerprints(entries)
                digest = HoldingsDigest(len(entries), xor.to_bytes(DIGEST_BYTES, "big"))
                out += self._send_signed(origin, [digest], self._draw_relay(origin))
        return out

    def _query_silent_holders(self, now: float) -> Out:
        """Request the full list from the unlinked holders of our artifacts that have long been silent.

        A holder that has lost all its copies sends no digest. Without this request, we would go on counting
        those copies.
        """
        holders = self._holders_cache.get(
            lambda: list(self._holders_of_ours()), count=self._inventory.count(), now=now
        )
        out: Out = []
        untracked: list[PeerId] = []
        for holder in holders:
            if not self._needs_relay(holder):
                continue
            reported = self._reported.get(holder)
            if reported is None:
                untracked.append(holder)
                continue
            is_silent = now >= reported.heard_at + _SILENT_ROUNDS * self._interval
            was_just_queried = now < reported.list_requested_at + self._interval
            if is_silent and not was_just_queried:
                out += self._request_list(holder, reported, now)
        for holder in self._choose_untracked(untracked):
            out += self._request_list(holder, self._reported_by(holder), now)
        return out

    def _choose_untracked(self, holders: list[PeerId]) -> list[PeerId]:
        """Return which of these holders, which are not in `_reported`, to query in this round."""
        # With more holders than table slots, query a few per round, or they would all evict each other.
        room = max(_MIN_QUERIED, MAX_HOLDERS - len(self._reported))
        if len(holders) <= room:
            return holders
        start = int(self._rng.random() * len(holders))
        rotated = holders[start:] + holders[:start]
        return rotated[:room]

    def _entries_held_from(self, origin: str) -> list[bytes]:
        """Return the entries of the versions that we hold from this origin, at most `MAX_REPORTED`."""
        whole = filterfalse(self._inventory.is_thin, self._inventory.by_origin.get(origin, ()))
        records = islice(whole, MAX_REPORTED)
        distinct_entries = dict.fromkeys(map(entry_of, records))
        return list(distinct_entries)

    def _send_list(self, origin: PeerId, now: float) -> Out:
        """Send an origin the full list of what we hold of its artifacts, unless it has just had one."""
        if now < self._list_sent_at.get(origin, -NEVER) + LIST_REPLY_PAUSE:
            return []
        self._list_sent_at[origin] = now
        member = self._member(origin)
        entries = [] if member is None else self._entries_held_from(member.name)
        # Use one relay for all parts: they must arrive in order.
        return self._send_signed(origin, _list_messages(entries), self._draw_relay(origin))

    # --- sending ----------------------------------------------------------------------------------

    def _send_signed(self, to: PeerId, messages: Sequence[Message], relays: Sequence[PeerId]) -> Out:
        """Number and sign each message for the peer `to`, and send it through each of `relays`."""
        recipient = self._member(to)
        # Read our boot number each time: it rises while we run if a clone has used our identity.
        ourselves = self._member(self._me)
        if recipient is None or ourselves is None or not relays:
            return []
        out: Out = []
        for message in messages:
            self._last_message_number += 1
            number = self._last_message_number
            body = encode(message)
            to_sign = self._bytes_to_sign(self._me, to, recipient.boot, ourselves.boot, number, body)
            relayed = Relayed(self._me, to, ourselves.boot, number, body, self._signer.sign(to_sign))
            out += [Send(relay, relayed, LINK) for relay in relays]
        return out

    def _ranked_relays(self, to: PeerId) -> list[PeerId]:
        """Return our linked peers, those most likely to be linked to `to` first.

        Nodes choose their links by this hash of the two peer ids (`links/connections.py`).
        """
        return sorted(self._linked_peers(), key=lambda peer: hash_bytes(min(peer, to) + max(peer, to)))

    def _draw_relay(self, to: PeerId) -> list[PeerId]:
        """Return a list with one of the likeliest relays; empty if we have no link.

        The choice is random, because even the likeliest relay may have no link to `to`.
        """
        relays = self._ranked_relays(to)[:_RELAY_CANDIDATES]
        if not relays:
            return []
        index = int(self._rng.random() * len(relays))
        return [relays[index]]

    def _bytes_to_sign(
        self, sender: PeerId, to: PeerId, to_boot: int, boot: int, number: int, body: bytes
    ) -> bytes:
        """Return the bytes to sign. They bind a message to the cluster, both peers and their boot numbers.

        A message that was signed before its recipient restarted no longer verifies.
        """
        numbers = b"".join(counter.to_bytes(8, "big") for counter in (to_boot, boot, number))
        return _SIGNATURE_DOMAIN + self._cluster.encode() + b"\0" + sender + to + numbers + body

    # --- receiving --------------------------------------------------------------------------------

    def receive(self, message: Relayed, sender: PeerId, now: float) -> tuple[Out, Holding | None]:
        """Forward a message if it is for another peer; otherwise verify and handle it.

        `sender` is the linked peer that delivered the message, and `message.sender` the peer that signed it.
        Returns the effects, and any change of the signer's holdings to enter in the replica map.
        """
        if message.to != self._me:
            return self._forward(message, sender, now), None
        signer = PeerId(message.sender)
        body = self._unwrap(message, signer)
        match body:
            case Holding():
                return [], self._receive_update(signer, body, now)
            case HoldingsDigest():
                return self._receive_digest(signer, body, now), None
            case HoldingsWanted():
                return self._send_list(signer, now), None
            case HoldingsList():
                return [], self._receive_list(signer, body, now)
        return [], None

    def _forward(self, message: Relayed, sender: PeerId, now: float) -> Out:
        """Act as the relay: pass a message on to its recipient, within the sender's rate limit."""
        if message.sender != sender:
            return []  # Forward only the sender's own messages: with a single hop there can be no loops.
        recipient = PeerId(message.to)
        if not self._is_linked(recipient):
            return []
        if not self._try_charge(sender, len(message.body), now):
            return [LimitHit(sender, "messages that are passed on for it")]
        return [Send(recipient, message, LINK)]

    def _unwrap(self, message: Relayed, signer: PeerId) -> Message | None:
        """Verify a message that is for us, and return its decoded body; None if we must ignore it."""
        if self._is_refused(signer):
            return None  # The signer's release is too old for us, although the relay still accepts it.
        if signer == self._me or self._is_linked(signer):
            return None
        if not self._accept_once(message, signer):
            return None
        try:
            body = decode(message.body)
        except PeerMisbehaved:
            return None
        if not isinstance(body, Message):
            return None  # This release does not know its type.
        return body

    def _try_charge(self, sender: PeerId, size: int, now: float) -> bool:
        """Charge a message to its sender's token bucket if that has enough; return whether it had."""
        tokens, refilled_at = self._budget.get(sender, (float(RELAY_BURST), now))
        tokens = min(RELAY_BURST, tokens + (now - refilled_at) * RELAY_RATE)
        cost = max(size, _MIN_MESSAGE_COST)
        has_enough = tokens >= cost
        if has_enough:
            tokens -= cost
        self._budget[sender] = (tokens, now)
        return has_enough

    def _accept_once(self, message: Relayed, signer: PeerId) -> bool:
        """Return whether a message is signed by `signer` and newer than its last; if so, note its number.

        An update comes through two relays, so this also drops the duplicate.
        """
        certificate = self._certificate(signer)
        ourselves = self._member(self._me)
        if certificate is None or ourselves is None:
            return False
        position = (message.boot, message.number)
        if signer in self._heard and position <= self._heard[signer]:
            return False
        signed = self._bytes_to_sign(
            signer, self._me, ourselves.boot, message.boot, message.number, message.body
        )
        if not self._signer.verify(certificate, message.signature, signed):
            return False
        put_newest(self._heard, signer, position, MAX_HOLDERS)
        return True

    def _note_heard_from(self, holder: PeerId, now: float) -> _Reported:
        """Note that a holder is not silent, and return what it has reported so far."""
        reported = self._reported_by(holder)
        reported.heard_at = now
        return reported

    def _reported_by(self, holder: PeerId) -> _Reported:
        """Return what a holder has reported, creating the state if needed, in a bounded LRU table."""
        reported = self._reported.get(holder) or _Reported()
        put_newest(self._reported, holder, reported, MAX_HOLDERS)
        return reported

    def _receive_update(self, holder: PeerId, update: Holding, now: float) -> Holding:
        """Apply an update to our record of a holder's entries; return it unchanged, for the replica map."""
        reported = self._note_heard_from(holder, now)
        for entry in entries_of(update.added):
            if entry not in reported.entries and len(reported.entries) < MAX_REPORTED:
                reported.entries[entry] = None
                reported.xor ^= fingerprint(entry)
        for entry in entries_of(update.dropped):
            if entry in reported.entries:
                del reported.entries[entry]
                reported.xor ^= fingerprint(entry)
        return update

    def _receive_digest(self, holder: PeerId, digest: HoldingsDigest, now: float) -> Out:
        """Request the full list if the digest differs or we never had one, at most every `LIST_PAUSE`."""
        reported = self._note_heard_from(holder, now)
        if reported.has_full_list and reported.matches(digest):
            return []
        if now < reported.list_requested_at + LIST_PAUSE:
            return []
        return self._request_list(holder, reported, now)

    def _request_list(self, holder: PeerId, reported: _Reported, now: float) -> Out:
        """Request a holder's full list, and discard any list that has arrived only in part."""
        reported.list_requested_at = now
        reported.awaits_list = True
        reported.partial_list = None
        return self._send_signed(holder, [HoldingsWanted()], self._draw_relay(holder))

    def _receive_list(self, holder: PeerId, part: HoldingsList, now: float) -> Holding | None:
        """Collect one part of a requested list; after the last, return the update for the replica map.

        That update adds all listed entries, and drops those that the map has for this holder but the list
        lacks.
        """
        reported = self._note_heard_from(holder, now)
        if part.first and reported.awaits_list:
            reported.awaits_list = False
            reported.partial_list = {}
        if reported.partial_list is None or len(reported.partial_list) > MAX_REPORTED:
            return None
        for entry in entries_of(part.entries):
            reported.partial_list[entry] = None
        if not part.last:
            return None
        reported.entries = reported.partial_list
        reported.partial_list = None
        reported.has_full_list = True
        reported.xor = _xor_of_fingerprints(reported.entries)
        stale = [entry for entry in self._our_entries_held_by(holder) if entry not in reported.entries]
        return Holding(added=b"".join(reported.entries), dropped=b"".join(stale))


def _list_messages(entries: list[bytes]) -> list[HoldingsList]:
    """Split a full list into its messages. An empty list has one."""
    messages = []
    for start in range(0, len(entries) or 1, ENTRIES_PER_MESSAGE):
        end = start + ENTRIES_PER_MESSAGE
        part = b"".join(entries[start:end])
        messages.append(HoldingsList(first=start == 0, last=end >= len(entries), entries=part))
    return messages


def _xor_of_fingerprints(entries: Iterable[bytes]) -> int:
    total = 0
    for entry in entries:
        total ^= fingerprint(entry)
    return total
