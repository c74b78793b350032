"""Who waits for whom before it publishes its old files."""

from types import SimpleNamespace

import pytest

from ringgossip.filters import Filter, with_filters
from ringgossip.games.rules.turns import QUIET_SECONDS, Turn
from ringgossip.identity.member import MemberMetadata


def member(name, role="training", boot=5, judging="games", is_live=True, filters=()):
    facts = MemberMetadata((), role=role, abilities=with_filters(frozenset({f"judging:{judging}"}), filters))
    return SimpleNamespace(name=name, boot=boot, facts=facts, is_live=is_live)


def waited(me, others, kind="games", sizes=()):
    turn = Turn(kind, list(sizes), 0.0)
    return next(now for now in range(10_000) if turn.poll(me, [me, *others(now)], now))


@pytest.mark.parametrize(
    ("me", "other", "seconds"),
    [
        (member("m"), member("z", "selfplay", boot=9), 120),
        (member("m"), member("a"), 120),
        (member("m"), member("z", boot=4), 120),
        (member("m"), member("a", boot=6), QUIET_SECONDS),
        (member("m"), member("a", judging="models"), QUIET_SECONDS),
        (member("m"), member("a", is_live=False), QUIET_SECONDS),
        (member("m", "selfplay"), member("a", "selfplay"), 0),
        (member("m", "selfplay", filters=[Filter("games")]), member("z", "selfplay"), 120),
    ],
)
def test_order_of_turns(me, other, seconds):
    assert waited(me, lambda now: [other]) == seconds


def test_authors_of_models_take_turns_whatever_their_role():
    me, other = (member(name, "selfplay", judging="models") for name in "ma")
    assert waited(me, lambda now: [other] * (now <= 20), "models") == 20 + QUIET_SECONDS


def test_first_trainer_waits_while_hosts_are_joining():
    assert waited(member("a"), lambda now: [member("z")] * min(now, 10)) == 10 + QUIET_SECONDS


@pytest.mark.parametrize(("sizes", "seconds"), [([0] * 5000, 220), ([10**10], 621), ([10**10] * 40, 3600)])
def test_deadline_follows_our_own_files(sizes, seconds):
    assert waited(member("m"), lambda now: [member("a")], sizes=sizes) == seconds
