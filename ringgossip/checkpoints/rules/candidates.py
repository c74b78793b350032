"""List the models of a delivery folder for `following.py`, and the files with which each is loaded."""

from collections.abc import Iterator
from posixpath import dirname
from typing import Final, NamedTuple

from ringgossip.checkpoints.rules.catalog.recent import Checkpoint, may_be_loaded
from ringgossip.checkpoints.rules.following import Candidate, Models
from ringgossip.checkpoints.rules.machines import recent_checkpoints
from ringgossip.checkpoints.rules.shown import ShownCheckpoints
from ringgossip.content.counted import MAX_COMPANION_BYTES
from ringgossip.content.folders import Entry
from ringgossip.content.loading import (
    Location,
    Shape,
    is_configuration,
    is_log,
    is_log_or_text,
    is_same_model,
    is_training_state,
    locate,
    matched_path,
    shard_total,
)
from ringgossip.content.named_paths import is_within, link_text
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.series import numbering_of
from ringgossip.content.shards import INDEXES, index_of
from ringgossip.folders.rules.delivery.planner import Planner
from ringgossip.protocol.catalog.delivered import Content, DeliveredPath

_MAX_EXTRA_FILES: Final = 256  # beside a model, such as `step.json`. A data set may share its folder.


class ModelFile(NamedTuple):
    """A file of a checkpoint, as the delivery folder has it."""

    path: str  # below that folder
    content: Content  # of the file, or of the whole folder that it is part of
    inner: Entry | None = None  # in that whole folder
    is_essential: bool = False  # It holds weights or configuration, and so counts for the identity.

    @property
    def size(self) -> int:
        return self.content.size if self.inner is None else self.inner.size


class FolderModels:
    """The models that one folder takes."""

    def __init__(self, planner: Planner, shown: ShownCheckpoints) -> None:
        self._planner = planner
        self._shown = shown
        self._query = planner.query
        self._index = recent_checkpoints(planner.query)

    def models(self, kind: str, chosen: str, followed: ArtifactKey | None) -> Models:
        """Return the models that `chosen` names, or all if it is empty.

        `followed` is the main file of the worker's last checkpoint. The index may have forgotten it, if
        another model is saved far more often.
        """
        checkpoints = list(self._index.newest_first(kind))
        record = None if followed is None else self._query.record(followed)
        is_listed = record is not None and not self._query.unlisted(record)
        if record is not None and is_listed and all(record.name not in known.files for known in checkpoints):
            checkpoints.append(Checkpoint.of(record))
        deletions: dict[str, int] = {}
        for tombstone in self._index.skipped(kind):
            series = locate(tombstone.name).series
            deleted_at = tombstone.attrs.published_at
            deletions[series] = min(deleted_at, deletions.get(series, deleted_at))
        candidates = [found for checkpoint in checkpoints for found in self._candidates(checkpoint, chosen)]
        return Models(candidates, deletions.get)

    def _candidates(self, checkpoint: Checkpoint, chosen: str) -> list[Candidate]:
        by_series: dict[str, Candidate] = {}
        for file in filter(self._shown.is_taken, checkpoint.ranked()):
            slot = self._planner.slot_of(file.key)
            assert slot is not None
            prefix = slot.path.removesuffix(file.name.removesuffix("/"))
            location = self._locate(file, prefix, chosen)
            if location is None:
                continue
            if (known := by_series.get(location.series)) is not None:
                known.weights.append(file)
                continue
            by_series[location.series] = Candidate(
                location,
                prefix,
                checkpoint,
                [file],
                is_listed=self._index.is_current(file),
                is_delivered=self._planner.has(slot, file.root.hex()),
            )
        return list(by_series.values())

    def _locate(self, file: Record, prefix: str, chosen: str) -> Location | None:
        """Return where a file's model is below the folder; None if `chosen` names another model."""
        location = locate(file.name, lambda name: self._is_there(file.kind, name, prefix)).below(prefix)
        if not chosen:
            return location
        path = prefix + file.name.removesuffix("/")
        inner = (f"{path}/{entry.path}" for entry in self._inner_files(path, file))
        for name in (path, *inner):
            matched = matched_path(name, chosen)
            if matched is None:
                continue
            is_file = matched == name and not (file.is_folder and name == path)
            # `actor` chooses that part of `step-5/`.
            return location.narrowed(matched, is_file) if len(matched) > len(location.path) else location
        return None

    def _is_there(self, kind: str, name: str, prefix: str) -> bool:
        return self._query.latest(kind, name) is not None or prefix + name in self._planner.entries

    def _inner_files(self, path: str, record: Record) -> tuple[Entry, ...]:
        """Return the entries of a whole folder, as far as they are delivered or stored."""
        if not record.is_folder:
            return ()
        entry = self._planner.entries.get(path)
        for content in () if entry is None else entry.contents:
            if content.root == record.root.hex() and content.files is not None:
                return content.files
        listing = self._planner.listing_of(record)
        return () if listing is None else listing.entries

    # --- the files of one checkpoint --------------------------------------------------------------

    def files_of(self, candidate: Candidate) -> list[ModelFile] | None:
        """Return the files with which a checkpoint is loaded; None unless the folder has it whole."""
        if not candidate.is_delivered or self._shown.if_whole(candidate.checkpoint, candidate.main) is None:
            return None
        saved = {candidate.prefix + name: file for name, file in candidate.checkpoint.files.items()}
        essential: list[ModelFile] = []
        extra: list[ModelFile] = []
        for file, is_settled in self._files_near(candidate):
            if _is_index_of_other_shards(candidate, file):
                continue
            record = saved.get(file.path)
            is_of_this_save = record is not None and record.root.hex() == file.content.root
            if _is_essential(candidate, file):
                if not is_settled or (record is not None and not is_of_this_save):
                    return None  # The next save is taking its place.
                essential.append(file._replace(is_essential=True))
            elif is_settled and _is_worth_having(candidate, file, is_of_this_save):
                extra.append(file)
        has_weights = not all(is_configuration(file.path) for file in essential)
        if not has_weights or self._lacks_shards(candidate, essential):
            return None
        return essential + extra[:_MAX_EXTRA_FILES]

    def _lacks_shards(self, candidate: Candidate, files: list[ModelFile]) -> bool:
        """Return whether a set of shards lacks one that the worker's rule does not skip."""
        paths = [file.path for file in files]
        unchecked = {path for path in paths if shard_total(path)}
        while unchecked:
            first = unchecked.pop()
            present = {first, *(path for path in unchecked if is_same_model(first, path))}
            unchecked -= present
            lacking = shard_total(first) - len(present)
            if lacking > 0 and lacking > self._count_skipped(candidate, first):
                return True
        return False

    def _count_skipped(self, candidate: Candidate, shard: str) -> int:
        name = shard.removeprefix(candidate.prefix)
        main = candidate.main
        if main.is_folder:
            listing = self._planner.listing_of(main)
            published = () if listing is None else listing.published
            taken = self._inner_files(candidate.prefix + main.name.removesuffix("/"), main)
            names = [main.name + entry.path for entry in set(published) - set(taken)]
        else:
            listed = self._query.listed(main.kind)
            names = [record.name for record in listed if self._planner.slot_of(record.key) is None]
        return len({other for other in names if is_same_model(name, other)})

    def _files_near(self, candidate: Candidate) -> Iterator[tuple[ModelFile, bool]]:
        """Yield the delivered files in a checkpoint's folder, each with whether its delivery has ended."""
        location = candidate.location
        folder = location.folder
        below = f"{folder}/" if folder else ""

        def is_near(path: str) -> bool:
            return path.startswith(below) if location.shape is Shape.TREE else dirname(path) == folder

        planner = self._planner
        for path in sorted(filter(lambda path: is_near(path) or is_within(folder, path), self._paths())):
            entry = planner.entries.get(path)
            record = planner.users.get(path) or (None if entry is None else self._record_of(entry))
            content = _content_of(entry, record)
            is_settled = entry is None or entry.signature is not None or path in planner.users
            if content is None:
                continue
            if not content.is_folder:
                yield ModelFile(path, content), is_settled
                continue
            for inner in content.files or (() if record is None else self._inner_files(path, record)):
                if not inner.is_folder and is_near(f"{path}/{inner.path}"):
                    yield ModelFile(f"{path}/{inner.path}", content, inner), is_settled

    def _paths(self) -> set[str]:
        return {*self._planner.entries.copy(), *self._planner.users}

    def _record_of(self, entry: DeliveredPath) -> Record | None:
        known = (self._query.visible(entry.key), self._query.record(entry.key))
        return next((record for record in known if record and record.root.hex() == entry.root), None)


def _content_of(entry: DeliveredPath | None, record: Record | None) -> Content | None:
    """Return what a path holds; None for an author's symlink, or if a program has taken the file."""
    if entry is not None and (entry.is_away or (entry.taken and not entry.contents)):
        return None
    if entry is not None and entry.contents and not entry.contents[-1].target:
        return entry.contents[-1]
    if record is None or link_text(record):
        return None
    return Content.of(record)  # The path is the user's own file, or a symlink to a replica.


def _is_index_of_other_shards(candidate: Candidate, file: ModelFile) -> bool:
    """A model that had shards is now saved as one file, and the deletion of the index is yet to arrive."""
    if candidate.location.shape is Shape.TREE or candidate.main.is_folder or not file.path.endswith(INDEXES):
        return False
    return file.path != index_of(candidate.prefix + candidate.main.name)


def _is_essential(candidate: Candidate, file: ModelFile) -> bool:
    location = candidate.location
    main = candidate.prefix + candidate.main.name
    if location.shape is Shape.FILE and (candidate.main.is_folder or candidate.is_numbered):
        return is_same_model(location.path, file.path)  # The configuration beside `step-5.pt` is the run's.
    if file.path == main or is_configuration(file.path):
        return True
    if location.shape is not Shape.TREE:
        return is_same_model(main, file.path)
    if is_training_state(file.path) or is_log_or_text(file.path):
        return False
    # Orbax names its arrays by hashes. A plot that an evaluator adds has a suffix.
    return may_be_loaded(file.path, file.size) or (
        file.inner is not None and "." not in file.path.rpartition("/")[2]
    )


def _is_worth_having(candidate: Candidate, file: ModelFile, is_of_this_save: bool) -> bool:
    """Return whether a file belongs beside the weights of a kept version, although no loader needs it."""
    if is_log(file.path) or is_training_state(file.path):
        return False
    if is_log_or_text(file.path) and file.size > MAX_COMPANION_BYTES:
        return False
    if is_of_this_save or candidate.location.shape is Shape.TREE:
        return True
    is_of_a_step = bool(numbering_of(file.path.rpartition("/")[2]).step)
    return not is_of_a_step and not may_be_loaded(file.path, file.size)
