"""Undo the signal settings that a new process inherits from its parent; see signal(7)."""

import signal


def reset_inherited_signals() -> None:
    """Call only in a process of our own, before it starts threads or children.

    A launcher ignores SIGCHLD to avoid zombies. The kernel then discards the exit codes of our children, and
    `waitpid` fails. A worker blocks SIGTERM in the thread that starts its peer, which would never get it.
    Other ignored signals stay so, as SIGHUP does under `nohup`.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
