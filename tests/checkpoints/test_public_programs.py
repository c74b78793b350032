"""The saves of public programs reach a reader whole, and outlast a killed trainer. In virtual time."""

import os

import pytest
import trio

from tests.helpers.layouts import chosen, drawn
from tests.helpers.layouts.replay import Folder, Writer
from tests.helpers.release_cases import at_release
from tests.helpers.virtual.scenarios import MODELS, Start, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
LAYOUTS = {
    name: one for module in (drawn, chosen) for name, one in vars(module).items() if hasattr(one, "save")
}
SEED = int(os.environ.get("LAYOUT_SEED", "1"))
SAVES = 5
PLAYER = {"deliver": [MODELS]}
# The gate has one program for each way to save, and whether it commits. A release runs all in both modes.
GATE = [
    ("deepspeed", False),  # a folder for each step, and a pointer
    ("espnet", False),  # symlinks
    ("hf_trainer", False),  # rotated folders
    ("katago", False),  # a chain of renames
    ("save_pretrained", False),  # shards that are overwritten
    ("timm", False),  # hard links
    ("vits", False),  # two series of files
    ("olmo", True),  # a renamed folder
    ("ultralytics", True),  # overwritten files beside one that grows
]
OTHERS = [(name, commits) for name in LAYOUTS for commits in (False, True) if (name, commits) not in GATE]


@pytest.mark.parametrize(("name", "commits"), [*GATE, *at_release(*OTHERS)])
def test_reader_converges_is_never_torn_and_survives_a_kill(tmp_path, name, commits):
    @on(a={"share": [MODELS | {"mirror": True, "commits": commits}]}, b=PLAYER, c=PLAYER)
    async def story(start: Start, a, b, c) -> None:
        await c.stop(cleanly=True)
        writer = Writer(a.work / "models", LAYOUTS[name], SEED)

        def seen(machine) -> Folder:
            return Folder(machine.work / "models", writer.aside)

        async def watch() -> None:
            """One sample may fall between two renames."""
            verdicts = []
            while True:
                await trio.sleep(0.25)
                verdict = writer.resumes(seen(b))
                verdicts += [verdict] if verdicts or verdict != "nothing" else []
                assert len(verdicts) < 2 or any(isinstance(one, int) for one in verdicts[-2:]), verdict

        async with trio.open_nursery() as training:
            training.start_soon(writer.log)
            training.start_soon(watch)
            for n in range(SAVES + 1):
                await trio.sleep(writer.random.uniform(8, 10) if n > 1 else 2 * n)
                await writer.save(n)
                if commits:
                    await a.peer.commit(a.work / "models")
            with trio.move_on_after(30):
                while seen(b).files != seen(a).files:
                    await trio.sleep(0.5)
            assert seen(b).files.keys() == seen(a).files.keys() and seen(b).files == seen(a).files
            committed = seen(a).files
            await trio.sleep(6)
            await writer.save(SAVES + 1, is_killed=True)
            training.cancel_scope.cancel()
        await trio.sleep(70)  # longer than a mirror holds a save that lacks a usual file
        await a.stop()
        await start(c)
        await trio.sleep(20)
        assert all(isinstance(writer.resumes(seen(player)), int) for player in (b, c)), [
            writer.resumes(seen(player)) for player in (b, c)
        ]
        assert not commits or seen(b).files == seen(c).files == committed

    story(tmp_path)
