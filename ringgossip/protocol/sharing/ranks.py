"""Checkpoints of a job that runs on several machines. Each node publishes only the files of its own ranks.

If each mirror rotated its share alone, the loss of one machine would leave the halves of two steps. So a
deleted share stays until a later step has the files of all authors, each with a copy.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from posixpath import basename
from typing import Final

from ringgossip.content.checkpoints import Step, is_log, is_shard, is_share_of_step, names_a_rank, step_of_job
from ringgossip.content.order import numbers, template
from ringgossip.content.parts import has_ranks, is_note
from ringgossip.content.record import Record

SAME_SAVE: Final = 60_000  # milliseconds within which the ranks of one job finish a checkpoint


class JobSaves:
    """The listed models of all authors, by step."""

    def __init__(self, listed: Iterable[Record]) -> None:
        models = list(listed)
        self._steps: dict[str, list[Record]] = {}
        for record in models if _span_machines(models) else ():
            if not (is_note(basename(record.name)) or is_log(basename(record.name))):
                self._steps.setdefault(step_of_job(record.name), []).append(record)
        self._joint = {step: files for step, files in self._steps.items() if _are_of_one_job(files)}
        self._order = {step: Step.of("models", step) for step in self._steps}
        by_size = sorted(self._joint, key=lambda step: (len(self._joint[step]), numbers(step)))
        self._fullest = {template(step): step for step in by_size}

    def files_of(self, record: Record) -> list[Record]:
        """Return all files of a record's step if several machines have saved it; otherwise none."""
        return self._joint.get(step_of_job(record.name), []) if self._joint else []

    def is_replaced(self, record: Record, counts: Callable[[Record], bool]) -> bool:
        """Return whether a later step has a file that `counts` for each of the `files_of` a record."""
        needed = _kinds_of(self.files_of(record))
        if not needed:
            return True
        step = self._order[step_of_job(record.name)]
        later = (files for other, files in self._steps.items() if self._order[other].succeeds(step))
        return any(needed <= _kinds_of(filter(counts, files)) for files in later)

    def fuller_step(self, record: Record) -> str | None:
        """Return an earlier step of several machines that has files which a record's step lacks."""
        step = step_of_job(record.name)
        earlier = self._fullest.get(template(step))
        if earlier is None or step not in self._steps or not self._order[step].succeeds(self._order[earlier]):
            return None
        return None if _kinds_of(self._joint[earlier]) <= _kinds_of(self._steps[step]) else earlier

    @cached_property
    def outdated(self) -> dict[Record, int]:
        """The shards whose folder other machines have saved over once more, with the time of that save."""
        found = {}
        for files in self._joint.values():
            shards = sorted(filter(is_of_ranks, files), key=lambda shard: shard.life.saved_at)
            times = [shard.life.saved_at for shard in shards]
            for shard in shards:
                for later in shards[bisect_right(times, shard.life.saved_at + SAME_SAVE) :]:
                    if later.origin != shard.origin and later.sequence > shard.sequence:
                        found[shard] = later.life.saved_at
                        break
        return found


def is_of_ranks(record: Record) -> bool:
    """Return whether a version is a rank's file, or a folder with such files."""
    return has_ranks(record.life.parts) if record.is_folder else is_share_of_step(record.name)


def _span_machines(records: Sequence[Record]) -> bool:
    has_several_authors = len({record.origin for record in records}) > 1
    return has_several_authors and len({record.origin for record in records if is_of_ranks(record)}) > 1


def _are_of_one_job(files: Sequence[Record]) -> bool:
    """A trainer that takes over may repeat a step, but then it has all the names, or saves them later."""
    shares = list(filter(is_of_ranks, files))
    if not _span_machines(shares) or not any(map(_shows_ranks, shares)):
        return False
    if all(share.is_folder for share in shares):
        times = sorted(share.life.saved_at for share in shares)
        return times[-1] - times[-2] < SAME_SAVE and len({share.root for share in shares}) > 1
    return max(Counter(share.origin for share in shares).values()) < len({share.name for share in shares})


def _shows_ranks(share: Record) -> bool:
    """Ranks count from 0. `ckpt1/model_7.pt` and `ckpt1/model_8.pt` are rather steps of two trainers."""
    name = share.name
    return share.is_folder or names_a_rank(name) or is_shard(name) or numbers(name)[-1:] == (0,)


def _kinds_of(files: Iterable[Record]) -> Counter[str]:
    """Count the files by template. Whole folders of several machines have one name."""
    distinct = {(file.name, file.origin if file.is_folder else "") for file in files}
    return Counter(template(name) for name, _ in distinct)
