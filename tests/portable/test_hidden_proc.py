"""The imitation of macOS hides /proc also from `stat`, so that `offload` refuses as it does there."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import os
from ringgossip.storage.published.originals import can_find_writers
print(can_find_writers(), os.path.isdir("/proc/self"))
"""


@pytest.mark.linux
@pytest.mark.slow
def test_proc_is_hidden_from_ringgossip_only() -> None:
    here = Path(__file__).parent
    variables = os.environ | {"PYTHONPATH": f"{here}{os.pathsep}{here.parents[1]}"}
    said = subprocess.check_output([sys.executable, "-c", PROGRAM], env=variables, text=True)
    assert said.split() == ["False", "True"]
