"""Fetching files by rsync from a machine without a peer, and publishing only complete ones."""

import os
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ringgossip.config import PeerConfig, ShareFolder
from ringgossip.config.settings import SshHost
from ringgossip.errors import UsageError
from ringgossip.folders.sharing import fetching
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from tests.helpers.peers import CLUSTER
from tests.helpers.sshd import AVAILABLE, Sshd
from tests.helpers.waiting import until_async

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not (AVAILABLE and shutil.which("rsync")),
        reason="needs OpenSSH, rsync, and a user with a login shell",
    ),
]


@pytest.fixture
def sshd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sshd]:
    made = Sshd(tmp_path / "sshd")
    monkeypatch.setenv("PATH", f"{made.bin}:{os.environ['PATH']}")
    monkeypatch.setattr(fetching, "POLL_SECONDS", 0.2)
    monkeypatch.setattr(fetching, "MTIME_SECONDS", 0.0)
    try:
        yield made
    finally:
        made.close()


def config(nodes: Any, tmp_path: Path, name: str, **more: Any) -> PeerConfig:
    return PeerConfig(
        cluster=CLUSTER,
        node=name,
        data=tmp_path / f"{name}-data",
        credentials=getattr(nodes, name),
        listen=Address("127.0.0.1", 0),
        **more,
    )


@pytest.mark.trio
async def test_files_of_a_machine_without_a_peer_reach_others_under_our_name(
    sshd: Sshd, nodes: Any, tmp_path: Path
) -> None:
    there, here = tmp_path / "there it's", tmp_path / "here"
    (there / "sub").mkdir(parents=True)
    here.mkdir()
    data = {"a.pth": os.urandom(3_000_000), "sub/b.pth": os.urandom(10)}
    for name, content in {**data, "notes.txt": b"no", ".c.pth": b"unfinished"}.items():
        (there / name).write_bytes(content)
    share = ShareFolder(kind="models", folder=here, match="*.pth", fetch=f"box:{there}")
    login = SshHost(node="box", host="127.0.0.1", port=sshd.port, key=sshd.key)
    async with (
        open_runtime_peer(config(nodes, tmp_path, "alice", share=(share,), ssh=(login,))) as alice,
        open_runtime_peer(config(nodes, tmp_path, "bob", seeds=(alice.address,), want=("models",))) as bob,
    ):
        for name, content in data.items():
            got = await bob.wait_for("models", name, origin="alice", timeout=90)
            assert got.path is not None and Path(got.path).read_bytes() == content
        (there / "a.pth").write_bytes(b"newer")
        newer = await bob.wait_for("models", "a.pth", newer_than=1, timeout=90)
        assert newer.path is not None and Path(newer.path).read_bytes() == b"newer"
        assert {artifact.name for artifact in alice.artifacts()} == set(data)
        assert alice.monitor.skipped.files() == {}
        # A failed fetch is reported, and the local files stay.
        shutil.rmtree(there)
        await until_async(alice.monitor.skipped.files)
        [(what, why)] = alice.monitor.skipped.files().items()
        assert what == share.fetch
        assert why.startswith("it cannot be fetched: ") and "No such file or directory" in why
        assert (here / "a.pth").read_bytes() == b"newer"


@pytest.mark.trio
async def test_remote_file_still_being_written_is_not_published(
    sshd: Sshd, nodes: Any, tmp_path: Path
) -> None:
    there, here = tmp_path / "there", tmp_path / "here"
    there.mkdir()
    here.mkdir()
    share = ShareFolder(kind="models", folder=here, fetch=f"box:{there}")
    login = SshHost(node="box", host="127.0.0.1", port=sshd.port, key=sshd.key)
    async with open_runtime_peer(config(nodes, tmp_path, "alice", share=(share,), ssh=(login,))) as alice:
        aside = fetching.Staging(share).path / "a.pth"
        with (there / "a.pth").open("wb", buffering=0) as file:

            def looked_again(inode: int) -> bool:
                # Keep writing, so that the mtime differs at every poll.
                file.write(b"more")
                return aside.exists() and aside.stat().st_ino != inode

            for _ in range(3):
                inode = aside.stat().st_ino if aside.exists() else 0
                await until_async(partial(looked_again, inode))
                assert alice.artifacts() == []
        whole = (there / "a.pth").read_bytes()
        got = await alice.wait_for("models", "a.pth", timeout=90)
        assert got.path is not None and Path(got.path).read_bytes() == whole
        assert got.sequence == 1


def test_fetch_refuses_databases_and_malformed_sources(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="run a peer on box instead"):
        ShareFolder(kind="games", folder=tmp_path, fetch="box:/srv/games")
    for wrong in ("box", "box:", ":/srv", "-oProxyCommand=x:/srv"):
        with pytest.raises(UsageError, match="is not written as HOST:FOLDER"):
            ShareFolder(kind="models", folder=tmp_path, fetch=wrong)
