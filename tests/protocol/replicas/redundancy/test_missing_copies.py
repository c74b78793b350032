"""Which versions need another copy, and whether it fits. The core's catalog and copies are set directly."""

from dataclasses import replace

import pytest

from ringgossip._base.disk_use import DiskUse
from tests.protocol.replicas.guarded_node import Node

FULL = DiskUse(used=10**12, free=10**6)


@pytest.fixture
def node():
    return Node()


def test_withdrawn_version_needs_no_holder(node):
    record = node.know()
    assert node.m.placement.is_unplaced(record)
    assert not node.m.placement.is_unplaced(node.know(withdrawn=True))


def test_fallback_of_a_database_is_repaired_although_its_author_holds_it(node):
    node.m.rules.settings = replace(node.m.rules.settings, copies=3)
    # The holder with the lowest id repairs a fallback, and that must be this node.
    author = next(name for name, core in node.cores.items() if core.me > node.cores["here"].me)
    surviving = node.hold("a.db", "games", author)
    node.copy_to(author, surviving)
    lost = node.know("a.db", "games", author)
    node.m.fallbacks[lost.key] = surviving
    node.m.repair.on_new_current_version(surviving, 0.0)
    assert len(node.m.repair.under_replicated(0.0)) == 1


def test_backup_copy_is_updated_beyond_the_disk_limits_if_it_does_not_grow(node):
    node.hold("held.db", "games")
    node.m.rules.disk = FULL
    assert node.m.backups.ask_for_room(node.know("held.db", "games"))
    assert not node.m.backups.ask_for_room(node.know("new.db", "games"))


def test_requested_version_is_not_refused_as_a_backup_copy(node):
    record = node.know("a.db", "games")
    node.m.rules.disk = FULL
    node.m.versions.lease(record, 0.0)
    assert node.m.backups.ask_for_room(record)
