"""`wait_for`, `versions` and `rollback`: check the arguments, make the request, and describe the answer."""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

import trio

from ringgossip._base.log import log
from ringgossip._base.text import BUCKET_NAME, names_text
from ringgossip._base.tree_names import is_tree_index, is_tree_part
from ringgossip.checkpoints.resuming.own_saves import OwnSaves, touch_newest
from ringgossip.checkpoints.resuming.own_steps import OwnSteps
from ringgossip.checkpoints.rules.mirror.resuming import (
    ResumePoint,
    broken_step_of,
    incomplete_save_warnings,
    is_content_at,
)
from ringgossip.content.extracts import is_extract
from ringgossip.content.names import require_artifact_name
from ringgossip.content.record import MAX_SEQUENCE, Record
from ringgossip.content.saves import partners_of
from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.folders.delivery.destination import Destination
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS
from ringgossip.node.author_folders import AuthorFolders
from ringgossip.node.deliveries import Deliveries
from ringgossip.node.first_contact import FirstContact
from ringgossip.node.results import artifact_of
from ringgossip.node.shares import Shares
from ringgossip.node.verbs.awaited_holders import wait_for_holders
from ringgossip.node.verbs.delivered import LocatedVersion, WaitForAll, WaitForArrival, wait_for_one
from ringgossip.node.verbs.inner_files import wait_inside_folders
from ringgossip.node.verbs.trees import TreeVerbs
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET
from ringgossip.protocol.requests.answers import (
    ArrivalRequest,
    Arrived,
    HistoryRequest,
    KeptVersion,
    RollbackRequest,
    RolledBack,
    VersionsRequest,
    WaitRequest,
)
from ringgossip.results import Artifact, Version
from ringgossip.runtime.engine import Engine

_MEETING_SECONDS = 10.0
_MAX_BROUGHT_BACK = 32  # files at a time
_MEETING_POLL = 0.5


class VersionVerbs:
    """The verbs of one peer that choose among the versions of a name."""

    def __init__(
        self,
        engine: Engine,
        publisher: Publisher,
        deliveries: Deliveries,
        *,
        shares: Shares,
        first_contact: FirstContact,
    ) -> None:
        self._first_contact = first_contact
        self._shares = shares
        self._authors = AuthorFolders(engine, shares)
        self._deliveries = deliveries
        self._engine = engine
        self._query = engine.core.query
        self._publisher = publisher
        self._warned = ""
        self.in_trees = TreeVerbs(engine, publisher, deliveries)

    async def versions(
        self, kind: str, name: str | None = None, *, origin: str | None = None
    ) -> list[Version]:
        """Return the versions of `name` that live members hold, the current one first; or the history."""
        self._engine.require_open()
        request = HistoryRequest(
            self._engine.kind_of(kind), "" if name is None else require_artifact_name(name), origin
        )
        found: list[KeptVersion] = await self._engine.request(request)
        if is_named_kind(request.kind):
            found = await self.in_trees.with_versions(request, found)
        return list(map(self._to_version, found))

    def _to_version(self, kept: KeptVersion) -> Version:
        holders = sorted(
            BUCKET_NAME if peer == BUCKET else self._query.name_of(peer) for peer in kept.holders
        )
        version = Version(
            kept.key.origin, kept.sequence, kept.published_at / 1000 or None, kept.size, tuple(holders)
        )
        return version.noted(name=kept.key.name, ended_at=kept.ended_at / 1000 or None)

    async def wait_for(
        self,
        kind: str,
        name: str,
        *,
        origin: str | None = None,
        newer_than: int | None = None,
        version: int | None = None,
        timeout: float = 60.0,
        delivered: bool = False,
    ) -> Artifact:
        """Return a verified local copy, with a warning if a newer version should count.

        The name may also be that of a file inside a folder that is one artifact.
        """
        self._engine.require_open()
        kind, name = self._engine.kind_of(kind), require_artifact_name(name)
        request = WaitRequest(kind, name, origin, newer_than, version, timeout, is_whole=not delivered)
        if delivered and is_tree_index(name):
            deadline = trio.current_time() + timeout
            index = await self._wait_for_artifact(request, delivered=False)
            return await self.in_trees.wait_for_tree(index, _until(deadline))
        if is_named_kind(kind) and not is_tree_part(name):
            return await self.in_trees.wait_for(request, delivered, self._wait_for_file)
        return await self._wait_for_file(request, delivered)

    async def _wait_for_file(self, request: WaitRequest, delivered: bool) -> Artifact:
        has_folders = is_named_kind(request.kind) or not KINDS[request.kind].live
        if "/" not in request.name.removesuffix("/") or not has_folders:
            return await self._wait_for_artifact(request, delivered)
        return await wait_inside_folders(
            self._query, request, partial(self._wait_for_artifact, delivered=delivered)
        )

    async def _wait_for_artifact(self, request: WaitRequest, delivered: bool) -> Artifact:
        kind, name, origin = request.kind, request.name, request.origin
        newer_than, version = request.newer_than, request.version
        if version is not None:
            _require_sequence(version)
            if newer_than is not None and version <= newer_than:
                raise UsageError(
                    f"version {version} is not newer than {newer_than}: give only one of the two"
                )
        folders = self._deliveries.getting(kind, name) if delivered else []
        deadline = trio.current_time() + request.timeout
        listed = self._listed_authors(kind, name)
        arrived = await WaitForArrival(self._engine, folders, request).run()
        if isinstance(arrived, LocatedVersion):
            return self._delivered(arrived, "")
        if delivered:
            folders = self._deliveries.taking(arrived.record.key)
            wanted = arrived.record, version is not None, deadline
            found = [await wait_for_one(self._engine, folder, *wanted) for folder in folders]
            if self._query.is_ours(arrived.record):
                await self._shares.started.wait()
                saves = OwnSaves(self._shares.folders(), kind, (folder.folder for folder in folders))
                if kind == "models":
                    await self._meet_members((deadline - trio.current_time()) / 2)
                await saves.judged(deadline)
                if version is None and listed != self._listed_authors(kind, name):
                    left = max(0.0, deadline - trio.current_time())
                    return await self.wait_for(
                        kind, name, origin=origin, newer_than=newer_than, timeout=left, delivered=True
                    )
                saves.require_whole(arrived.record, found[0].path)
            return self._delivered(found[0], self._warning(arrived))
        record, shared = arrived.record, self._query.shared_copy(arrived.record.key)
        self._engine.store.disclose(record.key)
        file, view = self._engine.store.path_of(record), self._query.artifact_view(record)
        path = None if file is None else str(file)
        artifact, warning = artifact_of(view, path), self._warning(arrived)
        if version is not None and (shared is None or shared.record != record):
            artifact = artifact._replace(path=path, via="")
        if file is not None and is_extract(record.key):
            return await self._disposable(artifact, record, file)
        if artifact.path is not None:
            return artifact.noted(warning=warning)
        is_ours = record.origin == self._engine.core.name and record == self._query.visible(record.key)
        if is_ours and (source := self._engine.store.source_of(kind, record.name)):
            own = f"{name} is stored here as a delta, so this is your own file, which may have changed since"
            return artifact._replace(path=source).noted(warning=warning or own)
        if version is not None:
            raise OperationFailed(
                f"version {version} of {record.key.text} has no file of its own on this node"
            )
        # The store has just replaced this version by the next.
        left = max(0.0, deadline - trio.current_time())
        return await self.wait_for(kind, name, origin=origin, newer_than=record.sequence, timeout=left)

    def _listed_authors(self, kind: str, name: str) -> set[tuple[str, bool]]:
        """Return whose model counts, and whether its file here has come back from a backup."""
        names = (name, f"{name}/") if kind == "models" else ()
        counting = filter(None, (self._query.latest(kind, spelling) for spelling in names))
        return {(record.origin, self._query.is_overtaken(record.key)) for record in counting}

    async def _disposable(self, artifact: Artifact, extract: Record, file: Path) -> Artifact:
        """Hand out a copy of an extract: many readers write, and no source could repair it."""
        work = partial(self._engine.store.disposable_copy, extract, file)
        try:
            return artifact._replace(path=str(await self._engine.pools.copiers.call(work)))
        except (OSError, OperationFailed) as error:
            return artifact.noted(warning=f"open it read-only, because no copy could be made: {error}")

    async def wait_for_all(
        self, kind: str, *, timeout: float = 60.0, set_aside: bool = False
    ) -> list[Artifact]:
        """Return all that `deliver:` gets of a kind, once it is there."""
        self._engine.require_open()
        kind = self._engine.kind_of(kind)
        folders = self._deliveries.getting(kind)
        deadline = trio.current_time() + timeout
        with trio.move_on_at(deadline):
            await self._shares.started.wait()
        own = OwnSaves(self._shares.folders(), kind, (folder.folder for folder in folders))
        await self._meet_members(timeout / 2)
        await own.judged(deadline)
        last_good = own.last_good()
        steps = OwnSteps(self._engine, own.mirrors)
        resumed: list[tuple[ResumePoint, str]] = []
        waiting = WaitForAll(
            self._engine,
            folders,
            kind,
            first_contact=self._first_contact,
            ask_authors=self._authors.wait,
            until_decided=self._deliveries.until_decided,
            inbox=self._deliveries.inboxes.get(kind),
            has_tree_file=partial(self.in_trees.has_a_file, kind),
            set_aside=set_aside,
        )
        if kind == "models":
            with trio.move_on_at(deadline):
                await waiting.catalog_known()
        await wait_for_holders(self._engine, folders, kind, deadline, set_aside=set_aside)
        if kind == "models":
            resumed = await self._prepare_jobs(steps, folders if own.mirrors else [], set_aside, deadline)
            await self._bring_back(_delivered_to(folders, last_good), deadline)
        there = await waiting.run(_until(deadline))
        # A holder may have gone meanwhile. If it has come back, all must be checked again.
        if await wait_for_holders(self._engine, folders, kind, deadline, set_aside=set_aside):
            return await self.wait_for_all(kind, timeout=_until(deadline))
        for found in there:
            own.require_whole(found.record, found.path)
        about_folder = steps.killed_saves([point for point, _ in resumed])
        for series in own.step_folders({found.path: found.record for found in there}):
            await self._engine.pools.index.call(partial(touch_newest, series))
        incomplete = incomplete_save_warnings(found.record for found in there if kind == "models")
        about_steps = {file: warning for point, warning in resumed for file in point.step.files}
        about_steps |= {
            found.record: (
                f"{found.path} was saved with {step}, which is not whole; before you resume from "
                f"{point.step.folder}, check that file, and correct it on a machine of the job"
            )
            for point, _ in resumed
            for found in there
            if (step := broken_step_of(found.record, point, self._query.steps))
        }
        there = [
            found._replace(
                warning=about_steps.get(found.record) or found.warning or incomplete.get(found.record, "")
            )
            for found in there
        ]
        if there:
            warning = "; ".join(filter(None, [there[-1].warning, *about_folder]))
            there[-1] = there[-1]._replace(warning=warning)
        unread = self._query.first_read_warning(trio.current_time())
        if not unread and self._query.may_be_outdated():
            unread = (
                "this node has reached no member since its start, so others may have newer files; "
                "after a restore, see `ringgossip help back-up-keys-and-recover` before you resume"
            )
        notes = own.copies_of_links({found.path: found.record for found in there})
        singles = [self._delivered(found, notes.get(found.path) or unread) for found in there]
        return await self.in_trees.with_all(kind, singles, deadline) if is_named_kind(kind) else singles

    async def wait_for_checkpoint(
        self, kind: str, name: str = "", *, after: str = "", timeout: float = 60.0
    ) -> Artifact:
        """Return a model's next checkpoint, from the first folder that gets its kind."""
        self._engine.require_open()
        kind = self._engine.kind_of(kind)
        if KINDS[kind].has_games:
            raise UsageError(f"{kind} have no checkpoints: wait for a name, or with --all --delivered")
        self._deliveries.getting(kind)  # Raises if no rule delivers it.
        found = await self._deliveries.next_checkpoints(kind).wait(name, after, timeout)
        artifact = artifact_of(self._query.artifact_view(found.main), None)._replace(path=found.path)
        return artifact.noted(identity=found.identity, step=found.step)

    async def _prepare_jobs(
        self, steps: OwnSteps, folders: Sequence[Destination], set_aside: bool, deadline: float
    ) -> list[tuple[ResumePoint, str]]:
        """Put the last whole step of each job into these folders; return each with its warning."""
        while True:
            points = await steps.resume_points(deadline)
            files = _delivered_to(folders, (file for point in points for file in point.step.saved))
            deleted = {file for file in files if _was_deleted(folders, file)}
            await self._bring_back(files, deadline)
            # That may take minutes, in which a machine may have come back and completed a later step.
            wanted = [point.step.folder for point in points]
            points = steps.current_points()
            if not set_aside or wanted == [point.step.folder for point in points]:
                break
            if trio.current_time() >= deadline:
                raise TimedOut("nothing is set aside, because steps are still arriving: stop the job first")
        resumed = []
        for point in points:
            if set_aside and point.broken and folders:
                steps.require_certainty(point, _delivered_to(folders, point.step.saved))
            notes = await self._prepare_resume(steps, point, set_aside, deadline)
            if not notes and not deleted.isdisjoint(point.step.saved):
                notes.append(
                    f"{point.step.folder} was deleted here, and is back as the job's last whole step; to go "
                    "back further, delete it and run `ringgossip expire DIR` on each machine"
                )
            resumed.append((point, "; ".join(filter(None, [*notes, point.warning]))))
        return resumed

    async def _prepare_resume(
        self, steps: OwnSteps, point: ResumePoint, set_aside: bool, deadline: float
    ) -> list[str]:
        """Deal with the steps after a job's last whole one, and return what the user must know."""
        here = await steps.partial_folders(point)
        reasons = "; ".join(dict.fromkeys([*point.broken.values(), *here.values()]))
        notes = [f"{reasons}, so the last whole step is {point.step.folder}"] if reasons else []
        if not set_aside:
            return notes + _may_be_picked(here)
        # These go first: once the step has ended, nothing would keep its `latest` from readers.
        for path, later in steps.overwritten_after(point):
            if await self._take_back(steps, path, later, point, deadline):
                notes.append(f"{path} is back as it was in {point.step.folder}")
        return notes + _renamed(await steps.set_aside(point, list(here), deadline))

    async def _take_back(
        self, steps: OwnSteps, path: Path, later: Record, point: ResumePoint, deadline: float
    ) -> bool:
        """Give a file such as `latest` its content of the last whole step; return whether that worked."""
        kind, _, name = later.key
        for version, _ in await self._engine.request(VersionsRequest(kind, name, None)):
            names_step = any(partner.startswith(point.step.folder) for partner in partners_of(version))
            if version.root != later.root and (names_step or is_content_at(point.step, name, version.root)):
                if self._query.is_ours(later) and await trio.Path(path).exists():
                    await steps.rename(path)
                # The job will save the same step again, and then write the same bytes into `latest`.
                request = RollbackRequest(
                    kind, name, version.sequence, version.origin, _until(deadline), overrides_file=False
                )
                await self._publisher.roll_back(request)
                await self.wait_for(kind, name, timeout=_until(deadline), delivered=True)
                return True
        return await steps.write_back(path, later, point, deadline)

    async def _bring_back(self, records: list[Record], deadline: float) -> None:
        """Deliver deleted files side by side: each takes seconds, and a step may have dozens."""
        errors: list[Exception] = []
        limiter = trio.CapacityLimiter(_MAX_BROUGHT_BACK)

        async def deliver(record: Record) -> None:
            try:
                async with limiter:
                    await self.wait_for(record.kind, record.name, timeout=_until(deadline), delivered=True)
            except Exception as error:  # The nursery would wrap it in a group.
                errors.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for record in records:
                if self._query.winning_version([record]) is not None:
                    nursery.start_soon(deliver, record)
        if errors:
            raise errors[0]

    async def _meet_members(self, seconds: float) -> None:
        """Give earlier members time to answer after a start. Requests wait only on a node with seeds."""
        if self._query.seeds() or not self._query.may_be_outdated():
            return
        with trio.move_on_at(min(trio.current_time() + seconds, self._engine.started_at + _MEETING_SECONDS)):
            while not self._query.contacts().is_settled:
                await trio.sleep(_MEETING_POLL)

    def _delivered(self, found: LocatedVersion, warning: str) -> Artifact:
        artifact = artifact_of(self._query.artifact_view(found.record), None)._replace(path=str(found.path))
        return artifact.noted(warning=found.warning or warning)

    def _warning(self, arrived: Arrived) -> str:
        """Return the warning for an older copy, and log it unless a polling caller has just had it."""
        local, newer, why = arrived
        if newer is None:
            return why
        text = f"{local.key.text} is version {local.sequence}; version {newer.sequence}"
        text += " is not here" if newer.key == local.key else f" of {newer.origin} is not here"
        if text != self._warned:
            self._warned = text
            log.warning("%s: %s", text, why)
        return f"{text}: {why}"

    async def rollback(self, request: RollbackRequest) -> RolledBack:
        """Republish a version's content, and wait until that is complete."""
        request = request._replace(
            kind=self._engine.kind_of(request.kind), name=require_artifact_name(request.name)
        )
        _require_sequence(request.to)
        deadline = trio.current_time() + request.timeout
        in_tree = await self.in_trees.roll_back(request) if is_named_kind(request.kind) else None
        answer = in_tree or await self._publisher.roll_back(request)
        late: tuple[str, ...] = ()
        # The named version comes first, so that a warning is about it. A trainer needs the others too.
        for record in sorted(answer.restored, key=lambda record: record != answer.record):
            late = late or await self._engine.request(ArrivalRequest(record, deadline - trio.current_time()))
        return answer._replace(warnings=answer.warnings + late)


def _delivered_to(folders: Sequence[Destination], records: Iterable[Record]) -> list[Record]:
    return [record for record in records if any(folder.planner.rule_for(record.key) for folder in folders)]


def _was_deleted(folders: Sequence[Destination], record: Record) -> bool:
    slots = ((folder.planner, folder.planner.slot_of(record.key)) for folder in folders)
    return any(slot is not None and planner.stays_away(slot, record) for planner, slot in slots)


def _may_be_picked(paths: Iterable[Path]) -> list[str]:
    names = list(map(str, paths))
    advice = "move that away, or wait with --set-aside"
    return [f"your program may pick {names_text(names)}: {advice}"] if names else []


def _renamed(backups: Mapping[Path, Path]) -> list[str]:
    return [f"{path} is now {backup.name}" for path, backup in backups.items()]


def _require_sequence(sequence: int) -> None:
    if isinstance(sequence, bool) or not isinstance(sequence, int) or not 1 <= sequence <= MAX_SEQUENCE:
        raise UsageError(f"a version is a whole number from 1, not {sequence!r}")


def _until(deadline: float) -> float:
    return max(0.0, round(deadline - trio.current_time(), 1))
