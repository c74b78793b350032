"""Fixed seeds of the stories in `queues.py`, and a planted bug for each check of their oracle."""

import pytest

from ringgossip.queues.rules.catalog import QueueCatalog
from ringgossip.queues.rules.planning import Plan
from ringgossip.queues.rules.received import Received
from ringgossip.runtime.engine import Engine
from tests.search.playing import Play
from tests.search.queues import draw_queue

pytestmark = [pytest.mark.slow, pytest.mark.linux]
# Folders and open lines; a worker that is killed as a second inbox joins; wrong clocks; a silently
# damaged copy on the only holder.
GATE = (7, 10, 11, 1055)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=() if seed in GATE else pytest.mark.release)
        for seed in (*range(1, 41), 1055, 1061, 1067, 1071, 1297)
    ],
)
def test_random_story(seed):
    assert Play(draw_queue(seed), seed).run() == []


@pytest.mark.release
@pytest.mark.parametrize(
    ("fault", "bug", "seeds"),
    [
        ("an item was taken twice", (Received, "originals", lambda *_: []), range(1, 20)),
        ("an item never arrived", (QueueCatalog, "done", lambda *_: 2**1024 - 1), (1, 2)),
        ("an item has not ended", (Engine, "expire", lambda *_: None), (1, 2)),
        (
            "a folder was seen in part",
            (Plan, "_plan_folder", lambda plan, _, files: plan._plan_file(files[0])),
            (2,),
        ),
    ],
)
def test_planted_bug_is_found(monkeypatch, fault, bug, seeds):
    monkeypatch.setattr(*bug)
    assert any(finding.fault == fault for seed in seeds for finding in Play(draw_queue(seed), seed).run())
