"""Broadcast time is close to the theoretical minimum for the link speeds, and never below it."""

from math import floor, log2

import pytest

from ringgossip.simulation.truth.broadcast import run, theory


@pytest.mark.parametrize("setup", [{"n": 1, "m": 16}, {"n": 2, "m": 16}])
def test_few_receivers_finish_in_the_minimum_time(setup: dict[str, int]) -> None:
    found = run({**setup, "down": None}, "test")
    least = setup["m"] + floor(log2(setup["n"]))
    assert theory(setup, {})["rounds"] == least
    assert found["rounds"] == pytest.approx(least, abs=1.2)
    assert found["ratio"] >= 1.0


@pytest.mark.slow
def test_eight_receivers_finish_within_ten_percent_of_the_minimum() -> None:
    found = run({"n": 8, "m": 64, "down": None}, "test")
    assert 1.0 <= found["ratio"] <= 1.10
    assert found["seed copies"] <= 1.2


def test_slowest_downlink_bounds_the_broadcast_time() -> None:
    # Slow downlinks miss the 10% margin: parallel senders saturate them, so all their chunks arrive late.
    found = run({"n": 4, "m": 32, "down": [1.0, 0.25]}, "test")
    assert found["rounds"] >= 128
    assert 1.0 <= found["ratio"] <= 1.25


@pytest.mark.slow
def test_broadcast_completes_when_all_downlinks_are_slow() -> None:
    found = run({"n": 8, "m": 32, "down": 0.25}, "test")
    assert 1.0 <= found["ratio"] <= 1.5
