"""The peer's end of one snapshot helper process: start it, exchange requests, and notice that it hangs."""

import contextlib
import json
import os
import select
import subprocess
import threading
import time
from pathlib import Path
from typing import IO, Any

from ringgossip import __version__
from ringgossip._base.installation import replacement
from ringgossip._base.processes import command
from ringgossip.errors import PeerGone, SnapshotPostponed, StoreError
from ringgossip.live.snapshots.hash_lists import HashLists
from ringgossip.storage.files.private_folders import private_folders

STOP_SECONDS = 2.0
# Seconds without helper activity after which it counts as hung, as on an unresponsive file server. This
# exceeds one sync on a very busy disk. The source is retried after the usual snapshot cooldown.
HANGS_AFTER = 300.0
_NO_PROC_FACTOR = 12  # multiplies that timeout where /proc cannot show activity, as on macOS
FOLLOWER_THREAD = b"wal-follower"  # the name of the helper's thread that reads WALs
WITH_HASHES = ("snapshot", "resume")  # the operations whose requests and replies carry `HashLists`


class HelperProcess:
    """One process, started on first use and again if it dies. Thread-safe; requests run one at a time."""

    def __init__(self, python: str, hangs_after: float) -> None:
        self._python = python
        self._hangs_after = hangs_after
        self._turn = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._owner = os.getpid()
        self._closed = False
        self._hung = False  # The last request hung.
        self._lists = HashLists()

    @property
    def pid(self) -> int | None:
        """The helper's process id while it runs."""
        process = self._process
        return process.pid if process is not None and process.poll() is None else None

    @property
    def is_busy(self) -> bool:
        """Whether a request is running."""
        return self._turn.locked()

    def close(self) -> None:
        """Stop the helper, even in the middle of a copy; later calls raise `PeerGone`."""
        self._closed = True
        process = self._process
        if process is None or self._owner != os.getpid():
            return
        with contextlib.suppress(OSError):
            if process.stdin is not None:
                process.stdin.close()
        try:
            process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
        with self._turn:
            self._reap()

    def request(
        self, request: dict[str, Any], made: Path | None, base: bytes = b"", there: bytes = b""
    ) -> tuple[dict[str, Any], bytes]:
        """Send a request and return the reply. If the helper dies, delete `made` and retry once."""
        with self._turn:
            for _attempt in (1, 2):
                if self._closed:
                    break
                # Clean up only a file that this request creates.
                fresh = made is not None and not os.path.lexists(made)
                answer = self._exchange(request, base, there)
                if answer is not None:
                    return answer
                self._reap()
                there = b""  # The file's content is now unknown.
                if fresh and made is not None:
                    for suffix in ("", "-wal", "-journal"):
                        Path(f"{made}{suffix}").unlink(missing_ok=True)
                if self._hung and not self._closed:
                    raise StoreError(
                        f"{request['source']} could not be read in {self._hangs_after:.0f} s: its disk or "
                        "file server does not answer; other files continue, and this one will be retried"
                    )
        if self._closed:
            raise PeerGone("the snapshot helper was closed")
        raise StoreError("the snapshot helper process died twice: is this machine out of memory?")

    def _exchange(
        self, request: dict[str, Any], base: bytes, there: bytes
    ) -> tuple[dict[str, Any], bytes] | None:
        """Send one request and return its answer, or None if the helper died."""
        process = self._running()
        assert process.stdin is not None and process.stdout is not None
        has_hashes = request["operation"] in WITH_HASHES
        sent = self._lists.encode(base=base, there=there) if has_hashes else b""
        line = json.dumps(
            {**request, "release": __version__, "private": private_folders(), "blob": len(sent)}
        )
        try:
            process.stdin.write(line.encode() + b"\n" + sent)
            process.stdin.flush()
            if not self._wait_for_reply(process, process.stdout):
                return None
            head = process.stdout.readline()
            if not head.endswith(b"\n"):
                return None
            facts: dict[str, Any] = json.loads(head)
            blob = _read_exactly(process.stdout, facts.pop("blob"))
        except OSError, ValueError:
            # The pipe broke, or `close` closed it concurrently.
            return None
        if blob is None:
            return None
        return facts, self._lists.decode(blob)["hashes"] if has_hashes and "error" not in facts else blob

    def _wait_for_reply(self, process: subprocess.Popen[bytes], answers: IO[bytes]) -> bool:
        """Wait until the helper replies or exits; return False if it hangs or we are closed."""
        poll = select.poll()
        poll.register(answers, select.POLLIN)
        self._hung = False
        work, since = b"", time.monotonic()
        while not poll.poll(500):
            before, work, now = work, _activity_of(process.pid), time.monotonic()
            if self._closed:
                return False
            if work != before:
                since = now
            elif now - since >= self._hangs_after * (1 if work else _NO_PROC_FACTOR):
                self._hung = True
                return False
        return True

    def _reap(self) -> None:
        """Kill and reap the helper, and close its pipes."""
        process, self._process = self._process, None
        if process is None:
            return
        process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(STOP_SECONDS)  # A process blocked on a file server may not die until it responds.
        for pipe in (process.stdin, process.stdout):
            with contextlib.suppress(OSError):  # Unsent data no longer matters.
                if pipe is not None:
                    pipe.close()

    def _running(self) -> subprocess.Popen[bytes]:
        """Return the helper process, starting it if needed. A forked child starts its own."""
        process = self._process
        if process is not None and self._owner == os.getpid() and process.poll() is None:
            return process
        if cause := replacement():
            raise SnapshotPostponed(f"{cause} while this peer was running: restart the peer")
        try:
            self._process = subprocess.Popen(
                command("ringgossip.live.snapshots.process", self._python),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd="/",
            )
        except OSError as problem:
            raise StoreError(f"the snapshot helper cannot be started: {problem.strerror}") from None
        self._owner, self._lists = os.getpid(), HashLists()
        return self._process


def _activity_of(pid: int) -> bytes:
    """Return a value that changes when the process does I/O or its main thread uses CPU time.

    Other threads wake regularly even if the source hangs, and the follower goes on reading other databases.
    """
    try:
        times = Path(f"/proc/{pid}/task/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:13]
        for task in Path(f"/proc/{pid}/task").iterdir():
            if (task / "comm").read_bytes().strip() != FOLLOWER_THREAD:
                times.append((task / "io").read_bytes())
        return b" ".join(times)
    except OSError:
        return b""


def _read_exactly(stream: IO[bytes], length: int) -> bytes | None:
    got = stream.read(length)
    return got if len(got) == length else None
