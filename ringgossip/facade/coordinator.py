"""`SyncCoordinator`: bring the cluster's data to this node, and return when it is here."""

import os
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import Any, Final

from ringgossip.embedded.loops import in_thread
from ringgossip.errors import OperationFailed, PeerGone, TimedOut, UsageError
from ringgossip.facade.errors import builtin_errors
from ringgossip.facade.shapes import DaemonStatus, HealthCheckResult, SyncBackend
from ringgossip.facade.syncing import SyncFacade
from ringgossip.results import Artifact

_TIMEOUT: Final = 300.0  # seconds for all files of one kind
_MIN_TIMEOUT: Final = 0.1
_DELIVERY_TIMEOUT: Final = 10.0  # for the links to games that have arrived


class SyncCategory(StrEnum):
    """What to sync. The Elo database is not shared."""

    GAMES = "games"
    MODELS = "models"
    TRAINING = "training"
    ELO = "elo"
    ALL = "all"


@dataclass
class SyncStats:
    """The result for one category. Files that were here already count as neither synced nor failed."""

    category: str
    files_synced: int = 0
    files_failed: int = 0
    bytes_transferred: int = 0  # the sizes of the synced files; deltas are smaller
    duration_seconds: float = 0.0
    transport_used: str = SyncBackend.RINGGOSSIP.value
    errors: list[str] = field(default_factory=list)

    @property
    def success_rate(self) -> float:
        return 1 - self.files_failed / max(1, self.files_synced + self.files_failed)


@dataclass
class ClusterSyncStats:
    """The results of several categories, and their sums."""

    total_files_synced: int = 0
    total_bytes_transferred: int = 0
    duration_seconds: float = 0.0
    categories: dict[str, SyncStats] = field(default_factory=dict)

    @property
    def files_synced(self) -> int:
        """For programs that treat both kinds of results alike."""
        return self.total_files_synced


class SyncCoordinator:
    """Downloads on request. `sources` is accepted and unused: the peer pulls from every holder."""

    def __init__(self, facade: SyncFacade | None = None) -> None:
        self._given = facade
        self._last_sync_times: dict[str, float] = {}

    @classmethod
    def get_instance(cls) -> SyncCoordinator:
        """Return the process-wide coordinator."""
        return _coordinator

    @property
    def _facade(self) -> SyncFacade:
        return self._given or SyncFacade.get_instance()

    @builtin_errors
    async def sync_games(
        self, sources: Iterable[str] | None = None, board_types: Iterable[str] | None = None
    ) -> SyncStats:
        """Download the games of these boards; by default those that this node delivers, or else all."""
        stats, began, local = SyncStats("games"), time.monotonic(), self._facade._local
        boards: list[str | None] = [*(board_types or ())]
        if not boards:
            with suppress(UsageError):  # This node delivers no games.
                return self._finish(await self._fetch_delivered_games(), began)
        node = await in_thread(lambda: local.get().name)
        for board in boards or [None]:
            response = await self._facade.sync("games", [node], board_type=board)
            counts = dict(response.details["counts"])
            counts.pop("already_present", None)
            stats.files_synced += counts.pop("moved", 0)
            stats.files_failed += sum(counts.values())
            stats.bytes_transferred += response.bytes_transferred
            stats.errors += response.errors
        try:
            await local.call("wait_for_all", "games", timeout=_DELIVERY_TIMEOUT)
        except UsageError:
            pass  # This node delivers no games.
        except (OperationFailed, TimedOut) as error:
            stats.errors.append(str(error))
        return self._finish(stats, began)

    @builtin_errors
    async def sync_models(
        self, model_ids: Iterable[str] | None = None, sources: Iterable[str] | None = None
    ) -> SyncStats:
        """Download the current version of each model, or of those whose names contain one of these ids."""
        ids, listed = list(model_ids or ()), await self._listed("models")
        stats = SyncStats("models")
        for model_id in ids:
            if not any(model_id in model.name for model in listed):
                stats.files_failed += 1
                stats.errors.append(f"no model has {model_id} in its name")
        names = (model.name for model in listed if not ids or any(part in model.name for part in ids))
        return await self._fetch(stats, "models", names, listed, are_named=bool(ids))

    @builtin_errors
    async def sync_training_data(
        self, sources: Iterable[str] | None = None, max_age_hours: float = 168
    ) -> SyncStats:
        """Download the current version of each npz that was published within this time."""
        listed, oldest = await self._listed("npz"), time.time() - 3600 * max_age_hours
        names = []
        for name in dict.fromkeys(array.name for array in listed):
            versions = await self._facade._local.call("versions", "npz", name)
            # Without any, no living node has it, which the result should say.
            if not versions or any((version.published_at or oldest) >= oldest for version in versions):
                names.append(name)
        return await self._fetch(SyncStats("training"), "npz", names, listed)

    async def full_cluster_sync(
        self, categories: Iterable[SyncCategory | str] | None = None, sync_high_quality_first: bool = True
    ) -> ClusterSyncStats:
        """Sync these categories in turn; by default all. Games are not ordered by quality."""
        calls: dict[str, Callable[[], Awaitable[SyncStats]]] = {
            "models": self.sync_models,
            "games": self.sync_games,
            "training": self.sync_training_data,
        }
        words = ["all"] if categories is None else [getattr(word, "value", word) for word in categories]
        total = ClusterSyncStats()
        for word in calls if "all" in words else dict.fromkeys(words):
            stats = (
                await calls[word]() if word in calls else SyncStats(word, errors=[f"{word} is not shared"])
            )
            total.categories[word] = stats
            total.total_files_synced += stats.files_synced
            total.total_bytes_transferred += stats.bytes_transferred
            total.duration_seconds += stats.duration_seconds
        return total

    @builtin_errors
    def get_status(self) -> dict[str, Any]:
        """Return the local peer's state, and the Unix time of each category's last sync without errors."""
        status = self._facade._local.status()
        return {
            "running": status is not None,
            "status": DaemonStatus.of(status).value,
            "sources_discovered": 0 if status is None else status["members"]["alive"] - 1,
            "last_sync_times": dict(self._last_sync_times),
        }

    def health_check(self) -> HealthCheckResult:
        """Return the health of the local peer."""
        return self._facade.health_check()

    async def _listed(self, kind: str) -> list[Artifact]:
        return list(await in_thread(lambda: self._facade._local.get().artifacts(kind)))

    async def _fetch_delivered_games(self) -> SyncStats:
        """Wait for the deliveries. A `sync` would download all other trainers' merged databases too."""
        stats = SyncStats("games")
        missing = {games.text for games in await self._listed("games") if not games.complete}
        try:
            await self._facade._local.call("wait_for_all", "games", timeout=_TIMEOUT)
        except PeerGone:
            raise
        except (OperationFailed, TimedOut) as error:
            stats.files_failed += 1  # The error says how many more there are.
            stats.errors.append(str(error))
        for games in await self._listed("games") if missing else ():
            if games.complete and games.text in missing:
                stats.files_synced += 1
                stats.bytes_transferred += games.size
        return stats

    async def _fetch(
        self,
        stats: SyncStats,
        kind: str,
        names: Iterable[str],
        listed: list[Artifact],
        *,
        are_named: bool = False,
    ) -> SyncStats:
        """Wait for each name. A `sync` would download the outdated versions of all other trainers too."""
        began = time.monotonic()
        here = {(artifact.text, artifact.sequence) for artifact in listed if artifact.complete}
        for name in dict.fromkeys(names):
            try:
                found = await self._wait_for(
                    kind, name, max(_MIN_TIMEOUT, began + _TIMEOUT - time.monotonic())
                )
            except PeerGone:
                raise
            except (OperationFailed, TimedOut) as error:
                stats.files_failed += 1
                stats.errors.append(str(error))
                continue
            if not are_named and not await in_thread(partial(os.path.lexists, found.path)):
                continue  # A program has taken it from an inbox, as the clean-up does with old candidates.
            if found.warning:  # Only an older version is here, or none.
                stats.files_failed += 1
                stats.errors.append(found.warning)
            elif (found.text, found.sequence) not in here:
                stats.files_synced += 1
                stats.bytes_transferred += found.size
        return self._finish(stats, began)

    async def _wait_for(self, kind: str, name: str, timeout: float) -> Any:
        call = self._facade._local.call
        try:
            return await call("wait_for", kind, name, timeout=timeout, delivered=True)
        except UsageError:  # No rule delivers it.
            return await call("wait_for", kind, name, timeout=timeout)

    def _finish(self, stats: SyncStats, began: float) -> SyncStats:
        stats.duration_seconds = time.monotonic() - began
        if not stats.errors:
            self._last_sync_times[stats.category] = time.time()
        return stats


_coordinator = SyncCoordinator()

sync_games = _coordinator.sync_games
sync_models = _coordinator.sync_models
sync_training_data = _coordinator.sync_training_data
full_cluster_sync = _coordinator.full_cluster_sync
