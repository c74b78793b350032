"""Number formatting in `ringgossip status`."""

from ringgossip.cli.status import _text


def test_the_time_since_the_last_arrival_has_its_unit() -> None:
    assert _text({"verdict": "", "sync": {"last_completed_seconds_ago": 4.0}}).endswith(" s")
