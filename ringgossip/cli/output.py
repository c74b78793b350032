"""Print the result of a command: one JSON object for scripts, or text for people."""

import io
import json
import os
import shutil
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ringgossip._base.batch_text import reword_batches
from ringgossip._base.text import printable, printable_lines
from ringgossip.errors import OperationFailed

_MIN_WIDTH = 16  # a shortened column keeps at least this many characters


def encoding_error(error: UnicodeEncodeError) -> OperationFailed:
    """Return the error for a name that this process can neither open nor pass on."""
    letters = error.object[error.start : error.end]
    return OperationFailed(
        f"a name contains {letters!a}, which cannot be written in {error.encoding}: "
        "rename the file, or set PYTHONUTF8=1 if your locale is not UTF-8"
    )


def emit(
    data: Mapping[str, Any],
    as_json: bool,
    human: Callable[[], str],
    *,
    is_file: bool = False,
    keeps_keys: bool = False,
) -> None:
    """Print `data` as one JSON object, or the text that `human` returns.

    Unprintable characters in the text are escaped, unless `is_file` marks it as input for programs. The keys
    of a queue's batches are reworded, unless `keeps_keys` says that the user has asked for identifiers.
    """
    if as_json:
        print(json.dumps(data, indent=2, default=str))
    elif is_file:
        _print_exactly(human())
    elif keeps_keys:
        print(printable_lines(human()))
    else:
        print(printable_lines(reword_batches(human())))


def _print_exactly(text: str) -> None:
    """Raise `UnicodeEncodeError` instead of escaping: a script would take the result for a path."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "backslashreplace":
        text.encode(sys.stdout.encoding)
    print(text)


def print_paths(paths: Sequence[str]) -> None:
    """Print one path a line for a script, with the bytes that it has on disk, whatever the locale.

    Raises `OperationFailed`, and prints nothing, if a path has a line break. Another machine chose that name,
    and a script would delete the two unrelated paths that it reads.
    """
    for path in paths:
        if "\n" in path or "\r" in path:
            raise OperationFailed(
                f"{printable(path)} has a line break in its name, so it cannot be printed as one line: "
                "use --json, or move it away"
            )
    lines = "".join(f"{path}\n" for path in paths)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.flush()
        sys.stdout.buffer.write(os.fsencode(lines))
    else:
        sys.stdout.write(lines)


def say(text: str) -> None:
    """Print a line and flush it, so that it also reaches a pipe immediately."""
    print(printable_lines(reword_batches(text)), flush=True)


def print_json(data: Mapping[str, Any]) -> None:
    """Print an object as one line of JSON and flush it."""
    print(json.dumps(data), flush=True)


def note(text: str) -> None:
    """Print a message for the user to standard error."""
    print(printable_lines(reword_batches(text)), file=sys.stderr, flush=True)


def table(
    head: Sequence[str],
    rows: Sequence[Sequence[object]],
    right: Collection[str] = (),
    shorten: Mapping[str, Callable[[str, int], str]] | None = None,
    keeps_keys: bool = False,
) -> str:
    """Format `rows` as a table under `head`; the columns named in `right` are right-aligned.

    Unprintable characters are escaped, since names may come from other machines. `shorten` maps a column to a
    function (cell, width) that shortens its cells when the table is wider than the terminal. Output to files
    and pipes is not shortened. `keeps_keys` is as for `emit`.
    """
    cells = [list(head), *([_cell(value) for value in row] for row in rows)]
    if not keeps_keys:
        cells = [list(map(reword_batches, row)) for row in cells]
    widths = [max(len(row[column]) for row in cells) for column in range(len(head))]
    terminal = shutil.get_terminal_size((0, 0)).columns
    for name, shorter in (shorten or {}).items():
        column, excess = head.index(name), sum(widths) + 2 * len(widths) - 2 - terminal
        if terminal and excess > 0:
            room = max(widths[column] - excess, _MIN_WIDTH)
            for row in cells[1:]:
                row[column] = row[column] if len(row[column]) <= room else shorter(row[column], room)
            widths[column] = max(len(row[column]) for row in cells)
    return "\n".join(
        "  ".join(
            cell.rjust(width) if name in right else cell.ljust(width)
            for cell, width, name in zip(row, widths, head)
        ).rstrip()
        for row in cells
    )


def cut(text: str, room: int) -> str:
    """Shorten `text` to `room` characters by cutting out the middle, since names differ at their ends."""
    tail = (room - 3) * 2 // 3
    return f"{text[: room - 3 - tail]}...{text[-tail:]}"


def count_only(text: str, room: int) -> str:
    """Shorten the output of `nodes_text` to the count, without the names."""
    return text.partition(":")[0]


def _cell(value: object) -> str:
    return "-" if value is None or value == "" else printable(str(value))


# --- progress bar ---------------------------------------------------------------------------------

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

_LABELS = {"snapshot": "copying the live database", "hash": "reading", "copies": "copies"}


class Bar:
    """Progress bar on standard error. Use as a context manager; call (phase, done, total) from one thread."""

    def __init__(self) -> None:
        self._progress: Progress | None = None
        self._tasks: dict[str, TaskID] = {}

    def __call__(self, phase: str, done: int, total: int) -> None:
        if self._progress is None:
            return
        if phase not in self._tasks:
            self._tasks[phase] = self._progress.add_task(_LABELS.get(phase, phase), total=total, amount="")
        amount = f"{done} of {total}" if phase == "copies" else f"{done / 1e6:.0f} of {total / 1e6:.0f} MB"
        self._progress.update(self._tasks[phase], completed=done, total=total, amount=amount)

    def __enter__(self) -> Bar:
        if sys.stderr.isatty():
            from rich.console import Console
            from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

            self._progress = Progress(
                TextColumn("{task.description}"),
                BarColumn(),
                TextColumn("{task.fields[amount]}"),
                TimeElapsedColumn(),
                console=Console(stderr=True),
                transient=True,
            )
            self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._progress is not None:
            self._progress.stop()
