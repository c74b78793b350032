"""`dedupe`: hosts that start together take turns to publish their old files.

A player and fifteen trainers have the same old jobs. If all start at once, each finds an empty catalog, and
publishes every file. So a node says in its metadata that it is judging old files of a kind, and those
behind it in the order wait. They then find that their files are copies.

Players go first, all at once, because their games are the originals. The other nodes follow in the order in
which they started, so a late one interrupts no turn.

Any member can claim to be judging for ever. So the wait has a deadline that depends only on our own files.
A turn that is cut short costs duplicates, and loses nothing.
"""

from collections.abc import Iterable
from typing import Final

from ringgossip.filters import filters_of
from ringgossip.identity.member import Member
from ringgossip.kinds import KINDS
from ringgossip.protocol.membership.node_metadata import JUDGING

QUIET_SECONDS: Final = 3.0  # for the last records of the node before us, and for hosts that are still joining
# The deadline lets one slow host publish as much as we have. Those after it add little.
_MIN_WAIT: Final = 120.0
MAX_WAIT: Final = 3600.0
_FILES_PER_SECOND: Final = 50
_BYTES_PER_SECOND: Final = 20e6


class Turn:
    """Decides when one `share:` entry may begin with its old files."""

    def __init__(self, kind: str, sizes: list[int], now: float) -> None:
        """`sizes` are those of the old files."""
        self._kind = kind
        work = len(sizes) / _FILES_PER_SECOND + sum(sizes) / _BYTES_PER_SECOND
        self._deadline = now + min(MAX_WAIT, _MIN_WAIT + work)
        self._quiet_since = now
        self._member_count = 0

    def poll(self, me: Member, members: Iterable[Member], now: float) -> bool:
        """Note who is judging now, and return whether it is our turn."""
        if self._is_player(me) or now >= self._deadline:
            return True
        living = [member for member in members if member.is_live]
        judging = (member for member in living if JUDGING + self._kind in member.facts.abilities)
        if len(living) > self._member_count or any(self._order(other) < self._order(me) for other in judging):
            self._quiet_since = now
        self._member_count = len(living)
        return now >= self._quiet_since + QUIET_SECONDS

    def _order(self, member: Member) -> tuple[bool, int, str]:
        return not self._is_player(member), member.boot, member.name

    def _is_player(self, member: Member) -> bool:
        """The README's trainer has the default role too, but it receives games."""
        facts = member.facts
        wanted = {*(facts.wants or ()), *(wanted.kind for wanted in filters_of(facts.abilities))}
        return KINDS[self._kind].has_games and facts.role == "selfplay" and self._kind not in wanted
