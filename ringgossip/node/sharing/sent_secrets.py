"""Withdraw the secrets that this node has published, once, when a migration asks for it.

A trainer mirrored its run folder with a release that knew fewer secrets. Its job script with a token is still
listed, so each new worker would get it. A scan does not notice, because the file has not changed.

A withdrawal deletes nothing. A checkpoint folder with a secret is withdrawn only if a scan will publish it
again without that; any other stays listed, and the log says so.
"""

import math
import os
from functools import partial
from pathlib import Path

from ringgossip._base.log import log
from ringgossip._base.paths import is_dir
from ringgossip._base.text import quoted
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.node.engine import Engine
from ringgossip.node.publisher import Publisher
from ringgossip.node.sharing.selection import selection_of
from ringgossip.storage.files.secret_files import CREDENTIALS, secret_in_start, secret_inside
from ringgossip.storage.files.secret_scopes import area_of, secret_scope

_BATCH = 500


async def withdraw_sent_secrets(engine: Engine, publisher: Publisher) -> None:
    """Check each listed version that this node has published. After a kill, the next start begins again."""
    store, query = engine.store, engine.core.query
    if not await engine.pools.chores.call(store.may_have_sent_secrets):
        return
    ours = [record for record in query.authored(engine.core.name).values() if not query.unlisted(record)]
    for start in range(0, len(ours), _BATCH):
        batch = ours[start : start + _BATCH]
        for record, reason, may_end in await engine.pools.chores.call(partial(_secrets, engine, batch)):
            if may_end and query.record(record.key) == record:
                await publisher.withdraw(record.key, math.inf)
                outcome = "It is withdrawn now"
            else:
                outcome = f"To end it, run `ringgossip withdraw {quoted(record.key.text)}`"
            log.warning("%s was sent, although %s: replace that secret. %s", record.key.text, reason, outcome)
    await engine.pools.chores.call(store.note_secrets_checked)


def _secrets(engine: Engine, records: list[Record]) -> list[tuple[Record, str, bool]]:
    """Return the secrets among these versions, each with the reason and whether to withdraw it. Blocks."""
    found = []
    for record in records:
        source = engine.store.source_of(record.kind, record.name)
        if source is None:
            continue
        if KINDS[record.kind].has_games and not record.is_jsonl:
            continue  # Only the snapshot helper may open a database.
        path = Path(source)
        shares = [share for share in engine.config.share if _covers(share, record, path)]
        if record.is_folder:
            reason = _secret_in_folder(engine, record, path)
            may_end = any(not share.commits for share in shares) and is_dir(path)
        else:
            reason = CREDENTIALS if _has_credentials_name(shares, path) else ""
            scope = secret_scope(record.kind, record.name, path)
            reason = reason or secret_in_start(path, record.size, scope, engine.is_gossip_key)
            may_end = True
        if reason:
            found.append((record, reason, may_end))
    return found


def _covers(share: ShareFolder, record: Record, path: Path) -> bool:
    return share.kind == record.kind and path.is_relative_to(share.folder.absolute())


def _has_credentials_name(shares: list[ShareFolder], path: Path) -> bool:
    """Return whether the entries leave a file out by its name. Without one, the user has published it."""
    names = ((selection_of(share), os.path.relpath(path, share.folder)) for share in shares)
    return bool(shares) and all(name in selection.credentials for selection, name in names)


def _secret_in_folder(engine: Engine, record: Record, path: Path) -> str:
    listing = engine.store.held_listing(record)
    files = () if listing is None else (entry for entry in listing.entries if entry.is_file)
    area = area_of(record.kind, record.name, path)
    secrets = (entry.path for entry in files if secret_inside(area, path, entry.path))
    return next((f"it contains {name}" for name in secrets), "")
