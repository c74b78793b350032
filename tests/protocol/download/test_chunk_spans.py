"""Spans of adjacent chunks: when a sender forms them, and how a receiver accounts for them."""

from random import Random

import pytest

from ringgossip.config.settings import Budget
from ringgossip.content.chunk_spans import chunks_in_body
from ringgossip.events import BadChunk
from ringgossip.protocol.core import AcceptBody, DiscardBody, Emit, LinkId, Out, Send, SendChunk
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.settings import RuleSettings, UploadSettings
from ringgossip.protocol.upload.serving import Serving
from ringgossip.simulation.specs import PeerSpec
from ringgossip.wire.messages import CancelChunks, GetChunks, NoChunks
from tests.helpers.artifacts import Origin, manifest_of, peer
from tests.helpers.cores import holders, world_of
from tests.helpers.puller import pulling

A, CHUNK = peer(1), 65536
RECORD = Origin().record(manifest_of(100))


@pytest.mark.parametrize(
    ("first", "length", "count"),
    [
        (0, 10, 1),
        (3, 16 * CHUNK, 16),
        (3, 17 * CHUNK, 1),
        (3, 2 * CHUNK + 5, 1),
        (98, 2 * CHUNK + 5, 3),
        (98, 3 * CHUNK, 1),
        (500, 2 * CHUNK, 1),
    ],
)
def test_span_is_at_most_a_mebibyte_and_ends_with_a_chunk(first: int, length: int, count: int) -> None:
    assert chunks_in_body(first, length, 100 * CHUNK + 5, CHUNK) == range(first, first + count)


# --- sending --------------------------------------------------------------------------------------


class Sender:
    """A `Serving` whose link has a known throughput."""

    def __init__(self, throughput: float = 1e9, **more) -> None:
        inventory = Inventory()
        inventory.add(RECORD)
        self.serving = Serving(
            settings=UploadSettings(),
            inventory=inventory,
            rng=Random(1),
            now=0.0,
            **more,
        )
        self.serving.link_opened(A, 0.0)
        self.serving._requesters[A].meter.rate = throughput
        self.effects: Out = []
        self.refused: list[int] = []

    def hear(self, message) -> Sender:
        self.effects += self.serving.receive(message, A, LinkId(1), 0.0)
        return self

    def request(self, indices, number: int = 1, **more) -> Sender:
        return self.hear(GetChunks(number, RECORD.root, tuple(indices), **more))

    def bodies(self, unreadable: int = -1) -> list[tuple[int, int]]:
        """Send all that is granted without waiting; return each body's first chunk and count."""
        sent = []
        while self.effects:
            match self.effects.pop(0):
                case Send(message=NoChunks(indices=indices)):
                    self.refused += indices
                case SendChunk(request=request, index=index, count=count, length=length):
                    assert length == count * CHUNK
                    if index <= unreadable < index + count:
                        self.effects += self.serving.chunk_unreadable(
                            A, request, RECORD.root, index, 0.0, count
                        )
                    else:
                        sent.append((index, count))
                        self.effects += self.serving.chunk_sent(A, request, index, length, 0.0)
        return sent


def test_span_ends_at_its_maximum_at_a_gap_and_with_its_request() -> None:
    sender = Sender().request([*range(20), 30, 31]).request([32, 33], number=2)
    assert sender.bodies() == [(0, 16), (16, 4), (30, 2), (32, 2)]
    assert sender.serving.backlog(A) == sender.serving.chunk_bytes_not_sent == 0


@pytest.mark.parametrize("conditions", [{"throughput": 1e6}, {"throughput": 0.0}], ids=str)
def test_slow_links_get_single_chunks(conditions: dict) -> None:
    assert Sender(**conditions).request(range(3)).bodies() == [(0, 1), (1, 1), (2, 1)]


@pytest.mark.parametrize(
    "limit",
    [
        {"rate": 350 * CHUNK},
        {"limit_of": lambda peer: 350 * CHUNK},
        {"budget": Budget(send_bytes_per_day=3 * CHUNK)},
    ],
    ids=["total", "peer", "budget"],
)
def test_span_stays_within_limits_and_budget(limit: dict) -> None:
    assert Sender(**limit).request(range(40)).bodies() == [(0, 3)]


def test_cancelled_chunk_splits_a_span() -> None:
    assert Sender().request(range(24)).hear(CancelChunks(1, (20,))).bodies() == [(0, 16), (16, 4), (21, 3)]


def test_spans_do_not_postpone_the_next_attempt_to_compress() -> None:
    assert Sender().request(range(40), compressed=True).bodies() == [
        (0, 1),
        (1, 16),
        (17, 16),
        (33, 1),
        (34, 6),
    ]


def test_chunks_with_a_delta_base_travel_alone() -> None:
    assert len(Sender().request(range(40), compressed=True, bases=b"b" * 32 * 40).bodies()) == 40


def test_only_the_unreadable_chunk_of_a_span_is_refused() -> None:
    sender = Sender().request(range(4))
    assert sender.bodies(unreadable=2) == [(0, 1), (1, 1), (3, 1)]
    assert sender.refused == [2]


def test_span_that_cannot_be_read_again_for_a_resend_is_refused_whole() -> None:
    sender = Sender().request(range(4))
    sender.bodies()
    [refusal] = sender.serving.chunk_unreadable(A, 1, RECORD.root, 0, 0.0, 4)
    assert refusal.message.indices == (0, 1, 2, 3)


# --- receiving ------------------------------------------------------------------------------------


@pytest.mark.parametrize("duplicates", [(), (0,), (1, 3)])
def test_span_completes_a_download_and_counts_its_duplicates_once(duplicates: tuple[int, ...]) -> None:
    manifest = manifest_of(4)
    puller, record = pulling(manifest, A)
    bodies, (_, request, _) = puller.transfer.bodies, puller.asked()[0]
    pull = puller.pull
    for index in duplicates:
        puller.deliver(A, request, index)
    [accepted] = bodies.body_arrives(A, request, 0, 4 * CHUNK, 0.0)
    assert accepted == AcceptBody(A, request, record.root, 0, 4 * CHUNK, manifest.hashes, (CHUNK,) * 4)
    puller.see(bodies.chunk_stored(A, request, record.root, 0, 4 * CHUNK, 0.0))
    assert puller.finished == [record]
    assert (pull.bytes_twice, bodies.chunk_bytes_not_received) == (len(duplicates) * CHUNK, 0)


def test_span_beyond_the_end_counts_as_a_bad_chunk() -> None:
    puller, _ = pulling(manifest_of(4), A)
    discard, told, *_ = puller.transfer.bodies.body_arrives(A, puller.asked()[0][1], 2, 3 * CHUNK, 0.0)
    assert isinstance(discard, DiscardBody) and isinstance(told, Emit) and isinstance(told.event, BadChunk)
    puller.check()


@pytest.mark.slow
def test_simulated_swarm_completes_although_one_peer_damages_its_spans() -> None:
    world = world_of(
        *(PeerSpec(f"n{index}", rules=RuleSettings(want=("games",)), up=200e6) for index in range(3))
    )
    counts: list[int] = []
    world.checks.watch(SendChunk, lambda node, body: counts.append(body.count * (node.index == 1)))
    world.publish(0, "games", "g.db", size=100 * 2**20)
    assert world.run_until(lambda: max(counts, default=0) > 1, 60.0, 0.005) is not None
    world.nodes[1].disk.false_chunks = 0.5
    assert world.run_until(lambda: len(holders(world, "games", "n0", "g.db")) == 3, 60.0) is not None
    assert world.counter("bad_chunks")
