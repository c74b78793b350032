"""Choose the examples from which a mirror learns which files a complete save has.

`ExpectedFiles` keeps the shapes of recent saves, so that the mirror can send the next one as soon as it has
the same files. The examples are the saves that the mirror has observed. After a restart or a failover it has
observed none, so it reconstructs them from the catalog.
"""

from collections.abc import Callable, Iterable
from functools import partial

from ringgossip.checkpoints.rules.mirror.changes import FileChanges, shape_in
from ringgossip.checkpoints.rules.mirror.expected_files import ExpectedFiles
from ringgossip.checkpoints.rules.mirror.save import LONGEST_WAIT, Save, by_quiet_moments
from ringgossip.checkpoints.rules.mirror.unsent import Unsent
from ringgossip.content.pruned import pruned_from
from ringgossip.content.record import Record
from ringgossip.folders.rules.sharing.settling import Settling


class Learner:
    """Gives `expected` its examples. `listed` returns the catalog's mirrored records; `node` is our name."""

    def __init__(
        self,
        settling: Settling,
        changes: FileChanges,
        unsent: Unsent,
        listed: Callable[[], Iterable[Record]],
        node: str,
    ) -> None:
        self._settling = settling
        self._shape = partial(shape_in, settling.scanner)
        self._settle = settling.share.settle_seconds
        self._changes = changes
        self._unsent = unsent
        self._listed = listed
        self._node = node
        self._is_caught_up = False
        self.expected = ExpectedFiles()

    def learn(self, save: Save) -> None:
        """Take a save that is over as an example, unless it has a truncated file or is really many saves.

        In a folder that is never quiet, many small saves look like one endless save. One large save may take
        minutes too, but spends that time writing, so the length of the pauses distinguishes them.
        """
        is_many_saves = save.is_endless and save.paused >= LONGEST_WAIT / 2
        if save.files and not (save.truncated or is_many_saves):
            self.expected.learn(save.shape)

    def expect_records(self) -> None:
        """Note that the catalog may get examples that we have not read."""
        self._is_caught_up = False

    def catch_up(self) -> None:
        """Read the catalog, if it may have new examples."""
        if not self._is_caught_up:
            self.read_catalog()

    def read_catalog(self) -> None:
        """Learn the unknown patterns from what is published: by an earlier run, or by another trainer.

        Each author's files are grouped into saves by the gaps between their times. Logs and files that are
        rewritten all the time are left out. This also notes in `FileChanges` which patterns are not logs.
        """
        # Files found at startup become examples once they are published. While any still waits for that,
        # `catch_up` has to read the catalog again.
        from_before = (name for name in self._unsent.saves if self._settling.seen[name].preexisting)
        self._is_caught_up = not any(map(self._unsent.is_due, from_before))
        by_author: dict[str, dict[str, int]] = {}  # author -> name -> when its save was finished
        records = [record for record in self._listed() if not pruned_from(record)]
        finished = _finishing_times(records)
        for record in records:
            # A record with `partners` was sent with other files, as part of a save. Assume that the program
            # closes such files: if one of this pattern stays open later, it is half written, and not a log.
            if record.attrs.partners:
                self._changes.note_sent_closed(record.name)
            history = self._changes.histories.get(record.name)
            # A record does not list the files in a folder, so its shape is unknown unless our scan has it.
            is_unknown_folder = record.name.endswith("/") and record.name not in self._changes.states
            if not (is_unknown_folder or (history and (history.is_log or history.is_restless))):
                by_author.setdefault(record.origin, {})[record.name] = finished[record]
        # Two rounds: our own saves, and then those of all other authors, for patterns that are still unknown.
        # A machine that joins a job thus expects the files that the job's other machines have in common.
        for authors in ([by_author.pop(self._node, {})], list(by_author.values())):
            saves = (names for times in authors for names in by_quiet_moments(times, self._settle))
            shapes = [self._shape(names) for names in saves]
            # `ExpectedFiles` takes a single smaller save among several larger ones for an interrupted one.
            # Rank 0 may have many saves with extra files, and rank 1 just one without, so it would expect the
            # extra files from us. To prevent that, count each distinct shape once.
            if len(authors) > 1:
                shapes = list({frozenset(shape.items()): shape for shape in shapes}.values())
            # Choose them all first: learning one makes its patterns known.
            unknown = [shape for shape in shapes if not any(map(self.expected.examples, shape))]
            for shape in unknown:
                self.expected.learn(shape)


def _finishing_times(records: list[Record]) -> dict[Record, int]:
    """Return for each record the latest mtime among the files that were published in one batch with it.

    The large files of one save finish minutes apart. By their own times they would look like several saves.
    """
    batches: dict[tuple[str, int] | Record, list[Record]] = {}
    for record in records:
        # The files of one batch name each other as `partners`, and have the same time of publication.
        batch = (record.origin, record.attrs.published_at) if record.attrs.partners else record
        batches.setdefault(batch, []).append(record)
    last = ((max(file.attrs.modified_ns for file in files), files) for files in batches.values())
    return {file: time for time, files in last for file in files}
