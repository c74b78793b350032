"""Follow guides as an ordinary user on a new cluster each, and record what their commands print.

    python tests/walk_guides.py [--write] [--venv DIR] start-a-cluster.md share-and-deliver-folders.md ...

Run it as root after you change a guide or a message. A page takes about a minute, so pytest runs only the
blocks marked `on` (see `test_readme.py`). This runs those too, after the README's two commands,
and reads further marks:

    <!-- walk: A -->                        which machine runs it
    <!-- walk: A, in the background -->     the machine's peer; it replaces the one that runs there
    <!-- first: stop B, sleep 5 -->         what the text asks the reader to do before; also `kill B`
    <!-- sample: PATTERN -->                `--write` fills it with the matching lines of the last output

Each machine has its own network namespace, host name, /home and /srv. The virtual environment, its Python and
this checkout must be readable by all users.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

from ringgossip._base.compat import in_process_group

sys.path.append(str(Path(__file__).resolve().parents[1]))  # Last, so that an installed release comes first.

from tests.helpers.manual import PATHS, PLAYER, TEXTS, Block, blocks_of
from tests.helpers.netns import Lan, run
from tests.helpers.waiting import until

MACHINES = ("A", "B", "C", "gpu-1", "gpu-2", "spot", "trainer", "laptop")
OWN_CLUSTER = (
    "README.md",
    "start-a-cluster.md",
    "replace-rsync.md",
    "simulate-faults.md",
)  # These start A and B themselves.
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


class Walk:
    """The machines of one page."""

    def __init__(self, folder: Path, lan: Lan, venv: Path) -> None:
        self._folder, self._lan, self._venv = folder, lan, venv
        self._peers: dict[str, subprocess.Popen[bytes]] = {}
        self._job_groups: list[int] = []  # of blocks that left a command running with `&`

        # what the manual writes -> what it is in this run
        self._actual = {"10.0.0.": "10.77.0.", "/home/you/ringgossip/.venv": str(venv)}
        (folder / "passwd").write_text(f"you:x:{USER}:{USER}::/home/you:/bin/bash\n")
        (folder / "scp").write_text(SCP)
        (folder / "scp").chmod(0o755)
        for machine in MACHINES:
            (folder / machine / "home/you").mkdir(parents=True)
            (folder / machine / "srv").mkdir()
            run(*lan.within(machine), "ip", "route", "add", "default", "dev", "eth0")
        run("chown", "-R", f"{USER}:{USER}", str(folder))

    def follow(self, text: str, name: str) -> list[str]:
        """Run the text of a page, and return its samples in order."""
        printed, samples = "", []
        for block in blocks_of(text, name):
            for step in filter(None, block.marks.get("first", "").split(", ")):
                self._prepare(*step.split())
            if "sample" in block.marks:
                lines = [line for line in printed.splitlines() if re.search(block.marks["sample"], line)]
                samples.append("".join(f"{line.rstrip()}\n" for line in lines))
            elif where := block.marks.get("walk") or block.marks.get("on"):
                machines, _, in_background = where.partition(", ")
                for machine in machines.split():
                    printed = self._run(machine, block, bool(in_background))
                    print(f"--- {block.place} on {machine}\n{printed}", end="", flush=True)
        return samples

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

    def _run(self, machine: str, block: Block, in_background: bool) -> str:
        log = self._folder / f"{block.place}.{machine}"
        if in_background:
            self._end(machine, signal.SIGTERM)
            peer = self._peers[machine] = self._start(machine, f"exec {block.text.splitlines()[-1]}", log)
            until(lambda: "ready: " in log.read_text() or peer.poll() is not None, block.place)
            assert peer.poll() is None, f"{block.place}: {log.read_text()}"
            if joined := re.search(r"ready: ((\w+)-\w{12}) ", log.read_text()):
                self._actual.setdefault(PLAYER.replace("node", joined[2]), joined[1])
        else:
            shell = self._start(machine, self._script(machine, block), log)
            if block.text.endswith("&\n"):
                self._job_groups.append(shell.pid)
            code = shell.wait(240)
            assert code == 0, f"{block.place}: exit {code}\n{log.read_text()}"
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

    def _start(self, machine: str, script: str, log: Path) -> "subprocess.Popen[bytes]":
        for written, actual in self._actual.items():
            script = script.replace(written, actual)
        environment = {
            "PATH": f"{self._folder}:{self._venv}/bin:/usr/bin:/usr/sbin",
            "HOME": "/home/you",
            "WALK": str(self._folder),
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
                **in_process_group(0),
            )


def write_samples(page: Path, samples: list[str]) -> None:
    remaining = iter(samples)
    sample = r"(?ms)^(<!-- sample[^\n]* -->\n```text\n).*?^```"
    page.write_text(re.sub(sample, lambda found: f"{found[1]}{next(remaining)}```", page.read_text()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("pages", nargs="+")
    parser.add_argument("--write", action="store_true", help="replace the samples in the pages")
    parser.add_argument("--venv", type=Path, default=Path(sys.prefix), help="where ringgossip is installed")
    options = parser.parse_args()
    for name in options.pages:
        page = PATHS[name]
        with (
            tempfile.TemporaryDirectory() as folder,
            closing(Lan(*MACHINES)) as lan,
            closing(Walk(Path(folder), lan, options.venv)) as walk,
        ):
            if name not in OWN_CLUSTER:
                # Only the two commands: a guide must create every file that it uses.
                walk.follow(TEXTS["README.md"].split("\n## How it works")[0], "README.md")
            samples = walk.follow(page.read_text(), name)
        if options.write:
            write_samples(page, samples)


if __name__ == "__main__":
    main()
