"""A peer that runs in this process. `opening.open_runtime_peer` creates it.

It implements the verbs that `api/verbs.py` declares and documents. Call it only from the trio thread.
Results are copies of the peer's state. A method that waits rechecks its condition whenever the core
emits an event.
"""

import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import trio

from ringgossip._base.log import log
from ringgossip._base.text import names_text
from ringgossip.api.client import Client
from ringgossip.collecting.reading import Collected, pick
from ringgossip.config import PeerConfig
from ringgossip.config.settings import PRIORITIES, check_terms
from ringgossip.content.metadata import (
    describe,
    is_folder_name,
    parse_config_key,
)
from ringgossip.content.record import ArtifactKey, Record, Scalar
from ringgossip.errors import OperationFailed, PeerGone, SnapshotPostponed, UsageError
from ringgossip.events import (
    ArtifactCompleted,
    ArtifactRejected,
    Event,
    OrphanGamesDetected,
    StorageTrouble,
    TerminationNoticed,
    TransferStalled,
    signal,
)
from ringgossip.identity import Address, PeerId
from ringgossip.identity.member import Member as MemberState
from ringgossip.kinds import KINDS, normalise_kind
from ringgossip.net.thread_pools import Workers
from ringgossip.node.collecting import Collector
from ringgossip.node.contents import Contents
from ringgossip.node.delivery.deliveries import Deliveries
from ringgossip.node.disk_forecast import DiskForecast
from ringgossip.node.engine import Engine
from ringgossip.node.event_listeners import EventBus, Listener
from ringgossip.node.gc import collect_garbage
from ringgossip.node.history import VersionVerbs
from ringgossip.node.membership_problems import membership_problems
from ringgossip.node.offload import offload
from ringgossip.node.publisher import Outcome, Publication, Publisher
from ringgossip.node.results import (
    artifact_of,
    breaker_to_json,
    copies_to_json,
    drain_result,
    forwarding_to_json,
    found_to_json,
    kept_to_json,
    kinds_to_json,
    limits_to_json,
    link_to_json,
    overview_to_json,
    plan_to_json,
    queue_to_json,
    quotas_to_json,
    reach_to_json,
    route_text,
    sync_result,
)
from ringgossip.node.sharing.fetching import FetchedFolder
from ringgossip.node.sharing.records import ShareRecords
from ringgossip.node.sharing.scanning import shared_as
from ringgossip.node.sharing.sidecars import Sidecars
from ringgossip.node.sharing.skipped import Skipped
from ringgossip.node.sharing.unmatched import warn_of_unshared
from ringgossip.node.sharing.watcher import SharedFolder, flush_all
from ringgossip.protocol.core import BY_BULK, Published, Tell
from ringgossip.protocol.explaining import Explanation
from ringgossip.protocol.policy.eligibility import DiskUse
from ringgossip.protocol.policy.quotas import FullAccount
from ringgossip.protocol.reports import REPORT_TIMEOUT
from ringgossip.protocol.requests.answers import (
    DrainReport,
    RollbackRequest,
    RolledBack,
    SyncReport,
    SyncRequest,
    WaitRequest,
)
from ringgossip.protocol.requests.requests import ORPHANS
from ringgossip.protocol.views import TransferView, UploadView, Wanted
from ringgossip.results import (
    Artifact,
    BreakerShape,
    DrainResult,
    Extended,
    Health,
    Member,
    Receipt,
    Retired,
    SyncResult,
    Version,
)
from ringgossip.storage.disk import only
from ringgossip.storage.publishing import Progress

_LEAVE_SECONDS = 2.0
_SHARED_TIMEOUT = 3600.0  # Seconds allowed for publishing one file from a shared folder, before a retry.
_ANSWER_POLL = 0.25
_MAX_ROUTES = 3  # Most routes to other nodes that `explain` describes.
_ECHO_RETRY = 0.5  # Seconds to wait for the echo of a test datagram before resending it.
_COPIES_POLL = 0.5  # Seconds between recounts of the copies, to catch changes that emit no event.
_REPORTS_POLL = 0.02
_DATAGRAM_FLUSH = 0.05  # time for the final datagrams to be sent; links report when they are flushed


@dataclass(slots=True)
class _Outcomes:
    """Download statistics for `status`. Times are on trio's clock."""

    completed: int = 0
    failures: int = 0
    last_completed: float | None = None
    missing_since: float | None = None
    last_trouble: str | None = None

    def note(self, event: Event, now: float) -> None:
        """Count an event."""
        match event:
            case ArtifactCompleted():
                self.completed += 1
                self.last_completed = now
            case ArtifactRejected() | TransferStalled():
                self.failures += 1
            case StorageTrouble():
                self.last_trouble = event.reason

    def missing_seconds(self, missing: int, now: float) -> float:
        """Record the number of `missing` artifacts; return for how long it has been above zero."""
        if not missing:
            self.missing_since = None
        elif self.missing_since is None:
            self.missing_since = now
        return 0.0 if self.missing_since is None else now - self.missing_since


class Peer:
    """A running peer."""

    def __init__(self, engine: Engine, event_bus: EventBus, collector: Collector) -> None:
        self._engine = engine
        self._collector = collector
        self._event_bus = event_bus
        self._outcomes = _Outcomes()
        self._tickets = count(1)
        self._publisher = Publisher(engine)
        self._closed = False
        self.skipped = Skipped()  # the files in shared folders that are not published
        self._warnings: list[str] = []
        self._share_records: dict[object, ShareRecords] = {}
        self._shared_folders: dict[object, SharedFolder] = {}
        self.contents = Contents(engine)
        self.deliveries = Deliveries(engine)
        self.forecast = DiskForecast()
        self._versions = VersionVerbs(engine, self._publisher, self.deliveries)
        # The health check; `service/host.py` installs it.
        self.judge: Callable[[], Health] | None = None

    # --- queries ----------------------------------------------------------------------------------

    @property
    def config(self) -> PeerConfig:
        """The configuration currently in effect."""
        return self._engine.config

    @property
    def name(self) -> str:
        """This node's name."""
        return self._engine.core.name

    @property
    def address(self) -> Address:
        """The address on which the peer listens, for both TCP and UDP."""
        return self._engine.ports.address

    @property
    def data(self) -> Path:
        """The data folder."""
        return self.config.data.absolute()

    def blocking(self) -> Client:
        """Return a client for this peer, for other threads. A call from the trio thread would time out."""
        return Client(self.data)

    @property
    def closed(self) -> bool:
        """Whether the peer was closed or has stopped."""
        return self._closed

    @property
    def listed_here(self) -> tuple[int, int]:
        """The number of listed artifacts, and of those whose newest version is readable locally."""
        return self._engine.core.query.listed_here()

    @property
    def counters(self) -> dict[str, int]:
        """All counters, since startup."""
        return self._engine.counters

    @property
    def checking(self) -> tuple[int, int]:
        """The number and total bytes of copies in a moved or restored data folder that await verification."""
        return self._engine.store.unsure()

    @property
    def other_seeds(self) -> int:
        """The number of seeds other than this peer."""
        return self._engine.core.query.seeds()

    @property
    def missing(self) -> int:
        """The number of wanted artifacts with no complete local copy."""
        return self._missing()

    @property
    def lost(self) -> int:
        """The number of listed artifacts that no live member holds."""
        return self._engine.core.query.lost()

    def recent_members(self) -> list[MemberState]:
        """Return `members`, without ephemeral ones that have been gone for an hour."""
        return self._engine.core.query.recent_members(trio.current_time())

    def members(self) -> list[Member]:
        """Return all known members, including this node."""
        breakers: dict[str, dict[str, str]] = {}
        for breaker in self.breakers():
            breakers.setdefault(breaker.peer, {})[breaker.route] = breaker.state
        members = [
            Member(each.peer, each.name, each.state, each.boot, each.incarnation, each.facts)
            for each in self._engine.core.query.members()
        ]
        for member in members:
            member["breakers"] = breakers.get(member.name, {})
        return members

    def artifacts(
        self, kind: str | None = None, *, unlisted: bool = False, **filters: object
    ) -> list[Artifact]:
        """Return the listed artifacts. `filters` match `origin`, `name`, `complete` or metadata fields."""
        kind = None if kind is None else normalise_kind(kind)
        query = self._engine.core.query
        origin, name = filters.get("origin"), filters.get("name")
        if unlisted and kind and isinstance(origin, str) and isinstance(name, str):
            # This is how a client's `artifact` arrives. Look it up, since a catalog may be large.
            records: Iterable[Record] = filter(None, [self._record(ArtifactKey(kind, origin, name))])
        else:
            records = query.records(kind) if unlisted else query.listed(kind)
        found = (self._artifact(record) for record in records)
        return [artifact for artifact in found if artifact.matches(filters)]

    def artifact(self, kind: str, origin: str, name: str) -> Artifact | None:
        """Return the newest version of one artifact, or None if it is unknown."""
        record = self._record(ArtifactKey(normalise_kind(kind), origin, name))
        return None if record is None else self._artifact(record)

    def _record(self, key: ArtifactKey) -> Record | None:
        """Return the newest record of an artifact. A folder's name may omit its trailing `/`."""
        get = self._engine.core.query.record
        return get(key) or get(key._replace(name=f"{key.name}/"))

    def collected(
        self,
        board_type: str | None = None,
        num_players: int | None = None,
        *,
        table: str = "games",
        by: Iterable[Any] = (),
    ) -> Collected:
        """Return the merged database of all games for this board type and number of players."""
        return pick(self._collector.shape(), board_type, num_players, table, by)

    def transfers(self) -> list[TransferView]:
        """Return the downloads in progress."""
        return self._engine.core.query.transfers()

    def uploads(self) -> list[UploadView]:
        """Return the uploads in progress."""
        return self._engine.core.query.uploads(trio.current_time())

    async def cluster(self) -> dict[str, Any]:
        """Return the status of the whole cluster: a summary, nodes, transfers, and problems with fixes."""
        core = self._engine.core
        self.report_problem()
        if not self._closed:
            self._engine.perform(core.look(trio.current_time()))
            with trio.move_on_after(REPORT_TIMEOUT):
                while core.query.reports_awaited() and not self._closed:
                    await trio.sleep(_REPORTS_POLL)
                    self._engine.perform(core.look(trio.current_time()))
        return overview_to_json(core, trio.current_time())

    def report_problem(self) -> None:
        """Update the problem that this peer reports to members that query its status."""
        health, skipped = self.health_check(), len(self.skipped.files())
        text = "" if health.status == "healthy" else health.message
        if skipped and not text:
            files = "1 shared file is" if skipped == 1 else f"{skipped} shared files are"
            text = f"{files} not published: run `ringgossip status` on that node for the reasons"
        self._engine.core.report_problem(text)

    @property
    def is_asked(self) -> bool:
        """Whether another member has recently queried this peer's status."""
        return self._engine.core.query.is_watched(trio.current_time())

    async def search(
        self, kind: str = "", text: str = "", node: str = "", lacking: bool = False, after: str = ""
    ) -> dict[str, Any]:
        """Return one page of listed artifacts, filtered by `kind` and by `text` in the name.

        With `node`, return only what that node holds, or with `lacking` what it does not hold. `after` is the
        last artifact of the previous page.
        """
        steps = self._engine.core.query.search(Wanted(kind, text, node, lacking, after))
        while True:
            try:
                next(steps)
            except StopIteration as done:
                return found_to_json(done.value)
            await trio.lowlevel.checkpoint()

    def explain(self, artifact: str, node: str) -> Explanation:
        """Explain why a node has, lacks or will get an artifact (`kind/origin/name`)."""
        core, links = self._engine.core, self._engine.links
        key = ArtifactKey.parse(artifact)
        record = self._record(key)
        key = key if record is None else record.key
        answer = core.query.explain(key, node, trio.current_time())
        # Describe the routes to the holders if `node` is this node, and otherwise the route to `node`.
        others = answer.holders if node == self.name else (node,)
        peers = [peer for name in others if (peer := core.query.peer_named(name)) is not None]
        routes = [text for peer in peers if (text := route_text(links.current(peer)))]
        return replace(answer, sentence=" ".join([answer.sentence, *routes[:_MAX_ROUTES]]))

    def _artifact(self, record: Record) -> Artifact:
        core = self._engine.core
        # While a new version is downloading, the path is that of the previous version.
        shown = core.query.visible(record.key)
        path = None if shown is None else self._engine.store.path_of(shown)
        return artifact_of(core.query.artifact(record), None if path is None else str(path))

    # --- publishing -----------------------------------------------------------------------

    async def publish(
        self,
        kind: str,
        path: str | os.PathLike[str],
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        quality: float | None = None,
        metadata: Mapping[str, Any] | None = None,
        name: str | None = None,
        replace: bool = False,
        copies: int = 0,
        timeout: float = 60.0,
        progress: Progress | None = None,
        keep_versions: int | None = None,
        expires: float | None = None,
    ) -> Receipt:
        """Publish a file, or a folder as one version, and wait until `copies` other peers hold it."""
        self._still_open()
        source = Path(os.path.abspath(path))  # noqa: PTH100  Symlinks keep their own name.
        metadata = describe(board_type, num_players, quality, metadata=metadata)
        check_terms(keep_versions, expires)
        name = source.name if name is None else name
        if not is_folder_name(name) and await self._engine.pools.publishers.call(source.is_dir):
            name += "/"
        deadline = trio.current_time() + timeout
        while True:
            started = trio.current_time()
            try:
                return await self.publish_source(
                    *(kind, source, name, metadata),
                    replace=replace,
                    copies=copies,
                    timeout=deadline - started,
                    progress=progress,
                    versions=keep_versions or 0,
                    lifetime=round(expires or 0),
                )
            except SnapshotPostponed:
                # Back off for as long as the attempt took, since it may have read a lot of data.
                now = trio.current_time()
                pause = max(1.0, now - started)
                if now + pause >= deadline:
                    raise
                await trio.sleep(pause)

    async def publish_source(
        self,
        kind: str,
        source: Path,
        name: str,
        metadata: Mapping[str, Scalar],
        *,
        replace: bool = False,
        copies: int = 0,
        timeout: float = 60.0,
        progress: Progress | None = None,
        revive: bool = True,
        inside: Path | None = None,
        crew: Workers | None = None,
        versions: int = 0,
        lifetime: int = 0,
    ) -> Receipt:
        """Publish `source` with arbitrary metadata; see `publish`.

        With `revive=False`, a withdrawn artifact stays withdrawn until its content or metadata change. With
        `inside`, `source` must resolve to a path under that folder. `crew` is the thread pool that reads it.
        """
        self._still_open()
        what = Publication(
            *(normalise_kind(kind), source, name, metadata, replace, progress, revive, inside),
            versions=versions,
            lifetime=lifetime,
        )
        deadline, readers = trio.current_time() + timeout, crew or self._engine.pools.publishers
        answer, prepared = only(await self._publisher.publish([what], readers, deadline))
        await self._await_copies(answer.record, copies, deadline, progress)
        warnings = prepared.warnings
        if self._engine.core.query.is_beyond_count(answer.record):
            warnings += ("its file is older than those that `newest` keeps, so it expires at once: `pin` it",)
        return self._receipt(answer, copies, warnings, prepared.snapshot_seconds)

    async def shared_as(self, kind: str, path: str | os.PathLike[str]) -> dict[str, Any]:
        """Return the `path`, `name` and `metadata` that `share:` gives a file; empty if it is not shared."""
        self._still_open()
        find = partial(shared_as, self.config.share, normalise_kind(kind), Path(path))
        return await self._engine.pools.publishers.call(find)

    async def rollback(
        self,
        kind: str,
        name: str,
        to: int,
        *,
        origin: str | None = None,
        copies: int = 0,
        timeout: float = 60.0,
    ) -> Receipt:
        """Republish the content of version `to` as the next version; wait for `copies` as `publish` does."""
        self._still_open()
        deadline = trio.current_time() + timeout
        answer = await self._versions.rollback(RollbackRequest(kind, name, to, origin, timeout))
        await self._await_copies(answer.record, copies, deadline, None)
        return self._receipt(answer, copies, answer.warnings)

    async def versions(self, kind: str, name: str, *, origin: str | None = None) -> list[Version]:
        """Return the versions of `name` that live members hold, from all authors, newest first."""
        self._still_open()
        return await self._versions.versions(kind, name, origin)

    async def _await_copies(
        self, record: Record, copies: int, deadline: float, progress: Progress | None
    ) -> None:
        core, tried = self._engine.core, dict[PeerId, None]()
        while True:
            holders = len(core.query.receipt(record.key, record).holders)
            if progress is not None and copies:
                progress("copies", holders, copies)
            if holders >= copies:
                return
            if not self._closed:
                self._engine.perform(core.need_copies(record, copies, tried, trio.current_time()))
            left = deadline - trio.current_time()
            if left <= 0 or self._closed:
                return
            await self._event_bus.changed(min(left, _COPIES_POLL))

    def _receipt(
        self,
        answer: Published | RolledBack,
        copies: int,
        warnings: tuple[str, ...],
        snapshot_seconds: float = 0.0,
    ) -> Receipt:
        core = self._engine.core
        record = answer.record
        holders = core.query.receipt(record.key, record).holders
        others = {member.name for member in core.query.members() if member.state in ("alive", "suspect")}
        missing = sorted(others - set(holders) - {core.name})
        return Receipt(
            *(self._artifact(record), len(holders), copies, holders, tuple(missing)),
            unchanged=answer.unchanged,
            warnings=warnings,
            snapshot_seconds=snapshot_seconds,
        )

    # --- waiting and artifact lifecycle -----------------------------------------------------------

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
        """Wait for a verified local copy of the newest obtainable version, and return the artifact."""
        self._still_open()
        request = WaitRequest(kind, name, origin, newer_than, version, timeout)
        return await self._versions.wait_for(request, delivered)

    async def withdraw(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Unlist one of this node's artifacts (`kind/origin/name`) and stop replicating it."""
        self._still_open()
        key = ArtifactKey.parse(artifact)
        record = self._record(key)
        key = key if record is None else record.key
        return self._artifact(await self._publisher.withdraw(key, trio.current_time() + timeout))

    async def pin(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Exempt an artifact from expiry and `keep:` on this node."""
        return await self._pin(artifact, True, timeout)

    async def unpin(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Undo `pin`. An artifact whose lifetime has ended meanwhile expires at once."""
        return await self._pin(artifact, False, timeout)

    async def _pin(self, artifact: str, pinned: bool, timeout: float) -> Artifact:
        self._still_open()
        key = ArtifactKey.parse(artifact)
        record = self._record(key)
        key = key if record is None else record.key
        return self._artifact(await self._publisher.pin(key, pinned, trio.current_time() + timeout))

    async def offload(
        self,
        kind: str,
        path: str | os.PathLike[str],
        *,
        copies: int = 2,
        name: str | None = None,
        force: bool = False,
        dry_run: bool = False,
        timeout: float = 3600.0,
    ) -> dict[str, Any]:
        """Publish a file or folder, wait until `copies` non-ephemeral nodes verify it, then delete it."""
        self._still_open()
        source = Path(os.path.abspath(path))  # noqa: PTH100
        what = (self._engine, self._publisher, normalise_kind(kind), source)
        return await offload(*what, name=name, copies=copies, force=force, dry_run=dry_run, timeout=timeout)

    async def gc(self, *, dry_run: bool = False, force: bool = False) -> dict[str, Any]:
        """Report disk usage, delete local copies of unlisted artifacts, and empty `damaged/`."""
        self._still_open()
        return await collect_garbage(self._engine, dry_run=dry_run, force=force)

    def retire(self, order: bytes) -> Retired:
        """Submit the cluster authority's signed order to retire a node. It is gossiped to every peer."""
        self._still_open()
        taken, effects = self._engine.core.order(order, trio.current_time())
        self._engine.perform(effects)
        return Retired((taken.name, taken.generation))

    def extend(self, order: bytes) -> Extended:
        """Submit the cluster authority's signed order to extend a join token."""
        self._still_open()
        core = self._engine.core
        extension, effects = core.extend(order, trio.current_time())
        self._engine.perform(effects)
        not_after = max(extension.not_after, core.query.token_end(extension.token))
        return Extended(extension.token, not_after, core.query.too_old_for_extensions())

    def new_gossip_key(self, order: bytes) -> list[str]:
        """Submit the cluster authority's signed order to rotate the gossip key."""
        self._still_open()
        too_old, effects = self._engine.core.new_gossip_key(order, trio.current_time())
        self._engine.perform(effects)
        return too_old

    # --- sync, drain, signals -----------------------------------------------------------

    async def sync(
        self,
        data_type: str = "all",
        targets: Iterable[str] | None = None,
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        metadata: Mapping[str, Any] | None = None,
        priority: str = "normal",
        timeout: float | None = None,
        bandwidth_limit: float | None = None,
        exclude_nodes: Iterable[str] = (),
        prefer_ephemeral: bool = False,
        require_confirmation: bool = False,
        source_node: str | None = None,
        reason: str = "",
        progress: Progress | None = None,
    ) -> SyncResult:
        """Replicate artifacts to `targets`, and return the outcome for each (artifact, target) pair."""
        if timeout is None:
            timeout = self._engine.config.sync_timeout_seconds
        conditions: dict[str, Any] = describe(board_type, num_players, metadata=metadata)
        asked = SyncRequest(
            data_type="all" if data_type == "all" else normalise_kind(data_type),
            targets=_names(targets, "targets"),
            board_type=conditions.pop("board_type", None),
            num_players=conditions.pop("num_players", None),
            metadata=tuple(conditions.items()),
            priority=_priority(priority),
            timeout=_positive(timeout, "timeout"),
            bandwidth_limit=(
                None if bandwidth_limit is None else _positive(bandwidth_limit, "bandwidth_limit")
            ),
            exclude_nodes=_names(exclude_nodes, "exclude_nodes") or (),
            prefer_ephemeral=prefer_ephemeral,
            require_confirmation=require_confirmation,
            source_node=source_node,
            reason=reason,
            sync_type="priority" if source_node is not None else "manual",
        )
        return sync_result(await self._sync(asked, progress), asked)

    async def trigger_priority_sync(
        self,
        reason: str = ORPHANS,
        source_node: str | None = None,
        config_key: str | None = None,
        data_type: str = "games",
        *,
        timeout: float | None = None,
    ) -> SyncResult:
        """Download the artifacts of `source_node` (None: any node) at critical priority, confirmed."""
        board, players = (None, None) if config_key is None else parse_config_key(config_key)
        return await self.sync(
            data_type,
            None if source_node is not None else [self._engine.core.name],
            board_type=board,
            num_players=players,
            priority="critical",
            timeout=timeout,
            require_confirmation=True,
            source_node=source_node,
            reason=reason,
        )

    async def _sync(self, asked: SyncRequest, progress: Progress | None) -> SyncReport:
        self._still_open()
        core, ticket = self._engine.core, next(self._tickets)
        answers: list[SyncReport] = []
        answered = trio.Event()

        def answer(report: SyncReport | DrainReport) -> None:
            assert isinstance(report, SyncReport)
            answers.append(report)
            answered.set()

        self._engine.reports[ticket] = answer
        try:
            self._engine.perform(core.sync(ticket, asked, trio.current_time()))
            while not answered.is_set():
                with trio.move_on_after(_ANSWER_POLL):
                    await answered.wait()
                so_far = core.query.sync_progress(ticket)
                if progress is not None and so_far is not None:
                    progress("sync", so_far.bytes_done, so_far.bytes_total)
                if not answered.is_set():
                    self._still_open()
        finally:
            self._engine.reports.pop(ticket, None)
            core.cancel_sync(ticket)
        return answers[0]

    async def reachability(self, timeout: float = 8.0) -> list[dict[str, Any]]:
        """Ask up to three members to connect back to this node, and return one report per member."""
        self._still_open()
        engine, core = self._engine, self._engine.core
        engine.perform(core.ask_reachability(False, trio.current_time()))
        heard = core.query.dial_backs()
        with trio.move_on_after(_positive(timeout, "timeout")):
            while not all(each.complete for each in heard):
                await trio.sleep(_ECHO_RETRY)
                self._still_open()
                engine.perform(core.ask_reachability(True, trio.current_time()))
        return [reach_to_json(each, time.time() - trio.current_time()) for each in heard]

    def breakers(self) -> tuple[BreakerShape, ...]:
        """Return every route to a peer that failed and has not worked since."""
        return tuple(map(breaker_to_json, self._engine.core.query.breakers(trio.current_time())))

    @property
    def disk_use(self) -> DiskUse | None:
        """The usage of the disk that holds `data:`, as last measured."""
        return self._engine.core.query.disk()

    @property
    def certificate_ends(self) -> int:
        """When our certificate expires, in Unix seconds."""
        ours = self._engine.core.query.certificate(self._engine.core.me)
        assert ours is not None
        return self._engine.core.query.extended(ours).not_after

    @property
    def is_token_node(self) -> bool:
        """Whether this node joined with a token."""
        ours = self._engine.core.query.certificate(self._engine.core.me)
        return ours is not None and ours.grant is not None

    @property
    def missing_copies(self) -> list[float]:
        """The age in seconds of each shortage of copies, except where the cluster is too small for more."""
        return self._engine.core.query.missing_copies(trio.current_time())

    def budget_spent(self) -> str:
        """Return a message that says until when the send budget is exhausted; empty if it is not."""
        return self._engine.core.query.budget_spent_until()

    def membership_problems(self) -> list[str]:
        """Return the problems with this node's address and with the tokens in use, each with its remedy."""
        return membership_problems(self._engine.core, time.time(), trio.current_time())

    def collecting_problem(self) -> str:
        """Return why games are not being collected; empty if they are, or if this peer does not collect."""
        return self._collector.problem()

    def held_back(self) -> tuple[str, str] | None:
        """Return (artifact, advice) for a download whose holders are all blocked by circuit breakers."""
        return self._engine.core.query.held_back(trio.current_time())

    def full_quotas(self) -> list[FullAccount]:
        """Return the origins and tokens whose new versions wait because of `quota:`."""
        return self._engine.core.query.full_quotas()

    def blocked(self) -> str:
        """Return why the download queue is blocked; empty if it is not."""
        return self._engine.core.query.blocked()

    def only_here(self) -> tuple[int, str, float] | None:
        """Summarise our own artifacts that no other node has held for a long time; None if there are none.

        The result is (count, the oldest such artifact, its age in seconds).
        """
        found = self._engine.core.query.only_here(trio.current_time())
        return (len(found), found[0][0].key.text, found[0][1]) if found else None

    def flowing(self) -> list[str]:
        """Return the artifacts whose chunks are arriving now."""
        return self._engine.core.query.flowing()

    def below_copies(self) -> tuple[int, float]:
        """Return the number of under-replicated artifacts, and the age in seconds of the oldest gap."""
        below = self._engine.core.query.below_copies(trio.current_time())
        return len(below), max((short.age for short in below), default=0.0)

    async def drain(self, deadline: float | None = None) -> DrainResult:
        """Publish what is pending in shared folders, and copy what only this node holds to others."""
        self._still_open()
        seconds = self._engine.config.drain_seconds if deadline is None else deadline
        seconds = _positive(seconds, "deadline")
        core, ticket = self._engine.core, next(self._tickets)
        answers: list[DrainReport] = []
        answered = trio.Event()

        def answer(report: SyncReport | DrainReport) -> None:
            assert isinstance(report, DrainReport)
            answers.append(report)
            answered.set()

        folders, end = list(self._shared_folders.values()), trio.current_time() + seconds
        self._engine.reports[ticket] = answer
        try:
            # What is published already moves at once, however long a snapshot takes.
            self._engine.perform(core.drain(ticket, seconds, trio.current_time(), awaits_more=bool(folders)))
            try:
                unpublished = await flush_all(folders, end)
            finally:
                if folders and not (answered.is_set() or self._closed):
                    now = trio.current_time()
                    self._engine.perform(core.drain(ticket, max(0.0, end - now), now))
            while not answered.is_set():
                with trio.move_on_after(_ANSWER_POLL):
                    await answered.wait()
                if not answered.is_set():
                    self._still_open()
        finally:
            self._engine.reports.pop(ticket, None)
        if unpublished:
            remedy = "stop the writer first, raise drain_seconds, or lower settle_seconds"
            log.warning("the drain ended before %s could be published: %s", names_text(unpublished), remedy)
        return drain_result(answers[0], unpublished)

    async def termination_noticed(self, where: str, deadline: float | None = None) -> None:
        """Handle a termination notice for this machine by draining now. SIGTERM later drains again."""
        self._engine.perform([Tell(TerminationNoticed(where))])
        await self.drain(deadline)

    def notify(self, name: str, /, **fields: Any) -> None:
        """Report an application event from `events.SIGNALS`."""
        self._still_open()
        try:
            event_signal = signal(name, fields)
            if isinstance(event_signal, OrphanGamesDetected) and event_signal.config_key:
                parse_config_key(event_signal.config_key)
        except ValueError as error:
            raise UsageError(str(error)) from None
        core = self._engine.core
        if event_signal.node_id != core.name and core.query.peer_named(event_signal.node_id) is None:
            raise OperationFailed(f"no node {event_signal.node_id} is known: `ringgossip members` names them")
        self._engine.perform(core.signal(event_signal, trio.current_time()))

    def _still_open(self) -> None:
        if self._closed:
            raise PeerGone("this peer was closed")

    # --- events -----------------------------------------------------------------------------------

    def hear(self, event: Event) -> None:
        """Count an event from the engine, and pass it on to all listeners."""
        now = trio.current_time()
        self._outcomes.note(event, now)
        self._outcomes.missing_seconds(self._missing(), now)
        self.deliveries.hear(event)
        self._event_bus.tell(event)

    @asynccontextmanager
    async def listen(self, *, opening: bool = False) -> AsyncIterator[Listener]:
        """Iterate over future events. A slow listener loses the oldest ones and gets an `EventsMissed`.

        With `opening`, also yield the events emitted during startup, if the peer has only just started.
        """
        listener = self._event_bus.add(opening)
        try:
            yield listener
        finally:
            self._event_bus.remove(listener)

    # --- status and health ------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Return what `ringgossip status --json` prints. Does no I/O."""
        engine, core, now = self._engine, self._engine.core, trio.current_time()
        health = self.health_check()
        members = self.recent_members()
        outcomes = self._outcomes
        counters = {
            "chunk_bytes_received": 0,
            "chunk_bytes_sent": 0,
            "datagram_bytes_sent": 0,
            "datagram_bytes_received": 0,
            "strangers_refused": 0,
            **engine.counters,
        }
        return {
            "healthy": health.healthy,
            "verdict": health.message,
            "status": health.status,
            "node": self.name,
            "cluster": self.config.cluster,
            "role": self.config.role,
            "address": str(self.address),
            "https": None if engine.web is None else str(engine.web.address),
            "pid": os.getpid(),
            "uptime_seconds": now - engine.started_at,
            "gossip_key": engine.gossip_key,
            "sync": {
                "strategy": self.config.strategy,
                "interval_seconds": self.config.interval_seconds,
                "plans": {kind: plan_to_json(core.query.plan(kind)) for kind in KINDS},
                "artifacts": core.query.listed_here()[0],
                "held": len(core.query.held()),
                "missing": self._missing(),
                "lost": core.query.lost(),
                "transfers": len(core.query.pulls()),
                "completed": outcomes.completed,
                "failures": outcomes.failures,
                "last_completed_seconds_ago": (
                    None if outcomes.last_completed is None else now - outcomes.last_completed
                ),
                "budget": self.budget_spent() or None,
                **copies_to_json(core.query.below_copies(now)),
                "missing_seconds": outcomes.missing_seconds(self._missing(), now),
            },
            "members": {
                state: sum(member.state == state for member in members)
                for state in ("alive", "suspect", "dead", "left")
            },
            "kinds": kinds_to_json(members, any(core.query.records("files"))),
            "links": [link_to_json(link) for link in engine.links.all()],
            "breakers": [dict(breaker) for breaker in self.breakers()],
            "queue": queue_to_json(core, now),
            "forwarding": forwarding_to_json(core, 0 if self._closed else engine.links.bridges.built),
            "limits": limits_to_json(core, now),
            "quotas": quotas_to_json(core),
            "checking": dict(zip(("copies", "bytes"), self.checking, strict=True)),
            "memory": {"receiving_bytes": engine.receiving.used, "sending_bytes": engine.sending.used},
            "shared": self.skipped.shape(),
            "delivered": self.deliveries.to_json(),
            "collected": self._collector.shape(),
            "kept": kept_to_json(core),
            "bucket": engine.bucket.to_json(),
            "disk": self.forecast.to_json(self.config.disk),
            # Peers whose chunks go over TLS because the bulk connection failed, each with the reason.
            "chunks_over_tls": {
                breaker.peer: breaker.reason for breaker in self.breakers() if breaker.route == BY_BULK
            },
            "pinned": [key.text for key in core.query.pins()],
            "trouble": outcomes.last_trouble,
            "warnings": [
                *sum((one.warnings() for one in self._share_records.values()), self._warnings[:]),
                *(text for text in self.membership_problems() if text != health.message),
                *self.deliveries.warnings(),
                *core.query.rule_problems(now),
                *self.forecast.warnings(self.config.disk),
            ],
            "awaits_seeds": self.other_seeds > 0 and len(core.query.members()) == 1,
            "certificate_ends": self.certificate_ends,
            "faults": {"count": engine.faults.count, "last": engine.faults.last},
            "counters": counters,
        }

    def bucket_problem(self) -> str:
        """Return what is wrong with the bucket; empty if nothing is."""
        return self._engine.bucket.problem()

    def _missing(self) -> int:
        return self._engine.core.query.missing()

    def health_check(self) -> Health:
        """Return this peer's health. Does no I/O."""
        if self.judge is not None:
            return self.judge()
        status, message = ("stopped", "closed") if self._closed else ("healthy", "all is well")
        return Health(not self._closed, status, message, time.time(), {})

    def reload(self, config: PeerConfig) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Apply the rules and limits of `config`."""
        self._still_open()
        changes = self._engine.reload(config)
        if "deliver" in changes[0]:
            self.deliveries.rules_changed()
        return changes

    def warn(self, text: str) -> None:
        """Log a warning about a problem that does not stop the peer, and list it in `status`."""
        self._warnings.append(text)
        log.warning("%s", text)

    def note_fault(self, what: str, error: Exception) -> None:
        """Log and count a bug that failed one control call or status page."""
        self._engine.faults.note(what, error)

    # --- shared folders and shutdown --------------------------------------------------------------

    async def share_folders(self) -> None:
        """Publish the finished files in the `share:` folders, until cancelled."""
        engine = self._engine
        async with trio.open_nursery() as nursery:
            for share in self.config.share:
                records = self._share_records[share] = ShareRecords(share, engine, self._publisher)
                pause = self.config.min_interval_seconds
                scanners, readers, tiny = engine.pools.for_folder()
                publish = partial(self._publish_shared, readers)
                contain = engine.contain
                ended = partial(engine.core.query.retired, self.name)
                publish_tiny, sidecars = partial(self._publish_shared, tiny), None
                if share.sidecars:
                    sidecars = Sidecars(
                        share, engine, publish_tiny, scanners, self.skipped, self.deliveries.knows
                    )
                    nursery.start_soon(
                        engine.faults.keep_running, f"sidecars in {share.folder}", sidecars.run
                    )
                folder = self._shared_folders[share] = SharedFolder(
                    share,
                    publish,
                    scanners,
                    self._tell,
                    pause,
                    records,
                    contain,
                    self.skipped,
                    ended,
                    publish_tiny,
                    self.deliveries,
                    sidecars,
                    self._shared_folders.values(),
                )
                nursery.start_soon(engine.faults.keep_running, f"shared folder {share.folder}", folder.run)
                if share.fetch:
                    fetched = FetchedFolder(share, self.config.ssh, scanners, self.skipped)
                    nursery.start_soon(engine.faults.keep_running, f"fetching {share.fetch}", fetched.run)
            if self.config.share:
                nursery.start_soon(
                    warn_of_unshared, self.config.share, engine.pools.folders, self.deliveries.knows
                )

    async def _publish_shared(self, readers: Workers, batch: Sequence[Publication]) -> list[Outcome]:
        self._still_open()
        return await self._publisher.publish(batch, readers, trio.current_time() + _SHARED_TIMEOUT)

    def _tell(self, event: Event) -> None:
        self._engine.perform([Tell(event)])

    async def close(self, graceful: bool = True) -> None:
        """Leave the cluster and stop: within 2 seconds if `graceful`, otherwise immediately."""
        if self._closed:
            return
        self._closed = True
        engine = self._engine
        with trio.CancelScope(shield=True):
            if graceful and engine.stop_reason is None:
                engine.perform(engine.core.leave(trio.current_time()))
                with trio.move_on_after(_LEAVE_SECONDS):
                    await trio.sleep(_DATAGRAM_FLUSH)
                    while not engine.links.flushed():
                        await trio.sleep(0.01)
            engine.stop(None)
        self._event_bus.close()

    def _ended(self) -> None:
        """Mark the peer as closed after its engine has stopped on an error."""
        self._closed = True
        self._event_bus.close()


def _names(given: Iterable[str] | None, what: str) -> tuple[str, ...] | None:
    if given is None:
        return None
    names = (given,) if isinstance(given, str) else tuple(given)
    if not all(isinstance(name, str) and name for name in names):
        raise UsageError(f"{what} must be names of nodes")
    return names


def _priority(word: str) -> str:
    if word not in PRIORITIES:
        raise UsageError(f"priority {word!r} is none of {', '.join(PRIORITIES)}")
    return word


def _positive(value: float, what: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < float("inf"):
        raise UsageError(f"{what} must be above 0, not {value!r}")
    return float(value)
