"""A node whose event loop lags gives its probes more time, and batches the messages of local transfers."""

from collections import Counter

import pytest

from ringgossip.protocol.lag import Lag
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.upload.compression import SLOW_LINE, SendRate, is_slow
from ringgossip.simulation.net.network import Constant, Weather
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.cores import core, holders, world_of

RECEIVERS, CHUNKS = 9, 100
LOCAL, LONG = 0.0001, 0.04  # one-way delays


@pytest.mark.parametrize(
    ("lags", "allowance"),
    [
        ([0.002] * 20, 0.0),
        ([0.0, 60.0, 0.0], 0.0),
        ([0.015, 0.015], 0.24),
        ([5.0, 5.0], 1.0),
        ([0.3] * 20 + [0.0] * 7, 0.0),
    ],
)
def test_allowance_follows_lasting_lag_up_to_a_second(lags: list[float], allowance: float) -> None:
    lag = Lag()
    for late in lags:
        lag.timer_fired(0.0, late)
    assert lag.allowance == lag.slack == pytest.approx(allowance)


def test_long_link_suspends_batching_but_not_the_allowance_for_probes() -> None:
    lag = Lag()
    lag.long_link_used(0.0)
    for due in (1.0, 2.0):
        lag.timer_fired(due, due + 0.1)
    assert (lag.allowance, lag.slack, lag.pause, lag.extra_timeout) == (1.0, 0.0, 0.0, 0.0)
    lag.timer_fired(60.0, 60.1)
    assert lag.slack == 1.0


@pytest.mark.parametrize("lagging", [False, True])
def test_lagging_node_does_not_take_a_link_for_slow(lagging: bool) -> None:
    line = SendRate()
    for second in range(1, 5):
        line.moved(int(SLOW_LINE / 4), 1.0, float(second), lagging)
    assert is_slow(line.meter.rate) is not lagging


def spread(monkeypatch: pytest.MonkeyPatch, delay: float, service: float) -> tuple[dict[str, float], float]:
    """Send a model to all receivers, on CPUs that take `service` seconds for each input.

    Return the messages of each kind per needed chunk, and the largest slack while a request was served.
    """
    specs = [
        PeerSpec(f"n{index}", rules=RuleSettings(want=("models",)), up=100e6)
        for index in range(RECEIVERS + 1)
    ]
    world = world_of(*specs, weather=Weather(latency=Constant(delay)))
    counts, slacks = Counter[str](), [0.0]
    receive = PeerCore.receive

    def counting(self, message, *more):
        counts[type(message).__name__] += 1
        effects = receive(self, message, *more)
        if type(message).__name__ == "GetChunks":
            slacks.append(self.query.timer_lag.slack)
        return effects

    monkeypatch.setattr(PeerCore, "receive", counting)
    for node in world.nodes:
        node.service = service
    world.publish(0, "models", "m.pth", size=CHUNKS * 2**20)
    assert (
        world.run_until(lambda: len(holders(world, "models", "n0", "m.pth")) > RECEIVERS, 120.0) is not None
    )
    sent = sum(core(world, index).counters.get("chunk_bytes_sent", 0) for index in range(RECEIVERS + 1))
    counts["chunks"] = sent // 2**20
    return {name: count / (RECEIVERS * CHUNKS) for name, count in counts.items()}, max(slacks)


@pytest.mark.slow
def test_busy_peers_on_a_local_network_batch_their_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    per_chunk, _ = spread(monkeypatch, LOCAL, service=0.005)
    assert per_chunk["HaveMore"] < 0.8, "2.9 without batching"
    assert per_chunk["GetChunks"] < 0.85, "1.2 without batching"
    assert per_chunk["chunks"] < 1.02, "1.04 without batching"


@pytest.mark.slow
@pytest.mark.parametrize(("delay", "service"), [(LOCAL, 0.0), (LONG, 0.005)])
def test_idle_peers_and_peers_on_long_links_wait_for_no_batch(
    monkeypatch: pytest.MonkeyPatch, delay: float, service: float
) -> None:
    _, slack = spread(monkeypatch, delay, service)
    assert slack == 0.0
