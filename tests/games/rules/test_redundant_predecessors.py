"""The kept predecessors of a JSON Lines file that is rotated many times."""

import pytest

from ringgossip.content.record import JSONL_EPOCH, Record
from ringgossip.games.rules.deleted_games.redundant_predecessors import INTERVAL
from ringgossip.protocol.core import CompareGames
from tests.protocol.replicas.guarded_node import FUTURE, Node


class Holder(Node):
    """A peer that keeps every version of one file."""

    def __init__(self) -> None:
        super().__init__()
        self.inventory, self.versions, self.predecessors = (
            self.m.inventory,
            self.m.versions,
            self.m.predecessors,
        )
        self.now, self.expired_up_to = self.predecessors._due, 0
        self.m.ended_versions.is_expired_earlier_file = lambda record: record.sequence <= self.expired_up_to
        self.games: dict[Record, set[int]] = {}

    def add(self, *, games: list[int], **attrs: int) -> Record:
        metadata = {JSONL_EPOCH: str(len(self.games) + 1)}
        record = self.hold("g.jsonl", "games", metadata=metadata, keep=True, **attrs)
        self.games[record] = set(games)
        return record

    def held(self) -> list[int]:
        return sorted(record.sequence for record in self.inventory.versions())

    def compare(self) -> int:
        """Run one round; return how many files it read."""
        self.now += INTERVAL
        reads, out = 0, self.predecessors.wake(self.now)
        while out:
            [step] = out
            if isinstance(step, CompareGames):
                reads += 1 + len(step.others)
                missing = self.games[step.record].difference(*(self.games[one] for one in step.others))
                out = self.predecessors.on_games_compared(tuple(missing)[:1], "", self.now)
            else:
                self.versions.on_copy_lost(step.record)
                out = self.predecessors.wake(self.now)
        return reads


def test_rotations_cost_linear_work_and_end_with_the_lifetime() -> None:
    holder = Holder()
    for number in range(200):
        holder.add(games=[number])
    assert holder.compare() <= 11 * 200 and holder.compare() == 0
    holder.add(games=[198, 200])
    assert holder.compare() < 50
    assert set(range(1, 202)) - set(holder.held()) == {199}, "the new version has its games"
    holder.expired_up_to = 197
    holder.compare()
    assert holder.held() == [198, 200, 201]


def test_claimed_predecessor_is_not_read_until_it_could_go() -> None:
    holder = Holder()
    first = holder.add(games=[1])
    holder.add(games=[1, 2])
    holder.versions.retain(first)
    assert holder.compare() == 0
    holder.versions.release(first)
    assert holder.compare() and holder.held() == [2]


def test_games_are_not_left_to_a_version_that_gc_is_to_remove() -> None:
    holder = Holder()
    holder.add(games=[1, 2])
    holder.add(games=[2])
    holder.add(games=[3], since=1)
    holder.compare()
    assert holder.held() == [1, 2, 3]


@pytest.mark.parametrize(
    ("terms", "is_withdrawn", "stays"),
    [({}, False, False), ({}, True, True), (FUTURE, False, True), ({"by": "lasting"}, False, True)],
    ids=["listed", "withdrawn", "expires earlier", "another author's"],
)
def test_predecessor_goes_only_for_a_twin_that_lasts(terms: dict, is_withdrawn: bool, stays: bool) -> None:
    holder = Holder()
    first = holder.add(games=[1])
    holder.add(games=[2])
    twin = holder.hold("g.jsonl.1", "games", metadata=first.metadata, root=first.root, **terms)
    if is_withdrawn:
        holder.withdraw(twin)
    holder.compare()
    assert holder.inventory.holds(first) == stays
