"""The facade as the older daemon's programs use it: from any folder, with their coordinator and their bus."""

import asyncio
import sys
from collections import defaultdict
from types import SimpleNamespace

import numpy
import pytest

import ringgossip
from ringgossip._base import locations
from ringgossip.errors import PeerGone, UsageError
from ringgossip.facade import SyncCoordinator, SyncFacade, SyncRouter, syncing
from tests.helpers.waiting import until


@pytest.mark.parametrize("named_by", ["home", "unit"])
def test_program_finds_the_peer_of_the_guide_from_any_folder(cluster, tmp_path, monkeypatch, named_by):
    node = cluster.node("gpu").start()
    (tmp_path / "service").mkdir()
    monkeypatch.chdir(tmp_path / "service")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("RINGGOSSIP_DATA", raising=False)
    monkeypatch.setattr(locations, "default_data", lambda: tmp_path / "unused")
    monkeypatch.setattr(locations, "_ENABLED_UNIT", tmp_path / "unit")
    with pytest.raises(UsageError, match="RINGGOSSIP_DATA"):
        asyncio.run(SyncFacade().sync("models"))
    if named_by == "home":
        (tmp_path / "node.yaml").write_text(f"data: {node.data}\n")
    else:
        (tmp_path / "unit").write_text(f"[Unit]\nRequiresMountsFor={tmp_path} {node.data}\n")
    assert asyncio.run(SyncFacade().sync("models")).success and ringgossip.connect().name == "gpu"
    node.stop()
    with pytest.raises(PeerGone, match="RINGGOSSIP_DATA"):
        asyncio.run(SyncFacade().sync("models"))
    with pytest.raises(PeerGone, match="RINGGOSSIP_DATA"):
        ringgossip.connect()


def test_coordinator_fetches_what_is_asked_for_and_counts_it(cluster, tmp_path, caplog):
    old, new, reader = cluster.start(3, want=[], copies=0, role="backbone")
    for author, name in (old, "best_hex8.bin"), (new, "best_hex8.bin"), (new, "best_sq8.bin"):
        (path := tmp_path / f"{author.name}-{name}").write_text(path.name.ljust(100))
        published = author.client.publish("models", path, name=name).artifact
        until(lambda text=published.text: all(text in node.catalog() for node in (new, reader)))
    numpy.savez(tmp_path / "x.npz", x=[1])
    new.client.publish("npz", tmp_path / "x.npz")
    for board in "hex8", "square8":
        (path := tmp_path / f"{board}.jsonl").write_text(f'["{board}"]\n')
        new.client.publish("games", path, board_type=board)
    until(lambda: len(reader.catalog()) == 6 and all(found.holders for found in reader.catalog().values()))
    coordinator = SyncCoordinator(facade := SyncFacade(reader.data))

    models = asyncio.run(coordinator.sync_models(model_ids=["hex8", "absent"], sources=["http://a:8766"]))
    assert (models.files_synced, models.bytes_transferred, models.files_failed) == (1, 100, 1)
    assert asyncio.run(coordinator.sync_games(board_types=["hex8"])).files_synced == 1
    assert asyncio.run(coordinator.sync_training_data(max_age_hours=0)).files_synced == 0
    assert "models" not in coordinator.get_status()["last_sync_times"]
    rest = asyncio.run(coordinator.full_cluster_sync())
    assert [(stats.files_synced, stats.errors) for stats in rest.categories.values()] == [(1, [])] * 3
    assert [found.origin for found in reader.client.artifacts(complete=False)] == [old.name]

    syncing._warn_of_games_everywhere.cache_clear()
    for _ in range(2):
        asyncio.run(facade.sync("games"))
    assert caplog.text.count("without targets") == 1


def test_full_sync_leaves_out_what_the_delivery_rules_leave_out(cluster, tmp_path):
    deliver = [
        {"kind": "games", "folder": str(tmp_path / "games"), "exclude": ["merged.jsonl"]},
        {"kind": "models", "folder": str(tmp_path / "inbox"), "once": True},
    ]
    author = cluster.node("author", copies=0).start()
    reader = cluster.node("reader", want=[], copies=0, role="backbone", deliver=deliver).start()
    for kind, name in ("games", "played.jsonl"), ("games", "merged.jsonl"), ("models", "candidate.bin"):
        (tmp_path / name).write_text(f'["{name}"]\n')
        author.client.publish(kind, tmp_path / name)
    until(lambda: len(reader.catalog()) == 3 and all(found.holders for found in reader.catalog().values()))
    reader.client.wait_for("models", "candidate.bin", delivered=True)
    (tmp_path / "inbox/candidate.bin").unlink()
    coordinator = SyncCoordinator(SyncFacade(reader.data))

    results = asyncio.run(coordinator.full_cluster_sync()).categories.values()
    assert [found.name for found in reader.client.artifacts(complete=False)] == ["merged.jsonl"]
    assert (tmp_path / "games/author/played.jsonl").exists()
    assert [(stats.files_failed, stats.errors) for stats in results] == [(0, [])] * 3
    assert asyncio.run(coordinator.sync_models(["candidate"])).files_failed == 1


@pytest.mark.parametrize("normalise", [str, str.upper])
def test_each_event_of_the_bus_reaches_the_peer_once(monkeypatch, normalise):
    callbacks, heard = defaultdict(list), []
    bus = SimpleNamespace(subscribe=lambda name, callback: callbacks[normalise(name)].append(callback))
    monkeypatch.setitem(sys.modules, "app.coordination.event_router", SimpleNamespace(get_router=lambda: bus))
    peer = SimpleNamespace(
        name="here", notify=lambda name, node_id, config_key: heard.append((name, node_id))
    )
    monkeypatch.setattr(SyncRouter, "_peer", lambda _: peer)
    router = SyncRouter()
    for _ in range(2):
        router.wire_to_event_router()
    for name, payload in [
        ("training_started", {"total_epochs": 3}),
        ("NODE_RECOVERED", {"host": "a"}),
        ("orphan_games_detected", {"orphan_count": 1}),
        ("orphan_games_detected", {"source_node": "b"}),
        ("training_failed", {"error": "out of memory"}),
    ]:
        event = SimpleNamespace(payload=payload)
        for callback in callbacks[normalise(name)]:
            callback(event)
    until(lambda: len(heard) >= 4)
    assert heard == [
        ("TRAINING_STARTED", "here"),
        ("NODE_RECOVERED", "a"),
        ("ORPHAN_GAMES_DETECTED", "b"),
        ("TRAINING_COMPLETED", "here"),
    ]
