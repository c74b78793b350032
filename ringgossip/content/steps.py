"""Which folders several machines have saved, and which lack a machine: rule 7 of `mirror-rules.md`.

Each rank of a job saves to its own disk, so each author states only its own part of a checkpoint
(`saves.py`). No author can name the other parts, but the catalog shows them:

- A folder of mirrored models counts as a step if it has a number or id in its name, such as `step-5/`.
- It is joint if two authors each have a file in it that the other lacks. Two trainers that use the same
  names only overwrite each other.
- It is *partial* if it has fewer files of some pattern than the job's step before it. It stops being so if
  the next step lacks those files too: then the job has become smaller. The user can also declare it whole.

Authors, readers, holders and the bucket all ask this module. The answers depend only on the records, and on
no timer, so the machines of a job agree on where to resume.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, groupby
from typing import Final, Protocol

from ringgossip._base.text import names_text
from ringgossip.content.order import is_mirrored, pattern_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import partners_of
from ringgossip.content.sidecars import is_bundle

KIND: Final = (
    "models"  # The players of one generation fill a folder of data too, but need none of the others.
)
WHOLE_STEP: Final = "whole_step"  # the metadata key of that declaration, which later versions inherit
SAME_STEP: Final = 600_000  # milliseconds within which all ranks of a job finish a step
_TOO_SOON_TO_REACT: Final = 5_000  # milliseconds after a publication


class CatalogView(Protocol):
    """What `Steps` needs of the catalog."""

    expired_until: int

    def latest(self, kind: str, name: str) -> Record | None: ...

    def unlisted(self, record: Record) -> object: ...


@dataclass(eq=False, slots=True)
class Step:
    """The mirrored files of all authors in one folder."""

    folder: str  # with its slash
    files: list[Record]  # the version that counts for each path
    saved: list[Record]  # those without later additions, such as an evaluator's results
    ended: list[Record]
    shape: Counter[str]  # `saved`, counted by pattern
    time: tuple[int, int]  # its first publication, and the first time of a file
    is_joint: bool
    before: Step | None = None
    lacks_files: bool = False  # of the step before, even if the job has become smaller since
    is_partial: bool = False

    @property
    def parent(self) -> str:
        """The folder that it is in, with its slash; empty at the top."""
        return self.folder[: self.folder[:-1].rfind("/") + 1]

    @property
    def machines(self) -> set[str]:
        return {file.origin for file in self.saved}

    def has_all_of(self, other: Step) -> bool:
        return other.shape <= _shape(self.files)

    def absent_machines(self) -> list[str]:
        """Return the authors of the step before that have no file in this one."""
        return sorted(self.before.machines - self.machines) if self.before else []

    def why_partial(self) -> str:
        assert self.before is not None
        if machines := self.absent_machines():
            return f"{self.folder} lacks the files of {names_text(machines)}"
        lacking = self.before.shape - _shape(self.files)
        files = sorted(file.name for file in self.before.saved if pattern_of(file.name) in lacking)
        return f"{self.folder}, from {names_text(sorted(self.machines))}, lacks files like {files[-1]}"


class Steps:
    """The steps in one catalog, which reports each change of its records."""

    def __init__(self, catalog: CatalogView) -> None:
        self._catalog = catalog
        self._folders: dict[str, dict[str, dict[ArtifactKey, Record]]] = {}  # by the pattern of the folder
        self._authors: dict[str, Counter[str]] = {}  # likewise
        self._read: dict[str, Step | None] = {}  # by folder; None for one that has many steps in it
        self._series: dict[str, dict[str, Step]] = {}  # by pattern, in the order of time
        self._expired_until = 0

    def replace(self, before: Record | None, record: Record | None) -> None:
        """Note that `record` has taken the place of `before` in the catalog."""
        for folder, pattern in _folders_of(before):
            assert before is not None
            del self._folders[pattern][folder][before.key]
            self._authors[pattern] -= Counter([before.origin])
            if not self._folders[pattern][folder]:
                del self._folders[pattern][folder]
            if not self._folders[pattern]:
                del self._folders[pattern], self._authors[pattern]
        for folder, pattern in _folders_of(record):
            assert record is not None
            self._folders.setdefault(pattern, {}).setdefault(folder, {})[record.key] = record
            self._authors.setdefault(pattern, Counter())[record.origin] += 1
        changed = record or before
        if changed is not None and self._read and changed.kind == KIND:
            for folder in numbered_folders(changed.name):
                self._read.pop(folder, None)
                self._series.pop(pattern_of(folder), None)

    def forget(self) -> None:
        """Drop what was worked out, because records may be listed or unlisted without a change."""
        self._read.clear()
        self._series.clear()

    # --- queries ----------------------------------------------------------------------------------

    def of(self, record: Record) -> Step | None:
        """Return the step that a listed or ended file is in; None unless that concerns several machines."""
        for folder in numbered_folders(record.name) if record.kind == KIND else ():
            step = self.like(folder).get(folder)
            if step is not None and (step.is_joint or step.lacks_files or self.successor_of_ended(step)):
                return step
        return None

    def like(self, folder: str) -> dict[str, Step]:
        """Return the steps with a folder's pattern, the oldest first; none if they all have one author."""
        pattern = pattern_of(folder)
        if len(self._authors.get(pattern, ())) < 2:
            return {}
        if self._expired_until != self._catalog.expired_until:
            self._expired_until = self._catalog.expired_until
            self.forget()
        if pattern not in self._series:
            steps = filter(None, (self._step(other, pattern) for other in self._folders[pattern]))
            self._series[pattern] = _linked(sorted(steps, key=lambda step: (step.time, step.folder)))
        return self._series[pattern]

    def jobs(self) -> Iterator[list[Step]]:
        """Yield the listed steps of each pattern that has a joint one, the oldest first."""
        for pattern in sorted(self._folders):
            steps = [step for step in self.like(next(iter(self._folders[pattern]))).values() if step.files]
            if any(step.is_joint for step in steps):
                yield steps

    def inside(self, folder: str) -> list[Record]:
        """Return the listed files of all authors in a numbered folder."""
        records = self._folders.get(pattern_of(folder), {}).get(folder, {}).values()
        return [record for record in records if not self._catalog.unlisted(record)]

    def is_whole(self, record: Record, has: Callable[[Record], bool]) -> bool:
        """Return whether a node or bucket `has` the parts of all machines in a file's step.

        `has` gets the newest record of each name. A slow node may still be working on a step that has ended.
        Tombstones of files that it never got are soon archived, so that step is compared with a listed one.
        """
        step = self.of(record)
        if step is None:
            return True
        if (job := self.successor_of_ended(step)) is not None:
            # What ended before there was a later step was set aside. The next attempt must not complete it.
            is_rotated = record.withdrawn or record.attrs.published_at < job.time[0]
            if is_rotated or record not in step.files:
                return is_rotated and job.shape <= _shape(filter(has, [*step.files, *step.ended]))
        return not step.is_partial and all(map(has, step.saved))

    def replacing(self, step: Step, successors: Sequence[Record]) -> list[Step]:
        """Return the later steps with all files of one, beside it or beside its author's `successors`."""
        needed = [step] * step.is_joint + [step.before] * step.lacks_files
        series = self.like(step.folder).values()
        # One seed of a sweep does not replace another.
        own = (other for other in series if any(new.name.startswith(other.folder) for new in successors))
        parents = {other.parent for other in (step, *own)}
        later = [other for other in series if other.time > step.time and other.parent in parents]
        return [other for other in later if all(other.has_all_of(old) for old in filter(None, needed))]

    def successor_of_ended(self, step: Step) -> Step | None:
        """Return the latest whole step of the job, if some files of this one have ended."""
        if not step.ended:
            return None
        patterns = _shape(step.ended).keys()
        later = (other for other in reversed(self.like(step.folder).values()) if other is not step)
        job = next((other for other in later if not other.is_partial and patterns & other.shape.keys()), None)
        return job if job is not None and job.is_joint else None

    # --- one folder -------------------------------------------------------------------------------

    def _step(self, folder: str, pattern: str) -> Step | None:
        if folder not in self._read:
            self._read[folder] = self._new_step(folder, list(self._folders[pattern][folder].values()))
        return self._read[folder]

    def _new_step(self, folder: str, records: list[Record]) -> Step | None:
        listed = [record for record in records if not self._catalog.unlisted(record)]
        if _is_a_run(folder, listed) or _has_rotation(folder, records):
            return None
        files = [record for record in listed if self._catalog.latest(KIND, record.name) == record]
        names = {record.name for record in files}
        saved = _without_additions(listed)
        counting = [record for record in files if record in saved]
        return Step(
            folder=folder,
            files=files,
            saved=counting,
            ended=[record for record in records if record.name not in names],
            shape=_shape(counting),
            time=min(((file.attrs.published_at, file.attrs.saved_at) for file in files), default=(0, 0)),
            is_joint=_is_joint(saved),
        )


def is_declared_whole(record: Record) -> bool:
    """Return whether the user has stated that a file's folder awaits no other machine."""
    return WHOLE_STEP.encode() in record.packed_metadata and record.metadata.get(WHOLE_STEP) is True


def numbered_folders(name: str) -> list[str]:
    """Return the folders above a name that have a number or id, with their slashes, the outermost first."""
    parts = name.removesuffix("/").split("/")[:-1]
    return ["/".join(parts[: at + 1]) + "/" for at, part in enumerate(parts) if pattern_of(part) != part]


def _folders_of(record: Record | None) -> list[tuple[str, str]]:
    if record is None or record.kind != KIND or not record.series or "/" not in record.name[:-1]:
        return []
    if not (record.withdrawn or is_mirrored(record)) or is_bundle(record):
        return []
    return [(folder, pattern_of(folder)) for folder in numbered_folders(record.name)]


def _shape(files: Iterable[Record]) -> Counter[str]:
    return Counter(map(pattern_of, {file.name for file in files}))


def _is_joint(files: Iterable[Record]) -> bool:
    parts: dict[str, set[str]] = {}
    for file in files:
        parts.setdefault(file.origin, set()).add(file.name)
    return any(first - second and second - first for first, second in combinations(parts.values(), 2))


def _without_additions(files: list[Record]) -> set[Record]:
    """Return the files that the job itself has saved.

    An evaluator adds its results after it has received a step. If the next step had to have those too, it
    would wait for the evaluator, and the evaluator for it. A slow rank differs from an evaluator in that it
    runs the same program as the others, and so has a file of the same pattern.
    """

    def publication(file: Record) -> tuple[int, str]:
        return file.attrs.published_at, file.origin

    saved: set[Record] = set()
    patterns: set[str] = set()
    published_at = min((file.attrs.published_at for file in files), default=0)  # of the last that counts
    for (at, _), group in groupby(sorted(files, key=publication), publication):
        together = list(group)
        delay = min(file.attrs.saved_at for file in together) - published_at
        is_alike = not patterns.isdisjoint(_shape(together))
        if delay <= (SAME_STEP if is_alike else _TOO_SOON_TO_REACT):
            saved.update(together)
            patterns.update(_shape(together))
            published_at = at
    return saved


def _is_a_run(folder: str, files: list[Record]) -> bool:
    """Return whether a folder like `run-1/` holds steps, as files or as folders, instead of being one."""
    times: dict[str, dict[str, list[int]]] = {}  # by pattern and author
    inner: dict[str, list[Record]] = {}
    for file in files:
        times.setdefault(pattern_of(file.name), {}).setdefault(file.origin, []).append(file.attrs.saved_at)
        below = numbered_folders(file.name.removeprefix(folder))
        inner.setdefault(below[0] if below else "", []).append(file)
    if any(max(own) - min(own) > SAME_STEP for authors in times.values() for own in authors.values()):
        return True
    # A step may have joint folders in it too: `model_0/` and `optimizer_0/`. But they are sent together.
    joint = {pattern_of(below) for below, together in inner.items() if _is_joint(together)}
    departures = {
        (pattern_of(below), min(file.attrs.published_at for file in inner[below])) for below in inner
    }
    counts = Counter(pattern for pattern, _ in departures)
    return (len(joint) == 1 and "" not in joint) or any(counts[pattern] > 1 for pattern in joint)


def _has_rotation(folder: str, records: list[Record]) -> bool:
    """Return whether a deleted file was replaced by another in the same folder, as happens only in a run."""
    successors = (name for end in records if end.withdrawn for name in partners_of(end))
    return any(name.startswith(folder) for name in successors)


def _linked(steps: list[Step]) -> dict[str, Step]:
    """Set `before`, and what follows from it, in steps that are sorted by time."""
    for at, step in enumerate(steps):
        step.before = _predecessor(step, (steps[earlier] for earlier in reversed(range(at))))
        before = step.before
        # One machine may have sent only step 3, and the other only step 4.
        is_of_a_job = before is not None and (before.is_joint or before.lacks_files)
        is_thinner = bool(before and is_of_a_job and not step.has_all_of(before))
        step.is_partial = step.lacks_files = is_thinner and not any(map(is_declared_whole, step.files))
        if before is not None and before.is_partial and step.has_all_of(before):
            assert before.before is not None
            before.is_partial = step.has_all_of(before.before)
    return {step.folder: step for step in steps}


def _predecessor(step: Step, latest_first: Iterable[Step]) -> Step | None:
    """Return the last step beside this one; for `epoch_2/step_9/`, which has none, its machines' last."""
    elsewhere = None
    for other in latest_first if step.files else ():
        if other.time[0] == step.time[0] or other.shape.keys().isdisjoint(step.shape):
            continue
        if other.parent == step.parent:
            return other
        if elsewhere is None and other.machines & step.machines:
            elsewhere = other
    return elsewhere
