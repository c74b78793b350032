#!/usr/bin/env python3
"""Run the benchmarks of the manual's page Measurements, and write their output into that page.

The page lists the benchmarks itself. Each has a block, which this program fills:

    <!-- output of: benchmarks/cost_idle_peer.py -->
    ...
    <!-- end of output -->

A block names the last commit that changed the product or the benchmarks, and the processor. A block that
already names the present ones is skipped, so an interrupted run resumes where it stopped. A benchmark that
fails, or lacks a program that it compares with, leaves its block as it is; the exit code is then 1.

    python benchmarks/run.py                 all that are out of date: about 90 minutes, on an idle machine
    python benchmarks/run.py transfer_wan    these, also if they are up to date
"""

import argparse
import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from _report import SKIPPED

REPOSITORY = Path(__file__).resolve().parents[1]
PAGE = REPOSITORY / "ringgossip/docs/internals/measurements.md"
# The paths that decide the figures. A commit of the figures themselves must not outdate them.
MEASURED_PATHS = ("ringgossip", "benchmarks", "pyproject.toml", ":!*.md", ":!*.png")
BLOCK = re.compile(
    r"^<!-- output of: benchmarks/(?P<name>\w+)\.py -->\n(?P<output>.*?)^<!-- end of output -->$",
    re.MULTILINE | re.DOTALL,
)


class NotMeasured(Exception):
    """A benchmark has no complete result; the message says why."""


def git(*arguments: str) -> str:
    result = subprocess.run(["git", *arguments], cwd=REPOSITORY, capture_output=True, text=True, check=False)
    if result.returncode:
        raise SystemExit(f"cannot name the measured commit: {result.stderr.strip()}")
    return result.stdout.strip()


def measured_commit() -> str:
    """Return the last commit that changed the measured code; exit if that code has uncommitted changes."""
    if changed := git("status", "--porcelain", "--", *MEASURED_PATHS):
        raise SystemExit(f"figures must name their commit, but {changed.split()[1]} has changed: commit it")
    return git("log", "-1", "--format=%H", "--", *MEASURED_PATHS)[:8]


def processor() -> str:
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return f"{len(os.sched_getaffinity(0))} cores of {model[1] if model else os.uname().machine}"


def measure(name: str) -> str:
    """Run one benchmark on the code of this clone, whichever ringgossip is installed; return its output."""
    path = os.pathsep.join(filter(None, [str(REPOSITORY), os.environ.get("PYTHONPATH")]))
    result = subprocess.run(
        [sys.executable, REPOSITORY / "benchmarks" / f"{name}.py"],
        env=os.environ | {"PYTHONPATH": path},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    print(result.stdout, end="", flush=True)
    if result.returncode:
        raise NotMeasured(f"it failed with exit code {result.returncode}")
    for line in result.stdout.splitlines():
        if line.startswith(SKIPPED):
            raise NotMeasured(line)
    return result.stdout.strip()


def blocks() -> dict[str, re.Match[str]]:
    return {block["name"]: block for block in BLOCK.finditer(PAGE.read_text(encoding="utf-8"))}


def write_block(name: str, output: str) -> None:
    """Replace the output in one block. The page is read again, since its text may have been edited."""
    block = blocks()[name]
    start, end = block.span("output")
    unfinished = PAGE.with_suffix(".tmp.md")
    unfinished.write_text(f"{block.string[:start]}{output}\n{block.string[end:]}", encoding="utf-8")
    unfinished.replace(PAGE)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(blocks()))
    chosen = [Path(name).stem for name in parser.parse_args(arguments).names]
    if unknown := [name for name in chosen if name not in blocks()]:
        parser.error(f"the page has no benchmark {unknown[0]}; choose from {', '.join(blocks())}")
    origin = f"at commit {measured_commit()}, on {processor()}"
    due = chosen or [name for name, block in blocks().items() if f" {origin}." not in block["output"]]
    failures = []
    for number, name in enumerate(due, 1):
        print(f"\n=== {number} of {len(due)}: {name}, from {time.strftime('%H:%M')}", flush=True)
        try:
            write_block(name, f"{measure(name)}\n\nMeasured by `benchmarks/{name}.py` {origin}.")
        except NotMeasured as reason:
            failures.append(f"{name} keeps its previous figures: {reason}")
    print("", *failures or [f"Measured {len(due)} of {len(blocks())} benchmarks; see {PAGE}"], sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit("interrupted: the finished figures are written, and the same command measures the others")
