"""The log of a standalone peer, on standard error: text lines with timestamp and level, or JSON lines."""

import contextlib
import json
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from functools import partial
from typing import Any

import click

from ringgossip._base.text import printable_lines
from ringgossip.cli.log_writer import LogWriter
from ringgossip.cli.output import note

log_option: Callable[[Callable[..., Any]], Callable[..., Any]] = click.option(
    "--log",
    "log_format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    envvar="RINGGOSSIP_LOG",
    help="The log format (or RINGGOSSIP_LOG).",
)


def try_write(write: Callable[[Any], None], line: object) -> None:
    """Write a line of a peer's output, or lose it: a closed terminal or a full disk must not end the peer."""
    with contextlib.suppress(OSError, UnicodeError):
        write(line)


def discard_unwritable() -> None:
    """Discard output that cannot be written, since a failing flush at exit would change the exit code."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


class Journal:
    """The peer's log. Each line is written whole and flushed."""

    def __init__(self, log_format: str = "text") -> None:
        self.as_json = log_format == "json"
        self._writer: LogWriter | None = None

    @contextlib.contextmanager
    def never_blocking(self) -> Iterator[None]:
        """Within the block, lines wait in memory while their reader has stopped. Starts a thread."""
        self._writer = writer = LogWriter(self._report_lost)
        try:
            yield
        finally:
            self._writer = None
            writer.close()

    def write(self, write: Callable[[Any], None], line: object) -> None:
        """Write a finished line with this function."""
        if (writer := self._writer) is None:
            try_write(write, line)
        else:
            writer.submit(partial(try_write, write, line))

    def log(self, text: str, level: str = "info", /, **more: Any) -> None:
        """Write a log line; the fields in `more` appear only in the JSON format."""
        self.write(note, self._line(text, level, more))

    def _report_lost(self, count: int) -> None:
        try_write(note, self._line(f"lines lost while this log was not read: {count}", "warning", {}))

    def _line(self, text: str, level: str, more: Mapping[str, Any]) -> str:
        now = time.time()
        if self.as_json:
            stamp = datetime.fromtimestamp(now).astimezone().isoformat(timespec="milliseconds")
            about = {"time": stamp, "level": level, "message": text}
            return json.dumps({**about, **more, **about}, default=str)
        stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now))
        return f"{stamp} {level.upper():7} {text}"

    def hear_library(self) -> None:
        """Route warnings from the `logging` module, ours and those of libraries, to this log."""
        logging.basicConfig(level=logging.WARNING, handlers=[_Handler(self)])


class _Handler(logging.Handler):
    def __init__(self, journal: Journal) -> None:
        super().__init__()
        self._journal = journal

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = record.getMessage()
            if record.exc_info or record.exc_text:
                trace = record.exc_text or logging.Formatter().formatException(record.exc_info or (None,) * 3)
                text = f"{text}\n{printable_lines(trace)}"
            self._journal.log(text, record.levelname.lower(), logger=record.name)
        except Exception:
            self.handleError(record)
