"""The shards of one model, as `save_pretrained` writes them: numbered files, and then their index.

Shards of two saves load together without any error, and their index usually has the same bytes in both. So
where a mirror publishes them as single names, the metadata of the index says which contents make one save.
That gives the index a version for each save, to which `rollback` can go.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from itertools import islice, product
from posixpath import basename, dirname
from typing import Final, NamedTuple

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.pointers import Target
from ringgossip.content.record import Record, Scalar

INDEXES: Final = (".safetensors.index.json", ".bin.index.json")

# The padding tells a shard from a checkpoint such as `epoch-3-of-10.pt`. TensorFlow's have no suffix.
_SHARD: Final = re.compile(
    r"(?P<stem>.+)-(?P<number>\d{5})-of-(?P<count>0\d{4,5})"
    r"(?P<suffix>\.(?:safetensors|bin|gguf|msgpack|h5|pth?|ckpt|npz)|(?<=\.data-\d{5}-of-\d{5}))",
    re.ASCII,
)
# torch.distributed.checkpoint writes these for each rank, with gaps and without an index, and merges them.
_OF_ONE_RANK: Final = re.compile(r"shard-\d{5}-", re.ASCII)
_INDEXED: Final = (".safetensors", ".bin")
_SAVE: Final = re.compile(r"(\d{1,3}) ([0-9a-f]{24})", re.ASCII)
_LABEL: Final = "shards_of_save"
_MAX_SHARDS: Final = 999  # as in `_SAVE`
_MAX_COMBINATIONS: Final = 64


class ShardSet(NamedTuple):
    """The shards of one model. The comments show `best/model-00001-of-00003.safetensors`."""

    stem: str  # `best/model`
    total: str  # `00003`
    suffix: str  # `.safetensors`

    def shard(self, number: int) -> str:
        """Return the path of a shard."""
        return f"{self.stem}-{number:05}-of-{self.total}{self.suffix}"

    @property
    def index_path(self) -> str:
        """The usual path of the index; empty if the format has none."""
        if not self.suffix:
            return f"{self.stem.removesuffix('.data')}.index"
        return f"{self.stem}{self.suffix}.index.json" if self.suffix in _INDEXED else ""

    def may_be_index(self, path: str) -> bool:
        """Return whether a path looks like the index, as `m.safetensors.index.fp16.json` does."""
        return dirname(path) == dirname(self.stem) and f"{self.suffix}.index" in basename(path)


def shard_set(path: str) -> ShardSet | None:
    """Return the set that a shard belongs to; None for any other file."""
    shard = _SHARD.fullmatch(path) if "-of-" in path else None
    if shard is None or _OF_ONE_RANK.match(basename(path)):
        return None
    return ShardSet(shard["stem"], shard["count"], shard["suffix"])


def unsharded(path: str) -> str:
    """Return the path that a file's model has if it is saved in one piece, such as `model.safetensors`."""
    shards = shard_set(path)
    return path.removesuffix(".index.json") if shards is None else shards.stem + shards.suffix


class Save(NamedTuple):
    """The number of shards, and a hash of their contents."""

    shards: int
    digest: str

    @classmethod
    def of(cls, contents: Sequence[Target]) -> Save:
        """Return the save that consists of these contents, in the order of `shard_names`."""
        roots = "".join(content.root for content in contents)
        return cls(len(contents), hash_bytes(roots.encode())[:12].hex())

    @classmethod
    def of_versions(cls, shards: Iterable[Record]) -> Save:
        """Like `of`, for published shards."""
        return cls.of([Target.of(shard.kind, shard.name, shard.root.hex()) for shard in shards])

    @property
    def metadata(self) -> dict[str, Scalar]:
        """What the index of this save adds to its metadata."""
        return {_LABEL: f"{self.shards} {self.digest}"}


def save_of(index: Record) -> Save | None:
    """Return the save that a version of an index names; None for any other record."""
    found = _SAVE.fullmatch(str(index.metadata.get(_LABEL)))
    return None if found is None else Save(int(found[1]), found[2])


def index_of(name: str) -> str | None:
    """Return the name of a shard's index, or that of an index itself; None for any other name."""
    if name.endswith(INDEXES):
        return name
    shards = _nameable_set(name)
    return None if shards is None else shards.index_path


def shard_count(name: str) -> int:
    """Return the 3 of `model-00001-of-00003.safetensors`; 0 if the name is no shard's."""
    shards = _nameable_set(name)
    return 0 if shards is None else int(shards.total)


def _nameable_set(name: str) -> ShardSet | None:
    """Return the set of a shard, if the metadata of an index can name it."""
    shards = shard_set(name)
    if shards is None or shards.suffix not in _INDEXED or len(shards.total) != len("00003"):
        return None
    return shards if int(shards.total) <= _MAX_SHARDS else None


def shard_names(index: str, count: int) -> list[str]:
    """Return the names of an index's shards."""
    stem, _, suffix = index.removesuffix(".index.json").rpartition(".")
    return [f"{stem}-{number:05}-of-{count:05}.{suffix}" for number in range(1, count + 1)]


def shards_of(index: Record, versions: Callable[[str], Iterable[Record]]) -> list[Record]:
    """Return the shards that a version of an index names, given each name's versions; none if one lacks."""
    save = save_of(index)
    if save is None:
        return []

    def distance(shard: Record) -> tuple[bool, int]:
        """A save publishes its shards just before their index, so the first combination usually fits."""
        delay = shard.attrs.published_at - index.attrs.published_at
        return delay > 0, abs(delay)

    candidates = [sorted(versions(name), key=distance) for name in shard_names(index.name, save.shards)]
    combinations = islice(product(*candidates), _MAX_COMBINATIONS)
    return next((list(shards) for shards in combinations if Save.of_versions(shards) == save), [])
