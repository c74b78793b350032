"""The budget of requested bytes, when pulls with different chunk sizes share it."""

from ringgossip.wire.messages import GetChunks
from tests.helpers.artifacts import manifest_of, peer
from tests.helpers.puller import Puller

MIB = 2**20


def test_small_chunks_of_a_database_leave_room_for_the_large_ones_of_a_model() -> None:
    puller, games, model = Puller(in_flight=2 * MIB), manifest_of(400), manifest_of(4, "model", chunk=MIB)
    puller.manifests |= {games.root: games, model.root: model}
    puller.link(peer(1), peer(2))
    puller.want(puller.origin.record(games), peer(1))
    puller.want(puller.origin.record(model, "m.pth", "models"), peer(2))
    transfer = puller.transfer
    for holder, request, index in puller.asked()[:17]:
        puller.see(transfer.bodies.body_arrives(holder, request, index, 65536, 0.0))
        puller.see(transfer.bodies.chunk_stored(holder, request, games.root, index, 65536, 0.0))
    assert any(
        getattr(effect, "to", None) == peer(2) and isinstance(effect.message, GetChunks)
        for effect in puller.log
    )
