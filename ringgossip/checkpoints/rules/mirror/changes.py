"""Find the files of a mirror that have changed since the last scan, and classify them.

Logs, databases and delivered files change too, but belong to no save. Otherwise a growing `train.log` would
make a save seem to go on for ever. A log is recognised by its appends and rewrites (`ChangeHistory`).
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.mirror.expected_files import MAX_PATTERNS, Shape, shape_of
from ringgossip.checkpoints.rules.mirror.unrelated_files import ChangeHistory
from ringgossip.config import ShareFolder
from ringgossip.content.order import pattern_of
from ringgossip.folders.rules.sharing.settling import ScanFindings, ScannedFile


class Difference(NamedTuple):
    """How a scan differs from the one before it."""

    changed: list[str]  # including the new ones
    new: list[str]
    gone: dict[str, ChangeHistory]


class FileChanges:
    """What successive scans show of each file of one mirror. It reads no other object's state."""

    def __init__(self, share: ShareFolder) -> None:
        self._share = share
        self._settle = share.settle_seconds
        self.states: dict[str, Signature] = {}  # as of the last scan
        self.histories: dict[str, ChangeHistory] = {}
        self.logs: set[str] = set()
        self.was_open: Collection[str] = ()  # for writing, in the scan before the last
        self._is_open: Collection[str] = ()
        self._closed_patterns: dict[str, None] = {}  # of the files that were published without a writer

    def scanned(
        self, examined: Mapping[str, Signature | None], being_written: Collection[str], now: float
    ) -> Difference:
        """Compare a scan with the last one, and update the histories.

        `examined` has None for a file that is gone. The files that it lacks are unchanged.
        """
        before = {name: self.states.pop(name) for name in examined if name in self.states}
        states = {name: state for name, state in examined.items() if state is not None}
        self.states |= states
        self.was_open, self._is_open = self._is_open, being_written
        changed = [name for name, state in states.items() if not _is_same(before.get(name), state)]
        for name in changed:
            history = self.histories.setdefault(name, ChangeHistory(states[name], now))
            if name in before:
                was_closed = name not in self.was_open
                history.changed(before[name], states[name], now, self._settle, was_closed=was_closed)
        self.logs = {name for name in self.logs if name in self.states and self.histories[name].is_log}
        return Difference(
            changed=changed,
            new=[name for name in changed if name not in before],
            gone={name: self.histories.pop(name) for name in before if name not in states},
        )

    def recognise_logs(self, files: Iterable[ScannedFile], now: float) -> None:
        """Decide anew which of these files are logs."""
        for file in files:
            if file.is_delivered_or_pruned:
                continue
            history = self.histories[file.name]
            if not file.may_be_log:
                # The file is either published as it is, or has a checkpoint's format. A log stays one only in
                # the first case: an empty file that looked like a log may have got a checkpoint's header.
                history.is_log &= file.done == file.signature
            elif not history.is_log:
                # Staying open suggests a log. But if the program has closed `step-5.bin`, an open
                # `step-6.bin` is a checkpoint whose writer has paused.
                is_open = file.has_writer and not self._was_closed_before(file.name)
                history.is_log = history.looks_like_a_log(file.signature, now, self._share, is_open=is_open)
            if history.is_log:
                self.logs.add(file.name)
            else:
                self.logs.discard(file.name)

    def note_sent_closed(self, name: str) -> None:
        """Note that a file was published without a writer, so the program closes such files."""
        put_newest(self._closed_patterns, pattern_of(name), None, MAX_PATTERNS)

    # --- queries ----------------------------------------------------------------------------------

    def goes_alone(self, file: ScannedFile) -> bool:
        """Return whether a file is no part of any save, like a log. `Settling` then decides about it."""
        if file.awaits_writer:
            return True  # It may stay open for hours.
        return file.is_delivered_or_pruned or self.histories[file.name].is_log or file.is_database

    def has_settled(self, file: ScannedFile, now: float) -> bool:
        """Return whether a file has been unchanged for the settle time."""
        return now >= file.since + self._settle

    def is_closed(self, file: ScannedFile) -> bool:
        """Return whether the writer is known to have finished with a file.

        Either the writer has marked it as final, by renaming it into place for example, or no process has it
        open for writing and this entry's settings accept that as evidence.
        """
        return file.is_marked or (self._share.finishes_early and file.has_no_writer)

    def has_paused_writer(self, file: ScannedFile) -> bool:
        """Return whether a file is open for writing, and seems to be only partly written.

        Being open is not enough: a mapped or growing file stays open between its saves. It must also be
        shorter than its last version, or of a pattern whose files the program has closed before.
        """
        is_shorter = file.done is not None and file.signature.size < file.done.size
        return file.has_writer and (is_shorter or self._was_closed_before(file.name))

    def _was_closed_before(self, name: str) -> bool:
        return pattern_of(name) in self._closed_patterns


def shape_in(findings: ScanFindings, names: Iterable[str]) -> Shape:
    """Count files by pattern, including those inside a folder that is one artifact.

    A withheld file counts too. Otherwise a checkpoint would wait for its usual `training_args.bin`.
    """
    return shape_of(path for name in names for path in findings.paths_of(name) + findings.secrets_of(name))


def _is_same(old: Signature | None, new: Signature) -> bool:
    """Return whether a file is unchanged, apart from its ctime, which `ln` and `chmod` change too."""
    return old is not None and old.same_file(new)
