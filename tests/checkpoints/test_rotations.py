"""A mirror follows what its program does where names and contents do not show what is final."""

import pytest
import trio

from tests.helpers.mirrors.mirror_run import REST, Run, on_peers
from tests.helpers.virtual.quiet import until_quiet

pytestmark = [pytest.mark.slow, pytest.mark.linux]
ROWS = [
    ("step0-xk.pt", "step1-qz.pt", "step2-wy.pt", "step3-mv.pt"),
    ("loss=0.5-e0.pt", "loss=0.4-e1.pt", "loss=nan-e2.pt", "loss=0.3-e3.pt"),
    ("epoch0-xk/", "epoch1-qz/", "epoch2-wy/", "epoch3-mv/"),
]


async def rotate(run: Run, rows: list[tuple[str, ...]]) -> None:
    before: tuple[str, ...] = ()
    for names in zip(*rows, strict=True):
        files = [name + file for name in names for file in (("a", "b") if name.endswith("/") else ("",))]
        await run.save(*files, delete=" ".join(before), rest=12)
        before = names


@on_peers(has_trash=False)
async def test_rotation_leaves_one_checkpoint_and_one_to_undo_whatever_their_names(run: Run) -> None:
    await rotate(run, ROWS)
    assert run.delivered() == {row[-1].removesuffix("/") for row in ROWS} and not run.problem()
    assert {path.name for path in (run.b.data / "replicas").rglob("step*")} == set(ROWS[0][-2:])


@on_peers()
async def test_files_that_have_replaced_each_other_do_not_end_as_one_folder(run: Run) -> None:
    await rotate(run, [("epoch0/batch0.pt",)])
    await run.save("epoch0/batch1.pt", rest=12)
    await run.save(delete="epoch0/batch0.pt", rest=2)
    await run.save("epoch1/batch0.pt", delete="epoch0/batch1.pt")
    assert [path.parent.name for path in run.b.inbox.rglob("*.pt")] == ["epoch1"]


@on_peers()
async def test_run_that_starts_over_replaces_the_old_one_which_can_be_brought_back(run: Run) -> None:
    await rotate(run, [("net-800.pt", "net-900.pt")])
    await trio.sleep(70)
    await run.save(delete="net-900.pt", rest=70)
    await rotate(run, [("net-1.pt", "net-2.pt", "net-3.pt")])
    assert run.delivered() == {"net-3.pt"}
    await run.a.peer.rollback("models", "net-900.pt", to=1)
    await until_quiet(REST)
    assert run.delivered() == {"net-3.pt", "net-900.pt"}
