"""Shared folders: each finished file is published once, and skipped files are reported."""

import logging
import os
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from ringgossip import run_in_thread
from ringgossip._base.signature import Signature
from ringgossip.config import PeerConfig, ShareFolder
from ringgossip.content.catalog import Catalog
from ringgossip.content.record import VersionAttributes
from ringgossip.errors import CredentialsError, OperationFailed, SnapshotPostponed, StoreError
from ringgossip.events import ArtifactCompleted
from ringgossip.folders.publishing.publisher import OwnNames, Postponed
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing import attempts
from ringgossip.folders.sharing.names import SharedNames
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.folders.sharing.scanning import scan_folder
from ringgossip.folders.sharing.skipped import MAX_LISTED, Skipped
from ringgossip.folders.sharing.tree import Tree
from ringgossip.folders.sharing.unmatched import by_folder
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from ringgossip.live.snapshots.helper import PassVoided
from ringgossip.node.opening import open_runtime_peer
from ringgossip.runtime.store import Store
from ringgossip.simulation.signer import Authority
from ringgossip.storage.published.reading import PassNotDue, PublishedFile
from tests.helpers.artifacts import CLUSTER, Origin, manifest_of
from tests.helpers.attempts import attempts_of
from tests.helpers.facts import Saying
from tests.helpers.games import create_games_db
from tests.helpers.waiting import TIMEOUT, until_async


def test_a_commit_to_a_database_behind_a_link_is_seen(tmp_path: Path) -> None:
    (tmp_path / "run7").mkdir()
    (tmp_path / "latest.db").symlink_to("run7/games.db")
    share = ShareFolder(kind="games", folder=tmp_path, match="latest.db")
    with closing(create_games_db(tmp_path / "run7" / "games.db", "wal")) as database:
        before = dict(scan_folder(share))
        database.execute("INSERT INTO schema_metadata VALUES ('a', 'b')")
        assert before.keys() == {"latest.db"} and dict(scan_folder(share)) != before


@pytest.mark.trio
async def test_waiting_for_a_database_does_not_count_as_snapshot_time(autojump_clock) -> None:
    results = [
        (
            Mock(),
            SimpleNamespace(
                warnings=(), evidence=None, snapshot_cost=0.25, full_pass=True, root=b"", metadata={}
            ),
        ),
        SnapshotPostponed("locked"),
        StoreError("slow"),
    ]

    async def publish(batch):
        if not batch[0].reading.may_pass:
            return [PassNotDue("not followed")]
        await trio.sleep(30.0)
        return [results.pop(0)]

    folder = attempts_of(ShareFolder(kind="games", folder=Path("/shared")), publish)
    now = trio.current_time()
    for number, rest in enumerate((2.25, 30.0, 210.0)):
        look = {"games.db": Signature(number, 0, 0, 0)}
        assert folder.settling.process_scan(look, now) == ["games.db"]
        await folder.publish(look)
        again, now = {"games.db": Signature(number + 1, 0, 0, 0)}, trio.current_time() + rest
        if folder.settling.process_scan(again, now - 0.2):  # in case the followed pages suffice
            await folder.publish(again)
        assert len(results) == 2 - number
        assert folder.settling.process_scan(again, now - 0.1) == []


@pytest.mark.trio
async def test_cooldown_of_a_voided_pass_follows_its_cost(autojump_clock) -> None:
    voided = PassVoided("missed")
    voided.cost = 0.25

    async def publish(batch):
        await trio.sleep(30.0)
        return [voided]

    folder = attempts_of(ShareFolder(kind="games", folder=Path("/shared")), publish)
    scan = {"games.db": Signature(1, 0, 0, 0)}
    folder.settling.process_scan(scan, trio.current_time())
    await folder.publish(scan)
    pacer = folder.settling.pacers["games.db"]
    assert [pacer.may_pass(trio.current_time() + later) for later in (2.2, 2.3)] == [False, True]


@pytest.mark.trio
async def test_expired_token_is_no_disk_error_and_the_file_is_tried_again(autojump_clock) -> None:
    async def publish(batch):
        return [Postponed("models a.pth was not published", reason="the token has expired")]

    events, look = [], {"a.pth": Signature(1, 1, 1, 1)}
    folder = attempts_of(ShareFolder(kind="models", folder=Path("/shared")), publish, events.append)
    folder.settling.process_scan(look, trio.current_time())
    await folder.publish(look)
    assert (events, folder.settling.refused) == ([], {"a.pth": "the token has expired"})
    assert folder.settling.process_scan(look, trio.current_time() + 10) == ["a.pth"]


def test_links_out_of_the_folder_and_sidecars_are_not_seen(tmp_path) -> None:
    shared, outside = tmp_path / "shared", tmp_path / "outside"
    (shared / "deep").mkdir(parents=True)
    outside.mkdir()
    (outside / "secret.pth").write_bytes(b"secret")
    (shared / "deep" / "inside.pth").write_bytes(b"x")
    (shared / "best.pth").symlink_to("deep/inside.pth")
    (shared / "stolen.pth").symlink_to(outside / "secret.pth")
    (shared / "more").symlink_to(outside)
    (shared / "gone.pth").symlink_to("nothing")
    (shared / "circle.pth").symlink_to("circle.pth")
    (shared / os.fsdecode(b"\xff.pth")).write_bytes(b"x")
    (shared / "loop").symlink_to(shared)
    (shared / "notes.txt").symlink_to("nothing")
    (shared / "games.pth-wal").write_bytes(bytes.fromhex("377f0682"))
    skipped = {}
    share = ShareFolder(kind="models", folder=shared, match="*.pth*")
    found = scan_folder(share, skipped=skipped)
    assert sorted(name for name, _ in found) == ["best.pth", "deep/inside.pth"]
    assert skipped == {
        "stolen.pth": Saying("link ... out of the shared folder"),
        "more": Saying("link ... out of the shared folder"),
        "gone.pth": "it is a broken symlink",
        "circle.pth": Saying("cannot be read ... symbolic links"),
        os.fsdecode(b"\xff.pth"): "it is not valid UTF-8",
    }


@pytest.fixture
def configs(nodes, tmp_path):
    def make(name: str, **more) -> PeerConfig:
        return PeerConfig(
            cluster="ringrift",
            node=name,
            data=tmp_path / "data" / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            want=tuple(KINDS),
            **more,
        )

    return make


@pytest.mark.trio
async def test_a_file_renamed_into_a_shared_folder_arrives_at_the_other_peer(configs, tmp_path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    share = ShareFolder(kind="models", folder=shared, match="*.pth", metadata={"board_type": "hex8"})
    async with (
        open_runtime_peer(configs("alice", share=(share,)), embedded=False) as alice,
        open_runtime_peer(configs("bob", seeds=(alice.address,)), embedded=False) as bob,
    ):
        (shared / "best.tmp").write_bytes(os.urandom(100_000))
        await trio.sleep(0.02)
        (shared / "best.tmp").rename(shared / "best.pth")
        artifact = await bob.wait_for("models", "best.pth", timeout=TIMEOUT)
        assert artifact.metadata["board_type"] == "hex8"
        assert Path(artifact.path).read_bytes() == (shared / "best.pth").read_bytes()


@pytest.mark.trio
@pytest.mark.usefixtures("publishes_at_once")
async def test_skipped_files_are_in_the_status_until_fixed(configs, tmp_path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    (shared / "cut.pth").write_bytes(b"PK\x03\x04 cut")
    (shared / "gone.pth").symlink_to("best.pth")
    share = (ShareFolder(kind="models", folder=shared, match="*.pth", settle_seconds=0.1),)

    async def skipped(peer, count: int) -> dict[str, str]:
        await until_async(lambda: peer.status()["shared"]["skipped"] == count)
        return {Path(file["path"]).name: file["reason"] for file in peer.status()["shared"]["files"]}

    async with open_runtime_peer(configs("alice", share=share)) as peer:
        found = await skipped(peer, 2)
        assert found == {"gone.pth": "it is a broken symlink", "cut.pth": Saying("truncated")}
        (shared / "best.pth").write_bytes(b"1" * 99)
        assert list(await skipped(peer, 1)) == ["cut.pth"]
        (shared / "cut.pth").unlink()
        await skipped(peer, 0)


@pytest.mark.trio
async def test_symlink_loop_is_reported_and_the_peer_keeps_running(configs, tmp_path) -> None:
    circle = tmp_path / "circle"
    circle.symlink_to(circle)
    share = ShareFolder(kind="models", folder=circle)
    async with open_runtime_peer(configs("alice", share=(share,)), embedded=False) as alice:
        await until_async(lambda: "circle is not published" in " ".join(alice.status()["warnings"]))
        assert not alice.closed


@pytest.mark.trio
async def test_missing_folder_is_reported_only_until_it_is_back(configs, tmp_path) -> None:
    (shared := tmp_path / "shared").mkdir()
    async with open_runtime_peer(
        configs("alice", share=(ShareFolder(kind="models", folder=shared),))
    ) as alice:
        shared.rmdir()
        await until_async(lambda: "No such file" in str(alice.status()["problems"]))
        shared.mkdir()
        await until_async(lambda: not alice.status()["shared"]["skipped"])
        assert "No such file" not in str(alice.status()["problems"])


@pytest.mark.trio
async def test_publication_is_retried_after_a_disk_error(configs, tmp_path, monkeypatch) -> None:
    # The file never changes again, so without a retry it would never be published.
    monkeypatch.setattr(attempts, "_RETRY_SECONDS", 0.1)
    shared = tmp_path / "shared"
    shared.mkdir()
    persist, refusals = Store.persist_all, ["the index cannot be written: the disk is full"] * 2
    monkeypatch.setattr(
        Store, "persist_all", lambda *given: _refuse(refusals.pop()) if refusals else persist(*given)
    )
    share = ShareFolder(kind="models", folder=shared, match="*.pth", settle_seconds=0.2)
    async with (
        open_runtime_peer(configs("bob"), embedded=False) as bob,
        open_runtime_peer(configs("alice", share=(share,), seeds=(bob.address,)), embedded=False) as alice,
    ):
        (shared / "best.pth").write_bytes(os.urandom(100_000))
        await until_async(lambda: alice.artifacts("models", name="best.pth"))
        assert not refusals


@pytest.mark.trio
@pytest.mark.parametrize("hung", ["_check_top", "prepare"])
async def test_hung_file_server_blocks_no_other_folder(configs, tmp_path, monkeypatch, hung) -> None:
    away, shared = tmp_path / "away", tmp_path / "shared"
    for folder in (away, shared):
        folder.mkdir()
    for number in range(8):
        (away / f"{number}.pth").write_bytes(os.urandom(1000))
    answers = threading.Event()
    owner = Tree if hung == "_check_top" else Store
    real, waiting = getattr(owner, hung), []

    def hangs(*given):
        if any(str(away) in str(getattr(each, "_folder", each)) for each in given):
            waiting.append(given)
            answers.wait(TIMEOUT)
        return real(*given)

    monkeypatch.setattr(owner, hung, hangs)
    shares = tuple(ShareFolder(kind="models", folder=each, settle_seconds=0.1) for each in (away, shared))
    async with (
        open_runtime_peer(configs("bob"), embedded=False) as bob,
        open_runtime_peer(configs("alice", share=shares, seeds=(bob.address,)), embedded=False) as alice,
    ):
        try:
            with trio.fail_after(TIMEOUT):
                await until_async(lambda: waiting)
                await trio.sleep(0.2)
                (shared / "best.pth").write_bytes(os.urandom(1000))
                await until_async(lambda: alice.artifacts("models", name="best.pth"))
        finally:
            answers.set()


@pytest.mark.trio
async def test_a_restart_opens_only_what_changed_in_a_folder(configs, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.protocol.catalog.authorship.ALONE", 0.1)
    shared, opened = tmp_path / "shared", []
    shared.mkdir()
    for number in range(4):
        (shared / f"{number}.pth").write_bytes(os.urandom(1000))
    share = ShareFolder(kind="models", folder=shared, match="*.pth", settle_seconds=0.1)
    prepare = Store.prepare

    def noted(self, kind, path, *more):
        opened.append(path.name)
        return prepare(self, kind, path, *more)

    async def all_are(sequence: int) -> None:
        await until_async(
            lambda: [one.sequence for one in alice.artifacts("models", name="3.pth")] == [sequence]
        )
        await until_async(lambda: len(alice.artifacts("models")) >= 4)

    async with open_runtime_peer(configs("alice", share=(share,)), embedded=False) as alice:
        await all_are(1)
    (shared / "3.pth").write_bytes(os.urandom(1000))
    monkeypatch.setattr(Store, "prepare", noted)
    async with open_runtime_peer(configs("alice", share=(share,)), embedded=False) as alice:
        await all_are(2)
    other = replace(share, metadata={"board_type": "hex8"})
    assert opened == ["3.pth"]
    async with open_runtime_peer(configs("alice", share=(other,)), embedded=False) as alice:
        await all_are(3)
        await until_async(lambda: len(opened) >= 5)
    assert sorted(opened[1:]) == ["0.pth", "1.pth", "2.pth", "3.pth"]


@pytest.mark.trio
@pytest.mark.usefixtures("publishes_at_once")
async def test_index_read_error_does_not_stop_a_shared_folder(configs, tmp_path, monkeypatch) -> None:
    (tmp_path / "a.pth").write_bytes(b"weights")
    monkeypatch.setattr(Store, "published_sources", lambda *_: _refuse("the disk reports an I/O error"))
    share = ShareFolder(kind="models", folder=tmp_path, match="*.pth", settle_seconds=0.1)
    async with open_runtime_peer(configs("alice", share=(share,)), embedded=False) as alice:
        await alice.wait_for("models", "a.pth", timeout=TIMEOUT)


def _refuse(reason: str) -> None:
    raise StoreError(reason)


@pytest.mark.slow
@pytest.mark.trio
async def test_cancelled_publication_leaves_no_snapshot(configs, tmp_path, monkeypatch) -> None:
    # A snapshot is as large as its database: a few leaked 50 GB snapshots fill the disk.
    create_games_db(tmp_path / "games.db")
    prepare, go, made = Store.prepare, threading.Event(), threading.Event()

    def slowly(*given):
        prepared = prepare(*given)
        made.set()
        go.wait(TIMEOUT)
        return prepared

    monkeypatch.setattr(Store, "prepare", slowly)
    async with (
        open_runtime_peer(configs("bob"), embedded=False) as bob,
        open_runtime_peer(configs("alice", seeds=(bob.address,)), embedded=False) as alice,
    ):
        snapshots = alice.config.data / "snapshots"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(alice.publish, "games", tmp_path / "games.db")
            await trio.to_thread.run_sync(made.wait, 10)
            assert len(list(snapshots.iterdir())) == 1
            nursery.cancel_scope.cancel()
        go.set()
        await until_async(lambda: not list(snapshots.iterdir()))
        receipt = await alice.publish("games", tmp_path / "games.db")
        assert receipt.artifact.complete and len(list(snapshots.iterdir())) == 1


@pytest.mark.slow
def test_a_program_without_trio_has_a_peer_in_a_thread(configs, tmp_path) -> None:
    path = tmp_path / "model.pth"
    path.write_bytes(os.urandom(100_000))
    with (
        run_in_thread(configs("alice")) as alice,
        run_in_thread(configs("bob", seeds=(alice.address,))) as bob,
        bob.listen() as events,
    ):
        receipt = alice.publish("models", path, copies=1, timeout=TIMEOUT)
        assert receipt.holders == ("bob",)
        assert bob.wait_for("models", "model.pth", timeout=TIMEOUT).complete
        assert any(isinstance(event, ArtifactCompleted) for event in events)
        assert alice.status()["healthy"]


@pytest.mark.slow
def test_startup_error_propagates_from_the_thread(configs, tmp_path) -> None:
    config = PeerConfig(cluster="ringrift", node="alice", data=tmp_path, credentials=tmp_path / "none")
    with pytest.raises(CredentialsError), run_in_thread(config):
        pass


# --- own names -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "other", "collide"),
    [
        ("Games.db", "games.db", False),
        ("games.db", "games.db", False),
        ("a", "a/b", True),
        ("a/b", "a", True),
        ("ab", "a", False),
        ("a/b", "a/c", False),
        ("a/", "a", True),  # a folder artifact and a file
        ("a/", "a/b", True),
        ("a/b", "a/", True),
        ("a/", "a/", False),
    ],
)
def test_a_file_and_a_folder_of_one_name_collide(name: str, other: str, collide: bool) -> None:
    names = OwnNames()
    for published in ("unrelated", other):
        names.add("models", published)
    assert next(names.conflicting_names("models", name), None) == (other if collide else None)
    assert next(names.conflicting_names("npz", name), None) is None


def test_of_two_names_that_are_published_at_once_one_is_refused() -> None:
    names = OwnNames()
    with names.claim("models", "best.pth"):
        with names.claim("models", "other.pth"), names.claim("npz", "best.pth/a"):
            pass
        with (
            pytest.raises(OperationFailed, match=r"best\.pth/a conflicts with best\.pth"),
            names.claim("models", "best.pth/a"),
        ):
            pass
    with names.claim("models", "best.pth/a"):  # The first one failed: it was never added.
        pass


# --- published -----------------------------------------------------------------------------


ORIGIN, MANIFEST = Origin(), manifest_of(1)
FOLDER = Path("/shared")
LOOK = Signature(1, 2, 3, 4)
RECORD: dict[str, Any] = {"metadata": {"board_type": "hex8", "entries": 5}}


class Index:
    async def call(self, job: Any) -> Any:
        return job()


async def names(
    look: Signature = LOOK,
    root: bytes = MANIFEST.root,
    serves: bool = True,
    retired: bool = False,
    **record: Any,
) -> list[str]:
    row = PublishedFile(LOOK, root, {"entries": 5})
    store: Any = SimpleNamespace(
        note_shared=lambda folder: None,
        published_sources=lambda kind, folder: {"a.pth": row},
        serves=lambda record, path, signature: serves and path == FOLDER / "a.pth",
    )
    signed = ORIGIN.record(MANIFEST, "a.pth", "models", **{**RECORD, **record})
    catalog = Catalog(CLUSTER)
    catalog.add_certificate(ORIGIN.signer.certificate)
    catalog.admit(signed)
    if retired:
        catalog.add_certificate(Authority(CLUSTER).retire("alice"))
    share = ShareFolder(kind="models", folder=FOLDER, metadata={"board_type": "hex8"})
    query = SimpleNamespace(
        record=catalog.get, unlisted=catalog.unlisted, is_unlisted=catalog.is_unlisted, listed=catalog.listed
    )
    core, pools = SimpleNamespace(query=query, name="alice"), SimpleNamespace(index=Index())
    records = SharedNames(share, SimpleNamespace(core=core, pools=pools, store=store), None)
    found = {"a.pth": look, "b.pth": look}
    return list(await records.first_scan(Settling(share, Scanner(share)), found, 0.0))


@pytest.mark.trio
async def test_first_scan_counts_only_unchanged_files_as_published() -> None:
    assert await names() == ["a.pth"]
    assert await names(look=Signature(1, 2, 9, 4)) == []
    assert await names(root=manifest_of(1, "other").root) == []
    assert await names(root=manifest_of(1, "other").root, attrs=VersionAttributes(published_at=5)) == [
        "a.pth"
    ]  # rollback
    assert await names(metadata={"board_type": "square8", "entries": 5}) == []
    assert await names(withdrawn=True) == []
    assert await names(retired=True) == []
    assert await names(serves=False) == []


# --- skipped -------------------------------------------------------------------------------


def test_skipped_file_is_logged_once_per_reason_and_occurrence(
    caplog: pytest.LogCaptureFixture,
) -> None:
    skipped = Skipped()
    for found in ({"a": "x"}, {"a": "x", "b": "x"}, {"a": "x", "b": "y"}, {}, {"a": "x"}):
        skipped.update("share", found)
    skipped.update("the same folder again", {"a": "x"})
    assert [record.args for record in caplog.records] == [("a", "x"), ("b", "x"), ("b", "y"), ("a", "x")]
    assert skipped.shape() == {"skipped": 1, "files": [{"path": "a", "reason": "x"}]}


def test_many_skipped_files_do_not_flood_the_log(caplog: pytest.LogCaptureFixture) -> None:
    skipped = Skipped()
    with caplog.at_level(logging.WARNING):
        for count in (5 * MAX_LISTED, 6 * MAX_LISTED):
            skipped.update("share", {str(number): "x" for number in range(count)})
    assert len(caplog.records) == MAX_LISTED + 1
    assert caplog.messages[-1] == Saying("more than 100 ... `ringgossip status`")
    assert (skipped.shape()["skipped"], len(skipped.shape()["files"])) == (6 * MAX_LISTED, MAX_LISTED)


# --- unshared ------------------------------------------------------------------------------


def test_unmatched_files_are_reported_once_and_again_when_doubled(
    tmp_path: Path,
) -> None:
    rules = [ShareFolder(kind=kind, folder=tmp_path, match=match)
             for kind, match in (("models", "*.pth"), ("npz", "*.npz"))]  # fmt: skip
    (folder,) = by_folder(rules)
    for name in ("a.pth", "b.npz", "games.db.writing", ".hidden", "c.ptj"):
        (tmp_path / name).write_bytes(b"x")
    assert folder.scan() is None, "it may be written still"
    warning = folder.scan()
    assert warning is not None
    assert warning.endswith("1 file fits no `match:` of `share:`, for example c.ptj")
    assert folder.scan() is None, "it was reported"
    (tmp_path / "d.ptj").write_bytes(b"x")
    folder.scan()
    assert "2 files" in (folder.scan() or "no warning")
    (tmp_path / "c.ptj").unlink()
    (tmp_path / "d.ptj").unlink()
    assert folder.scan() is None
    assert len(by_folder([*rules, ShareFolder(kind="npz", folder=tmp_path / "other")])) == 2


def test_own_names_forget_what_is_archived() -> None:
    names = OwnNames(is_archived=lambda kind, name: name.startswith("job"))
    for name in "Best", *(f"job-{number}/games.db" for number in range(100)):
        names.add("games", name)
    assert len(names._at) + len(names._below) < 6 and list(names.conflicting_names("games", "Best/a")) == [
        "Best"
    ]
