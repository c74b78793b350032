"""The warning that the disk will reach its limit within three days."""

from collections.abc import Callable

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import DiskRules
from ringgossip.node.monitoring.disk_forecast import DiskForecast

GB = 10**9
RULES = DiskRules(stop_percent=70, min_free_bytes=100 * GB)  # On 1000 GB, the limit is at 900.


def forecast(used: Callable[[float], float], kind: str = "models", share: float = 1.0, hours: int = 24):
    """Return a forecast after a sample each minute; `used` gives GB at an hour, `share` of it is replicas."""
    found = DiskForecast()
    for minute in range(60 * hours + 1):
        now = int(used(minute / 60) * GB)
        found.add(60.0 * minute, DiskUse(now, 1000 * GB - now), {kind: int(now * share), "npz": 0})
    return found


@pytest.mark.parametrize(("kind", "rule"), [("models", "newest: 3"), ("games", "seconds: 2592000")])
def test_steady_growth_warns_and_names_the_rule(kind: str, rule: str) -> None:
    found = forecast(lambda hour: 660 + hour * 80 / 24, kind)
    assert found.seconds_left(RULES) == pytest.approx(2 * 86400, rel=0.01)
    [warning] = found.problems(RULES)
    assert f"`retention: [{{kind: {kind}, {rule}}}]`" in warning.message


def test_growth_by_other_programs_is_not_blamed_on_artifacts() -> None:
    [warning] = forecast(lambda hour: 700 + 5 * hour, share=0.1).problems(RULES)
    assert warning.code == "disk_filling" and "gc --dry-run" in warning.remedy


@pytest.mark.parametrize(
    "used",
    [
        lambda hour: 100 + hour,  # a month away
        lambda hour: 100 if hour < 20 else 850,  # one large download
        lambda hour: 850 + 10 * (hour % 2),  # checkpoints that rotate
        lambda hour: 950 + hour,  # already stopped, which health reports
    ],
)
def test_no_warning(used: Callable[[float], float]) -> None:
    assert forecast(used).problems(RULES) == []


def test_no_estimate_from_one_sample() -> None:
    empty = {"growth_bytes_per_day": None, "limit_in_seconds": None}
    assert forecast(lambda _: 800, hours=0).to_json(RULES) == empty


def test_line_to_paste_has_a_third_of_the_room_until_a_rule_is_set() -> None:
    found = forecast(lambda hour: 660 + hour * 80 / 24, "games")  # It resumes at 800 GB.
    assert "`keep: [{kind: games, bytes: 260 GB}]`" in found.problems(RULES)[0].remedy
    assert "keep: [" not in found.problems(RULES, limited={"games"})[0].remedy
