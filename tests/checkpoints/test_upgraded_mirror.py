"""A mirror copes with what 0.5.0 has published, and leaves what 0.5.0 needs. Real peers, virtual time."""

from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from ringgossip.checkpoints import truncated_models
from ringgossip.checkpoints.rules.save_manifests import SaveStatements
from ringgossip.errors import OperationFailed
from tests.helpers.mirrors import distributed_checkpoints as distributed
from tests.helpers.mirrors.companion_files import (
    INDEX,
    LARGE,
    SHARDS,
    SLOW,
    loaded,
    save_shards,
    save_with_checksum,
)
from tests.helpers.mirrors.mirror_run import REST, Run, files, full, on_peers, restart, write
from tests.helpers.virtual.quiet import until_quiet

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@on_peers()
async def test_metadata_without_shards_gives_way_to_its_whole_folder(run: Run) -> None:
    (run.folder / "last").mkdir()
    await write(run, "last/.metadata", distributed.METADATA)
    assert run.listed() == {"last/.metadata"}
    await run.a.stop()
    await distributed.save_shards(run)
    await restart(run)
    assert run.listed() == {"last/"} and distributed.sizes(run, "last/*.distcp") == [100, 100]


@on_peers()
async def test_killed_save_does_not_replace_a_folder_without_parts(run: Run) -> None:
    with patch.object(truncated_models, "parts_of", return_value=b""):
        await run.save(*full("checkpoint_0"))
    await run.a.stop()
    await restart(run)
    await run.save(delete="checkpoint_0", rest=0)
    await run.save(full("checkpoint_0")[0])
    assert files(run) == {*full("checkpoint_0")} and run.problem("not_published")
    await run.save(*full("checkpoint_0"))
    assert not run.problem("not_published")


async def save_with_plain_index(run: Run) -> None:
    with patch.object(SaveStatements, "of", return_value={}):
        await save_shards(run, 100, 100)
        await until_quiet(REST)


@on_peers()
async def test_index_that_names_no_save_is_rolled_back_only_after_its_shards(run: Run) -> None:
    await save_with_plain_index(run)
    await save_shards(run, 200, 200)
    await until_quiet(REST)
    with pytest.raises(OperationFailed, match=SHARDS[0]):
        await run.a.peer.rollback("models", INDEX, to=1)
    for name in (*SHARDS, INDEX):
        await run.a.peer.rollback("models", name, to=1)
    await until_quiet(REST)
    assert loaded(run) == (100, 100)


@on_peers()
async def test_rollback_brings_back_the_checksum_under_its_own_name(run: Run) -> None:
    first = await save_with_checksum(run, "best", 100)
    await until_quiet(REST)
    await save_with_checksum(run, "best", 200)
    await until_quiet(REST)
    await run.a.peer.rollback("models", "best", to=1)
    await until_quiet(REST)
    listed = await run.b.peer.wait_for("models", "best.sha256", timeout=5)
    assert Path(listed.path).read_bytes() == first


@on_peers()
async def test_killed_save_replaces_no_shard_of_an_index_that_names_no_save(run: Run) -> None:
    await save_with_plain_index(run)
    await save_shards(run, 200, index=False)
    await until_quiet(REST)
    assert loaded(run) == (100, 100)


@on_peers()
async def test_distributed_shards_that_travel_singly_wait_for_their_metadata(run: Run) -> None:
    await run.save("last/config", rest=8)
    await distributed.save_shards(run)
    await run.save(f"last/{distributed.SHARDS[0]}", size=200)
    assert distributed.sizes(run, "last/*.distcp") == [100, 100]
    await distributed.save_shards(run, size=300)
    assert distributed.sizes(run, "last/*.distcp") == [300, 300]


@on_peers(bandwidth=SLOW)
async def test_distributed_shards_that_travel_singly_change_together(run: Run) -> None:
    await run.save("last/config", rest=8)
    await distributed.save_shards(run)
    await run.save(f"last/{distributed.SHARDS[0]}", size=200, rest=0.1)
    await run.save(f"last/{distributed.SHARDS[1]}", size=LARGE, rest=0.1)
    await write(run, "last/.metadata", distributed.METADATA)
    assert distributed.sizes(run, "last/*.distcp") == [100, 100]
    await trio.sleep(40)
    assert sorted(distributed.sizes(run, "last/*.distcp")) == [200, LARGE]
