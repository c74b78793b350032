"""`prune: true`: the only code that deletes in a bucket. `bucket/rules/pruning.py` has the rule.

It reads listings and records, and no content. A chain goes only if this cluster signed all its records.
Content is deleted before record objects, so an interrupted run is finished by the next one.
"""

from collections.abc import Callable
from functools import partial
from itertools import pairwise

from ringgossip.bucket import layout
from ringgossip.bucket.backend import listing, prefetched
from ringgossip.bucket.index import Damaged, Index
from ringgossip.bucket.layout import Description, ObjectFormat, RecordObject, short
from ringgossip.bucket.rules.jobs import Prune, Unproven
from ringgossip.bucket.rules.pruning import Chain, bases_to_leave, count_unproven, is_spared, removable
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import KINDS


def prune(index: Index, job: Prune, require_present: Callable[[Record], object]) -> Unproven | None:
    """Delete what is no longer needed of one artifact.

    `require_present` raises `Damaged` unless a version can be read. So does this, for the newest version.
    """
    record = job.record
    if job.is_abandoned:
        _delete_unfinished(index, record)
        return None
    groups = _by_base(list(index.versions(record.key.hash, record.sequence)))
    if not job.expired and len(groups) <= bases_to_leave(record):
        return None
    read = partial(_verified, index)
    firsts = prefetched(read, [group[0] for group in groups], index.threads)
    ours = [(group, first.covers) for group, first in zip(groups, firsts) if first is not None]
    groups = [group for group, _ in ours]
    chains = [Chain(group[0].sequence, group[-1].sequence, _is_linear(group), note) for group, note in ours]
    kept: set[int] = set()
    if groups and KINDS[record.kind].live and not job.expired:
        kept = {*index.read(groups[0][-1])[0].kept, *index.marked(record.key.hash)}
    going = removable(record, job.expired, chains, kept)
    if going and not job.expired:
        require_present(record)
    # A chain that stays has the games of those that it vouches for only if it is still intact.
    bases = {group[0].entry for group in groups}
    for at in range(1, len(chains)):
        if at not in going and any(chains[at].vouches_for(chains[other]) for other in going):
            own = [groups[at][0], *(one for one in groups[at] if one.entry not in bases)]
            try:
                require_present(index.read(own[-1])[0].record)
            except Damaged:
                chains[at] = chains[at]._replace(covers=())
                going = removable(record, job.expired, chains, kept)
    for at in going:
        if 0 < job.keep_from <= chains[at].last:
            continue
        versions = prefetched(read, groups[at], index.threads)
        if all(one is not None and not is_spared(one.record, record, job.expired) for one in versions):
            _delete(index, record.key, groups[at])
    unproven = 0 if job.expired else count_unproven(record, chains, kept)
    return Unproven(unproven) if unproven else None


def _delete_unfinished(index: Index, record: Record) -> None:
    """Delete the files of a version, unless a record object has completed it after all."""
    backend = index.backend
    objects = listing(backend, layout.records_of(record.key.hash))
    versions = (RecordObject.parse(listed.key) for listed in objects)
    if not any(stored.sequence == record.sequence for stored in filter(None, versions)):
        files = [listed.key for listed in listing(backend, layout.files_of(record))]
        list(prefetched(backend.delete, files, index.threads))


def _verified(index: Index, stored: RecordObject) -> Description | None:
    try:
        return index.read(stored)[0]
    except Damaged:
        return None


def _delete(index: Index, key: ArtifactKey, group: list[RecordObject]) -> None:
    backend = index.backend
    content = [one.key for one in listing(backend, layout.version_folder(key, group[0]))]
    content += [layout.patch_key(key, stored) for stored in group if stored.form is ObjectFormat.PATCH]
    list(prefetched(backend.delete, content, index.threads))
    for stored in reversed(group):  # Newest first, so that the rest remains one chain.
        backend.delete(stored.key)


def _by_base(newest_first: list[RecordObject]) -> list[list[RecordObject]]:
    """Group versions by their base. Each group starts with its base; the most recently used comes first."""
    groups: list[list[RecordObject]] = []
    by_content: dict[str, list[RecordObject]] = {}
    for stored in reversed(newest_first):
        if stored.form is ObjectFormat.FILE:
            groups.append([stored])
            by_content[short(stored.root)] = groups[-1]
        elif stored.form is not ObjectFormat.WITHDRAWN and (
            group := by_content.get(stored.parent or short(stored.root))
        ):
            group.append(stored)
            by_content[short(stored.root)] = group
    return sorted(groups, key=lambda group: (-group[-1].sequence, -group[0].sequence))


def _is_linear(group: list[RecordObject]) -> bool:
    return all((one.parent or short(one.root)) == short(before.root) for before, one in pairwise(group))
