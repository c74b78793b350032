"""Which predecessors a short disk extracts, and what must hold before one goes."""

from dataclasses import replace

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import Keep, RetentionRule
from ringgossip.content.extracts import SOURCE_ORIGIN, extract_name
from ringgossip.content.record import VersionAttributes
from ringgossip.games.rules.deleted_games import extraction
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.core import Cause, Persist
from ringgossip.protocol.membership.absences import why_spared
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.removal.keep_window import Dated, Window
from ringgossip.wire.messages import PledgeWanted
from tests.protocol.replicas.guarded_node import Node


@pytest.fixture(autouse=True)
def any_size(monkeypatch):
    monkeypatch.setattr(extraction, "MIN_BYTES", 1)


class Holder(Node):
    """A node with a full disk, which has seen two clean-ups of one database."""

    def __init__(self, attrs=(), **rules):
        super().__init__(**rules)
        self.first, self.second, self.third = (self.version(games, **dict(attrs)) for games in (9, 8, 7))
        self.m.rules.disk = DiskUse(used=10**12, free=10**6)
        self.extraction = self.m.extraction

    def version(self, games, **attrs):
        return self.hold("a.db", "games", metadata={"games_total": games}, **attrs)

    def begin(self, now=0.0, deltas=()):
        return self.extraction.begin(lambda record: record not in deltas, 0, now)

    def extract(self, by="here"):
        return self.hold(extract_name(self.first), "games", by, {SOURCE_ORIGIN: "author"})

    def warns(self):
        return "predecessors_kept" in [found.code for found in self.cores["here"].query.problems(0.0)]


def test_oldest_predecessor_goes_for_its_extract_and_the_next_version():
    node = Holder()
    job = node.begin()
    assert job[:2] == (node.first, node.second)
    node.cores["here"].extracted(job, node.extract(), 0.0)
    assert node.m.versions.predecessors() == [node.second]
    assert not node.m.inventory.retained and not node.m.older_version_repair.wants(node.first)


def test_disk_that_the_second_copy_stopped_resumes_below_the_upper_limit():
    node = Holder()

    def receives_at(percent, now):
        node.m.rules.on_disk_measured(DiskUse(percent * 10**8, (100 - percent) * 10**8), now)
        return node.m.rules.fits("games", 0)

    assert not receives_at(percent=73, now=0.0) and not receives_at(percent=66, now=0.0)
    node.cores["here"].extracted(node.begin(), node.extract(), 0.0)
    assert not receives_at(percent=73, now=1.0) and receives_at(percent=66, now=30.0)
    assert not receives_at(percent=73, now=200.0) and not receives_at(percent=66, now=230.0)


def test_disk_with_room_keeps_whole_versions():
    node = Holder()
    node.m.rules.disk = DiskUse(used=0, free=10**12)
    assert node.begin() is None and not node.warns()


@pytest.mark.parametrize("attrs", [{"pinned": True}, {"versions": 3}, {"since": 2}])
def test_version_that_the_user_keeps_or_has_ended_is_not_extracted(attrs):
    assert Holder(attrs).begin() is None


@pytest.mark.parametrize("is_requested", [False, True])
def test_offered_predecessors_are_extracted_once_all_are_here_unless_a_program_asked(is_requested):
    node = Holder()
    offered = node.first, node.second
    for record in offered:
        node.m.versions.on_copy_lost(record)
        node.m.older_version_repair.fetch(record, 0.0)
    if is_requested:
        node.m.older_versions.fetch(node.first, 0.0)
    for now, record in enumerate(offered):
        node.m.older_version_repair.wake(now)
        assert node.begin(now) is None
        node.m.versions.on_version_completed(record, False, now)
    node.m.older_version_repair.wake(2.0)
    assert node.begin(2.0).predecessor == (node.second if is_requested else node.first)


def test_leaving_node_extracts_nothing():
    node = Holder()
    node.m.rules.is_leaving = True
    assert node.begin() is None


@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda node, extract: node.m.versions.on_copy_lost(extract),
        lambda node, extract: node.withdraw(extract),
        lambda node, extract: (node.version(20), node.m.versions.on_copy_lost(node.second)),
        lambda node, extract: node.guard.pledge(node.first, 9.0, 0.0),
        lambda node, extract: node.m.versions.lease(node.first, 0.0),
        lambda node, extract: node.m.versions.retain(node.first),
    ],
)
def test_predecessor_stays_if_anything_changed_during_the_work(meanwhile):
    node = Holder()
    job, extract = node.begin(), node.extract()
    meanwhile(node, extract)
    node.cores["here"].extracted(job, extract, 0.0)
    assert node.m.inventory.holds(node.first)


@pytest.mark.parametrize("is_final", [False, True])
def test_failure_is_reported_and_does_not_hold_up_other_versions(is_final):
    node = Holder()
    node.extraction.on_job_failed(node.begin(), "no such collation", 0.0, is_final=is_final)
    assert node.begin(1.0).predecessor == node.second and node.warns()
    assert node.begin(100.0).predecessor == (node.second if is_final else node.first)


def test_failure_against_a_half_written_successor_is_not_final():
    node = Holder()
    job = node.begin()
    node.m.versions.retain(half_written := replace(job.successor, size=0))
    node.extraction.on_job_failed(job._replace(successor=half_written), "too large", 0.0, is_final=True)
    assert node.begin(1.0) == job


def test_backup_copy_stays_only_while_its_predecessors_can_be_compared_with_it():
    node = Holder(want=())
    assert node.obstacle(node.third, Cause.NO_ROOM, "lasting") == Claim.UNCOMPARED
    for _ in range(2):
        node.extraction.on_job_failed(node.begin(), "too large", 0.0, is_final=True)
    node.begin()
    assert not node.obstacle(node.third, Cause.NO_ROOM, "lasting")


def test_version_without_a_whole_successor_is_reported():
    node = Holder()
    assert node.begin(deltas=(node.second, node.third)) is None and node.warns()


@pytest.mark.parametrize(
    ("end", "expired"), [({}, [False]), ({"expired": True}, [True]), ({"renamed": True}, [])]
)
def test_extract_ends_as_its_source_does(end, expired):
    node = Holder()
    node.extract()
    assert not node.extraction.end_outdated_extracts(1000.0)
    node.withdraw(node.third, **end)
    signed = [
        effect.record
        for effect in node.extraction.end_outdated_extracts(1000.0)
        if isinstance(effect, Persist)
    ]
    assert [record.attrs.expired for record in signed if record.withdrawn] == expired


def test_only_the_author_of_an_extract_stands_in_for_the_predecessor():
    node = Holder()
    extract = node.extract("lasting")
    assert not node.guard.other_holders(node.first)
    for name in ("lasting", "spot"):
        node.copy_to(name, extract)
    assert node.guard.other_holders(node.first) == [node.cores["lasting"].me]


def test_extract_is_pledged_for_its_predecessor_while_a_later_version_is_here():
    node = Holder()
    job, extract = node.begin(), node.extract()
    node.cores["here"].extracted(job, extract, 0.0)
    request = PledgeWanted(entry_of(node.first), True), node.cores["spot"].me, 0.0
    assert node.m.eviction.receive(*request)[0].copies == ((entry_of(node.first), extract),)
    node.m.versions.on_copy_lost(node.third)
    assert not node.m.eviction.receive(*request)[0].message.granted


def test_extract_is_not_delivered():
    node = Holder()
    assert node.m.choice.versions_by_author(Slot.of(node.third.key))
    assert not node.m.choice.versions_by_author(Slot.of(node.extract("lasting").key))


def test_extract_displaces_no_database_from_newest():
    node = Holder(retention=(RetentionRule(kind="games", newest=1),), keep=(Keep(kind="games", newest=1),))
    assert not node.m.retention_rules.will_expire(node.extract().key, VersionAttributes())
    window = Window([Keep(kind="games", newest=1)], 2000)
    for born, record in enumerate([node.third, node.extract("lasting")], 1000):
        window.put(record.key, [Dated.of(record, born)])
    assert not window.beyond


@pytest.mark.parametrize(("by", "is_spared"), [("spot", True), ("author", False)])
def test_gone_node_is_spared_while_it_has_the_deleted_games_of_another(by, is_spared):
    node = Holder()
    facts = [node.extract(by)], node.m.flags.is_pinned, node.m.catalog.is_unlisted
    assert bool(why_spared(*facts)) == is_spared
    node.withdraw(node.third)
    assert not why_spared(*facts)
