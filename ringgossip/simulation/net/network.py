"""The simulated network: latency, loss, duplication, reordering, damage, and walls between peers.

Everything that can go wrong with a datagram is decided here, by a generator that
belongs to its sender. Links ask here too: whether the way is open, and how long a
piece of a stream takes, retransmissions included.

Only `random()` is drawn, so that a run repeats on every Python; normally distributed
numbers are made by the method of Box and Muller (1958).
"""

import math
from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any, Protocol

from ringgossip.config.checks import did_you_mean
from ringgossip.errors import ConfigError
from ringgossip.identity import Address
from ringgossip.simulation.csv_table import Row, number_of, read_table
from ringgossip.simulation.kernel import Kernel, derive
from ringgossip.simulation.net.bandwidth import Carrier
from ringgossip.simulation.specs import PeerSpec

# --- measured latencies -----------------------------------------------------------------------
#
# Latencies that somebody measured: a table of round trip times between peers, or between regions.

_UNKNOWN = -1.0
_WITHIN = 0.001  # seconds, one way, within a region of which nothing was measured
_LONGEST = 20_000.0  # milliseconds


@dataclass(frozen=True, slots=True)
class Matrix:
    """One-way delays between places, in seconds; each is half of a round trip that was measured.

    `jitter` is the most that a packet may take longer, as a share.
    """

    file: str
    places: Mapping[str, int]  # the row of each
    rows: Sequence["array[float]"] = field(repr=False)
    holes: Mapping[tuple[int, int], str] = field(repr=False)  # where in the file a pair without a time stands
    jitter: float = 0.0
    peers: tuple[int, ...] = ()  # the row of each peer

    def delay(self, source: int, target: int, generator: Random) -> float:
        """Return the delay of one packet."""
        usual = self.rows[self.peers[source]][self.peers[target]]
        return usual * (1.0 + self.jitter * generator.random()) if self.jitter else usual

    def mean(self, source: int, target: int, generator: Random) -> float:
        """Return the usual delay."""
        return self.rows[self.peers[source]][self.peers[target]] * (1.0 + self.jitter / 2)

    def among(self, specs: Sequence[PeerSpec]) -> "Matrix":
        """Return the same for these peers; raises `ConfigError` if one stands nowhere, or a time is missing.

        A peer stands where its own name does, or else its region, or its provider.
        """
        peers = []
        for spec in specs:
            known = [name for name in (spec.name, spec.region, spec.provider) if name in self.places]
            if not known:
                asked = " nor of ".join(
                    repr(name) for name in (spec.name, spec.region or spec.provider) if name
                )
                close = did_you_mean(spec.region or spec.provider or spec.name, self.places)
                raise ConfigError(f"{self.file} has no row of {asked}{close}")
            peers.append(self.places[known[0]])
        there = frozenset(peers)
        for one, other in self.holes:
            if one in there and other in there:
                raise ConfigError(f"{self.holes[one, other]}: a round trip time is missing")
        return replace(self, peers=tuple(peers))


def read_matrix(path: Path, jitter: float = 0.0) -> Matrix:
    """Read round trip times in milliseconds; raises `ConfigError`.

    The first row and the first column hold the same names. Of a pair that was measured from both
    sides the mean counts, and one side is enough.
    """
    head, *lines = read_table(path)
    names = head.cells[1:]
    while names and not names[-1]:
        names.pop()
    places: dict[str, int] = {}
    for column, name in enumerate(names, 1):
        if not name:
            raise head.wrong(column, "a column has no name")
        if places.setdefault(name, column - 1) != column - 1:
            raise head.wrong(column, f"{name!r} stands here a second time")
    rows: dict[str, Row] = {}
    for row in lines:
        name = row.cell(0)
        if name not in places:
            raise row.wrong(0, f"{name!r} has a row and no column{did_you_mean(name, places)}")
        if name in rows:
            raise row.wrong(0, f"{name!r} stands here a second time")
        if any(row.cells[len(names) + 1 :]):
            raise row.wrong(len(names) + 1, f"there are {len(names)} columns, and this row has more")
        rows[name] = row
    for column, name in enumerate(names, 1):
        if name not in rows:
            raise head.wrong(column, f"{name!r} has a column and no row")
    if not places:
        raise head.wrong(1, "names nobody: the first row and the first column hold the same names")
    trips = [_trips(rows[name], len(names)) for name in names]
    delays = [array("d", bytes(8 * len(names))) for _ in names]
    holes: dict[tuple[int, int], str] = {}
    for one, here in enumerate(trips):
        for other in range(one + 1):
            found = [trip for trip in (here[other], trips[other][one]) if trip != _UNKNOWN]
            if found and (one != other or found[0]):
                delay = sum(found) / len(found) / 2000
            elif one == other:
                delay = _WITHIN
            else:
                delay = 0.0
                holes[other, one] = str(rows[names[one]].wrong(other + 1, "")).removesuffix(": ")
            delays[one][other] = delays[other][one] = delay
    return Matrix(str(path), places, delays, holes, jitter)


def _trips(row: Row, count: int) -> "array[float]":
    found = array("d")
    for column in range(1, count + 1):
        trip = number_of(row, column)
        if trip is not None and trip > _LONGEST:
            raise row.wrong(column, f"{row.cell(column)} ms is no round trip: at most {_LONGEST:.0f}")
        found.append(_UNKNOWN if trip is None else trip)
    return found


# --- the network ------------------------------------------------------------------------------


class Latency(Protocol):
    """One-way delay between two peers, in seconds.

    What also has `mean`, with the same arguments, is asked for the round trip of a
    stream; of others one drawn delay is taken for it.
    """

    def delay(self, source: int, target: int, generator: Random) -> float:
        """Return the delay of one packet."""
        ...


@dataclass(frozen=True, slots=True)
class Constant:
    """Always the same."""

    seconds: float = 0.001

    def delay(self, source: int, target: int, generator: Random) -> float:
        return self.seconds

    mean = delay


@dataclass(frozen=True, slots=True)
class Uniform:
    """Anything between two bounds."""

    low: float = 0.0005
    high: float = 0.002

    def delay(self, source: int, target: int, generator: Random) -> float:
        return self.low + (self.high - self.low) * generator.random()

    def mean(self, source: int, target: int, generator: Random) -> float:
        return (self.low + self.high) / 2


@dataclass(frozen=True, slots=True)
class Lognormal:
    """A typical value and a long tail; `spread` is the deviation of the logarithm."""

    median: float = 0.02
    spread: float = 0.5

    def delay(self, source: int, target: int, generator: Random) -> float:
        return self.median * math.exp(self.spread * normal(generator))

    def mean(self, source: int, target: int, generator: Random) -> float:
        return self.median * math.exp(self.spread**2 / 2)


@dataclass(frozen=True, slots=True)
class Regions:
    """Peers live in regions: every pair has a base delay that stays, and each packet some jitter.

    `between` maps two region names to the delay between them. Where it says nothing, `far`
    is typical, and `near` within one region: a pair's own base lies within a third of that.
    `jitter` is the most that a packet may take longer, as a share; None: 0.1 where
    delays are typical ones, none where `between` says them.
    """

    region: Sequence[str]
    between: Mapping[tuple[str, str], float] = field(default_factory=dict)
    near: float = 0.001
    far: float = 0.08
    jitter: float | None = None
    _base: dict[tuple[int, int], tuple[float, float]] = field(default_factory=dict, compare=False)

    def delay(self, source: int, target: int, generator: Random) -> float:
        pair = (source, target) if source < target else (target, source)
        base, jitter = self._base.get(pair) or self._find(*pair)
        return base * (1.0 + jitter * generator.random())

    def mean(self, source: int, target: int, generator: Random) -> float:
        pair = (source, target) if source < target else (target, source)
        base, jitter = self._base.get(pair) or self._find(*pair)
        return base * (1.0 + jitter / 2)

    def _find(self, low: int, high: int) -> tuple[float, float]:
        """Return the base delay and the jitter of a pair, and keep them."""
        here, there = self.region[low], self.region[high]
        said = self.between.get((here, there), self.between.get((there, here)))
        if said is not None:
            found = said, self.jitter or 0.0
        else:
            typical = self.near if here == there else self.far
            # From the pair alone, not from a generator: who talks first must not change where peers are.
            base = typical * (2 / 3 + 2 / 3 * derive(0, "pair", low, high) / 2**128)
            found = base, 0.1 if self.jitter is None else self.jitter
        self._base[low, high] = found
        return found


def normal(generator: Random) -> float:
    """Return a number from the standard normal distribution."""
    return math.sqrt(-2.0 * math.log(1.0 - generator.random())) * math.cos(2.0 * math.pi * generator.random())


# --- what happens to a datagram -------------------------------------------------------------------

_MAX_REPAIRS = 15  # retransmissions of one segment, as tcp_retries2

Receiver = Callable[[Any, Address, bool], None]  # payload, source address, damaged


@dataclass(frozen=True, slots=True)
class BurstLoss:
    """Loss that comes in bursts: good and bad times, drawn for every packet.

    Source: Gilbert 1960, Elliott 1963.
    """

    enter: float = 0.01
    leave: float = 0.2
    loss: float = 0.8


@dataclass(frozen=True, slots=True)
class Weather:
    """How the network behaves between any two peers. Shares are probabilities of one packet."""

    latency: Latency = field(default_factory=Uniform)
    loss: float = 0.0
    burst: BurstLoss | None = None
    duplication: float = 0.0
    reordering: float = 0.0
    reorder_delay: float = 0.05
    corruption: float = 0.0
    mtu: int = 1500
    mapping_seconds: float = 30.0  # How long a translated port stays open after its peer has sent.
    retransmit_after: float = 0.2  # RFC 6298 says at least 1 s; Linux takes 200 ms.


@dataclass(frozen=True, slots=True)
class Wall:
    """Nothing passes from `sources` to `targets`: lost, or with `hold` kept until the wall is gone."""

    name: str
    sources: frozenset[int]
    targets: frozenset[int]
    hold: bool = False

    def stops(self, source: int, target: int) -> bool:
        return source in self.sources and target in self.targets


@dataclass(frozen=True, slots=True)
class Detour:
    """Another way for streams between two groups, past walls and closed doors."""

    name: str
    here: frozenset[int]
    there: frozenset[int]
    delay: float

    def leads(self, source: int, target: int) -> bool:
        """Tell whether it connects these two."""
        return (source in self.here and target in self.there) or (
            source in self.there and target in self.here
        )


class Network:
    """The addresses of all peers, the quality of the network, and the walls in it."""

    __slots__ = (
        "_bad_times", "_delay", "_fair", "_generators", "_held", "_mappings", "_mean_delay", "_receivers",
        "_weather", "accepts", "addresses", "bytes_sent", "carrier", "detours", "fate",
        "kernel", "on_change", "owner_at", "packets_sent", "stream_loss", "udp_blocked", "walls",
    )  # fmt: skip

    def __init__(self, kernel: Kernel, weather: Weather, carrier: Carrier) -> None:
        self.kernel = kernel
        self.weather = weather
        self.carrier = carrier
        self.owner_at: dict[Address, int] = {}
        self.addresses: list[Address] = []
        self.accepts: list[bool] = []  # False: nobody can open a connection to this peer.
        self.udp_blocked: list[bool] = []
        self.on_change: list[Callable[[], None]] = []
        self.fate: dict[str, int] = {}  # Why packets did not arrive, counted.
        self.packets_sent: list[int] = []
        self.bytes_sent: list[int] = []
        self._receivers: list[Receiver | None] = []
        self._generators: list[Random] = []
        self.walls: list[Wall] = []
        self.detours: list[Detour] = []
        self._held: list[tuple[Wall, int, int, Address, Any, int, bool]] = []
        self._bad_times: dict[tuple[int, int], bool] = {}
        self._mappings: dict[tuple[int, int], float] = {}

    @property
    def weather(self) -> Weather:
        """How the network behaves now."""
        return self._weather

    @weather.setter
    def weather(self, weather: Weather) -> None:
        self._weather = weather
        # Whether only the delay has to be drawn for a packet.
        self._fair = not (
            weather.loss or weather.burst or weather.corruption or weather.duplication or weather.reordering
        )
        self._delay = weather.latency.delay
        self._mean_delay = getattr(weather.latency, "mean", weather.latency.delay)
        self.stream_loss = weather.loss
        if weather.burst is not None:
            burst = weather.burst
            self.stream_loss = max(weather.loss, burst.loss * burst.enter / (burst.enter + burst.leave))

    # --- who is where ---------------------------------------------------------------

    def add(self, address: Address, *, accepts: bool = True, udp_blocked: bool = False) -> int:
        """Connect one more peer; returns its number, which the kernel must have given it too."""
        index = len(self.addresses)
        self.addresses.append(address)
        self.owner_at[address] = index
        self.accepts.append(accepts)
        self.udp_blocked.append(udp_blocked)
        self.packets_sent.append(0)
        self.bytes_sent.append(0)
        self._receivers.append(None)
        self._generators.append(self.kernel.generator("network", index))
        return index

    def listen(self, index: int, receiver: Receiver | None) -> None:
        """Give packets for this peer to `receiver`; None: nobody listens."""
        self._receivers[index] = receiver

    def move(self, index: int, address: Address) -> None:
        """Give a peer another address; packets to the old one are lost."""
        self.owner_at.pop(self.addresses[index], None)
        self.addresses[index] = address
        self.owner_at[address] = index

    # --- walls ------------------------------------------------------------------------

    def raise_wall(self, wall: Wall) -> None:
        """Put up a wall; packets in flight do not pass it either."""
        self.walls.append(wall)

    def drop_wall(self, name: str) -> None:
        """Take all walls of this name away; what they held goes on its way, in order."""
        self.walls = [wall for wall in self.walls if wall.name != name]
        self._changed()

    def drop_all_walls(self) -> None:
        """Take every wall away."""
        self.walls = []
        self._changed()

    def _changed(self) -> None:
        held, self._held = self._held, []
        for entry in held:
            wall, source, target, address, payload, size, damaged = entry
            if wall in self.walls:
                self._held.append(entry)
                continue
            delay = self.weather.latency.delay(source, target, self._generators[source])
            packet = (source, target, address, payload, size, damaged)
            self.carrier.datagram(source, target, size, delay, self._arrive, packet)
        for listener in self.on_change:
            listener()

    def wall_between(self, source: int, target: int) -> Wall | None:
        """Return a wall that stops what goes from `source` to `target`."""
        for wall in self.walls:
            if wall.stops(source, target):
                return wall
        return None

    def reachable(self, source: int, target: int) -> bool:
        """Tell whether packets pass in both directions, as a stream needs them to."""
        return not self.walls or not (self.wall_between(source, target) or self.wall_between(target, source))

    def open_detour(self, detour: Detour) -> None:
        """Let streams go another way too."""
        self.detours.append(detour)

    def close_detour(self, detour: Detour) -> None:
        """Close it; the streams on it get stuck."""
        self.detours = [each for each in self.detours if each is not detour]

    def way(self, source: int, target: int) -> tuple[bool, Detour | None]:
        """Tell whether a new stream can get there, and by which detour, if the plain way is closed."""
        if self.accepts[target] and self.reachable(source, target):
            return True, None
        found = next((each for each in self.detours if each.leads(source, target)), None)
        return found is not None, found

    # --- datagrams -----------------------------------------------------------------------

    def send(self, source: int, address: Address, payload: Any, size: int) -> None:
        """Send a datagram of `size` bytes; it may arrive, late, twice or damaged."""
        weather = self._weather
        self.packets_sent[source] += 1
        self.bytes_sent[source] += size
        target = self.owner_at.get(address, -1)
        if target < 0:
            return self._lose("nobody there")
        if size > weather.mtu:
            return self._lose("too long")
        if self.udp_blocked[source] or self.udp_blocked[target]:
            return self._lose("UDP blocked")
        if not self.accepts[source]:
            self._mappings[source, target] = self.kernel.now
        generator = self._generators[source]
        packet = (source, target, address, payload, size, False)
        if self._fair:
            delay = self._delay(source, target, generator)
            return self.carrier.datagram(source, target, size, delay, self._arrive, packet)
        if weather.loss and generator.random() < weather.loss:
            return self._lose("lost")
        if weather.burst is not None and self._lost_in_burst(source, target, weather.burst, generator):
            return self._lose("lost")
        damaged = bool(weather.corruption) and generator.random() < weather.corruption
        if damaged:
            packet = (*packet[:-1], True)
        copies = 2 if weather.duplication and generator.random() < weather.duplication else 1
        for _ in range(copies):
            delay = self._delay(source, target, generator)
            if weather.reordering and generator.random() < weather.reordering:
                delay += weather.reorder_delay * generator.random()
            self.carrier.datagram(source, target, size, delay, self._arrive, packet)
        return None

    def _lost_in_burst(self, source: int, target: int, burst: BurstLoss, generator: Random) -> bool:
        bad = self._bad_times.get((source, target), False)
        if generator.random() < (burst.leave if bad else burst.enter):
            bad = not bad
            self._bad_times[source, target] = bad
        return bad and generator.random() < burst.loss

    def _arrive(
        self, source: int, target: int, address: Address, payload: Any, size: int, damaged: bool
    ) -> None:
        if self.walls:
            wall = self.wall_between(source, target)
            if wall is not None:
                if wall.hold:
                    self._held.append((wall, source, target, address, payload, size, damaged))
                    return None
                return self._lose("wall")
        if self.addresses[target] != address:
            return self._lose("moved away")
        if not self.accepts[target]:
            opened = self._mappings.get((target, source))
            if opened is None or self.kernel.now - opened > self.weather.mapping_seconds:
                return self._lose("no mapping")
        receiver = self._receivers[target]
        if receiver is None:
            return self._lose("nobody listens")
        receiver(payload, self.addresses[source], damaged)
        return None

    def _lose(self, reason: str) -> None:
        self.fate[reason] = self.fate.get(reason, 0) + 1

    # --- streams -----------------------------------------------------------------------------

    def stream_delay(self, source: int, target: int) -> float:
        """Return how long one piece of a stream is on its way: what is lost is sent again, ever later."""
        generator = self._generators[source]
        delay = self._delay(source, target, generator)
        loss = self.stream_loss
        if loss:
            again = self._weather.retransmit_after
            while generator.random() < loss and again < 60.0:
                delay += again
                again *= 2
        return delay

    def mean_delay(self, source: int, target: int) -> float:
        """Return how long a packet usually takes."""
        return self._mean_delay(source, target, self._generators[source])

    def repairs(self, source: int, packets: float) -> int:
        """Draw how many rounds of retransmission it takes until all of `packets` have arrived."""
        loss, rounds = self.stream_loss, 0
        if loss:
            drawn = self._generators[source].random()
            while rounds < _MAX_REPAIRS and drawn >= math.pow(1.0 - loss ** (rounds + 1), packets):
                rounds += 1
        return rounds

    def packet_delay(self, source: int, target: int) -> float:
        """Draw the delay of one packet that is not lost."""
        return self._delay(source, target, self._generators[source])
