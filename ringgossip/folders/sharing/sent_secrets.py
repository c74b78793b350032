"""Withdraw the secrets that this node has published, once, when a migration asks for it.

A trainer mirrored its run folder with a release that knew fewer secrets. Its job script with a token is still
listed, so each new worker would get it. A scan does not notice, because the file has not changed.

The bytes that were signed are searched, since the user's path may have others by now, or none. A version
whose bytes are gone from this node stays listed, as other nodes may have its only copy. The log names it.

A withdrawal deletes none of the user's files. A checkpoint folder with a secret is withdrawn only if a scan
will publish it again without that; any other stays listed, and the log says so.
"""

import math
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import NamedTuple

from ringgossip._base.log import log
from ringgossip._base.paths import is_file
from ringgossip._base.text import quoted
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.rules.sharing.early import has_checkpoint_suffix
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.folders.writing.contents import begins_with
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkMissing
from ringgossip.storage.files.secret_files import CREDENTIALS, CredentialNames, secret_in_start
from ringgossip.storage.files.secret_scopes import Scope, area_of, scope_in, secret_scope
from ringgossip.storage.files.secret_search import search

_BATCH = 500


class _Finding(NamedTuple):
    """A version that has a secret, or may have one."""

    reason: str = ""  # Empty if the version could not be searched.
    may_withdraw: bool = False


async def withdraw_sent_secrets(engine: Engine, publisher: Publisher) -> None:
    """Check each listed version that this node has published. After a kill, the next start begins again."""
    store, query = engine.store, engine.core.query
    if not await engine.pools.chores.call(store.may_have_sent_secrets):
        return
    ours = [record for record in query.authored(engine.core.name).values() if not query.unlisted(record)]
    for start in range(0, len(ours), _BATCH):
        findings = await engine.pools.chores.call(partial(_findings, engine, ours[start : start + _BATCH]))
        for record, (reason, may_withdraw) in findings.items():
            name = record.key.text
            command = f"run `ringgossip withdraw {quoted(name)}`"
            if not reason:
                log.warning(
                    "%s was sent, and cannot be searched, because this node no longer has that version. "
                    "Check a copy on another node. If it has a token, replace that, and %s",
                    name,
                    command,
                )
                continue
            outcome = f"To end it, {command}"
            if may_withdraw and query.record(record.key) == record:
                await publisher.withdraw(record.key, math.inf)
                outcome = "It is withdrawn now"
            log.warning("%s was sent, although %s: replace that secret. %s", name, reason, outcome)
    await engine.pools.chores.call(store.note_secrets_checked)


def _findings(engine: Engine, records: list[Record]) -> dict[Record, _Finding]:
    """Return the versions among these that the log must name. Blocks."""
    findings = {}
    for record in records:
        source = engine.store.source_of(record.kind, record.name)
        if source is None:
            continue
        if KINDS[record.kind].has_games and not record.is_jsonl:
            continue  # Only the snapshot helper may open a database.
        path = Path(source)
        shares = [share for share in engine.config.share if _covers(share, record, path)]
        check = _check_folder if record.is_folder else _check_file
        try:
            if finding := check(engine, record, path, shares):
                findings[record] = finding
        except StoreError:
            if record.is_folder or not _is_weights_or_data(record, path):
                findings[record] = _Finding()
    return findings


def _covers(share: ShareFolder, record: Record, path: Path) -> bool:
    return share.kind == record.kind and path.is_relative_to(share.folder.absolute())


def _is_weights_or_data(record: Record, path: Path) -> bool:
    """A run deletes thousands of those, whose names would bury the others in the log."""
    scope = secret_scope(record.kind, record.name, path)
    return scope is Scope.DATA or (scope is Scope.RUN and has_checkpoint_suffix(record.name))


def _check_file(engine: Engine, record: Record, path: Path, shares: list[ShareFolder]) -> _Finding | None:
    """Return the secret in a version of a file, if any. Raises `StoreError` if its bytes are gone."""
    if _has_credentials_name(shares, path):
        return _Finding(CREDENTIALS, may_withdraw=True)
    scope = secret_scope(record.kind, record.name, path)
    read = partial(_read, _chunks_of(engine.store, record), record.chunk_size, [(0, record.size)])
    try:
        secret = search(read, record.size, scope, engine.is_gossip_key)
    except StoreError:
        # The store gives up a user's file that was touched or has grown. It may begin with this version.
        reason = secret_in_start(path, record.size, scope, engine.is_gossip_key)
        with suppress(OSError, ArtifactRefused):
            if reason and begins_with(path, Content.of(record)):
                return _Finding(reason, may_withdraw=True)
        raise
    return None if secret is None else _Finding(secret.reason, may_withdraw=True)


def _has_credentials_name(shares: list[ShareFolder], path: Path) -> bool:
    """Return whether the entries leave a file out by its name. Without one, the user has published it."""
    names = ((selection_of(share), os.path.relpath(path, share.folder)) for share in shares)
    return bool(shares) and all(name in selection.credentials for selection, name in names)


def _check_folder(engine: Engine, record: Record, path: Path, shares: list[ShareFolder]) -> _Finding | None:
    """Like `_check_file`, for a folder that is one version."""
    listing = engine.store.held_listing(record)
    if listing is None:
        raise ChunkMissing("not here")
    entries = zip(listing.published, listing.entry_ranges(), strict=True)
    files = {entry: ranges for entry, ranges in entries if entry.is_file}
    area = area_of(record.kind, record.name, path)
    credentials = CredentialNames(top=path.name)
    chunk_at = _chunks_of(engine.store, record)
    for file, ranges in files.items():
        read = partial(_read, chunk_at, record.chunk_size, ranges)
        if file.path in credentials or search(read, file.size, scope_in(area, file.path)):
            is_scanned = any(not share.commits for share in shares)
            is_whole = all(is_file(path / entry.path) for entry in files)
            return _Finding(f"it contains {file.path}", may_withdraw=is_scanned and is_whole)
    return None


def _chunks_of(store: Store, record: Record) -> Callable[[int], memoryview]:
    """Return a reader of verified chunks by index. It caches a few, since small files share a chunk."""
    return lru_cache(maxsize=4)(partial(store.read_chunk, record.root))


def _read(
    chunk_at: Callable[[int], memoryview],
    chunk_size: int,
    ranges: Iterable[tuple[int, int]],
    length: int,
    offset: int,
) -> bytes:
    """Like `os.pread`, for a file that consists of these (start, end) ranges of a version's bytes."""
    data = bytearray()
    for start, end in ranges:
        position = start + offset
        offset = max(0, position - end)
        while position < end and len(data) < length:
            index, skipped = divmod(position, chunk_size)
            piece = chunk_at(index)[skipped:][: min(end - position, length - len(data))]
            data += piece
            position += len(piece)
    return bytes(data)
