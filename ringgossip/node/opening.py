"""Start a peer, and shut it down cleanly whatever fails in between.

The startup order is: configuration, credentials, ports, store, core. Shutdown runs in
reverse order, and always to completion: threads stop before the store closes, and the
store closes before its lock is released.
"""

import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from threading import Lock

import trio

from ringgossip._base import disks
from ringgossip._base.descriptors import raise_descriptor_limit
from ringgossip._base.log import log
from ringgossip._base.volumes import Volume
from ringgossip.capabilities import CAPABILITIES
from ringgossip.checkpoints.pointer_texts import with_named_path
from ringgossip.checkpoints.rules.save_manifests import SaveStatements
from ringgossip.checkpoints.truncated_models import check_save
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.named_kinds import check_kinds
from ringgossip.content.record import Record
from ringgossip.errors import CredentialsError, OperationFailed, PeerGone
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.publishing.save_checks import SaveChecks
from ringgossip.folders.sharing.sent_secrets import withdraw_sent_secrets
from ringgossip.games.collecting.ledger import GameLedger
from ringgossip.games.collector import Collector
from ringgossip.games.comparing import Comparisons
from ringgossip.games.extracting import Extractor
from ringgossip.games.stand_ins import StandIns
from ringgossip.identity import Address
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.web import load_web_identity
from ringgossip.live.updates.retrying import retry_when_closed
from ringgossip.net.ports import Ports, open_ports, open_tcp
from ringgossip.net.thread_pools import Executor, Mailbox, ThreadPools
from ringgossip.net.tls import HttpsPort
from ringgossip.node.deliveries import Deliveries
from ringgossip.node.first_contact import is_from_backup
from ringgossip.node.housekeeping import Housekeeping, watch_sources
from ringgossip.node.monitoring.disk_forecast import sample_disk
from ringgossip.node.monitoring.volume_sizes import unknown_sizes
from ringgossip.node.packing import HistoryPacker, end_loans
from ringgossip.node.peer import Peer
from ringgossip.node.shares import Shares
from ringgossip.node.termination import watch_termination
from ringgossip.node.token_keeper import TokenKeeper
from ringgossip.node.token_start import await_extension
from ringgossip.problems import Problem, problem
from ringgossip.protocol.core import Emit
from ringgossip.protocol.flag_rows import is_of_other_authority
from ringgossip.runtime.engine import Engine, boot_of
from ringgossip.runtime.event_listeners import EventBus
from ringgossip.runtime.faults import first_of
from ringgossip.runtime.own_address import own_addresses
from ringgossip.runtime.store import Store
from ringgossip.storage.files.private_folders import stated
from ringgossip.storage.upkeep.probe import PrivateVolumes

_CLOSE_SECONDS = 10.0
_STARTUP_DELAY = 0.5
_STARTUP_SECONDS = 2.0


class _StoreReports:
    """Forwards the store's reports to the engine, and buffers them until the engine exists."""

    def __init__(self) -> None:
        self._engine: Engine | None = None
        self._errors: list[str] = []
        self._lost: list[tuple[Record, str]] = []
        self._lock = Lock()

    def report_storage_error(self, reason: str) -> None:
        with self._lock:
            if self._engine is None:
                self._errors.append(reason)
                return
        self._engine.report_storage_error(reason)

    def lost(self, record: Record, reason: str) -> None:
        with self._lock:
            if self._engine is None:
                self._lost.append((record, reason))
                return
        self._engine.copy_lost(record, reason)

    def connect(self, engine: Engine) -> None:
        """Forward future reports to `engine`, starting with the copies lost so far."""
        with self._lock:
            self._engine = engine
        for record, reason in self._lost:
            engine.copy_lost(record, reason)

    async def emit_startup_errors(self) -> None:
        """Emit the storage errors found during startup, once the caller has had time to start listening."""
        await trio.sleep(_STARTUP_DELAY)
        if self._engine is not None:
            for reason in self._errors:
                self._engine.report_storage_error(reason)


@asynccontextmanager
async def open_runtime_peer(
    config: PeerConfig | str | Path,
    *,
    embedded: bool = True,
    ports: Ports | None = None,
    executor: Executor | None = None,
) -> AsyncIterator[Peer]:
    """Run a peer for the duration of the block; on exit it leaves the cluster gracefully.

    `embedded` means that the peer shares its process with a program that may stall, so it asks other members
    for a longer failure detection timeout. The peer takes over `ports` instead of binding `listen`. With an
    `executor` it has neither worker threads nor bulk connections, so it can run in virtual time.

    Raises `ConfigError`, `CredentialsError`, `StoreError` or `OperationFailed` before anything is sent. If
    the peer later stops on an error, the block is cancelled and the error is raised.
    """
    settings = config if isinstance(config, PeerConfig) else load_config(Path(config))
    check_kinds(settings)
    volume = Volume((settings.data, *settings.folders), settings.disk.size_bytes)
    private = PrivateVolumes(settings)
    try:
        with disks.limited(volume.limit), stated(private.folders):
            async with _opened(settings, volume, private, embedded, ports, executor) as peer:
                yield peer
    except BaseExceptionGroup as group:
        # The nursery is an implementation detail: give the caller the plain exception.
        if len(group.exceptions) == 1:
            raise group.exceptions[0] from group.exceptions[0].__cause__
        raise


@asynccontextmanager
async def _opened(
    settings: PeerConfig,
    volume: Volume,
    private: PrivateVolumes,
    embedded: bool,
    ports: Ports | None,
    executor: Executor | None,
) -> AsyncIterator[Peer]:
    raise_descriptor_limit()
    credentials = Credentials.load(settings.credentials, extendable=True)
    _check_identity(settings, credentials)
    ports = ports or open_ports(settings.listen)
    try:
        reports = _StoreReports()
        is_restored = is_from_backup(settings.data)
        store = await trio.to_thread.run_sync(
            lambda: Store.open(
                settings.data,
                # Members of a storage group read our files in place.
                shared=settings.storage_group is not None,
                whole=settings.collect.enabled or (settings.bucket is not None and settings.bucket.prune),
                on_problem=reports.report_storage_error,
                on_lost=reports.lost,
            )
        )
        mailbox = Mailbox(executor)
        pools = ThreadPools(mailbox)
        web = None
        try:
            store.on_quota_exceeded = volume.quota_exceeded
            if settings.disk.private:
                await trio.to_thread.run_sync(private.folders)  # Probe before the folders are watched.
            warnings = await trio.to_thread.run_sync(lambda: list(unknown_sizes(settings)))
            if settings.chunks is not None:
                web = await trio.to_thread.run_sync(
                    _open_https, settings, settings.chunks, credentials, warnings.append
                )
            boot = await trio.to_thread.run_sync(boot_of, store)
            engine = Engine(
                settings,
                credentials,
                store,
                ports,
                mailbox,
                pools,
                boot,
                embedded,
                web,
                capabilities=CAPABILITIES,
                open_ledger=lambda folder: GameLedger(folder, store.path_of, store.manifest_of),
            )
            engine.on_compare_games = Comparisons(engine).compare
            publisher = Publisher(engine, SaveChecks(check_save, with_named_path, SaveStatements))
            deliveries = Deliveries(engine, publisher)
            shares, collector = Shares(engine, publisher, deliveries), Collector(settings.collect, engine)
            await trio.to_thread.run_sync(shares.dropped.load)
            peer = Peer(engine, publisher, shares, deliveries, collector, volume, private)
            authority = credentials.authority.public_key_bytes
            # A backup of the keys may also have been unpacked over a cluster that `start` had just made.
            if is_restored or is_of_other_authority(store.restored.flags, authority):
                peer.monitor.first_contact.note_restore()
            for warning in warnings:
                peer.monitor.warn(warning)
            failure: list[Exception] = []
            async with trio.open_nursery() as nursery:
                await nursery.start(_guard, engine, failure, nursery.cancel_scope)
                reports.connect(engine)
                peer.monitor.first_contact.begin(authority)
                await await_extension(engine.core, credentials.certificate)
                tokens = TokenKeeper(peer, credentials.certificate)
                tokens.check()
                # The user may delete a token's file and shut us down before the next periodic check.
                peer.before_leaving = tokens.check
                notices = partial(
                    watch_termination,
                    settings.termination,
                    peer.termination_noticed,
                    lambda event: engine.perform([Emit(event)]),
                )
                for what, work in (
                    ("watching published files", partial(watch_sources, engine, shares.needs_copy)),
                    ("what opening found", reports.emit_startup_errors),
                    ("the first contact", peer.monitor.first_contact.run),
                    ("housekeeping", Housekeeping(engine).run),
                    ("packing the history", HistoryPacker(engine).run),
                    ("copying delivered models", partial(end_loans, engine)),
                    ("updates that wait for readers", partial(retry_when_closed, engine)),
                    ("extending tokens", tokens.run),
                    ("shared folders", shares.run),
                    ("withdrawing sent secrets", partial(withdraw_sent_secrets, engine, publisher)),
                    ("delivering", deliveries.run),
                    ("collecting games", collector.run),
                    ("extracting deleted rows", Extractor(engine, publisher).run),
                    ("publishing changed last copies", StandIns(engine, publisher).run),
                    ("freeing snapshots", peer.monitor.overlays.run),
                    ("the disk forecast", partial(sample_disk, peer.monitor.forecast, engine)),
                    ("counting absences", peer.monitor.gone.run),
                    ("watching for stalled folders", peer.monitor.stalled_folders.run),
                    ("the status report", peer.monitor.run),
                    ("the report on checkpoints", peer.monitor.readers.run),
                    ("notices of termination", notices),
                ):
                    kept = partial(engine.faults.keep_running, what, work)
                    nursery.start_soon(_guard_work, kept, failure, nursery.cancel_scope)
                nursery.start_soon(_end_startup, engine.events)
                try:
                    yield peer
                finally:
                    await peer.close()
                    nursery.cancel_scope.cancel()
            why = engine.stop_reason
            if failure:
                bug = f"a bug in ringgossip stopped this peer: {first_of(failure[0])!r}"
                why = f"{bug}; its log has the traceback"
            if why is not None:
                await trio.to_thread.run_sync(store.save_stop_reason, why)
                raise OperationFailed(why) from (failure[0] if failure else None)
        finally:
            if web is not None:
                web.sock.close()
            with trio.CancelScope(shield=True), trio.move_on_after(_CLOSE_SECONDS):
                try:
                    await trio.to_thread.run_sync(_close, pools, store, abandon_on_cancel=True)
                except RuntimeError:  # No thread can be started, so block the event loop instead.
                    _close(pools, store)
    finally:
        ports.close()


def _open_https(
    config: PeerConfig, address: Address, credentials: Credentials, warn: Callable[[Problem], None]
) -> HttpsPort | None:
    """Open the `chunks:` port, or warn and return None: replication works without it."""
    names = [config.node, socket.gethostname(), *(one.host for one in config.advertise)]
    names += [one.host for one in own_addresses(address)]
    web = load_web_identity(config.data, credentials.authority, names)
    try:
        sock = open_tcp(address, "chunks")
    except OperationFailed as error:
        warn(
            problem(
                "https_port_closed", str(error), "this peer runs without its HTTPS port until it is restarted"
            )
        )
        return None
    return HttpsPort(sock, address.host, web, credentials)


async def _end_startup(event_bus: EventBus) -> None:
    await trio.sleep(_STARTUP_SECONDS)
    event_bus.opened()


async def _guard(
    engine: Engine,
    failure: list[Exception],
    scope: trio.CancelScope,
    task_status: trio.TaskStatus[None],
) -> None:
    """Run the engine. If it fails or stops on an error, cancel `scope`, which ends the caller's block."""
    try:
        await engine.run(task_status)
    except Exception as error:
        log.exception("a bug in ringgossip stopped this peer")
        failure.append(error)
    if failure or engine.stop_reason is not None:
        engine.closed = True
        engine.events.close()
        scope.cancel()


async def _guard_work(
    work: Callable[[], Awaitable[None]], failure: list[Exception], scope: trio.CancelScope
) -> None:
    """Run a background task. If it fails, record the error and stop the peer."""
    try:
        await work()
    except PeerGone:
        pass  # The peer was closed meanwhile.
    except Exception as error:
        log.exception("a bug in ringgossip stopped this peer")
        failure.append(error)
        scope.cancel()


def _check_identity(config: PeerConfig, credentials: Credentials) -> None:
    for what, ours, theirs in (
        ("node", config.node, credentials.name),
        ("cluster", config.cluster, credentials.cluster),
    ):
        if ours != theirs:
            raise CredentialsError(
                f"{config.credentials} belongs to {what} {theirs}, but the configuration says {ours}: "
                "enroll this node, or correct the configuration"
            )


def _close(pools: ThreadPools, store: Store) -> None:
    pools.close()
    pools.join(_CLOSE_SECONDS / 2)
    store.close()
