"""Tune kernel time slices and the GIL switch interval.

Peers run next to CPU-bound self-play workers. Nothing here changes any process's share of the CPU, only the
length of the time slices.
"""

import gc
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

# --- in the process of a peer --------------------------------------------------------------

# Linux's default time slice is a few ms, about the time needed for one chunk. A thread preempted in mid-chunk
# holds the GIL or a lock while others wait, and its data is evicted from the CPU cache.
TIME_SLICE = 0.030  # seconds
# System call numbers on 64-bit machines. glibc has no wrapper before 2.41.
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
_SWITCH_SECONDS = 0.005  # Python's default
_is_peer = False


def tune_for_peer() -> None:
    """Set up a process that only runs a peer: after its modules are loaded, before its threads start."""
    global _is_peer
    _is_peer = True
    # A peer allocates many objects but creates few reference cycles, so collect less often.
    gc.freeze()
    gc.set_threshold(10_000)
    try:
        _run_in_batches()
    except OSError as error:
        from ringgossip._base.log import log

        log.info("the kernel refuses long time slices (%s): chunks cost more CPU on a busy machine", error)


def _run_in_batches() -> None:
    """Make this thread and its children wait for long time slices instead of preempting workers.

    Linux before 6.12 ignores the slice length. Sources: sched(7), `SCHED_BATCH`; sched_setattr(2); the
    kernel's "EEVDF Scheduler".
    """
    import ctypes
    import struct

    if not hasattr(os, "SCHED_BATCH") or os.sched_getscheduler(0) not in (os.SCHED_OTHER, os.SCHED_BATCH):
        return  # Not Linux, or the operator chose another policy.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    number = _SCHED_SETATTR.get(os.uname().machine)
    if number is None or sys.maxsize < 2**32:
        return
    layout = struct.Struct("=IIQiIQQQ")  # size, policy, flags, nice, priority, runtime, deadline, period
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    wanted = layout.pack(layout.size, os.SCHED_BATCH, 0, nice, 0, round(TIME_SLICE * 1e9), 0, 0)
    zero = ctypes.c_long(0)
    if ctypes.CDLL(None, use_errno=True).syscall(ctypes.c_long(number), zero, wanted, zero):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def follow_lag(lag: float) -> None:
    """In a peer's process, raise the GIL switch interval while the GIL's holder is kept off the CPU."""
    if _is_peer:
        # Use half of the measured lag: using all of it would cause a feedback loop.
        sys.setswitchinterval(max(_SWITCH_SECONDS, lag / 2))


# --- in the process of a user's program ----------------------------------------------------

_INTERVAL = 0.0001  # seconds; Python's default is 0.005

_lock = threading.Lock()
_inside = 0
_before = 0.0


@contextmanager
def short_switch_interval() -> Iterator[None]:
    """Shorten the GIL switch interval while the block imports modules. Safe to nest across threads.

    An import makes about ten short system calls. Each releases the GIL, and a CPU-bound thread then holds it
    for 5 ms: next to three such threads, opening a peer took 8 seconds. The interval affects the whole
    program, so it is restored as soon as possible.
    """
    global _inside, _before
    with _lock:
        if not _inside:
            _before = sys.getswitchinterval()
            sys.setswitchinterval(min(_INTERVAL, _before))
        _inside += 1
    try:
        yield
    finally:
        with _lock:
            _inside -= 1
            if not _inside:
                sys.setswitchinterval(_before)


def _forked() -> None:
    """Reset the state in a forked child, which has no threads in `short_switch_interval`."""
    global _lock, _inside
    _lock = threading.Lock()
    if _inside:
        _inside = 0
        sys.setswitchinterval(_before)


os.register_at_fork(after_in_child=_forked)
