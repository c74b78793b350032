"""Choose the model that a worker follows with `wait --after`, and its newest checkpoint.

A folder may hold an actor and a critic, or two experiments. A worker stays with the series of its last
checkpoint for as long as that has files. Only the first call has to choose, and it fails rather than guess
between series that are being saved in turn.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from posixpath import basename, dirname
from typing import Final

from ringgossip._base.text import names_text
from ringgossip.checkpoints.rules.catalog.recent import Checkpoint
from ringgossip.content.loading import Location, is_training_state, own_words
from ringgossip.content.pointers import IS_SYMLINK
from ringgossip.content.record import Record
from ringgossip.errors import UsageError

# Names such as `net5.pt` are a series once there are this many, as in a mirror's rules for deletions.
_NAMES_OF_A_SERIES: Final = 3
_OVERDUE_SAVES: Final = 3  # A series that has missed this many of its saves counts as finished.


@dataclass(slots=True, eq=False)
class Candidate:
    """One model's part of a checkpoint."""

    location: Location  # below the delivery folder
    prefix: str  # what `by_node` puts before the names
    checkpoint: Checkpoint
    weights: list[Record]  # the main file first
    is_listed: bool  # It is neither overwritten nor deleted.
    is_delivered: bool  # The folder has its main file.
    original: Candidate | None = None  # the step of which it is a copy

    @property
    def main(self) -> Record:
        return self.weights[0]

    @property
    def series(self) -> str:
        return self.location.series

    @property
    def is_numbered(self) -> bool:
        return self.location.step is not None

    @property
    def has_files(self) -> bool:
        return self.is_listed or self.is_delivered

    @property
    def saved_at(self) -> int:
        return self.checkpoint.order[0]


class Models:
    """The candidates of one kind in one folder."""

    def __init__(self, newest_first: Sequence[Candidate], deleted_at: Callable[[str], int | None]) -> None:
        """`deleted_at` returns when a series first lost a step that this node never saw listed."""
        self._deleted_at = deleted_at
        _join_numbered_names(newest_first)
        _mark_copies(newest_first)
        self._all = sorted(newest_first, key=_rank, reverse=True)
        self._by_series = defaultdict[str, list[Candidate]](list)
        for candidate in self._all:
            self._by_series[candidate.series].append(candidate)

    def series_with_files(self) -> list[str]:
        """Return the series that a worker could follow, the newest first."""
        models = (candidate for candidate in self._all if candidate.has_files)
        loadable = (candidate for candidate in models if not is_training_state(candidate.main.name))
        return list(dict.fromkeys(candidate.series for candidate in loadable))

    def series_at(self, path: str) -> str | None:
        """Return the series of the checkpoint at a path."""
        return next((candidate.series for candidate in self._all if candidate.location.path == path), None)

    def has_own_path(self, candidate: Candidate) -> bool:
        """Return whether the next save gets another path, so that it cannot change this checkpoint.

        `llama-3/` may be a first step, or a folder that each save overwrites. A second name settles that.
        """
        location = candidate.location
        if location.is_labelled:
            return True
        if any(file.is_overwritten for file in candidate.weights):
            return False
        titles = {basename(other.location.path) for other in self._by_series[candidate.series]}
        return len(titles) > 1 and basename(location.path) != basename(location.series)

    def series_to_follow(self, last: str | None, is_lost: Callable[[Record], bool]) -> str | None:
        """Return the series for a worker that has followed `last`; None if there is none yet.

        Raises `UsageError` if the worker has to name one.
        """
        if last is not None and (steps := self._with_files(last)):
            return self._series_of(steps[0])
        obtainable = [
            candidate
            for candidate in self._all
            if candidate.is_delivered or (candidate.is_listed and not is_lost(candidate.main))
        ]
        if not obtainable:
            return None
        beside = (other for other in obtainable if _parent(other) == _parent(obtainable[0]))
        newest = min(beside, key=_unlikeliness)
        if not newest.is_numbered:
            return self._series_of(newest)
        rivals = [other.series for other in self._newest_of_each() if self._is_saved_in_turn(newest, other)]
        if rivals:
            names = names_text(sorted([newest.series, *rivals]))
            raise UsageError(f"several models are being saved: {names}; give the one to follow as NAME")
        return newest.series

    def _series_of(self, model: Candidate) -> str:
        """Return a model's series, or that of the steps whose first or final model it is.

        A trainer saves its initial policy into `out/`, and then `out/checkpoint-1/`. Or it resumes a run that
        had ended with `final/`.
        """
        if model.is_numbered:
            return model.series
        runs = [steps.series for steps in self._newest_of_each() if _is_final_of(model, steps)]
        return runs[0] if len(runs) == 1 else model.series

    def checkpoints_of(self, series: str) -> list[Candidate]:
        """Return the checkpoints of a series that have files, and its final model, the newest first."""
        steps = self._with_files(series)
        if not steps:
            return []
        finals = [other for other in self._all if other.has_files and _follows_as_final(other, steps[0])]
        return finals + steps

    def _with_files(self, series: str) -> list[Candidate]:
        return [candidate for candidate in self._by_series.get(series, ()) if candidate.has_files]

    def _newest_of_each(self) -> list[Candidate]:
        return [steps[0] for steps in map(self._with_files, self._by_series) if steps]

    def _is_saved_in_turn(self, newest: Candidate, other: Candidate) -> bool:
        """Return whether the series of `other` is still being saved, in another folder than `newest`."""
        is_rival = other.is_numbered and other.original is None and not is_training_state(other.main.name)
        if not is_rival or _parent(other) == _parent(newest):
            return False
        ours = self._by_series[newest.series]
        theirs = self._by_series[other.series]
        began_at = min(ours[-1].saved_at, self._deleted_at(newest.series) or newest.saved_at)
        if other.saved_at < began_at:
            # The first critic has the step of the first actor. A new run does not begin where the last ended.
            return len(ours) == 1 and other.location.step == newest.location.step
        longest_pause = max(_last_pause(ours), _last_pause(theirs))
        return not longest_pause or newest.saved_at - other.saved_at <= _OVERDUE_SAVES * longest_pause


def _last_pause(steps: Sequence[Candidate]) -> int:
    """Return the milliseconds between the last two saves; 0 if there is only one."""
    return steps[0].saved_at - steps[1].saved_at if len(steps) > 1 else 0


def _parent(candidate: Candidate) -> str:
    """Return the folder that holds the steps of a series. That of a model at the top is the top too."""
    return dirname(candidate.series)


def _rank(candidate: Candidate) -> tuple[object, ...]:
    """The newest is greatest. The sort is stable, so the models of one save keep the order of their files."""
    is_model = not is_training_state(candidate.main.name)
    return is_model, (candidate.original or candidate).checkpoint.order, candidate.original is None


def _join_numbered_names(candidates: Sequence[Candidate]) -> None:
    """Put `net1.pt`, `net2.pt` and `net3.pt` into one series, unless the trainer overwrites them."""
    alike = defaultdict[str, list[Candidate]](list)
    for candidate in candidates:
        if candidate.location.possible_series and not candidate.main.is_overwritten:
            alike[candidate.location.possible_series].append(candidate)
    for series, steps in alike.items():
        if len({step.location.path for step in steps}) >= _NAMES_OF_A_SERIES:
            for step in steps:
                step.location = step.location.as_step_of(series)


def _mark_copies(newest_first: Sequence[Candidate]) -> None:
    """Find the copies of earlier steps, by their contents or by names like `step-10-backup`."""
    by_contents: dict[frozenset[bytes], Candidate] = {}
    by_path: dict[str, Candidate] = {}
    for candidate in reversed(newest_first):
        path = candidate.location.path
        contents = frozenset(file.root for file in candidate.weights)
        stems = (path[:end] for end in range(len(dirname(path)) + 1, len(path)) if path[end] in "-_. ")
        original = by_contents.get(contents) or next(filter(None, map(by_path.get, stems)), None)
        if original is not None and not _is_next_step(candidate, original):
            candidate.original = original
        elif candidate.is_numbered:
            by_contents[contents] = by_path[path] = candidate


def _is_next_step(candidate: Candidate, original: Candidate) -> bool:
    """An actor is frozen while its critic warms up, and so has the same weights in several steps."""
    is_same_series = candidate.series == original.series
    return is_same_series and (candidate.location.step or 0) >= (original.location.step or 0)


def _unlikeliness(candidate: Candidate) -> int:
    """Rank the models of one folder for a worker that has named none. It takes the newest of the lowest."""
    if is_training_state(candidate.main.name):
        return 3
    if candidate.main.name.endswith((".npz", ".npy")):
        return 2  # Beside other weights, that is data, such as the `evaluations.npz` of stable-baselines3.
    # These repeat only some steps, so a worker that follows one would stall.
    return int("best" in own_words(candidate.series) or IS_SYMLINK in candidate.main.metadata)


def _is_final_of(model: Candidate, step: Candidate) -> bool:
    """Return whether the name of `model` is that of the final model of a numbered series.

    It is the folder of the steps, as with the Hugging Face Trainer. Or it is beside them, and has no word of
    its own: `final/` or `model.pt`, but not `best.pt` or `critic-final.pt` beside `actor-5.pt`.
    """
    if model.is_numbered or not step.is_numbered:
        return False
    if model.series == _parent(step):
        return True
    if _parent(model) != _parent(step):
        return False
    words = own_words(model.series)
    return words == own_words(step.series) or (not words and "final" in basename(model.series).lower())


def _follows_as_final(model: Candidate, newest: Candidate) -> bool:
    """Return whether `model` is a final model that was saved after the `newest` step."""
    if model.checkpoint is newest.checkpoint or model.checkpoint.order < newest.checkpoint.order:
        return False
    # A trainer that copies each step to `model.pt` would make the worker load everything twice.
    is_repetition = model.original is not None and (model.original is not newest or model.main.is_overwritten)
    return not is_repetition and _is_final_of(model, newest)
