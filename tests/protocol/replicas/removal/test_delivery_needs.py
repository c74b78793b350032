"""`keep:` withholds only history from `deliver:`, and `status` names it."""

import math
from dataclasses import replace
from functools import partial

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import DiskRules, Keep
from ringgossip.content.pointers import Target
from ringgossip.content.record import Record
from ringgossip.folders.writing.ledger import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import KB, core, give_input, long_world_of

USUAL = RuleSettings(want=("models", "files"), copies=1)
NO_RESERVE = replace(USUAL, keep=(Keep(kind="files", bytes=15 * KB),), disk=DiskRules(floor_bytes=0))
READER = 2


class Folder:
    """A cluster whose last peer has a `keep:` rule, and delivers everything."""

    def __init__(self, kind: str = "models", *, links: bool = False, **limit: int) -> None:
        rules = [USUAL, USUAL, replace(USUAL, keep=(Keep(kind=kind, **limit),))]
        self.world = long_world_of(*[PeerSpec(f"n{index}", rules=one) for index, one in enumerate(rules)])
        self.kind, self.links, self.is_blocked = kind, links, False
        self.files: dict[str, Record] = {}
        self.began_at = math.inf

    def since(self, slot):
        return self.began_at

    def expected_slot(self, key):
        return self.slot_of(key)

    def slot_of(self, key):
        return Slot.of(key)

    def has(self, slot, root):
        return slot.name in self.files and self.files[slot.name].root.hex().startswith(root)

    def entry(self, slot):
        return DeliveredPath.of(self.files[slot.name]) if slot.name in self.files else None

    def run(self, seconds: int) -> None:
        peer = core(self.world, READER)
        self.began_at = min(self.began_at, self.world.nodes[READER].clock.wall())
        is_there = partial(peer.query.is_target_there, self, [self])
        for _ in range(seconds // 5):
            for slot in [Slot.of(record.key) for record in peer.query.records()]:
                chosen = peer.query.delivery(slot, self.entry(slot), is_there=is_there)
                if isinstance(chosen, Record) and not self.is_blocked:
                    self.files[slot.name] = chosen
                state = (self, slot, self.entry(slot), self.links, is_there)
                give_input(self.world.nodes[READER], peer.delivery_checked, *state)
            self.world.run(5.0)

    def publish(self, *names: str, size: int = 10 * KB, after: str = "", kind: str = "") -> None:
        target = after and core(self.world, 0).query.latest(self.kind, after)
        terms = {"metadata": Target.of(self.kind, after, target.root.hex()).metadata} if after else {}
        for name in names:
            self.world.publish(0, kind or self.kind, name, size=size, **terms)
            self.world.run(1.0)

    def stop(self) -> None:
        self.world.crash(READER)
        self.world.run(60.0)

    def start(self) -> None:
        self.world.run(5.0)
        self.world.restart(READER)
        self.run(200)

    def replicas(self) -> list[str]:
        return sorted(key.name for key, _ in self.world.nodes[READER].disk.holdings)

    def problem(self, code: str) -> str:
        found = core(self.world, READER).query.problems(self.world.nodes[READER].clock())
        return "".join(one.text for one in found if one.code == code)


def test_what_is_published_meanwhile_is_delivered_and_then_evicted():
    folder = Folder(bytes=KB)
    folder.publish(*"abc")
    folder.run(200)
    assert (sorted(folder.files), folder.replicas()) == (list("abc"), [])
    assert not folder.problem("keep_withholds")


def test_history_is_withheld_and_named_but_a_delivered_path_is_updated():
    folder = Folder(newest=1)
    folder.publish("best")
    folder.run(10)
    folder.stop()
    folder.publish("best", "old", "new", size=20 * KB)
    folder.began_at = math.inf  # Its rule is changed.
    folder.start()
    assert {name: one.sequence for name, one in folder.files.items()} == {"best": 2, "new": 1}
    assert "models/n0/old" in folder.problem("keep_withholds")
    assert "best" not in folder.problem("keep_withholds")


def test_what_is_published_during_downtime_is_delivered():
    folder = Folder(newest=1)
    folder.run(10)
    folder.stop()
    folder.publish(*"abc")
    folder.start()
    assert (sorted(folder.files), folder.replicas()) == (list("abc"), ["c"])


def test_rule_that_began_under_a_wrong_clock_withholds_nothing_new():
    folder = Folder(bytes=KB)
    folder.since = lambda slot: folder.began_at + 86_400
    folder.publish("a")
    folder.run(20)
    assert list(folder.files) == ["a"]


def test_links_follow_keep():
    folder = Folder(links=True, bytes=KB)
    folder.publish("a")
    folder.run(20)
    assert not folder.files and "models/n0/a" in folder.problem("keep_withholds")


def test_replica_stays_until_it_is_delivered():
    folder = Folder(bytes=KB)
    folder.is_blocked = True
    folder.publish("a")
    folder.run(300)
    assert folder.replicas() == ["a"] and "models/n0/a" in folder.problem("keep_blocked")
    folder.is_blocked = False
    folder.run(200)
    assert (list(folder.files), folder.replicas()) == (["a"], [])


def growing_log(links):
    """Return a folder whose log has grown beyond the limit."""
    folder = Folder("files", links=links, bytes=15 * KB if links else KB)
    for size in (10 * KB, 20 * KB):
        folder.publish("log", size=size)
        folder.run(10)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("links", [False, True])
def test_growing_log_is_evicted_at_the_disks_limit_and_stays_away_until_there_is_room(links):
    def fill(percent):
        node = folder.world.nodes[READER]
        give_input(node, node.core.disk_changed, DiskUse(int(percent * 10**9), int((100 - percent) * 10**9)))
        folder.run(60)

    folder = growing_log(links)
    give_input(folder.world.nodes[READER], core(folder.world, READER).change_rules, NO_RESERVE)
    fill(90)
    assert folder.replicas() == [] and "files/n0/log" in folder.problem("keep_reached")
    folder.publish("log", size=2 * 10**8)
    fill(59.9)  # It receives again, but has no room for the log.
    assert core(folder.world, READER).query.missing_version_count() == 0 and folder.replicas() == []
    folder.publish("log", size=12 * KB)
    fill(30)
    assert folder.replicas() == ["log"] and "files/n0/log" not in folder.problem("keep_reached")


@pytest.mark.slow
@pytest.mark.parametrize("links", [False, True])
def test_growing_log_keeps_its_replica_until_it_rests(links):
    folder = growing_log(links)
    folder.run(200)
    assert (folder.files["log"].size, folder.replicas()) == (20 * KB, ["log"])
    folder.run(600)
    assert folder.replicas() == []


@pytest.mark.slow
def test_log_with_long_pauses_keeps_its_replica_for_twice_as_long():
    folder = Folder("files", bytes=KB)
    for size in (10 * KB, 20 * KB):
        folder.publish("log", size=size)
        folder.run(900)
    assert folder.replicas() == ["log"]
    folder.run(1200)
    assert folder.replicas() == []


def test_late_joiner_gets_a_moving_pointer_with_its_target():
    folder = Folder(newest=1)
    folder.stop()
    for step in ("step-1", "step-2"):
        folder.publish(step)
        folder.publish("latest", after=step)
    folder.publish("other")
    folder.start()
    assert sorted(folder.files) == ["latest", "other", "step-2"]


def test_late_joiner_gets_only_the_targets_of_the_markers_that_it_keeps():
    folder = Folder(newest=1)
    folder.stop()
    for step in "12":
        folder.publish(step)
        folder.publish(f"{step}.seen", after=step, kind="files")
        folder.publish(f"{step}.done", after=step)
    folder.start()
    assert sorted(folder.files) == ["2", "2.done", "2.seen"]
