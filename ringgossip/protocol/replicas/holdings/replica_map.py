"""The replica map: which peers have confirmed a verified copy of which version.

Node A publishes a model, and node B downloads it. A needs to know that to count the copies, and other nodes
to find a source. So B announces on its links every version that it gains or drops. A message names a version
by its 72-byte *entry*: key hash, sequence and root.

To detect a missed announcement, B also sends a *digest* of all its holdings: the number of entries and the
XOR of their hashes. A receiver compares it with its own account of B's announcements (B's *book*), and
requests B's full list only if they differ. The digest goes with each batch of announcements. It is also sent
alone when a link opens and after 30 seconds of silence, then with backoff.

A list of 500,000 entries has 36 MB. Queued at once, it would hold up all other messages on a slow link. So
its receiver requests it page by page.

An announcement comes from the holder itself, on an authenticated link, about a copy that is verified, fsynced
and renamed into place. Receipts count only such copies (promise S6). An author enters the map merely by
sending its record, but receipts do not count the author.

The holders of a version are a bit set in one integer, so tracking fifty peers and 20,000 artifacts costs one
small object per version.
"""

from collections.abc import Callable, Container, Iterable, Sequence, Set
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import batched

from ringgossip._base.backoff import Backoff
from ringgossip._base.bit_set import bits_of
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import Record
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.catalog.rollback import source_of
from ringgossip.protocol.core import LINK, NEVER, LimitHit, LinkId, Out, RandomSource, Send
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.wire.messages import Holding, HoldingsDigest, HoldingsList, HoldingsWanted, Message

ENTRY_BYTES = 72
DIGEST_BYTES = 16
ENTRIES_PER_MESSAGE = 1000  # entries in one message: 72 kB
_PAGE = 2 * ENTRIES_PER_MESSAGE  # entries of a full list that we send for one request
_INDEXED_SHARE = 16  # see `_Book.entries`
_MAX_PEERS = 8192
_MAX_VERSIONS = 2_000_000
MAX_PER_PEER = 500_000  # per peer, so that one that invents holdings cannot fill the map
_MAX_BACKOFF = 8  # maximum multiple of the digest interval while nothing changes
LIST_PAUSE = 5.0  # minimum seconds between two requests for a peer's full list
LIST_REPLY_PAUSE = 0.8 * LIST_PAUSE  # A request that comes sooner than this after our last list is ignored.
BATCH_DELAY = 1.0  # seconds for which non-urgent updates are batched
_DIGEST_SLACK = 3.0  # digests due within this many seconds are sent in one wakeup


def entry_of(record: Record) -> bytes:
    """Return the 72 bytes that name a version: 32 of key hash, 8 of sequence, and 32 of root."""
    return record.key.hash + record.sequence.to_bytes(8, "big") + record.root


def key_hash_of(entry: bytes) -> bytes:
    """Return the key hash of an entry."""
    return entry[:32]


def version_of(entry: bytes) -> tuple[int, bytes]:
    """Return the sequence and root of an entry."""
    return int.from_bytes(entry[32:40], "big"), entry[40:]


@lru_cache(maxsize=1024)  # every holder of a new version announces the same entry
def fingerprint(entry: bytes) -> int:
    """Return the 128-bit hash of an entry. A digest is the XOR of these hashes."""
    return int.from_bytes(hash_bytes(entry)[:DIGEST_BYTES], "big")


def jittered(interval: float, rng: RandomSource) -> float:
    """Return `interval`, randomly made up to a quarter shorter or longer."""
    return interval * (0.75 + 0.5 * rng.random())


@dataclass(slots=True)
class _Book:
    """The digest of what one peer has announced. `slot` is that peer's bit in each set of holders."""

    slot: int
    count: int = 0  # entries that the peer announced, including `left_out`
    xor: int = 0
    left_out: int = 0  # entries over the limit; counted so that digests match and lists are not resent
    list_requested_at: float = -NEVER
    list_sent_at: float = -NEVER  # when we last sent this peer our full list
    awaits_list: bool = False  # we requested a list, and its first part has not arrived
    was_complete: bool = False  # It has matched the peer's digest or full list at least once.
    # While a full list is arriving: the peer's earlier entries that no part has named yet. Otherwise None.
    unconfirmed: dict[bytes, None] | None = None
    # Its entries, or None if it holds over one in `_INDEXED_SHARE` of many versions. A scan of all versions
    # then finds them at a similar cost, and fifteen trainers need no table of 200,000 entries each.
    entries: dict[bytes, None] | None = field(default_factory=dict)
    unsent_list: list[bytes] = field(default_factory=list)  # the rest of the list that we are sending it

    def abandon_lists(self) -> None:
        """Give up the full lists that are under way in either direction, and allow new ones at once."""
        self.awaits_list = False
        self.unconfirmed = None
        self.unsent_list = []
        self.list_requested_at = -NEVER
        self.list_sent_at = -NEVER


class ReplicaMap:
    """The state machine that tracks each peer's holdings and announces ours."""

    def __init__(
        self,
        inventory: Inventory,
        rng: RandomSource,
        interval: float = 30.0,
        *,
        is_ahead: Callable[[Record], bool] = lambda record: False,
    ) -> None:
        """`is_ahead` returns whether a record's author may have deferred the announcement of its copy."""
        self._is_ahead = is_ahead
        self._inventory = inventory
        self._rng = rng
        self._interval = interval
        self._books: dict[PeerId, _Book] = {}
        self._peers: list[PeerId] = []  # the peer that each bit position in a holder set stands for
        self._free_slots: list[int] = []
        self._holder_bits: dict[bytes, int] = {}  # version entry -> bit set of the peers that hold it
        self._by_key: dict[bytes, list[bytes]] = {}  # key hash -> its entries in `_holder_bits`
        self._linked: dict[PeerId, float] = {}  # peer -> when to send the next digest
        self._cached_next_digest_at: float | None = (
            NEVER  # the cached minimum of `_linked`; None if it is stale
        )
        self._own: dict[bytes, None] = {}  # the versions that this peer holds, as `entry_of` encodes them
        self._own_xor = 0
        self._batch: dict[bytes, list[PeerId]] = {}  # changed entry to announce -> peers already notified
        self._batch_at = NEVER  # when to send that batch
        self._deferred: dict[PeerId, dict[bytes, None]] = {}  # changed entries that go with the next digest
        self._dropped: list[bytes] = []  # entries that lost a holder since `take_dropped`
        # The time between digests, which grows while our holdings are unchanged.
        self._backoff = Backoff(2 * self._interval, _MAX_BACKOFF * self._interval)

    # --- what we hold -------------------------------------------------------------------

    def restore(self) -> None:
        """Load our own holdings from the inventory at startup."""
        for record in self._inventory.whole_versions():
            self._note_own(entry_of(record))

    def is_announced(self, entry: bytes) -> bool:
        """Return whether we announce this entry as held."""
        return entry in self._own

    def _note_own(self, entry: bytes) -> bool:
        """Add an entry to our own holdings and their digest; return whether it is new."""
        if entry in self._own:
            return False
        self._own[entry] = None
        self._own_xor ^= fingerprint(entry)
        return True

    def on_copy_added(
        self,
        record: Record,
        concerned: Iterable[PeerId],
        now: float,
        audience: Container[PeerId] | None = None,
    ) -> Out:
        """Announce a copy just added to the inventory.

        The `concerned` peers, such as the origin, are notified immediately. The peers in `audience` are
        notified within `BATCH_DELAY` seconds; None means all peers. The rest get only the net change, with
        their next digest.

        The caller limits the audience when our copy of a growing file merely moves from version 40 to 41,
        which changes nothing for most peers (`live/rules/`). It never does when we gain our first
        copy of an artifact or drop our last.
        """
        entry = entry_of(record)
        if self._inventory.is_thin(record) or not self._note_own(entry):
            return []
        return self._announce(entry, concerned, audience, now)

    def on_copy_dropped(
        self,
        record: Record,
        concerned: Iterable[PeerId],
        now: float,
        audience: Container[PeerId] | None = None,
    ) -> Out:
        """Like `on_copy_added`, for a copy just removed from the inventory."""
        entry = entry_of(record)
        # An origin may have signed two records that differ in metadata only: one entry stands for both.
        is_still_held = any(entry_of(held) == entry for held in self._inventory.with_content(record.root))
        if is_still_held or entry not in self._own:
            return []
        del self._own[entry]
        self._own_xor ^= fingerprint(entry)
        return self._announce(entry, concerned, audience, now)

    def _announce(
        self, entry: bytes, concerned: Iterable[PeerId], audience: Container[PeerId] | None, now: float
    ) -> Out:
        """Send a change of our holdings to the linked `concerned` peers now, and queue it for the others.

        See `on_copy_added` for `audience`. The peers outside it wait for up to two digest intervals.
        """
        self._backoff.reset()
        notified = [peer for peer in concerned if peer in self._linked]
        out: Out = []
        for peer in notified:
            out += self.send_deferred(peer)
            out.append(Send(peer, self._update_message([entry]), LINK))
        if audience is not None and entry not in self._batch:
            for peer in self._linked:
                if peer not in notified:
                    max_delay = BATCH_DELAY if peer in audience else 2 * self._interval
                    self._defer(peer, entry, latest=now + max_delay)
        elif self._linked:
            # The change is for all peers, or the batch already has an earlier change of this entry.
            self._batch[entry] = notified
            self._batch_at = min(self._batch_at, now + BATCH_DELAY)
        return out

    def _defer(self, peer: PeerId, entry: bytes, latest: float) -> None:
        """Queue a changed entry for a peer's next digest, and have that sent no later than `latest`."""
        deferred = self._deferred.setdefault(peer, {})
        if entry in deferred:
            del deferred[entry]  # A gain and a drop cancel out, since the peer has heard of neither.
        else:
            deferred[entry] = None
        if latest < self._linked[peer]:
            self._linked[peer] = latest
            self._cached_next_digest_at = None

    def send_deferred(self, peer: PeerId) -> Out:
        """Send a peer the announcements that were deferred for it."""
        entries = self._deferred.pop(peer, ())
        return [Send(peer, self._update_message(part), LINK) for part in parts_of(entries)]

    def catch_up(self, peer: PeerId) -> Out:
        """Send a linked peer all changes of which it has not heard yet."""
        unheard = [entry for entry, notified in self._batch.items() if peer not in notified]
        for entry in unheard:
            self._batch[entry].append(peer)
        out = self.send_deferred(peer)
        out += [Send(peer, self._update_message(part), LINK) for part in parts_of(unheard)]
        return out

    def send_all_deferred(self) -> Out:
        """Send all deferred announcements: a member has gone, and peers are about to recount copies."""
        out: Out = []
        for peer in list(self._deferred):
            out += self.send_deferred(peer)
        return out

    def send_updates(self, now: float) -> Out:
        """Send the batched changes to every linked peer that has not been notified of all of them."""
        batch = self._batch
        self._batch = {}
        self._batch_at = NEVER
        if not batch:
            return []
        # Our digest matches the peer's book only once it has applied all parts.
        *earlier_parts, last_part = parts_of(batch)
        updates = [self._update_message(part) for part in earlier_parts]
        updates.append(self._update_message(last_part, with_digest=True))
        next_digest_at = now + jittered(self._interval, self._rng)
        out: Out = []
        for peer in self._linked:
            if all(peer in notified for notified in batch.values()):
                continue
            out += self.send_deferred(peer)
            out += [Send(peer, update, LINK) for update in updates]
            self._linked[peer] = next_digest_at
        self._cached_next_digest_at = None
        return out

    def _update_message(self, entries: Sequence[bytes], *, with_digest: bool = False) -> Holding:
        """Return a message that says which of these entries we hold now, and which we do not."""
        added = b"".join(entry for entry in entries if entry in self._own)
        dropped = b"".join(entry for entry in entries if entry not in self._own)
        if not with_digest:
            return Holding(added, dropped)
        return Holding(added, dropped, len(self._own), self._own_xor.to_bytes(DIGEST_BYTES, "big"))

    # --- links -----------------------------------------------------------------------------

    def on_link_opened(self, peer: PeerId, now: float) -> Out:
        """Send our digest to a newly linked peer."""
        out = self.send_updates(now)
        self._linked[peer] = now + jittered(self._interval, self._rng)
        self._cached_next_digest_at = None
        return [*out, self._send_digest(peer)]

    def on_link_broken(self, peer: PeerId) -> None:
        """Stop announcing to a peer. Its holdings stay in the map."""
        self._linked.pop(peer, None)
        self._deferred.pop(peer, None)
        self._cached_next_digest_at = None
        book = self._books.get(peer)
        if book is not None:
            book.abandon_lists()

    def _send_digest(self, peer: PeerId) -> Send:
        return Send(peer, HoldingsDigest(len(self._own), self._own_xor.to_bytes(DIGEST_BYTES, "big")), LINK)

    def wake(self, now: float) -> Out:
        """Send the updates and digests that are due."""
        out: Out = []
        if now >= self._batch_at:
            out += self.send_updates(now)
        if now >= self._next_digest_at():
            out += self._send_due_digests(now)
        return out

    def _send_due_digests(self, now: float) -> Out:
        """Send our digest to the peers whose turn it is, after all changes that it includes."""
        out = self.send_updates(now)
        self._backoff.failed()  # No error: this lengthens the pause between digests until `_announce` runs.
        for peer, due in self._linked.items():
            if now + _DIGEST_SLACK >= due:
                self._linked[peer] = now + self._backoff.delay(self._backoff.failures, self._rng)
                out += [*self.send_deferred(peer), self._send_digest(peer)]
        self._cached_next_digest_at = None
        return out

    def _next_digest_at(self) -> float:
        if self._cached_next_digest_at is None:
            self._cached_next_digest_at = min(self._linked.values(), default=NEVER)
        return self._cached_next_digest_at

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        # This runs after every input, so it avoids function calls.
        digest_at = self._cached_next_digest_at
        if digest_at is None:
            digest_at = self._next_digest_at()
        return digest_at if digest_at < self._batch_at else self._batch_at

    # --- messages --------------------------------------------------------------------------

    def receive(
        self, message: Message, sender: PeerId, source: Address | LinkId, now: float
    ) -> tuple[Out, list[bytes]]:
        """Handle a holdings message; return the effects and the entries that are new for this sender."""
        out: Out = []
        new_entries: list[bytes] = []
        match message:
            case Holding():
                new_entries = self.apply_announcement(message, sender)
                has_digest = bool(message.xor)
                if has_digest:
                    out += self._compare_digest(message, sender, now)
                out += self._report_if_overfull(sender)
            case HoldingsDigest():
                out += self._compare_digest(message, sender, now)
                # Check the limit here too: an author's records may have filled its book before we had a link.
                out += self._report_if_overfull(sender)
            case HoldingsWanted(more=True):
                out += self._send_list_page(sender, is_first=False)
            case HoldingsWanted():
                out += self._on_list_requested(sender, now)
            case HoldingsList():
                return self._on_list_part(message, sender)
        return out, new_entries

    def _on_list_requested(self, sender: PeerId, now: float) -> Out:
        """Send the first page of our full list."""
        book = self._book(sender)
        if now < book.list_sent_at + LIST_REPLY_PAUSE:
            return []  # rate limit: a full list is expensive
        book.list_sent_at = now
        self._deferred.pop(sender, None)  # The list includes those changes.
        book.unsent_list = list(self._own)
        return self.send_updates(now) + self._send_list_page(sender, is_first=True)

    def _on_list_part(self, part: HoldingsList, sender: PeerId) -> tuple[Out, list[bytes]]:
        """Handle one part of a peer's full list; return the effects and its new entries."""
        new_entries = self._apply_list(self._book(sender), part)
        if new_entries is None:
            return [], []
        out: Out = []
        if part.pauses:
            out.append(Send(sender, HoldingsWanted(more=True), LINK))
        out += self._report_if_overfull(sender)
        return out, new_entries

    def _apply_list(self, book: _Book, part: HoldingsList) -> list[bytes] | None:
        """Apply one part of a full list; return its new entries, or None if we did not request it.

        The holder's earlier entries stay until the last part shows that the list lacks them. A list of
        200,000 entries takes seconds, and if we began with an empty book, copies would seem lost meanwhile.
        """
        if part.first and book.awaits_list:
            self._begin_list(book)
        if book.unconfirmed is None:
            return None
        new_entries = []
        for entry in entries_of(part.entries):
            was_added = self._add(book, entry)
            # If `_begin_list` has emptied the book, its earlier entries are added again, but are not new.
            if was_added and entry not in book.unconfirmed:
                new_entries.append(entry)
            book.unconfirmed.pop(entry, None)
        if part.last:
            bit = 1 << book.slot
            for entry in book.unconfirmed:
                if self._holder_bits.get(entry, 0) & bit:
                    self._drop(book, entry)
            book.unconfirmed = None
            book.was_complete = True
        return new_entries

    def _begin_list(self, book: _Book) -> None:
        """Mark all of a peer's entries as unconfirmed, because its full list begins to arrive."""
        if book.left_out:
            # A book that overflowed must start empty. Its digest includes entries that we did not store, so
            # we could not take them out one by one.
            earlier_entries = self._drop_all(book)
        else:
            earlier_entries = self._entries_in(book)
        book.awaits_list = False
        book.unconfirmed = dict.fromkeys(earlier_entries)

    def _report_if_overfull(self, peer: PeerId) -> Out:
        """Return a `LimitHit` if a peer has announced more copies than the per-peer limit."""
        book = self._book(peer)
        stored = book.count - book.left_out
        if book.left_out and stored >= MAX_PER_PEER:
            return [LimitHit(peer, "copies that it says it holds")]
        return []

    def _compare_digest(self, message: Holding | HoldingsDigest, sender: PeerId, now: float) -> Out:
        """Request the sender's full list if its digest differs from our book, at most every `LIST_PAUSE`."""
        book = self._book(sender)
        if book.count == message.count and book.xor == int.from_bytes(message.xor, "big"):
            book.was_complete = True
            return []
        is_list_arriving = book.unconfirmed is not None
        if is_list_arriving or now < book.list_requested_at + LIST_PAUSE:
            return []
        book.awaits_list = True
        book.list_requested_at = now
        return [Send(sender, HoldingsWanted(), LINK)]

    def apply_announcement(self, message: Holding, holder: PeerId) -> list[bytes]:
        """Apply a holder's announcement; return the entries that are new for that holder."""
        book = self._book(holder)
        new_entries = []
        for entry in entries_of(message.added):
            was_added = self._add(book, entry)
            if was_added:
                new_entries.append(entry)
            if book.unconfirmed:  # The list that is arriving may have been made before this copy.
                book.unconfirmed.pop(entry, None)
        for entry in entries_of(message.dropped):
            self._drop(book, entry)
        return new_entries

    def _send_list_page(self, peer: PeerId, *, is_first: bool) -> Out:
        """Send the next page of our list, without those that we have dropped since it began."""
        unsent = self._book(peer).unsent_list
        if not unsent and not is_first:
            return []
        page = [entry for entry in unsent[:_PAGE] if entry in self._own]
        del unsent[:_PAGE]
        has_more_pages = bool(unsent)
        parts = list(parts_of(page))
        if not parts:
            parts = [()]  # The peer waits for the flags, even if there are no entries.
        out: Out = []
        for index, part in enumerate(parts):
            ends_page = index == len(parts) - 1
            message = HoldingsList(
                first=is_first and index == 0,
                last=ends_page and not has_more_pages,
                entries=b"".join(part),
                pauses=ends_page and has_more_pages,
            )
            out.append(Send(peer, message, LINK))
        return out

    # --- per-peer holdings ------------------------------------------------------------------------

    def _book(self, peer: PeerId) -> _Book:
        """Return a peer's book, creating it if needed. At the limit, evict the oldest unlinked peer's."""
        book = self._books.get(peer)
        if book is None:
            if len(self._books) >= _MAX_PEERS:
                self._evict_oldest_unlinked()
            book = _Book(self._assign_slot(peer))
            self._books[peer] = book
        return book

    def _evict_oldest_unlinked(self) -> None:
        oldest = next(peer for peer in self._books if peer not in self._linked)
        book = self._books.pop(oldest)
        self._drop_all(book)
        self._free_slots.append(book.slot)

    def _assign_slot(self, peer: PeerId) -> int:
        """Give a peer a bit position in the sets of holders, and return it."""
        if self._free_slots:
            slot = self._free_slots.pop()
            self._peers[slot] = peer
        else:
            slot = len(self._peers)
            self._peers.append(peer)
        return slot

    def _add(self, book: _Book, entry: bytes) -> bool:
        """Record that a peer holds a version; return False if that was known, or if the map has no room."""
        bit = 1 << book.slot
        holders = self._holder_bits.get(entry)
        if holders is None:
            is_map_full = len(self._holder_bits) >= _MAX_VERSIONS
            is_book_full = book.count - book.left_out >= MAX_PER_PEER
            if is_map_full or is_book_full:
                book.left_out += 1
                book.count += 1
                book.xor ^= fingerprint(entry)
                return False
            self._by_key.setdefault(key_hash_of(entry), []).append(entry)
            holders = 0
        if holders & bit:
            return False
        self._holder_bits[entry] = holders | bit
        book.count += 1
        book.xor ^= fingerprint(entry)
        if book.entries is not None:
            book.entries[entry] = None
            if self._is_large(book):
                book.entries = None
        return True

    def _is_large(self, book: _Book) -> bool:
        """Return whether a peer holds too many versions for a table of its own (`_Book.entries`)."""
        return book.count > ENTRIES_PER_MESSAGE and book.count * _INDEXED_SHARE > len(self._holder_bits)

    def _drop(self, book: _Book, entry: bytes) -> None:
        """Record that a peer no longer holds a version, and queue the entry for `take_dropped`.

        An unknown entry is taken to be one of those that were left out for lack of room, if there are any.
        """
        bit = 1 << book.slot
        holders = self._holder_bits.get(entry, 0)
        if not holders & bit:
            if book.left_out:
                book.left_out -= 1
                book.count -= 1
                book.xor ^= fingerprint(entry)
            return
        book.count -= 1
        book.xor ^= fingerprint(entry)
        self._dropped.append(entry)
        if book.entries is not None:
            del book.entries[entry]
        other_holders = holders & ~bit
        if other_holders:
            self._holder_bits[entry] = other_holders
            return
        del self._holder_bits[entry]
        entries = self._by_key[key_hash_of(entry)]
        entries.remove(entry)
        if not entries:
            del self._by_key[key_hash_of(entry)]

    def _entries_in(self, book: _Book) -> list[bytes]:
        """Return a peer's entries, from its own table or by a scan. Rebuild that table if they are few."""
        if book.entries is not None:
            return list(book.entries)
        bit = 1 << book.slot
        entries = [entry for entry, holders in self._holder_bits.items() if holders & bit]
        if not self._is_large(book):
            book.entries = dict.fromkeys(entries)
        return entries

    def entries_held_by(self, peer: PeerId) -> list[bytes]:
        """Return all entries of a peer."""
        if peer not in self._books:
            return []
        return self._entries_in(self._books[peer])

    def forget(self, peer: PeerId, entries: Iterable[bytes]) -> bool:
        """Remove these entries of a peer that is gone; return whether that has left nothing of it.

        Its copies have long ceased to count, so `take_dropped` does not report them.
        """
        book = self._books.get(peer)
        if book is None:
            return True
        book.was_complete = False
        earlier_drops = len(self._dropped)
        for entry in entries:
            self._drop(book, entry)
        del self._dropped[earlier_drops:]
        has_stored_entries = book.count > book.left_out
        if has_stored_entries:
            return False
        del self._books[peer]
        self._free_slots.append(book.slot)
        return True

    def _drop_all(self, book: _Book) -> list[bytes]:
        """Drop all of a peer's entries, and return them."""
        entries = self._entries_in(book)
        for entry in entries:
            self._drop(book, entry)
        book.count = 0
        book.xor = 0
        book.left_out = 0
        return entries

    def take_dropped(self) -> list[bytes]:
        """Return the entries that have lost a holder since the last call."""
        dropped = self._dropped
        self._dropped = []
        return dropped

    def selected_entries(self, peer: PeerId, selects: Callable[[bytes], bool]) -> list[bytes]:
        """Return a peer's entries for the artifacts whose key hashes `selects` accepts."""
        return [entry for entry in self.entries_held_by(peer) if selects(key_hash_of(entry))]

    def holders_of_artifacts(self, keys: Set[bytes]) -> list[PeerId]:
        """Return the peers that hold any version of the artifacts with these key hashes."""
        holders = 0
        for key in self._by_key.keys() & keys:  # iterates over the smaller of the two
            for entry in self._by_key[key]:
                holders |= self._holder_bits[entry]
        return self._peers_in(holders)

    # --- queries ----------------------------------------------------------------------------------

    def holders(self, record: Record) -> list[PeerId]:
        """Return the peers that hold exactly this version."""
        return self._peers_in(self._exact_holder_bits(record))

    def _exact_holder_bits(self, record: Record) -> int:
        """Return the holders of exactly this version, as a bit set.

        We may get the record of version 41 of a database while its author still defers the announcement of
        its copy (see `on_copy_added`). The author then counts as a holder of 41 if it has announced any
        version.
        """
        holders = self._holder_bits.get(entry_of(record), 0)
        if self._is_ahead(record) and record.signer in self._books:
            author_bit = 1 << self._books[record.signer].slot
            for entry in self._by_key.get(record.key.hash, ()):
                holders |= self._holder_bits[entry] & author_bit
        return holders

    def versions_of(self, key_hash: bytes) -> dict[bytes, list[PeerId]]:
        """Return the entries of all versions of an artifact that peers hold, each with those peers."""
        return {entry: self._peers_in(self._holder_bits[entry]) for entry in self._by_key.get(key_hash, ())}

    def latest_sequences(self, key_hash: bytes) -> dict[PeerId, int]:
        """Return the peers that hold any version of an artifact, each with its highest sequence."""
        latest: dict[PeerId, int] = {}
        # Entries sort by sequence, so a peer's later version overwrites its earlier ones in the result.
        for entry in sorted(self._by_key.get(key_hash, ())):
            sequence, _ = version_of(entry)
            for peer in self._peers_in(self._holder_bits[entry]):
                latest[peer] = sequence
        return latest

    def has_kept_versions(self, key_hash: bytes) -> bool:
        """Return whether any peer holds more than one version of an artifact."""
        copy_count = sum(len(peers) for peers in self.versions_of(key_hash).values())
        holder_count = len(self.latest_sequences(key_hash))
        return copy_count > holder_count

    def knows_holdings(self, peer: PeerId) -> bool:
        """Return whether we have had a peer's complete holdings since our start."""
        return peer in self._books and self._books[peer].was_complete

    def rollback_sources(self, record: Record) -> list[PeerId]:
        """Return the peers that hold a rollback's content under the version that it was taken from.

        A user rolls a model back to version 5, which publishes that content again as version 9. The holders
        of 5 can then serve 9. The result is empty if `record` is not a rollback.
        """
        source = source_of(record)
        if source is None:
            return []
        holders = 0
        for entry in self._by_key.get(source.hash, ()):
            _, root = version_of(entry)
            if root == record.root:
                holders |= self._holder_bits[entry]
        return self._peers_in(holders)

    def has_copy(self, peer: PeerId, record: Record) -> bool:
        """Return whether a peer holds exactly this version."""
        book = self._books.get(peer)
        if book is None:
            return False
        bit = 1 << book.slot
        return bool(self._exact_holder_bits(record) & bit)

    def has_any_version(self, peer: PeerId, key_hash: bytes) -> bool:
        """Return whether a peer holds some version of an artifact."""
        book = self._books.get(peer)
        if book is None:
            return False
        bit = 1 << book.slot
        return any(self._holder_bits[entry] & bit for entry in self._by_key.get(key_hash, ()))

    def holders_of_this_or_later(self, record: Record) -> list[PeerId]:
        """Return the peers that hold this or a later version of the artifact.

        A different version with the same sequence does not count: it need not include this one's data.
        """
        holders = self._exact_holder_bits(record)
        for entry in self._by_key.get(record.key.hash, ()):
            sequence = int.from_bytes(entry[32:40], "big")  # as in `version_of`, without copying the root
            if sequence > record.sequence:
                holders |= self._holder_bits[entry]
        return self._peers_in(holders)

    def _peers_in(self, holders: int) -> list[PeerId]:
        """Return the peers in a bit set of holders."""
        return [self._peers[slot] for slot in bits_of(holders)]


def entries_of(joined: bytes) -> Iterable[bytes]:
    """Split the concatenated entries of a message."""
    if not joined:
        return ()
    if len(joined) <= ENTRY_BYTES:
        return (joined,)
    return (joined[start : start + ENTRY_BYTES] for start in range(0, len(joined), ENTRY_BYTES))


def parts_of(entries: Iterable[bytes]) -> Iterable[tuple[bytes, ...]]:
    """Split entries into the parts that fit in one message each."""
    return batched(entries, ENTRIES_PER_MESSAGE, strict=False)
