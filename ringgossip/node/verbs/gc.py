"""`gc`: report disk usage under `data:`, have the core remove what has ended, and delete leftovers."""

from functools import partial
from typing import Any, Final

from ringgossip.content.record import Record
from ringgossip.protocol.requests.answers import GcRequest, GcRow
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.upkeep import usage

_LAST_COPY: Final = "it may be the last copy of its data; --force removes it"
_RESUMES: Final = "its download may resume; --force removes it"


async def collect_garbage(engine: Engine, *, dry_run: bool, force: bool) -> dict[str, Any]:
    """Return the `usage` before the run, and the `removed` and `kept` items with their reasons."""
    workers, data = engine.pools.downloads, engine.store.data
    before = await workers.call(partial(usage.usage, data))
    query = engine.core.query
    history = {
        "files": len(query.trash_records()),
        "bytes": query.trash_bytes(),
        "budget_bytes": query.trash_budget(),
    }
    own = (record for record in engine.core.query.inventory_versions() if record.origin == engine.core.name)
    request = GcRequest(dry_run, force, frozenset(filter(engine.store.is_users_file, own)))
    packed = await workers.call(engine.store.history.sizes)
    rows: list[GcRow] = await engine.request(request)
    removed = [_to_json(row, packed) for row in rows if not row.obstacle]
    kept = [_to_json(row, packed) for row in rows if row.obstacle]
    for row in () if dry_run else rows:
        if not row.obstacle:
            await engine.pools.bookkeeper(row.record.root).call(lambda: None)  # waits for the deletion
    for record, size in (await workers.call(engine.store.unfinished)).items():
        item = {"what": f"partial/{record.key.text}", "bytes": size, "reason": "unfinished"}
        if not force:
            kept.append(item | {"reason": _RESUMES})
            continue
        discard = partial(engine.store.discard_unfinished, record.root)
        is_removed = dry_run or await engine.pools.bookkeeper(record.root).call(discard)
        if is_removed:
            removed.append(item)
    for path, size, may_be_last in await workers.call(partial(usage.damaged, data)):
        item = {"what": f"damaged/{path.name}", "bytes": size, "reason": "damaged"}
        if may_be_last and not force:
            kept.append(item | {"reason": _LAST_COPY})
            continue
        try:
            if not dry_run:
                await workers.call(partial(remove_all, path))
            removed.append(item)
        except OSError as error:
            kept.append(item | {"reason": f"it cannot be deleted: {error.strerror}"})
    return {
        "dry_run": dry_run,
        "usage": before,
        "history": history,
        "removed_bytes": sum(item["bytes"] for item in removed),
        "removed": removed,
        "kept": kept,
    }


def _to_json(row: GcRow, packed: dict[Record, int]) -> dict[str, Any]:
    record = row.record
    what = record.key.text if row.is_newest else f"{record.key.text.removesuffix('/')}@{record.sequence}"
    return {"what": what, "bytes": packed.get(record, record.size), "reason": row.obstacle or str(row.ended)}
