"""List what is wanted here and does not come, with the reason and the time of the next try.

Nothing of this needs to be written down: after a restart it follows again from the catalog, from what
users asked for, and from how often our disk refused (`policy/persisted_flags.py`).
So it is bounded as those are.
"""

from collections.abc import Iterator
from itertools import islice

from ringgossip.identity import PeerId
from ringgossip.protocol.breakers import Breakers
from ringgossip.protocol.connections import Dialing
from ringgossip.protocol.core import BY_DIALLING
from ringgossip.protocol.download.pull import ASKING, Pull
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.replicas.placement import Placement
from ringgossip.results import WaitingView as WaitingView
from ringgossip.units import names_text

_TURN = "others go first"


class Waiting:
    """Answers for one peer, and changes nothing."""

    def __init__(
        self,
        transfer: Transfer,
        placement: Placement,
        membership: Membership,
        breakers: Breakers,
        dialing: Dialing,
    ) -> None:
        self._transfer = transfer
        self._placement = placement
        self._membership = membership
        self._breakers = breakers
        self._dialing = dialing

    def first(self, most: int, now: float) -> list[WaitingView]:
        """Return at most so many: what nobody gives, what our disk refuses, what waits for its turn."""
        return list(islice(self._all(now), most))

    def count(self) -> int:
        """Return how many there are."""
        return self._transfer.waiting() + sum(map(_waits, self._transfer.pulls()))

    def _all(self, now: float) -> Iterator[WaitingView]:
        for pull in self._transfer.pulls():
            if _waits(pull):
                reason, seconds = self._why(pull, now)
                yield WaitingView(
                    pull.record.key.text, pull.record.sequence, pull.record.size, reason, seconds
                )
        for due, record, reason in self._transfer.refused():
            seconds = max(0.0, due - now)
            yield WaitingView(record.key.text, record.sequence, record.size, reason, seconds)
        for record in self._transfer.queued():
            yield WaitingView(record.key.text, record.sequence, record.size, _TURN, None)

    def _why(self, pull: Pull, now: float) -> tuple[str, float | None]:
        """Return why nobody gives it, and in how many seconds somebody is tried again."""
        name_of = self._membership.name_of
        sources = self._placement.sources(pull.record)
        here = [peer for peer in sources if self._is_here(peer)]
        if not here:
            names = names_text(sorted(map(name_of, sources)))
            return f"{names} left or is lost" if len(sources) == 1 else f"{names} left or are lost", None
        if any(map(self._dialing.linked, here)):
            return self._transfer.refusals(pull) or "nobody answers", max(0.0, pull.look_at - now)
        views = self._breakers.views(now)
        reasons = {view.peer: view.reason for view in views if view.route == BY_DIALLING}
        # An open breaker says no more than how long others wait: see `PeerCore._not_dialled_until`.
        tries = [(self._dialing.retry_in(peer, now), name_of(peer), reasons.get(peer, "")) for peer in here]
        seconds, name, reason = min(tries)
        return f"{name} cannot be reached{f': {reason}' if reason else ''}", seconds

    def _is_here(self, peer: PeerId) -> bool:
        member = self._membership.member(peer)
        return member is not None and member.state not in ("left", "dead")


def _waits(pull: Pull) -> bool:
    return (
        pull.phase in ASKING and not pull.asked and not pull.copying and (pull.stall_told or not pull.holders)
    )
