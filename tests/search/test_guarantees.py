"""One story for guarantees that the oracle does not judge, with a planted bug for each.

- harmless: a delivery leaves a user's file of the same name alone.
- true: a peer that cannot deliver does not call itself healthy.
- calm: a restart moves no whole database.
"""

from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from ringgossip.folders.writing.delivery import Delivery
from ringgossip.folders.writing.ownership import PathContent
from ringgossip.node.monitoring import health
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.storage.incoming.receiving import Receiving
from ringgossip.storage.incoming.reuse import Reuse
from ringgossip.storage.incoming.spares import Spares
from tests.helpers.virtual.files import labels_in
from tests.helpers.virtual.game_pairs import GAMES
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import MODELS, Start, on
from tests.helpers.virtual.virtual_time import next_tick
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.linux
_DATABASE_BYTES = 8 * 2**20


async def play_game(player: Machine, trainer: Machine) -> None:
    await next_tick()
    await player.programs.save(path := player.work / "games/s.db", {"games": 1, "size": _DATABASE_BYTES})
    games = labels_in(path)
    await until_async(lambda: labels_in(trainer.inbox / "games") == games)


def broken_guarantees(top: Path) -> list[str]:
    holds: dict[str, bool] = {}

    @on(a={"share": [GAMES, MODELS]}, b={"deliver": [GAMES, MODELS]})
    async def story(start: Start, a: Machine, b: Machine) -> None:
        (own := b.inbox / "models/best.pth").write_bytes(b"the user's")
        await a.programs.save(a.work / "models/best.pth", {})
        await play_game(a, b)
        await trio.sleep(60)
        holds["harmless"] = own.read_bytes() == b"the user's"
        holds["true"] = bool(labels_in(own)) or b.peer.status()["status"] != "healthy"
        await b.stop(cleanly=True)
        await start(b)
        await play_game(a, b)
        holds["calm"] = b.peer.status()["counters"]["chunk_bytes_received"] < _DATABASE_BYTES / 2

    story(top)
    return [guarantee for guarantee in holds if not holds[guarantee]]


def overwrite_users_files(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Delivery, "_take_from_user", lambda _, users: PathContent(users, Content.of_bytes(b"")))


def always_say_healthy(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(health, "verdict", lambda _: "healthy")


def reuse_no_chunk(patch: pytest.MonkeyPatch) -> None:
    for owner, method in (Receiving, "older"), (Receiving, "_donor"), (Spares, "begin"), (Reuse, "_plan"):
        patch.setattr(owner, method, lambda *_: None)


def test_story_keeps_every_guarantee(tmp_path: Path) -> None:
    assert broken_guarantees(tmp_path) == []


@pytest.mark.parametrize(
    ("guarantee", "plant"),
    [("harmless", overwrite_users_files), ("true", always_say_healthy), ("calm", reuse_no_chunk)],
)
def test_planted_bug_is_found(
    guarantee: str,
    plant: Callable[[pytest.MonkeyPatch], None],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    plant(monkeypatch)
    assert guarantee in broken_guarantees(tmp_path)
