"""Report holdings to an origin through a third member (the relay) when holder and origin have no link.

Node A publishes a model, which makes A its *origin*, and node B gets a copy. Neither accepts connections, so
they never link. Yet A must learn of that copy for its *receipt*, which tells the user who has the model. So B
signs the messages that it would have sent on the link, and a relay forwards them one hop without inspecting
them. The receipt still rests on B's own statement about a verified, fsynced and visible copy (promise S6).

B reports only A's artifacts to A, since those are the copies that A counts. A message names each version by
its 72-byte *entry*: key hash, sequence and content hash. B sends three sorts of message:

- An *update*, as soon as B gains or drops a copy. It goes through two relays.
- A *digest*, every 30 seconds (a *round*), through a random relay. It has the number of entries and the XOR
  of their hashes, so that A can detect a lost update.
- The *full list* of entries. A requests it if a digest differs from its records, or B has long been silent.

The relay rate-limits each sender, and A rejects late or repeated messages by their number.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice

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
    LIST_PAUSE,
    PART,
    entries_of,
    entry_of,
    fingerprint,
)
from ringgossip.wire.codec import decode, encode
from ringgossip.wire.messages import Holding, HoldingsDigest, HoldingsList, HoldingsWanted, Message, Relayed

MAX_REPORTED = 10_000  # entries that one holder may report to one origin by relay: 720 kB
MAX_HOLDERS = 1024
_GAP = 0.25  # minimum seconds between two updates for the same origin
_CHOICE = 8  # a random relay is drawn from this many best candidates
# A relay's token bucket per sender: bytes per second, burst size, and the minimum cost of a message.
PASS_RATE = 64 * 1024
PASS_BURST = 1 << 20
_MIN_MESSAGE_COST = 4096
_SILENT_ROUNDS = 3  # silent rounds until a holder's list is requested: it may have lost everything
_FEW = 8  # minimum number of silent holders to query per round, even if the holder table is full

_DOMAIN = b"ringgossip relayed 1\0"


@dataclass(slots=True)
class _Reported:
    """The entries that one holder has reported through relays, and their digest."""

    entries: dict[bytes, None] = field(default_factory=dict)
    xor: int = 0
    heard_at: float = -NEVER
    asked_at: float = -NEVER
    # A full list has arrived. Until then, the replica map may have stale entries from an earlier link.
    has_full_list: bool = False
    asked: bool = False  # we requested a list, and its first part has not arrived
    partial_list: dict[bytes, None] | None = None  # the entries received so far; None if no list is arriving


class RelayedReceipts:
    """The state machine for all three roles of relayed announcements: holder, origin and relay."""

    def __init__(
        self,
        context: Context,
        certificate: Callable[[PeerId], NodeCertificate | None],
        booked: Callable[[PeerId], Iterable[bytes]],
        counted: Callable[[], Iterable[PeerId]],
    ) -> None:
        self._cluster = context.cluster
        self._signer = context.signer
        self._me = context.signer.certificate.peer_id
        self._rng = context.rng
        self._inventory = context.inventory
        self._links = context.dialing.peers
        self._linked = context.dialing.linked
        self._member = context.membership.member
        self._is_refused = context.membership.is_refused
        self._named = context.membership.peer_named
        self._certificate = certificate
        self._booked = booked  # returns the versions of our own artifacts that a peer is recorded as holding
        self._counted = counted  # the peers that hold any of our own artifacts
        self._interval = interval = context.settings.replicas.compare_interval
        self._holders = Survey[list[PeerId]]()  # caches `counted()` if there are very many artifacts
        self._number = 0  # of the last message that we signed
        self._round_at = context.started_at + interval * context.rng.random()
        # As a holder, per origin: pending updates, when they may be sent, and when our list was last sent.
        self._news: dict[PeerId, dict[bytes, bool]] = {}  # True for a gained entry, False for a dropped one
        self._news_at: dict[PeerId, float] = {}
        self._listed_at: dict[PeerId, float] = {}
        # State for the origin role: what each holder has reported to us through relays.
        self._reported: dict[PeerId, _Reported] = {}
        self._heard: dict[PeerId, tuple[int, int]] = {}  # (boot, number) of a peer's last accepted message
        # As a relay, per sender: (tokens left, time of the last refill).
        self._budget: dict[PeerId, tuple[float, float]] = {}

    # --- links ------------------------------------------------------------------------------

    def link_opened(self, peer: PeerId) -> None:
        """Drop the relay state for a peer: announcements now use the link."""
        for table in (self._news, self._news_at, self._listed_at, self._reported):
            table.pop(peer, None)

    def link_broken(self, peer: PeerId) -> None:
        """Drop a peer's token bucket."""
        self._budget.pop(peer, None)

    # --- what we hold --------------------------------------------------------------------------

    def held(self, record: Record, now: float) -> None:
        """Queue the announcement of a verified, fsynced and visible copy."""
        self._queue_update(record, is_held=True, now=now)

    def dropped(self, record: Record, now: float) -> None:
        """Queue the announcement that we dropped a copy."""
        self._queue_update(record, is_held=False, now=now)

    def _queue_update(self, record: Record, is_held: bool, now: float) -> None:
        """Queue an update for a version's origin, if that is alive and has no link to us."""
        origin = self._named(record.origin)
        if origin is None or not self._is_unlinked(origin):
            return
        news = self._news.setdefault(origin, {})
        if len(news) < MAX_REPORTED:  # the full list covers any overflow
            news[entry_of(record)] = is_held
        self._news_at.setdefault(origin, now)

    def _is_unlinked(self, peer: PeerId) -> bool:
        """Return whether this is a live member that we have no link to."""
        if peer == self._me or self._linked(peer):
            return False
        member = self._member(peer)
        return member is not None and member.is_live

    def wake(self, now: float) -> Out:
        """Send the updates, digests and list requests that are due."""
        out: Out = []
        for origin, at in list(self._news_at.items()):
            if at <= now:
                out += self._send_updates(origin, now)
        if now >= self._round_at:
            self._round_at = now + self._interval * (0.75 + 0.5 * self._rng.random())
            if self._links():
                out += self._send_digests()
                out += self._ask_silent(now)
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._round_at, *self._news_at.values()) if self._news_at else self._round_at

    def _send_updates(self, origin: PeerId, now: float) -> Out:
        """Send an origin one message of queued updates. Any more wait for `_GAP` seconds."""
        news = self._news.pop(origin, None)
        if not news:
            self._news_at.pop(origin, None)  # no change since the last update
            return []
        self._news_at[origin] = now + _GAP
        part = list(news.items())[:PART]
        if len(news) > PART:
            self._news[origin] = dict(list(news.items())[PART:])
        added = b"".join(entry for entry, is_held in part if is_held)
        dropped = b"".join(entry for entry, is_held in part if not is_held)
        # Use the same two relays each time, so that messages mostly arrive in order.
        return self._send_signed(origin, [Holding(added, dropped)], self._relays(origin)[:2])

    def _send_digests(self) -> Out:
        """Send each live, unlinked origin the digest of what we hold of its artifacts."""
        out: Out = []
        for name in self._inventory.by_origin:
            origin = self._named(name)
            if origin is not None and self._is_unlinked(origin):
                entries = self._entries_of(name)
                digest = HoldingsDigest(len(entries), _xor(entries).to_bytes(16, "big"))
                out += self._send_signed(origin, [digest], self._any_relay(origin))
        return out

    def _ask_silent(self, now: float) -> Out:
        """Request the full list from the unlinked holders of our artifacts that have long been silent.

        A holder that has lost all its copies sends no digest. Without this request, we would go on counting
        those copies.
        """
        out: Out = []
        unknown: list[PeerId] = []  # holders that are not in `_reported`
        for holder in self._holders.get(
            lambda: list(self._counted()), count=self._inventory.count(), now=now
        ):
            if self._is_unlinked(holder):
                reported = self._reported.get(holder)
                if reported is None:
                    unknown.append(holder)
                elif now >= max(
                    reported.heard_at + _SILENT_ROUNDS * self._interval, reported.asked_at + self._interval
                ):
                    out += self._request_list(holder, reported, now)
        # With more holders than table slots, query a few per round, or they would all evict each other.
        room = max(_FEW, MAX_HOLDERS - len(self._reported))
        start = int(self._rng.random() * len(unknown)) if len(unknown) > room else 0
        for holder in (unknown[start:] + unknown[:start])[:room]:
            out += self._request_list(holder, self._reported_by(holder), now)
        return out

    def _entries_of(self, origin: str) -> list[bytes]:
        """Return the entries of the versions that we hold from this origin, at most `MAX_REPORTED`."""
        return list(
            dict.fromkeys(map(entry_of, islice(self._inventory.by_origin.get(origin, ()), MAX_REPORTED)))
        )

    def _send_list(self, origin: PeerId, now: float) -> Out:
        """Send an origin the full list of what we hold of its artifacts, unless it has just had one."""
        if now < self._listed_at.get(origin, -NEVER) + 0.8 * LIST_PAUSE:
            return []
        self._listed_at[origin] = now
        member = self._member(origin)
        entries = [] if member is None else self._entries_of(member.name)
        parts = [
            HoldingsList(start == 0, start + PART >= len(entries), b"".join(entries[start : start + PART]))
            for start in range(0, max(1, len(entries)), PART)
        ]
        # Use one relay for all parts: they must arrive in order.
        return self._send_signed(origin, parts, self._any_relay(origin))

    # --- sending ----------------------------------------------------------------------------------

    def _send_signed(self, to: PeerId, messages: Sequence[Message], relays: Sequence[PeerId]) -> Out:
        """Number and sign each message for the peer `to`, and send it through each of `relays`."""
        member = self._member(to)
        # Read our boot number each time: it rises while we run if a clone has used our identity.
        ourselves = self._member(self._me)
        if member is None or ourselves is None or not relays:
            return []
        out: Out = []
        for message in messages:
            self._number += 1
            body = encode(message)
            signed = self._signed(self._me, to, member.boot, ourselves.boot, self._number, body)
            relayed = Relayed(self._me, to, ourselves.boot, self._number, body, self._signer.sign(signed))
            out += [Send(relay, relayed, LINK) for relay in relays]
        return out

    def _relays(self, to: PeerId) -> list[PeerId]:
        """Return our linked peers, those most likely to be linked to `to` first (see `connections`)."""
        return sorted(self._links(), key=lambda peer: hash_bytes(min(peer, to) + max(peer, to)))

    def _any_relay(self, to: PeerId) -> list[PeerId]:
        """Return a list with one of the likeliest relays; empty if we have no link.

        The choice is random, because even the likeliest relay may have no link to `to`.
        """
        relays = self._relays(to)[:_CHOICE]
        return [relays[int(self._rng.random() * len(relays))]] if relays else []

    def _signed(self, sender: PeerId, to: PeerId, to_boot: int, boot: int, number: int, body: bytes) -> bytes:
        """Return the bytes to sign. They bind a message to the cluster, both peers and their boot numbers.

        A peer's *boot number* rises with each of its starts. So a message that was signed before its
        recipient restarted no longer verifies.
        """
        numbers = b"".join(each.to_bytes(8, "big") for each in (to_boot, boot, number))
        return _DOMAIN + self._cluster.encode() + b"\0" + sender + to + numbers + body

    # --- receiving --------------------------------------------------------------------------------

    def receive(self, message: Relayed, sender: PeerId, now: float) -> tuple[Out, Holding | None]:
        """Forward a message if it is for another peer; otherwise verify and handle it.

        `sender` is the linked peer that delivered the message, and `message.sender` the author that signed
        it. Returns the effects, and any change of the author's holdings to enter in the replica map.
        """
        author, to = PeerId(message.sender), PeerId(message.to)
        if to != self._me:
            # Forward only the sender's own messages: with a single hop there can be no loops.
            if author != sender or not self._linked(to):
                return [], None
            if not self._try_charge(sender, len(message.body), now):
                return [LimitHit(sender, "messages that are passed on for it")], None
            return [Send(to, message, LINK)], None
        if self._is_refused(author):
            return [], None  # The author's release is too old for us, although the relay still accepts it.
        if author == self._me or self._linked(author) or not self._accept_once(message, author):
            return [], None
        try:
            body = decode(message.body)
        except PeerMisbehaved:
            return [], None
        match body:
            case Holding():
                return [], self._receive_update(author, body, now)
            case HoldingsDigest():
                return self._receive_digest(author, body, now), None
            case HoldingsWanted():
                return self._send_list(author, now), None
            case HoldingsList():
                return [], self._receive_list(author, body, now)
        return [], None

    def _try_charge(self, sender: PeerId, size: int, now: float) -> bool:
        """Charge a message to its sender's token bucket if that has enough; return whether it had."""
        left, since = self._budget.get(sender, (float(PASS_BURST), now))
        left = min(PASS_BURST, left + (now - since) * PASS_RATE)
        cost = max(size, _MIN_MESSAGE_COST)
        self._budget[sender] = (left - cost if left >= cost else left, now)
        return left >= cost

    def _accept_once(self, message: Relayed, author: PeerId) -> bool:
        """Return whether a message is signed by `author` and newer than its last; if so, note its number.

        An update comes through two relays, so this also drops the duplicate.
        """
        order = (message.boot, message.number)
        certificate, ourselves = self._certificate(author), self._member(self._me)
        if certificate is None or ourselves is None or order <= self._heard.get(author, (-1, -1)):
            return False
        signed = self._signed(author, self._me, ourselves.boot, *order, message.body)
        if not self._signer.verify(certificate, message.signature, signed):
            return False
        put_newest(self._heard, author, order, MAX_HOLDERS)
        return True

    def _heard_from(self, author: PeerId, now: float) -> _Reported:
        reported = self._reported_by(author)
        reported.heard_at = now
        return reported

    def _reported_by(self, author: PeerId) -> _Reported:
        """Return what a holder has reported, creating the state if needed, in a bounded LRU table."""
        reported = self._reported.pop(author, None) or _Reported()
        put_newest(self._reported, author, reported, MAX_HOLDERS)
        return reported

    def _receive_update(self, author: PeerId, update: Holding, now: float) -> Holding:
        """Apply an update to our record of a holder's entries; return it unchanged, for the replica map."""
        reported = self._heard_from(author, now)
        for entry in entries_of(update.added):
            if entry not in reported.entries and len(reported.entries) < MAX_REPORTED:
                reported.entries[entry] = None
                reported.xor ^= fingerprint(entry)
        for entry in entries_of(update.dropped):
            if entry in reported.entries:
                del reported.entries[entry]
                reported.xor ^= fingerprint(entry)
        return update

    def _receive_digest(self, author: PeerId, digest: HoldingsDigest, now: float) -> Out:
        """Request the full list if the digest differs or we never had one, at most every `LIST_PAUSE`."""
        reported = self._heard_from(author, now)
        same = len(reported.entries) == digest.count and reported.xor.to_bytes(16, "big") == digest.xor
        if (reported.has_full_list and same) or now < reported.asked_at + LIST_PAUSE:
            return []
        return self._request_list(author, reported, now)

    def _request_list(self, author: PeerId, reported: _Reported, now: float) -> Out:
        """Request a holder's full list, and discard any list that has arrived only in part."""
        reported.asked_at, reported.asked, reported.partial_list = now, True, None
        return self._send_signed(author, [HoldingsWanted()], self._any_relay(author))

    def _receive_list(self, author: PeerId, part: HoldingsList, now: float) -> Holding | None:
        """Collect one part of a requested list; after the last, return the update for the replica map.

        That update adds all listed entries, and drops those that the map has for this holder but the list
        lacks.
        """
        reported = self._heard_from(author, now)
        if part.first and reported.asked:
            reported.asked, reported.partial_list = False, {}
        if reported.partial_list is None or len(reported.partial_list) > MAX_REPORTED:
            return None
        for entry in entries_of(part.entries):
            reported.partial_list[entry] = None
        if not part.last:
            return None
        reported.entries, reported.partial_list, reported.has_full_list = reported.partial_list, None, True
        reported.xor = _xor(reported.entries)
        stale = [entry for entry in self._booked(author) if entry not in reported.entries]
        return Holding(b"".join(reported.entries), b"".join(stale))


def _xor(entries: Iterable[bytes]) -> int:
    total = 0
    for entry in entries:
        total ^= fingerprint(entry)
    return total
