"""Find the shards of a model whose save was interrupted, so that a mirror does not send them.

A sharded checkpoint is completed by one file that is written last: the index of `save_pretrained`, or the
`.metadata` of a PyTorch distributed checkpoint. If a program is killed while it overwrites the shards, some
are newer than that file. Old and new shards would then load together without any error.

`records.counting(name)` is the latest published version by any author, or None.
"""

from collections.abc import Collection, Mapping
from posixpath import dirname, join

from ringgossip._base.signature import Signature
from ringgossip.content.kinds.distcp import METADATA
from ringgossip.content.shards import index_of, shard_count, shard_names
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.folders.rules.sharing.settling import Seen


def truncated_shards(
    examined: Mapping[str, Signature],
    gone: Collection[str] | None,
    seen: Mapping[str, Seen],
    records: ShareRecords,
) -> dict[str, str]:
    """Return name -> reason for the shards that were written again without the rest of their save.

    `gone` is set if the scan was partial, so that the other files are as they were `seen`.
    """
    # `done` is the state in which a file was last published or refused.
    changed = [name for name in examined if name not in seen or seen[name].done != examined[name]]
    found = examined
    if gone is not None:
        related = {other for name in changed for other in _related(name)}.difference(examined, gone)
        found = {**examined, **{name: seen[name].signature for name in related if name in seen}}
    reasons = {
        name: _why_by_index(name, found, records) or _why_by_metadata(name, found, records)
        for name in changed
    }
    return {name: why for name, why in reasons.items() if why}


def _related(shard: str) -> list[str]:
    """Return the files by which a shard is judged."""
    if (index := index_of(shard)) is not None:
        return [index, *shard_names(index, shard_count(shard))]
    return [join(dirname(shard), METADATA)] if shard.endswith(".distcp") else []


def _why_by_index(shard: str, found: Mapping[str, Signature], records: ShareRecords) -> str:
    """Return why a shard such as `model-00001-of-00003.safetensors` must stay here; "" if it need not.

    It stays if it is newer than its index while another shard is not. `unfinished_models.py` finds the sets
    that lack a file.
    """
    # Such as `model.safetensors.index.json`, also for the index itself; None for any other file.
    index = index_of(shard)
    if index is None or index not in found or records.counting(index) is None:
        return ""  # There is no earlier save to mix with.
    shards = shard_names(index, shard_count(shard))
    newer_than_index = [name for name in shards if name in found and found[name].mtime > found[index].mtime]
    if shard not in newer_than_index or newer_than_index == shards:
        return ""
    if missing := [name for name in shards if name not in found]:
        return f"its save lacks {missing[0]}"
    return f"only some shards were saved again; if they belong together, touch {index}"


def _why_by_metadata(shard: str, found: Mapping[str, Signature], records: ShareRecords) -> str:
    """Return why a `.distcp` shard must stay here; "" if it need not.

    It stays if it was overwritten, and the `.metadata` that we publish beside it is older or missing.
    """
    published = records.counting(shard) if shard.endswith(".distcp") else None
    if published is None or published.attrs.modified_ns == found[shard].mtime:
        return ""  # It is no `.distcp` file, is new, or is the published version, as delivered to us.
    metadata = join(dirname(shard), METADATA)
    # `is_counting`: the latest version of that name is ours.
    if not records.is_counting(metadata):
        return ""  # Another machine writes it.
    if metadata in found and found[metadata].mtime >= found[shard].mtime:
        return ""
    return f"it was saved again without {metadata}; if the save is whole, touch that"
