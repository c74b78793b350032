"""The figures of a training run, as `top`, the page, `status` and the metrics show them.

Only a reader knows what its folder shows, and what a download cost. So each reports that as a `Reader`.
"""

from collections.abc import Mapping, Sequence
from statistics import median_low
from typing import Any, Final

from ringgossip.checkpoints.rules.catalog.recent import Checkpoints, path_of
from ringgossip.protocol.status.reports import Reader

HISTORY_STEP: Final = 10  # seconds for each point of `Reader.history`


def readers_to_json(readers: Mapping[str, Sequence[Reader]], wall: float) -> list[dict[str, Any]]:
    """Return a row for each reader, given those of each node."""
    return [
        {
            "node": node,
            "kind": reader.kind,
            "folder": reader.folder,
            "checkpoint": reader.checkpoint or None,
            "version": reader.version or None,
            "age_seconds": _age(reader.published_at, wall) if reader.checkpoint else None,
            "cost_bytes": reader.cost_bytes,
            "saves_behind": reader.saves_behind,
            "seconds_behind": reader.seconds_behind,
            "history": list(reader.history),
        }
        for node in sorted(readers)
        for reader in readers[node]
    ]


def checkpoints_to_json(
    index: Checkpoints, readers: Sequence[Reader], living: set[str], wall: float
) -> list[dict[str, Any]]:
    """Return the newest checkpoint of each kind, and that of each other `living` author."""
    rows = []
    for kind in index.kinds():
        authors: set[str] = set()
        for checkpoint in index.newest_first(kind):
            origins = {file.origin for file in checkpoint.files.values()}
            if authors and (origins & authors or not origins & living):
                continue
            main = checkpoint.ranked()[0]
            if not index.is_current(main):
                continue
            authors |= origins
            rows.append(
                {
                    "kind": kind,
                    "node": main.origin,
                    "checkpoint": path_of(main) or ".",
                    "version": main.sequence,
                    "age_seconds": _age(main.attrs.published_at, wall),
                    "size": index.size_of(checkpoint),
                    "cost_bytes": _cost(
                        [row for row in readers if row.kind == kind and row.author in origins]
                    ),
                }
            )
    return rows


def _cost(readers: Sequence[Reader]) -> int | None:
    """Return the median cost of the newest checkpoint that any of these readers has downloaded."""
    costs = [(reader.published_at, reader.cost_bytes) for reader in readers if reader.cost_bytes is not None]
    if not costs:
        return None
    newest, _ = max(costs)
    return median_low(cost for published_at, cost in costs if published_at == newest)


def _age(published_at: int, wall: float) -> float:
    return round(max(0.0, wall - published_at / 1000), 1)
