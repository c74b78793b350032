"""Run experiments, and print a table of their results beside the published or expected ones."""

import sys
from pathlib import Path
from time import monotonic

from ringgossip._base.text import seconds_text
from ringgossip.cli.output import emit, note
from ringgossip.simulation.sweep import engine
from ringgossip.simulation.truth import read_studies
from ringgossip.simulation.truth.running import Progress, run_truth
from ringgossip.simulation.truth.stories import read_own

_INTERRUPTED = 130
_PAUSE = 10.0  # seconds between progress lines when standard error is not a terminal
_REFRESH = 0.2


class ProgressPrinter:
    """Shows the studies' progress on standard error: a live line on a terminal, else periodic lines."""

    def __init__(self) -> None:
        self._began = monotonic()
        self._on_terminal = sys.stderr.isatty()
        self._printed_at = self._began if not self._on_terminal else 0.0
        self._written = 0

    def __call__(self, progress: Progress) -> None:
        """Handle a progress update."""
        now = monotonic()
        finished = progress.runs_done == progress.runs
        if not finished and now - self._printed_at < (_REFRESH if self._on_terminal else _PAUSE):
            return
        self._printed_at = now
        line = (
            f"{progress.study}: {progress.runs_done} of {progress.runs} runs; "
            f"in all {progress.all_done} of {progress.all_runs}, {seconds_text(now - self._began)}"
        )
        if self._on_terminal:
            print(f"\r{line:<{self._written}}", end="\n" if finished else "", file=sys.stderr, flush=True)
            self._written = 0 if finished else len(line)
        else:
            note(line)

    def end(self) -> None:
        """End the live progress line with a newline."""
        if self._written:
            print(file=sys.stderr)


def run(
    names: tuple[str, ...], *, quick: bool, jobs: int, engine_name: str, scheduler: str | None, as_json: bool
) -> int:
    """Run the named studies (all if there are no names), and compare with the expected results."""
    own = [name for name in names if Path(name).suffix in (".yaml", ".yml")]
    studies = [read_own(Path(name)) for name in own]
    if len(own) < len(names) or not names:
        studies += read_studies([name for name in names if name not in own])
    teller = ProgressPrinter()
    with engine(engine_name, jobs, scheduler) as executor:
        table = run_truth(studies, quick, executor, teller)
    teller.end()
    emit(
        table.as_json(),
        as_json,
        lambda: table.text("expected" if len(own) == len(names) > 0 else "published"),
    )
    if table.interrupted:
        note(f"stopped; {table.cases_done} of {table.cases} cases are finished and shown")
        return _INTERRUPTED
    return 0 if table.passed else 1
