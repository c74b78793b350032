"""The TCP model: windows and connection counts against arithmetic, whole transfers against the kernel."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ringgossip.config.settings import Streams
from ringgossip.errors import ConfigError
from ringgossip.protocol.upload.stream_count import FIRST, IDLE_TIMEOUT
from ringgossip.simulation.net.links import Direction
from ringgossip.simulation.net.network import Constant, Detour, Weather
from ringgossip.simulation.net.tcp import INITIAL_WINDOW, MAX_WINDOW, Connections, Sender
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.stories.schema import read_story
from ringgossip.simulation.world import World

MB, MIB = 10**6, 2**20
BBR, CUBIC = Streams(), Streams(congestion="system")
ONE_BBR, ONE_CUBIC = replace(BBR, per_peer=1), replace(CUBIC, per_peer=1)


def steady_rate(streams: Streams, rtt: float, loss: float) -> float:
    """Return the rate of a saturated link, in bytes a second, after 2 GiB."""
    connections, now, seconds = Connections(Sender(streams), 16), 0.0, 0.0
    for _ in range(2048):
        seconds = connections.send(MIB, 100 * MIB, now, rtt, loss)
        now += seconds
    return MIB / seconds


def test_slow_start_sends_the_first_window_at_once_and_doubles_it_each_round_trip() -> None:
    for windows, rounds in ((1, 0), (3, 1), (7, 2), (63, 5)):
        size = windows * INITIAL_WINDOW
        assert Connections(Sender(BBR), 16).send(size, size, 0.0, 0.1, 0.0) == pytest.approx(rounds * 0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("streams", "rtt", "loss", "rate"),
    [
        (ONE_BBR, 0.1, 0.0, MAX_WINDOW / 0.1),
        (ONE_CUBIC, 0.1, 0.0, MAX_WINDOW / 0.1),
        (ONE_CUBIC, 0.04, 0.01, 447_032),  # Mathis et al.: 1460 bytes / 40 ms * sqrt(3/2 / 1 %)
        (ONE_CUBIC, 0.1, 0.0001, 187 * 1460 / 0.1),  # RFC 8312, table 1
        (ONE_BBR, 0.04, 0.25, 89_406),  # too much loss for BBR: Mathis again
        (ONE_BBR, 0.0004, 0.01, 44_703_200),  # a local link keeps the system's congestion control
    ],
)
def test_steady_rate_of_one_connection(streams: Streams, rtt: float, loss: float, rate: float) -> None:
    assert steady_rate(streams, rtt, loss) == pytest.approx(rate, rel=0.1)


def test_loss_halves_what_a_full_send_buffer_delivers() -> None:
    # Five of six flights of 1800 segments lose one, and then take two round trips.
    assert steady_rate(ONE_BBR, 0.1, 0.001) == pytest.approx(MAX_WINDOW / 0.1 / (1 + 5 / 6), rel=0.01)


@pytest.mark.parametrize(("streams", "restarts"), [(ONE_BBR, False), (ONE_CUBIC, True)])
def test_only_cubic_restarts_slow_start_after_idle(streams: Streams, restarts: bool) -> None:
    connections = Connections(Sender(streams), 16)
    first = connections.send(MIB, MIB, 0.0, 0.1, 0.0)
    assert connections.send(MIB, MIB, 5.0, 0.1, 0.0) == pytest.approx(first if restarts else 0.0, abs=0.01)


def test_connections_open_for_a_backlog_and_close_when_idle() -> None:
    connections = Connections(Sender(BBR), 16)
    connections.send(MIB, MIB, 0.0, 0.1, 0.0)
    assert connections.count == 1
    connections.send(MIB, 2 * MIB, 1.0, 0.1, 0.0)
    assert connections.count == FIRST
    connections.send(MIB, MIB, 2.0 + IDLE_TIMEOUT, 0.1, 0.0)
    assert connections.count == 1


def test_new_connections_carry_nothing_during_their_handshake() -> None:
    def seconds(size: int, max_count: int) -> float:
        return Connections(Sender(BBR), max_count).send(size, 10 * MIB, 0.0, 0.1, 0.0)

    assert seconds(3 * INITIAL_WINDOW, 16) == seconds(3 * INITIAL_WINDOW, 1)
    assert seconds(MIB, 16) < seconds(MIB, 1) - 0.1


def test_links_that_send_share_the_total() -> None:
    sender = Sender(Streams(total=6))
    links = [Connections(sender, 16) for _ in range(3)]
    for link in (*links, *links):
        link.send(MIB, 10 * MIB, 0.0, 0.1, 0.0)
    assert [link.count for link in links] == [2, 2, 2]
    links[0].send(MIB, 10 * MIB, 3 * IDLE_TIMEOUT, 0.1, 0.0)
    assert links[0].count == 6


def pair(rtt: float, loss: float, mbit: float, *specs: dict[str, Any], **more: Any) -> World:
    """Return two linked peers; `specs` are further fields of the sender and of the receiver."""
    rate = mbit * MB / 8
    peers = [PeerSpec(name, up=rate, down=rate, **spec) for name, spec in zip("ab", specs, strict=True)]
    world = World(peers, seed=1, weather=Weather(latency=Constant(rtt / 2), loss=loss), **more)
    world.start()
    return world


def transfer(world: World, megabytes: int) -> float:
    """Return MB/s from publishing a model until the other peer holds it."""
    world.run(12)
    world.publish(0, "models", "m.pth", size=megabytes * MB)
    seconds = world.run_until(lambda: bool(world.nodes[1].disk.holdings), 300, step=0.05)
    assert seconds is not None
    return megabytes / seconds


def outgoing(world: World) -> Direction:
    [end] = world.links.ends[0].values()
    return end.out


def count(world: World) -> int:
    connections = outgoing(world).connections
    assert connections is not None
    return connections.count


# Measured with the kernel's TCP between network namespaces; docs/internals/measurements.md has the method.
@pytest.mark.release
@pytest.mark.parametrize("carrier", ["pieces", "fluid"])
@pytest.mark.parametrize(
    ("rtt", "loss", "mbit", "megabytes", "streams", "measured"),
    [
        (0.1, 0.0, 1000, 400, BBR, 73),
        (0.1, 0.001, 1000, 150, BBR, 47),
        (0.1, 0.001, 1000, 150, CUBIC, 44),
        (0.15, 0.01, 200, 150, BBR, 16),
        (0.1, 0.0, 1000, 400, ONE_BBR, 25),
        (0.1, 0.001, 1000, 150, ONE_BBR, 17),
        (0.1, 0.001, 1000, 20, ONE_CUBIC, 1.0),
        (0.15, 0.01, 200, 2, ONE_CUBIC, 0.1),
    ],
)
def test_predicts_measured_transfers_within_a_factor_of_two(
    rtt: float, loss: float, mbit: int, megabytes: int, streams: Streams, measured: float, carrier: str
) -> None:
    world = pair(rtt, loss, mbit, {"streams": streams}, {"streams": streams}, carrier=carrier)
    assert measured / 2 <= transfer(world, megabytes) <= measured * 2


@pytest.mark.parametrize(
    ("rtt", "sender", "receiver", "connections"),
    [
        (0.1, {}, {}, FIRST),
        (0.0004, {}, {}, 1),
        (0.1, {"streams": Streams(per_peer=3)}, {}, 3),
        (0.1, {}, {"streams": Streams(per_peer=2)}, 2),
    ],
)
def test_both_sides_limit_the_connections(
    rtt: float, sender: dict[str, Any], receiver: dict[str, Any], connections: int
) -> None:
    world = pair(rtt, 0.0, 1000, sender, receiver)
    transfer(world, 10)
    assert count(world) == connections


def test_a_detour_carries_one_connection_and_adds_to_the_round_trip() -> None:
    world = pair(0.1, 0.0, 1000, {"accepts": False}, {"accepts": False})
    world.network.open_detour(Detour("ssh", frozenset({0}), frozenset({1}), 0.03))
    transfer(world, 10)
    assert count(world) == 1 and outgoing(world).rtt() == pytest.approx(0.16)


def test_a_short_line_is_filled() -> None:
    assert transfer(pair(0.02, 0.001, 100, {}, {}), 50) == pytest.approx(12.5, rel=0.1)


def test_the_core_learns_the_round_trip_time() -> None:
    world = pair(0.1, 0.0, 1000, {}, {})
    transfer(world, 1)
    core = world.nodes[1].core
    assert core is not None
    assert [source.rtt for source in core.machines.transfer.scheduler.sources.values()] == [
        pytest.approx(0.1)
    ]


def test_messages_do_not_wait_for_retransmissions_of_striped_bodies() -> None:
    world = pair(0.1, 0.0, 1000, {}, {})
    transfer(world, 10)
    stream, now = outgoing(world), world.now + 1
    world.network.weather = Weather(latency=Constant(0.05), loss=0.01)
    body = stream.body_clear_at(now, 10 * MIB)
    world.network.weather = Weather(latency=Constant(0.05))
    assert body >= now + 0.149, "one of 7000 packets is lost, and repaired a round trip later"
    assert stream.clear_at(now) == pytest.approx(now + 0.05)
    assert stream.body_clear_at(now, 1) > body


def test_a_story_sets_streams_as_node_yaml_does(tmp_path: Path) -> None:
    path = tmp_path / "story.yaml"
    path.write_text("peers:\n  - {name: a, streams: {per_peer: 4, congestion: system}}\n  - {name: b}\n")
    assert [spec.streams for spec in read_story(path).specs] == [replace(CUBIC, per_peer=4), BBR]
    path.write_text("peers:\n  - {name: a, streams: {per_per: 4}}\n")
    with pytest.raises(ConfigError, match=r"story\.yaml:2:25: .*per_per: .*'per_peer'"):
        read_story(path)


def test_a_cluster_file_story_states_its_loss(tmp_path: Path) -> None:
    path = tmp_path / "distributed_hosts.yaml"
    path.write_text("hosts: {a: {ssh_host: 10.0.0.1, role: coordinator}}\n")
    story = read_story(path)
    assert story.weather.loss == 0.005 and "0.5% packet loss" in story.about
