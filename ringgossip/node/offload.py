"""`offload`: publish a file's final state, have non-ephemeral nodes verify their copies, then delete it."""

from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from ringgossip.content.record import NO_LIFE, ArtifactKey, Life, Record
from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.kinds import KINDS
from ringgossip.node.engine import Engine
from ringgossip.node.publisher import Publication, Publisher
from ringgossip.protocol.bucket.contents import BUCKET_NAME
from ringgossip.protocol.replicas.verification import Check
from ringgossip.storage.disk import only
from ringgossip.storage.originals import Original

_POLL: Final = 0.2


async def offload(
    engine: Engine,
    publisher: Publisher,
    kind: str,
    path: Path,
    *,
    name: str | None,
    copies: int,
    force: bool,
    dry_run: bool,
    timeout: float,
) -> dict[str, Any]:
    """Offload `path` and return a summary. On any error, raise and leave the file untouched."""
    core, store, workers = engine.core, engine.store, engine.pools.publishers
    deadline = trio.current_time() + timeout
    if copies < 1:
        raise UsageError(f"copies must be at least 1, not {copies}: the file would be lost")
    original = await workers.call(partial(_original, path, kind, store.data))
    if name is None:
        name = next(iter(await workers.call(partial(store.names_of, kind, path))), path.name)
    key = ArtifactKey(kind, core.name, name.removesuffix("/") + "/" * original.is_folder)
    before = core.query.record(key)
    life = NO_LIFE if before is None or before.withdrawn else before.life
    _require_lasting(engine, key, life, force)
    eligible = core.query.verifiers(kind, before)
    disks = len({each.place for each in eligible})
    # The bucket is read back only if it is needed, because that download may cost money.
    bucket = disks < copies and core.query.bucket_takes(kind)
    if (disks := disks + bucket) < copies:
        raise OperationFailed(
            f"{path} is not offloaded: it needs {copies} lasting nodes with separate disks, and {disks} "
            f"can take {kind} now (nodes of 0.2.0 and older cannot verify); start more, or lower --copies"
        )
    await workers.call(original.require_unused)
    result = {"artifact": key.text, "path": str(path), "bytes": original.size, "dry_run": dry_run}
    if dry_run:
        return result | {
            "deleted": False,
            "sequence": None,
            "holders": sorted([each.name for each in eligible] + [BUCKET_NAME] * bucket),
        }

    # Reuse the metadata and retention settings, so that an unchanged file stays the same version.
    metadata = {} if before is None else before.metadata
    publication = Publication(
        kind, path, key.name, metadata, revive=False, versions=life.versions, lifetime=life.lifetime
    )
    record = only(await publisher.publish([publication], workers, deadline))[0].record
    _require_lasting(engine, key, record.life, force)
    if (listing := await workers.call(partial(store.listing, record))) is not None:
        original.require_covered({entry.path for entry in listing.entries})
    await workers.call(original.require_unused)
    if record.is_jsonl:
        await workers.call(partial(original.require_content, record))
    holders = await _verified_holders(engine, record, copies, bucket, deadline)
    _require_lasting(engine, key, record.life, force)
    await workers.call(original.delete)
    return result | {"deleted": True, "sequence": record.sequence, "holders": holders}


def _original(path: Path, kind: str, data: Path) -> Original:
    resolved = path.resolve()
    if data.is_relative_to(resolved) or (
        resolved.is_relative_to(data) and not resolved.is_relative_to(data / "saved")
    ):
        raise UsageError(f"{path} belongs to the data folder: offload your own files, and use `gc` for these")
    return Original(path, KINDS[kind].live)


def _require_lasting(engine: Engine, key: ArtifactKey, life: Life, force: bool) -> None:
    """Raise `OperationFailed` if other nodes could drop their copies: it is unlisted or will expire."""
    core = engine.core
    newest = core.query.record(key)
    if newest is not None and (why := core.query.unlisted(newest)):
        raise OperationFailed(f"{key.text} is {why}, so no node would keep it: publish it again first")
    if not force and core.query.will_expire(key, life):
        raise OperationFailed(
            f"{key.text} will expire, and then no copy would be left: `ringgossip pin` it, or use --force"
        )


async def _verified_holders(
    engine: Engine, record: Record, copies: int, bucket: bool, deadline: float
) -> list[str]:
    core, check = engine.core, Check(record, copies - bucket)

    def holders() -> list[str]:
        in_bucket = bucket and core.query.is_verified_in_bucket(record, trio.current_time())
        return [holder.name for holder in core.query.verified(check)] + [BUCKET_NAME] * in_bucket

    try:
        while len(verified := holders()) < copies:
            if core.query.record(record.key) != record:
                break
            if trio.current_time() >= deadline:
                raise TimedOut(
                    f"{record.key.text} is published, but only {len(verified)} of {copies} lasting nodes "
                    "verified a copy in time, so the file stays; offload it again to continue"
                )
            engine.perform(core.verify_copies(check, trio.current_time()))
            if bucket:
                engine.perform(core.verify_in_bucket(record, trio.current_time()))
            await trio.sleep(_POLL)
    finally:
        core.end_check(check)
    if core.query.record(record.key) != record:
        raise OperationFailed(f"{record.key.text} changed meanwhile: offload it again")
    return sorted(verified)
