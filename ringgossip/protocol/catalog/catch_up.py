"""When a node that began with an empty catalog knows what exists.

Two such newcomers agree at once, which proves nothing. So each advertises that it is one, and a comparison of
catalogs counts only in these cases:

| case | reason |
|---|---|
| the other member is no newcomer | it has learned what exists, or has founded the cluster |
| something of the kind is listed | a cluster that has lost all its earlier nodes must be able to go on |
| we are enrolled, all seeds have answered, and no member is restored | the cluster is new |
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from ringgossip.identity import PeerId
from ringgossip.protocol.flag_rows import Newcomer
from ringgossip.protocol.membership.node_metadata import NEWCOMER, RESTORED

ABILITIES: Final = {Newcomer.JOINED: NEWCOMER, Newcomer.RESTORED: RESTORED}
_ROOTS_ARRIVE: Final = 1.0  # seconds after a link opens


class Contacts(NamedTuple):
    """From whom a node has heard since its start."""

    has_read_bucket: bool
    has_compared: bool
    is_settled: bool  # No comparison is running, and all its records are admitted.
    may_be_founder: bool
    abilities: Mapping[PeerId, frozenset[str]]  # of the other members
    in_step: Collection[PeerId]


class CatchUp:
    """Judges the contacts of one newcomer."""

    def __init__(self) -> None:
        self._is_first_in_doubt = False  # The first comparison may have been with a newcomer.
        self._in_step_since: dict[PeerId, float] = {}  # of members that are no newcomers

    def is_done(self, state: Newcomer, contacts: Contacts, now: float, *, is_listed: bool) -> bool:
        """Return whether we know what exists of one kind. With `is_listed`, our catalog has some of it."""
        if contacts.has_read_bucket:
            return True
        if not contacts.has_compared:
            return False
        others = contacts.abilities
        informed = {peer for peer, words in others.items() if words.isdisjoint(ABILITIES.values())}
        is_restored = state is Newcomer.RESTORED or any(RESTORED in words for words in others.values())
        if contacts.may_be_founder and not informed and not is_restored:
            return True
        self._is_first_in_doubt |= not is_listed and len(informed) < max(1, len(others))
        if not self._is_first_in_doubt:
            return True
        self._in_step_since = {
            peer: self._in_step_since.get(peer, now) for peer in contacts.in_step if peer in informed
        }
        is_confirmed = any(now >= since + _ROOTS_ARRIVE for since in self._in_step_since.values())
        return contacts.is_settled and (is_listed or is_confirmed)
