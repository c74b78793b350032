"""The API of the older sync daemon, implemented on top of the local peer.

    from ringgossip.facade import SyncFacade, sync

    await sync("models", targets=["all"])
    response = await SyncFacade.get_instance().sync(data_type="games", targets=["node-1"], priority="high")

Works with asyncio and trio. The local peer is the one running on the data folder in RINGGOSSIP_DATA. If none
is running, one is started for this program, configured by the file in RINGGOSSIP_CONFIG, a node.yaml in the
working directory, the `RINGGOSSIP_<KEY>` variables, or the token in RINGGOSSIP_JOIN. Without any of those, it
is the one on the default data folder, that of ~/node.yaml, or that of the exported service.
"""

from ringgossip.content.kinds.games import check_sqlite_integrity, is_database_safe_to_sync, verify_game_count
from ringgossip.facade.coordinator import (
    ClusterSyncStats,
    SyncCategory,
    SyncCoordinator,
    SyncStats,
    full_cluster_sync,
    sync_games,
    sync_models,
    sync_training_data,
)
from ringgossip.facade.daemon import (
    AutoSyncConfig,
    AutoSyncDaemon,
    get_auto_sync_daemon,
    reset_auto_sync_daemon,
)
from ringgossip.facade.router import DataType, SyncRouter, SyncTarget, get_sync_router, should_sync_to_node
from ringgossip.facade.shapes import (
    DaemonStatus,
    HealthCheckResult,
    SyncBackend,
    SyncRequest,
    SyncResponse,
    SyncStrategy,
)
from ringgossip.facade.subscription import Subscription
from ringgossip.facade.syncing import (
    SyncFacade,
    SyncScheduler,
    get_sync_facade,
    reset_sync_facade,
    subscribe,
    sync,
)

__all__ = [
    "AutoSyncConfig",
    "AutoSyncDaemon",
    "ClusterSyncStats",
    "DaemonStatus",
    "DataType",
    "HealthCheckResult",
    "Subscription",
    "SyncBackend",
    "SyncCategory",
    "SyncCoordinator",
    "SyncFacade",
    "SyncRequest",
    "SyncResponse",
    "SyncRouter",
    "SyncScheduler",
    "SyncStats",
    "SyncStrategy",
    "SyncTarget",
    "check_sqlite_integrity",
    "full_cluster_sync",
    "get_auto_sync_daemon",
    "get_sync_facade",
    "get_sync_router",
    "is_database_safe_to_sync",
    "reset_auto_sync_daemon",
    "reset_sync_facade",
    "should_sync_to_node",
    "subscribe",
    "sync",
    "sync_games",
    "sync_models",
    "sync_training_data",
    "verify_game_count",
]
