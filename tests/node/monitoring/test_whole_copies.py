"""What `status` says of versions that are written in full, on real peers in virtual time."""

from unittest import mock

import pytest
import trio

from ringgossip._base import disks
from ringgossip.storage.files import openers
from ringgossip.storage.incoming import spares
from tests.helpers.virtual.game_pairs import PAIR, warnings
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import Start, on
from tests.helpers.virtual.virtual_time import next_tick

pytestmark = pytest.mark.slow


async def play(player: Machine, versions: int) -> None:
    for _ in range(versions):
        await next_tick()
        await player.programs.save(player.work / "games/s.db", {"games": 1, "size": 300_000})
        await trio.sleep(5)


@on(**PAIR)
async def test_status_names_whole_copies_while_they_last(start: Start, a: Machine, b: Machine) -> None:
    with (
        mock.patch.object(disks.Disks, "threshold", lambda _, size: size // 64),
        mock.patch.object(spares, "clone", lambda *_: False),
    ):
        with mock.patch.object(openers, "has_leases", lambda _: False):
            await play(a, 6)
        for machine in (a, b):
            assert "s.db: each version is copied whole, because this file" in warnings(
                machine, "copied_whole"
            )
        await play(a, 3)
        assert not warnings(a, "copied_whole") + warnings(b, "copied_whole")
