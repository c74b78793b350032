"""A finished database is deleted on a disk on which the peer cannot follow files."""

from unittest import mock

import pytest
import trio

from ringgossip.cli.doctor import check_peer
from ringgossip.games.leaving import open_handles
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import Start, on

pytestmark = pytest.mark.linux
GAMES = {"kind": "games"}


@on(a={"share": [GAMES], "volume": True}, b={"deliver": [GAMES]})
async def test_cleanup_fails_only_a_drain(start: Start, a: Machine, b: Machine):
    with mock.patch.object(open_handles, "is_nfs", return_value=True):
        a.programs.recorders.record(path := a.work / "games/one.db", {"games": 2, "wal": True})
        await trio.sleep(15)
        path.unlink()
        await trio.sleep(15)

    assert [finding.ok for finding in check_peer(a.peer.status()) if "one.db" in finding.text] == [True]
    assert list((await a.peer.drain(30)).unpublished) == [str(path)]
    said = {}
    assert await a.peer.hand_over(said.__setitem__) == []
    assert [level for text, level in said.items() if "one.db" in text] == ["warning"]
