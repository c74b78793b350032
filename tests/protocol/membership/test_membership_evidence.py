"""Precedence of membership updates: SWIM's override table, row by row, and order independence."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.protocol.membership.member_table import (
    ALIVE,
    DEAD,
    LEFT,
    STATE_NAMES,
    SUSPECT,
    MemberEntry,
    read_updates,
)
from ringgossip.protocol.settings import MembershipSettings, ProtocolSettings
from tests.helpers.member_network import Lab, metadata_of, update_of

METADATA = metadata_of("carol")
# By default, a reported death of a live member only causes suspicion. Turn that off to test the table itself.
BELIEVING = ProtocolSettings(MembershipSettings(doubt_deaths=False))


def believed(*statements: tuple[int, int]) -> tuple[str, int]:
    """Return carol's (state, incarnation) after applying the (incarnation, state) updates in order."""
    lab = Lab("bob", "carol", settings=BELIEVING)
    for at, (incarnation, state) in enumerate(statements):
        lab.gossip(update_of(lab.metas["carol"], incarnation, state), now=0.001 * (at + 1))
    member = lab.machine.member(lab.metas["carol"].peer)
    assert member is not None
    return member.state, member.incarnation


@pytest.mark.parametrize(
    ("before", "heard", "overrides"),
    [
        # {Alive, i} overrides {Suspect, j} and {Alive, j} for i > j.
        ((3, SUSPECT), (4, ALIVE), True),
        ((3, SUSPECT), (3, ALIVE), False),
        ((3, SUSPECT), (2, ALIVE), False),
        ((3, ALIVE), (4, ALIVE), True),
        ((3, ALIVE), (3, ALIVE), False),
        ((3, ALIVE), (2, ALIVE), False),
        # {Suspect, i} overrides {Suspect, j} for i > j, and {Alive, j} for i >= j.
        ((3, SUSPECT), (4, SUSPECT), True),
        ((3, SUSPECT), (3, SUSPECT), False),
        ((3, SUSPECT), (2, SUSPECT), False),
        ((3, ALIVE), (4, SUSPECT), True),
        ((3, ALIVE), (3, SUSPECT), True),
        ((3, ALIVE), (2, SUSPECT), False),
        # {Confirm, i} overrides {Alive, j} and {Suspect, j}: here, for i >= j only.
        ((3, ALIVE), (3, DEAD), True),
        ((3, SUSPECT), (3, DEAD), True),
        ((3, ALIVE), (4, DEAD), True),
        ((3, SUSPECT), (4, DEAD), True),
        ((3, ALIVE), (2, DEAD), False),
        ((3, SUSPECT), (2, DEAD), False),
        # Only a higher incarnation revives a dead member.
        ((3, DEAD), (3, ALIVE), False),
        ((3, DEAD), (3, SUSPECT), False),
        ((3, DEAD), (2, ALIVE), False),
        ((3, DEAD), (4, ALIVE), True),
        # Left behaves like dead, and overrides dead.
        ((3, ALIVE), (3, LEFT), True),
        ((3, DEAD), (3, LEFT), True),
        ((3, LEFT), (3, DEAD), False),
        ((3, LEFT), (3, ALIVE), False),
        ((3, LEFT), (4, ALIVE), True),
    ],
)
def test_override(before: tuple[int, int], heard: tuple[int, int], overrides: bool) -> None:
    winner = heard if overrides else before
    assert believed(before, heard) == (STATE_NAMES[winner[1]], winner[0])


def test_override_table_is_ordering_by_incarnation_then_state() -> None:
    statements = list(product(range(3), range(4)))
    for (i, a), (j, b) in product(statements, statements):
        assert MemberEntry(METADATA, i, a).is_overridden_by(METADATA.boot, j, b) == ((j, b) > (i, a))


@given(
    st.integers(1, 12).flatmap(
        lambda n: st.lists(st.tuples(st.integers(0, 3), st.integers(0, 3)), min_size=n, max_size=n)
    ),
    st.randoms(use_true_random=False),
)
def test_view_is_independent_of_update_order_and_duplicates(
    statements: list[tuple[int, int]], rng: object
) -> None:
    shuffled = statements * 2
    rng.shuffle(shuffled)  # type: ignore[attr-defined]
    assert believed(*statements) == believed(*shuffled)


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 3), st.integers(0, 2)), max_size=8))
def test_view_is_independent_of_metadata_order(said: list[tuple[str, int, int]]) -> None:
    def view(order: list[tuple[str, int, int]]) -> object:
        lab = Lab("bob")
        for at, (name, boot, version) in enumerate(order):
            lab.meet(metadata_of(name, boot=boot, version=version), 0.001 * at)
        return lab.machine.state_digest, lab.machine.members()

    assert view(said) == view(said[::-1])


def test_updates_round_trip_and_unknown_states_are_skipped() -> None:
    packed = update_of(METADATA, 7, SUSPECT, b"eve.") + update_of(METADATA, incarnation=1, state=9)
    assert read_updates(packed) == [(METADATA.key, 1000, 7, SUSPECT, b"eve.")]
