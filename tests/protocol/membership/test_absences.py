"""An absence counts only watched time, and some artifacts spare their author from being retired."""

import pytest

from ringgossip.content.record import Record, VersionAttributes
from ringgossip.protocol.membership.absences import Absence, Absences, why_spared
from tests.helpers.artifacts import Origin
from tests.helpers.stores import manifest_of

ALICE = Origin()


def record(kind: str = "games", published_at: int = 1000, **attrs: int) -> Record:
    return ALICE.record(manifest_of(b"x", 65536), "a", kind, attrs=VersionAttributes(published_at, **attrs))


def gone_for_an_hour(now: float = 0.0) -> Absences:
    return Absences({"alice": Absence(3600.0, 1000)}, now)


def test_time_in_which_the_peer_was_off_or_suspended_does_not_count() -> None:
    absences = gone_for_an_hour(now=1e6)
    for now in (1e6, 1e6 + 30, 2e6, 2e6 + 30):
        absences.observe([record()], (), now)
    assert absences.table["alice"].seconds == 3660


def test_living_author_has_no_absence() -> None:
    absences = gone_for_an_hour()
    absences.observe([record()], ["alice"], 30.0)
    assert absences.table == {}


def test_visit_between_two_observations_begins_the_absence_again() -> None:
    absences = gone_for_an_hour()
    absences.seen("alice", 10.0)
    absences.observe([record()], (), 30.0)
    assert absences.table["alice"].seconds == 0


def test_record_from_an_unseen_run_begins_the_absence_again() -> None:
    absences = gone_for_an_hour()
    absences.observe([record(published_at=2000)], (), 30.0)
    assert absences.table["alice"].seconds == 0


def test_node_may_be_back_until_we_have_had_time_to_meet_it() -> None:
    assert [gone_for_an_hour().may_be_back("alice", now) for now in (5.0, 65.0)] == [True, False]


@pytest.mark.parametrize(
    ("other", "word"),
    [
        (record("models"), "model"),
        (record(pinned=True), "pinned"),
        (record("npz", offloaded=True), "offloaded"),
        (record("npz", last_offloaded=1), "offloaded"),
    ],
)
def test_what_spares_an_author(other: Record, word: str) -> None:
    assert why_spared([record()], lambda key: False, lambda key: False) == ""
    assert word in why_spared([record(), other], lambda key: False, lambda key: False)
