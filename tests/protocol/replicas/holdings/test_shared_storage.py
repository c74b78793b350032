"""Storage groups: one member downloads, the others expose ("show") its file, and the copy counts once."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from ringgossip.content.record import ArtifactKey
from ringgossip.events import ArtifactShown, StorageTrouble
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import SendLocation
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.holdings.shared_storage import SharedDiskCopy
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from ringgossip.wire.messages import SharedPathWanted
from tests.helpers.cores import KB, core, give_input, holders, sync, told, world_of
from tests.helpers.facts import says

ALL = RuleSettings(want=tuple(KINDS), copies=2)
NONE = RuleSettings(want=(), copies=0)
KEY = ArtifactKey("models", "n0", "best.pth")


def cluster(groups: str = "-aab", rules: RuleSettings = ALL) -> World:
    """Return one peer per letter. Peers with the same letter share a disk; `-` shares none."""
    return world_of(
        *[
            PeerSpec(f"n{number}", storage_group=None if group == "-" else group, rules=rules)
            for number, group in enumerate(groups)
        ]
    )


def publish(world: World, by: int = 0, kind: str = "models", name: str = "best.pth", **more: Any) -> None:
    world.publish(by, kind, name, **{"size": 300 * KB, **more})
    world.run(3.0)


def shown(world: World, index: int, key: ArtifactKey = KEY) -> SharedDiskCopy | None:
    return core(world, index).machines.shared_storage.shared_copy(key)


def pair(world: World, key: ArtifactKey = KEY) -> tuple[int, int]:
    """Return the indices of n1 and n2 as (downloader, other)."""
    [puller] = holders(world, *key) & {"n1", "n2"}
    return (1, 2) if puller == "n1" else (2, 1)


def test_one_member_downloads_and_the_other_shows_its_file() -> None:
    world = cluster()
    publish(world)
    puller, other = pair(world)
    found = shown(world, other)
    assert found is not None and found.path == f"/shared/n{puller}/replicas/models/n0/best.pth"
    assert world.nodes[other].core.counters.get("chunk_bytes_received", 0) == 0  # type: ignore[union-attr]
    [event] = told(world, other, ArtifactShown)
    assert (event.artifact, event.sequence, event.via) == (KEY.text, 1, f"n{puller}")
    view = core(world, other).query.artifact_view(found.record)
    assert (view.complete, view.path, view.via) == (True, found.path, f"n{puller}")
    assert view.holders == tuple(sorted(["n0", "n3", f"n{puller}"])), "what is shown is no copy"
    assert core(world, 0).machines.copy_counts.count(found.record) == 2
    sentence = core(world, other).query.explain(KEY, f"n{other}", 0.0).sentence
    assert says(sentence, f"at {found.path} ... shares with n{puller}")


def test_explain_counts_copies_per_disk() -> None:
    world = cluster("---")
    publish(world)
    assert says(
        core(world, 0).query.explain(KEY, "n1", world.now).sentence, "on n0 ... 2 copies ... 2 are enough"
    )
    for index in (1, 2):  # the operator declares that both folders are on one disk
        peer = core(world, index)
        shared = replace(peer.machines.rules.facts(), storage_group="a")
        give_input(world.nodes[index], peer.change_metadata, shared)
    world.run(5.0)
    record = core(world, 0).machines.catalog.get(KEY)
    assert record is not None and core(world, 0).machines.copy_counts.count(record) == 1
    assert says(core(world, 0).query.explain(KEY, "n1", world.now).sentence, "on n0 ... 1 copy")


def test_explain_does_not_count_a_copy_on_the_origins_disk() -> None:
    world = cluster("aa-")
    publish(world)
    answer = core(world, 0).query.explain(KEY, "n1", world.now)
    assert answer.code == "storage_group"
    assert says(answer.sentence, "on n0 ... 1 copy")


def test_a_newer_version_is_shown_when_it_is_there() -> None:
    world = cluster()
    publish(world)
    _, other = pair(world)
    publish(world, changed=0.5)
    found = shown(world, other)
    assert found is not None and found.record.sequence == 2
    assert [event.sequence for event in told(world, other, ArtifactShown)] == [1, 2]


def test_group_members_publication_is_shown_regardless_of_role() -> None:
    world = cluster(rules=NONE)
    publish(world, by=1, kind="games", name="games.db")
    key = ArtifactKey("games", "n1", "games.db")
    found = shown(world, 2, key)
    assert found is not None and found.path == "/shared/n1/replicas/games/n1/games.db"
    assert shown(world, 3, key) is None and holders(world, *key) == {"n1"}


def test_sync_of_file_held_in_the_group_is_already_present() -> None:
    world = cluster(rules=NONE)
    publish(world)
    sync(world, 0, data_type="models", targets=("n1",))
    assert holders(world, *KEY) == {"n0", "n1"} and shown(world, 2) is None
    report = sync(world, 2, data_type="models", targets=("n2",))
    assert [row.outcome for row in report.rows] == ["already_present"] and report.success
    assert shown(world, 2) is not None and holders(world, *KEY) == {"n0", "n1"}


def test_damaged_file_is_downloaded_instead_of_shown() -> None:
    world = cluster(rules=NONE)
    publish(world)
    sync(world, 0, data_type="models", targets=("n1",))
    [record] = [held.record for held in world.nodes[1].disk.holdings.values()]
    world.nodes[1].disk.damaged[record.root, 0] = bytes(32)
    report = sync(world, 2, data_type="models", targets=("n2",))
    assert [row.outcome for row in report.rows] == ["moved"]
    assert shown(world, 2) is None and "n2" in holders(world, *KEY)
    assert says(told(world, 2, StorageTrouble)[0].reason, "cannot be read ... damaged")


def claim(world: World, index: int, group: str = "a") -> None:
    """Configure a node with a storage group whose disk it cannot read."""
    peer = core(world, index)
    give_input(
        world.nodes[index], peer.change_metadata, replace(peer.machines.rules.facts(), storage_group=group)
    )
    world.run(3.0)


@pytest.mark.slow
def test_misconfigured_group_falls_back_to_downloading() -> None:
    """The node wrongly claims to share a disk with an origin and with another downloader."""
    world = cluster("a-a--")
    claim(world, 1)
    names = [f"{number}.pth" for number in range(6)]
    for name in names:
        publish(world, by=0, name=name)
        publish(world, by=4, name=name)
    world.run(120.0)
    for origin in ("n0", "n4"):
        for name in names:
            assert "n1" in holders(world, "models", origin, name)
            assert "n2" in holders(world, "models", origin, name) or shown(
                world, 2, ArtifactKey("models", origin, name)
            ), "those who do share a disk go on as before"
    assert says(told(world, 1, StorageTrouble)[0].reason, "n0 has models/n0/0.pth ... storage group a")
    publish(world, by=0, name="0.pth", changed=0.5)
    world.run(120.0)
    assert "n1" in holders(world, "models", "n0", "0.pth", sequence=2)


@pytest.mark.slow
def test_stalled_group_downloader_is_bypassed() -> None:
    """A member joins the group and is chosen to download for it, but never does."""
    world = cluster("-a-")
    world.run(3.0)
    core(world, 2).machines.transfer.want = lambda *_, **__: []  # type: ignore[method-assign]
    claim(world, 2)
    names = [f"{number}.pth" for number in range(6)]
    for name in names:
        publish(world, name=name)
    world.run(60.0)
    withheld = [name for name in names if "n1" not in holders(world, "models", "n0", name)]
    assert withheld, "n2 was chosen for some"
    world.run(700.0)
    assert not [name for name in names if "n1" not in holders(world, "models", "n0", name)]


def test_when_the_puller_dies_the_other_takes_over() -> None:
    world = cluster()
    publish(world)
    puller, other = pair(world)
    world.crash(puller, machine=True)
    world.run(90.0)
    assert holders(world, *KEY) >= {"n0", "n3", f"n{other}"}
    assert shown(world, other) is None, "its own copy is what it shows"
    world.restart(puller)
    world.run(10.0)
    publish(world, changed=0.5)
    world.run(10.0)
    assert len(holders(world, *KEY, sequence=2) & {"n1", "n2"}) == 1, "together again, one pulls"


def test_lost_file_is_no_longer_shown() -> None:
    world = cluster(rules=NONE)
    publish(world, by=1)
    key = KEY._replace(origin="n1")
    found = shown(world, 2, key)
    assert found is not None
    world.nodes[1].disk.lose(found.record)
    world.run(35.0)
    assert shown(world, 2, key) is None


def test_withdrawn_file_is_no_longer_shown() -> None:
    world = cluster(rules=NONE)
    publish(world, by=1)
    world.withdraw(1, "models", "best.pth")
    world.run(3.0)
    assert shown(world, 2, KEY._replace(origin="n1")) is None


def test_file_is_shown_again_after_restart() -> None:
    world = cluster(rules=NONE)
    publish(world, by=1)
    world.crash(2)
    world.restart(2)
    world.run(40.0)
    assert shown(world, 2, KEY._replace(origin="n1")) is not None


def test_file_locations_are_sent_only_within_the_group() -> None:
    world = cluster(rules=NONE)
    publish(world, by=1)
    record = core(world, 1).machines.catalog.get(KEY._replace(origin="n1"))
    assert record is not None
    node, question = world.nodes[1], SharedPathWanted(entry_of(record))
    for index, told_where in ((2, record), (3, None)):
        requester = world.nodes[index].certificate.peer_id
        link = node.link_to(requester)
        assert link is not None
        [effect] = core(world, 1).receive(question, requester, link.number, node.clock())  # type: ignore[arg-type]
        assert isinstance(effect, SendLocation) and effect.record == told_where


def delay_checks(world: World, index: int) -> list[Callable[[], object]]:
    """Hold back the results of a peer's checks of shared files. Call an item of the list to pass one on."""
    storage = core(world, index).machines.shared_storage
    pass_on = storage.on_location_checked
    delayed = []

    def delay(record, path, reason, now):
        delayed.append(lambda: pass_on(record, path, reason, world.now))
        return []

    storage.on_location_checked = delay
    return delayed


def test_late_check_of_an_older_version_does_not_hide_the_newer() -> None:
    world = cluster(rules=NONE)
    checks = delay_checks(world, 2)
    publish(world, by=1)
    publish(world, by=1)
    for finish in checks:
        finish()
    found = shown(world, 2, KEY._replace(origin="n1"))
    assert found is not None and found.record.sequence == 2


def test_file_is_not_shown_if_the_node_leaves_its_group_during_the_check() -> None:
    world = cluster(rules=NONE)
    checks = delay_checks(world, 2)
    publish(world, by=1)
    peer = core(world, 2)
    give_input(world.nodes[2], peer.change_metadata, replace(peer.machines.rules.facts(), storage_group=None))
    world.run(0.1)
    (finish,) = checks
    finish()
    assert shown(world, 2, KEY._replace(origin="n1")) is None
