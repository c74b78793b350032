"""A folder that does not answer gets a warning, and one that is only slow gets none."""

import os
import threading

import pytest

from ringgossip._base import progress
from ringgossip.cli import doctor
from ringgossip.config import DeliverRule, ShareFolder
from ringgossip.folders.sharing.scanning import scan_folder
from ringgossip.node.monitoring import stalled_folders
from ringgossip.node.opening import open_runtime_peer
from ringgossip.storage.files import disk
from ringgossip.storage.files.staging import Staging
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import TIMEOUT, until_async


class Clock:
    """The clock of `Progress`, which a test sets."""

    now = 0.0

    def __call__(self):
        return self.now


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(progress, "monotonic", clock := Clock())
    return clock


class Hang:
    """Blocks the calls of a function for one folder, as a hard NFS mount does."""

    def __init__(self, function, is_on_mount):
        self.entered, self.answers = threading.Event(), threading.Event()

        def call(*arguments, **options):
            if is_on_mount(*arguments):
                self.entered.set()
                self.answers.wait(TIMEOUT)
            return function(*arguments, **options)

        self.call = call


def stalled(peer):
    return [found["text"] for found in peer.status()["problems"] if found["code"] == "folder_stalled"]


@pytest.mark.slow
@pytest.mark.trio
@pytest.mark.usefixtures("publishes_at_once")
@pytest.mark.parametrize("folder", ["delivered", "mirrored"])
async def test_hung_folder_is_named_until_it_answers(config, tmp_path, clock, monkeypatch, caplog, folder):
    hung = tmp_path / folder
    if folder == "delivered":
        hang = Hang(Staging.prepare, lambda staging: staging._folder == hung)
        monkeypatch.setattr(Staging, "prepare", hang.call)
    else:
        hang = Hang(os.scandir, lambda path=".": path == hung)
        monkeypatch.setattr(os, "scandir", hang.call)
    monkeypatch.setattr(stalled_folders, "CHECK_INTERVAL", 0.02)
    (tmp_path / "mirrored").mkdir()
    (tmp_path / "train.log").write_text("a line\n")
    share = (ShareFolder(kind="models", folder=tmp_path / "mirrored", mirror=True),)
    deliver = tuple(DeliverRule(kind="files", folder=tmp_path / name) for name in ("delivered", "other"))
    async with open_runtime_peer(config("alice", share=share, deliver=deliver)) as peer:
        try:
            await peer.publish("files", tmp_path / "train.log")
            await until_async(lambda: hang.entered.is_set() and (tmp_path / "other/train.log").exists())
            clock.now = 59
            assert not stalled(peer)
            clock.now = 61
            await until_async(lambda: [str(hung) in text for text in stalled(peer)] == [True])
            await until_async(lambda: f"{hung} has made no progress" in caplog.text)
            assert peer.status()["status"] == "healthy"
        finally:
            hang.answers.set()
        await until_async(lambda: not stalled(peer) and (tmp_path / "delivered/train.log").exists())


def longest_pause(clock, monkeypatch, owner, slow_call, job):
    """Run a job in which each such call takes a second; return the longest time without progress."""
    watched, function, pauses = progress.ThreadProgress(), getattr(owner, slow_call), []

    def call(*arguments, **options):
        clock.now += 1
        pauses.append(watched.idle_seconds())
        return function(*arguments, **options)

    monkeypatch.setattr(owner, slow_call, call)
    watched.run(job)
    monkeypatch.undo()
    assert len(pauses) >= 10
    return max(pauses)


def test_slow_scan_advances(tmp_path, clock, monkeypatch):
    for number in range(50):
        (tmp_path / f"{number}.txt").touch()
    share = ShareFolder(kind="files", folder=tmp_path)
    assert longest_pause(clock, monkeypatch, os, "stat", lambda: list(scan_folder(share))) < 5


@pytest.mark.linux
@pytest.mark.parametrize(("owner", "slow_call"), [(os, "copy_file_range"), (disk, "_sync_range")])
def test_slow_copy_and_its_writeback_advance(tmp_path, clock, monkeypatch, owner, slow_call):
    if not hasattr(owner, slow_call):
        pytest.skip(f"this Python was built without {slow_call}")
    monkeypatch.setattr(disk, "_STEP_BYTES", 4096)
    (tmp_path / "model").write_bytes(bytes(size := 50 * 4096))

    def copy():
        with (tmp_path / "model").open("rb") as source, (tmp_path / "copy").open("wb") as target:
            disk.copy_range(source.fileno(), 0, size, target.fileno(), 0)
            disk.write_back_in_steps(target.fileno())

    assert longest_pause(clock, monkeypatch, owner, slow_call, copy) < 5


@pytest.mark.slow
def test_doctor_does_not_wait_for_a_hung_folder(clock):
    answers = threading.Event()

    def check():
        clock.now = 11
        return answers.wait(TIMEOUT)

    try:
        assert doctor._unless_stalled(check) is None
    finally:
        answers.set()
