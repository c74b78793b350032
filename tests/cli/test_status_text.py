"""The text of `ringgossip status`."""

from ringgossip.cli.status import _text

STATUS = {
    "verdict": "a is healthy",
    "status": "healthy",
    "members": {"alive": 3, "suspect": 0, "dead": 1},
    "sync": {"artifacts": 0, "missing": 0, "transfers": 2, "last_completed_seconds_ago": 4.0},
    "forwarding": {"bytes_today": 0, "bytes_per_day": 2048},
    "pinned": [f"models/a/{number}.pth" for number in range(100)],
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


def test_all_shows_every_figure_and_row():
    text = " ".join(_text(STATUS, everything=True).split())
    assert "models/a/99.pth" in text and "forwarding bytes per day 2.0 KiB" in text
