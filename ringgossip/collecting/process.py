"""The collecting process: it keeps the collected databases up to date while its peer runs.

A process of its own, at a low priority: hashing and copying games would hold up the
peer's loop. It is told in lines of JSON which sources there are, tells in lines of JSON
how far it is, and ends when its input does. It also says which source it is reading, so
that the peer knows which one to blame if the process is killed.
"""

import json
import os
import shutil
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

from ringgossip.collecting.faults import describe
from ringgossip.collecting.games import MAX_GAME_BYTES, Rules
from ringgossip.collecting.merging import Merger
from ringgossip.collecting.reading import Collected
from ringgossip.collecting.source import Source, SourceReplaced
from ringgossip.errors import OperationFailed
from ringgossip.text import bytes_text

STOP_SECONDS: Final = 0.5  # A peer leaves within 2 s, and a crash at any instant costs nothing.
NICENESS: Final = 5
LOOK_SECONDS: Final = 2.0  # at our own files, and at what went wrong
# Comparing old rows takes at most a tenth of the time, and of one source as seldom as this.
_REST: Final = 9.0
COMPARE_SECONDS: Final = 60.0
_OURS: Final = "collected/"  # whose trouble it is, if no source's
_UNSEEN_SECONDS: Final = 20.0  # so long a new database is filled before readers see it
_TELL_SECONDS: Final = 0.25
_MAX_BACKOFF: Final = 60.0
MAX_NAMED: Final = 100  # skipped games in a report; all are counted


@dataclass(frozen=True, slots=True)
class _Failure:
    """Consecutive failed attempts to read one source."""

    reason: str  # empty while the failures are too few to report
    count: int
    source: Source
    retry_at: float


@dataclass(slots=True)
class _Orders:
    """What we were told last; filled by a thread."""

    changed: threading.Event = field(default_factory=threading.Event)
    sources: dict[str, Source] = field(default_factory=dict)  # by key; replaced as a whole
    ended: bool = False

    def hear(self) -> None:
        """Listen until the input ends."""
        for line in sys.stdin:
            told = json.loads(line)["sources"]
            sources = (
                Source(origin, name, version, Path(path), tuple(verified))
                for origin, name, version, path, *verified in told
            )
            self.sources = {source.key: source for source in sources}
            self.changed.set()
        self.ended = True
        self.changed.set()
        time.sleep(STOP_SECONDS)
        os._exit(0)

    def newest(self, source: Source) -> Source:
        """Return the version of a source that we were told last."""
        return self.sources.get(source.key, source)


class Collecting:
    """Merges what is due, one transaction after the other, and compares old rows when nothing is."""

    def __init__(self, folder: Path, settings: dict[str, Any], orders: _Orders) -> None:
        self._folder = folder
        self._least_free = int(settings["min_free_bytes"])
        games = Rules(max_game_bytes=settings.get("max_game_bytes", MAX_GAME_BYTES))
        rules = [games, *(replace(games, root=root, by=tuple(by)) for root, by in settings["tables"])]
        self._mergers = [Merger(folder, each, settings["games_at_once"], orders.newest) for each in rules]
        self._orders = orders
        self._paused = ""
        self._folder_error = ""
        self._failures: dict[tuple[Merger, str], _Failure] = {}
        self._sources: dict[str, Source] = {}  # as last reported on
        self._compared: dict[str, float] = {}
        self._told: dict[str, Any] = {}
        self._worked = True  # since we said last how far we are
        self._told_at = 0.0

    def run(self) -> None:
        """Go on until the orders end."""
        parent = os.getppid()  # A forked child of the peer may keep our input open after the peer died.
        self._orders.changed.wait(LOOK_SECONDS)  # Without the sources, a report would say that all is done.
        while not self._orders.ended and os.getppid() == parent:
            self._orders.changed.clear()
            error = self._for_each_merger(Merger.look_after_files)
            self._merge_all()
            error = self._for_each_merger(Merger.settle) or error
            if error != self._folder_error or self._sources is not self._orders.sources:
                self._folder_error, self._sources, self._worked = error, self._orders.sources, True
                self._failures = {at: each for at, each in self._failures.items() if at[1] in self._sources}
            self._tell_read()
            self._tell(behind=0)
            if not self._orders.changed.is_set() and not self._compare_one():
                self._orders.changed.wait(LOOK_SECONDS)
        for merger in self._mergers:
            merger.close()

    def _for_each_merger(self, work: Callable[[Merger], None]) -> str:
        """Return the cause of the last failure, if any."""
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
        """Look for late changes in one source; False if none is due."""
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
                    self._work(merger, source, merger.compare(source), 0, _REST)
                    self._compared[key] = time.monotonic()
                    return True
        return False

    def _work(
        self, merger: Merger, source: Source, steps: Iterator[int], behind: int, rest: float = 0.0
    ) -> bool:
        """Do all steps, resting so many times as long as each took; False if there is no room for more."""
        self._worked = True
        try:
            while True:
                if self._orders.ended or not self._is_room(behind):
                    return False
                begun = time.monotonic()
                _say({"reading": source.key})
                if next(steps, None) is None:
                    break
                self._failures.pop((merger, source.key), None)
                self._for_each_merger(lambda each: each.settle(_UNSEEN_SECONDS))
                self._tell(behind)
                # What is new does not wait for what may have changed.
                if rest and self._orders.changed.wait((time.monotonic() - begun) * rest):
                    self._orders.changed.clear()
                    self._merge_all()
            self._failures.pop((merger, source.key), None)
        except BrokenPipeError:
            raise
        except Exception as error:  # Whatever is wrong with one source, the others are collected.
            self._failed(merger, source, error)
        finally:
            steps.close()  # type: ignore[attr-defined]
            _say({"reading": ""})
        return True

    def _failed(self, merger: Merger, source: Source, error: Exception) -> None:
        before = self._failures.get((merger, source.key))
        count = 1 if before is None else before.count + 1
        # It is normal that a new version replaces the file before the peer has said so.
        tolerated = 3 if isinstance(error, SourceReplaced | FileNotFoundError) else 1
        retry_at = time.monotonic() + min(2.0 ** min(count - 1, 10), _MAX_BACKOFF)
        reason = describe(error) if count > tolerated else ""
        self._failures[merger, source.key] = _Failure(reason, count, source, retry_at)

    def _is_room(self, behind: int) -> bool:
        free = shutil.disk_usage(self._folder).free
        self._paused = ""
        if free < self._least_free:
            least = bytes_text(self._least_free)
            self._paused = (
                f"{self._folder} has {bytes_text(free)} free, and less than {least} pauses collecting"
            )
            self._tell(behind)
        return not self._paused

    def _tell_read(self) -> None:
        """Say which versions are collected completely, so that the peer may evict them."""
        if self._worked and not self._folder_error:
            sources = self._orders.sources.values()
            done = [each for each in sources if not any(merger.is_due(each) for merger in self._mergers)]
            _say({"read": [(source.key, source.version) for source in done]})

    def _tell(self, behind: int) -> None:
        """Say how far we are, if that is new."""
        if not behind and not self._worked:
            return
        self._worked = behind > 0
        now = time.monotonic()
        if behind and not self._paused and now - self._told_at < _TELL_SECONDS:
            return
        progress = [merger.progress for merger in self._mergers]
        refused = [each.refused() for each in progress]
        here = self._orders.sources
        left_out: dict[str, int] = {}
        for each in progress:
            for reason, count in each.reasons(here).items():
                left_out[reason] = left_out.get(reason, 0) + count
        names = sorted({name for each in progress for name in each.targets()})
        troubles = {key: each.reason for (_, key), each in self._failures.items() if each.reason}
        if self._folder_error:
            troubles[_OURS] = self._folder_error
        databases = []
        for name in names:
            try:
                databases.append(Collected(self._folder / f"{name}.db").as_dict())
            except (OperationFailed, sqlite3.Error) as error:
                troubles.setdefault(_OURS, describe(error))
                self._worked = True  # Ask again.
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
            # Of which no table is collected.
            "refused": {
                key: why
                for key, why in refused[0].items()
                if key in here and all(key in each for each in refused)
            },
            "paused": self._paused,
            "behind": behind,
            "troubles": troubles,
        }
        if report != self._told:
            _say(report)
        self._told, self._told_at = report, now


def _say(message: dict[str, Any]) -> None:
    sys.stdout.write(f"{json.dumps(message)}\n")
    sys.stdout.flush()


def main() -> None:
    """Read the settings from the first line, then do as we are told."""
    settings = json.loads(sys.stdin.readline())
    os.nice(NICENESS)
    orders = _Orders()
    threading.Thread(target=orders.hear, daemon=True).start()
    # If the peer was killed, nobody hears us: what is not collected yet will be by the next process.
    with suppress(BrokenPipeError):
        try:
            Collecting(Path(settings["folder"]), settings, orders).run()
        except BrokenPipeError:
            raise
        except Exception as error:
            traceback.print_exc()
            _say({"fatal": describe(error)})
            os._exit(1)
    os._exit(0)  # The thread that hears may wait for a line still, and Python would stumble over it.
