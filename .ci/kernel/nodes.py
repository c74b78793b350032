"""A user's home folder with a peer, on this host or in the virtual machine. Everything is a shell command."""

import json
import os
import re
import shlex
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from waiting import TIMEOUT, until

# The folders of the README's two commands.
TRAINER = "--mirror models=./checkpoints --deliver games=./games"
PLAYER = "--deliver models=./checkpoints --share games=./games"

_SELFPLAY = Path(__file__).with_name("selfplay.py").read_text()


class Node:
    """`shell` returns the arguments that run a command on its machine. `log` is a file of this host."""

    def __init__(self, home: str, address: str, shell: Callable[[str], list[str]], log: Path) -> None:
        self.home = home
        self.address = address
        self.log = log
        self.name = ""  # as the peer has printed it at its last start
        self._shell = shell
        self._peer_command = ""
        self._processes: list[subprocess.Popen] = []
        log.touch()

    # --- commands -----------------------------------------------------------------------

    def attempt(self, command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self._in_home(command), capture_output=True, text=True, timeout=2 * TIMEOUT)

    def run(self, command: str) -> str:
        """Return the output of a command that must succeed."""
        done = self.attempt(command)
        assert done.returncode == 0, f"{command}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def report(self, command: str) -> dict[str, Any]:
        """Return the JSON of a command such as `status`, whose exit code depends on the peer's health."""
        done = self.attempt(f"ringgossip {command} --json")
        assert done.stdout, f"{command}: exit code {done.returncode}\n{done.stderr}"
        return json.loads(done.stdout)

    def spawn(self, command: str, ready: str) -> re.Match[str]:
        """Start a command whose output goes to the log, and wait until the pattern `ready` appears there."""
        offset = len(self.log.read_text())
        with self.log.open("a") as log:
            process = subprocess.Popen(self._in_home(command), stdout=log, stderr=log, start_new_session=True)
        self._processes.append(process)

        def find_ready() -> re.Match[str] | None:
            has_ended = process.poll() is not None
            output = self.log.read_text()[offset:]
            found = re.search(ready, output)
            assert found or not has_ended, f"{command}: exit code {process.returncode}\n{output}"
            return found

        return until(find_ready, f"'{ready}' from {command}")

    def kill_all(self) -> None:
        """Kill what `spawn` has started on this host. Of a command in the machine, that is only its ssh."""
        while self._processes:
            process = self._processes.pop()
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def _in_home(self, command: str) -> list[str]:
        home = shlex.quote(self.home)
        enter = f"mkdir -p {home}; cd {home}; export HOME={home} RINGGOSSIP_DATA={home}/data"
        return self._shell(f"set -e; {enter}; {command}")

    # --- the peer -----------------------------------------------------------------------

    def start(self, flags: str = TRAINER) -> None:
        self._peer_command = f"ringgossip start {flags} --listen {self.address}:7946"
        self.start_again()

    def join(self, first: Node, flags: str = PLAYER) -> None:
        token = first.run("ringgossip token").strip()
        self.run(f"umask 077; echo {token} > join.token; sync join.token .")
        self._peer_command = f"ringgossip join @join.token {flags} --listen {self.address}:7946"
        self.start_again()

    def start_again(self) -> None:
        """Repeat the command of `start` or `join`, as a user does after a reboot."""
        self.name = self.spawn(self._peer_command, ready=r"ready: (\S+)")[1]

    def drain(self) -> None:
        self.run(f"ringgossip drain --deadline {TIMEOUT}")

    def await_no_warnings(self) -> None:
        def has_only_notes() -> bool:
            problems = self.report("status")["problems"]
            print("problems:", problems)
            return all(problem["severity"] == "note" for problem in problems)

        until(has_only_notes, "a status without warnings")

    # --- checkpoints --------------------------------------------------------------------

    def save(self, folder: str, sizes: dict[str, int]) -> dict[str, str]:
        """Write files with random bytes, and return their hashes by name."""
        writes = [f"head -c {size} /dev/urandom > {name}" for name, size in sizes.items()]
        output = self.run(f"mkdir -p {folder}; cd {folder}; {'; '.join(writes)}; md5sum {' '.join(sizes)}")
        return _parse_hashes(output)

    def hashes(self, folder: str) -> dict[str, str]:
        """Return the hashes of a folder's files by name, without hidden files. A missing folder has none.

        A name that cannot be read, such as a broken symlink, has the hash `unreadable`.
        """
        read = "ls | sed 's/^/unreadable /'; md5sum * || true"  # A later line overrides an earlier one.
        return _parse_hashes(self.run(f"if [ -d {folder} ]; then cd {folder}; {read}; fi"))

    def await_files(self, folder: str, hashes: dict[str, str]) -> None:
        """Wait until a folder has exactly these files."""
        until(lambda: self.hashes(folder) == hashes, f"{', '.join(hashes)} in {folder}")

    # --- games --------------------------------------------------------------------------

    def start_selfplay(self, database: str = "games/selfplay.db") -> None:
        self.spawn(f"python3 -c {shlex.quote(_SELFPLAY)} {database}", ready="selfplay: playing")

    def stop_selfplay(self) -> None:
        self.run("touch stop-selfplay")
        until(lambda: self.attempt("test -e stop-selfplay").returncode != 0, "selfplay to end")

    def games(self, database: str) -> set[str]:
        """Return the ids in a database, which must be intact. A missing database has none."""
        query = "PRAGMA integrity_check; SELECT game_id FROM games"
        read = f"sqlite3 -readonly -cmd '.timeout {TIMEOUT}000' {database} '{query}'"
        # A broken symlink is not a missing database.
        output = self.run(f"if [ -e {database} ] || [ -L {database} ]; then {read}; else echo ok; fi")
        verdict, *ids = output.splitlines()
        assert verdict == "ok", f"{database} is damaged: {output[:500]}"
        return set(ids)

    def await_games(self, database: str, ids: set[str]) -> None:
        until(lambda: self.games(database) >= ids, f"{len(ids)} games in {database}")

    def await_new_games(self, database: str, versions: int = 1) -> set[str]:
        """Wait until a database has got new games that many times, and return all its ids."""
        ids = self.games(database)
        for _ in range(versions):
            until(lambda known=ids: self.games(database) - known, f"new games in {database}")
            ids = self.games(database)
        return ids


def _parse_hashes(output: str) -> dict[str, str]:
    return {name: digest for digest, name in map(str.split, output.splitlines())}
