"""Find the files that may be last copies, and that no drain can hand over.

A lost or restored index, or `join --move`, leaves them without their signed records. A start without
`--deliver rollouts=DIR` leaves the files of that name outside the catalog.
"""

import os
import re
from pathlib import Path
from typing import Final

from ringgossip._base.paths import exists
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.runtime.engine import Engine
from ringgossip.storage.upkeep.adoption import is_decodable

_JOURNALS: Final = ("-wal", "-shm", "-journal")
_SEQUENCE: Final = re.compile(r"@[0-9]+\Z")


def held_without_name(engine: Engine) -> list[Record]:
    """Return the stored versions of the kinds that this run lacks. It cannot know who else holds them.

    A user who corrects `--share datset=./data` shares the same files as `dataset`, so those do not count.
    """
    unnamed = (
        record for record in engine.store.restored.holdings if record.kind not in engine.core.query.kinds
    )
    return [record for record in unnamed if not _is_still_shared(engine, record)]


def _is_still_shared(engine: Engine, record: Record) -> bool:
    """Return whether we published a version from a path that an entry shares now."""
    source = engine.store.source_of(record.kind, record.name) if record.origin == engine.core.name else None
    if source is None:
        return False
    above = (share for share in engine.config.share if Path(source).is_relative_to(share.folder))
    return any(selection_of(share).selects(os.path.relpath(source, share.folder)) for share in above)


def unindexed_last_copies(engine: Engine) -> list[str]:
    """Return their paths, relative to replicas/."""
    replicas = engine.store.data / "replicas"
    unindexed = [stray for stray in engine.store.stray_paths() if not stray.name.endswith(_JOURNALS)]
    if engine.closed or not unindexed:
        return []
    authors = {(record.kind, record.origin) for record in engine.core.query.records()}
    return sorted(
        stray.text
        for stray in unindexed
        if _may_be_last_copy(engine, stray, authors) and exists(replicas / stray.text)
    )


def _may_be_last_copy(engine: Engine, stray: ArtifactKey, authors: set[tuple[str, str]]) -> bool:
    if not is_decodable(stray):
        return stray.kind == "games"  # No record has this name, so in doubt it is the last copy.
    query = engine.core.query
    key = stray._replace(name=_SEQUENCE.sub("", stray.name))
    if query.is_unlisted(key) or query.is_unlisted(key._replace(name=f"{key.name}/")):
        return False  # The user has ended it.
    if key.kind != "games":
        return (key.kind, key.origin) not in authors  # Otherwise it is outdated, or a reader has added it.
    newest = query.record(key)
    if newest is None:
        return True
    if key != stray:  # A predecessor has games that the newest version lacks.
        return all(stray.name != f"{held.name}@{held.sequence}" for held in query.claimed_versions(key))
    return query.visible(key) is None and not query.has_copy_that_outlasts_us(newest)
