"""Set up a process that only runs a peer: its memory management and its CPU scheduling policy."""

import ctypes
import gc
import os
from contextlib import suppress

_M_ARENA_MAX = -8  # from glibc's malloc.h
_glibc: ctypes.CDLL | None = None  # stays None with another C library, and in a user's own process


def tune_for_peer() -> None:
    """Call after the peer's modules are loaded, and before its threads start."""
    # A peer allocates many objects but creates few reference cycles, so collect less often.
    gc.freeze()
    gc.set_threshold(10_000)
    global _glibc
    with suppress(ValueError, OSError):
        if os.confstr("CS_GNU_LIBC_VERSION"):
            _glibc = ctypes.CDLL(None)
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
    if _glibc is not None:  # Other C libraries need no limit.
        _glibc.mallopt(_M_ARENA_MAX, 2)


def release_free_memory() -> None:
    """Return the free pages inside the heap to the kernel, after `tune_for_peer`; see malloc_trim(3).

    `free` shrinks a heap only from its top. So each burst that needs more buffers than any before would add
    megabytes permanently. This takes a few milliseconds.
    """
    if _glibc is not None:
        _glibc.malloc_trim(0)
