"""`ringgossip wait KIND --items N` and the Python clients, with a worker and a trainer as real processes."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

import ringgossip
from ringgossip.cli import main
from ringgossip.config import load_config
from ringgossip.results import InboxItem
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT

pytestmark = pytest.mark.linux
NOT_UTF8 = os.fsdecode(b"caf\xe9.bin")


class Queue(NamedTuple):
    outbox: Path
    inbox: Path
    trainer: PeerProcess

    def send(self, *names: str) -> list[str]:
        """Send items one after the other; return their paths in the inbox."""
        with self.trainer.client as client:
            for count, name in enumerate(names, 1):
                (self.outbox / "new.tmp").write_bytes(os.urandom(16))
                (self.outbox / "new.tmp").rename(self.outbox / name)
                client.wait_for_items("rollouts", count, timeout=TIMEOUT)
        return [str(self.inbox / "w" / name) for name in names]

    def wait(self, *options: str) -> subprocess.CompletedProcess[bytes]:
        """Run the command in a process whose standard output is strict UTF-8, as in most locales."""
        command = ["wait", "rollouts", *options, "--data", str(self.trainer.data)]
        variables = {"PYTHONPATH": str(Path(ringgossip.__file__).parents[1]), "PYTHONIOENCODING": "utf-8"}
        return subprocess.run(
            [sys.executable, "-X", "importtime", "-m", "ringgossip", *command],
            capture_output=True,
            env=os.environ | variables,
            check=False,
        )


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Queue]:
    top = tmp_path_factory.mktemp("items")
    make_cluster(top, "t", "w")
    outbox = top / "outbox"
    outbox.mkdir()
    deliver = [{"kind": "rollouts", "folder": str(top / "inbox"), "once": True, "by_node": True}]
    share = [{"kind": "rollouts", "folder": str(outbox), "outbox": True}]
    peers = [PeerProcess(write_config(top, "t", deliver=deliver))]
    try:
        trainer = peers[0].ready()
        peers.append(PeerProcess(write_config(top, "w", share=share, seeds=[trainer.address])))
        peers[1].ready()
        yield Queue(outbox, top / "inbox", trainer)
    finally:
        for peer in peers:
            peer.kill()


@pytest.fixture
def queue(running: Queue) -> Queue:
    shutil.rmtree(running.inbox / "w", ignore_errors=True)
    return running


@pytest.mark.slow
def test_exactly_that_many_paths_are_printed_with_their_bytes(queue: Queue) -> None:
    paths = queue.send("z z.bin", NOT_UTF8, "a.bin")
    done = queue.wait("--items", "2")
    assert (done.returncode, done.stdout) == (0, os.fsencode(f"{paths[0]}\n{paths[1]}\n"))


@pytest.mark.slow
def test_json_has_node_and_times_and_keeps_any_name(queue: Queue) -> None:
    paths = queue.send("two words.bin", "two\nlines.bin", f"json {NOT_UTF8}")
    items = json.loads(queue.wait("--items", "3", "--json").stdout)["items"]
    assert [item["path"] for item in items] == paths
    assert all(Path(item["path"]).is_file() for item in items)
    assert items[0].keys() == {"path", "node", "written_at", "arrived_at"}


@pytest.mark.slow
def test_name_with_a_line_break_is_not_printed_as_two_paths(queue: Queue) -> None:
    queue.send("fine.bin", "a\nb.bin")
    done = queue.wait("--items", "2")
    assert (done.returncode, done.stdout) == (1, b"")
    assert rb"a\nb.bin has a line break in its name" in done.stderr


@pytest.mark.slow
def test_timeout_exits_with_1_and_prints_no_path(queue: Queue) -> None:
    queue.send("only.bin")
    done = queue.wait("--items", "64", "--timeout", "0")
    assert (done.returncode, done.stdout) == (1, b"")
    assert b"has 1 of 64 items" in done.stderr


@pytest.mark.slow
def test_command_imports_nothing_of_the_peer(queue: Queue) -> None:
    queue.send("fast.bin")
    done = queue.wait("--items", "1")
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.decode().splitlines()}
    assert done.returncode == 0 and "click" in imported
    assert imported.isdisjoint({"trio", "cryptography", "yaml", "rich", "msgpack", "ringgossip.node"})


@pytest.mark.slow
def test_every_python_entry_point_returns_the_same_items(queue: Queue) -> None:
    paths = queue.send("py\nthon.bin", f"python {NOT_UTF8}")
    config = load_config(queue.trainer.config)

    async def wait_async() -> list[InboxItem]:
        async with ringgossip.open_peer(config) as peer:
            return await peer.wait_for_items("rollouts", 2)

    with ringgossip.connect(queue.trainer.data) as client:
        items = client.wait_for_items("rollouts", 2)
    assert [(type(item), item.path, item.node) for item in items] == [
        (InboxItem, path, "w") for path in paths
    ]
    with ringgossip.run_peer(config) as peer:
        assert peer.wait_for_items("rollouts", 2) == items
    assert trio.run(wait_async) == items


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--items 0", "--items takes a number from 1, not 0"),
        ("--items -3", "--items takes a number from 1, not -3"),
        ("a.bin --items 1", "--items takes no NAME"),
        ("--items 1 --after=", "--items takes no NAME"),
        ("--items 1 --all", "--items takes no NAME"),
        ("--items 1 --delivered", "--items takes no NAME"),
        ("--items 1 --set-aside", "--items takes no NAME"),
        ("--items 1 --origin w", "--items takes no NAME"),
        ("--items 1 --newer-than 0", "--items takes no NAME"),
        ("--items 1 --version 1", "--items takes no NAME"),
    ],
)
def test_wrong_options_are_refused_in_one_line(
    options: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["wait", "rollouts", *options.split(), "--data", str(tmp_path)]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.slow
def test_artifacts_lists_a_batch_by_the_key_that_explain_takes(
    queue: Queue, capsys: pytest.CaptureFixture[str]
) -> None:
    queue.send("listed.bin")
    data = ["--data", str(queue.trainer.data)]
    assert main(["artifacts", "rollouts", *data]) == 0
    key = capsys.readouterr().out.splitlines()[-1].split()[0]
    assert key.startswith("rollouts/w/outbox.ringgossip/w/")
    assert main(["explain", key, "t", *data]) == 0
    assert "outbox.ringgossip" not in capsys.readouterr().out
