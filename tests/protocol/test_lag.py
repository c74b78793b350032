"""CPU lag detection from late wakeups."""

import pytest

from ringgossip.protocol.timers import Lag


def slack_after(*lateness):
    lag = Lag()
    for late in lateness:
        lag.woken(100.0, 100.0 + late)
    return lag.slack


def test_timer_jitter_and_single_long_pause_are_not_lag():
    assert slack_after(*[0.002] * 20) == slack_after(0.0, 60.0, 0.0) == 0.0


def test_slack_grows_with_the_lag_up_to_a_second():
    assert slack_after(0.015, 0.015) == pytest.approx(0.24)
    assert slack_after(5.0, 5.0) == 1.0


def test_slack_resets_when_wakeups_are_on_time():
    assert slack_after(*[0.3] * 20, *[0.0] * 7) == 0.0
