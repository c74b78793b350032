"""The process that cleans up after a demo that was killed, and so could not do that itself.

It leads the process group of the demo's children. Its standard input is a pipe from the demo, which the
kernel closes however the demo ends. Its arguments are the folders to remove. Standard library only.
"""

import os
import shutil
import signal
import sys
import time


def main() -> None:
    """Wait until the demo has ended; then kill our process group, and remove the folders."""
    group = os.getpid()
    sys.stdin.buffer.read()
    if os.fork():
        os.wait()  # The group exists until our child kills it.
        return
    os.setsid()
    os.killpg(group, signal.SIGKILL)
    for folder in sys.argv[1:]:
        shutil.rmtree(folder, ignore_errors=True)
        time.sleep(1)  # A killed process may still complete a system call that creates a file.
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
