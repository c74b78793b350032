"""The snapshot helper process, which makes immutable snapshots, one request at a time.

It is a separate process because closing any descriptor of a file drops all of that process's POSIX locks on
the file: a program with an embedded peer would lose the locks on its own database.

A request is one line of JSON on stdin and a reply is one line on stdout, each followed by `blob` raw bytes.
The process exits when stdin closes or its parent changes, even in the middle of a copy, so it never outlives
a killed peer. It leaves no locks behind; the store cleans up any unfinished destination file.
"""

import fcntl
import json
import os
import re
import select
import signal
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, BinaryIO, NamedTuple

from ringgossip import __version__
from ringgossip._base.durable import sync_file
from ringgossip._base.sqlite_errors import SQLITE_DAMAGE, sqlite_code
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.descent import NO_DELETION, Deletion
from ringgossip.content.kinds.games import GameCounts, Queryable, schema_too_new, size_with_wal, uri_of
from ringgossip.content.kinds.jsonl import is_lines
from ringgossip.content.manifest import changed_chunks
from ringgossip.errors import ArtifactRefused, RinggossipError, StoreError
from ringgossip.live.snapshots.cost import Usage, cost_of
from ringgossip.live.snapshots.counting import Counted, GameCounter, ReadPage, count_whole
from ringgossip.live.snapshots.delta_writer import DeltaWriter
from ringgossip.live.snapshots.hash_lists import HashLists
from ringgossip.live.snapshots.roster import FinishedGames, Run, summarise
from ringgossip.live.snapshots.row_counts import count_up_to
from ringgossip.live.snapshots.samples import (
    Sample,
    add_census,
    begins_anew,
    count_rows,
    deleted_rows,
    emptied_games,
    file_identity,
    follow_renamed_columns,
    is_recreated,
    is_sampled_file,
    lacks_sampled_game,
    take_sample,
)
from ringgossip.live.snapshots.source import copy_database, fingerprint, is_in_wal_mode, real_path
from ringgossip.live.snapshots.standalone import make_standalone
from ringgossip.live.snapshots.state import CommittedState
from ringgossip.live.snapshots.wal_follower import Followed, follow, followed, forget, start_follower
from ringgossip.storage.files.disk import NoRoom, free_bytes, read_at, store_error, sync_data
from ringgossip.storage.files.hashing import Hashing
from ringgossip.storage.files.private_folders import PrivateFolder, stated
from ringgossip.storage.files.sqlite_locks import SHARED, lock_owner

# A forked child of the peer can keep our stdin open after the peer dies, so also poll the parent pid.
PARENT_CHECK_SECONDS = 5.0
MAX_REQUEST_BYTES = 1 << 20
SYNC_SECONDS = 0.05  # interval between syncs during a copy

TOO_LARGE = "integrity not checked: it is large, or the disk is tight"
# Constraint violations: rows that predate a constraint, or were written while it was not enforced. The pages
# are intact in that case. (SQLite, "PRAGMA integrity_check"; the messages are from its pragma.c.)
BROKEN_RULE = re.compile(
    r"NULL value in |CHECK constraint failed in |non-\w+ value in |(TEXT|NUMERIC) value in "
    r"|non-unique entry in |unable to validate "
)

Answer = tuple[dict[str, Any], bytes]


class _Written(NamedTuple):
    """A finished snapshot file. The fields are those of `SnapshotTaken`."""

    size: int
    hashes: bytes
    check_note: str
    full_pass: bool = True
    only_changes: bool = False
    overlay: list[int] | None = None


class _Examiner:
    """Counts and samples the games of each state that an attempt reads, and keeps the last result."""

    counts: GameCounts
    sample: bytes
    rows: int
    recreated: bool
    begins_anew: bool
    _finished: tuple[list[Run], FinishedGames] | None
    _emptied: Run = b""
    _deleted_rows = NO_DELETION
    _lost_unsummarised = False

    def __init__(self, known: Followed, earlier: bytes, version: tuple[str, int]) -> None:
        self._name, self._sequence = version
        self._known = known
        self._earlier = earlier
        self._file = file_identity(known.path)

    def examine(self, database: Queryable, read: ReadPage | None = None) -> None:
        if read is None:
            self._known.invalidate(None)
            count = cache(partial(count_up_to, database))
        else:
            count = cache(partial(self._known.rows.count_up_to, database, read))
        self.counts, runs = _count(self._known.path, database, self._known.counter, read)
        sample = take_sample(database, self._file)
        count_rows(sample, count)
        self.rows = (sample.largest_table or Sample()).rows
        self._finished = None
        if runs is not None:
            sample.finished = summarise(runs)
            self._finished = runs, sample.finished
        self.recreated = False
        self.begins_anew = False
        if self._earlier:
            continuity = self._known.continuity(self._earlier)
            earlier = Sample.unpack(self._earlier)
            follow_renamed_columns(database, self._file, earlier)
            self.recreated = is_recreated(database, self._file, earlier, continuity)
            self.begins_anew = self.recreated and begins_anew(database, self._file, earlier)
            self._emptied = emptied_games(database, earlier)
            # A version without a roster has only its sample to compare with.
            self._lost_unsummarised = earlier.finished is None and lacks_sampled_game(database, earlier)
            self._deleted_rows = deleted_rows(database, earlier, sample, self._sequence, continuity, count)
        add_census(sample, count)
        self.sample = sample.pack()

    def deletion(self) -> Deletion:
        """Return what the finished snapshot lacks of the earlier version."""
        known, sequence = self._known, self._sequence
        earlier = Sample() if self.recreated else Sample.unpack(self._earlier)
        deletion = NO_DELETION if self.recreated else self._deleted_rows
        if self._finished is None:
            return deletion
        known.roster.published(self._name, sequence, earlier.finished)
        deletion = deletion.combined(known.roster.compare(*self._finished, sequence, self._emptied))
        return Deletion(1, sequence) if self._lost_unsummarised and not self.recreated else deletion


def take_snapshot(
    source: str,
    destination: str,
    chunk_size: int,
    max_stall: float,
    lock_timeout: float,
    check_up_to: int,
    renewed: bool,
    often: bool,
    earlier: str,
    base: bytes,
    there: bytes,
    hold: bool = False,
    room: int | None = None,
    overlay: bool = False,
    may_pass: bool = True,
    version: tuple[str, int] = ("", 0),
    stray_wal: str = "",
    dense: bool = False,
) -> Answer:
    """Write one committed state of `source` to `destination`, sync it, and return its description.

    The arguments are those of `SnapshotHelper.snapshot`; `earlier` is in hex.
    """
    started = time.monotonic()
    path = real_path(Path(source))
    signature = fingerprint(path)
    known = follow(path)
    known.wal_mode = is_in_wal_mode(path)
    if hold and known.wal_mode:
        known.acquire()
    target = Path(destination)
    examiner = _Examiner(known, bytes.fromhex(earlier), version)
    if stray_wal and room is not None:
        raise NoRoom(f"no room for a snapshot of {path}: free as much space as it takes")
    _reserve(path, target, renewed, room)

    # SQLite's integrity check needs a full file, so a small database is copied in full if that is allowed.
    is_large = path.stat().st_size > check_up_to
    delta_writer = None
    if not stray_wal and (is_large or base or there or overlay or room is not None):
        before = known.hashes if known.chunk_size == chunk_size else b""
        delta_writer = DeltaWriter(
            base=base,
            chunk_size=chunk_size,
            examine=examiner.examine,
            invalidate=known.invalidate,
            damage=known.damage,
            commits=known.commits,
            before=before,
            there=there,
            often=often,
            audit=known.audit(started, max(0, len(before) // HASH_BYTES - 1)),  # The last chunk may grow.
            room=room,
            overlay=overlay,
            may_pass=may_pass,
            dense=dense,
        )
    elif renewed:
        os.truncate(target, 0)

    try:
        with _synced(target):
            copied = copy_database(
                path,
                target,
                max_stall,
                lock_timeout,
                delta_writer,
                known.tracker,
                known.open_index,
                stray_wal,
            )
            if delta_writer is not None and copied.gathered:
                written = _finish_gathered(known, target, delta_writer, check_up_to, overlay)
            else:
                written = _finish_copy(known, target, chunk_size, check_up_to, examiner)
                if written.check_note == TOO_LARGE:
                    _check_changes(known, target, written.hashes, chunk_size)
    except BaseException:
        target.unlink(missing_ok=True)
        raise

    known.finish(written.hashes, chunk_size, examiner.sample, started)
    if stray_wal:
        known.tracker.miss()  # It knows nothing of the pages in that WAL.
    note = written.check_note
    if is_large and known.tracker.unwatched:
        reason = known.tracker.unwatched.strerror
        note += f"; most snapshots read all of it, because it cannot be watched: {reason}"
    facts = {
        "size": written.size,
        "games_total": examiner.counts.total,
        "games_completed": examiner.counts.completed,
        "rows": examiner.rows,
        "count_note": examiner.counts.note,
        "configs": examiner.counts.configs,
        "check_note": note,
        "writer_stall": copied.writer_stall,
        "seconds": time.monotonic() - started - copied.waited,
        "source_signature": signature.hex(),
        "full_pass": written.full_pass,
        "only_changes": written.only_changes,
        "overlay": written.overlay,
        "sample": examiner.sample.hex(),
        "recreated": examiner.recreated,
        "begins_anew": examiner.begins_anew,
        "deletion": examiner.deletion(),
    }
    return facts, written.hashes


def _finish_gathered(
    known: Followed, target: Path, delta_writer: DeltaWriter, check_up_to: int, overlay: bool
) -> _Written:
    if not delta_writer.whole or delta_writer.size > check_up_to:
        note = TOO_LARGE
    elif delta_writer.full_pass or known.is_check_due():
        note = _check_and_pace(known, target)
    else:
        note = "ok"
    return _Written(
        size=delta_writer.size,
        hashes=bytes(delta_writer.hashes),
        check_note=note,
        full_pass=delta_writer.full_pass,
        only_changes=not delta_writer.whole,
        overlay=sorted(delta_writer.stored) if overlay else None,
    )


def _finish_copy(
    known: Followed, target: Path, chunk_size: int, check_up_to: int, examiner: _Examiner
) -> _Written:
    """Hash a full copy while SQLite checks and examines it."""
    size = make_standalone(target)
    with (
        target.open("rb", buffering=0) as file,
        Hashing(partial(read_at, file.fileno()), size, chunk_size) as hashing,
    ):
        note = _check_and_pace(known, target) if size <= check_up_to else TOO_LARGE
        with _open(target) as database:
            examiner.examine(database)
        return _Written(size, hashing.result(), note)


def _check_changes(known: Followed, target: Path, hashes: bytes, chunk_size: int) -> None:
    """Look for damage in those chunks of a full copy that differ from the last snapshot."""
    with target.open("rb", buffering=0) as file, _open(target) as database:
        state = CommittedState(known.path, file.fileno(), None)
        known.damage.begin(state, ())
        for index in changed_chunks(hashes, known.hashes):
            offset = index * chunk_size
            known.damage.inspect(state, memoryview(os.pread(state.fd, chunk_size, offset)), offset)
        if known.damage.has_suspects:
            known.damage.judge(state, database)


def resume_following(
    source: str, signature: str, chunk_size: int, hold: bool, base: bytes, there: bytes
) -> Answer:
    """Follow `source` from the snapshot with the hashes `base`, if it still has that one's fingerprint."""
    path = real_path(Path(source))
    if path in followed or not is_in_wal_mode(path):
        return {}, b""
    known = follow(path)
    known.wal_mode = True
    known.catch_up()
    known.tracker.begin(None)
    # In this order, a commit either changes the fingerprint or is tracked.
    if known.tracker.is_following and fingerprint(path).hex() == signature:
        known.resume(base, chunk_size)
        if hold:
            known.acquire()
    return {}, b""


def stop_following(source: str) -> Answer:
    """Forget `source`, a real path, because another process follows it from now on."""
    if Path(source) in followed:
        forget(Path(source))
    return {}, b""


def take_fingerprint(source: str) -> Answer:
    """Return the fingerprint of `source`, which changes with every commit."""
    return {}, fingerprint(real_path(Path(source)))


def find_format(source: str) -> Answer:
    """Return whether a file of games is JSON Lines."""
    return {"is_lines": is_lines(Path(source))}, b""


def find_connection(source: str) -> Answer:
    """Return whether a program is connected to a database, or None if that is unknown.

    In WAL mode a connection locks the file until it closes; with a rollback journal, only in a transaction.
    """
    with suppress(OSError), Path(source).open("rb", buffering=0) as file:
        is_locked = lock_owner(file.fileno(), SHARED, fcntl.F_WRLCK) is not None
        if is_locked or is_in_wal_mode(Path(source)):
            return {"is_connected": is_locked}, b""
    return {"is_connected": None}, b""


def identify(source: str, sample: str) -> Answer:
    """Return whether `source` is the file that a sample, in hex, was taken from."""
    return {"is_same": is_sampled_file(Path(source), Sample.unpack(bytes.fromhex(sample)))}, b""


def sample_copy(source: str) -> Answer:
    """Return a sample of the games in one of our own full copies."""
    with _open(Path(source)) as database:
        return {}, take_sample(database, "").pack()


def examine_copy(source: str) -> Answer:
    """Like `sample_copy`, with the summaries and counts that the sample of a snapshot has."""
    copy = Path(source)
    known = Followed(copy)
    with closing(known.tracker), _open(copy) as database:
        examiner = _Examiner(known, b"", ("", 0))
        examiner.examine(database)
    return {}, examiner.sample


def release_hold(source: str) -> Answer:
    """Close the connection that `hold` keeps to `source`."""
    if (known := followed.get(Path(source).resolve())) is not None:
        known.release()
    return {}, b""


OPERATIONS: dict[str, Callable[..., Answer]] = {
    "snapshot": take_snapshot,
    "resume": resume_following,
    "forget": stop_following,
    "fingerprint": take_fingerprint,
    "format": find_format,
    "connection": find_connection,
    "identify": identify,
    "sample": sample_copy,
    "examine": examine_copy,
    "release": release_hold,
}


def _reserve(source: Path, target: Path, renewed: bool, room: int | None) -> None:
    """Check the space for a full copy unless `room` rules one out, and create `target` unless `renewed`."""
    try:
        needed = size_with_wal(source)
        if room is None and free_bytes(target.parent) < needed:
            raise NoRoom(
                f"a snapshot of {source} needs {needed} bytes: {target.parent} has too little free space"
            )
        if not renewed:
            os.close(os.open(target, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o666))
    except OSError as problem:
        raise StoreError(f"{target} cannot be created: {problem.strerror}") from None


def _open(target: Path) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(f"{uri_of(target)}?mode=ro&immutable=1", uri=True, isolation_level=None))


def _check_and_pace(known: Followed, target: Path) -> str:
    known.checks.begin()
    cpu = time.thread_time()
    note = _check(known.path, target)
    known.checks.passed(time.monotonic(), time.thread_time() - cpu)
    return note


def _check(source: Path, target: Path) -> str:
    """Run quick_check on the copy; return "ok" or a warning, or raise `ArtifactRefused` for damage."""
    try:
        with _open(target) as database:
            # A quarter faster. The file is private, so no program truncates it while it is mapped.
            database.execute(f"PRAGMA mmap_size={target.stat().st_size}")
            findings = [str(row[0]) for row in database.execute("PRAGMA quick_check")]
    except sqlite3.Error as problem:
        _refuse_damaged(source, problem)
        # The schema needs a function or module that we lack, which is not damage.
        return f"integrity not checked: {problem}"
    # Page corruption takes precedence over constraint violations.
    for finding in findings:
        if finding != "ok" and not BROKEN_RULE.match(finding):
            raise ArtifactRefused(f"{source} is damaged: {finding.splitlines()[-1]}")
    return "ok" if findings == ["ok"] else f"some rows violate a table constraint: {findings[0]}"


def _count(source: Path, database: Queryable, counter: GameCounter, read: ReadPage | None) -> Counted:
    try:
        if read is not None:
            return counter.count(database, read)
        return count_whole(database)
    except sqlite3.Error as problem:
        _refuse_damaged(source, problem)
        return Counted(GameCounts(None, None, f"its games are not counted: {problem}"), None)


def _refuse_damaged(source: Path, problem: sqlite3.Error) -> None:
    if reason := schema_too_new(problem):
        raise ArtifactRefused(f"{source}: {reason}") from None
    if sqlite_code(problem) in SQLITE_DAMAGE:
        raise ArtifactRefused(f"{source} is damaged: {problem}") from None


@contextmanager
def _synced(target: Path) -> Iterator[None]:
    """Sync a file repeatedly while it is written, to keep the final fsync on exit short."""
    failures: list[OSError] = []
    written = threading.Event()

    def sync() -> None:
        try:
            while not written.wait(SYNC_SECONDS):
                sync_data(descriptor)
            sync_file(descriptor)
        except OSError as problem:
            failures.append(problem)

    descriptor = os.open(target, os.O_RDWR | os.O_CLOEXEC)
    syncing = threading.Thread(target=sync)
    syncing.start()
    try:
        yield
    finally:
        written.set()
        syncing.join()
        os.close(descriptor)
    if failures:
        raise StoreError(f"{target} could not be synced: {failures[0].strerror}")


def answer(request: dict[str, Any]) -> Answer:
    """Run one request; errors are returned as replies."""
    try:
        return OPERATIONS[request.pop("operation")](**request)
    except RinggossipError as problem:
        return {"error": type(problem).__name__, "text": str(problem)}, b""
    except OSError as problem:
        return {"error": "StoreError", "text": str(store_error(problem, "the snapshot failed"))}, b""
    except Exception as problem:
        return {"error": "StoreError", "text": f"snapshot failed: {type(problem).__name__}: {problem}"}, b""


def _answer_snapshot(request: dict[str, Any], blob: bytes, lists: HashLists) -> Answer:
    """Run a request for a snapshot. Also if it fails, the reply has its cost and how it was followed."""
    start_follower()
    start = Usage.so_far()
    facts, hashes = answer(request | lists.decode(blob))
    used = Usage.so_far().since(start)
    used = used._replace(seconds=facts.get("seconds", used.seconds))  # without its sleeps
    is_local = False
    with suppress(KeyError, OSError, RuntimeError, RinggossipError):
        known = followed[Path(request["source"]).resolve()]
        burdens_server = known.tracker.is_on_volume and facts.get("full_pass", True)
        is_local = known.tracker.unwatched is None and not burdens_server
        is_large = known.path.stat().st_size > request["check_up_to"]
        facts["following"] = (is_large, *known.report())
    facts["cost"] = cost_of(used, writer_stall=facts.get("writer_stall", 0.0), is_local=is_local)
    return facts, b"" if "error" in facts else lists.encode(hashes=hashes)


def _reply(request: dict[str, Any], blob: bytes, lists: HashLists) -> Answer:
    """Serve only a peer of our release. The helper starts on first use, perhaps after an upgrade."""
    if request.pop("release", None) != __version__:
        text = f"ringgossip {__version__} was installed while this peer was running: restart the peer"
        return {"error": "SnapshotPostponed", "text": text}, b""
    if request["operation"] == "resume":
        start_follower()
        facts, _ = answer(request | lists.decode(blob))
        return facts, b"" if "error" in facts else lists.encode(hashes=b"")
    return _answer_snapshot(request, blob, lists) if blob else answer(request)


def read_requests(source: BinaryIO, requests: SimpleQueue[Answer]) -> None:
    """Queue requests until stdin closes or the parent process changes, then exit the process."""
    parent = os.getppid()
    descriptor = source.fileno()
    pending = bytearray()
    request: dict[str, Any] | None = None
    needed = 0
    while request is not None or len(pending) <= MAX_REQUEST_BYTES:
        ready, _, _ = select.select([descriptor], [], [], PARENT_CHECK_SECONDS)
        if os.getppid() != parent:
            break
        if not ready:
            continue
        got = os.read(descriptor, 1 << 16)
        if not got:
            break
        pending += got
        while True:
            if request is None:
                line, end, rest = pending.partition(b"\n")
                if not end:
                    break
                request, pending = json.loads(line), rest
                needed = request.pop("blob", 0)
            if len(pending) < needed:
                break
            requests.put((request, bytes(pending[:needed])))
            del pending[:needed]
            request = None
    for known in list(followed.values()):
        if known.hold is not None:
            known.release()  # Once the peer has stopped, its user may move the file.
    # Exit immediately: the main thread may be in a long copy that is no longer wanted.
    os._exit(0)


def main() -> None:
    """Serve requests until the parent process exits."""
    # Terminals and service managers signal the whole process group; the peer decides when we exit.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    out = os.fdopen(os.dup(1), "wb")
    # Redirect stdout, so that stray prints cannot corrupt the replies.
    os.dup2(2, 1)
    requests: SimpleQueue[Answer] = SimpleQueue()
    threading.Thread(target=read_requests, args=(sys.stdin.buffer, requests), daemon=True).start()
    lists = HashLists()
    while True:
        request, blob = requests.get()
        private = [PrivateFolder(*fields) for fields in request.pop("private", ())]
        with stated(private.copy):
            facts, blob = _reply(request, blob, lists)
        try:
            out.write(json.dumps({**facts, "blob": len(blob)}).encode() + b"\n")
            out.write(blob)
            out.flush()
        except BrokenPipeError:
            # The peer was killed. A normal exit would flush again and print an error.
            os._exit(0)


if __name__ == "__main__":
    main()
