"""The scheduling policy of a peer, and the interpreter settings of a program that imports us."""

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

import ringgossip

TUNED = """
import json, logging, os, threading
from ringgossip._base import scheduling
logging.basicConfig(level=logging.INFO)
{before}
scheduling.tune_for_peer()

def tell():
    print(json.dumps([os.sched_getscheduler(0), os.getpriority(os.PRIO_PROCESS, 0)]))

threading.Thread(target=tell).start()
"""


def thread_of_a_peer(before: str = "") -> tuple[int, int, str]:
    """Return the policy and nice value of a new thread in a tuned process, and the log."""
    code = TUNED.format(before=before)
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    )
    policy, nice = json.loads(done.stdout)
    return policy, nice, done.stderr


@pytest.mark.linux
def test_threads_of_a_peer_run_as_batch_and_keep_their_nice_value() -> None:
    policy, nice, log = thread_of_a_peer("os.setpriority(os.PRIO_PROCESS, 0, 19)")
    assert (policy, nice, log) == (os.SCHED_BATCH, 19, "")


@pytest.mark.linux
def test_operator_chosen_policy_is_preserved() -> None:
    policy, *_ = thread_of_a_peer("os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))")
    assert policy == os.SCHED_IDLE


@pytest.mark.linux
def test_refused_policy_logs_one_line() -> None:
    policy, _, log = thread_of_a_peer("os.SCHED_BATCH = 77")
    assert policy == os.SCHED_OTHER
    [line] = log.splitlines()
    assert "the kernel refuses SCHED_BATCH" in line


def test_no_module_changes_the_gil_switch_interval() -> None:
    """It belongs to the user's program."""
    sources = Path(ringgossip.__file__).parent.rglob("*.py")
    assert [path.name for path in sources if "setswitchinterval" in path.read_text()] == []


ARENAS = """
import ctypes, threading
from ringgossip._base import scheduling
scheduling.tune_for_peer()
together = threading.Barrier(7)
for _ in range(6):
    threading.Thread(target=lambda: (bytearray(10_000), together.wait())).start()
together.wait()
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has arenas")
@pytest.mark.parametrize(("chosen", "arenas"), [({}, 2), ({"MALLOC_ARENA_MAX": "4"}, 4)])
def test_threads_share_two_arenas_unless_the_operator_chose(chosen: dict[str, str], arenas: int) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "MALLOC_ARENA_MAX"} | chosen
    done = subprocess.run(
        [sys.executable, "-c", ARENAS],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert done.stderr.count("Arena ") == arenas


FRAGMENTED = """
from pathlib import Path
from ringgossip._base import scheduling
scheduling.tune_for_peer()
buffers = [b"x" * (64 << 10) + b"x" for _ in range(600)]
buffers = buffers[::20]
for release in (lambda: None, scheduling.release_free_memory):
    release()
    print(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can release them")
def test_freed_buffers_between_used_ones_return_to_the_kernel() -> None:
    before, after = map(int, subprocess.check_output([sys.executable, "-c", FRAGMENTED], timeout=60).split())
    assert before - after > 20_000  # KiB
