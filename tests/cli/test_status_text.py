"""The text of `ringgossip status`."""

import pytest

from ringgossip.cli.status import _text
from tests.helpers.mirrors.mirror_run import Run, on_peers

STATUS = {
    "verdict": "a is healthy",
    "status": "healthy",
    "members": {"alive": 3, "suspect": 0, "dead": 1},
    "sync": {"artifacts": 0, "missing": 0, "transfers": 2, "last_completed_seconds_ago": 4.0},
    "forwarding": {"bytes_today": 0, "bytes_per_day": 2048},
    "pinned": [f"models/a/{number}.pth" for number in range(100)],
    "role": "selfplay",
    "zone": "",
    **{key: [] for key in ("problems", "saves", "links", "quotas", "limits")},
    **{key: {} for key in ("queue", "shared", "delivered", "kept", "kinds")},
}


def test_summary_omits_zeros_and_shortens_tables():
    lines = _text(STATUS).splitlines()
    assert lines[:5] == [
        "a is healthy",
        "",
        "members    3 alive, 1 dead",
        "artifacts  0 in the cluster",
        "downloads  2 running, the last 4.00 s ago",
    ]
    assert lines[-2:] == ["models/a/3.pth", "and 96 more: see --all"]


def test_disk_that_empties_does_not_grow():
    assert "grows by 2.0 KiB" in _text(STATUS | {"disk": {"growth_bytes_per_day": 2048}})
    emptying = STATUS | {"disk": {"growth_bytes_per_day": -2048}}
    assert "grows" not in _text(emptying) and "-2.0 KiB" in _text(emptying, everything=True)


def test_copies_of_other_authors_are_not_called_ours():
    assert "5 stored here, 5 of those below" in _text(STATUS | {"sync": {"held": 5, "below_copies": 5}})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "is_shown"), [({}, False), ({"copies": 4}, True), ({"copies_per_kind": {"models": 2}}, True)]
)
def test_small_cluster_is_noted_only_for_a_target_of_the_user(tmp_path, keys, is_shown):
    @on_peers(**keys)
    async def story(run: Run) -> None:
        await run.save("model.bin")
        status = run.a.peer.status()
        assert run.problem("cluster_too_small") and "too small" in _text(status, everything=True)
        assert ("too small" in _text(status)) == is_shown

    story(tmp_path)


def test_all_shows_every_figure_and_row():
    text = " ".join(_text(STATUS, everything=True).split())
    assert "models/a/99.pth" in text and "forwarding bytes per day 2.0 KiB" in text
