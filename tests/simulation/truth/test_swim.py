"""Detection time, message load and dissemination match the SWIM paper, on a small sample of runs."""

from random import Random

import pytest

from ringgossip.protocol.settings import MembershipSettings, ProtocolSettings
from ringgossip.simulation.truth.swim import Contacts
from tests.helpers.small_study import verdicts


@pytest.mark.slow
def test_a_crash_is_found_within_the_periods_of_the_paper() -> None:
    in_step = verdicts("swim-detection", "in step", 15, n=40)["periods"]
    assert in_step.within and in_step.measured >= 1
    alone = verdicts("swim-detection", "not in step", 15, n=40)
    assert alone["periods"].within and alone["share later than 1 period"].within
    assert in_step.theory is not None and 1.56 < in_step.theory < 1.58


@pytest.mark.release
def test_fourfold_probe_interval_is_out_of_tolerance() -> None:
    row = verdicts("swim-detection", "in step", 20, n=30, interval=4.0)["periods"]
    assert not row.within and row.measured > 3


def test_member_sends_and_receives_two_messages_per_period() -> None:
    rows = verdicts("swim-load", "n=16", 1, periods=20)
    assert rows["sent"].within and rows["received"].within
    assert not verdicts("swim-load", "n=16", 1, periods=20, interval=0.9)["sent"].within


def test_round_robin_probe_gap_is_under_two_rounds() -> None:
    row = verdicts("swim-detection", "round robin n=10", 1, n=6, periods=400)["longest wait"]
    assert row.theory == 9.0
    assert 6 <= row.measured <= 9


@pytest.mark.slow
def test_dissemination_follows_the_formula() -> None:
    rows = verdicts("swim-infection", "from 25", 4)
    assert [row.within for row in rows.values()] == [True] * 5


@pytest.mark.release
def test_dissemination_without_retransmits_is_too_slow() -> None:
    rows = verdicts("swim-infection", "from 25", 2, told=0)
    assert not rows["know after 2"].within


def test_probe_infects_its_target_immediately() -> None:
    contacts = Contacts(3, ProtocolSettings(MembershipSettings(worst_health=0)), Random(1))
    contacts.infect(0)
    assert contacts.infected == 1
    asked = [contacts.probe(0, float(period)) for period in range(2)]
    assert sorted(asked) == [[1], [2]]
    assert contacts.infected == 3
