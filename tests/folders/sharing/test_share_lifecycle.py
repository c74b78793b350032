"""Shared folders over time: leftovers, renames, `as:`, and the order of publication."""

import os
import shutil
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest

from ringgossip._base.signature import Signature
from ringgossip.config import PeerConfig, RetentionRule, ShareFolder, load_config
from ringgossip.content.record import ArtifactKey, VersionAttributes
from ringgossip.errors import UsageError
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing import watcher
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from tests.helpers.waiting import TIMEOUT, until_async

Start = Callable[..., AbstractAsyncContextManager[Peer]]
LONG_AGO = 1_700_000_000


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    (tmp_path / "shared").mkdir()
    return tmp_path / "shared"


@pytest.fixture
def start(nodes: Any, tmp_path: Path, shared: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Start a peer; `share` has the keys of its shared folder."""
    monkeypatch.setattr(watcher, "POLL_INTERVAL", 0.02)
    monkeypatch.setattr("ringgossip.protocol.catalog.authorship.ALONE", 0.1)

    def start(name: str, seed: Peer | None = None, share: dict[str, Any] | None = None, **keys: Any) -> Any:
        rule = ShareFolder(kind="models", folder=shared, settle_seconds=0.05, **(share or {}))
        if seed is not None:
            monkeypatch.setattr("ringgossip.protocol.catalog.authorship.ALONE", TIMEOUT)
        config = PeerConfig(
            cluster="ringrift",
            node=name,
            data=tmp_path / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            seeds=() if seed is None else (seed.address,),
            want=tuple(KINDS),
            share=() if share is None else (rule,),
            min_interval_seconds=0,
            **keys,
        )
        return open_runtime_peer(config, embedded=False)

    return start


def save(path: Path, content: bytes, modified: int | None = None) -> Path:
    """Write a file in one step, so that no scan sees it with another time."""
    path.parent.mkdir(exist_ok=True)
    temporary = next(folder for folder in path.parents if folder.name.startswith("test_")) / "saving"
    temporary.write_bytes(content)
    if modified is not None:
        os.utime(temporary, (modified, modified))
    return temporary.replace(path)


async def content(peer: Peer, name: str, newer_than: int | None = None) -> bytes:
    artifact = await peer.wait_for("models", name, newer_than=newer_than, timeout=TIMEOUT)
    return Path(str(artifact.path)).read_bytes()


def listed(peer: Peer) -> list[str]:
    return sorted(artifact.name for artifact in peer.artifacts("models"))


@pytest.mark.slow
@pytest.mark.trio
async def test_leftover_is_reported_and_a_later_change_counts(
    start: Start, shared: Path, tmp_path: Path
) -> None:
    save(shared / "best.pth", b"last month", LONG_AGO)
    async with start("alice") as alice:
        await alice.publish("models", save(tmp_path / "best.pth", b"today"))
        for _ in ("first start", "restart"):
            async with start("bob", alice, {}) as bob:
                [warning] = await until_async(lambda bob=bob: bob.status()["warnings"])
                assert f"{shared}/best.pth" in warning and "models/alice/best.pth" in warning
                assert bob.status()["problems"][0]["code"] == "leftover_file"
                assert await content(bob, "best.pth") == b"today"
        async with start("bob", alice, {}) as bob:
            await until_async(lambda: bob.status()["warnings"])
            save(shared / "best.pth", b"restored", LONG_AGO - 1)
            assert await content(alice, "best.pth", newer_than=2) == b"restored"
            assert bob.status()["warnings"] == []


@pytest.mark.slow
@pytest.mark.trio
async def test_old_name_is_withdrawn_once_another_node_holds_the_new_one(start: Start, shared: Path) -> None:
    for name in ("tmp.pth", "deleted.pth"):
        save(shared / name, name.encode())
    async with start("alice", share={}) as alice:
        await until_async(lambda: len(listed(alice)) == 2)
        (shared / "deleted.pth").unlink()
        for old, new in (("tmp.pth", "checked.pth"), ("checked.pth", "final.pth")):
            (shared / old).rename(shared / new)
            await content(alice, new)
        assert len(listed(alice)) == 4
        async with start("bob", alice) as bob:
            await until_async(lambda: listed(bob) == ["deleted.pth", "final.pth"])
            (shared / "final.pth").rename(shared / "tmp.pth")
            await until_async(lambda: listed(bob) == ["deleted.pth", "tmp.pth"])


@pytest.mark.trio
@pytest.mark.parametrize("folders", [False, True])
async def test_rename_while_the_peer_is_down_is_noticed(start: Start, shared: Path, folders: bool) -> None:
    save(shared / ("old/weights" if folders else "old"), b"weights")
    async with start("bob") as bob:
        async with start("alice", bob, {"folders": folders}):
            await bob.wait_for("models", "old", timeout=TIMEOUT)
        (shared / "old").rename(shared / "new")
        async with start("alice", bob, {"folders": folders}):
            await until_async(lambda: listed(bob) == ["new/" if folders else "new"])


FILE, OTHER = Signature(10, 1, 2, 77), Signature(10, 1, 2, 78)
RENAMED = Signature(10, 1, 3, 77)


@pytest.mark.parametrize(
    ("kind", "scans", "pending"),
    [
        pytest.param("models", [{"a": FILE}, {"b": RENAMED}], {"a": "b"}, id="rename"),
        pytest.param("models", [{"a": FILE}, {}, {"b": RENAMED}], {"a": "b"}, id="scan misses both"),
        pytest.param(
            "models", [{"a": FILE}, {"a": FILE, "b": RENAMED}, {"b": RENAMED}], {"a": "b"}, id="both"
        ),
        pytest.param("models", [{"a": FILE}, {"b": OTHER}], {}, id="deleted, and another written"),
        pytest.param("models", [{"a": FILE, "b": FILE}] * 2 + [{"b": FILE}], {}, id="link deleted"),
        pytest.param("models", [{"a": FILE}, {"b": RENAMED}, {"a": OTHER, "b": RENAMED}], {}, id="rotation"),
        pytest.param("games", [{"a": FILE}, {"b": RENAMED}], {}, id="database"),
    ],
)
def test_what_counts_as_a_rename(kind: str, scans: list[dict[str, Any]], pending: dict[str, str]) -> None:
    share = ShareFolder(kind=kind, folder=Path("/shared"), settle_seconds=0)
    settling = Settling(share, Scanner(share))
    for now, found in enumerate(scans):
        for name in settling.process_scan(found, now):
            settling.seen[name].done = found[name]
    assert settling.renames.pending == pending


@pytest.mark.trio
@pytest.mark.parametrize("folders", [False, True])
async def test_matches_become_versions_of_one_name(start: Start, shared: Path, folders: bool) -> None:
    def step(number: int, modified: int | None) -> None:
        save(shared / (f"step-{number}" + "/weights" * folders), b"%d" % number, modified)

    async def version(peer: Peer, newer_than: int) -> tuple[int, bytes]:
        found = await peer.wait_for("models", "policy", newer_than=newer_than, timeout=TIMEOUT)
        return found.sequence, Path(str(found.path), "weights" * folders).read_bytes()

    share = {"as_": "policy", "match": "step-*", "folders": folders}
    for number in (10, 8, 9):
        step(number, LONG_AGO + number)
    async with start("alice", share=share) as alice:
        assert await version(alice, 2) == (3, b"10")
    async with start("alice", share=share) as alice:
        step(7, LONG_AGO + 7)
        step(11, None)
        assert await version(alice, 3) == (4, b"11")
        assert listed(alice) == ["policy" + "/" * folders]
        assert alice.status()["shared"]["skipped"] == 0


def test_as_is_a_key_of_node_yaml(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    share = "share: [{kind: models, folder: run, folders: true, as: policy}]"
    path.write_text(f"cluster: c\nnode: n\ndata: data\n{share}")
    assert load_config(path).share[0].name_of("checkpoint-1/") == "policy/"


def test_as_is_refused_where_it_cannot_work(shared: Path) -> None:
    with pytest.raises(UsageError, match="name of its own"):
        ShareFolder(kind="games", folder=shared, as_="all.db")
    with pytest.raises(UsageError, match="folders: true"):
        ShareFolder(kind="models", folder=shared, as_="policy/")


@pytest.mark.trio
async def test_scan_signs_in_order_of_modification(start: Start, shared: Path) -> None:
    names = ["c", "torn", "a", "d", "b"]
    for number, name in enumerate(names):  # The oldest takes longest to read.
        body = b"PK\x03\x04" * 50_000 if name == "torn" else name.encode() * (2**24 >> number)
        save(shared / name, body, LONG_AGO + number)
    async with start("alice", share={}) as alice:
        await until_async(lambda: len(listed(alice)) == 4)
        assert [record.name for record in alice._engine.core.machines.catalog.records()] == [
            "c",
            "a",
            "d",
            "b",
        ]


@pytest.mark.trio
async def test_scan_does_not_revive_unchanged_expired_content(start: Start, shared: Path) -> None:
    save(shared / "old.pth", b"old", LONG_AGO)
    async with start("alice", share={}) as alice:
        await content(alice, "old.pth")
        engine = alice._engine
        engine.perform(
            engine.core.machines.authorship.withdraw(
                0, ArtifactKey("models", "alice", "old.pth"), 0, VersionAttributes(expired=True)
            )
        )
        await until_async(lambda: not listed(alice))
    save(shared / "later.pth", b"signed after the old one was judged")
    async with start("alice", share={}) as alice:
        await content(alice, "later.pth")
        assert listed(alice) == ["later.pth"]
        save(shared / "old.pth", b"changed")
        assert await content(alice, "old.pth") == b"changed"


@pytest.mark.slow
@pytest.mark.trio
@pytest.mark.parametrize("share", [{}, {"as_": "best.pth"}])
async def test_restart_does_not_undo_a_rollback(
    start: Start, shared: Path, share: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    share = {"match": "best.pth", **share}
    retention = (RetentionRule(kind="models", versions=3),)
    async with start("bob") as bob:
        async with start("alice", bob, share, retention=retention) as alice:
            for sequence, body in enumerate((b"good", b"bad")):
                save(shared / "best.pth", body)
                assert await content(bob, "best.pth", newer_than=sequence) == body
            await alice.rollback("models", "best.pth", to=1)
            assert await content(bob, "best.pth", newer_than=2) == b"good"
        judged, finished = [], Settling.process_scan

        def note(settling: Settling, found: Any, now: float, **how: Any) -> list[str]:
            judged.extend(name for name, seen in settling.seen.items() if seen.done)
            return finished(settling, found, now, **how)

        monkeypatch.setattr(Settling, "process_scan", note)
        async with start("alice", bob, share, retention=retention) as alice:
            await until_async(lambda: judged)
            assert await content(alice, "best.pth") == b"good"
            save(shared / "best.pth", b"better")
            assert await content(bob, "best.pth", newer_than=3) == b"better"


@pytest.mark.slow
@pytest.mark.trio
async def test_pin_restores_a_shared_file_in_a_new_data_folder(
    start: Start, shared: Path, tmp_path: Path
) -> None:
    keys: dict[str, Any] = {"share": {}, "retention": (RetentionRule(kind="models", match="*", newest=1),)}
    save(shared / "old.pth", b"old", LONG_AGO)
    save(shared / "new.pth", b"new", LONG_AGO + 1)
    async with start("bob") as bob:
        async with start("alice", bob, **keys):
            await content(bob, "new.pth")
            await until_async(lambda: listed(bob) == ["new.pth"])
        shutil.rmtree(tmp_path / "alice")
        async with start("alice", bob, **keys) as alice:
            await content(alice, "new.pth")
            await alice.pin("models/alice/old.pth")
            await until_async(lambda: listed(bob) == ["new.pth", "old.pth"])
            assert await content(bob, "old.pth") == b"old"
