"""Seeds: addresses that are dialled without knowing which member answers there.

Each source of seeds (node.yaml, DNS, a bucket) sets its own list, and may replace it at any time. A seed that
does not answer is retried within a second, then with backoff for as long as a source lists it. A seed is not
dialled while the member that answered there is alive.

A seed that equals an address that we advertise is probably this node, but it may be another one whose
node.yaml was copied. It is dialled to find out, and does not count as a seed meanwhile.
"""

from collections.abc import Iterable

from ringgossip._base.backoff import Backoff
from ringgossip.identity import Address
from ringgossip.protocol.core import NEVER, Dial, Out, RandomSource
from ringgossip.protocol.settings import MembershipSettings

CONFIGURED = "config"
RESOLVED = "dns"  # further addresses of the configured seeds' host names

MAX_SEEDS = 256  # per source
# A long list is dialled in batches: once one seed has answered, most of the others are known members.
_BATCH = 8
_BATCH_INTERVAL = 0.5
_MAX_FAILURES = 16  # The backoff has stopped growing by then.


class Seeds:
    """Decides when to dial each seed."""

    def __init__(self, own: tuple[Address, ...], settings: MembershipSettings, rng: RandomSource) -> None:
        """`own` holds the addresses that this node advertises."""
        self._own = own
        self._sources: dict[str, tuple[Address, ...]] = {}
        self._due: dict[Address, float] = {}
        self._failures: dict[Address, int] = {}
        self._peers: dict[Address, bytes] = {}  # key of the member that answered at each address
        self._self: dict[Address, None] = {}  # seeds that turned out to be this node
        self._tried: dict[Address, None] = {}  # seeds at which a dial has failed
        self._settings = settings
        self._rng = rng

    def __len__(self) -> int:
        """Return the number of seeds, excluding this node. A host name counts once."""
        named = {seed for source, listed in self._sources.items() if source != RESOLVED for seed in listed}
        return sum(seed in named and (seed in self._peers or seed not in self._own) for seed in self._due)

    def __contains__(self, address: Address) -> bool:
        return address in self._due

    def replace(self, source: str, addresses: Iterable[Address], first_dial: float) -> None:
        """Replace the seeds of one source. Seeds that were already listed keep their backoff."""
        self._sources[source] = tuple(dict.fromkeys(addresses))[:MAX_SEEDS]
        listed = dict.fromkeys(address for listed in self._sources.values() for address in listed)
        for table in (self._due, self._failures, self._peers, self._self, self._tried):
            for address in [address for address in table if address not in listed]:
                del table[address]
        for address in listed:
            if address not in self._self:
                self._due.setdefault(address, first_dial)

    def start(self, now: float) -> None:
        """Make every seed due now."""
        for address in self._due:
            self._due[address] = now

    def drop(self, address: Address) -> None:
        """Remove a seed that turned out to be this node."""
        if self._due.pop(address, None) is not None:
            self._peers.pop(address, None)
            self._self[address] = None

    def wake(self, now: float) -> Out:
        """Dial the seeds that are due."""
        due = sorted(self.due(now), key=lambda address: self._failures.get(address, 0))
        for address in due[:_BATCH]:
            # A dial whose link is not kept may report no result, so retry after a growing timeout.
            failures = self._failures[address] = min(self._failures.get(address, 0) + 1, _MAX_FAILURES)
            timeout = self._settings.seed_answer_within
            self._due[address] = now + Backoff(timeout, 8 * timeout).delay(failures)
        for address in due[_BATCH:]:
            self._due[address] = now + _BATCH_INTERVAL
        return [Dial(address, None) for address in due[:_BATCH]]

    def due(self, now: float) -> list[Address]:
        """Return the seeds that are due to be dialled."""
        return [address for address, due in self._due.items() if due <= now]

    def failed(self, address: Address, now: float) -> None:
        """Schedule a retry with exponential backoff and jitter."""
        if address in self._due:
            settings = self._settings
            backoff = Backoff(settings.seed_first_retry, settings.seed_longest_retry, jitter=0.3, factor=1.6)
            self._due[address] = now + backoff.delay(self._failures.get(address, 0), self._rng)
            self._tried[address] = None

    def all_failed(self) -> bool:
        """Return whether every seed has failed at least once."""
        return len(self._tried.keys() & self._due.keys()) == len(self._due)

    def all_answered(self) -> bool:
        """Return whether a living member, or this node, is at every configured seed."""
        reached = {*self._peers, *self._self, *self._own}
        return reached.issuperset(self._sources.get(CONFIGURED, ()))

    def answered(self, address: Address, key: bytes) -> bool:
        """Record that a member answered at `address`; return whether the address is a seed."""
        if address not in self._due:
            return False
        self._failures.pop(address, None)
        self._peers[address] = key
        self._due[address] = NEVER
        return True

    def usurper(self) -> tuple[Address, bytes] | None:
        """Return an address that we advertise and the key of another member that answered there, if any."""
        return next(((seed, self._peers[seed]) for seed in self._own if seed in self._peers), None)

    def lost(self, key: bytes, now: float) -> None:
        """Resume dialling the seed addresses of a lost member, since another may start there."""
        for address, peer in list(self._peers.items()):
            if peer == key:
                del self._peers[address]
                self.failed(address, now)

    def refused(self, key: bytes, now: float) -> None:
        """Dial the seed addresses of a refused member at the slowest pace, until it is upgraded."""
        for address, peer in self._peers.items():
            if peer == key:
                self._failures[address] = _MAX_FAILURES
        self.lost(key, now)

    def next_wakeup(self) -> float:
        """Return when the next seed is due."""
        return min(self._due.values(), default=NEVER)
