"""Tell the kernel and Python's interpreter how our threads take turns with others.

Peers run beside self-play workers that never rest. Nothing here changes the share of the processor that
anybody gets, only the length of the turns.
"""

import gc
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

# --- in the process of a peer --------------------------------------------------------------

# Linux gives a thread a few ms by default, about what one chunk takes. A thread that is stopped in the
# middle holds the interpreter or a lock, others wait for it, and its bytes leave the processor's cache.
TIME_SLICE = 0.030  # seconds
# The number of the call on 64-bit machines; C libraries before glibc 2.41 have no function for it.
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
_SWITCH_SECONDS = 0.005  # Python's own
_is_peer = False


def tune_for_peer() -> None:
    """Set up a process that only runs a peer: after its modules are loaded, before its threads start."""
    global _is_peer
    _is_peer = True
    # A peer makes many objects and hardly any cycles.
    gc.freeze()
    gc.set_threshold(10_000)
    try:
        _run_in_batches()
    except OSError as error:
        from ringgossip.log import log

        log.info("the kernel refuses long time slices (%s): chunks cost more CPU on a busy machine", error)


def _run_in_batches() -> None:
    """Have this thread, and those it starts, wait for the end of a worker's turn and then get a long one.

    Linux before 6.12 ignores the length. Sources: sched(7), `SCHED_BATCH`; sched_setattr(2); the kernel's
    "EEVDF Scheduler".
    """
    import ctypes
    import struct

    if not hasattr(os, "SCHED_BATCH") or os.sched_getscheduler(0) not in (os.SCHED_OTHER, os.SCHED_BATCH):
        return  # Another system, or the operator chose a policy.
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
    """In a peer's process, let threads ask less often for the interpreter while its holder cannot run."""
    if _is_peer:
        sys.setswitchinterval(max(_SWITCH_SECONDS, lag / 2))  # not all of it, or it would cause itself


# --- in the process of a user's program ----------------------------------------------------

_INTERVAL = 0.0001  # seconds; Python's own is 0.005

_lock = threading.Lock()
_inside = 0
_before = 0.0


@contextmanager
def quick_turns() -> Iterator[None]:
    """Switch threads more often while the block loads modules, in whichever threads that is.

    Loading a module makes some ten short system calls. Python gives its interpreter away at each, and a
    thread that computes keeps it for 5 ms: beside three of them it took 8 seconds until a peer was open.
    The interval holds for all threads of the program, so it is put back as soon as possible.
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
    """A forked child has none of the threads that were inside."""
    global _lock, _inside
    _lock = threading.Lock()
    if _inside:
        _inside = 0
        sys.setswitchinterval(_before)


os.register_at_fork(after_in_child=_forked)
