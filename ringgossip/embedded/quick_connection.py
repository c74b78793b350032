"""A connection for programs with busy threads: it holds the GIL during short system calls.

Python releases the GIL around every socket call. With three busy threads it takes 15 ms to get the GIL
back, three times per request, although the peer answers in a fraction of a millisecond. So the first few
milliseconds of a request go through `ctypes.PyDLL`, which keeps the GIL. That is less than the switch
interval for which any Python thread may hold it. Slower requests then wait as usual.
"""

import ctypes
import errno
import os
from collections.abc import Mapping
from math import ceil
from socket import MSG_DONTWAIT
from time import monotonic
from typing import Any

from ringgossip.api.connection import Connection

_HOLD_GIL_SECONDS = 0.004  # Longest time that a request holds the GIL; below Python's 5 ms switch interval.
_READ = 64 * 1024
_POLLIN = 1
# This send flag suppresses SIGPIPE on Linux. On other systems we rely on Python ignoring that signal.
_MSG_NOSIGNAL = 0x4000 if os.uname().sysname == "Linux" else 0


class _PollFd(ctypes.Structure):
    _fields_ = (("fd", ctypes.c_int), ("events", ctypes.c_short), ("revents", ctypes.c_short))


_libc = ctypes.PyDLL(None, use_errno=True)
_libc.send.argtypes = [ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_int]
_libc.send.restype = ctypes.c_ssize_t
_libc.recv.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
_libc.recv.restype = ctypes.c_ssize_t
_libc.poll.argtypes = [ctypes.POINTER(_PollFd), ctypes.c_ulong, ctypes.c_int]


class QuickConnection(Connection):
    """A `Connection` that holds the GIL during the first milliseconds of each request."""

    _hold_gil_until = 0.0

    def send(self, message: Mapping[str, Any]) -> None:
        self._hold_gil_until = monotonic() + _HOLD_GIL_SECONDS
        super().send(message)

    def _write(self, line: bytes) -> None:
        sent = _libc.send(self.fileno(), line, len(line), MSG_DONTWAIT | _MSG_NOSIGNAL)
        if sent < len(line):
            super()._write(line[max(sent, 0) :])

    def _read(self) -> bytes:
        buffer = ctypes.create_string_buffer(_READ)
        size = _libc.recv(self.fileno(), buffer, _READ, MSG_DONTWAIT)
        if size >= 0:
            return buffer.raw[:size]
        code = ctypes.get_errno()
        raise BlockingIOError if code in (errno.EAGAIN, errno.EINTR) else OSError(code, os.strerror(code))

    def wait(self, timeout: float | None) -> None:
        # An answer may arrive in several parts; they share one time budget.
        left = self._hold_gil_until - monotonic()
        if left > 0:
            answer = _PollFd(self.fileno(), _POLLIN, 0)
            if _libc.poll(ctypes.byref(answer), 1, ceil(1000 * left)) > 0:
                return
        super().wait(timeout)
