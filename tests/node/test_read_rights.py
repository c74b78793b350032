"""Real peers enforce read rights on every path, against a member that requests what it may not read."""

import json
import os
import ssl
from contextlib import AsyncExitStack
from dataclasses import replace
from http.client import HTTPSConnection
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.config.settings import Bandwidth, DiskRules, RetentionRule
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed
from ringgossip.identity import Address
from ringgossip.identity.authority import create_cluster, enroll
from ringgossip.node.peer import Peer
from ringgossip.protocol.core import LINK, Send
from ringgossip.service.host import open_peer
from ringgossip.wire.messages import GetChunks, GetPages, Have, Interest, NoChunks, Page
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = [pytest.mark.slow, pytest.mark.trio, pytest.mark.usefixtures("publishes_at_once")]

ANY = Address("127.0.0.1", 0)
MB = 2**20


class Peers:
    """Starts peers of one cluster in this process; the first is the seed of the others."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.folder, self._stack, self._seeds = folder, stack, ()
        create_cluster(folder / "authority", "ringrift")

    async def start(self, name: str, reads: tuple[str, ...] | None = None, **more: Any) -> Peer:
        config = PeerConfig(
            cluster="ringrift",
            node=name,
            data=self.folder / name,
            credentials=enroll(self.folder / "authority", name, reads=reads),
            listen=ANY,
            seeds=self._seeds,
            disk=DiskRules(stop_percent=100),
            **{"want": (), "copies": 0, **more},
        )
        peer = await self._stack.enter_async_context(open_peer(config))
        self._seeds = self._seeds or (peer.address,)
        return peer

    async def publish(self, peer: Peer, name: str, content: bytes) -> Record:
        (self.folder / "new").write_bytes(content)
        path = (self.folder / "new").replace(self.folder / name)
        await peer.publish("models", path)
        return peer._engine.core.query.record(ArtifactKey("models", peer.name, name))


class Requester:
    """Sends requests over a peer's links, regardless of its own rules, and collects the answers."""

    def __init__(self, peer: Peer) -> None:
        self._engine, self._numbers = peer._engine, count(10**6)
        self._answers: dict[Any, Any] = {}
        core = peer._engine.core
        receive, body_arrives = core.receive, core.body_arrives

        def received(message: Any, *rest: Any) -> Any:
            self._answers[message.root if type(message) is Have else getattr(message, "request", 0)] = message
            return receive(message, *rest)

        def arrives(sender: Any, request: int, index: int, length: int, now: float) -> Any:
            self._answers[request] = length
            return body_arrives(sender, request, index, length, now)

        core.receive, core.body_arrives = received, arrives

    async def _ask(self, server: Peer, message: Any, key: Any) -> Any:
        to = server._engine.core.me
        self._engine.perform(self._engine.core.poll_reports(trio.current_time()))
        await until_async(lambda: to in self._engine.core.machines.dialing.peers(), "a link")
        self._answers.pop(key, None)
        self._engine.perform([Send(to, message, LINK)])
        return await until_async(lambda: self._answers.get(key), f"an answer to {message}")

    async def chunk(self, server: Peer, record: Record, index: int = 0, base: bytes = b"") -> int:
        """Return the length of the chunk's body on the wire; 0 if it is refused."""
        # `referred` keeps the server from sending us to other holders.
        request = GetChunks(next(self._numbers), record.root, (index,), 1, bool(base), base, referred=2)
        answer = await self._ask(server, request, request.request)
        return 0 if isinstance(answer, NoChunks) else answer

    async def gets(self, server: Peer, record: Record, index: int = 0) -> tuple[bool, bool, bool]:
        """Return whether the server admits to having a version, sends its manifest, and sends a chunk."""
        have = await self._ask(server, Interest(record.root, True), record.root)
        request = GetPages(next(self._numbers), record.root, (0,), (0,))
        page = await self._ask(server, request, request.request)
        return have.state > 0, isinstance(page, Page), await self.chunk(server, record, index) > 0


EVERYTHING, NOTHING = (True,) * 3, (False,) * 3


async def https_get(server: Peer, credentials: Path, path: str) -> tuple[int, bytes]:
    def work() -> tuple[int, bytes]:
        context = ssl.create_default_context(cafile=server.config.data / "https/certificate.pem")
        context.load_cert_chain(credentials / "node.crt", credentials / "node.key")
        connection = HTTPSConnection("localhost", server.contents.port.address.port, context=context)
        connection.request("GET", path, headers={"accept": "application/json"})
        with connection.getresponse() as answer:
            found = answer.status, answer.read()
        connection.close()
        return found

    return await trio.to_thread.run_sync(work)


async def test_complete_older_and_partial_versions_are_served_only_to_readers(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        peers = Peers(tmp_path, stack)
        owner = await peers.start("owner", retention=(RetentionRule(kind="models", versions=2),))
        hub = await peers.start("hub", want=("models",))
        slow = await peers.start("slow", bandwidth=Bandwidth(receive_bytes_per_second=10_000))
        rented = await peers.start("rented", reads=("models:prod*",), want=("models",))
        restricted, free = Requester(rented), Requester(await peers.start("free"))

        older = await peers.publish(owner, "secret.pth", os.urandom(MB))
        await until_async(lambda: hub._engine.core.query.holds(older))
        newer = await peers.publish(owner, "secret.pth", os.urandom(8 * MB))
        allowed = await peers.publish(owner, "prod.pth", os.urandom(MB))
        await until_async(
            lambda: hub._engine.core.query.holds(newer) and slow._engine.core.query.record(newer.key)
        )
        with pytest.raises(OperationFailed):
            await slow.wait_for(newer.kind, newer.name, timeout=0.1)
        await until_async(lambda: any(transfer.done for transfer in slow.transfers()))
        arrived = slow._engine.core.query.available_chunks(newer.root)[1]
        index = next(index for index in range(arrived.length) if index in arrived)

        for case in ((owner, newer), (hub, newer), (hub, older), (slow, newer, index)):
            assert await free.gets(*case) == EVERYTHING
            assert await restricted.gets(*case) == NOTHING
        assert await restricted.gets(owner, allowed) == EVERYTHING
        assert (await rented.wait_for("models", "prod.pth", timeout=TIMEOUT)).path
        with pytest.raises(OperationFailed, match="does not allow it to read"):
            await rented.wait_for("models", "secret.pth", timeout=0.1)
        assert owner.explain("models/owner/secret.pth", "rented").code == "no_read_right"

        own = await peers.publish(rented, "own.pth", os.urandom(MB))
        await until_async(lambda: hub._engine.core.query.holds(own))
        assert await restricted.gets(hub, own) == EVERYTHING


async def test_deltas_never_use_a_base_that_the_requester_may_not_read(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        peers = Peers(tmp_path, stack)
        owner = await peers.start("owner", want=("models",), bandwidth=Bandwidth(send_bytes_per_second=10**7))
        rented = await peers.start("rented", reads=("models:step-2*",))
        restricted, free = Requester(rented), Requester(await peers.start("free"))
        secret = os.urandom(4 * MB)
        size = (await peers.publish(owner, "step-1.pth", secret)).chunk_size
        similar = bytes(byte if at % 65536 else byte ^ 1 for at, byte in enumerate(secret[: 2 * size]))
        base = hash_bytes(secret[:size])
        readable = await peers.publish(owner, "step-2.pth", similar + secret[2 * size :])
        own = await peers.publish(rented, "own.pth", similar + os.urandom(4 * MB - 2 * size))
        await until_async(lambda: owner._engine.core.query.holds(own))
        for record in (readable, own):
            assert 0 < await free.chunk(owner, record, base=base) < size / 10
            assert await restricted.chunk(owner, record, base=base) == size


async def test_https_and_links_apply_read_rights_and_a_reloaded_exclude(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        peers = Peers(tmp_path, stack)
        owner = await peers.start("owner", chunks=ANY)
        rented = await peers.start("rented", reads=("models:prod*",))
        await peers.publish(owner, "secret.pth", b"secret" * 1000)
        allowed = await peers.publish(owner, "prod.pth", b"public" * 1000)
        (tmp_path / "run").mkdir()
        (tmp_path / "run/model.pth").write_bytes(b"secret" * 999)
        await owner.publish("models", tmp_path / "run")

        async def get(path: str) -> tuple[int, bytes]:
            return await https_get(owner, rented.config.credentials, path)

        assert await get("/models/owner/prod.pth") == (200, b"public" * 1000)
        assert [entry["artifact"] for entry in json.loads((await get("/"))[1])] == [allowed.key.text]
        for path in ("secret.pth", "secret.pth?sha256", "run", "run/", "run/model.pth"):
            assert (await get(f"/models/owner/{path}"))[0] == 403, path

        requester = Requester(rented)
        assert await requester.gets(owner, allowed) == EVERYTHING
        owner._engine.reload(replace(owner.config, exclude={"rented": "all"}))
        assert (await get("/models/owner/prod.pth"))[0] == 403
        assert await requester.gets(owner, allowed) == NOTHING
