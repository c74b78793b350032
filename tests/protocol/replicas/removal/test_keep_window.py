"""The window of `keep:` always equals a new sort of its versions."""

from random import Random

import pytest

from ringgossip.config.settings import Keep
from ringgossip.protocol.replicas.removal.keep_window import Dated, Window
from tests.helpers.artifacts import Origin, manifest_of

ORIGIN = Origin()
RECORDS = [ORIGIN.record(manifest_of(1 + number % 3, str(number)), str(number)) for number in range(12)]
LIMITS = [{"newest": 3}, {"bytes": 3 * RECORDS[1].size}, {"seconds": 20}]


def beyond(versions, rule, time):
    young = sorted(one for one in versions if rule.seconds is None or time - one.born < 1000 * rule.seconds)
    kept = [
        one
        for at, one in enumerate(young)
        if rule.newest is None or sum(later.counts for later in young[at + 1 :]) < rule.newest
        if rule.bytes is None or sum(later.record.size for later in young[at:]) <= rule.bytes
    ]
    return {one.record for one in versions if one not in kept}


@pytest.mark.parametrize("limits", [*LIMITS, LIMITS[0] | LIMITS[1] | LIMITS[2]])
def test_window_follows_any_changes_and_reports_what_leaves(limits):
    rng, rule = Random(1), Keep(kind="models", **limits)
    window, versions = Window([rule], 0), {}
    for time in range(0, 500_000, 1000):
        before, record = set(window.beyond), rng.choice(RECORDS)
        born = time - 1000 * rng.randrange(25)
        new = Dated(record, born, born - 1000 * rng.randrange(3), counts=rng.random() < 0.8, size=record.size)
        versions[record] = [new] * (rng.random() < 0.8)
        crossed = window.advance(time) + window.put(record.key, versions[record])
        known = [one for some in versions.values() for one in some]
        assert set(window.beyond) == beyond(known, rule, time)
        assert set(window.beyond) - before <= set(crossed)
        assert {one.record for one in known if window.excludes(one)} == set(window.beyond)
