"""When does a peer take itself for short of processors?"""

import pytest

from ringgossip.protocol.timers import Lag


def slack_after(*lateness):
    lag = Lag()
    for late in lateness:
        lag.woken(100.0, 100.0 + late)
    return lag.slack


def test_neither_a_timer_nor_one_long_stop_is_lag():
    assert slack_after(*[0.002] * 20) == slack_after(0.0, 60.0, 0.0) == 0.0


def test_slack_grows_with_the_lag_up_to_a_second():
    assert slack_after(0.015, 0.015) == pytest.approx(0.24)
    assert slack_after(5.0, 5.0) == 1.0


def test_it_ends_when_the_peer_is_in_time_again():
    assert slack_after(*[0.3] * 20, *[0.0] * 7) == 0.0
