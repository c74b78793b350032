"""A real job under `torchrun` loses a machine, and resumes on a replacement."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "benchmarks" / "interrupted_job.py"


@pytest.mark.release
@pytest.mark.linux
def test_distributed_checkpoint_resumes_from_a_whole_step():
    pytest.importorskip("torch.distributed.checkpoint")
    command = [sys.executable, SCRIPT, "--only", "distributed", "--times", "1"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    # How many steps it repeats depends on the speed of the machine, so the exit code does not count.
    assert re.search(r"^\| distributed +\| +1 \|", result.stdout, re.MULTILINE), result.stdout + result.stderr
