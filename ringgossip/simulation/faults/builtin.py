"""Process, clock, disk and network faults. Byzantine members are in `byzantine`.

Each random fault has its own generator, keyed by its start time, so that removing one fault from a plan does
not change the others.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from random import Random

from ringgossip.simulation.faults import Fault, Undo
from ringgossip.simulation.net.links import ends_of
from ringgossip.simulation.net.network import BurstLoss, Wall
from ringgossip.simulation.net.network import Detour as Way
from ringgossip.simulation.world import World


def _cut(
    world: World, what: str, here: Iterable[int], there: Iterable[int], one_way: bool, hold: bool = False
) -> Callable[[], None]:
    """Block the packets between two groups, and return the function that heals the cut."""
    name, sources, targets = world.new_name(what), frozenset(here), frozenset(there)
    world.network.raise_wall(Wall(name, sources, targets, hold))
    if not one_way:
        world.network.raise_wall(Wall(name, targets, sources, hold))
    return lambda: world.network.drop_wall(name)


def _outside(world: World, *group: int) -> frozenset[int]:
    return frozenset(range(len(world.nodes))).difference(group)


def below(generator: Random, bound: int) -> int:
    """Return an integer in [0, bound), using only `random()`, which is stable across Python versions."""
    return int(generator.random() * bound)


# --- processes and machines -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Churn(Fault):
    """Peers come and go: one stops about every `every` seconds and returns after about `away` seconds."""

    every: float = 5.0
    away: float = 10.0
    share_leaving: float = 0.5  # The fraction that leave gracefully; the rest crash.
    seconds: float | None = 60.0

    def begin(self, world: World) -> Undo:
        generator = world.kernel.generator("churn", self.at)
        over = False
        gone: list[int] = []

        def go() -> None:
            if over:
                return
            running = [node.index for node in world.nodes if node.running and not node.stranger]
            # Keep at least two peers running, so that there is still a cluster.
            if len(running) > 2:
                index = running[below(generator, len(running))]
                if generator.random() < self.share_leaving:
                    world.leave(index)
                else:
                    world.crash(index, machine=generator.random() < 0.5)
                gone.append(index)
                world.kernel.after(self.away * (0.5 + generator.random()), come, index)
            world.kernel.after(self.every * (0.5 + generator.random()), go)

        def come(index: int) -> None:
            if index in gone:
                gone.remove(index)
                world.restart(index)

        def end() -> None:
            nonlocal over
            over = True
            for index in list(gone):
                come(index)

        world.kernel.after(self.every * generator.random(), go)
        return end


@dataclass(frozen=True, slots=True)
class PowerCut(Fault):
    """Machines lose power together and boot together."""

    peers: tuple[int, ...] = ()  # empty means all peers
    seconds: float | None = 10.0
    within: float = 1.0  # They restart within this many seconds of each other.

    def begin(self, world: World) -> Undo:
        generator = world.kernel.generator("power", self.at)
        named = self.peers or tuple(node.index for node in world.nodes if not node.stranger)
        powered_off = [index for index in named if world.nodes[index].running]
        for index in powered_off:
            world.crash(index, machine=True)

        def end() -> None:
            for index in powered_off:
                world.kernel.after(self.within * generator.random(), world.restart, index)

        return end


@dataclass(frozen=True, slots=True)
class Crash(Fault):
    """A process or its whole machine crashes, and restarts after `seconds`."""

    peer: int
    seconds: float | None = 5.0
    machine: bool = False  # No TCP resets are sent, and unsynced writes may be lost.
    wipe: bool = False  # The disk is empty afterwards.

    def begin(self, world: World) -> Undo:
        if not world.nodes[self.peer].running:
            return None
        world.crash(self.peer, machine=self.machine)
        if self.wipe:
            world.wipe(self.peer)
        return lambda: world.restart(self.peer)


@dataclass(frozen=True, slots=True)
class Pause(Fault):
    """A process stalls, as under a debugger, on a swapping host, or while another thread holds the GIL."""

    peer: int
    seconds: float | None = 5.0

    def begin(self, world: World) -> Undo:
        node = world.nodes[self.peer]
        return world.faults.overlap(
            "pause", self.peer, self, lambda all_: node.pause() if all_ else node.resume()
        )


@dataclass(frozen=True, slots=True)
class Slow(Fault):
    """A slow CPU: each input takes `service` seconds to process."""

    peer: int
    service: float = 0.01
    seconds: float | None = 10.0

    def begin(self, world: World) -> Undo:
        node = world.nodes[self.peer]

        def put(services: list[float]) -> None:
            node.service = max(services, default=0.0)

        return world.faults.overlap("slow", self.peer, self.service, put)


@dataclass(frozen=True, slots=True)
class Leave(Fault):
    """A peer leaves gracefully, and restarts after `seconds`."""

    peer: int
    seconds: float | None = 10.0

    def begin(self, world: World) -> Undo:
        if not world.nodes[self.peer].running:
            return None
        world.leave(self.peer)
        return lambda: world.restart(self.peer)


# --- clocks ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ClockDrift(Fault):
    """A clock runs fast by the fraction `share` (slow if negative). The accumulated offset remains."""

    peer: int
    share: float = 0.05
    seconds: float | None = 60.0

    def begin(self, world: World) -> Undo:
        node = world.nodes[self.peer]

        def put(shares: list[float]) -> None:
            node.clock.set_drift(shares[-1] if shares else 0.0)
            node.clock_changed()

        return world.faults.overlap("drift", self.peer, max(-0.5, min(1.0, self.share)), put)


@dataclass(frozen=True, slots=True)
class WallClockStep(Fault):
    """The wall clock steps forward or back by `by` seconds. The monotonic clock is unaffected."""

    word = "wall_clock"
    peer: int
    by: float = -86400.0

    def begin(self, world: World) -> Undo:
        world.nodes[self.peer].clock.wall_offset += self.by
        return None


@dataclass(frozen=True, slots=True)
class ClockJump(Fault):
    """A peer's monotonic and wall clocks jump forward permanently."""

    peer: int
    by: float = 3600.0

    def begin(self, world: World) -> Undo:
        node = world.nodes[self.peer]
        node.clock.offset += max(0.0, self.by)
        node.clock_changed()
        return None


# --- disks ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DiskTrouble(Fault):
    """Every write fails, as on a full or broken disk. With `reads`, every read fails too."""

    peer: int
    reason: str = "no space left on the disk"
    seconds: float | None = 20.0
    reads: bool = False

    def begin(self, world: World) -> Undo:
        disk = world.nodes[self.peer].disk

        def put(active: list[DiskTrouble]) -> None:
            disk.write_error = active[-1].reason if active else None
            disk.unreadable = any(each.reads for each in active)

        return world.faults.overlap("trouble", self.peer, self, put)


@dataclass(frozen=True, slots=True)
class BucketOutage(Fault):
    """Every request to the bucket fails, as with an outage of its provider."""

    reason: str = "its server has an error (HTTP 503)"
    seconds: float | None = 60.0

    def begin(self, world: World) -> Undo:
        def put(outages: list[BucketOutage]) -> None:
            world.nodes[0].shared.bucket.outage = outages[-1].reason if outages else ""

        return world.faults.overlap("bucket", 0, self, put)


@dataclass(frozen=True, slots=True)
class BucketUnmounted(Fault):
    """The peers that have used the bucket find it empty, without its marker. What they write is lost."""

    seconds: float | None = 60.0

    def begin(self, world: World) -> Undo:
        def put(active: list[BucketUnmounted]) -> None:
            world.nodes[0].shared.bucket.is_unmounted = bool(active)

        return world.faults.overlap("mount", 0, self, put)


@dataclass(frozen=True, slots=True)
class BitRot(Fault):
    """One stored chunk is silently corrupted. `chance` (0 to 1) selects the chunk."""

    peer: int
    chance: float = 0.0

    def begin(self, world: World) -> Undo:
        disk = world.nodes[self.peer].disk
        roots = sorted({holding.record.root for holding in disk.holdings.values()})
        chunks = [(root, index) for root in roots for index in range(disk.manifests[root].chunk_count)]
        if chunks:
            disk.damaged[chunks[int(self.chance * len(chunks)) % len(chunks)]] = b"rot".ljust(32, b"\0")
        return None


@dataclass(frozen=True, slots=True)
class TornWrites(Fault):
    """Power fails while chunks are being written: some are torn, but the index lists them as present.

    The peer must rehash its partial downloads after the crash before it trusts them.
    """

    peer: int
    seconds: float | None = 5.0  # How long the machine stays off.

    def begin(self, world: World) -> Undo:
        if not world.nodes[self.peer].running:
            return None
        world.nodes[self.peer].disk.tearing = True
        world.crash(self.peer, machine=True)
        world.nodes[self.peer].disk.tearing = False
        return lambda: world.restart(self.peer)


@dataclass(frozen=True, slots=True)
class LostWrites(Fault):
    """A disk acknowledges syncs but keeps the data in its volatile cache, and then loses power.

    Software cannot detect this: sequences may be reused, and confirmed copies are lost. The cluster must
    still converge.
    """

    peer: int
    lying: float = 10.0  # Seconds for which the disk fakes its syncs before the power fails.
    seconds: float | None = 20.0  # Seconds from the start of the fault until the machine restarts.

    def begin(self, world: World) -> Undo:
        node = world.nodes[self.peer]
        node.disk.ignores_sync = True
        # This origin may now unknowingly sign two records with the same sequence.
        world.checks.forgetful[node.name] = None

        def cut() -> None:
            if node.running and node.disk.ignores_sync:
                world.crash(self.peer, machine=True)
            node.disk.ignores_sync = False

        def end() -> None:
            cut()
            world.restart(self.peer)

        world.kernel.after(min(self.lying, self.seconds or self.lying), cut)
        return end


@dataclass(frozen=True, slots=True)
class SlowDisk(Fault):
    """Every sync takes `sync` seconds, as on a worn or shared disk. Downloads wait for it to begin."""

    peer: int
    sync: float = 0.5
    seconds: float | None = 20.0

    def begin(self, world: World) -> Undo:
        disk = world.nodes[self.peer].disk
        usual = world.specs[self.peer].disk

        def put(syncs: list[float]) -> None:
            disk.times = replace(disk.times, sync=max(syncs, default=usual.sync))
            disk.is_busy = bool(syncs)

        return world.faults.overlap("slow disk", self.peer, self.sync, put)


# --- the network ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Partition(Fault):
    """Blocks traffic between two groups; with `one_way`, only traffic from `group` to `others`."""

    group: tuple[int, ...]
    others: tuple[int, ...] = ()  # The second group; empty means all peers outside `group`.
    seconds: float | None = 20.0
    one_way: bool = False
    hold: bool = False  # Delay packets until the partition heals, instead of dropping them.

    def begin(self, world: World) -> Undo:
        others = self.others or _outside(world, *self.group)
        return _cut(world, "partition", self.group, others, self.one_way, self.hold)


@dataclass(frozen=True, slots=True)
class Flap(Fault):
    """A peer's network alternates between being up for `up` seconds and down for `down` seconds."""

    peer: int
    up: float = 1.0
    down: float = 1.0
    seconds: float | None = 20.0

    def begin(self, world: World) -> Undo:
        over = False
        heal: list[Callable[[], None]] = []

        def fall() -> None:
            if not over:
                heal.append(_cut(world, "partition", [self.peer], _outside(world, self.peer), one_way=False))
                world.kernel.after(self.down, rise)

        def rise() -> None:
            while heal:
                heal.pop()()
            if not over:
                world.kernel.after(self.up, fall)

        def end() -> None:
            nonlocal over
            over = True
            rise()

        fall()
        return end


@dataclass(frozen=True, slots=True)
class ResetLinks(Fault):
    """A middlebox between two peers resets their connections."""

    one: int
    other: int

    def begin(self, world: World) -> Undo:
        for end in ends_of(world.links, self.one, self.other):
            world.links.reset(end)
        return None


@dataclass(frozen=True, slots=True)
class BadWeather(Fault):
    """Packet loss, duplication, reordering or corruption increases across the whole network."""

    loss: float = 0.0
    duplication: float = 0.0
    reordering: float = 0.0
    corruption: float = 0.0
    burst: bool = False
    seconds: float | None = 20.0

    def begin(self, world: World) -> Undo:
        fair = world.fair_weather

        def put(bad: list[BadWeather]) -> None:
            world.network.weather = replace(
                fair,
                loss=max([fair.loss, *(each.loss for each in bad)]),
                duplication=max([fair.duplication, *(each.duplication for each in bad)]),
                reordering=max([fair.reordering, *(each.reordering for each in bad)]),
                corruption=max([fair.corruption, *(each.corruption for each in bad)]),
                burst=BurstLoss() if any(each.burst for each in bad) else fair.burst,
            )

        return world.faults.overlap("weather", -1, self, put)


@dataclass(frozen=True, slots=True)
class BlockUdp(Fault):
    """A firewall drops a peer's datagrams, both ways."""

    peer: int
    seconds: float | None = None

    def begin(self, world: World) -> Undo:
        blocked, usual = world.network.udp_blocked, world.specs[self.peer].udp_blocked
        return world.faults.overlap(
            "udp", self.peer, True, lambda all_: blocked.__setitem__(self.peer, usual or bool(all_))
        )


@dataclass(frozen=True, slots=True)
class Move(Fault):
    """A node gets a new address. Its process restarts, or keeps running without being notified.

    A process that keeps running loses its links, and the remote ends notice only when they next send.
    """

    peer: int
    restart: bool = True

    def begin(self, world: World) -> Undo:
        world.move(self.peer, restart=self.restart)
        if not self.restart:
            for end in list(world.links.ends[self.peer].values()):
                world.links.break_end(end, "the address is gone")
        return None


@dataclass(frozen=True, slots=True)
class Clog(Fault):
    """Traffic from `one` to `other` is held back, and delivered when the fault ends."""

    one: int
    other: int
    seconds: float | None = 10.0

    def begin(self, world: World) -> Undo:
        return _cut(world, "clog", [self.one], [self.other], one_way=True, hold=True)


@dataclass(frozen=True, slots=True)
class Swizzle(Fault):
    """Peers are clogged one by one in a random order, then freed one by one in another.

    Source: FoundationDB's swizzle-clogging (Wilson, Strange Loop 2014).
    """

    peers: tuple[int, ...] = ()  # The peers to clog; empty means a random half of all peers.
    step: float = 1.0
    seconds: float | None = 20.0

    def begin(self, world: World) -> Undo:
        generator = world.kernel.generator("swizzle", self.at)
        chosen = list(self.peers) or [i for i in range(len(world.nodes)) if generator.random() < 0.5]
        clogged: dict[int, Callable[[], None]] = {}
        over = False

        def clog(index: int) -> None:
            if not over:
                clogged[index] = _cut(world, "swizzle", [index], _outside(world, index), False, hold=True)

        def free(index: int) -> None:
            if index in clogged:
                clogged.pop(index)()

        def shuffled() -> list[int]:
            order = list(chosen)
            for position in range(len(order) - 1, 0, -1):
                other = below(generator, position + 1)
                order[position], order[other] = order[other], order[position]
            return order

        def end() -> None:
            nonlocal over
            over = True
            for number, index in enumerate(shuffled()):
                world.kernel.after(self.step * number, free, index)

        for number, index in enumerate(shuffled()):
            world.kernel.after(self.step * number, clog, index)
        return end


@dataclass(frozen=True, slots=True)
class HalfOpen(Fault):
    """The links between two peers become half-open: one end is gone, and the other does not know."""

    one: int  # The peer whose ends of the links are reset.
    other: int  # The peer that considers the links open until it next sends.

    def begin(self, world: World) -> Undo:
        for end in ends_of(world.links, self.one, self.other):
            world.links.break_end(end, "connection reset")
        return None


@dataclass(frozen=True, slots=True)
class RingCut(Fault):
    """Peers form a ring, and each reaches only `reach` neighbours on either side.

    With `one_way`, each peer reaches only the `reach` peers that follow it.
    """

    reach: int = 2
    seconds: float | None = 20.0
    one_way: bool = False

    def begin(self, world: World) -> Undo:
        name, count = world.new_name("ring"), len(world.nodes)
        for index in range(count):
            first = 0 if self.one_way else -self.reach
            near = {(index + step) % count for step in range(first, self.reach + 1)}
            far = frozenset(range(count)) - near
            if far:
                world.network.raise_wall(Wall(name, frozenset((index,)), far))
        return lambda: world.network.drop_wall(name)


@dataclass(frozen=True, slots=True)
class Bridge(Fault):
    """Two halves reach each other only through `peer`. With `one_way`, only first to second is blocked."""

    peer: int
    seconds: float | None = 20.0
    one_way: bool = False

    def begin(self, world: World) -> Undo:
        left = frozenset(range(len(world.nodes) // 2)) - {self.peer}
        return _cut(world, "bridge", left, _outside(world, self.peer, *left), self.one_way)


@dataclass(frozen=True, slots=True)
class ThinLine(Fault):
    """Sets a peer's bandwidth to `up` and `down` bytes per second. Requires the `pieces` carrier."""

    peer: int
    up: float = 125_000.0
    down: float = 1_250_000.0
    seconds: float | None = 30.0

    def begin(self, world: World) -> Undo:
        spec = world.specs[self.peer]

        def put(thin: list[ThinLine]) -> None:
            up, down = (thin[-1].up, thin[-1].down) if thin else (spec.up, spec.down)
            world.limit(self.peer, up, down)

        return world.faults.overlap("line", self.peer, self, put)


@dataclass(frozen=True, slots=True)
class CloseDoor(Fault):
    """A peer accepts no inbound connections for a while. Existing connections stay open."""

    peer: int
    seconds: float | None = 30.0

    def begin(self, world: World) -> Undo:
        accepts, usual = world.network.accepts, world.specs[self.peer].accepts
        return world.faults.overlap(
            "door", self.peer, True, lambda all_: accepts.__setitem__(self.peer, usual and not all_)
        )


# --- alternative routes: HTTPS, ssh, or a relay through a third member ----------------------------
# A partition blocks the direct route. A detour carries streams (but not datagrams) around it, with extra
# delay. A story can thus cut one route after another, as `net/routes/` would experience it.


@dataclass(frozen=True, slots=True)
class Detour(Fault):
    """Links between two groups get an alternative route that bypasses partitions and NAT."""

    group: tuple[int, ...]
    others: tuple[int, ...] = ()  # The second group; empty means all peers outside `group`.
    delay: float = 0.02  # Extra one-way delay compared with the direct route.
    seconds: float | None = 30.0

    def begin(self, world: World) -> Undo:
        here = frozenset(self.group)
        there = frozenset(self.others or _outside(world, *here))
        way = Way(world.new_name("detour"), here, there, self.delay)
        world.network.open_detour(way)
        return lambda: world.network.close_detour(way)
