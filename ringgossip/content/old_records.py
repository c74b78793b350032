"""Work out what the records of early releases leave unsaid.

No migration reaches them: only their author could sign them again, and they still arrive from peers and
buckets. A field that such a record lacks has its default; the functions here are for the cases in which that
default would mislead.
"""

from collections.abc import Callable, Iterable
from typing import Final

from ringgossip.content.checkpoints import last_file
from ringgossip.content.record import FROM_RULE, Record, VersionAttributes
from ringgossip.content.saves import Partners, partners_of
from ringgossip.content.shards import index_of, save_of, shard_names, shards_of

_NO_ROOT: Final = bytes(32)


def stated_partners(record: Record, versions: Callable[[str], list[Record]]) -> Partners:
    """Return a version's partners. `versions` are those of its author.

    With 0.6.0, only the label of an index said which shards fit together.
    """
    name = index_of(record.name)
    if record.attrs.partners or record.withdrawn or name is None:
        return partners_of(record)
    indexes = [index for index in versions(name) if save_of(index) is not None and not index.attrs.partners]
    if not indexes or indexes[0] != versions(name)[0]:
        return {}
    for index in [record] if name == record.name else indexes:
        save = [*(shards := shards_of(index, versions)), index]
        if shards and record in save:
            return {file.name: file.root for file in save if file != record}
    # Part of its save is unknown. No version has this root, so only a later save will do.
    label = save_of(record if name == record.name else indexes[0])
    names = [] if label is None else [name, *shard_names(name, label.shards)]
    return {other: _NO_ROOT for other in names if other != record.name}


def is_unmarked_link(record: Record, listed: Callable[[str], Iterable[Record]]) -> bool:
    """Guess whether a folder was a symlink on an author with 0.5.0, which did not set `IS_SYMLINK`.

    `last/` was one if a folder with a checkpoint's name, such as `checkpoint-500/`, has the same content
    and mtime. `last_file` returns None for any folder without such a name. `listed` takes a kind.
    """
    is_from_later_release = record.attrs.parts or record.attrs.undoable
    if is_from_later_release or last_file(record.name) is not None:
        return False
    twins = (other for other in listed(record.kind) if other.root == record.root)
    return any(
        twin.attrs.modified_ns == record.attrs.modified_ns and last_file(twin.name) is not None
        for twin in twins
    )


def may_await_successors(record: Record, withdrawal: Record, arriving: Iterable[Record]) -> bool:
    """Return whether one of `arriving` may be the checkpoint that replaces `record`'s deleted folder.

    A withdrawal of 0.6.0 names no successors. It only says that a whole folder was deleted, by
    `attrs.folder_length`. So any other file counts that the author published before the withdrawal.
    """
    if not withdrawal.attrs.folder_length:
        return False
    others = (other for other in arriving if other.origin == record.origin and other != record)
    return any(other.attrs.published_at < withdrawal.attrs.published_at for other in others)


def is_lifetime_from_rule(attrs: VersionAttributes, has_rule_with: Callable[[int], bool]) -> bool:
    """Return whether a lifetime came from a rule. Records before 0.5.0 do not say, so compare its seconds."""
    if attrs.lifetime_from or not attrs.lifetime:
        return attrs.lifetime_from == FROM_RULE
    return has_rule_with(attrs.lifetime)
