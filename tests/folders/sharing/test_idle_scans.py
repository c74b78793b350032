"""When a shared folder of games is scanned, on real peers in virtual time."""

import errno
import os
from unittest import mock

import pytest
import trio

from ringgossip.folders.sharing import listing
from ringgossip.folders.sharing.tree import IDLE_POLL_INTERVAL
from ringgossip.folders.sharing.watcher import SharedFolder
from ringgossip.storage.files import inotify
from tests.helpers.virtual.game_pairs import PAIR
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import Start, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
ALONE = {"a": PAIR["a"]}


def folder_of(machine: Machine) -> SharedFolder:
    [folder] = machine.peer.monitor._shares.folders()
    return folder


async def scans_in(machine: Machine, seconds: float) -> int:
    scanner = folder_of(machine).scanner
    with mock.patch.object(scanner, "examine", wraps=scanner.examine) as scan:
        await trio.sleep(seconds)
    return scan.call_count


def games(machine: Machine) -> int:
    return sum(artifact.metadata["games_total"] for artifact in machine.peer.artifacts("games"))


@on(**ALONE)
async def test_idle_folder_is_scanned_rarely_but_soon_after_a_write(start: Start, a: Machine) -> None:
    (path := a.work / "games/run/s.jsonl").parent.mkdir()
    with path.open("w", buffering=1) as writer:
        for count in (1, 2):
            await trio.sleep(3)
            assert await scans_in(a, 20) <= 5
            await folder_of(a).next_scan()
            writer.write("[1]\n")
            await trio.sleep(IDLE_POLL_INTERVAL / 2)
            assert games(a) == count


@on(**ALONE)
async def test_write_without_an_event_is_found_by_the_slow_poll(start: Start, a: Machine) -> None:
    (elsewhere := a.work / "s.jsonl").write_text("[1]\n")
    os.link(elsewhere, a.work / "games/s.jsonl")
    await trio.sleep(3)
    elsewhere.write_text("[1]\n[2]\n")
    await trio.sleep(IDLE_POLL_INTERVAL + 3)
    assert games(a) == 2


@on(**ALONE)
async def test_folder_without_events_is_polled_twice_a_second(start: Start, a: Machine) -> None:
    await trio.sleep(1)
    for without_events in (
        mock.patch.object(listing, "is_local", return_value=False),
        mock.patch.object(inotify, "add_watch", side_effect=OSError(errno.ENOSPC, "no more watches")),
    ):
        await a.stop(cleanly=True)
        with without_events:
            await start(a)
            await trio.sleep(1)
            await folder_of(a).next_scan()
            assert await scans_in(a, 10) >= 12
