"""Which older versions are kept when a newer one becomes visible."""

from ringgossip.content.record import VersionAttributes
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.replicas.holdings.inventory import Inventory, Versions
from tests.helpers.artifacts import Origin, manifest_of

ORIGIN = Origin()
V = [
    ORIGIN.record(manifest_of(2, f"v{n}"), sequence=n, metadata={"games_completed": 10 * n})
    for n in range(1, 7)
]


def drop(versions: Versions, now: float):
    return versions.drop_superseded(now, lambda record, _: not versions.is_pulled(record))


def test_superseded_version_is_dropped_when_no_peer_downloads_it() -> None:
    pulled = {V[0].root}
    versions = Versions(Inventory(), lambda root: root in pulled)
    versions.on_version_completed(V[0], False, 0.0)
    assert versions.next_wakeup() == NEVER
    versions.on_version_completed(V[1], False, 1.0)
    assert drop(versions, 1.0) == []
    assert 1.0 < versions.next_wakeup() < NEVER
    pulled.clear()
    assert drop(versions, versions.next_wakeup()) == [V[0]]
    assert versions.next_wakeup() == NEVER


def test_at_most_two_superseded_versions_stay_though_all_are_pulled() -> None:
    inventory = Inventory()
    versions = Versions(inventory, lambda root: True)
    for now, record in enumerate(V):
        versions.on_version_completed(record, False, float(now))
        drop(versions, float(now))
    assert [record.sequence for record in inventory.versions()] == [4, 5, 6]


def test_predecessor_is_kept_if_version_shrank_or_store_changed() -> None:
    versions = Versions(Inventory(), lambda root: False)
    versions.on_version_completed(V[4], False, 0.0)
    fewer = ORIGIN.record(manifest_of(2, "few"), sequence=9, metadata={"games_completed": 3})
    silent = ORIGIN.record(manifest_of(2, "silent"), sequence=9)
    more = {"games_completed": 99}
    foreign = Origin(store=b"store--2").record(manifest_of(2, "x"), sequence=9, metadata=more)
    assert versions.keeps_visible_as_predecessor(fewer)
    assert versions.keeps_visible_as_predecessor(silent)
    assert versions.keeps_visible_as_predecessor(foreign)
    assert not versions.keeps_visible_as_predecessor(V[5])
    versions.on_version_completed(fewer, True, 1.0)
    assert drop(versions, 1.0) == []


def test_record_with_same_sequence_replaces_without_a_drop() -> None:
    inventory = Inventory()
    versions = Versions(inventory, lambda root: False)
    twin = ORIGIN.record(manifest_of(2, "twin"), sequence=1)
    assert versions.on_version_completed(V[0], False, 0.0) is None
    assert versions.on_version_completed(twin, False, 1.0) == V[0]
    assert drop(versions, 9.0) == [], "a drop would name the sequence that is visible"
    assert inventory.versions() == [twin]


def test_late_older_version_does_not_replace_the_newer() -> None:
    versions = Versions(Inventory(), lambda root: False)
    versions.on_version_completed(V[1], False, 0.0)
    versions.on_version_completed(V[0], False, 1.0)
    assert versions.visible(V[0].key) == V[1]
    assert drop(versions, 1.0) == [V[0]]


def test_a_lost_copy_is_not_dropped_as_well() -> None:
    versions = Versions(Inventory(), lambda root: False)
    versions.on_version_completed(V[0], False, 0.0)
    versions.on_version_completed(V[1], False, 1.0)
    versions.on_copy_lost(V[0])
    assert drop(versions, 1.0) == []
    versions.on_copy_lost(V[1])
    assert versions.visible(V[1].key) is None


def an_old_one_that_is_pulled() -> tuple[set[bytes], Inventory, Versions]:
    pulled, inventory = {V[0].root}, Inventory()
    versions = Versions(inventory, lambda root: root in pulled)
    for record in V[:2]:
        versions.on_version_completed(record, False, 1.0)
    assert drop(versions, 1.0) == []
    return pulled, inventory, versions


def test_an_old_version_stays_for_as_long_as_the_newer_one_is_lost() -> None:
    pulled, inventory, versions = an_old_one_that_is_pulled()
    versions.on_copy_lost(V[1])
    pulled.clear()
    assert drop(versions, 10.0) == [] and inventory.holds(V[0])
    versions.on_version_completed(V[1], False, 20.0)
    assert versions.next_wakeup() == 20.0
    assert drop(versions, 20.0) == [V[0]] and not inventory.holds(V[0])


def test_old_versions_are_dropped_after_the_newest_is_evicted() -> None:
    pulled, inventory, versions = an_old_one_that_is_pulled()
    versions.on_copy_lost(V[1], let_go=True)
    pulled.clear()
    assert drop(versions, versions.next_wakeup()) == [V[0]] and not inventory.holds(V[0])


def test_no_state_remains_after_all_versions_are_lost() -> None:
    versions = Versions(Inventory(), lambda root: True)
    for record in V[:2]:
        versions.on_version_completed(record, False, 1.0)
    drop(versions, 1.0)
    versions.on_copy_lost(V[1])
    versions.on_copy_lost(V[0])
    assert not versions._older


def test_version_with_the_content_of_a_held_one_needs_no_new_space() -> None:
    first, amended = (
        ORIGIN.record(manifest_of(2), sequence=n, attrs=VersionAttributes(versions=3)) for n in (1, 2)
    )
    versions = Versions(Inventory(), lambda root: False)
    versions.on_version_completed(first, False, 0.0)
    assert versions.replaced_by(amended) == [amended]
