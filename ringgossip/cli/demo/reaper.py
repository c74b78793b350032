"""The process that cleans up after a demo that was killed, and so could not do that itself.

It leads the process group of the demo's children. Its standard input is a pipe from the demo, which the
kernel closes however the demo ends. Its arguments are the folders to remove. Standard library only.
"""

import os
import shutil
import signal
import sys
import time
from contextlib import suppress


def main() -> None:
    """Wait until the demo has ended; then kill our process group, and remove the folders."""
    group = os.getpid()
    sys.stdin.buffer.read()
    _leave_our_group()
    with suppress(ProcessLookupError):  # No other process was left in it.
        os.killpg(group, signal.SIGKILL)
    for folder in sys.argv[1:]:
        shutil.rmtree(folder, ignore_errors=True)
        time.sleep(1)  # A killed process may still complete a system call that creates a file.
        shutil.rmtree(folder, ignore_errors=True)


def _leave_our_group() -> None:
    """Move to a new process group. Our own id is taken by the old one, so a short-lived child lends its id.

    The child does not clean up instead of us: a caller who waits for the demo's processes would miss it.
    """
    child = os.fork()
    if not child:
        time.sleep(60)
        os._exit(0)
    os.setpgid(child, child)
    os.setpgid(0, child)
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)


if __name__ == "__main__":
    main()
