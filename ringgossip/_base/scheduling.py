"""Set up a process that only runs a peer: its garbage collector and its CPU scheduling policy."""

import gc
import os


def tune_for_peer() -> None:
    """Call after the peer's modules are loaded, and before its threads start."""
    # A peer allocates many objects but creates few reference cycles, so collect less often.
    gc.freeze()
    gc.set_threshold(10_000)
    # With `SCHED_BATCH` a thread gets its usual share of the CPU, but does not preempt a worker whenever it
    # wakes up; see sched(7). A policy that the operator chose stays.
    try:
        if hasattr(os, "SCHED_BATCH") and os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    except OSError as error:
        from ringgossip._base.log import log

        log.info("the kernel refuses SCHED_BATCH (%s): the peer may preempt your workers", error)
