"""A reader's folder follows deletions from a mirror, but never loses its last checkpoint of a series."""

import pytest
import trio

from tests.helpers.mirrors.mirror_run import Run, files, full, on_peers
from tests.helpers.virtual.quiet import until_quiet

pytestmark = [pytest.mark.slow, pytest.mark.linux]
LONG = 90  # seconds, after which no deletion is still undecided


@pytest.mark.parametrize("pause", [0, LONG])
def test_adapter_in_an_emptied_folder_replaces_the_model(tmp_path, pause):
    @on_peers()
    async def story(run: Run) -> None:
        await run.save("other/model.bin")
        await run.save("final/model.bin", "final/config.json", size=10_000)
        await run.save(delete="final", rest=pause)
        await run.save("final/adapter_model.bin", "final/adapter_config.json")
        assert files(run) == {"other/model.bin", "final/adapter_model.bin", "final/adapter_config.json"}

    story(tmp_path)


@on_peers()
async def test_settings_of_a_new_run_replace_no_checkpoint(run: Run) -> None:
    await run.save("run-1/step-5.pt")
    await run.save("run-2/train.py", "run-2/config.yaml", delete="run-1", rest=LONG)
    assert "run-1/step-5.pt" in files(run)
    await run.save("run-2/step-1.pt")
    assert "run-1/step-5.pt" not in files(run)


@pytest.mark.parametrize(
    "layout", ["checkpoint-{}/model.bin", "step-{}/model.bin", "model_{}.pt", "net{}.pt"]
)
def test_diverged_step_leaves_the_reader_and_can_be_brought_back(tmp_path, layout):
    @on_peers()
    async def story(run: Run) -> None:
        for step in (10, 20, 30):
            await run.save(layout.format(step))
        deleted = layout.format(30).partition("/")[0]
        await run.save(delete=deleted, rest=LONG)
        assert files(run) == {layout.format(10), layout.format(20)}
        await run.a.peer.rollback("models", deleted, to=1)
        await until_quiet()
        assert layout.format(30) in files(run)

    story(tmp_path)


@on_peers()
async def test_step_that_made_room_for_a_killed_save_stays(run: Run) -> None:
    for step in (1, 8):
        await run.save(f"actor-{step}.pt", f"critic-{step}.pt")
    await run.save("actor-9.pt", delete="actor-8.pt critic-8.pt", rest=2 * LONG)
    assert files(run) >= {"actor-8.pt", "critic-8.pt"}


@on_peers()
async def test_thinner_earlier_checkpoint_replaces_none(run: Run) -> None:
    await run.save("step-1/weights")
    await run.save(*full("step-2"))
    await run.save(delete="step-2", rest=LONG)
    assert files(run) >= {*full("step-2")}


@pytest.mark.parametrize(
    ("killed", "going_on"),
    [
        ("hex8_2p-{}.pt", "hex8_4p-{}.pt"),
        ("hex8_two_epoch{}.pt", "hex8_four_epoch{}.pt"),
        ("run-1/step-{}.pt", "run-2/step-{}.pt"),
        ("square8.pt", "square19.pt"),
        ("board_8.pt", "board_19.pt"),
    ],
)
def test_save_of_another_model_takes_no_last_checkpoint(tmp_path, killed, going_on):
    async def rotate(run: Run, layout: str, step: int) -> None:
        (run.folder / layout.format(step - 1)).unlink(missing_ok=True)
        await run.save(layout.format(step), size=100 + step)

    @on_peers()
    async def story(run: Run) -> None:
        for step in (1, 2):
            await rotate(run, killed, step)
            await rotate(run, going_on, step)
        await run.save(delete=killed.format(2), rest=2)
        await rotate(run, going_on, 3)
        await trio.sleep(LONG)
        assert files(run) == {killed.format(2), going_on.format(3)}

    story(tmp_path)


@pytest.mark.parametrize("delay", [0, 10, LONG])
@pytest.mark.parametrize("layout", ["net{}.pt", "12-00-0{0}_step{0}.pt", "{}/model_0.bin", "v{}/model.pt"])
def test_rotation_of_doubtful_names_does_not_pile_up(tmp_path, layout, delay):
    @on_peers()
    async def story(run: Run) -> None:
        for step in range(1, 7):
            await run.save(layout.format(step), rest=delay)
            await run.save(delete=layout.format(step - 2).partition("/")[0] if step > 2 else "", rest=20)
        assert files(run) <= {layout.format(step) for step in (4, 5, 6)}

    story(tmp_path)


@on_peers()
async def test_deleted_note_goes_with_the_next_save(run: Run) -> None:
    await run.save("step-1.pt", "notes.txt")
    await run.save(delete="notes.txt", rest=LONG)
    assert "notes.txt" in files(run)
    await run.save("step-2.pt", rest=LONG)
    assert files(run) == {"step-1.pt", "step-2.pt"}


@on_peers(kind="files")
async def test_data_follows_deletions_with_its_next_save(run: Run) -> None:
    await run.save("a.bin", "b.bin", size=10_000)
    await run.save(delete="a.bin b.bin", rest=LONG)
    assert run.delivered() == {"a.bin", "b.bin"}
    await run.save("all.bin")
    assert run.delivered() == {"all.bin"}


@on_peers()
async def test_first_save_of_another_job_replaces_no_step_of_a_killed_one(run: Run) -> None:
    for step in (1, 2):
        await run.save(f"a/actor-{step}.pt", f"a/critic-{step}.pt")
    await run.save(
        "a/actor-3.pt", delete="a/actor-1.pt a/critic-1.pt a/actor-2.pt a/critic-2.pt", rest=2 * LONG
    )
    await run.save("b/checkpoint-1/model.bin", rest=LONG)
    assert files(run) >= {"a/actor-2.pt", "a/critic-2.pt", "b/checkpoint-1/model.bin"}
