"""A bad save and a mistaken deletion in a mirrored folder can be undone: real peers in virtual time."""

import pytest
import trio

from tests.node.test_mirror import REST, Run, on_peers
from tests.search.quiet import until_quiet

pytestmark = [pytest.mark.slow, pytest.mark.linux]


async def restart_player(run: Run) -> None:
    await run.b.stop(cleanly=True)
    await run.nursery.start(run.b.run)
    await until_quiet(REST)


@on_peers()
async def test_rollback_undoes_a_bad_save_after_a_restart_of_the_holder(run: Run) -> None:
    await run.save("best")
    good = (run.folder / "best").read_bytes()
    await run.save("best", size=200)
    await restart_player(run)
    assert run.b.peer.status()["kept"]["bytes"] == len(good)
    await run.a.peer.rollback("models", "best", to=1)
    await until_quiet(REST)
    assert (run.b.inbox / "models/best").read_bytes() == good


@on_peers()
async def test_rollback_undoes_a_mistaken_deletion(run: Run) -> None:
    await run.save("checkpoint-2/weights", "checkpoint-4/weights")
    await run.save(delete="checkpoint-2")
    await restart_player(run)
    assert run.delivered() == {"checkpoint-4"}
    assert len(await run.a.peer.versions("models", "checkpoint-2")) == 1
    await run.a.peer.rollback("models", "checkpoint-2", to=1)
    await run.save("checkpoint-6/weights", delete="checkpoint-4")
    await run.a.stop(cleanly=True)
    await run.nursery.start(run.a.run)
    await trio.sleep(2 * REST)
    assert run.delivered() == {"checkpoint-2", "checkpoint-6"}


@pytest.mark.essential
@on_peers()
async def test_ended_checkpoint_is_not_delivered_again_when_the_user_ends_its_successor(run: Run) -> None:
    await run.save("step-1")
    await run.save("step-2", delete="step-1")
    await run.save(delete="step-2")
    await run.a.peer.expire(run.folder)
    await trio.sleep(5)
    await restart_player(run)
    assert not run.delivered()
    assert [path.name for path in run.b.disk.rglob("step-*")] == ["step-1"]
