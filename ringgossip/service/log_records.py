"""Buffers the log records of an embedded peer, for the program that is attached to it."""

import logging
from collections import deque
from typing import Any

import trio

MAX_WAITING = 1000
_MAX_TEXT = 16 * 1024

_formatter = logging.Formatter()


class LogRecords(logging.Handler):
    """A log handler that buffers records from any thread for a single reader in the trio thread."""

    def __init__(self) -> None:
        super().__init__()
        self._waiting: deque[dict[str, Any]] = deque(maxlen=MAX_WAITING)
        self._ready: trio.Event | None = None
        self._token: trio.lowlevel.TrioToken | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """Buffer a record, and wake the reader."""
        try:
            self._waiting.append(record_to_json(record))
            if self._token is not None:
                self._token.run_sync_soon(self._wake, idempotent=True)
        except trio.RunFinishedError:
            pass
        except Exception:
            self.handleError(record)

    def _wake(self) -> None:
        if self._ready is not None:
            self._ready.set()

    async def wait(self) -> None:
        """Wait until a record is available."""
        self._token = trio.lowlevel.current_trio_token()
        while not self._waiting:
            self._ready = trio.Event()
            if not self._waiting:
                await self._ready.wait()

    def take(self) -> list[dict[str, Any]]:
        """Remove and return the oldest records, about as many as fit into one socket write."""
        taken, size = [], 0
        while self._waiting and size < _MAX_TEXT:
            taken.append(self._waiting.popleft())
            size += len(taken[-1]["text"]) + len(taken[-1]["traceback"])
        return taken


def record_to_json(record: logging.LogRecord) -> dict[str, Any]:
    """Convert a log record to a JSON-compatible dict."""
    traceback = record.exc_text or (_formatter.formatException(record.exc_info) if record.exc_info else "")
    return {
        "logger": record.name,
        "level": record.levelno,
        "text": record.getMessage()[:_MAX_TEXT],
        "traceback": traceback[-_MAX_TEXT:],
        "created": record.created,
        "file": record.pathname,
        "line": record.lineno,
        "function": record.funcName,
    }
