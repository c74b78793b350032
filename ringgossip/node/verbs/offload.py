"""`offload`: publish a file's final state, have non-ephemeral nodes verify their copies, then delete it."""

import os
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from ringgossip._base.bounded import put_newest
from ringgossip._base.text import quoted
from ringgossip.content.record import NO_ATTRS, ArtifactKey
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.folders.publishing.publisher import Publication, Publisher
from ringgossip.folders.sharing.scanning import shared_as
from ringgossip.folders.sharing.whole_folders import excluded_from_checkpoint
from ringgossip.kinds import KINDS
from ringgossip.protocol.requests.answers import OffloadRequest
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import only
from ringgossip.storage.files.sqlite_files import is_database_file
from ringgossip.storage.published.originals import Original, WriterUnknown
from ringgossip.storage.published.reading import Reading

_MAX_REMEMBERED: Final = 4096  # deleted files; the next scan of a shared folder asks for them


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
    await workers.call(partial(store.snapshots.release, path))
    original = await workers.call(partial(_original, path, kind, store))
    await _require_nothing_excluded(engine, kind, original)
    source = path
    if name is None:
        source, name = await workers.call(partial(_source_and_name, engine, kind, original))
    key = ArtifactKey(kind, core.name, name.removesuffix("/") + "/" * original.is_folder)
    before = core.query.record(key)
    attrs = NO_ATTRS if before is None or before.withdrawn else before.attrs
    candidates = core.query.offload_plan(key, copies, force)
    try:
        await workers.call(original.require_unused)
    except WriterUnknown as error:
        words = [kind, str(source), f"--name={key.name}", "--copies", str(copies)]
        remedy = await workers.call(partial(_remedy, path, words))
        raise OperationFailed(f"{error}: when its writer has ended, {remedy}") from None
    result = {"artifact": key.text, "path": str(path), "bytes": original.size, "dry_run": dry_run}

    # Reuse the metadata and retention settings, so that an unchanged file needs only an amendment.
    metadata = {} if before is None else before.metadata
    versions = attrs.versions if attrs.versions > 1 or attrs.one_version else 0
    publication = Publication(
        kind,
        source,
        key.name,
        metadata,
        revive=False,
        reading=Reading(thorough=True),
        versions=versions,
        lifetime=attrs.given_lifetime,
        offloaded=True,
    )
    if dry_run:
        if not core.query.may_publish(kind, key.name):
            raise OperationFailed(f"{key.text} cannot be offloaded: this node may not publish it")
        read = await publisher.check([publication], workers, ending=())
        publisher.discard(read)
        await workers.call(partial(original.require_whole, only(read), source))
        return result | {"deleted": False, "sequence": None, "holders": candidates, "warnings": []}

    answer, prepared = only(await publisher.publish([publication], workers, deadline))
    record = answer.record
    await workers.call(partial(original.require_whole, prepared, source))
    request = OffloadRequest(record, prepared.root, copies, force, deadline - trio.current_time())
    holders = await engine.request(request)
    await engine.pools.index.call(lambda: None)  # The core's note of the offload is on disk before this.
    if (signature := original.signature) is not None:
        put_newest(engine.offloaded_files, (key, signature.inode), signature.mtime, _MAX_REMEMBERED)
    await workers.call(original.delete)
    engine.perform(core.source_deleted(record, trio.current_time()))
    return result | {"deleted": True, "sequence": record.sequence, "holders": holders, "warnings": []}


async def _require_nothing_excluded(engine: Engine, kind: str, original: Original) -> None:
    """Raise `OperationFailed` if it has a file that the user keeps on this machine, as optimizer state."""
    find = partial(_excluded_files, engine, kind, original)
    for file, checkpoint in await engine.pools.publishers.call(find):
        raise OperationFailed(
            f"{file} is excluded from {checkpoint}, so other nodes may lack it: "
            "move it out of the checkpoint first"
        )


def _excluded_files(engine: Engine, kind: str, original: Original) -> list[tuple[Path, str]]:
    """Return the files that `exclude:` leaves out of a checkpoint, each with that folder's name. Blocks."""
    shares = [share for share in engine.config.share if share.kind == kind and share.exclude]
    found = []
    for share in shares:
        for file in original.paths:
            if checkpoint := excluded_from_checkpoint(share, file):
                found.append((file, checkpoint))
    return found


def _source_and_name(engine: Engine, kind: str, original: Original) -> tuple[Path, str]:
    """Return the path and the name under which a file is published, or is about to be. Blocks.

    A user may offload `games/run/a.db` before its share has published it, or through a symlink to the folder.
    If we named it `a.db`, readers would have its games twice.
    """
    path = original.path
    if names := engine.store.names_of(kind, path):
        return path, names[0]
    if not original.is_folder and (shared := shared_as(engine.config.share, kind, path)):
        return Path(shared["path"]), shared["name"]
    return path, path.name


def _remedy(path: Path, publish_arguments: list[str]) -> str:
    """Return how to free the space of a file whose writer cannot be ruled out. Blocks."""
    by_hand = f"run `ringgossip publish {quoted(*publish_arguments)}` and delete it yourself"
    if not os.access(path.parent, os.W_OK):
        return by_hand  # We could not delete the file even as its owner.
    take_over = f"chown -R {os.geteuid():d} {quoted(path)} && chmod -R go-w {quoted(path)}"
    return f"run `{take_over}` as root and offload it again, or {by_hand}"


def _original(path: Path, kind: str, store: Store) -> Original:
    resolved, data = path.resolve(), store.data
    if data.is_relative_to(resolved) or (
        resolved.is_relative_to(data) and not resolved.is_relative_to(data / "saved")
    ):
        raise UsageError(f"{path} belongs to the data folder: offload your own files, and use `gc` for these")
    return Original(path, KINDS[kind].has_games or is_database_file(path), store.snapshots.has_connection)
