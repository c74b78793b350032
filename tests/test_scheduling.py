"""Scheduler tuning: long time slices for peers, and a temporarily shorter GIL switch interval."""

import json
import os
import re
import subprocess
import sys
import threading

import pytest
from waiting import TIMEOUT

from ringgossip._base.scheduling import TIME_SLICE, short_switch_interval

TUNED = """
import json, logging, os, pathlib, threading
from ringgossip._base import scheduling
logging.basicConfig(level=logging.INFO)
{before}
scheduling.tune_for_peer()

def tell():
    told = pathlib.Path("/proc/thread-self/sched")
    found = os.sched_getscheduler(0), os.getpriority(os.PRIO_PROCESS, 0)
    print(json.dumps([*found, told.read_text() if told.exists() else ""]))

threading.Thread(target=tell).start()
"""


def thread_of_a_peer(before: str = "") -> tuple[int, int, int | None, str]:
    """Return the policy, nice value and time slice (ns) of a new thread in a tuned process, and the log."""
    code = TUNED.format(before=before)
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    )
    policy, nice, told = json.loads(done.stdout)
    found = re.search(r"^se\.slice\s*:\s*(\d+)", told, re.MULTILINE)
    return policy, nice, found and int(found[1]), done.stderr


@pytest.mark.linux
def test_threads_of_a_peer_get_long_time_slices() -> None:
    policy, _, length, log = thread_of_a_peer()
    assert (policy, log) == (os.SCHED_BATCH, "")
    if length is None or [int(part) for part in re.findall(r"\d+", os.uname().release)[:2]] < [6, 12]:
        pytest.skip("this kernel does not let a thread choose its time slice, or does not show it")
    assert length == round(TIME_SLICE * 1e9)


@pytest.mark.linux
def test_nice_value_is_preserved() -> None:
    policy, nice, _, log = thread_of_a_peer("os.setpriority(os.PRIO_PROCESS, 0, 19)")
    assert (policy, nice, log) == (os.SCHED_BATCH, 19, "")


@pytest.mark.linux
def test_operator_chosen_policy_is_preserved() -> None:
    policy, *_ = thread_of_a_peer("os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))")
    assert policy == os.SCHED_IDLE


@pytest.mark.linux
def test_missing_sched_setattr_logs_one_line() -> None:
    policy, _, _, log = thread_of_a_peer("scheduling._SCHED_SETATTR = {os.uname().machine: -1}")
    assert policy == os.SCHED_BATCH
    [line] = log.splitlines()
    assert "the kernel refuses long time slices" in line


def test_switch_interval_is_restored_after_the_last_user() -> None:
    before = sys.getswitchinterval()
    entered, leave = threading.Event(), threading.Event()

    def other() -> None:
        with short_switch_interval():
            entered.set()
            leave.wait(TIMEOUT)

    thread = threading.Thread(target=other)
    with short_switch_interval():
        assert sys.getswitchinterval() < before / 10
        thread.start()
        entered.wait(TIMEOUT)
    assert sys.getswitchinterval() < before / 10
    leave.set()
    thread.join()
    assert sys.getswitchinterval() == before
