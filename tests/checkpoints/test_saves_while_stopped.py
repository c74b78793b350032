"""What a trainer does while its peer is stopped, as for an upgrade. Real peers in virtual time."""

import pytest

from ringgossip.folders.sharing import names
from tests.helpers.mirrors.training import MIRROR, PLAYER, train
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import Start, on, save

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@on(a=MIRROR, b=PLAYER)
async def test_renamed_run_keeps_only_its_new_name(start: Start, a, b) -> None:
    await save(a, "models/run/net")
    await a.stop(cleanly=True)
    (a.work / "models/run").rename(a.work / "models/final")
    await start(a)
    await until_quiet()
    assert [*b.work.glob("models/*/net")] == [b.work / "models/final/net"]


def test_save_counts_in_a_folder_that_an_older_release_has_watched(tmp_path, monkeypatch):
    @on(a=MIRROR | PLAYER, b=MIRROR | PLAYER)
    async def story(start: Start, a, b) -> None:
        await save(b, "models/other")
        await b.stop(cleanly=True)
        await train(a, "earlier")
        await train(b, "newest")
        await start(b)
        await until_quiet()
        assert (await a.peer.wait_for("models", "last")).origin == "b"

    monkeypatch.setattr(names, "undated", lambda folder, found: set(found))  # It has no mark.
    story(tmp_path)
