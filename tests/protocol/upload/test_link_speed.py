"""Which links get raw chunks: a sender with a compressor of 200 MB/s, in virtual time."""

from random import Random

import pytest

from ringgossip.config.settings import Budget
from ringgossip.protocol.core import LinkId, SendChunk
from ringgossip.protocol.lag import Lag
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.settings import UploadSettings
from ringgossip.protocol.upload.compression import SendRate, is_slow
from ringgossip.protocol.upload.link_speed import LinkSpeed
from ringgossip.protocol.upload.serving import Serving
from ringgossip.wire.messages import GetChunks
from tests.helpers.artifacts import Origin, manifest_of, peer

PEER, MIB = peer(1), 2**20
GAMES = Origin().record(manifest_of(1024))
UPDATE = Origin().record(manifest_of(32, "update"), "other.db")
MODEL = Origin().record(manifest_of(64, "model", chunk=MIB), "model.pth")


class Sender:
    def __init__(self, link_rate: float = 2e9, rtt: float = 0.0, pause: float = 0.0, **more) -> None:
        """`pause` is the time that the receiver takes between two requests."""
        inventory = Inventory()
        inventory.add(GAMES)
        inventory.add(UPDATE)
        inventory.add(MODEL)
        self.serving = Serving(settings=UploadSettings(), inventory=inventory, rng=Random(1), now=0.0, **more)
        self.serving.link_opened(PEER, 0.0)
        self.serving.link_measured(PEER, rtt)
        self.link_rate, self.pause, self.now = link_rate, pause, 1.0

    def compressed_share(self, record=GAMES, base: bytes = b"") -> float:
        compressed = 0
        for first in range(0, record.size // record.chunk_size, 32):
            self.now += self.pause
            request = GetChunks(first, record.root, tuple(range(first, first + 32)), 2, True, 32 * base)
            effects = self.serving.receive(request, PEER, LinkId(1), self.now)
            while effects:
                if isinstance(chunk := effects.pop(0), SendChunk):
                    compressed += chunk.compress * chunk.length
                    length = chunk.length // 4 if chunk.compress else chunk.length
                    working = chunk.compress * chunk.length / 200e6
                    waited = max(1e-6, length / self.link_rate - working)
                    self.now += working + waited
                    effects += self.serving.chunk_sent(PEER, first, chunk.index, length, self.now, waited)
        return compressed / record.size


def test_fast_link_gets_raw_chunks_although_the_compressor_kept_it_idle() -> None:
    assert Sender().compressed_share() == pytest.approx(0.25, abs=0.04)


@pytest.mark.parametrize(
    "conditions",
    [
        {"link_rate": 20e6},
        {"rtt": 0.05},
        {"pause": 0.02},
        {"rate": 5e9},
        {"limit_of": lambda peer: 5e9},
        {"budget": Budget(send_bytes_per_day=10**12)},
        {"is_outside": lambda peer: True},
    ],
    ids=lambda conditions: next(iter(conditions)),
)
def test_slow_or_priced_bytes_stay_compressed(conditions: dict) -> None:
    assert Sender(**conditions).compressed_share() == 1


def test_page_deltas_and_small_updates_stay_compressed_on_a_fast_link() -> None:
    sender = Sender()
    sender.compressed_share()
    assert sender.compressed_share(UPDATE) == 1
    assert sender.compressed_share(base=b"b" * 32) == 1
    assert sender.compressed_share() == 0


def test_link_that_keeps_up_only_with_compressed_chunks_is_rarely_tried_raw() -> None:
    speed, raw = LinkSpeed(), 0
    for _ in range(10_000):
        raw += speed.is_fast
        speed.add(*((MIB, MIB / 117e6) if speed.is_fast else (MIB // 4, 0.0)), is_guess=True)
    assert 0 < raw < 300


@pytest.mark.parametrize(
    ("chunk_size", "rate", "lagging", "is_fast"),
    [
        (65536, 117e6, False, False),
        (65536, 117e6, True, True),
        (MIB, 117e6, True, False),
        (MIB, 200e6, True, True),
    ],
)
def test_busy_machine_expects_less_of_its_compressor(chunk_size, rate, lagging: bool, is_fast: bool) -> None:
    speed = LinkSpeed()
    speed.expect(chunk_size)
    speed.add(64 * MIB, 0.0)
    speed.add(64 * MIB, 64 * MIB / rate, lagging)
    assert speed.is_fast is is_fast


@pytest.mark.parametrize(
    ("chunk_size", "first_sample", "rate", "is_fast"),
    [
        pytest.param(65536, 64 * MIB, 160e6, True, id="above a gigabit"),
        pytest.param(65536, 64 * MIB, 117e6, False, id="a gigabit"),
        pytest.param(65536, 4 * MIB, 160e6, False, id="only guessed"),
        pytest.param(MIB, 64 * MIB, 160e6, False, id="large chunks"),
    ],
)
def test_small_chunks_stay_raw_on_a_confirmed_link_above_a_gigabit(
    chunk_size: int, first_sample: int, rate: float, is_fast: bool
) -> None:
    speed = LinkSpeed()
    speed.expect(chunk_size)
    speed.add(first_sample, 0.0, is_guess=first_sample < 64 * MIB)
    elapsed = 64 * MIB / rate
    speed.add(64 * MIB, 0.8 * elapsed, is_guess=True, elapsed=elapsed)
    assert speed.is_fast is is_fast


def test_database_stays_raw_when_its_receiver_slows_down_a_little() -> None:
    sender = Sender()
    for _ in range(2):
        sender.compressed_share()
    sender.link_rate = 160e6
    assert [sender.compressed_share() for _ in range(2)] == [0, 0]


def test_wrong_guess_ends_although_each_transfer_is_short() -> None:
    speed = LinkSpeed()
    speed.add(64 * MIB, 0.0)
    for _ in range(2):
        speed.begin_transfer()
        speed.add(20 * MIB, 20 * MIB / 117e6)
    assert not speed.is_fast


@pytest.mark.parametrize(("length", "guesses"), [(MIB, False), (MIB // 4, True), (MIB // 60, False)])
def test_raw_chunks_and_sparse_deltas_start_no_guess(length: int, guesses: bool) -> None:
    assert LinkSpeed().guesses(is_local=True, length=length, saved=MIB - length) is guesses


def test_burst_that_buffers_absorb_does_not_make_a_link_fast() -> None:
    speed = LinkSpeed()
    speed.add(16 * MIB, 0.001)
    assert not speed.is_fast


@pytest.mark.parametrize("lagging", [False, True])
def test_wrong_guess_on_a_slow_link_costs_one_chunk(lagging: bool) -> None:
    speed = LinkSpeed()
    speed.add(4 * MIB, 0.0, lagging, is_guess=True)
    assert speed.is_fast
    speed.add(MIB, MIB / 12e6, lagging, is_guess=True)
    assert not speed.is_fast


@pytest.mark.parametrize(
    ("rates", "slow"), [((1e12, 12e6), True), ((12e6, 1e12), True), ((12e6, 117e6, 117e6), False)]
)
def test_one_sample_without_waiting_does_not_hide_a_slow_link(rates: tuple, slow: bool) -> None:
    line = SendRate()
    for index, rate in enumerate(rates, 1):
        line.moved(16 * MIB, 16 * MIB / rate, 10.0 * index)
    assert is_slow(line.meter.rate) is slow


def test_link_that_was_measured_as_slow_is_not_guessed_to_be_fast() -> None:
    sender = Sender(link_rate=5e6)
    sender.compressed_share()
    sender.link_rate = 2e9  # It seems so while the sender's CPU is busy.
    assert sender.compressed_share() == 1


def test_busy_sender_keeps_the_deltas_of_a_model() -> None:
    lag = Lag()
    sender = Sender(lag=lag)
    sender.compressed_share()
    assert sender.compressed_share(MODEL, base=b"b" * 32) < 0.5
    lag.slack = 0.1
    assert sender.compressed_share(MODEL, base=b"b" * 32) == 1


@pytest.mark.parametrize(("is_confirmed", "ahead"), [(False, 2 * MIB), (True, 4 * MIB)])
def test_busy_sender_grants_little_ahead_until_its_guess_is_confirmed(is_confirmed: bool, ahead: int) -> None:
    lag = Lag()
    sender = Sender(lag=lag)
    sender.compressed_share()
    if is_confirmed:
        sender.compressed_share()  # The first transfer is less than a full sample.
    lag.slack = 0.1
    request = GetChunks(1, GAMES.root, tuple(range(64)), 2, True)
    effects = sender.serving.receive(request, PEER, LinkId(1), sender.now)
    assert sum(chunk.length for chunk in effects if isinstance(chunk, SendChunk)) == ahead
