"""What `wait --all --delivered` does on a trainer whose folder has a step that is not whole.

That is its own part of a job's broken step, or a save that was killed. The program would resume from it,
because it has the highest number. No rule may touch a user's files, so they are only named. `--set-aside`
hides a job's step, but ends nothing in doubt: the step to resume from is in the folder first, and the bucket
has been read.
"""

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.clock import wall_time
from ringgossip.checkpoints.observed_folder import AnyFolder
from ringgossip.checkpoints.rules.mirror.resuming import (
    ResumePoint,
    broken_step_of,
    earlier_pointer,
    partial_steps,
    resume_points,
    why_out_of_reach,
)
from ringgossip.content.named_paths import named_path
from ringgossip.content.order import numbers, pattern_of
from ringgossip.content.pointers import IS_SYMLINK, MAX_POINTER_BYTES
from ringgossip.content.record import Record
from ringgossip.content.steps import KIND, Step, numbered_folders
from ringgossip.errors import OperationFailed, TimedOut
from ringgossip.folders.writing.swapping import set_aside
from ringgossip.identity.member import MemberState
from ringgossip.problems import Problem
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import store_error

_LATE_PART: Final = 15.0  # seconds in which a living machine publishes what it had saved when the job died
_FAILURE_NOTICED: Final = 120.0  # seconds in which a dead member is declared so, also on a busy machine
_POLL: Final = 0.25


class OwnSteps:
    """The jobs on several machines, and their steps in this node's `mirrors`."""

    def __init__(self, engine: Engine, mirrors: list[AnyFolder]) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._mirrors = mirrors

    def current_points(self) -> list[ResumePoint]:
        """Return where each job can resume, as far as this node knows now."""
        return list(resume_points(self._query.steps, self._query.is_lost))

    async def resume_points(self, deadline: float) -> list[ResumePoint]:
        """Return them once no step is about to be completed or lost, so that all machines agree."""
        began = trio.current_time()
        while True:
            points = self.current_points()
            now = trio.current_time()
            broken = [step for point in points for step in point.broken]
            others = {name for step in broken for name in step.machines} - {self._engine.core.name}
            absent = {name for step in broken for name in step.absent_machines()}
            living = [name for name in others | absent if self._query.is_living(name, now)]
            may_be_lost = any(self._may_be_lost(file) for point in points for file in point.step.saved)
            if may_be_lost or not all(map(self._answers, others.intersection(living))):
                longest = _FAILURE_NOTICED
            else:
                longest = _LATE_PART if living else 0.0
            if now >= min(began + longest, (began + deadline) / 2):
                return points
            await trio.sleep(_POLL)

    def _answers(self, name: str) -> bool:
        """Return whether a node is known to run. A suspected one, or one not met since the start, is not."""
        peer = self._query.peer_named(name)
        member = None if peer is None else self._query.member(peer)
        if member is None or member.state is MemberState.SUSPECT:
            return False
        return self._query.is_living(name, trio.current_time())

    def _may_be_lost(self, record: Record) -> bool:
        """A machine that has just died still counts as a holder of what it had no time to send."""
        query = self._query
        if query.is_ours(record) or query.holds(record) or not query.our_verdict(record):
            return False
        return list(map(query.name_of, query.holders_of_this_or_later(record))) == [record.origin]

    async def partial_folders(self, point: ResumePoint) -> dict[Path, str]:
        """Return the folders here that a program would prefer to that point, each with what it lacks."""
        whole = self._query.steps.like(point.step.folder).keys() - {step.folder for step in point.broken}
        whole = {folder for folder in whole if self._query.steps.inside(folder)}
        tops = [mirror.share.folder for mirror in self._mirrors]
        return await self._engine.pools.index.call(
            lambda: {path: why for top in tops for path, why in _partial_folders(top, point, whole)}
        )

    def killed_saves(self, points: list[ResumePoint]) -> list[str]:
        """Return warnings for truncated or empty steps after the last listed one, in series without a job.

        They are never set aside: another program on this machine may be about to finish one.
        """
        names = [record.name for record in self._query.listed(KIND)] if self._mirrors else []
        last: dict[tuple[str, str], tuple[int, ...]] = {}
        for step in {step for name in names for step in (*numbered_folders(name), name)}:
            last[_series(step)] = max(numbers(step), last.get(_series(step), ()))
        for point in points:
            last.pop(_series(point.step.folder), None)
        killed: dict[Path, str] = {}
        for mirror in self._mirrors:
            for name, why in mirror.truncated_names().items():
                steps = (step for step in (*numbered_folders(name), name) if _series(step) in last)
                if later := next((step for step in steps if numbers(step) > last[_series(step)]), None):
                    killed.setdefault(mirror.share.folder / later, f"{name} is not whole ({why})")
        return [f"{why}, so move {path} away if its save was killed" for path, why in killed.items()]

    def require_certainty(self, point: ResumePoint, delivered: list[Record]) -> None:
        """Raise `OperationFailed` if the steps after a point may be needed, or may be whole after all.

        `delivered` are the files of the point that this node should have in its folder by now.
        """
        refusal = f"nothing is set aside after {point.step.folder}"
        for file in delivered:
            if self._query.winning_version([file]) is None:
                why = why_out_of_reach(self._query, file)
                raise OperationFailed(f"{refusal}, because {file.name} is missing: {why}")
        if self._query.first_read_warning(trio.current_time()):
            raise OperationFailed(
                f"{refusal}, because the bucket is unread, and may have the rest of a later step: see "
                "`ringgossip status`, and try again; or wait without --set-aside, and move that step away"
            )

    async def set_aside(self, point: ResumePoint, folders: list[Path], deadline: float) -> dict[Path, Path]:
        """Rename these folders, end the names of the broken steps, and return the backups.

        The job will save the same step again. Its old files would then complete the first new part.
        """
        backups = {folder: await self.rename(folder) for folder in folders}
        for mirror in self._mirrors:
            await mirror.next_scan()
        with trio.move_on_at(deadline):
            while records := [record for step in point.broken for record in self._ours_to_end(step)]:
                self._engine.expire(records)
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
        return list(filter(self._may_end, self._query.steps.inside(step.folder)))

    def _may_end(self, record: Record) -> bool:
        """A living machine ends its own part, with its own `--set-aside`."""
        query = self._query
        if not self._mirrors or record.attrs.pinned or record.attrs.offloaded or query.is_pinned(record.key):
            return False
        is_ours_to_end = record.origin == self._engine.core.name or not self._answers(record.origin)
        return is_ours_to_end and query.may_publish(KIND, record.name)

    def overwritten_after(self, point: ResumePoint) -> list[tuple[Path, Record]]:
        """Return the files outside the steps that a broken save has overwritten, such as `latest`."""
        query = self._query
        return [
            (self._mirrors[0].share.folder / record.name, record)
            for record in query.listed(KIND)
            if broken_step_of(record, point, query.steps)
            if query.latest(KIND, record.name) == record and self._may_end(record)
        ]

    async def write_back(self, path: Path, later: Record, point: ResumePoint, deadline: float) -> bool:
        """Give our own pointer its earlier content without a copy of that; return whether that worked."""
        if later.size > MAX_POINTER_BYTES or not self._query.is_ours(later):
            return False
        broken = broken_step_of(later, point, self._query.steps)
        call = self._engine.pools.index.call
        try:
            linked = named_path(later).encode() if IS_SYMLINK in later.metadata else b""
            content = earlier_pointer(linked or await call(path.read_bytes), later, broken, point.step)
            if content is None:
                return False
            if linked:
                await call(partial(_relink, path, self._mirrors[0].share.folder / content.decode()))
            else:
                await call(partial(_replace, path, content))
        except FileNotFoundError:
            return False
        except OSError as error:
            raise store_error(error, f"{path} cannot be given its earlier content") from None
        await self._mirrors[0].send(later.name, deadline)
        return True


def partial_step_warnings(engine: Engine) -> list[Problem]:
    """Return a warning for each job whose last step lacks files, if this node shares or delivers models."""
    config = engine.config
    if KIND not in {rule.kind for rule in config.deliver} | {share.kind for share in config.share}:
        return []

    def path_of(record: Record) -> str:
        """Return the path of a file of ours, if only one folder can have it."""
        shares = (share for share in config.share if share.mirror and share.kind == record.kind)
        folders = {share.folder.absolute() for share in shares}
        is_known = len(folders) == 1 and record.origin == engine.core.name
        return str(folders.pop() / record.name) if is_known else ""

    return partial_steps(engine.core.query.steps, wall_time(), path_of)


def _replace(path: Path, content: bytes) -> None:
    """Blocks. A scan that found the file deleted would count its new content as part of the broken save."""
    set_aside(path)
    path.write_bytes(content)


def _relink(path: Path, target: Path) -> None:
    """Like `_replace`, for a symlink to a step."""
    set_aside(path)
    path.symlink_to(os.path.relpath(target, path.parent))


def _series(step: str) -> tuple[str, str]:
    """Return the folder that a step is in, and its pattern: one seed of a sweep does not follow another."""
    return step.removesuffix("/").rpartition("/")[0], pattern_of(step)


def _partial_folders(top: Path, point: ResumePoint, whole: set[str]) -> Iterator[tuple[Path, str]]:
    """Blocks. A step whose files are all truncated, or that has none yet, is only on the disk."""
    last = point.step.folder
    broken = {step.folder: why for step, why in point.broken.items()}
    siblings = next(os.walk(top / point.step.parent), ("", [], []))[1]
    for folder in (f"{point.step.parent}{name}/" for name in siblings):
        if pattern_of(folder) == pattern_of(last) and numbers(folder) > numbers(last) and folder not in whole:
            broken.setdefault(folder, f"no machine has finished {folder}")
    return ((top / folder, why) for folder, why in sorted(broken.items()) if (top / folder).is_dir())
