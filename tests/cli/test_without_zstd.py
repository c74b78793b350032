"""A Python that was built without `compression.zstd` gets one line that says so."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

EMBEDDED = """
import ringgossip, trio

async def main():
    async with ringgossip.open_peer("node.yaml"):
        pass

try:
    trio.run(main)
except ringgossip.RinggossipError as error:
    raise SystemExit(f"error: {error}")
"""


@pytest.mark.parametrize(
    "words",
    [
        ["-m", "ringgossip", "start"],
        ["-m", "ringgossip", "doctor"],
        ["-c", EMBEDDED],
    ],
    ids=["start", "doctor", "embedded"],
)
def test_missing_zstd_is_one_line(tmp_path, words):
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['_zstd'] = None\n")
    (tmp_path / "node.yaml").write_text("{data: ./data, listen: '127.0.0.1:0'}\n")
    environment = os.environ | {"PYTHONPATH": str(tmp_path), "HOME": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, *words],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    [line] = done.stderr.splitlines()
    assert done.returncode == 1 and "compression.zstd" in line
