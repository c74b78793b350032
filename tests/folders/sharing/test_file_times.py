"""What the times of a shared file decide, and what they do not. Real peers, in virtual time."""

import os

import pytest

from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, on, save
from tests.helpers.virtual.virtual_time import next_tick

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@on(a={"share": [MODELS]}, b={"deliver": [MODELS]})
async def test_model_that_is_copied_back_with_its_old_time_is_published(start, a, b):
    await save(a, "backup", "models/best")
    os.utime(a.work / "backup", (1_700_000_000, 1_700_000_000))
    (a.work / "backup").rename(a.work / "models/best")
    await until_quiet()
    assert (b.work / "models/best").read_text() == "a backup"


@on(a={"share": [MODELS | {"match": "best", "sidecars": [".sha256"]}]}, b={"deliver": [MODELS]})
async def test_checksum_that_is_written_after_its_model_is_sent_unverified(start, a, b):
    await save(a, "best.tmp")
    await next_tick()
    (a.work / "best.tmp").rename(a.work / "models/best")
    await next_tick()
    digest_of_tensors = "0" * 64  # A program may hash something other than the file's bytes.
    await save(a, "models/best.sha256", text=digest_of_tensors)
    assert (b.work / "models/best.sha256").read_text() == digest_of_tensors
