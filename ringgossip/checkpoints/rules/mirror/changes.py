"""Find the files of a mirror that have changed since the last scan, and classify them.

Logs, databases and delivered files change too, but belong to no save. Otherwise a growing `train.log` would
make a save seem to go on for ever. A log is recognised by its appends and rewrites (`ChangeHistory`).
"""

from collections.abc import Collection, Iterable
from itertools import filterfalse
from typing import NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.mirror.expected_files import MAX_PATTERNS, Shape, shape_of
from ringgossip.checkpoints.rules.mirror.unrelated_files import ChangeHistory
from ringgossip.content.order import pattern_of
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.storage.published.reading import Evidence


class Difference(NamedTuple):
    """How a scan differs from the one before it."""

    changed: list[str]  # including the new ones
    preexisting: list[str]  # the new ones that were saved before the start
    gone: dict[str, ChangeHistory]


class FileChanges:
    """What successive scans show of each file of one mirror."""

    def __init__(self, settling: Settling) -> None:
        self._settling = settling
        self._findings = settling.scanner  # the last scan's findings, such as which files have a writer
        self._settle = settling.share.settle_seconds
        self.states: dict[str, Signature] = {}  # as of the last scan
        self.histories: dict[str, ChangeHistory] = {}
        self.logs: set[str] = set()
        self.was_open: Collection[str] = ()  # for writing, in the scan before the last
        self._is_open: Collection[str] = ()
        self._closed_patterns: dict[str, None] = {}  # of the files that were published without a writer

    def scanned(self, now: float, examined: Iterable[str] | None = None) -> Difference:
        """Compare the scan that `Settling` has just processed with the last, and update the histories.

        A partial scan has `examined` only some names, and the others are unchanged.
        """
        seen = self._settling.seen
        names = dict.fromkeys([*seen, *self.states] if examined is None else examined)
        before = {name: self.states.pop(name) for name in names if name in self.states}
        states = {name: seen[name].signature for name in names if name in seen}
        self.states |= states
        self.was_open, self._is_open = self._is_open, self._findings.being_written
        changed = [name for name, state in states.items() if not _is_same(before.get(name), state)]
        for name in changed:
            history = self.histories.setdefault(name, ChangeHistory(self.states[name], now))
            if name in before:
                was_closed = name not in self.was_open
                history.changed(before[name], self.states[name], now, self._settle, was_closed=was_closed)
        self.logs = {name for name in self.logs if name in seen and self.histories[name].is_log}
        return Difference(
            changed=changed,
            preexisting=[name for name in changed if name not in before and seen[name].preexisting],
            gone={name: self.histories.pop(name) for name in before if name not in seen},
        )

    def recognise_logs(self, names: Iterable[str], now: float) -> None:
        """Decide anew which of these files are logs."""
        share = self._settling.share
        for name in filterfalse(self._is_delivered_or_pruned, names):
            seen = self._settling.seen[name]
            history = self.histories[name]
            if name not in self._findings.may_be_logs:
                # The file is either published as it is, or has a checkpoint's format. A log stays one only in
                # the first case: an empty file that looked like a log may have got a checkpoint's header.
                history.is_log &= seen.done == seen.signature
            elif not history.is_log:
                # Staying open suggests a log. But if the program has closed `step-5.bin`, an open
                # `step-6.bin` is a checkpoint whose writer has paused.
                is_open = name in self._findings.being_written and not self._was_closed_before(name)
                history.is_log = history.looks_like_a_log(seen.signature, now, share, is_open=is_open)
            if history.is_log:
                self.logs.add(name)
            else:
                self.logs.discard(name)

    def note_sent_closed(self, name: str) -> None:
        """Note that a file was published without a writer, so the program closes such files."""
        put_newest(self._closed_patterns, pattern_of(name), None, MAX_PATTERNS)

    # --- queries ----------------------------------------------------------------------------------

    def goes_alone(self, name: str) -> bool:
        """Return whether a file is no part of any save, like a log. `Settling` then decides about it."""
        seen = self._settling.seen
        is_database = name in self._findings.databases or seen[name].evidence is Evidence.SNAPSHOT
        if seen[name].awaits_writer:
            return True  # It may stay open for hours.
        return self._is_delivered_or_pruned(name) or self.histories[name].is_log or is_database

    def _is_delivered_or_pruned(self, name: str) -> bool:
        """Return whether a name changed only by a delivery, or because files inside it were deleted.

        For example, the trainer verl deletes `actor/` from an older checkpoint folder in each save.
        """
        return name in self._findings.deliveries or name in self._settling.partly_deleted

    def shape(self, names: Iterable[str]) -> Shape:
        """Count files by pattern, including those inside a folder that is one artifact.

        A withheld file counts too. Otherwise a checkpoint would wait for its usual `training_args.bin`.
        """
        findings = self._findings
        return shape_of(
            path for name in names for path in findings.paths_of(name) + findings.secrets_of(name)
        )

    def has_settled(self, name: str, now: float) -> bool:
        """Return whether a file has been unchanged for the settle time."""
        return now >= self._settling.seen[name].since + self._settle

    def is_marked(self, name: str) -> bool:
        """Return whether the writer has marked a name as final, as `.metadata` does for its folder."""
        return self._findings.is_marked(name, self._settling.seen[name].signature)

    def is_closed(self, name: str) -> bool:
        """Return whether the writer is known to have finished with a file.

        Either the writer has marked it as final, by renaming it into place for example, or no process has it
        open for writing and this entry's settings accept that as evidence.
        """
        if self.is_marked(name):
            return True
        return self._settling.share.finishes_early and name in self._findings.without_writer

    def has_paused_writer(self, name: str) -> bool:
        """Return whether a file is open for writing, and seems to be only partly written.

        Being open is not enough: a mapped or growing file stays open between its saves. It must also be
        shorter than its last version, or of a pattern whose files the program has closed before.
        """
        seen = self._settling.seen[name]
        is_shorter = seen.done is not None and seen.signature.size < seen.done.size
        return name in self._findings.being_written and (is_shorter or self._was_closed_before(name))

    def _was_closed_before(self, name: str) -> bool:
        return pattern_of(name) in self._closed_patterns


def _is_same(old: Signature | None, new: Signature) -> bool:
    """Return whether a file is unchanged, apart from its ctime, which `ln` and `chmod` change too."""
    return old is not None and old.same_file(new)
