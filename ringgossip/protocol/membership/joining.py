"""Find the others at first, and find them again: seeds, and members that were declared dead.

A seed that does not answer is tried again within a second, then more slowly, for
as long as we run; one that is known and alive needs no more. One of the dead is
asked now and then, so that a partition heals: the question says of what it is
accused, and if it lives it refutes that.
"""

from ringgossip.identity import Address
from ringgossip.protocol.core import DATAGRAM, NEVER, Dial, Draw, NeedLink, Out, Send
from ringgossip.protocol.membership.failure_detector import Prober
from ringgossip.protocol.membership.gossip import Broadcaster
from ringgossip.protocol.membership.member_table import DEAD, MemberTable
from ringgossip.protocol.membership.routes import Routes
from ringgossip.protocol.settings import MembershipSettings
from ringgossip.protocol.timers import Deadlines

_LINK_SHARE = 0.25  # so many visits also try to open a link: datagrams may be blocked
_REVISIT = ("revisit", 0)


class Seeds:
    """The addresses we were given."""

    __slots__ = ("_due", "_failures", "_peers", "_rng", "_settings")

    def __init__(self, addresses: tuple[Address, ...], settings: MembershipSettings, rng: Draw) -> None:
        self._due: dict[Address, float] = dict.fromkeys(addresses, NEVER)
        self._failures: dict[Address, int] = {}
        self._peers: dict[Address, bytes] = {}  # who answered there
        self._settings = settings
        self._rng = rng

    def __len__(self) -> int:
        """Return how many there are, ourselves not counted."""
        return len(self._due)

    def start(self, now: float) -> None:
        """Dial all at once."""
        for address in self._due:
            self._due[address] = now

    def drop(self, address: Address) -> None:
        """This one is ourselves."""
        self._due.pop(address, None)

    def wake(self, now: float) -> Out:
        """Dial those that are due."""
        out: Out = []
        for address, due in self._due.items():
            if due <= now:
                # Silence comes from links that are not kept; it grows longer each time.
                failures = self._failures.get(address, 0)
                self._failures[address] = min(failures + 1, 16)
                self._due[address] = now + self._settings.seed_answer_within * 2 ** min(failures, 3)
                out.append(Dial(address, None))
        return out

    def due(self, now: float) -> list[Address]:
        """Return which are about to be dialled."""
        return [address for address, due in self._due.items() if due <= now]

    def failed(self, address: Address, now: float) -> None:
        """Nobody answered there."""
        if address in self._due:
            failures = max(1, self._failures.get(address, 0))
            delay = min(
                self._settings.seed_longest_retry, self._settings.seed_first_retry * 1.6 ** (failures - 1)
            )
            self._due[address] = now + delay * (0.7 + 0.6 * self._rng.random())

    def answered(self, address: Address, key: bytes) -> bool:
        """A member answered there; return whether that is one of the seeds."""
        if address not in self._due:
            return False
        self._failures.pop(address, None)
        self._peers[address] = key
        self._due[address] = NEVER
        return True

    def lost(self, key: bytes, now: float) -> None:
        """The member that answered at a seed's address is gone: another may start there."""
        for address, peer in list(self._peers.items()):
            if peer == key:
                del self._peers[address]
                self.failed(address, now)

    def next_wakeup(self) -> float:
        """Return when the next seed is due."""
        return min(self._due.values(), default=NEVER)


class Reconnecting:
    """Goes round among the dead, the youngest first."""

    __slots__ = (
        "_broadcaster",
        "_dead",
        "_deadlines",
        "_member_table",
        "_prober",
        "_rng",
        "_routes",
        "_settings",
    )

    def __init__(
        self,
        settings: MembershipSettings,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        prober: Prober,
        deadlines: Deadlines,
        rng: Draw,
    ) -> None:
        self._settings = settings
        self._member_table = member_table
        self._routes = routes
        self._broadcaster = broadcaster
        self._prober = prober
        self._deadlines = deadlines
        self._rng = rng
        self._dead: list[bytes] = []

    def add(self, key: bytes, now: float) -> None:
        """This member was declared dead."""
        if key in self._dead:
            self._dead.remove(key)
        self._dead.insert(0, key)
        self._within(self._settings.revisit_interval, now)

    def _within(self, seconds: float, now: float) -> None:
        at = now + seconds * (0.75 + 0.5 * self._rng.random())
        self._deadlines.set(_REVISIT, min(at, self._deadlines.get(_REVISIT)))

    def wake(self, now: float) -> Out:
        """Ask the next one."""
        for _ in range(len(self._dead)):
            key = self._dead.pop(0)
            standing = self._member_table.by_key.get(key)
            if standing is None or standing.state != DEAD:
                continue
            self._dead.append(key)
            recent = now - self._member_table.fallen[key] < self._settings.revisit_recent
            self._within(
                self._settings.revisit_interval if recent else self._settings.revisit_late_interval, now
            )
            ping = self._broadcaster.ping(self._prober.next_number(), standing)
            addresses = self._routes.datagram_addresses(standing)
            out: Out = [Send(address, ping, DATAGRAM) for address in addresses[:2]]
            if not addresses or self._rng.random() < _LINK_SHARE:
                out.append(NeedLink(standing.card.peer))
            return out
        return []
