"""The rate meter that links, downloads and uploads share."""

from ringgossip._base.rate_meter import RateMeter


def test_rate_is_unknown_until_a_sample_ends_and_is_then_smoothed() -> None:
    meter = RateMeter(1.0, since=10.0)
    assert not meter.add(100, 10.5) and meter.rate == 0
    assert meter.add(100, 11.0) and meter.rate == 200
    assert meter.add(400, 12.0) and meter.rate == 300


def test_full_weight_reports_the_last_sample() -> None:
    meter = RateMeter(1.0, weight=1.0)
    meter.add(200, 1.0)
    meter.add(400, 2.0)
    assert meter.rate == 400


def test_restart_excludes_idle_time() -> None:
    meter = RateMeter(1.0)
    meter.add(100, 1.0)
    meter.add(7, 1.5)
    meter.restart(500.0)
    assert meter.add(100, 501.0) and meter.rate == 100


def test_amount_ends_a_sample_early_but_never_one_of_zero_length() -> None:
    meter = RateMeter(1.0, sample_amount=100)
    assert not meter.add(100, 0.0)
    assert meter.add(100, 0.25) and meter.rate == 800


def test_recent_rate_decays_while_nothing_moves() -> None:
    meter = RateMeter(1.0)
    meter.add(1000, 1.0)
    assert [meter.recent(now, in_flight=100) for now in (3.0, 5.0, 101.0)] == [1000, 25, 1]
