"""The collector process: keeps the collected databases up to date while its peer runs.

It is a separate, low-priority process because hashing and copying games would stall the peer's event loop. It
reads the list of sources as JSON lines from standard input, writes progress as JSON lines to standard output,
and exits when its input ends. It also reports the source that it is reading, so that the peer knows which one
to blame if the process is killed.
"""

import json
import os
import sqlite3
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any, Final

from ringgossip._base import disks
from ringgossip._base.backoff import Backoff
from ringgossip._base.paths import exists
from ringgossip._base.text import bytes_text
from ringgossip._base.volumes import Volume
from ringgossip.errors import OperationFailed
from ringgossip.games.collecting.faults import describe
from ringgossip.games.collecting.games import MAX_DATABASES, MAX_GAME_BYTES, Rules
from ringgossip.games.collecting.merging import Merger
from ringgossip.games.collecting.reading import Collected
from ringgossip.games.collecting.source import Source, SourceReplaced

STOP_SECONDS: Final = 0.5  # A peer must stop within 2 s, and an abrupt exit loses no data.
NICENESS: Final = 5
POLL_SECONDS: Final = 2.0  # interval for checking the collected files and retrying failures
# The scan for changed rows runs at most 10 % of the time, and once per `COMPARE_SECONDS` per source.
_COMPARE_PAUSE_FACTOR: Final = 9.0
COMPARE_SECONDS: Final = 60.0
_OURS: Final = "collected/"  # key in `errors` for errors that are not a source's
_UNSEEN_SECONDS: Final = 20.0  # how long a new database is bulk-loaded before readers see it
_REPORT_SECONDS: Final = 0.25
_MAX_BACKOFF: Final = 60.0
MAX_NAMED: Final = 100  # skipped games listed in a report; all are counted


@dataclass(frozen=True, slots=True)
class _Failure:
    """Consecutive failed attempts to read one source."""

    reason: str  # empty while the failures are too few to report
    count: int
    source: Source
    retry_at: float


@dataclass(slots=True)
class _Orders:
    """The latest list of sources from the peer, updated by the input thread."""

    changed: threading.Event = field(default_factory=threading.Event)
    sources: dict[str, Source] = field(default_factory=dict)  # by key; replaced as a whole
    ended: bool = False

    def hear(self) -> None:
        """Read source lists until the input ends, then exit the process after `STOP_SECONDS`."""
        for line in sys.stdin:
            listed = json.loads(line)["sources"]
            sources = (
                Source(origin, name, version, Path(path), tuple(verified), epoch)
                for origin, name, version, epoch, path, *verified in listed
            )
            self.sources = {source.key: source for source in sources}
            self.changed.set()
        self.ended = True
        self.changed.set()
        time.sleep(STOP_SECONDS)
        os._exit(0)

    def newest(self, source: Source) -> Source:
        """Return the latest known version of a source."""
        return self.sources.get(source.key, source)


class Collecting:
    """The main loop: merges new versions batch by batch, and scans old rows for changes when idle."""

    def __init__(self, folder: Path, settings: dict[str, Any], orders: _Orders) -> None:
        self._folder = folder
        self._volume = Volume(map(Path, settings.get("folders", ())), settings.get("size_bytes"))
        self._min_free = int(settings["min_free_bytes"])
        games = Rules(
            max_game_bytes=settings.get("max_game_bytes", MAX_GAME_BYTES),
            max_databases=settings.get("max_databases", MAX_DATABASES),
        )
        rules = [games, *(replace(games, root=root, by=tuple(by)) for root, by in settings["tables"])]
        self._mergers = [Merger(folder, each, settings["games_at_once"], orders.newest) for each in rules]
        self._orders = orders
        self._paused = ""
        self._folder_error = ""
        self._failures: dict[tuple[Merger, str], _Failure] = {}
        self._sources: dict[str, Source] = {}  # the sources at the last report
        self._compared: dict[str, float] = {}
        self._last_report: dict[str, Any] = {}
        self._worked = True  # Whether any work was done since the last report.
        self._reported_at = 0.0

    def run(self) -> None:
        """Run until the input ends or the peer dies."""
        parent = os.getppid()  # A forked child of the peer may keep our input open after the peer died.
        # Wait for the first list of sources, or the first report would wrongly say that all is collected.
        self._orders.changed.wait(POLL_SECONDS)
        while not self._orders.ended and os.getppid() == parent:
            self._orders.changed.clear()
            resets = self._resets()
            error = self._for_each_merger(Merger.check_files)
            self._worked |= self._resets() != resets
            self._merge_all()
            error = self._for_each_merger(Merger.settle) or error
            if error != self._folder_error or self._sources is not self._orders.sources:
                self._folder_error, self._sources, self._worked = error, self._orders.sources, True
                self._failures = {at: each for at, each in self._failures.items() if at[1] in self._sources}
            self._report_collected()
            self._report(behind=0)
            if not self._orders.changed.is_set() and not self._compare_one():
                self._orders.changed.wait(POLL_SECONDS)
        for merger in self._mergers:
            merger.close()

    def _resets(self) -> int:
        return sum(merger.progress.resets for merger in self._mergers)

    def _for_each_merger(self, work: Callable[[Merger], None]) -> str:
        """Call `work` on every merger; return the cause of the last failure, or an empty string."""
        cause = ""
        for merger in self._mergers:
            try:
                work(merger)
            except Exception as error:
                cause = describe(error)
        return cause

    def _may_try(self, merger: Merger, source: Source) -> bool:
        """Return False while the peer verifies the file, and during the backoff after it failed."""
        if source.verified == ():
            return False
        failure = self._failures.get((merger, source.key))
        return failure is None or failure.source != source or failure.retry_at <= time.monotonic()

    def _merge_all(self) -> None:
        due = [
            (merger, source)
            for source in self._orders.sources.values()
            for merger in self._mergers
            if merger.is_due(source) and self._may_try(merger, source)
        ]
        try:
            for number, (merger, source) in enumerate(due):
                # With several rules, each file is read for all of them before the next one.
                following = next((other for each, other in due[number + 1 :] if each is merger), None)
                newest = self._orders.sources.get(source.key)
                if newest is None:
                    continue  # It was unlisted meanwhile.
                steps = merger.merge(newest, following)
                if not self._work(merger, newest, steps, len(due) - number):
                    return
        finally:
            for merger in self._mergers:
                merger.let_go()

    def _compare_one(self) -> bool:
        """Scan one source for changed rows; return False if none is due."""
        now = time.monotonic()
        for source in self._orders.sources.values():
            for merger in self._mergers:
                key = f"{id(merger)} {source.key}"
                if (
                    merger.is_unchecked(source)
                    and not merger.is_due(source)
                    and self._may_try(merger, source)
                    and self._compared.get(key, -COMPARE_SECONDS) + COMPARE_SECONDS <= now
                ):
                    self._work(merger, source, merger.compare(source), 0, _COMPARE_PAUSE_FACTOR)
                    self._compared[key] = time.monotonic()
                    return True
        return False

    def _work(
        self, merger: Merger, source: Source, steps: Iterator[int], behind: int, rest: float = 0.0
    ) -> bool:
        """Run all steps, pausing `rest` times as long as each took; return False on low disk or shutdown."""
        self._worked = True
        try:
            while True:
                if self._orders.ended or not self._has_space(behind):
                    return False
                begun = time.monotonic()
                _send({"reading": source.key})
                if next(steps, None) is None:
                    break
                self._failures.pop((merger, source.key), None)
                self._for_each_merger(lambda each: each.settle(_UNSEEN_SECONDS))
                self._report(behind)
                # New versions take priority over the scan for changes.
                if rest and self._orders.changed.wait((time.monotonic() - begun) * rest):
                    self._orders.changed.clear()
                    self._merge_all()
            self._failures.pop((merger, source.key), None)
        except BrokenPipeError:
            raise
        except Exception as error:  # One bad source must not stop the others.
            self._failed(merger, source, error)
        finally:
            steps.close()  # type: ignore[attr-defined]
            _send({"reading": ""})
        return True

    def _failed(self, merger: Merger, source: Source, error: Exception) -> None:
        before = self._failures.get((merger, source.key))
        count = 1 if before is None else before.count + 1
        # Expected: a new version can replace the file before the peer reports it.
        tolerated = 3 if isinstance(error, SourceReplaced | FileNotFoundError) else 1
        retry_at = time.monotonic() + Backoff(1.0, _MAX_BACKOFF).delay(count)
        reason = describe(error) if count > tolerated else ""
        self._failures[merger, source.key] = _Failure(reason, count, source, retry_at)

    def _has_space(self, behind: int) -> bool:
        free = self._volume.limit(self._folder, disks.usage(self._folder)).free
        self._paused = ""
        if free < self._min_free:
            least = bytes_text(self._min_free)
            self._paused = (
                f"{self._folder} has {bytes_text(free)} free, and less than {least} pauses collecting"
            )
            self._report(behind)
        return not self._paused

    def _report_collected(self) -> None:
        """Report the versions that are fully collected, so that the peer may evict them."""
        if self._worked and not self._folder_error:
            sources = self._orders.sources.values()
            done = [each for each in sources if not any(merger.is_due(each) for merger in self._mergers)]
            _send({"read": [(source.key, source.version) for source in done]})

    def _report(self, behind: int) -> None:
        """Send a progress report if it has changed."""
        if not behind and not self._worked:
            return
        self._worked = behind > 0
        now = time.monotonic()
        if behind and not self._paused and now - self._reported_at < _REPORT_SECONDS:
            return
        progress = [merger.progress for merger in self._mergers]
        refused = [each.refused() for each in progress]
        here = self._orders.sources
        left_out: dict[str, int] = {}
        for each in progress:
            for reason, count in each.reasons(here).items():
                left_out[reason] = left_out.get(reason, 0) + count
        targets = {name for each in progress for name in each.targets()}
        # A new database is loaded under a hidden name, and no reader could open its path yet.
        names = sorted(name for name in targets if exists(self._folder / f"{name}.db"))
        errors = {key: each.reason for (_, key), each in self._failures.items() if each.reason}
        if self._folder_error:
            errors[_OURS] = self._folder_error
        databases = []
        for name in names:
            try:
                databases.append(Collected(self._folder / f"{name}.db").as_dict())
            except (OperationFailed, sqlite3.Error) as error:
                errors.setdefault(_OURS, describe(error))
                self._worked = True  # Retry with the next report.
        skipped = (
            {"source": key, "game_id": id_, "reason": reason}
            for key in here
            for each in progress
            for id_, reason in each.skipped(key, MAX_NAMED)
        )
        report = {
            "databases": databases,
            "left_out": left_out,
            "skipped": list(islice(skipped, MAX_NAMED)),
            # A source is reported as refused only if every collection rule refuses it.
            "refused": {
                key: why
                for key, why in refused[0].items()
                if key in here and all(key in each for each in refused)
            },
            "paused": self._paused,
            "behind": behind,
            "troubles": errors,
        }
        if report != self._last_report:
            _send(report)
        self._last_report, self._reported_at = report, now


def _send(message: dict[str, Any]) -> None:
    sys.stdout.write(f"{json.dumps(message)}\n")
    sys.stdout.flush()


def main() -> None:
    """Read the settings from the first input line, then run the collector."""
    if not (first := sys.stdin.readline()):
        return  # The peer was killed while this process was starting.
    settings = json.loads(first)
    os.nice(NICENESS)
    orders = _Orders()
    threading.Thread(target=orders.hear, daemon=True).start()
    # The pipe breaks if the peer was killed; the next collector process resumes the work.
    with suppress(BrokenPipeError):
        try:
            Collecting(Path(settings["folder"]), settings, orders).run()
        except BrokenPipeError:
            raise
        except Exception as error:
            traceback.print_exc()
            _send({"fatal": describe(error)})
            os._exit(1)
    os._exit(0)  # Skip interpreter shutdown, which can fail while the input thread is blocked on stdin.
