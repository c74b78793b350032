"""What we do differently on macOS, under its emulation in `tests/portable`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

CLONE = """
import os
from ringgossip.storage.files.disk import clone
source, target = os.open("source", os.O_RDONLY), os.open("target", os.O_RDWR | os.O_CREAT, 0o600)
print(clone(source, target))
os.pwrite(target, b"N", 0)
"""
LIMIT = """
import resource
from ringgossip._base.descriptors import raise_descriptor_limit
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 1000))
raise_descriptor_limit()
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""


def on_macos(program, folder, **variables):
    tests = Path(__file__).parents[1]
    variables["PYTHONPATH"] = f"{tests / 'portable'}{os.pathsep}{tests.parent}"
    command = [sys.executable, "-c", program]
    return subprocess.check_output(command, cwd=folder, env=os.environ | variables, text=True).strip()


@pytest.mark.parametrize(("apfs", "content"), [("1", "Names"), ("", "N")])
def test_descriptor_leads_to_the_target_whether_or_not_it_was_cloned(tmp_path, apfs, content):
    (tmp_path / "source").write_text("games")
    (tmp_path / "source").chmod(0o444)
    assert on_macos(CLONE, tmp_path, APFS=apfs) == str(bool(apfs))
    assert (tmp_path / "target").read_text() == content
    assert (tmp_path / "target").stat().st_mode & 0o777 == 0o600


def test_descriptor_limit_is_raised_as_far_as_allowed(tmp_path):
    assert on_macos(LIMIT, tmp_path) == "1000"
