"""Set up a process that only runs a peer: its memory management and its CPU scheduling policy."""

import gc
import os
from contextlib import suppress

_M_ARENA_MAX = -8  # from glibc's malloc.h


def tune_for_peer() -> None:
    """Call after the peer's modules are loaded, and before its threads start."""
    # A peer allocates many objects but creates few reference cycles, so collect less often.
    gc.freeze()
    gc.set_threshold(10_000)
    _share_malloc_arenas()
    # With `SCHED_BATCH` a thread gets its usual share of the CPU, but does not preempt a worker whenever it
    # wakes up; see sched(7). A policy that the operator chose stays.
    try:
        if hasattr(os, "SCHED_BATCH") and os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    except OSError as error:
        from ringgossip._base.log import log

        log.info("the kernel refuses SCHED_BATCH (%s): the peer may preempt your workers", error)


def _share_malloc_arenas() -> None:
    """Have all threads allocate from two arenas, unless the operator chose a number; see mallopt(3).

    glibc makes up to eight arenas per core, and each retains megabytes of freed buffers. As the threads of
    new links take turns in them, a peer's memory would grow with every member that it meets.
    """
    if "MALLOC_ARENA_MAX" in os.environ or "arena_max" in os.environ.get("GLIBC_TUNABLES", ""):
        return
    with suppress(ImportError, AttributeError, ValueError, OSError):  # Other C libraries need no limit.
        if os.confstr("CS_GNU_LIBC_VERSION"):
            import ctypes

            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 2)
