"""Delay the files of one machine's checkpoint until those of the job's other machines are here too.

Machine A saves `step-5/rank0.pt`, and machine B saves `step-5/rank1.pt`. A program cannot load half of a
step, so `rank0.pt` is not delivered before `rank1.pt` has arrived.
`content/steps.py` finds the steps in the catalog; this module compares them with the files on this node.
"""

from typing import NamedTuple

from ringgossip._base.text import names_text
from ringgossip.content.record import Record
from ringgossip.content.steps import Step
from ringgossip.folders.rules.delivery.folder import FolderInterface


class Obstacle(NamedTuple):
    """Why a step is not delivered."""

    step: Step
    why: str  # for `status`
    is_final: bool  # No download can complete the step: a file is unpublished, or no living node has it.


class FolderSteps:
    """Finds out which steps one delivery folder cannot have in full.

    It caches its answers, so make a new one when the catalog or this node's stored files have changed.
    """

    def __init__(self, folder: FolderInterface) -> None:
        self._folder = folder
        self._query = folder.query
        self._obstacles: dict[tuple[Step, bool], Obstacle | None] = {}

    def obstacle(self, record: Record) -> Obstacle | None:
        """Return why a version must wait for other machines; None if it need not."""
        # None for a file that is in no step, or in one that concerns only one machine.
        step = self._query.steps.of(record)
        if step is None or self._is_in_place(record):
            return None
        is_unlisted = self._query.is_unlisted(record.key)  # Its name was withdrawn, or has expired.
        # If some files of this step are unlisted: the job's latest whole step. Otherwise None.
        successor = self._query.steps.successor_of_ended(step)
        if not is_unlisted and successor is not None and successor.time > step.time:
            return None  # The user has kept this file of an old step, such as its weights, and not the rest.
        # The listed files of a step share one answer, and its unlisted files another.
        question = step, is_unlisted
        if question not in self._obstacles:
            is_whole = self._query.steps.is_whole(record, self._is_here_or_unwanted)
            self._obstacles[question] = None if is_whole else self._why_not_whole(step, record)
        return self._obstacles[question]

    def _why_not_whole(self, step: Step, record: Record) -> Obstacle | None:
        """Return why a file of an incomplete step waits; None if it is delivered anyway.

        It is delivered if a missing file is lost, no step came before, and the delivery folder has no file
        whose path differs only in numbers or ids.
        """
        if self._query.is_unlisted(record.key):
            return Obstacle(step, f"{step.folder} was deleted before all of it had arrived", is_final=False)
        # The catalog lists fewer files for this step than for the one before: a rank has not published yet.
        if step.is_partial:
            return Obstacle(step, step.why_partial(), is_final=True)
        # `saved` leaves out later additions, such as an evaluator's results.
        missing = [file for file in step.saved if not self._is_here_or_unwanted(file)]
        # `winning_version` returns None if no version of the file can be fetched any more.
        lost = [file for file in missing if self._query.winning_version([file]) is None]
        if not lost:
            return Obstacle(step, f"files of {_authors(missing)} are still to arrive", is_final=False)
        slot = self._folder.slot_of(record.key)
        if step.before is None and (slot is None or not self._folder.has_like(slot)):
            return None  # No step is whole, and a part of one is better than nothing.
        return Obstacle(
            step, f"no living node has the files of {_authors(lost)} in {step.folder}", is_final=True
        )

    def _is_in_place(self, record: Record) -> bool:
        """Return whether this version's content has been delivered already."""
        slot = self._folder.slot_of(record.key)
        return slot is not None and self._folder.has(slot, record.root.hex())

    def _is_here_or_unwanted(self, newest: Record) -> bool:
        """Return whether a step need not wait for this file: it is available here, or is not wanted here."""
        if self._folder.slot_of(newest.key) is None or self._is_in_place(newest):
            return True
        if self._query.unlisted(newest):
            # For a withdrawn or expired name, any complete version that this node still holds will do.
            return self._query.visible(newest.key) is not None
        # A shared copy is one that another node keeps on a disk that we can read too.
        is_here = self._query.holds(newest) or self._query.has_shared_copy(newest)
        # `awaits`: this node wants the file, or will once its disk has room.
        return is_here or not (self._query.is_ours(newest) or self._query.wants_now_or_later(newest))


def _authors(files: list[Record]) -> str:
    return names_text(sorted({file.origin for file in files}))
