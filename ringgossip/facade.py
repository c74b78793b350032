"""The names that programs of the older sync daemon call, carried out by the local peer.


    await sync("models", targets=["all"])
    response = await SyncFacade.get_instance().sync(data_type="games", targets=["node-1"], priority="high")

Callable from asyncio and from trio. The local peer is the one that runs on the
data folder RINGGOSSIP_DATA names; where none runs, one is run for this program,
from the configuration RINGGOSSIP_CONFIG names, a node.yaml that lies here, the
variables that stand for its keys, or the token in RINGGOSSIP_JOIN.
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

_MB = 1e6  # The reference says mbps and means megabytes a second.


class SyncStrategy(StrEnum):
    """How what this node publishes is spread."""

    HYBRID = "hybrid"
    EPHEMERAL = "ephemeral"
    BROADCAST = "broadcast"
    AUTO = "auto"


class DaemonStatus(StrEnum):
    """How a daemon is; a degraded one does its work."""

    RUNNING = "running"
    DEGRADED = "degraded"
    ERROR = "error"
    STOPPED = "stopped"


@dataclass(frozen=True, slots=True)
class SyncResponse:
    """What became of a sync; `details["items"]` has one row for each (artifact, target)."""

    success: bool
    backend_used: str
    nodes_synced: tuple[str, ...]
    bytes_transferred: int
    duration_seconds: float
    errors: tuple[str, ...]
    details: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class HealthCheckResult:
    """`timestamp` in Unix seconds."""

    healthy: bool
    status: DaemonStatus
    message: str
    timestamp: float = 0.0
    details: Mapping[str, Any] = field(default_factory=dict)


class _LocalPeer:
    """The peer of this machine: one that runs, or one that we run until the program ends. Thread-safe."""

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
        """Return a client of it. Raises `UsageError` when there is neither."""
        with self._lock:
            if self._peer is None:
                self._peer = self._found() or self._run()
            return self._peer

    def running(self) -> Any:
        """Return a client of it if it runs; None if not, and none is started."""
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
            if self._configuration() is None and not _variables_say_all():
                raise
            return None

    def _configuration(self) -> Path | None:
        if self._config is not None:
            return Path(self._config)
        here = Path("node.yaml")
        return here if here.is_file() else None

    def _run(self) -> Any:
        path = self._configuration()
        if path is None and not _variables_say_all():
            raise UsageError(
                "which peer? set RINGGOSSIP_DATA to the data folder of a running one, "
                "or RINGGOSSIP_CONFIG to the configuration of one to run here, or RINGGOSSIP_JOIN to a token"
            )
        from ringgossip.node.joining import Joining

        token = token_in_environment()
        given = str(self._given) if token and self._given is not None else None
        settings = Joining(token, path, given).load(load_config)
        if self._strategy is not None:
            settings = replace(settings, strategy=self._strategy)
        try:
            # If it runs already, it stays until we have left.
            peer = self._ours.enter_context(ringgossip.run_in_thread(settings))
        except StoreError:
            # Perhaps another object of this program has it.
            with contextlib.suppress(PeerGone):
                return ringgossip.connect(settings.data)
            raise
        atexit.register(self.close)
        return peer

    def close(self) -> None:
        """End a peer of our own; one that we found runs on."""
        with self._lock, contextlib.suppress(RinggossipError):
            if self._peer is not None:
                self._peer.close()
            self._peer = None
            self._ours.close()


def _variables_say_all() -> bool:
    """Tell whether the environment describes a peer to run: only who runs one needs such things."""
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
        """`data`: folder of a running peer; `config`: of one to run. The environment says both by default."""
        self._local = _LocalPeer(data, config, strategy)

    @classmethod
    def get_instance(cls) -> "SyncFacade":
        """Return the one facade of this process."""
        with cls._making:
            if cls._instance is None:
                cls._instance = cls()
            return cls._instance

    @classmethod
    def reset_instance(cls) -> None:
        """Forget it, and end its peer if it runs one: for tests, and after the environment changed."""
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
        """Bring artifacts to nodes; `targets` None or ["all"] means every eligible one.

        `timeout_seconds` None: what the peer's `sync_timeout_seconds` says, 300 by default.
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
        """Pull here what `source_node` holds, at critical priority."""
        return _response(await self._ask("trigger_priority_sync", reason, source_node, config_key, data_type))

    def health_check(self) -> HealthCheckResult:
        """Return how the local peer is."""
        try:
            told = _plain(self._local.get().health_check())
        except RinggossipError as error:
            return HealthCheckResult(False, DaemonStatus.ERROR, str(error))
        status = DaemonStatus.RUNNING if told["status"] == "healthy" else DaemonStatus.DEGRADED
        if not told["healthy"]:
            status = DaemonStatus.ERROR
        return HealthCheckResult(told["healthy"], status, told["message"], told["timestamp"], told["details"])

    async def _ask(self, verb: str, *arguments: Any, **options: Any) -> Any:
        def ask() -> Any:
            return _plain(getattr(self._local.get(), verb)(*arguments, **options))

        return await in_thread(ask)


class AutoSyncDaemon:
    """Background sync. The local peer is the daemon: starting it means that there is one."""

    _instance: "AutoSyncDaemon | None" = None
    _making = threading.Lock()

    def __init__(
        self,
        strategy: SyncStrategy | str | None = None,
        *,
        data: str | os.PathLike[str] | None = None,
        config: str | os.PathLike[str] | None = None,
    ) -> None:
        """`strategy` holds for a peer that this program runs; None: what its configuration says.

        One that runs already has its own: `start` warns if that is another.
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
        """Find the local peer, or run one; raises `UsageError` or `OperationFailed`, one line each."""
        runs_with = await in_thread(lambda: self._facade._local.get().status()["sync"]["strategy"])
        if self.strategy not in (None, runs_with):
            warnings.warn(
                f"the peer that runs here has strategy {runs_with}, and keeps it: for {self.strategy} write "
                f"`strategy: {self.strategy}` in its configuration and send it SIGHUP",
                stacklevel=2,
            )
        self._started = True

    async def stop(self) -> None:
        """End a peer that this daemon runs."""
        self._started = False
        await in_thread(self._facade._local.close)

    async def sync_now(self, data_type: str = "all") -> SyncResponse:
        """Bring everything to every eligible node now."""
        return await self._facade.sync(data_type)

    def health_check(self) -> HealthCheckResult:
        """Return how the peer of this machine is, whoever started it; stopped if none runs."""
        if not self._started and (self._started is False or self._facade._local.running() is None):
            return HealthCheckResult(False, DaemonStatus.STOPPED, "the daemon was not started")
        return self._facade.health_check()


class SyncScheduler:
    """The oldest name for a sync; `sync` does the same."""

    async def schedule_sync(self, targets: Iterable[str] | None = None) -> SyncResponse:
        """Bring games to these nodes."""
        warnings.warn('SyncScheduler is deprecated: await sync("games", targets=...)', DeprecationWarning, 2)
        return await sync("games", targets)


def should_sync_to_node(node_id: str, data_type: str) -> bool:
    """Tell whether a node may be given this kind of data by us: no excluded node, no full or shared disk.

    Blocks while the local peer answers. Raises `UsageError` for a node or a kind that is not known.
    """
    kind = normalise_kind(data_type)
    peer = SyncFacade.get_instance()._local.get()
    members = [_member(member) for member in peer.members()]
    node = next((member for member in members if member["name"] == node_id), None)
    if node is None:
        raise UsageError(f"no node {node_id} is known: `ringgossip members` names them")
    ours = next(member for member in members if member["name"] == peer.status()["node"])
    shares_disk = node["storage_group"] is not None and node["storage_group"] == ours["storage_group"]
    return node is not ours and not shares_disk and kind not in node["refuses"]


async def sync(data_type: str = "all", targets: Iterable[str] | None = None, **options: Any) -> SyncResponse:
    """Do what `SyncFacade.sync` does."""
    return await SyncFacade.get_instance().sync(data_type, targets, **options)


def _plain(answer: Any) -> Any:
    """Return the plain data that a client answers with; a peer of our own answers with objects."""
    return answer if isinstance(answer, dict) else answer.as_dict()


def _member(member: Any) -> Mapping[str, Any]:
    """Return a member as a client names it; a peer of our own answers with objects."""
    if isinstance(member, dict):
        return member
    facts = member.facts
    return {"name": member.name, "storage_group": facts.storage_group, "refuses": dict(facts.refuses)}


def _response(told: Mapping[str, Any]) -> SyncResponse:
    return SyncResponse(
        told["success"],
        told["backend_used"],
        tuple(told["nodes_synced"]),
        told["bytes_transferred"],
        told["duration_seconds"],
        tuple(told["errors"]),
        told["details"],
    )
