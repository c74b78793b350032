"""Referrals: a holder sends each chunk twice, then refers requesters to the peers that have it."""

from random import Random

import pytest

from ringgossip.content.manifest import Manifest
from ringgossip.identity import PeerId
from ringgossip.protocol.core import LinkId, Out, Send, SendChunk
from ringgossip.protocol.download.pull import Pull
from ringgossip.protocol.download.sources import HolderSearch
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.settings import DownloadSettings, UploadSettings
from ringgossip.protocol.upload.serving import Serving
from ringgossip.simulation import PeerSpec, World
from ringgossip.wire.messages import GetChunks, Interest, NoChunks
from tests.helpers.artifacts import Origin, manifest_of, peer

ON = LinkId(1)
PEERS = [peer(number) for number in range(1, 12)]
LARGE = 2**20


def holder(content: Manifest) -> Serving:
    """Return a holder of `content` that is linked to all peers."""
    inventory = Inventory()
    inventory.add(Origin().record(content, "m.pth", "models"))
    machine = Serving(settings=UploadSettings(), inventory=inventory, rng=Random(1), now=0.0)
    for one in PEERS:
        machine.link_opened(one, 0.0)
    return machine


def ask(
    machine: Serving,
    who: PeerId,
    root: bytes,
    *,
    now: float,
    indices: tuple[int, ...] = (0,),
    referred: int = 0,
) -> tuple[int, list[PeerId]]:
    """Request chunks; return the number sent and the peers that the holder refers to."""
    out: Out = machine.receive(GetChunks(1, root, indices, referred=referred), who, ON, now)
    given = 0
    while sends := [effect for effect in out if isinstance(effect, SendChunk)]:
        given += len(sends)
        refusals = [effect for effect in out if isinstance(effect, Send)]
        out = machine.chunk_sent(sends[0].peer, 1, sends[0].index, sends[0].length, now) + refusals
    said = [effect.message for effect in out if isinstance(effect, Send)]
    others = b"".join(each.others for each in said if isinstance(each, NoChunks))
    return given, [PeerId(others[start : start + 16]) for start in range(0, len(others), 16)]


def test_chunk_is_sent_twice_and_referrals_form_a_tree() -> None:
    content = manifest_of(1, chunk=LARGE)
    machine = holder(content)
    told = [ask(machine, who, content.root, now=0.1 * index) for index, who in enumerate(PEERS[:8])]
    assert told[:2] == [(1, []), (1, [])]
    parents = [PEERS.index(one) for given, others in told[2:] for one in others if not given]
    assert parents == [0, 0, 1, 1, 2, 2]


def test_requester_is_served_after_two_failed_referrals() -> None:
    content = manifest_of(1, chunk=LARGE)
    machine = holder(content)
    turns = [(0, 0), (1, 0), (2, 0), (2, 1), (2, 2)]
    told = [ask(machine, PEERS[who], content.root, now=float(who), referred=times) for who, times in turns]
    assert [given for given, _ in told] == [1, 1, 0, 0, 1]
    assert told[3][1] == [PEERS[0], PEERS[1]]


def test_repeat_requester_is_referred_to_the_other_recipient() -> None:
    content = manifest_of(1, chunk=LARGE)
    machine = holder(content)
    told = [ask(machine, PEERS[who], content.root, now=0.0) for who in (0, 0, 1, 0)]
    assert told == [(1, []), (1, []), (1, []), (0, [PEERS[1]])]


def test_disconnected_recipient_does_not_count_as_a_copy() -> None:
    content = manifest_of(1, chunk=LARGE)
    machine = holder(content)
    for who in PEERS[:2]:
        ask(machine, who, content.root, now=0.0)
    machine.link_broken(PEERS[0], 1.0)
    assert ask(machine, PEERS[2], content.root, now=1.0) == (1, [])


def test_small_requests_are_not_referred() -> None:
    machine = holder(content := manifest_of(1))
    assert [ask(machine, who, content.root, now=0.0)[0] for who in PEERS] == [1] * len(PEERS)


@pytest.mark.slow
def test_origin_uploads_about_two_copies_of_a_small_file() -> None:
    for size in (1_000_000, 8_000_000):
        world = World([PeerSpec(f"peer-{i}", up=50e6, down=100e6) for i in range(16)], seed=1)
        world.start()
        world.run(8.0)
        world.publish(0, "models", "best.pth", size=size)
        assert world.settle(20.0) is not None
        first = world.nodes[0].core
        assert first is not None
        assert 1.0 <= first.counters["chunk_bytes_sent"] / size <= 2.5


def test_one_referral_lists_all_chunks_sent_twice():
    content = manifest_of(40, chunk=LARGE)
    machine = holder(content)
    for who in PEERS[:2]:
        assert ask(machine, who, content.root, now=0.0, indices=(3, 5, 7))[0] == 3
    [answer] = machine.receive(GetChunks(1, content.root, (5,)), PEERS[2], ON, 0.0)
    assert sorted(answer.message.indices) == [3, 5, 7]


def spread(specs, size):
    """Publish a model on the first peer; return the world and the seconds until all peers have it."""
    world = World(specs, seed=1, carrier="fluid")
    world.start()
    world.run(12.0)
    world.publish(0, "models", "best.pth", size=size)
    return world, world.settle(300.0)


@pytest.mark.slow
def test_fast_origin_uploads_two_copies_and_peers_contact_few_others(monkeypatch):
    told, receive = [], Serving.receive
    monkeypatch.setattr(Serving, "receive", lambda *given: told.append(given[1]) or receive(*given))
    specs = [PeerSpec(f"peer-{i}", up=30e6 if i else 500e6) for i in range(30)]
    world, seconds = spread(specs, 40_000_000)
    assert seconds < 3.0
    assert world.nodes[0].core.counters["chunk_bytes_sent"] <= 2 * 40_000_000
    assert sum(type(message) is Interest and message.wanted for message in told) < 29 * 10


@pytest.mark.parametrize(
    ("came", "goes_back"), [([0], True), ([2], False), ([2, 2], True), ([2, 30, 2], False)]
)
def test_downloader_returns_to_holder_after_no_or_repeatedly_slow_progress(came, goes_back):
    search = HolderSearch(
        settings=DownloadSettings(),
        me=PEERS[-1],
        rng=Random(1),
        holders=lambda _: (),
        pullers=lambda _: (),
        sources={},
    )
    pull = Pull(Origin().record(manifest_of(100), "m.pth", "models"), 0, 0.0)
    pull.begin(0, 0, 0.0)
    search.ask_others(pull, PEERS[0], PEERS[1:3], 0.0)
    referral = pull.referrals[PEERS[0]]
    for count in came:
        for _ in range(count):
            pull.stored(pull.have.count, 1, referral.until)
        search.add_holders(pull, referral.until)
    assert referral.in_vain == goes_back


@pytest.mark.slow
def test_slow_recipients_do_not_stall_distribution():
    specs = [PeerSpec(f"peer-{i}", up=200e3 if i else 100e6) for i in range(6)]
    assert spread(specs, 60_000_000)[1] < 30.0  # 180 s if only the slow peers served it


def test_peer_that_reaches_only_the_origin_downloads_from_it():
    specs = [PeerSpec(f"peer-{i}", up=100e6, accepts=not i) for i in range(6)]
    assert spread(specs, 40_000_000)[1] < 4.0


@pytest.mark.release
def test_origin_uploads_two_copies_of_a_large_file():
    world, seconds = spread([PeerSpec(f"peer-{i}", up=20e6) for i in range(30)], 60_000_000)
    assert seconds is not None
    assert world.nodes[0].core.counters["chunk_bytes_sent"] <= 2 * 60_000_000


def test_late_requester_learns_of_all_chunks_in_a_few_referrals():
    content = manifest_of(256, chunk=LARGE)
    machine = holder(content)
    for who in PEERS[:2]:
        for index in range(256):
            ask(machine, who, content.root, now=0.0, indices=(index,))
    unknown = set(range(256))
    for _ in range(4):
        [referral] = machine.receive(GetChunks(1, content.root, (min(unknown),)), PEERS[2], ON, 1.0)
        unknown -= set(referral.message.indices)
    assert not unknown
