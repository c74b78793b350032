"""Fixed seeds of the stories in `queues.py`, and a planted bug for each check of their oracle."""

import pytest

from ringgossip.folders.queue.inbox import InboxItems
from ringgossip.node.engine import Engine
from ringgossip.protocol.queues import Queues
from tests.search.playing import Play
from tests.search.queues import draw_queue

pytestmark = [pytest.mark.slow, pytest.mark.linux]
# Records that return late; an inbox that stops before its first batch; a lost batch in a reused slot; items
# that are sent again.
GATE = (11, 12, 13, 30)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in GATE else pytest.mark.release) for seed in range(1, 41)]
)
def test_random_story(seed):
    assert Play(draw_queue(seed), seed).run() == []


def forgetful(self, folder, path, *, is_taken, vacated=InboxItems.vacated):
    vacated(self, folder, path, is_taken=is_taken and not path.endswith("r0"))


@pytest.mark.release
@pytest.mark.parametrize(
    ("fault", "bug"),
    [
        ("an item was taken twice", (InboxItems, "vacated", forgetful)),
        ("an item never arrived", (Queues, "done", lambda self, batch, inboxes: 2**64 - 1)),
        ("an item has not ended", (Engine, "expire", lambda self, records: None)),
    ],
)
def test_planted_bug_is_found(monkeypatch, fault, bug):
    monkeypatch.setattr(*bug)
    assert any(finding.fault == fault for seed in (1, 2) for finding in Play(draw_queue(seed), seed).run())
