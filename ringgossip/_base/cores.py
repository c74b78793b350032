"""The number of cores, by which threads and buffers are sized."""

import os


def usable_cores() -> int:
    """Return the cores that this process may run on; under Slurm or `taskset`, fewer than the machine's."""
    if hasattr(os, "sched_getaffinity"):  # not on macOS
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1
