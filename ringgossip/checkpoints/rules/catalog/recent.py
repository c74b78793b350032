"""An index of each kind's recent checkpoints, for `wait --after` and for the figures of a training run.

The catalog has only the newest version of each name. To say that a worker is five saves behind, a peer must
also remember the checkpoints that were overwritten or deleted since. It does so in memory.

The index has models, and the mirrored files of other kinds. It leaves out what no program loads by itself:
text, markers and pointers. `content/counted.py` says which files are one checkpoint.
"""

import re
from collections import defaultdict
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from itertools import chain, count
from operator import attrgetter
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.content.batches import is_batch
from ringgossip.content.counted import MAX_COMPANION_BYTES, checkpoint_folder, checkpoint_of
from ringgossip.content.kinds.models import has_checkpoint_suffix
from ringgossip.content.loading import (
    is_configuration,
    is_log_or_text,
    is_training_state,
    locate,
    own_words,
    shard_total,
)
from ringgossip.content.named_paths import named_path
from ringgossip.content.order import numbers, position
from ringgossip.content.pruned import pruned_from
from ringgossip.content.record import Record, publication_of
from ringgossip.content.saves import members_of
from ringgossip.content.series import numbering_of, series_of
from ringgossip.content.shards import index_of
from ringgossip.content.sidecars import is_bundle
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.context import Context

_MAX_CHECKPOINTS: Final = 1000  # of a kind
_MAX_FILES: Final = 4096  # in those, and in a walk through one save
_OLD_MILLISECONDS: Final = 600_000
_RARE_WEIGHTS: Final = re.compile(r"\.(\w*(model|weights|params|checkpoint)|msgpack|npy|pb|joblib|eqx)$")
_NOT_A_POLICY: Final = frozenset({"critic", "value", "reward", "ref"})


@dataclass(slots=True, eq=False)
class Checkpoint:
    """The weights of one checkpoint, by name. Its other files are their partners."""

    group: Hashable
    order: tuple[int, tuple[int, ...], int]  # the newest is greatest
    files: dict[str, Record] = field(default_factory=dict)

    @classmethod
    def of(cls, file: Record) -> Checkpoint:
        """Return a checkpoint of only this file."""
        return cls(file.key, _order_of(file), {file.name: file})

    def ranked(self) -> list[Record]:
        """Return the files, beginning with the one that a worker is most likely to load."""
        return sorted(self.files.values(), key=_rank)


def _rank(file: Record) -> tuple[bool, bool, bool, bool, int, str]:
    name = file.name
    is_auxiliary = any(own_words(component) & _NOT_A_POLICY for component in name.split("/"))
    # llama.cpp opens the first shard of a GGUF, and ONNX Runtime the graph beside its far larger data.
    size = 0 if shard_total(name) and not index_of(name) else file.size
    has_suffix = has_checkpoint_suffix(name)
    return is_training_state(name), is_auxiliary, not numbering_of(name).step, not has_suffix, -size, name


def path_of(file: Record) -> str:
    """Return the name of a file's checkpoint: its step's folder, the folder of its shards, or itself."""
    return locate(file.name).path


def _order_of(file: Record) -> tuple[int, tuple[int, ...], int]:
    """Order by the time of saving, so that a deleted step which is brought back keeps its place.

    But an old model that overwrites `best.pt`, by a rollback or `cp -p`, is the newest checkpoint.
    """
    saved_at, published_at = position(file)[0], file.attrs.published_at
    is_old = is_rollback(file) or saved_at < published_at - _OLD_MILLISECONDS
    is_put_back = (
        is_old and file.is_overwritten and not (numbering_of(file.name).step or file.attrs.preexisting)
    )
    return published_at if is_put_back else saved_at, numbers(file.name), published_at


def _is_of_a_run(record: Record) -> bool:
    if record.kind == "models":
        return True
    return record.series != 0 and not KINDS[record.kind].has_games and not is_batch(record.name)


def may_be_loaded(name: str, size: int) -> bool:
    """Return whether a file among `models` may hold weights."""
    if not size or is_log_or_text(name) or is_configuration(name):
        return False
    return size > MAX_COMPANION_BYTES or has_checkpoint_suffix(name) or bool(_RARE_WEIGHTS.search(name))


def _may_be_loaded(record: Record) -> bool:
    name = record.name
    if (
        not record.size
        or is_log_or_text(name)
        or is_bundle(record)
        or named_path(record)
        or pruned_from(record)
    ):
        return False
    if record.kind != "models" or record.is_folder or may_be_loaded(name, record.size):
        return True
    return numbering_of(name).is_labelled and not is_configuration(name)


class _Window:
    """The recent checkpoints of one kind."""

    def __init__(self) -> None:
        self._checkpoints: list[Checkpoint] = []
        self._by_group: dict[Hashable, Checkpoint] = {}
        self._added = 0  # files since the last sort
        self.skipped: dict[str, Record] = {}  # by `path_of`: tombstones of names that we never saw listed

    def add(self, file: Record) -> None:
        index = None if checkpoint_folder(file.name) else index_of(file.name)
        group = (file.origin, index) if index and not file.attrs.partners else checkpoint_of(file)
        checkpoint = self._by_group.get(group)
        before = None if checkpoint is None else checkpoint.files.get(file.name)
        if before is not None and publication_of(before) == publication_of(file):
            return  # It was only pinned, or got another lifetime.
        if checkpoint is None or before is not None:
            checkpoint = self._by_group[group] = Checkpoint(group, _order_of(file))
            self._checkpoints.append(checkpoint)
        if len(checkpoint.files) < _MAX_FILES:
            checkpoint.files[file.name] = file
            checkpoint.order = min(checkpoint.order, _order_of(file))
        self._added += 1
        if self._added >= _MAX_FILES:
            self.newest_first()

    def newest_first(self) -> list[Checkpoint]:
        if self._added:
            self._added = 0
            self._checkpoints.sort(key=lambda checkpoint: checkpoint.order, reverse=True)
            self._forget_oldest()
        return self._checkpoints

    def _forget_oldest(self) -> None:
        files = sum(len(checkpoint.files) for checkpoint in self._checkpoints)
        while len(self._checkpoints) > (_MAX_CHECKPOINTS if files <= _MAX_FILES else 16):
            oldest = self._checkpoints.pop()
            files -= len(oldest.files)
            if self._by_group.get(oldest.group) is oldest:
                del self._by_group[oldest.group]


class Checkpoints:
    """It has no timers and no effects. The first query fills it from the catalog."""

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._windows: dict[str, _Window] | None = None
        self._costs: dict[bytes, int] = {}  # by root

    def on_record_admitted(self, record: Record, before: Record | None) -> None:
        """Note a record that is new in the catalog, and has replaced `before`."""
        if self._windows is not None and _is_of_a_run(record):
            self._add(self._windows, record, is_first=before is None)

    def on_downloaded(self, record: Record, cost: int) -> None:
        """Note how many bytes the download of a version took."""
        if _is_of_a_run(record):
            put_newest(self._costs, record.root, cost, _MAX_FILES)

    @staticmethod
    def _add(windows: dict[str, _Window], record: Record, *, is_first: bool) -> None:
        if not _may_be_loaded(record):
            return
        window = windows.setdefault(record.kind, _Window())
        if not record.withdrawn:
            window.add(record)
        elif is_first:
            put_newest(window.skipped, path_of(record), record, _MAX_CHECKPOINTS)

    def _filled(self) -> dict[str, _Window]:
        if self._windows is None:
            self._windows = {}
            by_kind = defaultdict[str, list[Record]](list)
            for record in chain(self._inventory.versions(), self._catalog.records()):
                if record.series or record.kind == "models":  # This is quicker than `_is_of_a_run`.
                    by_kind[record.kind].append(record)
            for kind, records in by_kind.items():
                if kind != "models":  # Decoding the times of a data set's 200,000 files would take seconds.
                    del records[: -2 * _MAX_FILES]
                records.sort(key=attrgetter("attrs.published_at", "attrs.modified_ns"))
                for record in filter(_is_of_a_run, dict.fromkeys(records[-2 * _MAX_FILES :])):
                    self._add(self._windows, record, is_first=True)
        return self._windows

    # --- queries ----------------------------------------------------------------------------------

    def kinds(self) -> list[str]:
        """Return the kinds that have had a checkpoint."""
        return list(self._filled())

    def newest_first(self, kind: str) -> list[Checkpoint]:
        """Return the recent checkpoints of a kind, including those that were overwritten or deleted."""
        window = self._filled().get(kind)
        return [] if window is None else window.newest_first()

    def is_current(self, file: Record) -> bool:
        """Return whether a version is listed, and neither overwritten nor hidden by a later deletion."""
        newest = self._catalog.get(file.key)
        if newest is None or self._catalog.unlisted(newest):
            return False
        # A second trainer has saved a step under this name, and deleted it. No reader goes back to this one.
        if self._catalog.latest(file.kind, file.name) is None:
            return False
        return publication_of(newest) == publication_of(file)

    def files_of(self, checkpoint: Checkpoint) -> list[Record]:
        """Return a checkpoint's weights, and the files that were saved with them."""
        first = next(iter(checkpoint.files.values()))
        lookups = count()

        def versions(name: str) -> Iterator[Record]:
            file = checkpoint.files.get(name) or self._catalog.get(first.key._replace(name=name))
            if file is None or next(lookups) >= _MAX_FILES:
                return
            # Steps that a first scan finds are one save, but not one checkpoint.
            if name in checkpoint.files or not _may_be_loaded(file):
                yield file

        return list((members_of(first, versions).files | checkpoint.files).values())

    def size_of(self, checkpoint: Checkpoint) -> int | None:
        """Return the size of `files_of`; None for a data set with more files than the index holds."""
        if len(checkpoint.files) >= _MAX_FILES:
            return None
        files = self.files_of(checkpoint)
        return sum(file.size for file in files) if len(files) < _MAX_FILES else None

    def cost_of(self, file: Record) -> int | None:
        """Return the bytes that we received for a version; None if we have not downloaded it in this run."""
        return self._costs.get(file.root)

    def skipped(self, kind: str) -> list[Record]:
        """Return a tombstone for each recent checkpoint that came and went while this peer was away."""
        window = self._filled().get(kind)
        return [] if window is None else list(window.skipped.values())

    def skipped_between(self, older: Record, newer: Record) -> dict[str, Record]:
        """Return the tombstones of the steps between two that came and went while this peer was away."""
        series = series_of(older.name)
        first, last = numbers(path_of(older)), numbers(path_of(newer))
        return {
            path: tombstone
            for path, tombstone in self._filled()[older.kind].skipped.items()
            if tombstone.attrs.published_at > older.attrs.published_at
            and first < numbers(path) < last
            and series_of(tombstone.name) == series
        }
