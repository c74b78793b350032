"""The CPU times that the gate prints for each test file."""

import subprocess
import sys

import pytest

from tests.helpers.cpu_times import cpu_seconds

BURN = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\ninput()"
RELAY = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {BURN!r}])"


@pytest.mark.linux
def test_grandchild_counts_while_it_runs_and_after_it_has_ended():
    before = cpu_seconds()
    with subprocess.Popen(
        [sys.executable, "-c", RELAY], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        running = cpu_seconds() - before
        child.communicate(b"\n")
    assert running >= 0.25
    assert cpu_seconds() - before >= 0.25
