"""No view reports success while a newest version is out of reach: real peers in virtual time."""

import os

import pytest
import trio

from ringgossip.errors import TimedOut
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, on, problems, save
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.slow

SLOW_AUTHOR = {"share": [MODELS], "bandwidth": {"send_bytes_per_second": 20_000}}
READER = {"deliver": [MODELS]}


async def begin_second_version(author, reader):
    await save(author, "models/best.bin")
    (author.work / "models/best.bin").write_bytes(os.urandom(8_000_000))
    await until_async(lambda: reader.peer.artifacts()[0].sequence == 2)


@on(a=SLOW_AUTHOR, b=READER)
async def test_wait_fails_while_the_newest_version_is_on_its_way(start, a, b):
    await begin_second_version(a, b)
    for delivered in (False, True):
        with pytest.raises(TimedOut):
            await b.peer.wait_for("models", "best.bin", timeout=5, delivered=delivered)


@on(a=SLOW_AUTHOR, b=READER, c=READER)
async def test_views_name_the_file_and_its_author(start, a, b, c):
    await begin_second_version(a, b)
    await a.stop()
    for _ in range(90):
        verdict = (await b.peer.cluster())["verdict"]
        assert "all hold everything" not in verdict
        await trio.sleep(1)
    for text in (verdict, b.peer.status()["verdict"]):
        assert "models/a/best.bin" in text and "start a" in text
    await start(a)
    await until_async(lambda: "artifacts_lost" not in problems(b))


@on(a={}, b={})
async def test_restarted_peer_lists_the_members_that_are_down(start, a, b):
    await until_quiet()
    await trio.sleep(120)
    await a.stop()
    await b.stop()
    await start(a)
    await trio.sleep(120)
    assert {member.name: member.state for member in a.peer.members()} == {"a": "alive", "b": "dead"}
    assert "b is lost" in (await a.peer.cluster())["verdict"]


@on(a=READER, b={"share": [MODELS]})
async def test_machine_that_was_drained_and_switched_off_is_not_missed(start, a, b):
    await save(b, "models/best.bin")
    assert (await b.peer.drain()).complete
    await trio.sleep(5)
    await b.stop()
    await trio.sleep(120)
    assert a.peer.health_check().details["members_lost"] == []
