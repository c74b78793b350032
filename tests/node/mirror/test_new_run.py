"""The trainer's log warns when readers keep deleted files beside those of a new run."""

import pytest
import trio

from tests.helpers.mirrors.mirror_run import Run, files, on_peers

pytestmark = pytest.mark.slow


def advice_in(caplog) -> list[str]:
    warnings = (record.getMessage() for record in caplog.records if record.levelname == "WARNING")
    return [text for text in warnings if "ringgossip expire" in text]


def test_adapter_in_an_emptied_folder_is_logged_once(tmp_path, caplog) -> None:
    @on_peers()
    async def story(run: Run) -> None:
        await run.save("final/model.bin", size=10_000)
        await run.save(delete="final", rest=0)
        await run.save("final/adapter_model.bin", rest=25)
        assert files(run) == {"final/model.bin", "final/adapter_model.bin"}
        assert len(advice_in(caplog)) == 1
        await trio.sleep(70)
        await run.a.peer.expire(run.folder)
        await run.save()
        assert files(run) == {"final/adapter_model.bin"}

    story(tmp_path)
    [warning] = advice_in(caplog)
    assert "final/model.bin" in warning


def test_rotation_that_deletes_first_and_saves_slowly_is_not_logged(tmp_path, caplog) -> None:
    @on_peers()
    async def story(run: Run) -> None:
        await run.save("step-1.bin")
        await run.save("step-2.bin.tmp", delete="step-1.bin", rest=40)
        (run.folder / "step-2.bin.tmp").rename(run.folder / "step-2.bin")
        await run.save(rest=70)
        assert files(run) == {"step-2.bin"}

    story(tmp_path)
    assert advice_in(caplog) == []


def test_killed_save_gets_no_advice_to_delete_the_last_whole_one(tmp_path, caplog) -> None:
    @on_peers()
    async def story(run: Run) -> None:
        await run.save("step-1.pt")
        (run.folder / "step-2.pt").write_bytes(b"PK\3\4" + bytes(100))
        await run.save(delete="step-1.pt", rest=90)
        assert files(run) == {"step-1.pt"} and run.problem()

    story(tmp_path)
    assert advice_in(caplog) == []
