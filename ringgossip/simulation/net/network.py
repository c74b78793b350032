"""The simulated network: latency, loss, duplication, reordering, corruption and partitions.

The fate of each datagram is decided here, with its sender's random generator. Links also use this module to
find out whether a route is open and how long stream data takes, retransmissions included.

Only `random()` is used, so that runs are reproducible across Python versions. Normal variates come from the
method of Box and Muller (1958).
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

_UNKNOWN = -1.0
_LOCAL_DELAY = 0.001  # default one-way delay within a region, in seconds
_MAX_RTT_MS = 20_000.0  # The longest round-trip time that a latency table may contain, in milliseconds.


@dataclass(frozen=True, slots=True)
class Matrix:
    """One-way delays between locations, in seconds: half of each measured round-trip time.

    `jitter` is the maximum extra delay of a packet, as a fraction.
    """

    file: str
    places: Mapping[str, int]  # location name -> row
    rows: Sequence[array[float]] = field(repr=False)
    # Maps each (row, column) pair without a round-trip time to its position in the file.
    holes: Mapping[tuple[int, int], str] = field(repr=False)
    jitter: float = 0.0
    peers: tuple[int, ...] = ()  # For each peer, the index of its location in `rows`.

    def delay(self, source: int, target: int, generator: Random) -> float:
        """Return the delay of one packet."""
        usual = self.rows[self.peers[source]][self.peers[target]]
        return usual * (1.0 + self.jitter * generator.random()) if self.jitter else usual

    def mean(self, source: int, target: int, generator: Random) -> float:
        """Return the mean delay."""
        return self.rows[self.peers[source]][self.peers[target]] * (1.0 + self.jitter / 2)

    def among(self, specs: Sequence[PeerSpec]) -> Matrix:
        """Return this matrix with each peer mapped to a row: by its name, else region, else provider.

        Raises `ConfigError` if a peer has no row or a required time is missing.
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
    """Read a table of round-trip times in milliseconds. Raises `ConfigError`.

    The first row and the first column hold the same names. One direction per pair is enough; if both are
    given, their mean is used.
    """
    head, *lines = read_table(path, lambda row, below: below.cell(0) in filter(None, row.cells[1:]))
    names = head.cells[1:]
    while names and not names[-1]:
        names.pop()
    places: dict[str, int] = {}
    for column, name in enumerate(names, 1):
        if not name:
            raise head.wrong(column, "a column has no name")
        if places.setdefault(name, column - 1) != column - 1:
            raise head.wrong(column, f"{name!r} appears twice")
    rows: dict[str, Row] = {}
    for row in lines:
        name = row.cell(0)
        if name not in places:
            raise row.wrong(0, f"{name!r} has a row and no column{did_you_mean(name, places)}")
        if name in rows:
            raise row.wrong(0, f"{name!r} appears twice")
        if any(row.cells[len(names) + 1 :]):
            raise row.wrong(len(names) + 1, f"there are {len(names)} columns, and this row has more")
        rows[name] = row
    for column, name in enumerate(names, 1):
        if name not in rows:
            raise head.wrong(column, f"{name!r} has a column and no row")
    if not places:
        raise head.wrong(1, "has no names: the first row and the first column must hold the same names")
    trips = [_trips(rows[name], len(names)) for name in names]
    delays = [array("d", bytes(8 * len(names))) for _ in names]
    holes: dict[tuple[int, int], str] = {}
    for one, here in enumerate(trips):
        for other in range(one + 1):
            found = [trip for trip in (here[other], trips[other][one]) if trip != _UNKNOWN]
            if found and (one != other or found[0]):
                delay = sum(found) / len(found) / 2000
            elif one == other:
                delay = _LOCAL_DELAY
            else:
                delay = 0.0
                holes[other, one] = str(rows[names[one]].wrong(other + 1, "")).removesuffix(": ")
            delays[one][other] = delays[other][one] = delay
    return Matrix(str(path), places, delays, holes, jitter)


def _trips(row: Row, count: int) -> array[float]:
    found = array("d")
    for column in range(1, count + 1):
        trip = number_of(row, column)
        if trip is not None and trip > _MAX_RTT_MS:
            raise row.wrong(column, f"{row.cell(column)} ms is too long: at most {_MAX_RTT_MS:.0f}")
        found.append(_UNKNOWN if trip is None else trip)
    return found


# --- the network ------------------------------------------------------------------------------


class Latency(Protocol):
    """A model of the one-way delay between two peers, in seconds.

    A model may also define `mean`, with the same arguments, which is used for a stream's round-trip time.
    Without it, one sampled delay is used.
    """

    def delay(self, source: int, target: int, generator: Random) -> float:
        """Return the delay of one packet."""


@dataclass(frozen=True, slots=True)
class Constant:
    """A constant delay."""

    seconds: float = 0.001

    def delay(self, source: int, target: int, generator: Random) -> float:
        return self.seconds

    mean = delay


@dataclass(frozen=True, slots=True)
class Uniform:
    """A delay distributed uniformly between two bounds."""

    low: float = 0.0005
    high: float = 0.002

    def delay(self, source: int, target: int, generator: Random) -> float:
        return self.low + (self.high - self.low) * generator.random()

    def mean(self, source: int, target: int, generator: Random) -> float:
        return (self.low + self.high) / 2


@dataclass(frozen=True, slots=True)
class Lognormal:
    """A long-tailed delay; `spread` is the standard deviation of its logarithm."""

    median: float = 0.02
    spread: float = 0.5

    def delay(self, source: int, target: int, generator: Random) -> float:
        return self.median * math.exp(self.spread * normal(generator))

    def mean(self, source: int, target: int, generator: Random) -> float:
        return self.median * math.exp(self.spread**2 / 2)


@dataclass(frozen=True, slots=True)
class Regions:
    """Latency by region: each pair of peers has a fixed base delay, and each packet adds jitter.

    `between` maps two region names to their delay. For pairs that it omits, the base delay is within a third
    of `near` (same region) or `far` (different regions). `jitter` is the maximum extra delay of a packet, as
    a fraction; None means 0 for pairs in `between` and 0.1 for the others.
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
        """Compute and cache the base delay and jitter of a pair."""
        here, there = self.region[low], self.region[high]
        given = self.between.get((here, there), self.between.get((there, here)))
        if given is not None:
            found = given, self.jitter or 0.0
        else:
            typical = self.near if here == there else self.far
            # Derived from the pair, not from a generator, so that it does not depend on event order.
            base = typical * (2 / 3 + 2 / 3 * derive(0, "pair", low, high) / 2**128)
            found = base, 0.1 if self.jitter is None else self.jitter
        self._base[low, high] = found
        return found


def normal(generator: Random) -> float:
    """Return a number from the standard normal distribution."""
    return math.sqrt(-2.0 * math.log(1.0 - generator.random())) * math.cos(2.0 * math.pi * generator.random())


# --- datagram delivery ----------------------------------------------------------------------------

_MAX_REPAIRS = 15  # Max retransmissions of one TCP segment, like Linux's tcp_retries2.

# A callback that receives a datagram as (payload, source address, whether it is corrupted).
Receiver = Callable[[Any, Address, bool], None]


@dataclass(frozen=True, slots=True)
class BurstLoss:
    """Bursty loss: a two-state Markov chain (good and bad) that steps with every packet.

    Source: Gilbert 1960, Elliott 1963.
    """

    enter: float = 0.01
    leave: float = 0.2
    loss: float = 0.8


@dataclass(frozen=True, slots=True)
class Weather:
    """Network conditions between any two peers. Rates such as `loss` are per-packet probabilities."""

    latency: Latency = field(default_factory=Uniform)
    loss: float = 0.0
    burst: BurstLoss | None = None
    duplication: float = 0.0
    reordering: float = 0.0
    reorder_delay: float = 0.05
    corruption: float = 0.0
    mtu: int = 1500
    mapping_seconds: float = 30.0  # How long a NAT mapping stays open after the last outgoing packet.
    # TCP's retransmission timeout in seconds. RFC 6298 says at least 1 s; Linux uses 200 ms.
    retransmit_after: float = 0.2


@dataclass(frozen=True, slots=True)
class Wall:
    """A one-way partition. Packets from `sources` to `targets` are lost, or with `hold` delayed."""

    name: str
    sources: frozenset[int]
    targets: frozenset[int]
    hold: bool = False

    def stops(self, source: int, target: int) -> bool:
        return source in self.sources and target in self.targets


@dataclass(frozen=True, slots=True)
class Detour:
    """An alternative route for streams between two groups, which bypasses partitions and NAT."""

    name: str
    here: frozenset[int]
    there: frozenset[int]
    delay: float

    def leads(self, source: int, target: int) -> bool:
        """Return whether this detour connects the two peers."""
        return (source in self.here and target in self.there) or (
            source in self.there and target in self.here
        )


class Network:
    """Peer addresses, network conditions and partitions."""

    def __init__(self, kernel: Kernel, weather: Weather, carrier: Carrier) -> None:
        self.kernel = kernel
        self.weather = weather
        self.carrier = carrier
        self.owner_at: dict[Address, int] = {}
        self.addresses: list[Address] = []
        self.accepts: list[bool] = []  # False: the peer accepts no inbound connections (NAT).
        self.udp_blocked: list[bool] = []
        self.on_change: list[Callable[[], None]] = []
        self.fate: dict[str, int] = {}  # Dropped packets, counted by reason.
        self.packets_sent: list[int] = []
        self.bytes_sent: list[int] = []
        self._receivers: list[Receiver | None] = []
        self._generators: list[Random] = []
        self.walls: list[Wall] = []
        self.detours: list[Detour] = []
        self._held: list[tuple[Wall, int, int, Address, Any, int, bool]] = []
        self._in_burst: dict[tuple[int, int], bool] = {}
        self._mappings: dict[tuple[int, int], float] = {}

    @property
    def weather(self) -> Weather:
        """The current network conditions."""
        return self._weather

    @weather.setter
    def weather(self, weather: Weather) -> None:
        self._weather = weather
        # Fast path: without impairments, only the delay is sampled.
        self._fair = not (
            weather.loss or weather.burst or weather.corruption or weather.duplication or weather.reordering
        )
        self._delay = weather.latency.delay
        self._mean_delay = getattr(weather.latency, "mean", weather.latency.delay)
        self.stream_loss = weather.loss
        if weather.burst is not None:
            burst = weather.burst
            self.stream_loss = max(weather.loss, burst.loss * burst.enter / (burst.enter + burst.leave))

    # --- addresses --------------------------------------------------------------------------------

    def add(self, address: Address, *, accepts: bool = True, udp_blocked: bool = False) -> int:
        """Add a peer and return its index, which must match its index in the kernel."""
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
        """Deliver this peer's packets to `receiver`, or drop them if it is None."""
        self._receivers[index] = receiver

    def move(self, index: int, address: Address) -> None:
        """Give a peer another address; packets to the old one are lost."""
        self.owner_at.pop(self.addresses[index], None)
        self.addresses[index] = address
        self.owner_at[address] = index

    # --- partitions -------------------------------------------------------------------------------

    def raise_wall(self, wall: Wall) -> None:
        """Start a partition. It also stops packets that are already in flight."""
        self.walls.append(wall)

    def drop_wall(self, name: str) -> None:
        """Remove all partitions with this name, and resend the packets that they held, in order."""
        self.walls = [wall for wall in self.walls if wall.name != name]
        self._changed()

    def drop_all_walls(self) -> None:
        """Remove all partitions."""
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
        """Return a partition that blocks traffic from `source` to `target`, if any."""
        for wall in self.walls:
            if wall.stops(source, target):
                return wall
        return None

    def reachable(self, source: int, target: int) -> bool:
        """Return whether packets pass in both directions, as a stream requires."""
        return not self.walls or not (self.wall_between(source, target) or self.wall_between(target, source))

    def open_detour(self, detour: Detour) -> None:
        """Add an alternative route for streams."""
        self.detours.append(detour)

    def close_detour(self, detour: Detour) -> None:
        """Remove a detour; the streams that use it stall."""
        self.detours = [each for each in self.detours if each is not detour]

    def way(self, source: int, target: int) -> tuple[bool, Detour | None]:
        """Return whether a new stream can reach `target`, and the detour that it needs, if any."""
        if self.accepts[target] and self.reachable(source, target):
            return True, None
        found = next((each for each in self.detours if each.leads(source, target)), None)
        return found is not None, found

    # --- datagrams -----------------------------------------------------------------------

    def send(self, source: int, address: Address, payload: Any, size: int) -> None:
        """Send a datagram of `size` bytes. It may be lost, delayed, duplicated or corrupted."""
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
        bad = self._in_burst.get((source, target), False)
        if generator.random() < (burst.leave if bad else burst.enter):
            bad = not bad
            self._in_burst[source, target] = bad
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
        """Sample the delay of one stream segment, including retransmissions with exponential backoff."""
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
        """Return the mean delay of a packet."""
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
