"""The collecting process: it keeps the collected databases up to date while its peer runs.

A process of its own, at a low priority: hashing and copying games would hold up the
peer's loop. It is told in lines of JSON which sources there are, tells in lines of JSON
how far it is, and ends when its input does.
"""

import json
import os
import shutil
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ringgossip.collecting.games import Rules
from ringgossip.collecting.merging import Merger
from ringgossip.collecting.reading import Collected
from ringgossip.collecting.target import Source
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
            sources = (Source(origin, name, version, Path(path)) for origin, name, version, path in told)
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
        rules = [Rules(), *(Rules(root, tuple(by)) for root, by in settings["tables"])]
        self._mergers = [Merger(folder, each, settings["games_at_once"], orders.newest) for each in rules]
        self._orders = orders
        self._paused = ""
        self._troubles: dict[str, str] = {}
        self._compared: dict[str, float] = {}
        self._told = ""
        self._worked = True  # since we said last how far we are
        self._told_at = 0.0

    def run(self) -> None:
        """Go on until the orders end."""
        parent = os.getppid()  # A forked child of the peer may keep our input open after the peer died.
        while not self._orders.ended and os.getppid() == parent:
            self._orders.changed.clear()
            try:
                for merger in self._mergers:
                    merger.look_after_files()
                trouble = ""
            except (sqlite3.Error, OSError) as problem:
                trouble = str(problem)
            if trouble != self._troubles.pop(_OURS, ""):
                self._worked = True
            if trouble:
                self._troubles[_OURS] = trouble
            self._merge_all()
            for merger in self._mergers:
                merger.settle()
            self._tell(behind=0)
            if not self._orders.changed.is_set() and not self._compare_one():
                self._orders.changed.wait(LOOK_SECONDS)
        for merger in self._mergers:
            merger.close()

    def _merge_all(self) -> None:
        due = [
            (merger, source)
            for source in self._orders.sources.values()
            for merger in self._mergers
            if merger.is_due(source)
        ]
        try:
            for number, (merger, source) in enumerate(due):
                # With several rules, each file is read for all of them before the next one.
                following = next((other for each, other in due[number + 1 :] if each is merger), None)
                steps = merger.merge(self._orders.newest(source), following)
                if not self._work(source, steps, len(due) - number):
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
                    and self._compared.get(key, -COMPARE_SECONDS) + COMPARE_SECONDS <= now
                ):
                    self._work(source, merger.compare(source), 0, _REST)
                    self._compared[key] = time.monotonic()
                    return True
        return False

    def _work(self, source: Source, steps: Iterator[int], behind: int, rest: float = 0.0) -> bool:
        """Do all steps, resting so many times as long as each took; False if there is no room for more."""
        self._worked = True
        try:
            while True:
                if self._orders.ended or not self._is_room(behind):
                    return False
                begun = time.monotonic()
                if next(steps, None) is None:
                    break
                for merger in self._mergers:
                    merger.settle(_UNSEEN_SECONDS)
                self._tell(behind)
                # What is new does not wait for what may have changed.
                if rest and self._orders.changed.wait((time.monotonic() - begun) * rest):
                    self._orders.changed.clear()
                    self._merge_all()
            self._troubles.pop(source.key, None)
        except (sqlite3.Error, OSError, OperationFailed) as problem:
            self._troubles[source.key] = str(problem)
        finally:
            steps.close()  # type: ignore[attr-defined]
        return True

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
        left_out: dict[str, int] = {}
        for each in progress:
            for reason, count in each.reasons().items():
                left_out[reason] = left_out.get(reason, 0) + count
        here = self._orders.sources
        names = sorted({name for each in progress for name in each.targets()})
        told = json.dumps(
            {
                "databases": [Collected(self._folder / f"{name}.db").as_dict() for name in names],
                "left_out": left_out,
                # Of which no table is collected.
                "refused": {
                    key: why
                    for key, why in refused[0].items()
                    if key in here and all(key in each for each in refused)
                },
                "paused": self._paused,
                "behind": behind,
                "troubles": self._troubles,
            }
        )
        if told != self._told:
            sys.stdout.write(f"{told}\n")
            sys.stdout.flush()
        self._told, self._told_at = told, now


def main() -> None:
    """Read the settings from the first line, then do as we are told."""
    settings = json.loads(sys.stdin.readline())
    os.nice(NICENESS)
    orders = _Orders()
    threading.Thread(target=orders.hear, daemon=True).start()
    # If the peer was killed, nobody hears us: what is not collected yet will be by the next process.
    with suppress(BrokenPipeError):
        Collecting(Path(settings["folder"]), settings, orders).run()
        sys.stdout.flush()
    os._exit(0)  # The thread that hears may wait for a line still, and Python would stumble over it.
