"""Undo the signal settings that a new process inherits from its parent; see signal(7).

Other ignored signals stay so, as SIGHUP does under `nohup`.
"""

import signal
import threading


def reset_sigchld() -> None:
    """Call only in a process of our own, before it starts children. It does nothing outside the main thread.

    A launcher ignores SIGCHLD to avoid zombies. The kernel then discards the exit codes of our children, and
    `waitpid` fails.
    """
    if threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def unblock_signals() -> None:
    """Call only in a peer's own process, before it starts threads.

    A worker blocks SIGTERM in the thread that starts its peer, which would never get it. Other commands keep
    their mask: a job blocks SIGTERM so that its `ringgossip publish` can finish.
    """
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
