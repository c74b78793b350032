"""`wait --after`: wait until the model that a worker follows has another checkpoint, and return its path.

One path never stands for two checkpoints. A numbered step has its path in the delivery folder. Whatever the
next save may overwrite, and a step that was saved a second time, gets a folder in `versions/`.
"""

import posixpath
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import trio

from ringgossip._base.text import names_text
from ringgossip.checkpoints.rules.candidates import FolderModels, ModelFile
from ringgossip.checkpoints.rules.following import Candidate, Models
from ringgossip.checkpoints.workers.folder import WorkerFolder
from ringgossip.checkpoints.workers.printed_paths import Printed, PrintedPaths
from ringgossip.checkpoints.workers.version_folders import VersionFolders
from ringgossip.content.loading import locate
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import TimedOut, UsageError
from ringgossip.protocol.requests.answers import VersionsRequest
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import store_error

_MIN_SECONDS: Final = 1.0  # Even with no time left, a caller gets what is there.
_MIN_PAUSE: Final = 0.05  # between two checks, while thousands of files are being delivered
_PAUSE_FACTOR: Final = 4  # times the CPU time of a check
_TIDY_SECONDS: Final = 10.0
_LOADING_SECONDS: Final = 600.0  # an estimate, for a large model
_KEPT_VERSIONS: Final = 2  # of a series: the one that is being loaded, and the next


class NextCheckpoint(NamedTuple):
    """The answer to a worker."""

    main: Record
    path: str
    identity: str
    step: int | None


class _Last(NamedTuple):
    """What is known of the checkpoint that a worker has. All is empty for a first call."""

    path: str = ""  # as it was printed
    identity: str = ""
    model_path: str | None = None
    series: str | None = None
    chosen: str = ""
    main: ArtifactKey | None = None


class NextCheckpoints:
    """Answers the workers that wait for one kind."""

    def __init__(self, engine: Engine, kind: str, folder: Callable[[], WorkerFolder]) -> None:
        """`folder` returns the first folder that gets the kind, or raises `UsageError`."""
        self._engine = engine
        self._kind = kind
        self._folder = folder
        self._versions = VersionFolders(engine.store, kind)
        self._printed: PrintedPaths | None = None
        self._thread = engine.pools.for_folder()[0]
        self._lock = trio.Lock()  # A new version must not be deleted before its path is noted.
        self._has_kept = trio.Event()
        self._printed_at: dict[str, float] = {}  # by series

    async def _open(self) -> PrintedPaths:
        async with self._lock:
            if self._printed is None:
                self._printed = await self._thread.call(
                    partial(PrintedPaths, self._versions.top / "printed.json")
                )
            return self._printed

    # --- waiting ----------------------------------------------------------------------------------

    async def wait(self, chosen: str, after: str, timeout: float) -> NextCheckpoint:
        """Return the newest checkpoint of the followed model, once that is not the one at `after`.

        Raises `TimedOut`, and `UsageError` if the caller has to choose a model.
        """
        folder = self._folder()
        deadline = trio.current_time() + max(timeout, _MIN_SECONDS)
        last = self._last(await self._open(), folder, after)
        chosen = chosen or last.chosen
        if last.series is None:
            # A new worker must not settle on the first model that it hears of.
            with trio.move_on_after(max(timeout, _MIN_SECONDS) / 2):
                await self._engine.request(VersionsRequest(self._kind, "*", None))
        view = FolderModels(folder.planner, folder.checkpoints)
        with trio.move_on_at(deadline):
            while True:
                changed = folder.batch_ended
                began = time.thread_time()
                models = view.models(self._kind, chosen, last.main)
                series = self._series(models, last)
                pause = max(_MIN_PAUSE, _PAUSE_FACTOR * (time.thread_time() - began))
                if series is not None and (
                    found := await self._try(folder, view, models, series, chosen, last)
                ):
                    return found
                await changed.wait()
                await trio.sleep(pause)
        raise TimedOut(self._why_none(folder, view, chosen, last))

    def _last(self, printed: PrintedPaths, folder: WorkerFolder, after: str) -> _Last:
        if not after:
            return _Last()
        after = posixpath.normpath(after)
        if (known := printed.get(after)) is not None:
            main = ArtifactKey(self._kind, known.origin, known.name)
            return _Last(after, known.identity, known.model_path, known.series, known.chosen, main)
        # The user has typed it, or the data folder is new.
        identity = ""
        model_path = posixpath.relpath(after, folder.folder.absolute())
        if after.startswith(f"{self._versions.top}/"):
            identity, _, model_path = after.removeprefix(f"{self._versions.top}/").partition("/")
        if model_path.partition("/")[0] == "..":
            return _Last(after)
        model_path = "" if model_path == "." else model_path
        return _Last(after, identity, model_path, locate(model_path).series)

    def _series(self, models: Models, last: _Last) -> str | None:
        followed = last.series
        if last.model_path is not None and not models.checkpoints_of(followed or ""):
            followed = models.series_at(last.model_path)  # `net1.pt` has become the first of a series.
        return models.series_to_follow(followed, self._engine.core.query.is_lost)

    async def _try(
        self, folder: WorkerFolder, view: FolderModels, models: Models, series: str, chosen: str, last: _Last
    ) -> NextCheckpoint | None:
        """Return the newest whole checkpoint of a series, unless the worker has it."""
        for candidate in models.checkpoints_of(series):
            is_at_last_path = candidate.location.path == last.model_path
            files = view.files_of(candidate)
            if files is None and is_at_last_path and candidate.is_listed and candidate.is_numbered:
                return None  # A file is being added to the worker's step. That is no reason to go back.
            if files is None:
                continue
            if is_at_last_path and self._engine.core.query.is_unlisted(candidate.main.key):
                return None  # The worker's step is being deleted, which makes no new checkpoint of it.
            is_stable = models.has_own_path(candidate)
            return await self._hand_over(folder, candidate, files, is_stable, series, chosen, last)
        return None

    async def _hand_over(
        self,
        folder: WorkerFolder,
        candidate: Candidate,
        files: list[ModelFile],
        is_stable: bool,
        series: str,
        chosen: str,
        last: _Last,
    ) -> NextCheckpoint | None:
        printed = await self._open()
        main, location = candidate.main, candidate.location
        async with self._lock:
            identity = await self._thread.call(partial(self._versions.identity, files, candidate.prefix))
        path = str(folder.folder.absolute() / location.path)
        if identity == last.identity or (is_stable and path == last.path and not last.identity):
            return None
        if not await _is_intact(folder, main):
            return None
        async with self._lock:
            earlier = printed.get(path)
            if not is_stable or (earlier is not None and earlier.identity != identity):
                path = str(self._versions.top / identity / location.path)
                if not await self._keep(identity, files, folder):
                    return None
            result = Printed(
                path, identity, location.path, series, chosen, main.origin, main.name, main.root.hex()
            )
            self._printed_at[series] = trio.current_time()
            await self._thread.call(partial(printed.add, result))
        await self._tidy()
        return NextCheckpoint(main, path, identity, location.step)

    async def _keep(self, identity: str, files: list[ModelFile], folder: WorkerFolder) -> bool:
        self._has_kept.set()
        try:
            return await self._thread.call(partial(self._versions.keep, identity, files, folder.folder))
        except OSError as error:
            raise store_error(error, f"the checkpoint cannot be kept in {self._versions.top}") from None

    def _why_none(self, folder: WorkerFolder, view: FolderModels, chosen: str, last: _Last) -> str:
        models = view.models(self._kind, chosen, last.main)
        series = self._series(models, last)
        checkpoints = [] if series is None else models.checkpoints_of(series)
        if not checkpoints:
            why = f"no file of weights matches {chosen}" if chosen else "none is published that it takes"
        elif view.files_of(checkpoints[0]) is None:
            why = "a newer one has not been delivered whole; see `ringgossip status`"
        else:
            why = "no newer one is published"
        all_series = view.models(self._kind, "", None).series_with_files()
        own = {series, *(checkpoint.series for checkpoint in checkpoints)}
        others = [other or "." for other in all_series if other not in own]
        if others:
            why += f"; to follow another model, give one of these as NAME: {names_text(others)}"
        of_series = f" of {series}" if series else ""
        return (
            f"at the timeout, {folder.folder} has no {'other ' * bool(last.path)}checkpoint{of_series}: {why}"
        )

    # --- deleting old versions --------------------------------------------------------------------

    async def run(self) -> None:
        """Watch the disk and the series for as long as a version is kept."""
        while True:
            await trio.sleep(_TIDY_SECONDS)
            self._has_kept = trio.Event()
            if not await self._tidy():
                await self._has_kept.wait()

    async def _tidy(self) -> bool:
        """Delete the versions that are no longer needed; return whether any is left."""
        printed = await self._open()
        async with self._lock:
            is_roomy = await self._thread.call(self._engine.store.allows_reserve)
            needed = self._needed(printed.latest_first(), is_roomy)
            with suppress(OSError):  # The next call tries again.
                await self._thread.call(partial(self._versions.keep_only, needed))
            return bool(await self._thread.call(self._versions.identities))

    def _needed(self, latest_first: list[Printed], is_roomy: bool) -> set[str]:
        """Return the last two versions of each series that has files. A tight disk keeps at most one."""
        by_series = defaultdict[str, list[Printed]](list)
        for printed in latest_first:
            by_series[printed.series].append(printed)
        needed: set[str] = set()
        for results in by_series.values():
            identities = list(dict.fromkeys(printed.identity for printed in results))
            if not self._has_files(results[0]):
                continue
            if is_roomy:
                needed.update(identities[:_KEPT_VERSIONS])
            elif self._may_be_in_use(results[0]):
                needed.add(identities[0])
        return needed

    def _may_be_in_use(self, printed: Printed) -> bool:
        """Return whether a version was just printed, or is still the newest, and so shares our replica."""
        newest = self._engine.core.query.visible(ArtifactKey(self._kind, printed.origin, printed.name))
        if newest is not None and newest.root.hex() == printed.root:
            return True
        printed_at = self._printed_at.get(printed.series, self._engine.started_at)
        return trio.current_time() < printed_at + _LOADING_SECONDS

    def _has_files(self, printed: Printed) -> bool:
        main = ArtifactKey(self._kind, printed.origin, printed.name)
        if not self._engine.core.query.is_unlisted(main):
            return True
        try:
            folder = self._folder()
        except UsageError:
            return False
        models = FolderModels(folder.planner, folder.checkpoints).models(self._kind, printed.chosen, main)
        return bool(models.checkpoints_of(printed.series))


async def _is_intact(folder: WorkerFolder, main: Record) -> bool:
    """Return whether a file is in the folder. The check follows any batch under way, and finds a deletion."""
    slot = folder.planner.slot_of(main.key)
    if slot is None:
        return False
    with folder.watch(slot, recalls=False) as checks:
        there = await checks.receive()
    return there is not None and folder.planner.has(slot, main.root.hex())
