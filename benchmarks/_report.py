"""What a benchmark prints. Its standard output is Markdown, which `run.py` copies into the manual."""

import sys
from collections.abc import Sequence

SKIPPED = "skipped:"


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table whose columns also line up in a terminal."""
    widths = [max(len(row[column]) for row in (head, *rows)) for column in range(len(head))]
    lines = []
    for row in (head, ["-" * width for width in widths], *rows):
        cells = [row[0].ljust(widths[0]), *(cell.rjust(width) for cell, width in zip(row[1:], widths[1:]))]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def progress(text: str) -> None:
    """Show an intermediate result, which is no part of the figures."""
    print(f"  {text}", file=sys.stderr, flush=True)


def skipped(reason: str) -> None:
    """Report that this machine cannot measure some part. `run.py` then keeps the previous figures."""
    print(SKIPPED, reason, flush=True)
