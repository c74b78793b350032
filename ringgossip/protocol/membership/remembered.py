"""Remembered members: a peer stores the addresses of members, and finds them again when its seeds are gone.

The list is persisted as flags, one per member, with the day on which the member was last seen alive. After a
start the seeds get a head start; then remembered members that are still unknown are dialled, a few at a time.
A node that is alone keeps trying. One that has company tries each member only a few times, which is enough to
merge two groups that formed separately after a restart.

Rented machines change hands, so a stranger may answer at a remembered address. The handshake refuses it, and
the refusal does not affect this node's health.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from ringgossip._base.backoff import Backoff
from ringgossip.identity import Address, PeerId
from ringgossip.identity.member import Member, MemberMetadata, MemberState
from ringgossip.protocol import flag_rows
from ringgossip.protocol.core import NEVER, Dial, Out
from ringgossip.protocol.links.connections import distance
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import DRAINED, JOINED

MAX_MEMBERS = 64
MAX_ADDRESSES = 3  # per member
FORGET_AFTER_DAYS = 7
HEAD_START = 1.0  # seconds in which only the seeds are dialled
# The same for a node with company. After a mass restart it learns the other members within this time, and
# further handshakes would only slow that down.
HEAD_START_IN_COMPANY = 15.0

_DAY = 86_400
_BATCH = 4  # members dialled per step
_STEP = 1.0  # min seconds between two steps; each stores the changes to the list, and dials
_RETRY = Backoff(10.0, 60.0)
_TRIES_IN_COMPANY = 3


@dataclass(slots=True)
class _Entry:
    addresses: tuple[Address, ...]
    ephemeral: bool
    day: int  # when it was last seen alive, in days since 1970-01-01, plus one: 0 deletes a flag
    tries: int = 0
    retry_at: float = -NEVER
    untried: list[Address] = field(default_factory=list)  # the rest of this try; the first is being dialled
    failed: bool = False  # a whole try has failed
    has_left: bool = False  # It said goodbye, or had drained, when we last heard of it.


def _worth_remembering(advertised: tuple[Address, ...], before: _Entry | None) -> tuple[Address, ...]:
    """A member that starts before its network advertises only loopback: keep its real addresses too."""
    if before is not None and all(map(_is_loopback, advertised)):
        advertised = (*(address for address in before.addresses if not _is_loopback(address)), *advertised)
    return advertised[:MAX_ADDRESSES]


def _is_loopback(address: Address) -> bool:
    return address.host.startswith("127.") or address.host == "::1"


class RememberedMembers:
    """The state machine that maintains the list, and dials the members on it."""

    def __init__(
        self,
        *,
        membership: Membership,
        is_revoked: Callable[[PeerId], bool],
        wall: Callable[[float], float],
        flags: flag_rows.FlagRows,
        now: float,
    ) -> None:
        """`wall` converts `now` to Unix seconds. `flags` are the persisted flags of earlier runs."""
        self._membership = membership
        self._is_revoked = is_revoked
        self._wall = wall
        self._stored = flag_rows.remembered_members(flags)
        self._entries: dict[PeerId, _Entry] = {}
        for row, day in self._stored.items():
            if parsed := row.parse():  # The next step deletes a damaged row.
                peer, addresses, ephemeral, has_left = parsed
                self._entries[peer] = _Entry(addresses, ephemeral, day, has_left=has_left)
        self._started_at = now
        self._due = now + HEAD_START if self._stored else NEVER
        self._stepped_at = -NEVER
        self._day = 0

    def members_changed(self, now: float) -> None:
        """Schedule an update of the list."""
        self._due = min(self._due, max(now, self._stepped_at + _STEP))

    def clock_read(self, now: float) -> None:
        """Schedule an update of the list if a new day has begun."""
        if self._entries and self._today(now) != self._day:
            self.members_changed(now)

    def dial_failed(self, address: Address) -> Out:
        """Handle a failed dial of an unknown peer: try the next address of the member remembered there."""
        for peer, entry in self._entries.items():
            if entry.untried[:1] == [address]:
                entry.untried = [] if peer in self._membership.alive() else entry.untried[1:]
                entry.failed |= not entry.untried
                if entry.untried:
                    return [Dial(entry.untried[0], None)]
        return []

    def is_empty(self) -> bool:
        """Return whether no other member is remembered."""
        return not self._entries

    def unseen(self, name_of: Callable[[PeerId], str], now: float) -> list[Member]:
        """Return the members of earlier runs that we have not heard of since the start, for `status`.

        Without them, a restarted peer whose members are all down would look like a complete cluster. Each is
        a suspect until it has had time to answer. Rented machines come and go, so in company we leave it to
        the other members to say which of those still count.
        """
        membership = self._membership
        is_alone = len(membership.alive()) <= 1
        is_overdue = now >= self._started_at + HEAD_START_IN_COMPANY
        members = []
        for peer, entry in self._entries.items():
            name = name_of(peer)
            if not name or membership.member(peer) is not None or (entry.ephemeral and not is_alone):
                continue
            state = MemberState.DEAD if is_overdue else MemberState.SUSPECT
            if entry.has_left:
                state = MemberState.LEFT
            facts = MemberMetadata(entry.addresses, abilities=frozenset([JOINED] * entry.ephemeral))
            members.append(Member(peer, name, state, boot=0, incarnation=0, facts=facts))
        return members

    def all_failed(self) -> bool:
        """Return whether every remembered member was dialled in vain."""
        return all(entry.failed for entry in self._entries.values())

    def is_guess(self, address_text: str) -> bool:
        """Return whether only this list suggests that a member is at this address."""
        alive = self._membership.alive()
        return any(
            str(address) == address_text and peer not in alive and not self._membership.is_seed(address)
            for peer, entry in self._entries.items()
            for address in entry.addresses
        )

    def wake(self, now: float) -> Out:
        """Store the changes to the list, and dial the members that are due."""
        if now < self._due:
            return []
        self._stepped_at, self._due = now, NEVER
        return self.store(now) + self._dial(now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due

    def store(self, now: float) -> Out:
        """Update the list from the live members; return the effects that persist the changes."""
        membership, today = self._membership, self._today(now)
        self._day = today
        alive = {peer: None for peer in membership.alive() if peer != membership.me}
        for peer in alive:
            member = membership.member(peer)
            assert member is not None
            facts = member.facts
            ephemeral = facts.ephemeral or JOINED in facts.abilities
            addresses = _worth_remembering(facts.addresses, self._entries.get(peer))
            # SWIM retries a member that is lost during this run, so this list need not.
            self._entries[peer] = _Entry(addresses, ephemeral, today, _TRIES_IN_COMPANY)
        for peer, entry in self._entries.items():
            if (member := membership.member(peer)) is not None:
                entry.has_left = member.state is MemberState.LEFT or (
                    not member.is_live and DRAINED in member.facts.abilities
                )

        def is_gone(entry: _Entry) -> bool:
            # Only a node with company can tell: one that was switched off for a month needs its old list.
            return bool(alive) and entry.tries >= _TRIES_IN_COMPANY and today - entry.day > FORGET_AFTER_DAYS

        def rank(peer: PeerId) -> tuple[object, ...]:
            entry = self._entries[peer]
            return peer not in alive, entry.ephemeral, -entry.day, distance(membership.me, peer)

        kept = [
            peer
            for peer, entry in self._entries.items()
            if entry.addresses and not is_gone(entry) and not self._is_revoked(peer)
        ]
        self._entries = {peer: self._entries[peer] for peer in sorted(kept, key=rank)[:MAX_MEMBERS]}
        before = self._stored
        after = self._stored = {
            flag_rows.MemberRow.of(peer, entry.addresses, entry.ephemeral, entry.has_left): entry.day
            for peer, entry in self._entries.items()
        }
        # Add before deleting, so that a crash in between loses no member.
        added = [flag_rows.store_member(row, day) for row, day in after.items() if before.get(row) != day]
        return [*added, *(flag_rows.store_member(row, 0) for row in before if row not in after)]

    def _dial(self, now: float) -> Out:
        membership = self._membership
        alive = set(membership.alive())
        alone = len(alive) <= 1
        absent = [
            entry
            for peer, entry in self._entries.items()
            if peer not in alive and (alone or entry.tries < _TRIES_IN_COMPANY)
        ]
        if not absent:
            return []
        # An address that a live member advertises, perhaps this node, is no longer the absent member's.
        living = [member for member in membership.members() if member.peer in alive]
        taken = {address for member in living for address in member.facts.addresses}
        dial_from = self._started_at + (HEAD_START if alone else HEAD_START_IN_COMPANY)
        due = [entry for entry in absent if max(entry.retry_at, dial_from) <= now]
        first: dict[Address, None] = {}
        for entry in sorted(due, key=lambda entry: entry.tries)[:_BATCH]:
            entry.tries += 1
            entry.retry_at = now + _RETRY.delay(entry.tries)
            entry.untried = [
                address
                for address in entry.addresses
                if address not in taken and not membership.is_seed(address)
            ]
            entry.failed |= not entry.untried
            first |= dict.fromkeys(entry.untried[:1])
        self._due = max(now + _STEP, dial_from, min(entry.retry_at for entry in absent))
        return [Dial(address, None) for address in first]

    def _today(self, now: float) -> int:
        return max(0, int(self._wall(now))) // _DAY + 1
