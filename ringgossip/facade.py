"""The API of the older sync daemon, implemented on top of the local peer.

    from ringgossip.facade import SyncFacade, sync

    await sync("models", targets=["all"])
    response = await SyncFacade.get_instance().sync(data_type="games", targets=["node-1"], priority="high")

Works with asyncio and trio. The local peer is the one running on the data folder in RINGGOSSIP_DATA. If none
is running, one is started for this program, configured by the file in RINGGOSSIP_CONFIG, a node.yaml in the
working directory, the `RINGGOSSIP_<KEY>` variables, or the token in RINGGOSSIP_JOIN.
"""

import atexit
import contextlib
import os
import threading
import warnings
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any

import ringgossip
from ringgossip.config import load_config
from ringgossip.config.environment import local_data, token_in_environment
from ringgossip.content.kinds.games import (
    check_sqlite_integrity,
    is_database_safe_to_sync,
    verify_game_count,
)
from ringgossip.embedded.loops import in_thread
from ringgossip.errors import PeerGone, RinggossipError, StoreError, UsageError
from ringgossip.kinds import normalise_kind

__all__ = [
    "AutoSyncDaemon",
    "DaemonStatus",
    "HealthCheckResult",
    "SyncFacade",
    "SyncResponse",
    "SyncScheduler",
    "SyncStrategy",
    "check_sqlite_integrity",
    "is_database_safe_to_sync",
    "should_sync_to_node",
    "sync",
    "verify_game_count",
]

_MB = 1e6  # In the older daemon's API, "mbps" means megabytes per second.


class SyncStrategy(StrEnum):
    """How this node distributes what it publishes."""

    HYBRID = "hybrid"
    EPHEMERAL = "ephemeral"
    BROADCAST = "broadcast"
    AUTO = "auto"


class DaemonStatus(StrEnum):
    """The daemon's state. A degraded daemon still works."""

    RUNNING = "running"
    DEGRADED = "degraded"
    ERROR = "error"
    STOPPED = "stopped"


@dataclass(frozen=True, slots=True)
class SyncResponse:
    """The result of a sync. `details["items"]` has one row per (artifact, target)."""

    success: bool
    backend_used: str
    nodes_synced: tuple[str, ...]
    bytes_transferred: int
    duration_seconds: float
    errors: tuple[str, ...]
    details: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class HealthCheckResult:
    """The result of a health check. `timestamp` is in Unix seconds."""

    healthy: bool
    status: DaemonStatus
    message: str
    timestamp: float = 0.0
    details: Mapping[str, Any] = field(default_factory=dict)


class _LocalPeer:
    """The local peer: an already running one, or one that we run until the program exits. Thread-safe."""

    def __init__(
        self, data: str | os.PathLike[str] | None, config: str | os.PathLike[str] | None, strategy: str | None
    ) -> None:
        self._given = data
        self._data = data if data is not None else local_data()
        self._config = config if config is not None else os.environ.get("RINGGOSSIP_CONFIG")
        self._strategy = strategy
        self._lock = threading.Lock()
        self._peer: Any = None
        self._ours = ExitStack()

    def get(self) -> Any:
        """Return a handle to the peer, starting it if needed. Raises `UsageError` if none is configured."""
        with self._lock:
            if self._peer is None:
                self._peer = self._found() or self._run()
            return self._peer

    def running(self) -> Any:
        """Return a handle to the peer if it is running, else None. Never starts one."""
        with self._lock:
            if self._peer is None and self._data is not None:
                with contextlib.suppress(PeerGone):
                    self._peer = ringgossip.connect(self._data)
            return self._peer

    def _found(self) -> Any:
        if self._data is None:
            return None
        try:
            return ringgossip.connect(self._data)
        except PeerGone:
            if self._configuration() is None and not _configured_by_environment():
                raise
            return None

    def _configuration(self) -> Path | None:
        if self._config is not None:
            return Path(self._config)
        here = Path("node.yaml")
        return here if here.is_file() else None

    def _run(self) -> Any:
        path = self._configuration()
        if path is None and not _configured_by_environment():
            raise UsageError(
                "no peer is configured: set RINGGOSSIP_DATA to the data folder of a running one, "
                "or RINGGOSSIP_CONFIG to the configuration of one to run here, or RINGGOSSIP_JOIN to a token"
            )
        from ringgossip.node.joining import Joining

        token = token_in_environment()
        given = str(self._given) if token and self._given is not None else None
        settings = Joining(token, path, given).load(load_config)
        if self._strategy is not None:
            settings = replace(settings, strategy=self._strategy)
        try:
            # If this peer is already running in this process, it stays open until we close it too.
            peer = self._ours.enter_context(ringgossip.run_peer(settings))
        except StoreError:
            # The store is locked, perhaps by another object in this program: connect to that peer.
            with contextlib.suppress(PeerGone):
                return ringgossip.connect(settings.data)
            raise
        atexit.register(self.close)
        return peer

    def close(self) -> None:
        """Stop the peer if we started it; otherwise only disconnect."""
        with self._lock, contextlib.suppress(RinggossipError):
            if self._peer is not None:
                self._peer.close()
            self._peer = None
            self._ours.close()


def _configured_by_environment() -> bool:
    """Return whether the environment has credentials or a token, which are only needed to run a peer."""
    return bool(os.environ.get("RINGGOSSIP_CREDENTIALS") or token_in_environment())


class SyncFacade:
    """Single entry point for all sync operations."""

    _instance: "SyncFacade | None" = None
    _making = threading.Lock()

    def __init__(
        self,
        data: str | os.PathLike[str] | None = None,
        config: str | os.PathLike[str] | None = None,
        *,
        strategy: str | None = None,
    ) -> None:
        """Use the running peer on the folder `data`, or start one from the file `config`.

        Both default to their environment variables.
        """
        self._local = _LocalPeer(data, config, strategy)

    @classmethod
    def get_instance(cls) -> "SyncFacade":
        """Return the process-wide facade."""
        with cls._making:
            if cls._instance is None:
                cls._instance = cls()
            return cls._instance

    @classmethod
    def reset_instance(cls) -> None:
        """Drop the process-wide facade and stop any peer that it started.

        Use this in tests, or after changing the environment.
        """
        with cls._making:
            if cls._instance is not None:
                cls._instance._local.close()
                cls._instance = None

    async def sync(
        self,
        data_type: str = "all",
        targets: Iterable[str] | None = None,
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        priority: str = "normal",
        timeout_seconds: float | None = None,
        bandwidth_limit_mbps: float | None = None,
        exclude_nodes: Iterable[str] = (),
        prefer_ephemeral: bool = False,
        require_confirmation: bool = False,
    ) -> SyncResponse:
        """Replicate artifacts to `targets`. None or ["all"] means every eligible node.

        `timeout_seconds` defaults to the peer's `sync_timeout_seconds` (300 unless configured).
        """
        options = {
            "board_type": board_type,
            "num_players": num_players,
            "priority": priority,
            "timeout": timeout_seconds,
            "bandwidth_limit": None if bandwidth_limit_mbps is None else bandwidth_limit_mbps * _MB,
            "exclude_nodes": list(exclude_nodes),
            "prefer_ephemeral": prefer_ephemeral,
            "require_confirmation": require_confirmation,
        }
        names = targets if targets is None or isinstance(targets, str) else list(targets)
        return _response(await self._ask("sync", data_type, names, **options))

    async def trigger_priority_sync(
        self,
        reason: str = "orphan_games_recovery",
        source_node: str | None = None,
        config_key: str | None = None,
        data_type: str = "games",
    ) -> SyncResponse:
        """Pull what `source_node` holds to this node, at critical priority."""
        return _response(await self._ask("trigger_priority_sync", reason, source_node, config_key, data_type))

    def health_check(self) -> HealthCheckResult:
        """Return the health of the local peer."""
        try:
            result = self._local.get().health_check()
        except RinggossipError as error:
            return HealthCheckResult(False, DaemonStatus.ERROR, str(error))
        status = DaemonStatus.RUNNING if result["status"] == "healthy" else DaemonStatus.DEGRADED
        if not result["healthy"]:
            status = DaemonStatus.ERROR
        return HealthCheckResult(
            result["healthy"], status, result["message"], result["timestamp"], result["details"]
        )

    async def _ask(self, verb: str, *arguments: Any, **options: Any) -> Any:
        def ask() -> Any:
            return getattr(self._local.get(), verb)(*arguments, **options)

        return await in_thread(ask)


class AutoSyncDaemon:
    """Background sync. The local peer acts as the daemon, and `start` makes sure that it is running."""

    _instance: "AutoSyncDaemon | None" = None
    _making = threading.Lock()

    def __init__(
        self,
        strategy: SyncStrategy | str | None = None,
        *,
        data: str | os.PathLike[str] | None = None,
        config: str | os.PathLike[str] | None = None,
    ) -> None:
        """`strategy` applies to a peer that this program starts (None: use its configuration).

        An already running peer keeps its own strategy, and `start` warns if that differs.
        """
        try:
            self.strategy = None if strategy is None else SyncStrategy(strategy)
        except ValueError:
            known = ", ".join(one.value for one in SyncStrategy)
            raise UsageError(f"{strategy!r} is not a strategy: use one of {known}") from None
        self._facade = SyncFacade(data, config, strategy=self.strategy)
        self._started: bool | None = None  # None: neither started nor stopped by this program
        type(self)._instance = self

    @classmethod
    def get_instance(cls) -> "AutoSyncDaemon":
        """Return the daemon made last, or make one."""
        with cls._making:
            return cls._instance if cls._instance is not None else cls()

    async def start(self) -> None:
        """Connect to the local peer, or start one. Raises `UsageError` or `OperationFailed`."""
        runs_with = await in_thread(lambda: self._facade._local.get().status()["sync"]["strategy"])
        if self.strategy not in (None, runs_with):
            warnings.warn(
                f"the peer that runs here has strategy {runs_with}, and keeps it: for {self.strategy} write "
                f"`strategy: {self.strategy}` in its configuration and send it SIGHUP",
                stacklevel=2,
            )
        self._started = True

    async def stop(self) -> None:
        """Stop the peer if this daemon started it."""
        self._started = False
        await in_thread(self._facade._local.close)

    async def sync_now(self, data_type: str = "all") -> SyncResponse:
        """Replicate `data_type` to every eligible node now."""
        return await self._facade.sync(data_type)

    def health_check(self) -> HealthCheckResult:
        """Return the local peer's health, even if another program started it; STOPPED if none runs."""
        if not self._started and (self._started is False or self._facade._local.running() is None):
            return HealthCheckResult(False, DaemonStatus.STOPPED, "the daemon was not started")
        return self._facade.health_check()


class SyncScheduler:
    """Deprecated: use `sync`."""

    async def schedule_sync(self, targets: Iterable[str] | None = None) -> SyncResponse:
        """Replicate games to `targets`."""
        warnings.warn('SyncScheduler is deprecated: await sync("games", targets=...)', DeprecationWarning, 2)
        return await sync("games", targets)


def should_sync_to_node(node_id: str, data_type: str) -> bool:
    """Return whether we may send this kind to a node: it is not excluded, full or on our shared disk.

    Blocks until the local peer answers. Raises `UsageError` for an unknown node or kind.
    """
    kind = normalise_kind(data_type)
    peer = SyncFacade.get_instance()._local.get()
    members = peer.members()
    node = next((member for member in members if member["name"] == node_id), None)
    if node is None:
        raise UsageError(f"no node {node_id} is known: `ringgossip members` names them")
    ours = next(member for member in members if member["name"] == peer.status()["node"])
    shares_disk = node["storage_group"] is not None and node["storage_group"] == ours["storage_group"]
    return node is not ours and not shares_disk and kind not in node["refuses"]


async def sync(data_type: str = "all", targets: Iterable[str] | None = None, **options: Any) -> SyncResponse:
    """Call `SyncFacade.sync` on the process-wide facade."""
    return await SyncFacade.get_instance().sync(data_type, targets, **options)


def _response(result: Mapping[str, Any]) -> SyncResponse:
    return SyncResponse(
        result["success"],
        result["backend_used"],
        tuple(result["nodes_synced"]),
        result["bytes_transferred"],
        result["duration_seconds"],
        tuple(result["errors"]),
        result["details"],
    )
