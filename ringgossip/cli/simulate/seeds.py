"""Run a story for one seed or many, and print its progress and result."""

import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from time import monotonic
from typing import Any

from ringgossip._base.text import bytes_text, quoted, rate_text, seconds_text
from ringgossip.cli.output import emit, note, table
from ringgossip.errors import UsageError
from ringgossip.simulation.debugging import (
    Budget,
    Selection,
    explain,
    first_difference,
    line_text,
    load_trace,
    save_trace,
    shrink,
    story_text,
)
from ringgossip.simulation.faults import Fault
from ringgossip.simulation.faults.plans import plan_text
from ringgossip.simulation.kernel import TraceLine
from ringgossip.simulation.report import from_others, links, published, render
from ringgossip.simulation.report.timeline import RunReport, Seen, Timeline, uses
from ringgossip.simulation.stories.measures import percentile
from ringgossip.simulation.stories.running import Progress, Run, plan_of, run_story
from ringgossip.simulation.stories.story import MEASURES, Story, advice_on
from ringgossip.simulation.sweep import Batch, Outcome, engine, seconds_left, sweep

# --- the HTML report --------------------------------------------------------------------------


def write_report(path: Path, runs: Sequence[Run], story: Story, command: str, again: str = "") -> None:
    """Write the HTML report of `runs`. `again` plus `--seed N` is the command that replays one of them."""
    reports = [
        RunReport(
            run.as_dict(), run.timeline, command, story.about, run.history.flows,
            f"{again} --seed {run.seed}" if again else "",
        )
        for run in runs
        if run.timeline is not None
    ]  # fmt: skip
    path.write_text(render(reports), encoding="utf-8")
    note(f"report: {path}")


# --- one seed ---------------------------------------------------------------------------------

INTERRUPTED = 130
_MAX_EVENT_LENGTH = 200  # characters of an event shown by --explain


class RunProgress(Progress):
    """Shows one run's progress on standard error: a live line on a terminal, else a line every 30 s."""

    def __init__(self) -> None:
        self._terminal = sys.stderr.isatty()
        self._pause = 0.25 if self._terminal else 30.0
        self._began = monotonic()
        self._due = self._began + self._pause

    def __call__(self, phase: str, now: float, end: float) -> None:
        self.say(f"{phase}: {now:.1f} of {end:.0f} virtual seconds")

    def say(self, said: str) -> None:
        """Print a progress line, unless the previous one is too recent."""
        at = monotonic()
        if at < self._due:
            return
        self._due = at + self._pause
        said = f"{said}, after {seconds_text(at - self._began)}"
        print(f"\r{said} " if self._terminal else said, end="" if self._terminal else "\n",
              file=sys.stderr, flush=True)  # fmt: skip

    def finish(self) -> None:
        """Clear the line."""
        if self._terminal:
            print("\r" + " " * 70 + "\r", end="", file=sys.stderr, flush=True)


def run_one(
    seed: int,
    *,
    story: Story,
    again: str,
    as_json: bool,
    trace: Path | None,
    only: Sequence[str],
    report: Path | None,
) -> int:
    """Run one seed and print the result; `only` filters the events written to the trace."""
    lines = Selection(only, story.names) if trace is not None else None
    shown = RunProgress()
    result = run_story(story, seed, trace=lines, progress=shown, timeline=report is not None or not as_json)
    shown.finish()
    replay = f"{again} --seed {seed}"
    said = result.as_dict() | {"command": replay}
    # Print the result before writing files, so that a full disk cannot lose it.
    emit(said, as_json, lambda: run_text(result, story, replay))
    if trace is not None and lines is not None:
        save_trace(trace, lines, story.names)
    if report is not None:
        write_report(report, [result], story, replay)
    return 0 if result.passed else 1


def explain_promise(seed: int, name: str, *, story: Story, again: str, as_json: bool) -> int:
    """Print the outcome of one promise and the last events related to it."""
    shown = RunProgress()
    found = explain(story, seed, name, shown)
    shown.finish()
    promise = found.promise
    events = [
        {"time": when, "peer": story.names[owner] if owner < len(story.names) else None, "text": text}
        for when, owner, _, _, text in found.events
    ]
    said = {"story": story.name, "seed": seed} | promise.as_dict() | {"about": found.about, "events": events}

    def text() -> str:
        word = "broke" if promise.broken else "held" if promise.passed else "was not reached"
        lines = [f"{name} {word} in {story.name}, seed {seed}: {promise.detail or promise.sentence}", ""]
        if not events:
            return "\n".join(lines[:1])
        lines.append(f"The last events that concern {', '.join(found.about) or 'it'}:")
        for line in found.events:
            shown = line_text(line, 0, story.names)
            lines.append(f"  {shown[:_MAX_EVENT_LENGTH]}{'...' if len(shown) > _MAX_EVENT_LENGTH else ''}")
        return "\n".join([*lines, "", f"Whole messages:  {again} --seed {seed} --trace FILE"])

    emit(said, as_json, text)
    return 1 if promise.broken else 0


def shrink_seed(seed: int, *, story: Story, again: str, as_json: bool, path: Path) -> int:
    """Find the smallest fault plan with which a seed still breaks the same promise."""
    plan = plan_of(story, seed)
    shown = RunProgress()
    first = run_story(story, seed, plan=plan, progress=shown)
    shown.finish()
    if first.passed:
        raise UsageError(f"seed {seed} keeps every promise: there is nothing to shrink")
    note(f"seed {seed} breaks {first.failure} with {len(plan)} faults; trying with fewer")
    budget = Budget()
    failing = {repr(plan): first}

    def fails(faults: Sequence[Fault]) -> bool:
        run = run_story(story, seed, plan=faults)
        # Count a run only if it fails like the first: an exception from another place is another bug.
        same = (run.failure, run.crash_at) == (first.failure, first.crash_at)
        if same:
            failing[repr(list(faults))] = run
        shown.say(f"{budget.used} tries: {min(len(one.plan) for one in failing.values())} faults are enough")
        return same

    least = shrink(plan, fails, budget)
    shown.finish()
    last = failing[repr(least)]
    saved = story_text(path, least, story, seed, last.failure)
    said: dict[str, Any] = {
        "story": story.name,
        "seed": seed,
        "failure": last.failure,
        "faults_before": len(plan),
        "faults": len(least),
        "tries": budget.used,
        "yaml": saved,
        "hash": last.hash,
        "interrupted": budget.interrupted,
    }
    detail = next((each.detail for each in last.promises if each.name == last.failure), last.crash or "")
    emit(said, as_json, lambda: f"{saved}\n# {len(plan)} faults became {len(least)}. {detail}")
    if not as_json:
        note(f"{plan_text(least)}\nsave the above as a story, and run it with --seed {seed}")
    if budget.interrupted:
        note("stopped before the search finished: fewer or simpler faults may be enough")
        return INTERRUPTED
    return 1


def _trace_of(which: str, story: Story) -> list[TraceLine]:
    if which.isdecimal():
        lines: list[TraceLine] = []
        run_story(story, int(which), trace=lines)
        return lines
    if not Path(which).is_file():
        raise UsageError(f"{which!r} is neither a seed nor the file of a trace")
    return load_trace(Path(which))


def compare_seeds(one: str, other: str, *, story: Story, again: str, as_json: bool) -> int:
    """Print the first event in which two runs differ; return exit code 1 if there is one."""
    found = first_difference(_trace_of(one, story), _trace_of(other, story), story.names)
    said: dict[str, Any] = {"story": story.name, "one": one, "other": other, "same": found is None}
    if found is not None:
        said |= {"event": found.number, "before": found.before, "events": [found.one, found.other]}

    def text() -> str:
        if found is None:
            return f"{one} and {other} are the same run, event for event."
        before = "\n".join(f"    both   {line}" for line in found.before)
        return (
            f"They differ first in event {found.number}:\n{before}\n"
            f"    {one:6} {found.one or '(was over)'}\n    {other:6} {found.other or '(was over)'}"
        )

    emit(said, as_json, text)
    return 0 if found is None else 1


# --- text output of one run -----------------------------------------------------------------------

_MAX_NAMED = 10


def run_text(run: Run, story: Story, replay: str) -> str:
    virtual = run.measures["virtual_seconds"]
    lines = [f"{run.story}, seed {run.seed}: {run.peers} peers, {virtual:.0f} virtual seconds"]
    if story.about:
        lines.append(story.about)
    rows: list[tuple[object, ...]] = []
    for promise in run.promises:
        word = "BROKEN" if promise.broken else "held" if promise.passed else "never"
        word = "not checked" if promise.passed is None else word
        seconds = "" if promise.seconds is None else f"{promise.seconds:.2f} s"
        rows.append((word, promise.name, promise.kind, seconds, promise.detail or promise.sentence))
    lines += ["", table(("", "promise", "kind", "after", "about"), rows, right={"after"}), ""]
    rows = [(name, _figure(name, value), MEASURES.get(name, "")) for name, value in run.measures.items()]
    lines.append(table(("measure", "", "meaning"), rows, right={""}))
    if run.timeline is not None:
        lines += _timeline_lines(run.timeline, run)
    if run.crash is not None:
        lines += ["", f"A machine crashed: {run.crash}"]
    lines += [*_outcome_lines(run), "", f"Replay:  {replay}"]
    if not run.passed:
        lines.append(f"Shrink:  {replay} --shrink")
    if not run.passed and run.crash is None:
        lines.append(f"Explain: {replay} --explain {run.failure}")
    left, but = run.outcome, ""
    if left is not None and (left.lost or left.short):
        but = f", but artifacts are lost: {len(left.lost)}, or have too few copies: {len(left.short)}"
    verdict = f"Every promise held{but}." if run.passed else "This failed: see BROKEN above."
    lines += ["", f"hash {run.hash}", verdict]
    return "\n".join(lines)


def _figure(name: str, value: float) -> str:
    return bytes_text(value) if name.endswith("_bytes") else f"{value:g}"


def _timeline_lines(timeline: Timeline, run: Run) -> list[str]:
    """Return the HTML report's timeline as tables: versions, faults, suspicions and traffic."""
    faults = [(each.text, _at(each.begin), _at(each.end)) for each in timeline.faults]
    tables: list[tuple[Sequence[str], Sequence[Sequence[object]]]] = [
        (("version", "size", "published", "copies", "half after", "last after"), list(published(timeline))),
        (("fault", "from", "until"), faults),
        (("member", "state changes seen", "first", "last", "false"), _suspicion_rows(timeline)),
        (("peer", "sent", "peak rate", "bandwidth", "share of chunks"), _upload_rows(timeline)),
        (("the busiest links", "chunks", "capacity", "utilisation"),
         list(links(timeline, run.history.flows))),
    ]  # fmt: skip
    lines = []
    for head, rows in tables:
        if rows:
            lines += ["", table(head, rows[:_MAX_NAMED], right=set(head[2:]))]
        if len(rows) > _MAX_NAMED:
            lines.append(f"and {len(rows) - _MAX_NAMED} more; --report FILE draws them")
    if share := from_others(timeline):
        lines.append(f"{share:.0%} of the chunk bytes came from peers that had published nothing.")
    return lines


def _at(seconds: float) -> str:
    return f"{seconds:.1f} s"


def _suspicion_rows(timeline: Timeline) -> list[tuple[object, ...]]:
    """Return for each member how often it was suspected, lost and so on, and how often that was false."""
    found: dict[str, list[Seen]] = {}
    for each in timeline.seen:
        if each.what != "joined":
            found.setdefault(each.about, []).append(each)
    rows: list[tuple[object, ...]] = []
    for name, said in found.items():
        words = Counter(each.what for each in said)
        what = ", ".join(f"{word} {count}" for word, count in words.items())
        rows.append((name, what, _at(said[0].at), _at(said[-1].at), sum(each.false for each in said)))
    return rows


def _upload_rows(timeline: Timeline) -> list[tuple[object, ...]]:
    """Return a row per peer with its upload traffic and share of all chunks, busiest first."""
    chunks = timeline.sent[-1] if timeline.sent else ()
    total = sum(chunks)
    found = sorted(zip(uses(timeline), chunks), key=lambda each: -each[0].total) if total else []
    return [
        (use.peer, bytes_text(use.total), rate_text(use.highest),
         "no limit" if use.limit is None else rate_text(use.limit), f"{given / total:.0%}")
        for use, given in found
    ]  # fmt: skip


def _outcome_lines(run: Run) -> list[str]:
    """Return the final state (lost nodes and artifacts), and advice for each broken promise."""
    lines = []
    left = run.outcome
    if left is not None:
        lines = ["", "At the end:"]
        if left.gone:
            lines.append(f"  gone      {len(left.gone)} of {run.peers} nodes: {', '.join(left.gone)}")
        for what, found in (("lost", left.lost), ("too few", left.short)):
            lines += [f"  {what:9} {name}: {text}" for name, text in list(found.items())[:_MAX_NAMED]]
            if len(found) > _MAX_NAMED:
                lines.append(f"  {what:9} and {len(found) - _MAX_NAMED} more")
        if left.full:
            lines.append(f"  full      too little space on {', '.join(left.full)} for all artifacts")
        if left.lost:
            lines.append("            publish with --copies K: it waits for copies; notices let a node drain")
        lines.append(f"  whole     {left.whole} artifacts have all their copies")
        if left.slowest:
            lines.append(f"  slowest   {left.slowest}")
    for promise in run.promises:
        if promise.broken:
            lines.append(f"  {promise.name:9} {advice_on(promise.name, promise.kind)}")
    return lines


# --- many seeds -------------------------------------------------------------------------------
# For each failing seed, print a line and the command that replays it; then print a summary.

_MAX_SHOWN = 20
_PAUSE = 30.0  # seconds between progress lines when standard error is not a terminal
_REFRESH = 0.25


class ProgressPrinter(Progress):
    """Shows a sweep's progress on standard error: a live line on a terminal, else periodic lines."""

    def __init__(self, runs: int, again: str, what: str = "seeds") -> None:
        """`again` is the command that replays a failing seed; if empty, failures are only counted."""
        self._batches: Sequence[Batch] = ()
        self._runs, self._again, self._what = runs, again, what
        self._terminal = sys.stderr.isatty()
        self._began = monotonic()
        self._due = self._began + (_REFRESH if self._terminal else _PAUSE)
        self._written = 0

    def heard(self, batch: Batch, outcome: Outcome) -> None:
        """Handle a finished run."""
        if not outcome.passed and self._again:
            # Report it now, so that debugging can start while the remaining seeds run.
            self.finish()
            note(f"seed {outcome.seed} breaks {outcome.failure}: {outcome.detail}")
            note(f"    {self._again} --seed {outcome.seed}")
        self._print_progress()

    def waiting(self, *batches: Batch) -> None:
        """Update the progress line while the sweep waits for runs."""
        self._batches = batches
        self._print_progress()

    def __call__(self, phase: str, now: float, end: float) -> None:
        """Handle a progress report from a single run."""
        self._print_progress(f"; the next: {phase}, {now:.1f} of {end:.0f} virtual seconds")

    def _print_progress(self, more: str = "") -> None:
        at = monotonic()
        if at < self._due:
            return
        self._due = at + (_REFRESH if self._terminal else _PAUSE)
        done = sum(len(batch.outcomes) for batch in self._batches)
        failed = sum(len(batch.failed) for batch in self._batches)
        elapsed = at - self._began
        left = seconds_left(self._batches, elapsed)
        line = f"{done} of {self._runs} {self._what}, {failed} failed, after {seconds_text(elapsed)}"
        line += f", about {seconds_text(left)} left" if left else ""
        line += more
        if self._terminal:
            print(f"\r{line:<{self._written}}", end="", file=sys.stderr, flush=True)
            self._written = len(line)
        else:
            note(line)

    def finish(self) -> None:
        """Clear the live progress line."""
        if self._written:
            print("\r" + " " * self._written + "\r", end="", file=sys.stderr, flush=True)
        self._written = 0


def run_many(
    seeds: range,
    *,
    story: Story,
    again: str,
    as_json: bool,
    jobs: int,
    engine_name: str,
    scheduler: str | None,
    report: Path | None,
) -> int:
    """Run a range of seeds."""
    began = monotonic()
    teller = ProgressPrinter(len(seeds), again)
    with engine(engine_name, jobs, scheduler) as executor:
        batch = sweep(
            story, seeds, executor,
            jobs=jobs, keep=report is not None, heard=teller.heard, waiting=teller.waiting, progress=teller,
        )  # fmt: skip
    teller.finish()
    seconds = monotonic() - began
    resume = f"{again} --seeds {batch.resume_at}..{seeds.stop - 1} --jobs {jobs}"
    if engine_name != "processes":
        resume += f" --engine {engine_name}" + (f" --scheduler {quoted(scheduler)}" if scheduler else "")
    said: dict[str, Any] = batch.as_dict() | {"seconds": round(seconds, 2)}
    said["measures"] = _measures(batch)
    said["replay"] = [f"{again} --seed {each.seed}" for each in batch.failed]
    if batch.resume_at is not None:
        said["resume"] = resume
    # Print the results before writing files, so that a full disk cannot lose them.
    emit(said, as_json, lambda: _text(batch, story, again, seconds))
    if batch.broken:
        note(f"a worker was killed (too little memory for {jobs} at a time?): {batch.broken}")
    if batch.interrupted or batch.broken:
        note(f"stopped; {len(batch.outcomes)} seeds are finished. Resume with:  {resume}")
    if report is not None and batch.outcomes:
        runs = [each.run for _, each in sorted(batch.outcomes.items()) if each.run is not None]
        write_report(report, runs, story, f"{again} --seeds {seeds.start}..{seeds.stop - 1}", again)
    if batch.interrupted:
        return INTERRUPTED
    return 0 if batch.passed else 1


def _measures(batch: Batch) -> dict[str, list[float]]:
    """Return the 10th, 50th and 90th percentile of each measure over the seeds."""
    found = {}
    names = dict.fromkeys(name for each in batch.outcomes.values() for name in each.measures)
    for name in names:
        values = sorted(each.measures[name] for each in batch.outcomes.values() if name in each.measures)
        found[name] = [percentile(values, share) for share in (0.1, 0.5, 0.9)]
    return found


def _text(batch: Batch, story: Story, again: str, seconds: float) -> str:
    done = len(batch.outcomes)
    head = f"{story.name}: {done} of {len(batch.asked)} seeds in {seconds:.1f} s"
    lines = [f"{head}, {batch.twice} of them twice"]
    for each in batch.failed[:_MAX_SHOWN]:
        lines.append(f"  BROKEN  {each.failure} by seed {each.seed}: {each.detail}")
        lines.append(f"          {again} --seed {each.seed}")
    if len(batch.failed) > _MAX_SHOWN:
        lines.append(f"  and {len(batch.failed) - _MAX_SHOWN} more")
    for seed in batch.differing:
        lines.append(f"  DIFFERS seed {seed} gave two hashes: {again} --diff {seed} {seed}")
    for name in batch.never:
        lines.append(f"  NEVER   no seed reached {name}: the story does not test what it means to")
    lines += ["", f"  {'measure':28} {'10 %':>12} {'median':>12} {'90 %':>12}"]
    for name, values in _measures(batch).items():
        lines.append(f"  {name:28} " + " ".join(f"{value:12.6g}" for value in values))
    if batch.failed or batch.differing or batch.never:
        verdict = "This failed: see above."
    else:
        verdict = "Every promise held in every seed" + ("." if batch.passed else " that is finished.")
    lines += ["", verdict]
    return "\n".join(lines)
