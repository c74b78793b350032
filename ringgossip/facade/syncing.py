"""`SyncFacade`, and the functions that use the process-wide one."""

import os
import threading
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import cache, partial
from typing import Any
from weakref import WeakSet

from ringgossip._base.log import log
from ringgossip.errors import RinggossipError
from ringgossip.facade.errors import builtin_errors
from ringgossip.facade.local_peer import LocalPeer
from ringgossip.facade.shapes import DaemonStatus, HealthCheckResult, SyncBackend, SyncRequest, SyncResponse
from ringgossip.facade.subscription import Callback, Subscription

_MB = 1e6  # In the older daemon's API, "mbps" means megabytes per second.
_TRAINING_KINDS = ("games", "npz")  # what its programs mean by the data type "training"

_SyncCall = Callable[..., Awaitable[Any]]


@cache  # once in a process
def _warn_of_games_everywhere() -> None:
    log.warning(
        "a sync of games without targets puts all of them on every node, also on the players. "
        "Trainers get new games anyway: delete that call, or name its targets"
    )


class SyncFacade:
    """Single entry point for all sync operations."""

    _instance: SyncFacade | None = None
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
        self._local = LocalPeer(data, config)
        if strategy is not None:
            self._local.overrides["strategy"] = str(strategy)
        self._totals = Counter[str]()
        self._subscriptions: WeakSet[Subscription] = WeakSet()  # An open one is kept alive by its thread.

    @classmethod
    def get_instance(cls) -> SyncFacade:
        """Return the process-wide facade."""
        with cls._making:
            if cls._instance is None:
                cls._instance = cls()
            return cls._instance

    @classmethod
    def reset_instance(cls) -> None:
        """Drop the process-wide facade with its subscriptions, and stop any peer that it started.

        Use this in tests, or after changing the environment.
        """
        with cls._making:
            if cls._instance is not None:
                for subscription in list(cls._instance._subscriptions):
                    subscription.close()
                cls._instance._local.close()
                cls._instance = None

    @builtin_errors
    async def sync(
        self,
        data_type: str | SyncRequest | Mapping[str, Any] = "all",
        targets: Iterable[str] | None = None,
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        priority: str = "normal",
        timeout_seconds: float | None = None,
        bandwidth_limit_mbps: float | None = None,
        exclude_nodes: Iterable[str] | None = (),
        prefer_ephemeral: bool = False,
        require_confirmation: bool = False,
    ) -> SyncResponse:
        """Replicate artifacts to `targets`. None or ["all"] means every eligible node.

        `timeout_seconds` defaults to the peer's `sync_timeout_seconds` (300 unless configured). A
        `SyncRequest` or a dict of its fields replaces all arguments.
        """
        if not isinstance(data_type, str):
            return await self.sync(**(vars(data_type) if isinstance(data_type, SyncRequest) else data_type))
        if targets is None and data_type in ("games", "game", "training", "all"):
            _warn_of_games_everywhere()
        return await self._sync(
            partial(self._local.call, "sync"),
            data_type,
            targets=targets if targets is None or isinstance(targets, str) else list(targets),
            board_type=board_type,
            num_players=num_players,
            priority=priority,
            timeout=timeout_seconds,
            bandwidth_limit=None if bandwidth_limit_mbps is None else bandwidth_limit_mbps * _MB,
            exclude_nodes=list(exclude_nodes or ()),
            prefer_ephemeral=prefer_ephemeral,
            require_confirmation=require_confirmation,
        )

    @builtin_errors
    async def trigger_priority_sync(
        self,
        reason: str = "orphan_games_recovery",
        source_node: str | None = None,
        config_key: str | None = None,
        data_type: str = "games",
    ) -> SyncResponse:
        """Pull what `source_node` holds to this node, at critical priority.

        Without a source, hurry what this node downloads anyway, by its role and rules and within `keep:`. A
        node that wants nothing, or has no `want:`, `deliver:` or `keep:`, gets everything.
        """
        call: _SyncCall = self._local.hurry_downloads
        if source_node:
            call = partial(self._local.call, "trigger_priority_sync", source_node=source_node)
        return await self._sync(call, data_type, reason=reason, config_key=config_key or None)

    async def _sync(self, call: _SyncCall, data_type: str, **options: Any) -> SyncResponse:
        kinds = _TRAINING_KINDS if data_type == "training" else (data_type,)
        self._totals["total_syncs"] += 1
        try:
            response = SyncResponse.of([await call(data_type=kind, **options) for kind in kinds])
        except RinggossipError:
            self._totals["total_errors"] += 1
            raise
        self._totals.update(total_bytes=response.bytes_transferred, total_errors=int(not response.success))
        return response

    @builtin_errors
    def subscribe(self, callback: Callback) -> Subscription:
        """Call `callback(event_type, payload)` for every `DATA_SYNC_*` event, until the result is closed.

        This includes background transfers. The callback may be async; see `Subscription`.
        """
        subscription = Subscription(self._local, callback)
        self._subscriptions.add(subscription)
        return subscription

    def health_check(self) -> HealthCheckResult:
        """Return the health of the local peer."""
        try:
            health = self._local.get().health_check()
        except RinggossipError as error:
            return HealthCheckResult(False, DaemonStatus.ERROR, str(error))
        return HealthCheckResult(
            health.healthy, DaemonStatus.of(health), health.message, health.timestamp, health.details
        )

    @builtin_errors
    def get_stats(self) -> dict[str, Any]:
        """Return the totals of this facade's syncs, and the state of the cluster. Starts no peer."""
        status = self._local.status()
        members = Counter[str](status["members"] if status else {})
        hosts = members["alive"] + members["suspect"] + members["dead"]
        return {
            **{key: self._totals[key] for key in ("total_syncs", "total_bytes", "total_errors")},
            "by_backend": {SyncBackend.RINGGOSSIP.value: self._totals["total_syncs"]},
            "status": DaemonStatus.of(status).value,
            "uptime_seconds": status["uptime_seconds"] if status else 0.0,
            "total_hosts": hosts,
            "healthy_hosts": members["alive"],
            "stale_hosts": members["suspect"],
            "critical_hosts": members["dead"],
            "cluster_health_score": 100 * members["alive"] / max(1, hosts),
        }


class SyncScheduler:
    """Deprecated: use `sync`."""

    async def schedule_sync(self, targets: Iterable[str] | None = None) -> SyncResponse:
        """Replicate games to `targets`."""
        warnings.warn('SyncScheduler is deprecated: await sync("games", targets=...)', DeprecationWarning, 2)
        return await sync("games", targets)


async def sync(
    data_type: str | SyncRequest = "all", targets: Iterable[str] | None = None, **options: Any
) -> SyncResponse:
    """Call `SyncFacade.sync` on the process-wide facade."""
    return await SyncFacade.get_instance().sync(data_type, targets, **options)


def subscribe(callback: Callback) -> Subscription:
    """Call `SyncFacade.subscribe` on the process-wide facade."""
    return SyncFacade.get_instance().subscribe(callback)


def get_sync_facade() -> SyncFacade:
    """Return the process-wide facade."""
    return SyncFacade.get_instance()


def reset_sync_facade() -> None:
    """Drop the process-wide facade; see `SyncFacade.reset_instance`."""
    SyncFacade.reset_instance()
