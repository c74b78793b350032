"""Lag counts what a node wants and lacks, on both sides, but neither backup copies nor lost artifacts."""

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import Bandwidth
from ringgossip.filters import Filter
from ringgossip.protocol.lateness import Lateness, Timeline
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.cores import core, give_input


class Pair:
    """A player, and a node that receives 20 kB a second and has the first version."""

    def __init__(self, want: tuple[str, ...]) -> None:
        delivered = tuple(map(Filter, want))  # as `--deliver` does
        slow = RuleSettings(
            want=(), want_filters=delivered, bandwidth=Bandwidth(receive_bytes_per_second=20_000)
        )
        self.world = World([PeerSpec("player"), PeerSpec("other", rules=slow)], seed=1)
        self.world.start(0, 1)
        self.world.run(15.0)
        self._sides = [Lateness(core(self.world, index).query.missing_versions) for index in (0, 1)]
        self.play(size=1000, versions=1)
        self.world.run(90.0)
        assert core(self.world, 1).query.inventory_versions()

    def play(self, size: int, versions: int, name: str = "games.db") -> None:
        for _ in range(versions):
            self.world.publish(0, "games", name, size=size)
            for _ in range(2):
                self.world.run(5.0)
                for side in self._sides:
                    side.sample(self.world.now)

    def lags(self) -> list[float]:
        return [getattr(side.worst(self.world.now), "seconds", 0.0) for side in self._sides]


def test_both_sides_count_from_the_first_version_that_is_lacking() -> None:
    pair = Pair(want=("games",))
    pair.play(size=20_000_000, versions=12)
    assert pair.lags() == [115.0, 115.0]


@pytest.mark.slow
def test_node_that_is_always_a_version_behind_has_little_lag() -> None:
    pair = Pair(want=("games",))
    pair.play(size=260_000, versions=30)
    assert all(0 < lag < 45 for lag in pair.lags())


def test_both_sides_count_a_new_file_that_a_full_disk_refuses() -> None:
    pair = Pair(want=("games",))
    give_input(pair.world.nodes[1], core(pair.world, 1).disk_changed, DiskUse(10**12, 10**6))
    pair.world.run(5.0)
    pair.play(size=1000, versions=12, name="new.db")
    nodes = core(pair.world, 1).query.overview(pair.world.nodes[1].clock()).nodes
    assert [node.bytes_lacked for node in nodes if node.name == "other"] == [1000]
    assert pair.lags() == [115.0, 115.0]


def test_both_sides_count_a_slow_first_copy() -> None:
    pair = Pair(want=("games",))
    pair.play(size=20_000_000, versions=12, name="new.db")
    assert pair.lags() == [115.0, 115.0]


@pytest.mark.parametrize(("want", "lag"), [(("games",), 115.0), ((), 0.0)])
def test_author_counts_while_the_only_node_that_wants_its_games_is_away(want, lag) -> None:
    pair = Pair(want=want)
    pair.world.crash(1)
    pair.world.run(60.0)
    pair.play(size=1000, versions=12)
    assert pair.lags()[0] == lag


def test_backup_copy_is_never_late() -> None:
    pair = Pair(want=())
    pair.play(size=20_000_000, versions=12)
    assert core(pair.world, 1).query.missing_version_count() and pair.lags() == [0, 0]


def test_version_that_was_lost_with_its_author_is_not_late() -> None:
    pair = Pair(want=("games",))
    pair.play(size=20_000_000, versions=2)
    pair.world.crash(0, machine=True)
    pair.world.run(600.0)
    assert pair.lags()[1] == 0


def test_long_timeline_never_understates_an_age() -> None:
    timeline = Timeline()
    for sequence in range(1, 1001):
        timeline.add(sequence, float(sequence), held=0)
    assert all(999 - held <= timeline.age(1000.0, held=held) <= 1040 - held for held in range(1000))
