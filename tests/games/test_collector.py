"""A node collects the games that it publishes from its snapshots, never from the user's database."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.config.settings import Collect
from ringgossip.events import StorageTrouble
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import NoRoom
from tests.helpers.facts import Saying
from tests.helpers.selfplay import Selfplay
from tests.helpers.waiting import TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.trio, pytest.mark.usefixtures("publishes_at_once")]

GAMES = 2000  # enough that one more game changes less than half of the chunks


@pytest.fixture
def config(nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., PeerConfig]:
    """Configure a peer that treats every database as large, and so stores deltas."""
    monkeypatch.setattr("ringgossip.node.opening.Store.open", partial(Store.open, changes_from=0))
    # A frequent version that changes a tenth of the file would be stored in full.
    monkeypatch.setattr("ringgossip.live.snapshots.snapshot_store.LiveDatabases._is_recent", lambda *_: False)
    return lambda collects: PeerConfig(
        cluster="ringrift",
        node="alice",
        data=tmp_path / "data",
        credentials=nodes.alice,
        listen=Address("127.0.0.1", 0),
        collect=Collect(enabled=collects, min_free_bytes=0),
    )


async def publish_twice_and_rotate(peer: Peer, path: Path) -> None:
    """Publish GAMES + 1 games in two versions, then replace the file with an unpublished database."""
    worker = Selfplay(path)
    database = worker.open()
    database.execute("BEGIN")
    for number in range(GAMES):
        worker.write(database, f"g{number}", number)
    database.execute("COMMIT")
    database.close()
    await peer.publish("games", path)
    worker.play("last", GAMES)
    Selfplay(path.with_name("next.db")).play("private", GAMES + 1)
    await peer.publish("games", path)
    path.with_name("next.db").replace(path)


async def collected(peer: Peer) -> set[str]:
    """Wait for a game of the second version; return all collected ids."""
    with trio.fail_after(TIMEOUT):
        while True:
            ids = {game.game_id for game in peer.collected("hex8", 2).since(0)}
            if ids & {"last", "private"}:
                return ids
            await trio.sleep(0.05)


PUBLISHED = {"last", *(f"g{number}" for number in range(GAMES))}


async def test_published_version_is_collected_after_its_file_is_replaced(config, tmp_path) -> None:
    async with open_runtime_peer(config(collects=True), embedded=False) as peer:
        await publish_twice_and_rotate(peer, tmp_path / "games.db")
        assert peer.artifacts("games")[0].path is not None
        assert await collected(peer) == PUBLISHED


async def test_delta_stored_before_collecting_was_enabled_is_collected(config, tmp_path) -> None:
    async with open_runtime_peer(config(collects=False), embedded=False) as peer:
        await publish_twice_and_rotate(peer, tmp_path / "games.db")
        assert peer.artifacts("games")[0].path is None
    async with open_runtime_peer(config(collects=True), embedded=False) as peer:
        assert await collected(peer) == PUBLISHED


async def test_no_space_to_expand_a_delta_is_reported_and_retried(config, tmp_path, monkeypatch) -> None:
    def no_room(*_: object) -> None:
        raise NoRoom("no room")

    async with open_runtime_peer(config(collects=False), embedded=False) as peer:
        await publish_twice_and_rotate(peer, tmp_path / "games.db")
    monkeypatch.setattr("ringgossip.games.collector._RETRY_SECONDS", 0.1)
    expand_delta = Store.expand_delta
    monkeypatch.setattr(Store, "expand_delta", no_room)
    async with open_runtime_peer(config(collects=True), embedded=False) as peer:
        with trio.fail_after(TIMEOUT):
            async with peer.listen(opening=True) as events:
                async for event in events:
                    if isinstance(event, StorageTrouble) and "games.db" in event.reason:
                        break
        assert event.reason == Saying("games.db ... not collected ... no room")
        monkeypatch.setattr(Store, "expand_delta", expand_delta)
        assert await collected(peer) == PUBLISHED
