"""Print the result of a command: one JSON object for scripts, or text for people."""

import json
import shutil
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any

from ringgossip.text import printable, printable_lines

_LEAST = 16  # letters that a column keeps


def emit(data: Mapping[str, Any], as_json: bool, human: Callable[[], str], *, is_file: bool = False) -> None:
    """Print `data` as one JSON object, or the text that `human` makes.

    `is_file`: that text is for programs too, and not changed.
    """
    if as_json:
        print(json.dumps(data, indent=2, default=str))
    else:
        print(human() if is_file else printable_lines(human()))


def say(text: str) -> None:
    """Print a line of a stream at once, also when the reader is a pipe."""
    print(printable_lines(text), flush=True)


def say_json(data: Mapping[str, Any]) -> None:
    """Print one object of a stream at once, as one line of JSON."""
    print(json.dumps(data), flush=True)


def note(text: str) -> None:
    """Tell a person something beside the result; goes to standard error."""
    print(printable_lines(text), file=sys.stderr, flush=True)


def table(
    head: Sequence[str],
    rows: Sequence[Sequence[object]],
    right: Collection[str] = (),
    shorten: Mapping[str, Callable[[str, int], str]] | None = None,
) -> str:
    """Return `rows` under `head`, columns padded to their widest cell; those named in `right` to the left.

    Cells are one line each: what is not printable is escaped, since names may
    come from other machines. `shorten` says how a column gives way, cell and room
    given, where lines are longer than the terminal; in files and pipes none does.
    """
    cells = [list(head), *([_cell(value) for value in row] for row in rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(head))]
    terminal = shutil.get_terminal_size((0, 0)).columns
    for name, shorter in (shorten or {}).items():
        column, over = head.index(name), sum(widths) + 2 * len(widths) - 2 - terminal
        if terminal and over > 0:
            room = max(widths[column] - over, _LEAST)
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
    """Return a text without its middle: names differ at their ends."""
    tail = (room - 3) * 2 // 3
    return f"{text[: room - 3 - tail]}...{text[-tail:]}"


def count_only(text: str, room: int) -> str:
    """Return what `nodes_text` says without the names."""
    return text.partition(":")[0]


def _cell(value: object) -> str:
    return "-" if value is None or value == "" else printable(str(value))


# --- long work: a bar when a person looks at it ---------------------------------------------------

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

_WORDS = {"snapshot": "copying the live database", "hash": "reading", "copies": "copies"}


class Bar:
    """Shows (phase, done, total) on standard error; a context manager, and callable from one thread."""

    def __init__(self, shown: bool | None = None) -> None:
        self._shown = sys.stderr.isatty() if shown is None else shown
        self._progress: Progress | None = None
        self._tasks: dict[str, TaskID] = {}

    def __call__(self, phase: str, done: int, total: int) -> None:
        if self._progress is None:
            return
        if phase not in self._tasks:
            self._tasks[phase] = self._progress.add_task(_WORDS.get(phase, phase), total=total, amount="")
        amount = f"{done} of {total}" if phase == "copies" else f"{done / 1e6:.0f} of {total / 1e6:.0f} MB"
        self._progress.update(self._tasks[phase], completed=done, total=total, amount=amount)

    def __enter__(self) -> "Bar":
        if self._shown:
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

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._progress is not None:
            self._progress.stop()
