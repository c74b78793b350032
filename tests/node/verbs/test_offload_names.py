"""`offload`, and the commands that it advises, publish a shared file under one name only."""

import os
import re
import shlex
from unittest.mock import patch

import pytest
import trio

from ringgossip.cli.app import app
from ringgossip.errors import OperationFailed
from ringgossip.storage.published import originals
from tests.helpers.mirrors.committing import PLAYER, shown, write
from tests.helpers.virtual.scenarios import MODELS, on

pytestmark = pytest.mark.linux
pair = on(a={"share": [MODELS]}, b=PLAYER)


async def refusal(machine, path):
    with pytest.raises(OperationFailed) as raised:
        await machine.peer.offload("models", machine.work / path, copies=1)
    return str(raised.value)


@pair
async def test_file_that_is_not_published_yet_gets_the_name_of_its_share(start, a, b):
    await trio.sleep(10)
    write(a, "run/best")
    await a.peer.offload("models", a.work / "models/run/best", copies=1)
    await trio.sleep(30)
    assert set(shown(b)) == {"run/best"}


@pair
async def test_path_through_a_symlink_gives_no_second_name(start, a, b):
    write(a, "run/best")
    (a.work / "latest").symlink_to("models/run")
    await trio.sleep(30)
    await a.peer.offload("models", a.work / "latest/best", copies=1)
    await trio.sleep(30)
    assert set(shown(b)) == {"run/best"}


@pair
async def test_taken_name_is_refused_with_a_flag_that_offload_has(start, a, b):
    write(a, "1/best", "2/best", kind="runs")
    await trio.sleep(10)
    await a.peer.offload("models", a.work / "runs/1/best", copies=1)
    assert re.findall(r" (--\w+)", await refusal(a, "runs/2/best")) == ["--name"]


@pair
async def test_file_in_the_folder_of_another_user_is_to_be_published_by_hand(start, a, b):
    write(a, "my run/best")
    (a.work / "models/my run/best").chmod(0o666)
    await trio.sleep(30)
    with patch.object(originals, "has_writer", return_value=None):
        assert "`chown" in await refusal(a, "models/my run/best")
        with patch.object(os, "access", return_value=False):
            [command] = re.findall("`(.*?)`", await refusal(a, "models/my run/best"))
    given = app.get_command(None, "publish").make_context("publish", shlex.split(command)[2:]).params
    assert (given["name"], given["copies"]) == ("my run/best", 1)
