"""Detecting the readers of a file, on a real overlayfs mount where the tests may create one."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ringgossip.cli.doctor import check_updates
from ringgossip.config import PeerConfig
from ringgossip.storage.files import openers

pytestmark = pytest.mark.linux

# Maps the file and closes its descriptor, which hides the reader from leases on overlayfs.
READER = """
import ctypes, sys
with open(sys.argv[1], "rb") as file:
    ctypes.CDLL(None).mmap(None, ctypes.c_size_t(4096), 1, 1, file.fileno(), ctypes.c_long(0))
print(flush=True)
sys.stdin.read()
"""
CHECKS = """
import os, pathlib, subprocess, sys
from ringgossip.storage.files.openers import is_in_use, why_readers_are_unknown

path = pathlib.Path(sys.argv[1], "old.db")
path.write_bytes(bytes(4096))
fd = os.open(path, os.O_RDWR)
seen = [is_in_use(fd)]
with path.open("rb"):
    seen.append(is_in_use(fd))
pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
with subprocess.Popen([sys.executable, "-c", sys.argv[2], path], **pipes) as reader:
    reader.stdout.readline()
    path.rename(path.with_name("spare"))
    seen.append(is_in_use(fd))
seen.append(is_in_use(fd))
with subprocess.Popen(["cat"], **pipes):  # a process that `nobody` may not inspect
    os.fchown(fd, 65534, 65534)
    os.chdir(path.parent)
    os.setuid(65534)
    seen.append(is_in_use(fd))
    os.pwrite(fd, b"SQLite format 3\\0", 0)
    seen.append(is_in_use(fd))
    with open("spare", "rb"):
        seen.append(is_in_use(fd))
    print(seen, why_readers_are_unknown(pathlib.Path()))
"""


def test_overlayfs_reports_descriptors_and_mappings(tmp_path):
    for name in ("lower", "upper", "work", "root"):
        (tmp_path / name).mkdir()
    mount = "mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work root"
    container = ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-c"]
    if not shutil.which("unshare") or subprocess.run([*container, mount], cwd=tmp_path).returncode:
        pytest.skip("overlayfs cannot be mounted here")
    command = [*container, f'{mount} && exec "$@"', "sh", sys.executable, "-c", CHECKS, "root", READER]
    printed = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
    assert printed.strip() == "[False, True, True, False, None, False, True]"


def test_uninspectable_process_matters_only_if_it_has_the_mount(tmp_path, monkeypatch):
    def denied(process):
        raise PermissionError(13, "Permission denied", str(process))

    with (tmp_path / "file").open("w") as file:
        assert openers._has_mounted(Path("/proc/self"), file.fileno())
        (tmp_path / "mountinfo").write_text("1 0 999:1 / / rw - overlay overlay rw\n")
        assert not openers._has_mounted(tmp_path, file.fileno())
    monkeypatch.setattr(openers, "_file_system", lambda _: openers._OVERLAY)
    monkeypatch.setattr(openers, "refuses_lease", lambda *_: False)
    monkeypatch.setattr(openers, "_maps_of", denied)
    monkeypatch.setattr(openers, "_has_mounted", lambda *_: True)  # A zombie's mounts cannot be read.
    for start, is_in_use in ((b"any file", None), (b"SQLite format 3\0", False)):
        with (tmp_path / "file").open("w+b", buffering=0) as file:
            file.write(start)
            assert openers.is_in_use(file.fileno()) is is_in_use


def test_doctor_states_the_cost_on_fuse(tmp_path, monkeypatch):
    config = PeerConfig(cluster="c", node="a", data=tmp_path, credentials=tmp_path)
    monkeypatch.setattr(openers, "_file_system", lambda _: 0xEF53)
    assert check_updates(config) == []
    monkeypatch.setattr(openers, "_file_system", lambda _: 0x65735546)
    [finding] = check_updates(config)
    assert "written in full" in finding.text
    with Path(os.devnull).open() as file:
        assert openers.is_in_use(file.fileno()) is None
