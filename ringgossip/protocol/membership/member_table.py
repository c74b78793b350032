"""The member table: each member's state, the ordering of updates, and the probe order.

Updates about a member are ordered by (boot, incarnation, state), with alive < suspect < dead < left. The
order is total, so peers that receive the same updates converge regardless of order and duplicates, and an
overridden state never returns. Only the member itself raises its incarnation, which is how it refutes.

This differs from SWIM in one rule. In SWIM, "dead" overrides every "alive", so a member wrongly declared dead
must rejoin under another name. Here it refutes "dead" like a suspicion, which heals partitions.

Updates are O(1), except for deaths. A member costs about 100 bytes per table, because node metadata
and `MemberEntry` objects are shared between tables.

Source: SWIM (Das et al. 2002), section 4.2.
"""

from collections.abc import Sequence
from functools import lru_cache, reduce
from struct import Struct
from typing import Final

from ringgossip.identity.member import Member, MemberState
from ringgossip.protocol.core import RandomSource
from ringgossip.protocol.membership.node_metadata import NodeMetadata

# --- the table --------------------------------------------------------------------------------

ALIVE: Final = 0
SUSPECT: Final = 1
DEAD: Final = 2
LEFT: Final = 3
STATE_NAMES: Final = tuple(MemberState)

MAX_INCARNATION: Final = 2**32 - 1

# Layout: key, boot, incarnation, state, then 4 bytes for the accuser or the metadata version.
UPDATE_BYTES: Final = 25
NOBODY: Final = bytes(4)
_HEAD = Struct(">8sQIB")
_UPDATE = Struct(">8sQIB4s")

Update = tuple[bytes, int, int, int, bytes]


class MemberEntry:
    """A member's metadata, incarnation and state. Treated as immutable, so that tables can share it."""

    __slots__ = ("incarnation", "member", "meta", "state")

    def __init__(self, meta: NodeMetadata, incarnation: int, state: int) -> None:
        self.meta = meta
        self.incarnation = incarnation
        self.state = state
        self.member: Member | None = None  # cached `Member` view for other state machines

    def as_member(self, state: int) -> Member:
        """Return a `Member` view with the given state."""
        meta = self.meta
        return Member(meta.peer, meta.name, STATE_NAMES[state], meta.boot, self.incarnation, meta.facts)

    def pack(self, accuser: bytes = NOBODY) -> bytes:
        """Serialize as a gossip update."""
        meta = self.meta
        return _HEAD.pack(meta.key, meta.boot, self.incarnation, self.state) + accuser

    def list_entry(self) -> bytes:
        """Serialize as a member-list entry for push-pull sync."""
        return self.pack(self.meta.version.to_bytes(4, "big"))

    def has_begun(self, boot: int) -> bool:
        """Return whether the member is alive in this boot and has never had to refute."""
        return self.state == ALIVE and self.incarnation == 0 and self.meta.boot == boot

    def is_overridden_by(self, boot: int, incarnation: int, state: int) -> bool:
        """Return whether an update takes precedence over this state."""
        return (boot, incarnation, state) > (self.meta.boot, self.incarnation, self.state)


@lru_cache(maxsize=4096)
def entry_of(meta: NodeMetadata, incarnation: int, state: int) -> MemberEntry:
    """Return a cached, shared `MemberEntry` with these values."""
    return MemberEntry(meta, incarnation, state)


def read_updates(packed: bytes) -> list[Update]:
    """Parse concatenated updates, skipping those with an unknown state."""
    return [update for update in _UPDATE.iter_unpack(packed) if update[3] <= LEFT]


def draw_below(rng: RandomSource, bound: int) -> int:
    """Return a random integer in [0, bound)."""
    return int(rng.random() * bound)


@lru_cache(maxsize=2)
def _shared_table(metas: tuple[NodeMetadata, ...]) -> tuple[dict[bytes, MemberEntry], dict[str, bytes], int]:
    """Return the table, names and digest with all `metas` alive; cached for a simulated cluster."""
    table = {meta.key: entry_of(meta, 0, ALIVE) for meta in metas}
    names = {meta.name: meta.key for meta in metas}
    return table, names, reduce(lambda digest, meta: digest ^ meta.fingerprint, metas, 0)


class MemberTable:
    """All known members, including this node, and dead members until their tombstones expire."""

    def __init__(self, me: NodeMetadata, most: int) -> None:
        self.me = me.key
        self.most = most
        self.by_key: dict[bytes, MemberEntry] = {me.key: entry_of(me, 0, ALIVE)}
        self.names: dict[str, bytes] = {me.name: me.key}  # mutate only through `_writable_names`
        self._lent = False  # `names` is shared with other tables (copy on write)
        self.fallen: dict[bytes, float] = {}  # dead or left member -> since when; oldest first
        self.digest = me.fingerprint  # XOR of the fingerprints of all alive and suspect members
        self.live = 1  # number of alive and suspect members
        self.muted: dict[bytes, None] = {}  # ignored members: certificate invalid, or release too old
        # Probe targets: live, unmuted members other than us. Those before `_next` were probed in this round.
        self._ring: list[bytes] = []
        self._next = 0

    def put(self, entry: MemberEntry, now: float) -> None:
        """Add a member or replace its state. The caller has checked that `entry` is newer."""
        meta = entry.meta
        key = meta.key
        old = self.by_key.get(key)
        was = old is not None and old.state < DEAD
        is_ = entry.state < DEAD
        self.by_key[key] = entry
        if old is None or old.meta.name != meta.name:
            self._writable_names().setdefault(meta.name, key)
        if was and old is not None:
            self.digest ^= old.meta.fingerprint
        if is_:
            self.digest ^= meta.fingerprint
        if is_ and not was:
            self.live += 1
            self.fallen.pop(key, None)
            self._insert(key)
        elif was and not is_:
            self.live -= 1
            self.fallen[key] = now
            self._remove(key)
        elif old is None:
            self.fallen[key] = now

    def forget(self, key: bytes) -> None:
        """Remove the tombstone of a dead or left member."""
        entry = self.by_key.pop(key)
        del self.fallen[key]
        self.muted.pop(key, None)
        if self.names.get(entry.meta.name) == key:
            del self._writable_names()[entry.meta.name]

    def fill(self, metas: tuple[NodeMetadata, ...]) -> None:
        """Bulk-load enrolled members into a new table. Much faster than calling `put` for each."""
        table, names, self.digest = _shared_table(metas)
        mine = self.by_key[self.me]
        self.by_key.update(table)
        self.by_key[self.me] = mine
        if self.names.items() <= names.items():
            self.names, self._lent = names, True
        else:
            self._writable_names().update(names)
        self.digest ^= 0 if self.me in table else mine.meta.fingerprint
        self._ring = list(self.by_key)
        for key in (self.me, *self.muted):
            if key in self.by_key:
                self._ring.remove(key)
        self.live = len(self.by_key)

    def name(self, name: str, key: bytes) -> None:
        """Assign a name to this member, replacing any previous owner."""
        self._writable_names()[name] = key

    def _writable_names(self) -> dict[str, bytes]:
        if self._lent:
            self.names, self._lent = dict(self.names), False
        return self.names

    def has_room(self, joined: bool) -> bool:
        """Return whether one more member fits, evicting the oldest tombstone if necessary.

        Token nodes (`joined`) may fill only half of the table, so that they cannot crowd out enrolled nodes.
        """
        if joined and sum(entry.meta.joined for entry in self.by_key.values()) >= self.most // 2:
            gone = next((key for key in self.fallen if self.by_key[key].meta.joined), None)
            if gone is None:
                return False
            self.forget(gone)
        if len(self.by_key) >= self.most and self.fallen:
            self.forget(next(iter(self.fallen)))
        return len(self.by_key) < self.most

    def mute(self, key: bytes) -> None:
        """Stop treating a member, known or not, as live. The list and its digest do not change."""
        entry = self.by_key.get(key)
        if entry is not None and entry.state < DEAD:
            self._remove(key)
        self.muted[key] = None

    def unmute(self, key: bytes) -> None:
        """Unmute the member."""
        del self.muted[key]
        entry = self.by_key.get(key)
        if entry is not None and entry.state < DEAD:
            self._insert(key)

    # --- probe order ------------------------------------------------------------------------------

    def _insert(self, key: bytes) -> None:
        """Add a member to those not yet probed in this round."""
        if key != self.me and key not in self.muted:
            self._ring.append(key)

    def _remove(self, key: bytes) -> None:
        if key != self.me and key not in self.muted:
            index = self._ring.index(key)
            del self._ring[index]
            if index < self._next:
                self._next -= 1

    def next_target(self, rng: RandomSource) -> bytes | None:
        """Return the next member to probe: each member once per round, in a new order every round.

        Each call does one step of a shuffle, so all remaining members, including new ones, are equally
        likely. Source: Fisher and Yates; Durstenfeld 1964.
        """
        ring = self._ring
        if not ring:
            return None
        index = self._next
        if index >= len(ring):
            index = 0
        other = index + int(rng.random() * (len(ring) - index))
        key = ring[other]
        ring[other], ring[index] = ring[index], key
        self._next = index + 1
        return key

    def sample(self, rng: RandomSource, count: int, but: bytes | None = None) -> list[bytes]:
        """Return up to `count` distinct random live members, excluding this node and `but`."""
        ring = self._ring
        if len(ring) <= count + 1:
            found = [key for key in ring if key != but]
            while len(found) > count:
                del found[draw_below(rng, len(found))]
            return found
        found = []
        while len(found) < count:
            key = ring[draw_below(rng, len(ring))]
            if key != but and key not in found:
                found.append(key)
        return found

    def is_target(self, key: bytes) -> bool:
        """Return whether this is another live, unmuted member."""
        entry = self.by_key.get(key)
        return entry is not None and entry.state < DEAD and key != self.me and key not in self.muted

    def others(self) -> Sequence[bytes]:
        """Return the other live, unmuted members. The caller must not keep or modify the result."""
        return self._ring

    def list_entries(self, low: bytes, high: bytes) -> dict[bytes, MemberEntry]:
        """Return the members with keys in [low, high], sorted by key.

        Scans the whole table, so use it only for push-pull sync.
        """
        table = self.by_key
        return {key: table[key] for key in sorted(table) if low <= key <= high}
