"""Search for faults with random stories on real peers, in virtual time.

    python -m tests.search gate
    python -m tests.search 1..1000 --jobs 2
    python -m tests.search 1..300 --queues --jobs 2
    python -m tests.search 17 --shrink > story.yaml
    python -m tests.search story.yaml --verbose

A seed gives the story, and all that the peers draw at random. Sockets and the store's threads are real, so
events may still shift between two runs.
"""

import argparse
import faulthandler
import gc
import logging
import math
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import yaml

from ringgossip._base.log import log
from ringgossip.simulation.debugging import Budget
from ringgossip.simulation.explore.drawing import Data
from ringgossip.simulation.explore.search import simplest, story_text
from tests.helpers.known_failures import header_of
from tests.helpers.virtual.databases import READERS
from tests.helpers.virtual.history import Finding
from tests.helpers.virtual.programs import ACCIDENTS, ROTATIONS
from tests.search.drawing import draw
from tests.search.fixed import FIXED, RUNS
from tests.search.playing import Play
from tests.search.queue_steps import QueueSteps
from tests.search.queues import QUEUE_SITUATIONS, draw_queue
from tests.search.seeding import fix_order_of_sets

_HANG = 600  # real seconds for one story. A job that waits for another job blocks the whole process.
LONG_RUN = 290  # stories, which must reach each of these situations
SITUATIONS = (
    "fetched from the history",
    *(f"saved {how}" for how in ("slowly", "by rename", *ACCIDENTS)),
    *(f"connected {how}" for how in READERS),
    *(f"read {what}" for what in (".db", ".jsonl", ".log", ".pth", ".sha256", "latest", "a folder")),
    *(f"{command} vouched" for command in ("drain", "stop", "offload", "pin", "clear", "extraction")),
    "committed",
    "read .bin",
    "read latest_tag",
    "lost trainer's checkpoint ended",
    "checkpoint rotated",
    "model finished early",
    "file added to an old checkpoint",
    "file added to a delivery",
    "rotation outran the link",
    "run resumed from a delivery",
    "run restarted",
    "all was delivered",
    "run copied",
    "name reused after offload",
    "delivery taken",
    "rolled back",
    "drain failed",
    "stop vouched for a last copy of another's",
    "gone node retired",
    "several left at once",
    "peer killed",
    "disk work dropped",
    "player joined late",
    "token renewed",
    "data folder lost",
    "disk ran short",
    "on a network volume",
    "writer stayed connected",
    "writer died in a transaction",
    "games deleted",
    *(f"games rotated by {how}" for how in ROTATIONS),
    "replica lost deleted games",
    "machine replaced",
    "disk restored",
    "games collected",
    "bucket unmounted",
    "only the bucket has it",
    "status named what is missing",
)


def play(story: Data, seed: int) -> tuple[list[Finding], set[str]]:
    """Return the findings of a story, and the situations that it reached."""
    run = Play(story, seed)
    faulthandler.dump_traceback_later(_HANG, exit=True, file=sys.__stderr__)
    try:
        findings = run.run()
    finally:
        faulthandler.cancel_dump_traceback_later()
    if findings and log.isEnabledFor(logging.INFO):
        print("\n".join(f"{seed}: {line}" for line in run.lines), file=sys.stderr)
    return findings, set(+run.history.reached)


def shrunk(story: Data, seed: int, findings: list[Finding]) -> tuple[Data, list[Finding]]:
    """Return the simplest story found that has the first of these faults, and its findings."""
    budget = Budget(seconds=120)

    def fails(candidate: Data) -> bool:
        nonlocal findings
        same = (
            []
            if budget.spent()
            else [
                one for one in play(candidate, seed)[0] if one.fault == findings[0].fault and not one.is_guess
            ]
        )
        findings = same or findings
        return bool(same)

    return simplest(story, fails), findings


def _try(options: argparse.Namespace, end: float, source: int | Path) -> set[str]:
    """Play a seed or a file unless the time is over, and print the story if it fails."""
    if time.time() > end:
        return set()
    if isinstance(source, int):
        story, seed = (draw_queue if options.queues else draw)(source), source
    else:
        story, seed = yaml.safe_load(source.read_text()), int(header_of(source).get("seed", 0))
    findings, reached = play(story := {"faults": []} | story, seed)
    for guess in (finding for finding in findings if finding.is_guess):
        print(f"# {source}: wrong grouping: {guess.fault}: {guess.name} on {guess.machine}", flush=True)
        reached.add("misgrouped")
    findings = [finding for finding in findings if not finding.is_guess]
    if findings:
        if options.shrink:
            story, findings = shrunk(story, seed, findings)
        lines = [f"{source}: {one.fault}: {one.name} on {one.machine} {one.detail}" for one in findings]
        lines.append(f"seed: {seed}")
        print("# " + "\n".join(lines).replace("\n", "\n# "), story_text(story), sep="\n", flush=True)
    return reached | {"played", *["failed"] * bool(findings)}


def discount_races(
    results: dict[int | Path, set[str]], limit: float, attempt: Callable[[int | Path], set[str]]
) -> None:
    """While too many stories have a wrong grouping, replay them, and unmark those that then have none."""
    misgrouped = [source for source in results if "misgrouped" in results[source]]
    for source in misgrouped * (RUNS - 1):
        if len(misgrouped) > limit and source in misgrouped:
            again = attempt(source)
            results[source] |= again
            if "played" in again and "misgrouped" not in again:
                print(f"# {source}: its wrong grouping did not repeat")
                results[source].remove("misgrouped")
                misgrouped.remove(source)


def _story_file(path: Path) -> Path:
    story = yaml.safe_load(path.read_text())
    if not (isinstance(story, dict) and {"peers", "workload"} <= story.keys()):
        raise argparse.ArgumentTypeError(f"{path} holds no story: only a run that fails prints one")
    words = (word for step in story["workload"] for word in step)
    if unknown := [word for word in words if not hasattr(QueueSteps, word)]:
        raise argparse.ArgumentTypeError(f"{path}: {unknown[0]} is not a step in tests/search/steps.py")
    return path


def _sources(text: str) -> list[int | Path]:
    if text in FIXED:
        return [*FIXED[text].passing()]
    if Path(text).is_file():
        return [_story_file(Path(text))]
    first, _, last = text.partition("..")
    if not (first.isdecimal() and (last or first).isdecimal() and int(first) <= int(last or first)):
        raise argparse.ArgumentTypeError(f"{text} is not a seed, a range such as 1..100, or a file")
    return list(range(int(first), int(last or first) + 1))


def summarize(
    counts: Counter[str], max_misgrouped: float = math.inf, situations: tuple[str, ...] = SITUATIONS
) -> int:
    """Print in how many stories each situation arose; return the exit code."""
    for name in situations:
        print(f"# {counts[name]:5} {name}")
    unreached = [name for name in situations if not counts[name] and counts["played"] >= LONG_RUN]
    has_risen = counts["misgrouped"] > max_misgrouped
    print(
        f"# {counts['played']} stories, {counts['failed']} failed",
        f"{counts['misgrouped']} with a wrong grouping"
        + f", but only {max_misgrouped} may have one" * has_risen,
        *(f"never: {one}" for one in unreached),
        sep="; ",
    )
    return 1 if counts["failed"] or unreached or has_risen else 0


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.search", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "stories", nargs="+", type=_sources, help="SEED, FIRST..LAST, a story's file, `gate` or `release`"
    )
    parser.add_argument("--queues", action="store_true", help="draw only stories of a queue")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--seconds", type=float, default=math.inf, help="begin no story after this time")
    parser.add_argument(
        "--shrink", action="store_true", help="simplify each failing story, for two minutes at most"
    )
    parser.add_argument("--verbose", action="store_true", help="print the events of each failing run")
    options = parser.parse_args(arguments)
    if options.verbose:
        log.setLevel(logging.INFO)
    attempt = partial(_try, options, time.time() + options.seconds)
    sources = [source for each in options.stories for source in each]
    if options.jobs <= 1:
        results = list(map(attempt, sources))
    else:
        with ProcessPoolExecutor(options.jobs, get_context("fork")) as pool:
            results = list(pool.map(attempt, sources))
    if skipped := results.count(set()):
        print(f"# skipped {skipped} of {len(sources)} stories: --seconds ran out")
    limits = (fixed.max_misgrouped for fixed in FIXED.values() if fixed.passing() == sources)
    limit = next(limits, math.inf)
    discount_races(dict(zip(sources, results, strict=True)), limit, attempt)
    counts = Counter(name for reached in results for name in reached)
    return summarize(counts, limit, QUEUE_SITUATIONS if options.queues else SITUATIONS)


if __name__ == "__main__":
    fix_order_of_sets()
    gc.freeze()
    gc.set_threshold(10_000)
    sys.exit(main(sys.argv[1:]))
