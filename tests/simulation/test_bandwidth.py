"""Bandwidth models (carriers), checked against arithmetic, each other and exact max-min fairness."""

from collections.abc import Sequence
from random import Random
from typing import Any

import pytest

from ringgossip.simulation.kernel import Kernel
from ringgossip.simulation.net.bandwidth import PIECE, Carrier, Fluid, Pieces, Unlimited
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.release_cases import seed_cases

MB = 1_000_000.0


def max_min_rates(
    flows: Sequence[tuple[int, int]], up: Sequence[float | None], down: Sequence[float | None]
) -> list[float]:
    """Return the max-min fair rate of every flow `(source, target)`; `inf` where nothing limits it.

    Progressive filling: raise all rates equally until a link saturates, fix its flows, and repeat.
    Source: Bertsekas and Gallager, Data Networks (1992), section 6.5.2.
    """
    rates = [float("inf")] * len(flows)
    room: dict[tuple[str, int], float] = {}
    users: dict[tuple[str, int], list[int]] = {}
    for number, (source, target) in enumerate(flows):
        for key, limit in ((("up", source), up[source]), (("down", target), down[target])):
            if limit is not None:
                room.setdefault(key, float(limit))
                users.setdefault(key, []).append(number)
    active = dict.fromkeys(number for members in users.values() for number in members)
    while active:
        share, tightest = min(
            (room[key] / count, key)
            for key, members in users.items()
            if (count := sum(1 for number in members if number in active))
        )
        for number in [number for number in users[tightest] if number in active]:
            rates[number] = share
            del active[number]
            source, target = flows[number]
            for key in (("up", source), ("down", target)):
                if key in room:
                    room[key] = max(0.0, room[key] - share)
    return rates


class Pipe:
    """A zero-latency stream that records what it receives."""

    def __init__(self, kernel: Kernel, carrier: Carrier, source: int, target: int) -> None:
        self.kernel, self.carrier, self.source, self.target = kernel, carrier, source, target
        self.closed = False
        self.clear = 0.0
        self.arrived: list[tuple[Any, float]] = []
        self.left: list[tuple[Any, float]] = []
        self.first: list[Any] = []
        self.bytes = 0
        self.max_rate = float("inf")

    def clear_at(self, departure: float) -> float:
        self.clear = max(departure, self.clear + 1e-9)
        return self.clear

    def body_clear_at(self, departure: float, size: int) -> float:
        return self.clear_at(departure)

    def is_lossy(self) -> bool:
        return self.max_rate < float("inf")

    def begin_body(self, size: int, now: float) -> float:
        return self.max_rate

    def window(self, rate: float) -> float:
        return 0.0

    def arrive(self, item: Any, size: int, first: bool, last: bool) -> None:
        self.bytes += size
        self.carrier.delivered(self, size)
        if first:
            self.first.append(item)
        if last:
            self.arrived.append((item, self.kernel.now))

    def departed(self, item: Any) -> None:
        self.left.append((item, self.kernel.now))


def build(
    kind: type[Pieces] | type[Fluid], up: list[float | None], down: list[float | None]
) -> tuple[Kernel, Any]:
    kernel = Kernel(1)
    carrier = kind(kernel)
    for rates in zip(up, down, strict=True):
        kernel.add_owner()
        carrier.add(*rates)
    return kernel, carrier


@pytest.mark.parametrize("kind", [Pieces, Fluid])
@pytest.mark.parametrize(("up", "down"), [(MB, None), (None, MB), (MB, 4 * MB), (4 * MB, MB)])
def test_transfer_time_is_set_by_the_slower_end(
    kind: type[Pieces] | type[Fluid], up: float | None, down: float | None
) -> None:
    kernel, carrier = build(kind, [up, None], [None, down])
    pipe = Pipe(kernel, carrier, 0, 1)
    carrier.body(pipe, "body", 2_000_000)
    kernel.run(100.0)
    assert pipe.first == ["body"]
    assert pipe.bytes == 2_000_000
    assert pipe.arrived == [("body", pytest.approx(2.0, rel=0.02))]


@pytest.mark.parametrize("kind", [Pieces, Fluid, Unlimited])
def test_bodies_arrive_in_order_and_report_departure(kind: Any) -> None:
    kernel, carrier = build(kind, [MB, None], [None, MB])
    pipe = Pipe(kernel, carrier, 0, 1)
    for item in range(5):
        carrier.body(pipe, item, 100_000)
    kernel.run(100.0)
    assert [item for item, _ in pipe.arrived] == list(range(5)) == [item for item, _ in pipe.left]


def test_world_selects_a_queueing_carrier_for_limited_links() -> None:
    assert isinstance(World([PeerSpec("a", up=1e6), PeerSpec("b")]).carrier, Pieces)
    assert isinstance(World([PeerSpec("a", down=1e6)], carrier="fluid").carrier, Fluid)
    assert isinstance(World(2).carrier, Unlimited)


def test_without_limits_there_is_no_queue() -> None:
    kernel, carrier = build(Pieces, [None, None], [None, None])
    pipe = Pipe(kernel, carrier, 0, 1)
    carrier.body(pipe, "body", 10_000_000)
    kernel.run(1.0)
    assert pipe.arrived[0][1] < 1e-3


def test_control_messages_overtake_bodies_after_the_current_piece() -> None:
    kernel, carrier = build(Pieces, [MB, None], [None, None])
    bulk, other = Pipe(kernel, carrier, 0, 1), Pipe(kernel, carrier, 0, 1)
    carrier.body(bulk, "body", 1_000_000)
    heard: list[float] = []
    kernel.at(0.1, 0, -1, carrier.message, other, "message", 100)
    kernel.at(0.1, 0, -1, lambda: carrier.datagram(0, 1, 100, 0.0, lambda: heard.append(kernel.now)))
    kernel.run(10.0)
    one_piece = PIECE / MB
    assert 0.1 < other.arrived[0][1] < 0.1 + one_piece + 0.001
    assert 0.1 < heard[0] < 0.1 + one_piece + 0.001


def test_control_messages_overtake_bodies_at_the_receiver() -> None:
    kernel, carrier = build(Pieces, [None, None, None], [None, MB, None])
    bulk, other = Pipe(kernel, carrier, 0, 1), Pipe(kernel, carrier, 2, 1)
    carrier.body(bulk, "body", 1_000_000)
    kernel.at(0.1, 2, -1, carrier.message, other, "message", 100)
    kernel.run(10.0)
    assert other.arrived[0][1] < 0.1 + PIECE / MB + 0.001


def test_streams_of_one_uplink_take_turns() -> None:
    kernel, carrier = build(Pieces, [MB, None, None], [None, None, None])
    pipes = [Pipe(kernel, carrier, 0, target) for target in (1, 2)]
    for pipe in pipes:
        carrier.body(pipe, "body", 1_000_000)
    kernel.run(1.0)
    assert pipes[0].bytes == pytest.approx(pipes[1].bytes, abs=2 * PIECE)


def test_a_slow_receiver_does_not_hold_up_the_others() -> None:
    kernel, carrier = build(Pieces, [MB, None, None], [None, 0.01 * MB, None])
    slow, quick = Pipe(kernel, carrier, 0, 1), Pipe(kernel, carrier, 0, 2)
    carrier.body(slow, "body", 10_000_000)
    carrier.body(quick, "body", 4_000_000)
    kernel.run(20.0)
    assert quick.arrived[0][1] < 4.0 / 0.99 + 0.6


@pytest.mark.parametrize("kind", [Pieces, Fluid])
def test_a_closed_stream_frees_its_share(kind: type[Pieces] | type[Fluid]) -> None:
    kernel, carrier = build(kind, [MB, None, None], [None, None, None])
    first, second = Pipe(kernel, carrier, 0, 1), Pipe(kernel, carrier, 0, 2)
    carrier.body(first, "body", 10_000_000)
    carrier.body(second, "body", 1_500_000)
    kernel.run(1.0)
    first.closed = True
    carrier.close(first)
    kernel.run(50.0)
    assert second.arrived[0][1] == pytest.approx(2.0, rel=0.05)
    assert not first.arrived


def test_max_min_rates_match_hand_calculation() -> None:
    # Peer 1 is limited by its own uplink; peer 0 gets the rest of the shared downlink.
    assert max_min_rates([(0, 2), (1, 2)], [100.0, 10.0, None], [None, None, 50.0]) == [40.0, 10.0]
    assert max_min_rates([(0, 1), (0, 2), (0, 1)], [30.0, None, None], [None] * 3) == [10.0] * 3
    assert max_min_rates([(0, 1)], [None, None], [None, None]) == [float("inf")]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seed_cases(6, in_gate=1))
def test_pieces_carrier_approximates_max_min_fairness(seed: int) -> None:
    generator = Random(seed)
    peers = 8
    rates: list[float | None] = [MB * (1 + 9 * generator.random()) for _ in range(2 * peers)]
    flows = [(i, j) for i in range(peers) for j in range(peers) if i != j and generator.random() < 0.3]
    exact = max_min_rates(flows, rates[:peers], rates[peers:])
    kernel, carrier = build(Pieces, rates[:peers], rates[peers:])
    pipes = [Pipe(kernel, carrier, *flow) for flow in flows]
    for pipe in pipes:
        carrier.body(pipe, "endless", 10**12)
    kernel.run(10.0)
    start = [pipe.bytes for pipe in pipes]
    kernel.run(40.0)
    measured = [(pipe.bytes - before) / 30.0 for pipe, before in zip(pipes, start, strict=True)]
    # Short queues make individual shares slightly unequal, but the sum and the median must match.
    ratios = sorted(m / e for m, e in zip(measured, exact, strict=True))
    assert sum(measured) == pytest.approx(sum(exact), rel=0.03)
    assert ratios[len(ratios) // 2] == pytest.approx(1.0, abs=0.05)
    assert 0.8 < ratios[0] <= ratios[-1] < 1.25


@pytest.mark.parametrize("seed", range(4))
def test_fluid_carrier_respects_limits_and_matches_pieces(seed: int) -> None:
    generator = Random(seed)
    peers = 6
    rates: list[float | None] = [MB * (1 + 3 * generator.random()) for _ in range(2 * peers)]
    flows = [(i, j) for i in range(peers) for j in range(peers) if i != j]
    finish = {}
    for kind in (Pieces, Fluid):
        kernel, carrier = build(kind, rates[:peers], rates[peers:])
        pipes = [Pipe(kernel, carrier, *flow) for flow in flows]
        for pipe in pipes:
            carrier.body(pipe, "body", 1_000_000)
        kernel.run(1000.0)
        finish[kind] = max(pipe.arrived[0][1] for pipe in pipes)
        bound = max((peers - 1) * MB / rate for rate in rates if rate)
        assert finish[kind] >= bound * 0.999
    assert finish[Fluid] == pytest.approx(finish[Pieces], rel=0.15)


def exact_times(
    flows: list[tuple[int, int]], sizes: list[float], up: list[float | None], down: list[float | None]
) -> list[float]:
    """Return each flow's end time under max-min fairness, recomputing the rates whenever a flow ends."""
    left, now, ends = dict(enumerate(sizes)), 0.0, [0.0] * len(flows)
    while left:
        rates = dict(zip(left, max_min_rates([flows[number] for number in left], up, down), strict=True))
        step = min(left[number] / rates[number] for number in left)
        now += step
        for number in list(left):
            left[number] -= rates[number] * step
            if left[number] <= 1.0:
                ends[number] = now
                del left[number]
    return ends


@pytest.mark.parametrize(("kind", "tolerance"), [(Pieces, 0.05), (Fluid, 0.10)])
@pytest.mark.parametrize("seed", range(3))
def test_median_and_p90_finish_times_match_max_min_fairness(
    kind: type[Pieces] | type[Fluid], tolerance: float, seed: int
) -> None:
    generator = Random(seed)
    peers = 16
    up: list[float | None] = [MB * (1 + 2 * generator.random()) for _ in range(peers)]
    down: list[float | None] = [3 * rate for rate in up if rate is not None]
    flows = [(generator.randrange(peers), target) for target in range(peers) for _ in range(6)]
    flows = list(dict.fromkeys((source, target) for source, target in flows if source != target))
    sizes = [MB * (1 + generator.random()) for _ in flows]
    exact = sorted(exact_times(flows, sizes, up, down))
    kernel, carrier = build(kind, up, down)
    pipes = [Pipe(kernel, carrier, *flow) for flow in flows]
    for pipe, size in zip(pipes, sizes, strict=True):
        carrier.body(pipe, "body", int(size))
    kernel.run(1000.0)
    measured = sorted(pipe.arrived[0][1] for pipe in pipes)
    for share in (0.5, 0.9):
        index = int(share * len(flows))
        assert measured[index] == pytest.approx(exact[index], rel=tolerance), share


@pytest.mark.parametrize("kind", [Pieces, Fluid, Unlimited])
def test_bodies_leave_no_faster_than_congestion_control_allows(kind: Any) -> None:
    kernel, carrier = build(kind, [10 * MB, None], [None, None])
    pipe = Pipe(kernel, carrier, 0, 1)
    pipe.max_rate = MB
    for item in range(3):
        carrier.body(pipe, item, 1_000_000)
    kernel.run(100.0)
    assert [when for _, when in pipe.arrived] == pytest.approx([1.0, 2.0, 3.0], abs=0.02)


def test_loss_limited_body_signals_first_piece_and_lets_messages_pass() -> None:
    kernel = Kernel(1)
    carrier = Unlimited(kernel)
    for _ in range(2):
        carrier.add(None, None)
    pipe = Pipe(kernel, carrier, 0, 1)
    pipe.max_rate = PIECE
    for name in ("one", "two"):
        carrier.body(pipe, name, 4 * PIECE)
    kernel.run(1.5)
    assert (pipe.first, pipe.arrived, pipe.left) == (["one"], [], [])
    carrier.message(pipe, "message", 10)
    kernel.run(100)
    times = [(item, round(at, 3)) for item, at in pipe.arrived]
    assert times == [("message", 1.5), ("one", 4.0), ("two", 8.0)] and pipe.first == ["one", "message", "two"]
    assert [item for item, _ in pipe.left] == ["one", "two"] and carrier.sent(0) == 8 * PIECE + 10
