"""Follow the manual as an ordinary user, with a new cluster for each page.

    python tests/walk_guides.py [--write] [PAGE ...]

Run it as root. It exits with 1 if a block fails, or does not print what its sample shows. Its report counts
the blocks, and says why it skipped each of the others. `example-programs` needs the extra `recipes`.

A page takes about a minute, so pytest runs only the blocks marked `on` (see `test_readme.py`). This runs
those too, after the README's two commands, and reads further marks:

    <!-- walk: A -->                        which machine runs it
    <!-- walk: A, in the background -->     the machine's peer; it replaces the one that runs there
    <!-- first: stop B, sleep 5 -->         what the text asks the reader to do before; also `kill B`
    <!-- sample: PATTERN -->                the matching lines of the last output; `--write` records them

Each machine has its own network namespace, host name, /home and /srv. The virtual environment and its Python
must be readable by all users, and outside of /home.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # Last, so that an installed release comes first.

from tests.helpers.manual import PATHS, PLAYER, REPOSITORY, TEXTS, Block, blocks_of
from tests.helpers.netns import Lan, missing, run
from tests.helpers.waiting import until
from tests.manual_machines import PAGES, make_games

MACHINES = ("A", "B", "C", "gpu-1", "gpu-2", "spot", "trainer", "laptop")
OWN_CLUSTER = (
    "README.md",
    "start-a-cluster.md",
    "run-reinforcement-learning.md",
    "replace-rsync.md",
    "train-on-several-machines.md",
)
RETRIES = 12  # of a check that follows a `sleep`, five seconds apart
# Random names, the count of a drain, and any word with a digit.
VARYING = re.compile(r"(?<=-)[a-z2-7]{12}\b|(?<=token-)\w+|(?<=cluster-)\w+|\d+ artifacts? w\w+|\w*\d[\w.]*")
USER = 4242
ENTER = f"""
hostname "$0" && mount --bind "$WALK/$0/home" /home && mount --bind "$WALK/$0/srv" /srv &&
mount --bind "$WALK/passwd" /etc/passwd && cd "$HOME" &&
exec setpriv --reuid {USER} --regid {USER} --clear-groups bash -eo pipefail -c "$1"
"""
SCP = """#!/bin/bash
target=${!#}
exec cp "${@:1:$#-1}" "$WALK/${target%%:*}/home/you/${target#*:}"
"""


@dataclass
class Outcome:
    """What became of one page. Blocks are given by their locations."""

    page: str
    ran: set[str] = field(default_factory=set)
    samples: dict[str, str] = field(default_factory=dict)  # what this run printed for each
    failures: list[str] = field(default_factory=list)


def machines_of(block: Block) -> list[str]:
    where = block.marks.get("walk") or block.marks.get("on", "")
    return where.partition(", ")[0].split()


def is_sample(block: Block) -> bool:
    return "sample" in block.marks or "output" in block.marks


def unprinted(sample: str, printed: str) -> list[str]:
    """Return the lines of a sample that were not printed. Numbers, ids, spacing and order may differ."""

    def masked_lines(text: str) -> Counter[str]:
        lines = VARYING.sub("#", text).splitlines()
        return Counter(" ".join(line.split()) for line in lines if line.strip())

    return list(masked_lines(sample) - masked_lines(printed))


# --- one page -------------------------------------------------------------------------------------


class Walk:
    """The machines of one page."""

    def __init__(self, folder: Path, lan: Lan, site: Path) -> None:
        self._folder = folder
        self._lan = lan
        self._site = site
        self._peers: dict[str, subprocess.Popen[bytes]] = {}
        self._job_groups: list[int] = []  # of blocks that left a command running with `&`

        # what the manual writes -> what it is in this run
        self._actual = {"10.0.0.": "10.77.0.", "/home/you/ringgossip/.venv": sys.prefix}
        (folder / "passwd").write_text(f"you:x:{USER}:{USER}::/home/you:/bin/bash\n")
        (folder / "scp").write_text(SCP)
        (folder / "scp").chmod(0o755)
        for machine in MACHINES:
            (folder / machine / "home/you").mkdir(parents=True)
            (folder / machine / "srv").mkdir()
            run(*lan.within(machine), "ip", "route", "add", "default", "dev", "eth0")
        run("chown", "-R", f"{USER}:{USER}", str(folder))

    def follow(self, blocks: list[Block], outcome: Outcome) -> None:
        """Run blocks in order, and note them in `outcome`. Raise at the first one that fails."""
        previous: Block | None = None
        printed = ""
        for block in blocks:
            for step in filter(None, block.marks.get("first", "").split(", ")):
                self._prepare(*step.split())
            for machine in machines_of(block):
                printed = self._run(machine, block)
                outcome.ran.add(block.location)
            if is_sample(block) and previous is not None and machines_of(previous):
                outcome.samples[block.location] = self._output_for(block, previous, printed)
            previous = block

    def _output_for(self, sample: Block, command: Block, printed: str) -> str:
        """Return the lines of a command's output that its sample selects."""
        # "After ten seconds, check" may be too early on a busy machine. A reader would check again.
        if "sleep" in command.marks.get("first", ""):
            for _ in range(RETRIES):
                if not unprinted(sample.text, printed):
                    break
                time.sleep(5)
                printed = self._run(machines_of(command)[-1], command)
        pattern = sample.marks.get("sample", "")
        return "".join(f"{line.rstrip()}\n" for line in printed.splitlines() if re.search(pattern, line))

    def close(self) -> None:
        for machine in list(self._peers):
            self._end(machine, signal.SIGKILL)
        for group in self._job_groups:
            with suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)

    def _prepare(self, verb: str, argument: str) -> None:
        if verb == "sleep":
            time.sleep(float(argument))
        else:
            self._end(argument, {"stop": signal.SIGTERM, "kill": signal.SIGKILL}[verb])

    def _end(self, machine: str, number: int) -> None:
        if (peer := self._peers.pop(machine, None)) and peer.poll() is None:
            os.kill(-peer.pid if number == signal.SIGKILL else peer.pid, number)
            peer.wait(90)

    def _run(self, machine: str, block: Block) -> str:
        log = self._folder / f"{block.location}.{machine}"
        for name in block.marks.get("needs", "").split():
            database = self._folder / machine / "home/you" / name
            make_games(database)
            os.chown(database, USER, USER)
        if any(mark.endswith("in the background") for mark in block.marks.values()):
            self._end(machine, signal.SIGTERM)
            *settings, command = block.text.splitlines()
            peer = self._peers[machine] = self._start(machine, "\n".join([*settings, f"exec {command}"]), log)
            until(lambda: "ready: " in log.read_text() or peer.poll() is not None, block.location)
            assert peer.poll() is None, f"{block.location}: {log.read_text()}"
            if joined := re.search(r"ready: ((\w+)-\w{12}) ", log.read_text()):
                self._actual.setdefault(PLAYER.replace("node", joined[2]), joined[1])
        else:
            shell = self._start(machine, self._script(machine, block), log)
            if block.text.endswith("&\n"):
                self._job_groups.append(shell.pid)
            try:
                code = shell.wait(240)
            except subprocess.TimeoutExpired:
                os.killpg(shell.pid, signal.SIGKILL)
                raise AssertionError(f"{block.location}: it does not end\n{log.read_text()}") from None
            assert code == 0, f"{block.location}: exit {code}\n{log.read_text()}"
        printed = log.read_text()
        for written, actual in self._actual.items():
            printed = printed.replace(actual, written)
        return printed

    def _script(self, machine: str, block: Block) -> str:
        if file := block.marks.get("file"):
            file = "node.yaml" if file == f"{machine}.yaml" else file
            return f"mkdir -p $(dirname {file}); cat > {file} <<'END'\n{block.text}END"
        if block.language == "python":
            named = re.match(r"# (\w+\.py)", block.text)
            return f"{f'cat > {named[1]}' if named else 'python -'} <<'END'\n{block.text}END"
        return block.text

    def _start(self, machine: str, script: str, log: Path) -> subprocess.Popen[bytes]:
        for written, actual in self._actual.items():
            script = script.replace(written, actual)
        environment = {
            "PATH": f"{self._folder}:{sys.prefix}/bin:/usr/bin:/usr/sbin",
            "HOME": "/home/you",
            "WALK": str(self._folder),
            "PYTHONPATH": str(self._site),
            "PYTHONPYCACHEPREFIX": str(self._site / "compiled"),
            "LANG": "C.UTF-8",
            "COLUMNS": "120",
        }
        command = [*self._lan.within(machine), "unshare", "--uts", "sh", "-c", ENTER, machine, script]
        with log.open("wb") as out:
            return subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                process_group=0,
            )


def preparation(page: str) -> list[Block]:
    """Return the blocks of the README that a reader of this page has run."""
    machines = {machine for block in PAGES[page] for machine in machines_of(block)}
    if page in OWN_CLUSTER or machines == {"laptop"}:
        return []
    if PATHS[page].parent.name == "guides":
        end = "\n## How it works"  # Only the two commands: a guide must create every file that it uses.
    else:
        end = "\n**Simulated.**"
    readme = TEXTS["README.md"]
    return blocks_of(readme[: readme.index(end)], "README.md")


def walk_page(site: Path, page: str) -> Outcome:
    outcome = Outcome(page)
    if not any(map(machines_of, PAGES[page])):
        return outcome
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        closing(Lan(*MACHINES)) as lan,
        closing(Walk(Path(folder), lan, site)) as walk,
    ):
        try:
            walk.follow(preparation(page), Outcome("README.md"))
            walk.follow(PAGES[page], outcome)
        except Exception as error:  # The other pages are still worth running.
            outcome.failures.append(str(error))
    return outcome


def compare_samples(outcome: Outcome) -> None:
    for block in PAGES[outcome.page]:
        printed = outcome.samples.get(block.location)
        if printed is not None and (lines := unprinted(block.text, printed)):
            outcome.failures.append(f"{block.location}: {lines} is not in the output:\n{printed}")


def write_samples(outcome: Outcome) -> None:
    lines = TEXTS[outcome.page].splitlines(keepends=True)
    for block in reversed(PAGES[outcome.page]):
        if "sample" in block.marks and block.location in outcome.samples:
            lines[block.line : block.line + block.text.count("\n")] = [outcome.samples[block.location]]
    PATHS[outcome.page].write_text("".join(lines), encoding="utf-8")


# --- all pages ------------------------------------------------------------------------------------


def why_skipped(block: Block) -> str:
    if machines_of(block):
        return "it failed, or an earlier block did"
    if is_sample(block):
        return "the output of a step that did not run"
    if "checked by" in block.marks:
        return f"left to {block.marks['checked by']}"
    if re.search(r"systemctl|\[Unit\]|docker |depends_on|#SBATCH", block.text):
        return "needs systemd, Docker or Slurm: left to .ci/run services"
    if re.search(r"kubectl|polkit|aws_access", block.text):
        return "needs Kubernetes, polkit or a cloud account"
    return "an illustration"


def report(outcomes: list[Outcome]) -> None:
    skipped: dict[str, list[str]] = defaultdict(list)
    for outcome in outcomes:
        for block in PAGES[outcome.page]:
            if block.location not in outcome.ran and block.location not in outcome.samples:
                skipped[why_skipped(block)].append(block.location)
    for reason, locations in sorted(skipped.items()):
        print(f"skipped, {reason}: {' '.join(locations)}")
    total = sum(len(PAGES[outcome.page]) for outcome in outcomes)
    ran = sum(len(outcome.ran) for outcome in outcomes)
    samples = sum(len(outcome.samples) for outcome in outcomes)
    print(f"{total} blocks: {ran} ran, {samples} show their output, {total - ran - samples} were skipped")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("pages", nargs="*", metavar="PAGE", help="such as start-a-cluster; by default all")
    parser.add_argument("--write", action="store_true", help="replace the samples instead of comparing them")
    parser.add_argument("--jobs", type=int, default=1, help="pages at once; they mostly wait")
    options = parser.parse_args()
    pages = [f"{Path(name).stem}.md" for name in options.pages] or list(PAGES)
    if unknown := [page for page in pages if page not in PAGES]:
        parser.error(f"there is no page {unknown[0]}")
    if why_not := missing():
        sys.exit(f"the guides cannot run: {why_not}")

    outcomes = []
    with tempfile.TemporaryDirectory() as site, ProcessPoolExecutor(options.jobs) as pool:
        # The machines have a /home and a user of their own, so they may be unable to read this checkout.
        shutil.copytree(REPOSITORY / "ringgossip", Path(site) / "ringgossip")
        run("chown", "-R", f"{USER}:{USER}", site)
        for outcome in pool.map(partial(walk_page, Path(site)), pages):
            if options.write:
                write_samples(outcome)
            else:
                compare_samples(outcome)
            if outcome.failures:
                print(f"FAILED {outcome.page}", *outcome.failures, sep="\n", flush=True)
            elif outcome.ran:
                print(f"ok     {outcome.page}", flush=True)
            outcomes.append(outcome)
    report(outcomes)
    if failed := [outcome.page for outcome in outcomes if outcome.failures]:
        sys.exit(f"FAILED: {' '.join(failed)}")


if __name__ == "__main__":
    main()
