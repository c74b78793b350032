"""One peer in this process: what it can be asked to do. `opening.open_runtime_peer` makes it.

All of it is for trio's thread. Answers are frozen copies; what a verb waits for
is looked at again whenever the core has told something.
"""

import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import trio

from ringgossip.collecting.reading import Collected, pick
from ringgossip.config import PeerConfig
from ringgossip.config.settings import PRIORITIES, check_terms
from ringgossip.content.metadata import (
    check_board_type,
    check_num_players,
    describe,
    is_folder_name,
    parse_config_key,
    require_artifact_name,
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
from ringgossip.kinds import KINDS, normalise_kind
from ringgossip.log import log
from ringgossip.net.thread_pools import Workers
from ringgossip.node.collecting import Collector
from ringgossip.node.contents import Contents
from ringgossip.node.disk_forecast import DiskForecast
from ringgossip.node.engine import Engine
from ringgossip.node.event_listeners import Audience, Listener
from ringgossip.node.gc import collect_garbage
from ringgossip.node.history import HistoryVerbs
from ringgossip.node.offload import offload
from ringgossip.node.predecessors import Predecessors
from ringgossip.node.publisher import Outcome, Publication, Publisher
from ringgossip.node.results import (
    Artifact,
    BreakerShape,
    DrainResult,
    Health,
    Receipt,
    SyncResult,
    artifact_of,
    breaker_shape,
    copies_shape,
    drain_result,
    forwarding_shape,
    found_shape,
    kinds_shape,
    limits_shape,
    link_shape,
    overview_shape,
    plan_shape,
    queue_shape,
    reach_shape,
    sync_result,
    way_text,
)
from ringgossip.node.share_records import ShareRecords
from ringgossip.node.shared_folders import (
    FetchedFolder,
    SharedFolder,
    Skipped,
    warn_of_unshared,
)
from ringgossip.node.waiting import Query, Waiter
from ringgossip.protocol.core import BY_BULK, Published, Tell
from ringgossip.protocol.explaining import Explanation
from ringgossip.protocol.membership.membership import Member
from ringgossip.protocol.policy.eligibility import DiskUse
from ringgossip.protocol.policy.persisted_flags import PINNED
from ringgossip.protocol.reports import PATIENCE
from ringgossip.protocol.requests.answers import DrainReport, SyncReport, SyncRequest
from ringgossip.protocol.requests.requests import ORPHANS
from ringgossip.protocol.views import TransferView, UploadView, Wanted
from ringgossip.results import Version
from ringgossip.storage.disk import only
from ringgossip.storage.publishing import Progress

_LEAVE_SECONDS = 2.0
_SHARED_TIMEOUT = 3600.0  # for a file of a shared folder; it is tried again then
_LOOK = 0.25
_MOST_WAYS = 3  # of which `explain` tells
_ECHO_AGAIN = 0.5  # a datagram that has not come back by then is sent again
_LOOK_AGAIN = 0.5  # what no event tells is seen after so long
_LOOK_SOON = 0.02
_LAST_WORDS = 0.05  # datagrams have left by then; links say themselves when they are done


@dataclass(slots=True)
class _Outcomes:
    """What became of the artifacts that were to come here; seconds on trio's clock."""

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
        """Return for how long something was missing, of which there is so much now."""
        if not missing:
            self.missing_since = None
        elif self.missing_since is None:
            self.missing_since = now
        return 0.0 if self.missing_since is None else now - self.missing_since


class Peer:
    """A running peer."""

    def __init__(self, engine: Engine, audience: Audience, collector: Collector) -> None:
        self._engine = engine
        self._collector = collector
        self._audience = audience
        self._outcomes = _Outcomes()
        self._tickets = count(1)
        self._publisher = Publisher(engine)
        self._closed = False
        self.skipped = Skipped()  # the files of shared folders that are not published
        self._warnings: list[str] = []
        self._share_records: dict[object, ShareRecords] = {}
        self.contents = Contents(engine)
        self.predecessors = Predecessors(engine, self.contents)
        self.forecast = DiskForecast()
        self._waiter = Waiter(engine, audience, self.contents, self._still_open)
        self._history = HistoryVerbs(engine, self._publisher, self.contents, self._waiter)
        # Whoever watches over this peer's health; the doors do.
        self.judge: Callable[[], Health] | None = None

    # --- looking at it ------------------------------------------------------------------

    @property
    def config(self) -> PeerConfig:
        """What this peer was told at its start."""
        return self._engine.config

    @property
    def name(self) -> str:
        """This node's name."""
        return self._engine.core.name

    @property
    def address(self) -> Address:
        """Where it listens, TCP and UDP."""
        return self._engine.ports.address

    @property
    def closed(self) -> bool:
        """Whether it was closed or has stopped."""
        return self._closed

    @property
    def listed_here(self) -> tuple[int, int]:
        """How many artifacts are listed, and the newest version of how many can be read here."""
        return self._engine.core.views.listed_here()

    @property
    def counters(self) -> dict[str, int]:
        """Everything that was counted since the start."""
        return self._engine.counters

    @property
    def checking(self) -> tuple[int, int]:
        """How many copies, and bytes, of a moved or restored data folder are still to be read again."""
        return self._engine.store.unsure()

    @property
    def other_seeds(self) -> int:
        """How many of the seeds are not this very peer."""
        return self._engine.core.membership.seeds()

    @property
    def missing(self) -> int:
        """How many wanted artifacts are not complete here."""
        return self._missing()

    @property
    def lost(self) -> int:
        """How many listed artifacts no living member holds."""
        return self._engine.core.survivors.lost()

    def recent_members(self) -> list[Member]:
        """Return `members`, without ephemeral ones that have been gone for an hour."""
        return self._engine.core.survivors.recent_members(trio.current_time())

    def members(self) -> tuple[Member, ...]:
        """Return everybody we know of, ourselves included."""
        return self._engine.core.membership.members()

    def artifacts(
        self, kind: str | None = None, *, unlisted: bool = False, **filters: object
    ) -> list[Artifact]:
        """Return what is listed; filters are `origin`, `name`, `complete`, or metadata.

        `unlisted`: also what its origin withdrew, or the authority retired.
        """
        kind = None if kind is None else normalise_kind(kind)
        catalog = self._engine.core.catalog
        records = catalog.records(kind) if unlisted else catalog.listed(kind)
        found = (self._artifact(record) for record in records)
        return [artifact for artifact in found if artifact.matches(filters)]

    def artifact(self, kind: str, origin: str, name: str) -> Artifact | None:
        """Return one artifact in its newest version, or None."""
        record = self._record(ArtifactKey(normalise_kind(kind), origin, name))
        return None if record is None else self._artifact(record)

    def _record(self, key: ArtifactKey) -> Record | None:
        """Return the newest record of an artifact; that of a folder also without the `/` in its name."""
        get = self._engine.core.catalog.get
        return get(key) or get(key._replace(name=f"{key.name}/"))

    def collected(
        self,
        board_type: str | None = None,
        num_players: int | None = None,
        *,
        table: str = "games",
        by: Iterable[Any] = (),
    ) -> Collected:
        """Return the one database of all games of this board and number of players.

        Of another collected `table`: the one with these values of the columns in its `by`.
        Raises `OperationFailed` where `collect:` is off.
        """
        return pick(self._collector.shape(), board_type, num_players, table, by)

    def transfers(self) -> list[TransferView]:
        """Return what is being pulled."""
        return self._engine.core.views.transfers()

    def uploads(self) -> list[UploadView]:
        """Return who is being sent what."""
        return self._engine.core.views.uploads(trio.current_time())

    async def cluster(self) -> dict[str, Any]:
        """Return how the whole cluster is: a verdict in words, nodes, transfers, and what to do.

        The others are asked. One that does not answer is waited for once, five seconds at most.
        """
        core = self._engine.core
        self.say_trouble()
        if not self._closed:
            self._engine.perform(core.look(trio.current_time()))
            with trio.move_on_after(PATIENCE):
                while core.reports.awaited() and not self._closed:
                    await trio.sleep(_LOOK_SOON)
                    self._engine.perform(core.look(trio.current_time()))
        return overview_shape(core, trio.current_time())

    def say_trouble(self) -> None:
        """Let others know what somebody should do here, if they ask how we are."""
        health, skipped = self.health_check(), len(self.skipped.files())
        text = "" if health.status == "healthy" else health.message
        if skipped and not text:
            files = "1 shared file is" if skipped == 1 else f"{skipped} shared files are"
            text = f"{files} not published: `ringgossip status` says there why"
        self._engine.core.reports.say_trouble(text)

    @property
    def is_asked(self) -> bool:
        """Whether another member asked lately how we are."""
        return self._engine.core.reports.is_asked(trio.current_time())

    async def search(
        self, kind: str = "", text: str = "", node: str = "", lacking: bool = False, after: str = ""
    ) -> dict[str, Any]:
        """Return a page of what is listed: of a kind, with `text` in its name, on (or `lacking` at) a node.

        `after`: the artifact at which the page before this one ended.
        """
        steps = self._engine.core.search.find(Wanted(kind, text, node, lacking, after))
        while True:
            try:
                next(steps)
            except StopIteration as done:
                return found_shape(done.value)
            await trio.lowlevel.checkpoint()

    def explain(self, artifact: str, node: str) -> Explanation:
        """Say why a node has, lacks or will get an artifact, written `kind/origin/name`.

        Raises `UsageError` for what is no artifact, `OperationFailed` for one nobody knows.
        """
        core, links = self._engine.core, self._engine.links
        key = ArtifactKey.parse(artifact)
        record = self._record(key)
        key = key if record is None else record.key
        answer = core.explainer.explain(key, node, trio.current_time())
        # Here it comes from its holders; to another node it goes from here.
        others = answer.holders if node == self.name else (node,)
        peers = [peer for name in others if (peer := core.membership.peer_named(name)) is not None]
        ways = [text for peer in peers if (text := way_text(links.current(peer)))]
        return replace(answer, sentence=" ".join([answer.sentence, *ways[:_MOST_WAYS]]))

    def _artifact(self, record: Record) -> Artifact:
        core = self._engine.core
        # While a new version is on its way, the one before it is what can be opened.
        shown = core.versions.visible(record.key)
        path = None if shown is None else self._engine.store.path_of(shown)
        return artifact_of(core.views.artifact_view(record), None if path is None else str(path))

    # --- publishing -----------------------------------------------------------------------

    async def publish(
        self,
        kind: str,
        path: str | os.PathLike[str],
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        quality: float | None = None,
        name: str | None = None,
        replace: bool = False,
        copies: int = 0,
        timeout: float = 60.0,
        progress: Progress | None = None,
        keep_versions: int | None = None,
        expires: float | None = None,
    ) -> Receipt:
        """Publish a file, or a folder as one version, and wait until `copies` other peers hold it.

        It waits at most `timeout` seconds. The name of a folder ends in `/`.
        `keep_versions` and `expires` (in seconds) take precedence over `retention:` for this version.

        Raises `UsageError` for arguments, `ArtifactRefused` or `SnapshotPostponed`
        for the file, `OperationFailed` for a name that is taken, `TimedOut` when
        not even the record is on disk by then. A database that cannot be copied now is tried again
        until then. `progress` hears (phase, done, total),
        `snapshot` and `hash` in bytes and from a worker thread, then `copies`. Too few
        copies are no error: the receipt says who has it and who has not.
        """
        self._still_open()
        source = Path(os.path.abspath(path))  # noqa: PTH100  Links are not resolved: they are the name.
        metadata = describe(board_type, num_players, quality)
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
                    versions=keep_versions or 1,
                    lifetime=round(expires or 0),
                )
            except SnapshotPostponed:
                # As long a rest as the attempt took: it may have read much.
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
        versions: int = 1,
        lifetime: int = 0,
    ) -> Receipt:
        """Publish with any metadata.

        Not `revive`: what was withdrawn stays so until its content or metadata change.
        With `inside`, `source` must lie below that folder, wherever links lead. `crew` reads it.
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
        return self._receipt(answer, copies, prepared.warnings, prepared.snapshot_seconds)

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
        """Publish the content of version `to` as the next version; wait for `copies` as `publish` does.

        Raises `UsageError` if several authors have that number and `origin` does not say whose,
        `OperationFailed` if no living member holds it, or this node may not publish the name.
        """
        self._still_open()
        deadline = trio.current_time() + timeout
        answer, warnings = await self._history.rollback(kind, name, origin, to, deadline)
        await self._await_copies(answer.record, copies, deadline, None)
        return self._receipt(answer, copies, warnings)

    async def versions(self, kind: str, name: str, *, origin: str | None = None) -> list[Version]:
        """Return the versions of a name that living members hold, of all authors, the latest first."""
        self._still_open()
        return await self._history.versions(kind, name, origin)

    async def _await_copies(
        self, record: Record, copies: int, deadline: float, progress: Progress | None
    ) -> None:
        core, tried = self._engine.core, dict[PeerId, None]()
        while True:
            holders = len(core.views.receipt(record.key, record).holders)
            if progress is not None and copies:
                progress("copies", holders, copies)
            if holders >= copies:
                return
            if not self._closed:
                self._engine.perform(core.need_copies(record, copies, tried, trio.current_time()))
            left = deadline - trio.current_time()
            if left <= 0 or self._closed:
                return
            await self._audience.changed(min(left, _LOOK_AGAIN))

    def _receipt(
        self, answer: Published, copies: int, warnings: tuple[str, ...], snapshot_seconds: float = 0.0
    ) -> Receipt:
        core = self._engine.core
        record = answer.record
        holders = core.views.receipt(record.key, record).holders
        others = {member.name for member in core.membership.members() if member.state in ("alive", "suspect")}
        missing = sorted(others - set(holders) - {core.name})
        return Receipt(
            *(self._artifact(record), len(holders), copies, holders, tuple(missing)),
            unchanged=answer.unchanged,
            warnings=warnings,
            snapshot_seconds=snapshot_seconds,
        )

    # --- waiting and ending -------------------------------------------------------------

    async def wait_for(
        self,
        kind: str,
        name: str,
        *,
        origin: str | None = None,
        newer_than: int | None = None,
        version: int | None = None,
        timeout: float = 60.0,
    ) -> Artifact:
        """Return the newest obtainable version once it is here; without `origin` the latest of all authors.

        With `version`, exactly that one.
        If only an older copy is here after `timeout` seconds, it is returned with a `warning`. Without
        any copy, raises `TimedOut` with what is known by then.
        """
        self._still_open()
        if version is not None:
            return await self._history.wait_for(kind, name, origin, newer_than, version, timeout)
        kind = normalise_kind(kind)
        name = require_artifact_name(name)
        record, warning = await self._waiter.wait(Query(kind, name, origin, newer_than), timeout)
        return self._artifact(record).noted(warning=warning)

    async def withdraw(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """End an artifact of this node, `kind/origin/name`: listed and wanted no more; no file is touched.

        Publishing it again begins anew. Withdrawn twice it is withdrawn once. Raises
        `UsageError` for what is no artifact, `OperationFailed` for one of another node.
        """
        self._still_open()
        key = ArtifactKey.parse(artifact)
        record = self._record(key)
        key = key if record is None else record.key
        return self._artifact(await self._publisher.withdraw(key, trio.current_time() + timeout))

    async def pin(self, artifact: str, *, timeout: float = 60.0) -> Artifact:
        """Exempt an artifact from expiry and `keep:` on this node; on its author, from expiry everywhere."""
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
        """Publish a file or folder, have `copies` lasting nodes verify it, then delete it."""
        self._still_open()
        source = Path(os.path.abspath(path))  # noqa: PTH100
        what = (self._engine, self._publisher, normalise_kind(kind), source)
        return await offload(*what, name=name, copies=copies, force=force, dry_run=dry_run, timeout=timeout)

    async def gc(self, *, dry_run: bool = False, force: bool = False) -> dict[str, Any]:
        """Measure the data folder; remove copies of unlisted artifacts, and `damaged/`."""
        self._still_open()
        return await collect_garbage(self._engine, dry_run=dry_run, force=force)

    def retire(self, order: bytes) -> tuple[str, int]:
        """Take an order of the cluster's authority that retires a node; every peer will hear of it.

        Returns the node's name and the generation up to which it is retired. Raises `UsageError`
        for what is no such order.
        """
        self._still_open()
        taken, effects = self._engine.core.order(order, trio.current_time())
        self._engine.perform(effects)
        return taken.name, taken.generation

    def new_gossip_key(self, order: bytes) -> list[str]:
        """Take an order of the cluster's authority for a new gossip key; every peer will hear of it.

        Returns which members are too old to hear of it: while they are there, nobody seals with
        the new key. Raises `UsageError` for what is no such order.
        """
        self._still_open()
        deaf, effects = self._engine.core.new_gossip_key(order, trio.current_time())
        self._engine.perform(effects)
        return deaf

    # --- sync, drain, signals -----------------------------------------------------------

    async def sync(
        self,
        data_type: str = "all",
        targets: Iterable[str] | None = None,
        *,
        board_type: str | None = None,
        num_players: int | None = None,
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
        """Bring artifacts to nodes and return what became of each (artifact, target).

        `targets` None or ["all"]: every node that may receive the kind. With
        `source_node` what that node holds is brought here instead. `bandwidth_limit`
        is in bytes a second, for what each target pulls. `progress` hears
        ("sync", bytes done, bytes in all). Raises `UsageError` for arguments only:
        what could not be moved is in the result.
        """
        if timeout is None:
            timeout = self._engine.config.sync_timeout_seconds
        asked = SyncRequest(
            data_type="all" if data_type == "all" else normalise_kind(data_type),
            targets=_names(targets, "targets"),
            board_type=None if board_type is None else check_board_type(board_type),
            num_players=None if num_players is None else check_num_players(num_players),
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
        """Pull what `source_node` holds, at critical priority, confirmed; None: from whoever has it."""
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
                with trio.move_on_after(_LOOK):
                    await answered.wait()
                so_far = core.requests.progress(ticket, core.views.arrived)
                if progress is not None and so_far is not None:
                    progress("sync", so_far.bytes_done, so_far.bytes_total)
                if not answered.is_set():
                    self._still_open()
        finally:
            self._engine.reports.pop(ticket, None)
            core.requests.cancel(ticket)
        return answers[0]

    async def reachability(self, timeout: float = 8.0) -> list[dict[str, Any]]:
        """Ask up to three members whether they reach this one, and wait for what they say.

        Of each: `addresses` of ours, with why it did not get there (empty: it did; None: no answer),
        the size of the largest `datagram` that came back (None: it takes none; 0: none came back), and
        by how many seconds its `clock` is ahead of ours.
        """
        self._still_open()
        engine, core = self._engine, self._engine.core
        engine.perform(core.ask_reachability(False, trio.current_time()))
        heard = core.reachability.heard
        with trio.move_on_after(_positive(timeout, "timeout")):
            while not all(each.complete for each in heard):
                await trio.sleep(_ECHO_AGAIN)
                self._still_open()
                engine.perform(core.ask_reachability(True, trio.current_time()))
        return [reach_shape(each, time.time() - trio.current_time()) for each in heard]

    def breakers(self) -> tuple[BreakerShape, ...]:
        """Return every route to a peer that failed and has not worked since."""
        return tuple(map(breaker_shape, self._engine.core.views.breaker_views(trio.current_time())))

    @property
    def disk_use(self) -> DiskUse | None:
        """How full the disk below `data:` was when it was last looked at."""
        return self._engine.core.rules.disk

    @property
    def certificate_ends(self) -> int:
        """When our certificate ends, in Unix seconds."""
        ours = self._engine.core.catalog.certificate(self._engine.core.me)
        assert ours is not None
        return ours.not_after

    def budget_spent(self) -> str:
        """Say until when our byte budget lets nothing leave; empty while something may."""
        return self._engine.core.serving.account.spent_until()

    def collecting_problem(self) -> str:
        """Return why games are not being collected; empty if they are, or if this peer does not collect."""
        return self._collector.problem()

    def held_back(self) -> tuple[str, str] | None:
        """Return an artifact that no holder may be asked for now, and why."""
        return self._engine.core.explainer.held_back(trio.current_time())

    def blocked(self) -> str:
        """Say why the download queue does not move; empty if it does."""
        return self._engine.core.explainer.blocked()

    def only_here(self) -> tuple[int, str, float] | None:
        """Return how many of our artifacts have long had no other copy, the oldest, and for how long."""
        found = self._engine.core.repair.only_here(trio.current_time())
        return (len(found), found[0][0].key.text, found[0][1]) if found else None

    def flowing(self) -> list[str]:
        """Return the artifacts whose chunks come in just now."""
        return self._engine.core.transfer.flowing()

    def below_copies(self) -> tuple[int, float]:
        """Return how many artifacts have too few copies elsewhere, and the seconds since the oldest has."""
        below = self._engine.core.repair.below(trio.current_time())
        return len(below), max((short.age for short in below), default=0.0)

    async def drain(self, deadline: float | None = None) -> DrainResult:
        """Bring what only this node holds to others, the most endangered first, and say what is not safe.

        `deadline`: how many seconds it may take, `drain_seconds` of the configuration unless given.
        """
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

        self._engine.reports[ticket] = answer
        try:
            self._engine.perform(core.drain(ticket, seconds, trio.current_time()))
            while not answered.is_set():
                with trio.move_on_after(_LOOK):
                    await answered.wait()
                if not answered.is_set():
                    self._still_open()
        finally:
            self._engine.reports.pop(ticket, None)
        return drain_result(answers[0])

    async def termination_noticed(self, where: str, deadline: float | None = None) -> None:
        """The provider says that this machine goes away: drain now; SIGTERM drains once more."""
        self._engine.perform([Tell(TerminationNoticed(where))])
        await self.drain(deadline)

    def notify(self, name: str, /, **fields: Any) -> None:
        """Tell what happened at a node, one of `events.SIGNALS`: TRAINING_STARTED, node_id="gpu-3".

        That node is told too. Raises `UsageError` for a word we do not know,
        `OperationFailed` for a node we do not know.
        """
        self._still_open()
        try:
            told = signal(name, fields)
            if isinstance(told, OrphanGamesDetected) and told.config_key:
                parse_config_key(told.config_key)
        except ValueError as error:
            raise UsageError(str(error)) from None
        core = self._engine.core
        if told.node_id != core.name and core.membership.peer_named(told.node_id) is None:
            raise OperationFailed(f"no node {told.node_id} is known: `ringgossip members` names them")
        self._engine.perform(core.signal(told, trio.current_time()))

    def _still_open(self) -> None:
        if self._closed:
            raise PeerGone("this peer was closed")

    # --- events -----------------------------------------------------------------------------------

    def hear(self, event: Event) -> None:
        """Take in what the engine tells, and pass it on to all listeners."""
        now = trio.current_time()
        self._outcomes.note(event, now)
        self._outcomes.missing_seconds(self._missing(), now)
        self._audience.tell(event)

    @asynccontextmanager
    async def listen(self, *, opening: bool = False) -> AsyncIterator[Listener]:
        """Iterate over events from now on; a slow listener loses the oldest and is told how many.

        With `opening` also over those that were told while the peer was being opened, if that was just now.
        """
        listener = self._audience.add(opening)
        try:
            yield listener
        finally:
            self._audience.remove(listener)

    # --- how it does ----------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Return what `ringgossip status --json` prints; from memory."""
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
                "plans": {kind: plan_shape(core.rules.plan(kind)) for kind in KINDS},
                "artifacts": core.views.listed_here()[0],
                "held": len(core.inventory.versions()),
                "missing": self._missing(),
                "lost": core.survivors.lost(),
                "transfers": len(core.transfer.pulls()),
                "completed": outcomes.completed,
                "failures": outcomes.failures,
                "last_completed_seconds_ago": (
                    None if outcomes.last_completed is None else now - outcomes.last_completed
                ),
                "budget": self.budget_spent() or None,
                **copies_shape(core.repair.below(now)),
                "missing_seconds": outcomes.missing_seconds(self._missing(), now),
            },
            "members": {
                state: sum(member.state == state for member in members)
                for state in ("alive", "suspect", "dead", "left")
            },
            "kinds": kinds_shape(members),
            "links": [link_shape(link) for link in engine.links.all()],
            "breakers": [asdict(breaker) for breaker in self.breakers()],
            "queue": queue_shape(core, now),
            "forwarding": forwarding_shape(core, 0 if self._closed else engine.links.bridges.built),
            "limits": limits_shape(core, now),
            "checking": dict(zip(("copies", "bytes"), self.checking, strict=True)),
            "memory": {"receiving_bytes": engine.receiving.used, "sending_bytes": engine.sending.used},
            "shared": self.skipped.shape(),
            "collected": self._collector.shape(),
            "kept": self.predecessors.to_json(),
            "disk": self.forecast.to_json(self.config.disk),
            # To whom chunks go over TLS since the fast connection failed, and why.
            "chunks_over_tls": {
                breaker.peer: breaker.reason for breaker in self.breakers() if breaker.route == BY_BULK
            },
            "pinned": [key.text for key, _ in core.flags.table(PINNED)],
            "trouble": outcomes.last_trouble,
            "warnings": [
                *sum((one.warnings() for one in self._share_records.values()), self._warnings[:]),
                *self.forecast.warnings(self.config.disk),
            ],
            "faults": {"count": engine.faults.count, "last": engine.faults.last},
            "counters": counters,
        }

    def _missing(self) -> int:
        return self._engine.core.transfer.missing()

    def health_check(self) -> Health:
        """Return whether this peer does its work; from memory, in no time."""
        if self.judge is not None:
            return self.judge()
        status, message = ("stopped", "closed") if self._closed else ("healthy", "all is well")
        return Health(not self._closed, status, message, time.time(), {})

    def reload(self, config: PeerConfig) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Let rules and limits of `config` hold from now on.

        Returns the keys that changed, and those that changed and wait for a restart.
        """
        self._still_open()
        return self._engine.reload(config)

    def warn(self, text: str) -> None:
        """Log what somebody should know of this peer although it works; `status` shows it too."""
        self._warnings.append(text)
        log.warning("%s", text)

    def note_fault(self, what: str, error: Exception) -> None:
        """Log and count a bug that ended one call or page."""
        self._engine.faults.note(what, error)

    # --- the end ----------------------------------------------------------------------------

    async def share_folders(self) -> None:
        """Publish finished files of the configured folders, for ever."""
        engine = self._engine
        async with trio.open_nursery() as nursery:
            for share in self.config.share:
                records = self._share_records[share] = ShareRecords(share, engine, self._publisher)
                pause = self.config.min_interval_seconds
                lookers, readers, tiny = engine.pools.for_folder()
                publish = partial(self._publish_shared, readers)
                contain = engine.contain
                ended = partial(engine.core.catalog.retired, self.name)
                folder = SharedFolder(
                    share,
                    publish,
                    lookers,
                    self._tell,
                    pause,
                    records,
                    contain,
                    self.skipped,
                    ended,
                    partial(self._publish_shared, tiny),
                )
                nursery.start_soon(engine.faults.keep_running, f"shared folder {share.folder}", folder.run)
                if share.fetch:
                    fetched = FetchedFolder(share, self.config.ssh, lookers, self.skipped)
                    nursery.start_soon(engine.faults.keep_running, f"fetching {share.fetch}", fetched.run)
            if self.config.share:
                nursery.start_soon(warn_of_unshared, self.config.share, engine.pools.folders)

    async def _publish_shared(self, readers: Workers, batch: Sequence[Publication]) -> list[Outcome]:
        self._still_open()
        return await self._publisher.publish(batch, readers, trio.current_time() + _SHARED_TIMEOUT)

    def _tell(self, event: Event) -> None:
        self._engine.perform([Tell(event)])

    async def close(self, graceful: bool = True) -> None:
        """Leave the cluster and stop; gracefully within 2 seconds, else at once."""
        if self._closed:
            return
        self._closed = True
        engine = self._engine
        with trio.CancelScope(shield=True):
            if graceful and engine.stop_reason is None:
                engine.perform(engine.core.leave(trio.current_time()))
                with trio.move_on_after(_LEAVE_SECONDS):
                    await trio.sleep(_LAST_WORDS)
                    while not engine.links.flushed():
                        await trio.sleep(0.01)
            engine.stop(None)
        self._audience.close()

    def _ended(self) -> None:
        """The engine stopped by itself."""
        self._closed = True
        self._audience.close()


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
