"""The replica map: which peers have confirmed a verified copy of which version.

Node A publishes a model, which makes A its *origin*, or author. Node B downloads it. A needs to know that to
count the copies, and other nodes to find a source. So B announces on its links every version that it gains or
drops. A message names a version by its 72-byte *entry*: key hash, sequence and content hash (root).

To detect a missed announcement, B also sends a *digest* of all its holdings: the number of entries and the
XOR of their hashes. A receiver compares it with its own account of B's announcements (B's *book*), and
requests B's full list only if they differ. The digest goes with each batch of announcements. It is also sent
alone when a link opens and after 30 seconds of silence, then with backoff.

A list of 500,000 entries has 36 MB. Queued at once, it would hold up all other messages on a slow link. So
its receiver requests it page by page. Peers before 0.10.0 send and get it whole.

An announcement comes from the holder itself, on an authenticated link, about a copy that is verified, fsynced
and renamed into place. Receipts, which tell the user who has a copy, count only such copies (promise S6). An
author enters the map merely by sending its record, but receipts do not count the author.

The holders of a version are a bit set in one integer, so tracking fifty peers and 20,000 artifacts costs one
small object per version.
"""

from collections.abc import Callable, Container, Iterable, Set
from dataclasses import dataclass, field
from functools import lru_cache

from ringgossip._base.backoff import Backoff
from ringgossip._base.bit_set import bits_of
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import Record
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.catalog.rollback import source_of
from ringgossip.protocol.core import LINK, NEVER, Draw, LimitHit, LinkId, Out, Send
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.wire.messages import Holding, HoldingsDigest, HoldingsList, HoldingsWanted, Message

ENTRY = 72
PART = 1000  # entries in one message: 72 kB
_PAGE = 2 * PART
_INDEXED_SHARE = 16  # see `_Book.entries`
_MAX_PEERS = 8192
_MAX_VERSIONS = 2_000_000
MAX_PER_PEER = 500_000  # per peer, so that one that invents holdings cannot fill the map
_MAX_BACKOFF = 8  # maximum multiple of the digest interval while nothing changes
LIST_PAUSE = 5.0  # minimum seconds between two full lists for the same peer
GATHER = 1.0  # seconds for which non-urgent updates are batched
_TOGETHER = 3.0  # digests due within this many seconds are sent in one wakeup


def entry_of(record: Record) -> bytes:
    """Return the 72 bytes that name a version: key hash, sequence, root."""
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
    return int.from_bytes(hash_bytes(entry)[:16], "big")


@dataclass(slots=True)
class _Book:
    """The digest of what one peer has announced. `slot` is that peer's bit in each set of holders."""

    slot: int
    count: int = 0  # entries that the peer announced, including `left_out`
    xor: int = 0
    left_out: int = 0  # entries over the limit; counted so that digests match and lists are not resent
    asked_at: float = -NEVER
    listed_at: float = -NEVER  # when we last sent this peer our full list
    asked: bool = False  # we requested a list, and its first part has not arrived
    was_complete: bool = False  # It has matched the peer's digest or full list at least once.
    # While a full list is arriving: the peer's earlier entries that no part has named yet. Otherwise None.
    unconfirmed: dict[bytes, None] | None = None
    # Its entries, or None if it holds over one in `_INDEXED_SHARE` of many versions. A scan of all versions
    # then finds them at a similar cost, and fifteen trainers need no table of 200,000 entries each.
    entries: dict[bytes, None] | None = field(default_factory=dict)
    to_list: list[bytes] = field(default_factory=list)  # the rest of the list that we are sending it


class ReplicaMap:
    """The state machine that tracks each peer's holdings and announces ours."""

    def __init__(
        self,
        inventory: Inventory,
        rng: Draw,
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
        self._versions: dict[bytes, int] = {}  # version entry -> bit set of the peers that hold it
        self._by_key: dict[bytes, list[bytes]] = {}  # key hash -> that artifact's entries in `_versions`
        self._linked: dict[PeerId, float] = {}  # peer -> when to send the next digest
        self._due: float | None = NEVER  # earliest time that a digest is due; None if not computed
        self._own: dict[bytes, None] = {}  # the versions that this peer holds, as `entry_of` encodes them
        self._own_xor = 0
        self._news: dict[bytes, list[PeerId]] = {}  # the next batch: changed entry -> peers already notified
        self._news_at = NEVER  # when to send that batch
        self._deferred: dict[PeerId, dict[bytes, None]] = {}  # changed entries that go with the next digest
        self._dropped: list[bytes] = []  # entries that lost a holder since `take_dropped`
        # The time between digests, which grows while our holdings are unchanged.
        self._backoff = Backoff(2 * self._interval, _MAX_BACKOFF * self._interval)

    # --- what we hold -------------------------------------------------------------------

    def restore(self) -> None:
        """Load our own holdings from the inventory at startup."""
        for record in self._inventory.versions():
            self._note_own(entry_of(record))

    def has(self, entry: bytes) -> bool:
        """Return whether we announce this entry as held."""
        return entry in self._own

    def _note_own(self, entry: bytes) -> bool:
        """Add an entry to our own holdings and their digest; return whether it is new."""
        if entry in self._own:
            return False
        self._own[entry] = None
        self._own_xor ^= fingerprint(entry)
        return True

    def held(
        self,
        record: Record,
        concerned: Iterable[PeerId],
        now: float,
        audience: Container[PeerId] | None = None,
    ) -> Out:
        """Announce a copy just added to the inventory.

        The `concerned` peers, such as the origin, are notified immediately. The peers in `audience` are
        notified within `GATHER` seconds; None means all peers. The rest get only the net change, with their
        next digest.

        The caller limits the audience when our copy of a growing file merely moves from version 40 to 41,
        which changes nothing for most peers (`protocol/routine/`). It never does when we gain our first copy
        of an artifact or drop our last.
        """
        entry = entry_of(record)
        if not self._note_own(entry):
            return []
        return self._announce(entry, concerned, audience, now)

    def dropped(
        self,
        record: Record,
        concerned: Iterable[PeerId],
        now: float,
        audience: Container[PeerId] | None = None,
    ) -> Out:
        """Like `held`, for a copy just removed from the inventory."""
        entry = entry_of(record)
        # An origin may have signed two records that differ in metadata only: one entry stands for both.
        twins = [held for held in self._inventory.with_content(record.root) if entry_of(held) == entry]
        if twins or entry not in self._own:
            return []
        del self._own[entry]
        self._own_xor ^= fingerprint(entry)
        return self._announce(entry, concerned, audience, now)

    def _announce(
        self, entry: bytes, concerned: Iterable[PeerId], audience: Container[PeerId] | None, now: float
    ) -> Out:
        """Send a change of our holdings to the linked `concerned` peers now, and queue it for the others.

        See `held` for `audience`. The peers outside it wait for up to two digest intervals.
        """
        self._backoff.reset()
        notified = [peer for peer in concerned if peer in self._linked]
        out: Out = []
        for peer in notified:
            out += self.send_deferred(peer)
            out.append(Send(peer, self._update_message([entry], last=False), LINK))
        if audience is not None and entry not in self._news:
            for peer in self._linked:
                if peer not in notified:
                    self._defer(peer, entry, now + (GATHER if peer in audience else 2 * self._interval))
        elif self._linked:
            self._news[entry] = notified
            self._news_at = min(self._news_at, now + GATHER)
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
            self._due = None

    def send_deferred(self, peer: PeerId) -> Out:
        """Send a peer the announcements that were deferred for it."""
        parts = parts_of(list(self._deferred.pop(peer, ())))
        return [Send(peer, self._update_message(part, last=False), LINK) for part in parts]

    def catch_up(self, peer: PeerId) -> Out:
        """Send a linked peer all changes of which it has not heard yet."""
        unheard = [entry for entry, notified in self._news.items() if peer not in notified]
        for entry in unheard:
            self._news[entry].append(peer)
        news = [Send(peer, self._update_message(part, last=False), LINK) for part in parts_of(unheard)]
        return [*self.send_deferred(peer), *news]

    def send_all_deferred(self) -> Out:
        """Send all deferred announcements: a member has gone, and peers are about to recount copies."""
        return [send for peer in list(self._deferred) for send in self.send_deferred(peer)]

    def send_updates(self, now: float) -> Out:
        """Send the batched changes to every linked peer that has not been notified of all of them."""
        news, self._news, self._news_at = self._news, {}, NEVER
        if not news:
            return []
        parts = parts_of(list(news))
        updates = [self._update_message(part, last=part is parts[-1]) for part in parts]
        due = now + self._interval * (0.75 + 0.5 * self._rng.random())
        out: Out = []
        for peer in self._linked:
            if all(peer in notified for notified in news.values()):
                continue
            out += self.send_deferred(peer)
            out += [Send(peer, update, LINK) for update in updates]
            self._linked[peer] = due
        self._due = None
        return out

    def _update_message(self, entries: list[bytes], last: bool) -> Holding:
        """Return a message that says which of these entries we hold now; with `last`, it has our digest."""
        here = b"".join(entry for entry in entries if entry in self._own)
        gone = b"".join(entry for entry in entries if entry not in self._own)
        if not last:  # the digest only matches once all parts are applied
            return Holding(here, gone)
        return Holding(here, gone, len(self._own), self._own_xor.to_bytes(16, "big"))

    # --- links -----------------------------------------------------------------------------

    def link_opened(self, peer: PeerId, now: float) -> Out:
        """Send our digest to a newly linked peer."""
        out = self.send_updates(now)
        self._linked[peer] = now + self._interval * (0.75 + 0.5 * self._rng.random())
        self._due = None
        return [*out, self._digest_for(peer)]

    def link_broken(self, peer: PeerId) -> None:
        """Stop announcing to a peer. Its holdings stay in the map."""
        self._linked.pop(peer, None)
        self._deferred.pop(peer, None)
        self._due = None
        book = self._books.get(peer)
        if book is not None:
            book.asked, book.unconfirmed, book.to_list = False, None, []
            book.asked_at = book.listed_at = -NEVER

    def _digest_for(self, peer: PeerId) -> Send:
        return Send(peer, HoldingsDigest(len(self._own), self._own_xor.to_bytes(16, "big")), LINK)

    def wake(self, now: float) -> Out:
        """Send the updates and digests that are due."""
        out = self.send_updates(now) if now >= self._news_at else []
        if now < self._next_digest_at():
            return out
        out += self.send_updates(now)
        self._backoff.failed()  # No error: this lengthens the pause between digests until `_announce` runs.
        for peer, due in self._linked.items():
            if now + _TOGETHER >= due:
                self._linked[peer] = now + self._backoff.delay(self._backoff.failures, self._rng)
                out += [*self.send_deferred(peer), self._digest_for(peer)]
        self._due = None
        return out

    def _next_digest_at(self) -> float:
        if self._due is None:
            self._due = min(self._linked.values(), default=NEVER)
        return self._due

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        due = self._next_digest_at() if self._due is None else self._due
        return due if due < self._news_at else self._news_at

    # --- messages --------------------------------------------------------------------------

    def receive(
        self, message: Message, sender: PeerId, source: Address | LinkId, now: float
    ) -> tuple[Out, list[bytes]]:
        """Handle a holdings message; return the effects and the entries that are new for this sender."""
        match message:
            case Holding():
                added = self.note(message, sender)
                has_digest = bool(message.xor)
                out = self._compare(message, sender, now) if has_digest else []
                return out + self._overfull(sender), added
            case HoldingsDigest():
                # Check the limit here too: an author's records may have filled its book before we had a link.
                return self._compare(message, sender, now) + self._overfull(sender), []
            case HoldingsWanted(more=True):
                return self._list_next(sender, _PAGE, is_first=False), []
            case HoldingsWanted():
                book = self._book(sender)
                if now < book.listed_at + 0.8 * LIST_PAUSE:
                    return [], []  # rate limit: a full list is expensive
                book.listed_at = now
                self._deferred.pop(sender, None)
                book.to_list = list(self._own)
                count = _PAGE if message.paged else len(self._own)
                return self.send_updates(now) + self._list_next(sender, count, is_first=True), []
            case HoldingsList():
                new = self._apply_list(self._book(sender), message)
                if new is None:
                    return [], []
                out = [Send(sender, HoldingsWanted(paged=True, more=True), LINK)] if message.pauses else []
                return out + self._overfull(sender), new
        return [], []

    def _apply_list(self, book: _Book, part: HoldingsList) -> list[bytes] | None:
        """Apply one part of a full list; return its new entries, or None if we did not request it.

        The holder's earlier entries stay until the last part shows that the list lacks them. A list of
        200,000 entries takes seconds, and if we began with an empty book, copies would seem lost meanwhile.
        """
        if part.first and book.asked:
            # A book that overflowed must start empty after all. Its digest includes entries that we did not
            # store, so we could not take them out one by one.
            known = self._empty(book) if book.left_out else self._entries_in(book)
            book.asked, book.unconfirmed = False, dict.fromkeys(known)
        if book.unconfirmed is None:
            return None
        added = []
        for entry in entries_of(part.entries):
            if self._add(book, entry) and entry not in book.unconfirmed:
                added.append(entry)
            book.unconfirmed.pop(entry, None)
        if part.last:
            for entry in book.unconfirmed:
                if self._versions.get(entry, 0) >> book.slot & 1:
                    self._drop(book, entry)
            book.unconfirmed = None
            book.was_complete = True
        return added

    def _overfull(self, peer: PeerId) -> Out:
        """Return a `LimitHit` if a peer has announced more copies than the per-peer limit."""
        book = self._book(peer)
        is_full = book.left_out and book.count - book.left_out >= MAX_PER_PEER
        return [LimitHit(peer, "copies that it says it holds")] if is_full else []

    def _compare(self, message: Holding | HoldingsDigest, sender: PeerId, now: float) -> Out:
        """Request the sender's full list if its digest differs from our book, at most every `LIST_PAUSE`."""
        book = self._book(sender)
        agrees = book.count == message.count and book.xor == int.from_bytes(message.xor, "big")
        book.was_complete |= agrees
        is_arriving = book.unconfirmed is not None
        if agrees or is_arriving or now < book.asked_at + LIST_PAUSE:
            return []
        book.asked, book.asked_at = True, now
        return [Send(sender, HoldingsWanted(paged=True), LINK)]

    def note(self, message: Holding, holder: PeerId) -> list[bytes]:
        """Apply a holder's announcement; return the entries that are new for that holder."""
        book = self._book(holder)
        added = [entry for entry in entries_of(message.added) if self._add(book, entry)]
        if book.unconfirmed:  # The list that is arriving may have been made before these.
            for entry in entries_of(message.added):
                book.unconfirmed.pop(entry, None)
        for entry in entries_of(message.dropped):
            self._drop(book, entry)
        return added

    def _list_next(self, peer: PeerId, count: int, *, is_first: bool) -> Out:
        """Send the next `count` entries of our list, without those that we have dropped since it began."""
        rest = self._book(peer).to_list
        if not (rest or is_first):
            return []
        parts = parts_of([entry for entry in rest[:count] if entry in self._own]) or [[]]
        del rest[:count]
        out: Out = []
        for part in parts:
            ends_page = part is parts[-1]
            first, last = is_first and part is parts[0], ends_page and not rest
            out.append(Send(peer, HoldingsList(first, last, b"".join(part), ends_page and not last), LINK))
        return out

    # --- per-peer holdings ------------------------------------------------------------------------

    def _book(self, peer: PeerId) -> _Book:
        """Return a peer's book, creating it if needed. At the limit, evict the oldest unlinked peer's."""
        book = self._books.get(peer)
        if book is None:
            if len(self._books) >= _MAX_PEERS:
                oldest = next(other for other in self._books if other not in self._linked)
                evicted = self._books.pop(oldest)
                self._empty(evicted)
                self._free_slots.append(evicted.slot)
            if self._free_slots:
                book = _Book(self._free_slots.pop())
                self._peers[book.slot] = peer
            else:
                book = _Book(len(self._peers))
                self._peers.append(peer)
            self._books[peer] = book
        return book

    def _add(self, book: _Book, entry: bytes) -> bool:
        """Record that a peer holds a version; return False if that was known, or if the map has no room."""
        bit = 1 << book.slot
        holders = self._versions.get(entry)
        if holders is None:
            if len(self._versions) >= _MAX_VERSIONS or book.count - book.left_out >= MAX_PER_PEER:
                book.left_out += 1
                book.count += 1
                book.xor ^= fingerprint(entry)
                return False
            self._by_key.setdefault(key_hash_of(entry), []).append(entry)
            holders = 0
        if holders & bit:
            return False
        self._versions[entry] = holders | bit
        book.count += 1
        book.xor ^= fingerprint(entry)
        if book.entries is not None:
            book.entries[entry] = None
            if self._is_large(book):
                book.entries = None
        return True

    def _is_large(self, book: _Book) -> bool:
        return book.count > PART and book.count * _INDEXED_SHARE > len(self._versions)

    def _drop(self, book: _Book, entry: bytes) -> None:
        """Record that a peer no longer holds a version, and queue the entry for `take_dropped`.

        An unknown entry is taken to be one of those that were left out for lack of room, if there are any.
        """
        bit = 1 << book.slot
        holders = self._versions.get(entry, 0)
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
        if holders != bit:
            self._versions[entry] = holders & ~bit
            return
        del self._versions[entry]
        entries = self._by_key[key_hash_of(entry)]
        entries.remove(entry)
        if not entries:
            del self._by_key[key_hash_of(entry)]

    def _entries_in(self, book: _Book) -> list[bytes]:
        if book.entries is not None:
            return list(book.entries)
        bit = 1 << book.slot
        entries = [entry for entry, holders in self._versions.items() if holders & bit]
        if not self._is_large(book):
            book.entries = dict.fromkeys(entries)
        return entries

    def held_by(self, peer: PeerId) -> list[bytes]:
        """Return all entries of a peer."""
        return self._entries_in(self._books[peer]) if peer in self._books else []

    def forget(self, peer: PeerId, entries: Iterable[bytes]) -> bool:
        """Remove these entries of a peer that is gone; return whether that has left nothing of it.

        Its copies have long ceased to count, so `take_dropped` does not report them.
        """
        if (book := self._books.get(peer)) is None:
            return True
        book.was_complete, unreported = False, len(self._dropped)
        for entry in entries:
            self._drop(book, entry)
        del self._dropped[unreported:]
        if book.count > book.left_out:
            return False
        self._free_slots.append(self._books.pop(peer).slot)
        return True

    def _empty(self, book: _Book) -> list[bytes]:
        """Drop all of a peer's entries, and return them."""
        entries = self._entries_in(book)
        for entry in entries:
            self._drop(book, entry)
        book.count = book.xor = book.left_out = 0
        return entries

    def take_dropped(self) -> list[bytes]:
        """Return the entries that have lost a holder since the last call."""
        dropped, self._dropped = self._dropped, []
        return dropped

    def booked(self, peer: PeerId, selects: Callable[[bytes], bool]) -> list[bytes]:
        """Return a peer's entries for the artifacts whose key hashes `selects` accepts."""
        return [entry for entry in self.held_by(peer) if selects(key_hash_of(entry))]

    def counted(self, keys: Set[bytes]) -> list[PeerId]:
        """Return the peers that hold any version of the artifacts with these key hashes."""
        holders = 0
        for key in self._by_key.keys() & keys:  # iterates over the smaller of the two
            for entry in self._by_key[key]:
                holders |= self._versions[entry]
        return self._peers_in(holders)

    # --- queries ----------------------------------------------------------------------------------

    def holders(self, record: Record) -> list[PeerId]:
        """Return the peers that hold exactly this version."""
        return self._peers_in(self._holders_of(record))

    def _holders_of(self, record: Record) -> int:
        """Return the holders of exactly this version, as a bit set.

        We may get the record of version 41 of a database while its author still defers the announcement of
        its copy (see `held`). The author then counts as a holder of 41 if it has announced any version.
        """
        holders = self._versions.get(entry_of(record), 0)
        if self._is_ahead(record) and record.signer in self._books:
            author = 1 << self._books[record.signer].slot
            for entry in self._by_key.get(record.key.hash, ()):
                holders |= self._versions[entry] & author
        return holders

    def versions_of(self, key_hash: bytes) -> dict[bytes, list[PeerId]]:
        """Return the entries of all versions of an artifact that peers hold, each with those peers."""
        return {entry: self._peers_in(self._versions[entry]) for entry in self._by_key.get(key_hash, ())}

    def latest_held(self, key_hash: bytes) -> dict[PeerId, int]:
        """Return the peers that hold any version of an artifact, each with its highest sequence."""
        # Entries sort by sequence, so a peer's later version overwrites its earlier ones in the result.
        entries = sorted(self._by_key.get(key_hash, ()))
        return {
            peer: version_of(entry)[0] for entry in entries for peer in self._peers_in(self._versions[entry])
        }

    def has_kept_versions(self, key_hash: bytes) -> bool:
        """Return whether any peer holds more than one version of an artifact."""
        copies = sum(map(len, self.versions_of(key_hash).values()))
        return copies > len(self.latest_held(key_hash))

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
                holders |= self._versions[entry]
        return self._peers_in(holders) if holders else []

    def has_copy(self, peer: PeerId, record: Record) -> bool:
        """Return whether a peer holds exactly this version."""
        book = self._books.get(peer)
        return book is not None and bool(self._holders_of(record) & 1 << book.slot)

    def has_any_version(self, peer: PeerId, key_hash: bytes) -> bool:
        """Return whether a peer holds some version of an artifact."""
        book = self._books.get(peer)
        entries = self._by_key.get(key_hash, ())
        return book is not None and any(self._versions[entry] >> book.slot & 1 for entry in entries)

    def confirmed(self, record: Record) -> list[PeerId]:
        """Return the peers that hold this or a later version of the artifact.

        A different version with the same sequence does not count: it need not include this one's data.
        """
        holders = self._holders_of(record)
        for entry in self._by_key.get(record.key.hash, ()):
            if int.from_bytes(entry[32:40], "big") > record.sequence:
                holders |= self._versions[entry]
        return self._peers_in(holders)

    def _peers_in(self, holders: int) -> list[PeerId]:
        """Return the peers in a bit set of holders."""
        return [self._peers[slot] for slot in bits_of(holders)]


def entries_of(joined: bytes) -> Iterable[bytes]:
    """Split the concatenated entries of a message."""
    if len(joined) <= ENTRY:
        return (joined,) if joined else ()
    return (joined[start : start + ENTRY] for start in range(0, len(joined), ENTRY))


def parts_of(entries: list[bytes]) -> list[list[bytes]]:
    """Split a list of entries into the parts that fit in one message each."""
    return [entries[start : start + PART] for start in range(0, len(entries), PART)]
