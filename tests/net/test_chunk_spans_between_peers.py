"""Spans of chunks between real peers, on each kind of connection."""

import socket
from pathlib import Path
from random import Random

import pytest

from ringgossip.config import PeerConfig
from ringgossip.content.chunk_spans import MAX_SPAN_BYTES
from ringgossip.identity import Address
from ringgossip.net.outbox import Body, Outbox
from ringgossip.net.path import RoundTripTime
from ringgossip.node.opening import open_runtime_peer
from ringgossip.protocol.download.bodies import Bodies
from ringgossip.protocol.download.pull import Pull
from ringgossip.protocol.upload.serving import Serving
from tests.helpers.peers import CLUSTER
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.trio
CHUNK, CHUNKS, DAMAGED = 65536, 129, {5, 40, 75, 110}
DATA = Random(0).randbytes((CHUNKS - 1) * CHUNK + 100)


@pytest.mark.slow
@pytest.mark.parametrize("route", ["whole", "segments", "tls", "relay"])
async def test_only_the_damaged_chunks_of_spans_are_refused(
    nodes, tmp_path: Path, monkeypatch, publishes_at_once, route
) -> None:
    read, chunk_bad, stored = Outbox.read, Bodies.chunk_bad, Pull.stored
    counts, refused, accepted = set(), set(), set()

    def read_damaged(outbox: Outbox, body: Body, into: memoryview) -> memoryview:
        data, chunk = read(outbox, body, into), body.chunk
        counts.add(chunk.count)
        for index in DAMAGED.intersection(range(chunk.index, chunk.index + chunk.count)):
            data[(index - chunk.index) * CHUNK] ^= 1
        return data

    def note_refused(bodies: Bodies, peer, request, root, index, *more):
        refused.add(index)
        return chunk_bad(bodies, peer, request, root, index, *more)

    def note_accepted(pull: Pull, index: int, *more) -> bool:
        accepted.add(index)
        return stored(pull, index, *more)

    monkeypatch.setattr(Outbox, "read", read_damaged)
    monkeypatch.setattr(Bodies, "chunk_bad", note_refused)
    monkeypatch.setattr(Pull, "stored", note_accepted)
    monkeypatch.setattr(Serving, "_span_bytes", lambda *_: MAX_SPAN_BYTES)
    monkeypatch.setattr(Serving, "_should_compress", lambda *_: False)
    monkeypatch.setattr(RoundTripTime, "local", route != "segments")
    if route == "tls":
        monkeypatch.setattr("ringgossip.net.streams.LinkStreams.open", lambda *_: None)

    def config(name: str, *seeds: Address, **more) -> PeerConfig:
        if seeds and route == "relay":
            more["advertise"] = (Address("127.0.0.1", unreachable.getsockname()[1]),)
        return PeerConfig(
            cluster=CLUSTER,
            node=name,
            data=tmp_path / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
            **more,
        )

    (path := tmp_path / "data.bin").write_bytes(DATA)
    with socket.socket() as unreachable:
        unreachable.bind(("127.0.0.1", 0))
        async with (
            open_runtime_peer(config("carol", receive=(), want=())) as carol,
            open_runtime_peer(config("alice", carol.address)) as alice,
            open_runtime_peer(config("bob", carol.address, want=("files",))),
        ):
            await alice.publish("files", path)
            await until_async(lambda: len(refused | accepted) == CHUNKS)
    assert refused == DAMAGED and not accepted & DAMAGED
    assert max(counts) > 1
