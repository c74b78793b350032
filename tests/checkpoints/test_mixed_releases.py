"""A mirror's checksums and shards, beside versions that were published as ordinary files, as by 0.5.0."""

import pytest
import trio

from tests.helpers.mirrors import distributed_checkpoints as distributed
from tests.helpers.mirrors.companion_files import INDEX, SHARDS, save_with_checksum, write
from tests.helpers.mirrors.mirror_run import REST, Run, on_peers
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, Start, everything, on, save

pytestmark = [pytest.mark.slow, pytest.mark.linux]
MIRROR = {"share": [MODELS | {"mirror": True}]}


@on(a=MIRROR, b={}, c={"deliver": [MODELS]})
async def test_shard_from_publish_travels_singly(start: Start, a, b, c) -> None:
    for name in (*SHARDS, INDEX):
        await write(a.work / "models", name, b"{}")
    await until_quiet()
    await write(b.work, SHARDS[0], b"later")
    await b.peer.publish("models", b.work / SHARDS[0], name=SHARDS[0])
    await until_quiet()
    assert [(c.work / "models" / shard).read_bytes() for shard in SHARDS] == [b"later", b"{}"]
    assert len(await everything(c)) == 3 and (c.work / "models" / INDEX).exists()


@on(a=MIRROR, b={}, c={"deliver": [MODELS]})
async def test_checksum_follows_a_trainer_that_publishes_no_bundle(start: Start, a, b, c) -> None:
    for name in ("best", "best.sha256"):
        await write(a.work / "models", name, b"first")
    await until_quiet()
    for name in ("best", "best.sha256"):
        await write(b.work, name, b"later")
    for name in ("best.sha256", "best"):  # The smaller file arrives first.
        await b.peer.publish("models", b.work / name)
        await trio.sleep(2)
    assert (c.work / "models/best.sha256").read_bytes() == b"later"


@on_peers()
async def test_bundle_of_checksums_fits_no_model_by_the_rule_of_0_5(run: Run) -> None:
    await save_with_checksum(run, "best", 100)
    await until_quiet(REST)
    listed = {artifact.name: artifact for artifact in run.b.peer.artifacts()}
    assert listed["best.sidecars"].metadata["sidecars_of"] != listed["best"].root[:24]


@on(a={}, b=MIRROR | {"deliver": [MODELS]})
async def test_next_trainer_gets_an_unmarked_link_as_a_link(start: Start, a, b) -> None:
    await save(a, "checkpoint-1/weights", "best/weights")
    for name, source in (("checkpoint-1", "checkpoint-1"), ("last", "checkpoint-1"), ("best", "best")):
        await a.peer.publish("models", a.work / source, name=name)
    await until_quiet()
    links = {folder.name: folder.is_symlink() for folder in b.work.glob("models/[a-z]*")}
    assert links == {"checkpoint-1": False, "last": True, "best": False}


@on(a=MIRROR, b={}, c={"deliver": [MODELS]})
async def test_distributed_save_arrives_beside_an_earlier_trainers_metadata(start: Start, a, b, c) -> None:
    await write(b.work, "metadata", b"earlier")
    await b.peer.publish("models", b.work / "metadata", name="last/.metadata")
    await until_quiet()
    (a.work / "models/last").mkdir()
    for name in distributed.SHARDS:
        await write(a.work / "models/last", name, b"weights" * 20)
    await write(a.work / "models/last", ".metadata", distributed.METADATA)
    await until_quiet()
    assert {file.name for file in c.work.glob("models/last/*.distcp")} == {*distributed.SHARDS}
    assert (c.work / "models/last/.metadata").read_bytes() == distributed.METADATA
