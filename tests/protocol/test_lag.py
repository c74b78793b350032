"""A node whose event loop lags gives its probes more time."""

import pytest

from ringgossip.protocol.membership.failure_detector import LocalHealth


@pytest.mark.parametrize(
    ("lags", "allowance"),
    [
        ([0.002] * 20, 0.0),
        ([0.0, 60.0, 0.0], 0.0),
        ([0.015, 0.015], 0.24),
        ([5.0, 5.0], 1.0),
        ([0.3] * 20 + [0.0] * 7, 0.0),
    ],
)
def test_allowance_follows_lasting_lag_up_to_a_second(lags: list[float], allowance: float) -> None:
    health = LocalHealth()
    for late in lags:
        health.woken(late)
    assert health.lag_allowance() == pytest.approx(allowance)
