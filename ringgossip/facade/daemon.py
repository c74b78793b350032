"""`AutoSyncDaemon` and its configuration. The local peer does the daemon's work."""

import os
import threading
import time
import warnings
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Any

from ringgossip.embedded.loops import in_thread, sleep
from ringgossip.errors import UsageError
from ringgossip.facade.errors import builtin_errors
from ringgossip.facade.shapes import DaemonStatus, HealthCheckResult, SyncResponse, SyncStrategy, games_in
from ringgossip.facade.syncing import SyncFacade
from ringgossip.results import Receipt

# The options of `AutoSyncConfig` that are keys of node.yaml too.
_PEER_KEYS = (
    "strategy",
    "interval_seconds",
    "gossip_interval_seconds",
    "max_concurrent_syncs",
    "min_games_to_sync",
)
_GAMES = (".db", ".sqlite", ".sqlite3", ".jsonl", ".ndjson")
_KINDS_BY_SUFFIX = {**dict.fromkeys(_GAMES, "games"), ".npz": "npz"}
_PUBLISH_POLL = 0.05
_CALLER = 3  # the stack level of the caller of a method that has `builtin_errors`


class AutoSyncConfig:
    """The daemon's options. One that is None keeps its value in the peer's configuration.

    The older daemon's other options may be set too. They have no effect, and `start` warns about them.
    """

    enabled: bool = True
    strategy: SyncStrategy | str | None = None
    interval_seconds: float | None = None
    gossip_interval_seconds: float | None = None
    max_concurrent_syncs: int | None = None
    min_games_to_sync: int | None = None
    file: str | os.PathLike[str] | None = None  # node.yaml or distributed_hosts.yaml

    def __init__(self, **options: Any) -> None:
        vars(self).update(options)

    @classmethod
    def from_config_file(cls, config_path: str | os.PathLike[str] | None = None) -> AutoSyncConfig:
        """Return the options for a peer that reads this file; by default the one in RINGGOSSIP_CONFIG."""
        return cls(file=config_path)


class _Flag(int):
    """A boolean that may also be called: programs write both `is_running` and `is_running()`."""

    def __call__(self) -> bool:
        return bool(self)

    def __repr__(self) -> str:
        return repr(bool(self))


class _Done:
    """The result of a finished call that programs make both with and without `await`."""

    def __await__(self) -> Generator[Any]:
        yield from ()


class AutoSyncDaemon:
    """Background sync. The local peer acts as the daemon, and `start` makes sure that it is running."""

    _instance: AutoSyncDaemon | None = None
    _making = threading.Lock()

    def __init__(
        self,
        strategy: SyncStrategy | str | AutoSyncConfig | None = None,
        *,
        data: str | os.PathLike[str] | None = None,
        config: str | os.PathLike[str] | AutoSyncConfig | None = None,
    ) -> None:
        """`strategy` and the options of `config` apply to a peer that this program starts.

        An already running peer keeps its own configuration, and `start` warns if that differs.
        """
        if isinstance(strategy, AutoSyncConfig):
            strategy, config = None, strategy
        self.config = config if isinstance(config, AutoSyncConfig) else AutoSyncConfig(file=config)
        strategy = self.config.strategy if strategy is None else strategy
        try:
            self.strategy = None if strategy is None else SyncStrategy(strategy)
        except ValueError:
            known = ", ".join(one.value for one in SyncStrategy)
            raise UsageError(f"{strategy!r} is not a strategy: use one of {known}") from None
        self._facade = SyncFacade(data, self.config.file, strategy=self.strategy)
        self._local = self._facade._local
        options = {key: getattr(self.config, key) for key in _PEER_KEYS if key != "strategy"}
        self._local.overrides |= {key: value for key, value in options.items() if value is not None}
        self._running = False  # Supervisors of the older daemon read this attribute.
        self._stopped = False
        self._publishing: set[Path] = set()
        self._next_receipt: dict[Path, list[Receipt]] = {}
        type(self)._instance = self

    @classmethod
    def get_instance(cls) -> AutoSyncDaemon:
        """Return the daemon made last, or make one."""
        with cls._making:
            return cls._instance if cls._instance is not None else cls()

    # --- starting and stopping --------------------------------------------------------------------

    @builtin_errors
    async def start(self) -> None:
        """Connect to the local peer, or start one. Raises `UsageError` or `OperationFailed`."""
        if not self.config.enabled:
            return
        actual = await in_thread(lambda: self._local.get().status()["sync"])
        for key, wanted in self._local.overrides.items():
            if key in actual and actual[key] != wanted:
                warnings.warn(
                    f"the peer that runs here has {key} {actual[key]}, and keeps it: for {wanted} write "
                    f"`{key}: {wanted}` in its configuration and send it SIGHUP",
                    stacklevel=_CALLER,
                )
        applied = (*_PEER_KEYS, "enabled", "file") if self._local.is_ours else (*actual, "enabled", "file")
        if ignored := [
            key for key, value in vars(self.config).items() if value is not None and key not in applied
        ]:
            warnings.warn(
                f"AutoSyncConfig has no effect on {', '.join(ignored)}: use the peer's configuration file",
                stacklevel=_CALLER,
            )
        self._running, self._stopped = True, False

    async def stop(self) -> None:
        """Stop the peer if this daemon started it."""
        self._running, self._stopped = False, True
        await in_thread(self._local.close)

    @property
    def is_running(self) -> _Flag:
        """Whether this daemon was started and not stopped. `health_check` reports on the peer itself."""
        return _Flag(self._running)

    @property
    @builtin_errors
    def is_ephemeral(self) -> bool:
        """Whether the local peer runs and distributes games by the strategy `ephemeral`."""
        status = self._local.status()
        return status is not None and status["sync"]["plans"]["games"]["plan"] == SyncStrategy.EPHEMERAL

    # --- moving data ------------------------------------------------------------------------------

    async def sync_now(self, data_type: str = "all") -> SyncResponse:
        """Replicate `data_type` to every eligible node now."""
        return await self._facade.sync(data_type)

    @builtin_errors
    def trigger_sync(self) -> _Done:
        """Make the peer catch up with the cluster now, without waiting for the transfers. May be awaited."""
        peer = self._local.get()
        peer.notify("NODE_RECOVERED", node_id=peer.name)
        return _Done()

    @builtin_errors
    async def sync_file(self, path: str | os.PathLike[str]) -> bool:
        """Publish a file; return whether another node holds it within a minute.

        A file of a shared folder keeps the name that it has there; any other gets its base name.
        Databases and JSONL are games, `.npz` files are npz, and all others are models.
        """
        path = Path(path).absolute()
        # Calls that arrive during a publication share the next one, so a call per game builds no backlog.
        receipts = self._next_receipt.setdefault(path, [])
        while path in self._publishing and not receipts:
            await sleep(_PUBLISH_POLL)
        if not receipts:
            self._publishing.add(path)
            if self._next_receipt.get(path) is receipts:
                del self._next_receipt[path]
            try:
                kind = _KINDS_BY_SUFFIX.get(path.suffix.lower(), "models")
                source: dict[str, Any] = {"path": path}
                source |= await self._local.call("shared_as", kind, path)
                receipts.append(await self._local.call("publish", kind, copies=1, **source))
            finally:
                self._publishing.discard(path)
        return receipts[0].fulfilled

    async def on_game_complete(
        self, game_result: Mapping[str, Any], db_path: str | os.PathLike[str] | None = None
    ) -> bool:
        """On an ephemeral node, `sync_file` the game's database; return False if the game is at risk."""
        if not await in_thread(lambda: self.is_ephemeral):
            return True
        return db_path is not None and await self.sync_file(db_path)

    # --- monitoring: none of these starts a peer --------------------------------------------------

    @builtin_errors
    def health_check(self) -> HealthCheckResult:
        """Return the local peer's health, even if another program started it; STOPPED if none runs."""
        if not self._running and (self._stopped or self._local.running() is None):
            return HealthCheckResult(False, DaemonStatus.STOPPED, "the daemon was not started")
        return self._facade.health_check()

    @builtin_errors
    def get_metrics(self) -> dict[str, Any]:
        """Return the local peer's downloads and traffic since it started; all zero if none runs."""
        status = self._local.status() or {}
        sync, counters = status.get("sync", {}), status.get("counters", {})
        completed, failed = sync.get("completed", 0), sync.get("failures", 0)
        links = status.get("links", ())
        return {
            "node_id": status.get("node", ""),
            "status": DaemonStatus.of(status),
            "uptime_seconds": status.get("uptime_seconds", 0.0),
            "sync_count": completed + failed,
            "total_syncs": completed + failed,
            "successful_syncs": completed,
            "failed_syncs": failed,
            "total_bytes_synced": counters.get("chunk_bytes_received", 0)
            + counters.get("chunk_bytes_sent", 0),
            "last_sync_throughput_bps": sum(
                link["send_bytes_per_second"] + link["receive_bytes_per_second"] for link in links
            ),
        }

    get_stats = get_metrics

    @builtin_errors
    def get_status(self) -> dict[str, Any]:
        """Return `node_id`, `running`, `pending_games` and `stats`. Counts cover other nodes' artifacts.

        Only games that this node wants are pending, so an idle player reports 0.
        """
        peer = self._local.running()
        if peer is None:
            return {"running": False, "stats": {}}
        status, metrics = peer.status(), self.get_metrics()
        others = [each for each in peer.artifacts() if each.origin != status["node"]]
        pending = [each for each in peer.pending("games") if each.origin != status["node"]]
        ago = status["sync"]["last_completed_seconds_ago"]
        return {
            "node_id": status["node"],
            "running": True,
            "pending_games": sum(map(games_in, pending)),
            "stats": {
                **{key: metrics[key] for key in ("total_syncs", "successful_syncs", "failed_syncs")},
                "games_synced": sum(games_in(each) for each in others if each.complete),
                "models_synced": sum(each.kind == "models" and each.complete for each in others),
                "bytes_transferred": metrics["total_bytes_synced"],
                "last_sync_time": 0.0 if ago is None else time.time() - ago,
                "recent_errors": [] if status["status"] == "healthy" else [status["verdict"]],
            },
        }


def get_auto_sync_daemon() -> AutoSyncDaemon:
    """Return the process-wide daemon."""
    return AutoSyncDaemon.get_instance()


def reset_auto_sync_daemon() -> None:
    """Drop the process-wide daemon, and stop any peer that it started."""
    with AutoSyncDaemon._making:
        daemon, AutoSyncDaemon._instance = AutoSyncDaemon._instance, None
    if daemon is not None:
        daemon._running, daemon._stopped = False, True
        daemon._local.close()
