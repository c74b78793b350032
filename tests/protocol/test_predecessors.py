"""The kept predecessors of a JSON Lines file that is rotated many times."""

from artifacts import Origin, manifest_of

from ringgossip.content.record import JSONL_EPOCH, Record
from ringgossip.protocol.core import CompareGames
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.replicas.inventory import Inventory, Versions
from ringgossip.protocol.replicas.predecessors import INTERVAL, Predecessors

AUTHOR = Origin()


class Holder:
    """A peer that keeps every version of one file."""

    def __init__(self) -> None:
        self.inventory, self.now, self.expired_up_to = Inventory(), 0.0, 0
        self.versions = Versions(self.inventory, lambda root: False)
        self.games: dict[Record, set[int]] = {}
        self.predecessors = Predecessors(
            flags=PersistedFlags(),
            inventory=self.inventory,
            versions=self.versions,
            is_outlived=lambda one: one.sequence <= self.expired_up_to,
            now=0,
        )

    def add(self, *games: int) -> None:
        number = len(self.games) + 1
        metadata = {JSONL_EPOCH: str(number)}
        record = AUTHOR.record(
            manifest_of(1, str(number)), name="g.jsonl", sequence=number, metadata=metadata
        )
        self.games[record] = set(games)
        self.versions.became_visible(record, True, self.now)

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
                out = self.predecessors.compared(tuple(missing)[:1], "", self.now)
            else:
                self.versions.lost(step.record)
                out = self.predecessors.wake(self.now)
        return reads


def test_rotations_cost_linear_work_and_end_with_the_lifetime() -> None:
    holder = Holder()
    for number in range(200):
        holder.add(number)
    assert holder.compare() <= 11 * 200 and holder.compare() == 0
    holder.add(198, 200)
    assert holder.compare() < 50
    assert set(range(1, 202)) - set(holder.held()) == {199}, "the new version has its games"
    holder.expired_up_to = 197
    holder.compare()
    assert holder.held() == [198, 200, 201]
