"""Who hears of a routine version at once: the nodes that want it, and the hub of its kind.

The *hub* collects the routine records of all authors, so that any other node gets them with one request. It
is not elected: each node ranks the members by their metadata, which puts a lasting trainer first. Any node
answers such requests, so nodes that disagree about the hub only learn later.
"""

from typing import NamedTuple

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.policy.census import Census, first_match, wanted_kinds
from ringgossip.protocol.policy.receiving_rules import Candidate
from ringgossip.protocol.policy.rules import Rules


class _Roster(NamedTuple):
    """What the members' metadata says about one kind. It is valid as long as its census is."""

    census: Census
    hubs: list[PeerId]  # the best first
    takers: list[PeerId]  # They want the whole kind.
    selective: list[Candidate]  # They want what their filters match.
    leaving: list[PeerId]


class Audience:
    """Answers questions about the recipients of routine versions. It has no timers and no effects."""

    def __init__(self, membership: Membership, rules: Rules) -> None:
        self._me = membership.me
        self._membership = membership
        self._rules = rules
        self._rosters: dict[str, _Roster] = {}

    def hub(self, kind: str) -> PeerId:
        """Return the living member that collects the routine records of a kind; it may be this node."""
        alive = self._membership.alive()
        return next((peer for peer in self._roster(kind).hubs if peer in alive), self._me)

    def wanters(self, record: Record) -> list[PeerId]:
        """Return the living members whose role, `want:` or `deliver:` selects a version."""
        roster = self._roster(record.kind)
        matching = [member.peer for member in roster.selective if first_match(member.filters, record)]
        alive = set(self._membership.alive())
        return [peer for peer in (*roster.takers, *matching) if peer in alive]

    def recipients(self, record: Record) -> list[PeerId]:
        """Return the members, besides its author, that hear of a routine version at once."""
        peers = dict.fromkeys((*self.wanters(record), self.hub(record.kind)))
        return [peer for peer in peers if peer != record.signer]

    def includes_us(self, record: Record) -> bool:
        """Return whether this node hears of the artifact's routine versions at once."""
        return self._me in (record.signer, self.hub(record.kind)) or self._me in self.wanters(record)

    def leaving(self, kind: str) -> list[PeerId]:
        """Return the members that are draining, and so need to know at once who holds what."""
        return self._roster(kind).leaving

    def _roster(self, kind: str) -> _Roster:
        census = self._rules.census(kind)
        roster = self._rosters.get(kind)
        if roster is None or roster.census is not census:
            knowing = [member for member in census.members() if _knows(member, kind)]
            roster = self._rosters[kind] = _Roster(
                census,
                hubs=[member.peer for member in sorted(knowing, key=lambda member: _hub_rank(member, kind))],
                takers=[member.peer for member in knowing if kind in wanted_kinds(member)],
                selective=[member for member in knowing if _is_selective(member, kind)],
                leaving=[member.peer for member in knowing if member.leaving],
            )
        return roster


def _knows(member: Candidate, kind: str) -> bool:
    return (member.refuses or {}).get(kind) != "unknown_kind"


def _is_selective(member: Candidate, kind: str) -> bool:
    return kind not in wanted_kinds(member) and any(wanted.kind == kind for wanted in member.filters)


def _hub_rank(member: Candidate, kind: str) -> tuple[bool, bool, bool, PeerId]:
    """Prefer a member that gets the records anyway, and then one that stays."""
    return kind not in wanted_kinds(member), not _is_selective(member, kind), member.ephemeral, member.peer
