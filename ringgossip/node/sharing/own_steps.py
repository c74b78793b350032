"""What `wait --all --delivered` does on a machine of a job, whose folder has its own part of a broken step.

The program would resume from that part, because it has the highest number. No rule may touch a user's files,
so they are only named, unless the user has given `--set-aside`.
"""

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import trio

from ringgossip.content.order import numbers, template
from ringgossip.content.record import Life, Record
from ringgossip.content.saves import partners_of
from ringgossip.content.steps import KIND, Step
from ringgossip.errors import TimedOut
from ringgossip.node.engine import Engine
from ringgossip.node.sharing.watcher import SharedFolder
from ringgossip.protocol.sharing.resuming import ResumePoint, resume_points
from ringgossip.storage.delivery.swapping import set_aside
from ringgossip.storage.files.disk import store_error

_LATE_SHARE: Final = 15.0  # seconds in which a living machine publishes what it had saved when the job died
_FAILURE_NOTICED: Final = 120.0  # seconds in which a dead member is declared so, also on a busy machine
_POLL: Final = 0.25


class OwnSteps:
    """The jobs on several machines, and their steps in this node's `mirrors`."""

    def __init__(self, engine: Engine, mirrors: list[SharedFolder]) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._mirrors = mirrors

    def is_lost(self, record: Record) -> bool:
        """Return whether neither a living node nor the bucket has a version."""
        return self._query.counting_of([record]) is None

    async def resume_points(self, deadline: float) -> list[ResumePoint]:
        """Return them once no step is about to be completed or lost, so that all machines agree."""
        began = trio.current_time()
        while True:
            points = list(resume_points(self._query.steps, self.is_lost))
            now = trio.current_time()
            absent = (name for point in points for step in point.broken for name in step.absent_machines())
            if any(self._may_be_lost(file) for point in points for file in point.step.saved):
                longest = _FAILURE_NOTICED
            else:
                longest = _LATE_SHARE if any(self._query.is_living(name, now) for name in absent) else 0.0
            if now >= min(began + longest, (began + deadline) / 2):
                return points
            await trio.sleep(_POLL)

    def _may_be_lost(self, record: Record) -> bool:
        """A machine that has just died still counts as a holder of what it had no time to send."""
        query = self._query
        if query.is_ours(record) or query.holds(record) or not query.wanting(record):
            return False
        return list(map(query.name_of, query.confirmed_holders(record))) == [record.origin]

    async def partial_folders(self, point: ResumePoint) -> dict[Path, str]:
        """Return the folders here that a program would prefer to that point, each with what it lacks."""
        whole = self._query.steps.like(point.step.folder).keys() - {step.folder for step in point.broken}
        whole = {folder for folder in whole if self._query.steps.inside(folder)}
        tops = [mirror.share.folder for mirror in self._mirrors]
        return await self._engine.pools.index.call(
            lambda: {path: why for top in tops for path, why in _partial_folders(top, point, whole)}
        )

    async def set_aside(self, point: ResumePoint, folders: list[Path], deadline: float) -> dict[Path, Path]:
        """Rename these folders, end the names of the broken steps, and return the backups.

        The job will save the same step again. Its old files would then complete the first new share.
        """
        backups = {folder: await self.rename(folder) for folder in folders}
        for mirror in self._mirrors:
            await mirror.next_scan()
        engine = self._engine
        with trio.move_on_at(deadline):
            while records := [record for step in point.broken for record in self._ours_to_end(step)]:
                with engine.together():
                    for record in records:
                        engine.perform(engine.core.expire(record, Life(expired=True), trio.current_time()))
                await trio.sleep(_POLL)
            return backups
        raise TimedOut("the partial step is renamed, but this node could not yet end its names: try again")

    async def rename(self, path: Path) -> Path:
        """Make a hidden backup of a user's file or folder, and return it. Raises `OperationFailed`."""
        try:
            return await self._engine.pools.index.call(partial(set_aside, path))
        except OSError as error:
            raise store_error(error, f"{path} cannot be set aside") from None

    def _ours_to_end(self, step: Step) -> list[Record]:
        """A living machine ends its own part, with its own `--set-aside`."""
        query, now = self._query, trio.current_time()
        return [
            record
            for record in (query.steps.inside(step.folder) if self._mirrors else ())
            if record.origin == self._engine.core.name or not query.is_living(record.origin, now)
            if query.may_publish(KIND, record.name)
            and not (record.life.pinned or record.life.offloaded or query.is_pinned(record.key))
        ]

    def overwritten_for(self, step: Step) -> list[tuple[Path, Record]]:
        """Return the files outside a step that its save has overwritten, such as `latest`."""
        files = self._ours_to_end(step)
        outside = {name for file in files for name in partners_of(file) if not name.startswith(step.folder)}
        records = filter(None, (self._query.latest(KIND, name) for name in sorted(outside)))
        authors = {file.origin for file in files}
        return [
            (mirror.share.folder / record.name, record)
            for record in records
            if record.origin in authors and record.sequence > record.life.since + 1
            if any(name.startswith(step.folder) for name in partners_of(record))
            for mirror in self._mirrors[:1]
        ]


def _partial_folders(top: Path, point: ResumePoint, whole: set[str]) -> Iterator[tuple[Path, str]]:
    """Blocks. A step whose files are all cut, or that has none yet, is only on the disk."""
    last = point.step.folder
    broken = {step.folder: why for step, why in point.broken.items()}
    siblings = next(os.walk(top / point.step.parent), ("", [], []))[1]
    for folder in (f"{point.step.parent}{name}/" for name in siblings):
        if template(folder) == template(last) and numbers(folder) > numbers(last) and folder not in whole:
            broken.setdefault(folder, f"no machine has finished {folder}")
    return ((top / folder, why) for folder, why in sorted(broken.items()) if (top / folder).is_dir())
