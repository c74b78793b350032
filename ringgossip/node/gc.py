"""`gc`: report disk usage under `data:`, delete copies of unlisted artifacts, and empty `damaged/`."""

from functools import partial
from typing import Any, Final

import trio

from ringgossip.content.record import Record
from ringgossip.node.engine import Engine
from ringgossip.storage import usage
from ringgossip.storage.folders import remove_all

PLEDGE_SECONDS: Final = 10.0  # How long each batch waits for other nodes to promise to keep their copies.
_BATCH: Final = 200
_POLL: Final = 0.1
_REASON: Final = "`gc` removed it"
_FORCE: Final = "--force removes it"


async def collect_garbage(engine: Engine, *, dry_run: bool, force: bool) -> dict[str, Any]:
    """Return the `usage` before the run, and the `removed` and `kept` items with their reasons."""
    workers, data = engine.pools.downloads, engine.store.data
    before = await workers.call(partial(usage.usage, data))
    removed: list[dict[str, Any]] = []
    kept: list[dict[str, Any]] = []
    # Remove old versions first. Otherwise an outdated version could be left as the only local one.
    records = sorted(engine.core.query.held(), key=lambda record: record.sequence)
    unlisted = [record for record in records if _why_unlisted(engine, record)]
    for start in range(0, len(unlisted), _BATCH):
        batch = {record: _row(engine, record) for record in unlisted[start : start + _BATCH]}
        staying = await _remove(engine, list(batch), dry_run=dry_run, force=force)
        removed += [row for record, row in batch.items() if record not in staying]
        kept += [batch[record] | {"reason": reason} for record, reason in staying.items()]
    for path, size, may_be_last in await workers.call(partial(usage.damaged, data)):
        row = {"what": f"damaged/{path.name}", "bytes": size, "reason": "damaged"}
        if may_be_last and not force:
            kept.append(row | {"reason": f"it may be the last copy of its data; {_FORCE}"})
            continue
        try:
            if not dry_run:
                await workers.call(partial(remove_all, path))
            removed.append(row)
        except OSError as error:
            kept.append(row | {"reason": f"it cannot be deleted: {error.strerror}"})
    return {
        "dry_run": dry_run,
        "usage": before,
        "removed_bytes": sum(row["bytes"] for row in removed),
        "removed": removed,
        "kept": kept,
    }


def _why_unlisted(engine: Engine, record: Record) -> str:
    """Return one word that says why our copy's artifact is unlisted; empty if it is listed."""
    query = engine.core.query
    newest = query.record(record.key)
    return "" if newest is None or engine.store.is_users_file(record) else query.unlisted(newest)


def _row(engine: Engine, record: Record) -> dict[str, Any]:
    what = record.key.text
    if engine.core.query.visible(record.key) != record:
        what = f"{what.removesuffix('/')}@{record.sequence}"
    return {"what": what, "bytes": record.size, "reason": _why_unlisted(engine, record)}


async def _remove(engine: Engine, batch: list[Record], *, dry_run: bool, force: bool) -> dict[Record, str]:
    """Delete the copies in `batch` that are safe to delete; return the others, each with the reason."""
    core, deadline = engine.core, trio.current_time() + PLEDGE_SECONDS

    def obstacle(record: Record) -> str:
        if not _why_unlisted(engine, record):
            return "it is listed again"
        if core.query.is_pinned(record.key):
            return "it is pinned here"
        if force:
            return ""
        if core.query.is_relied_on(record, trio.current_time()):
            return f"another node relies on this copy for a few minutes; {_FORCE}"
        return "" if core.query.other_holders(record) else f"no other living node holds it; {_FORCE}"

    staying = {record: reason for record in batch if (reason := obstacle(record))}
    # A dry run does not ask other nodes to promise to keep their copies: the promises would be binding.
    pending = [] if dry_run else [record for record in batch if record not in staying]
    for record in pending if force else ():
        engine.perform(core.remove_copy(record, _REASON, trio.current_time(), force=True))
    while (pending := list(filter(core.query.holds, pending))) and trio.current_time() < deadline:
        for record in pending:
            if not obstacle(record):
                engine.perform(core.release_copy(record, _REASON, trio.current_time()))
        await trio.sleep(_POLL)
    staying |= {
        record: obstacle(record) or f"no other node pledged to keep it; {_FORCE}" for record in pending
    }
    for record in () if dry_run else batch:
        if record not in staying:
            await engine.pools.bookkeeper(record.root).call(lambda: None)  # waits for the deletion
    return staying
