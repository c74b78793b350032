"""Decide which delivered logs and databases keep their replica in spite of `keep:`, because they still grow.

Forty players each add a game every few seconds, and their databases together exceed a trainer's `bytes`. If
the trainer evicted the one that has paused longest, its next game would cost a download of the whole file.
So a growing file stays for twice its longest pause.

The disk's limit comes first: a node that has stopped receiving evicts such a file too. Its next version would
be the newest of all, and fill the disk again. So the file is postponed until the disk has room for it.

Nothing here is stored. A user who raises the limits and restarts the peer expects it to receive again.
"""

from functools import partial
from typing import Final, NamedTuple

from ringgossip._base.passes import Survey
from ringgossip._base.text import bytes_text, count_text, names_text
from ringgossip.content.descent import Descent, descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.interfaces.retention import KeptCopies

_MAX_PAUSE: Final = 43_200.0  # seconds after which a file no longer counts as growing


class _Growth(NamedTuple):
    """The last change of a delivered file."""

    record: Record  # its latest version
    changed_at: float  # when a folder last lacked that version
    linger: float  # seconds from then for which the replica stays


class GrowingFiles:
    """Tracks the files that grow, and those of them that wait for room. It has no timers."""

    def __init__(self, context: Context) -> None:
        self._excess = Survey[list[Problem]]()
        self._min_linger = context.settings.replicas.pledge
        self._clock = context.clock
        self._catalog = context.catalog
        self._rules = context.rules
        self._versions = context.versions
        self._transfer = context.transfer
        self._growth: dict[ArtifactKey, _Growth] = {}
        self._postponed: dict[ArtifactKey, Record] = {}  # the version that was evicted
        self._returning: list[Record] = []  # no longer postponed, and not in the last reading of the disk

    # --- growth -----------------------------------------------------------------------------------

    def on_version_awaited(self, record: Record, now: float) -> None:
        """Note that a delivery folder lacks this version, and set how long its replica stays from now.

        A version that begins the file, or that follows a clean-up, does not show that the file grows.
        """
        last = self._growth.get(record.key)
        if last is None:
            previous_version = self._versions.visible(record.key)
            linger = 0.0
            pause = 0.0
        else:
            previous_version = last.record
            linger = last.linger
            pause = min(now - last.changed_at, _MAX_PAUSE)
        if _has_grown(previous_version, record):
            linger = max(self._min_linger, linger, 2 * pause)
        self._growth[record.key] = _Growth(record, now, linger)

    def forget_idle(self, now: float) -> None:
        """Forget the files that have not changed for so long that they no longer count as growing."""
        self._growth = {
            key: growth
            for key, growth in self._growth.items()
            if now < growth.changed_at + max(growth.linger, _MAX_PAUSE)
        }

    def _is_growing(self, record: Record, now: float) -> bool:
        """Return whether a copy is the newest one here of a file that is expected to grow again."""
        if self._versions.visible(record.key) != record:
            return False
        growth = self._growth.get(record.key)
        if growth is not None:
            return now < growth.changed_at + growth.linger
        # We have restarted since its last change, so only the record shows that it grew.
        is_delivered = any(rule.matches(record.kind, record.name) for rule in self._rules.settings.deliver)
        age = self._clock.wall(now) - record.attrs.published_at / 1000
        is_recent = 0 <= age < self._min_linger
        continues_file = record.is_routine
        return is_delivered and continues_file and is_recent

    def keeps_replica(self, record: Record, now: float) -> bool:
        """Return whether a copy that exceeds `keep:` stays, because it grows and the disk still receives."""
        return self._is_growing(record, now) and self._disk_accepts(record.kind)

    def _disk_accepts(self, kind: str) -> bool:
        return self._rules.fits(kind, growth=0)

    # --- at the disk's limit ----------------------------------------------------------------------

    def postpone_if_growing(self, record: Record, now: float) -> None:
        """Postpone a file that `keep:` evicts although it grows. Call this while the copy is still held."""
        if self._is_growing(record, now):
            self._postponed[record.key] = record

    def is_postponed(self, record: Record) -> bool:
        """Return whether a version continues a file that waits for room. A recreated file does not."""
        evicted = self._postponed.get(record.key)
        if evicted is None or self._versions.visible(record.key) is not None:
            return False
        return descent(evicted, record).is_same_file

    def on_disk_measured(self) -> list[Record]:
        """Stop postponing the files that fit again, and return their newest versions for download.

        Together they leave the disk below the level at which it resumes, so they can grow for a while.
        """
        self._returning = [record for record in self._returning if self._transfer.wanted(record.key)]
        reserved = sum(record.size for record in self._returning)
        released = []
        for key in list(self._postponed):
            newest = self._catalog.get(key)
            if newest is None or self._catalog.unlisted(newest) or not self.is_postponed(newest):
                del self._postponed[key]  # The file has ended, is here again, or was recreated.
                continue
            if self._rules.settings.keep and self._rules.is_crowded(reserved + newest.size):
                continue  # It still has to wait for room.
            del self._postponed[key]
            reserved += newest.size
            released.append(newest)
        self._returning += released
        return released

    def notes(self) -> list[Problem]:
        """Return a note that names the postponed files."""
        if not self._postponed:
            return []
        names = names_text([key.text for key in self._postponed])
        text = f"at the disk's limit, `keep:` has left growing files to other nodes: {names}"
        return [problem("keep_reached", text, "they return when the disk has room for them")]

    def excess(self, keep: KeptCopies, now: float) -> list[Problem]:
        """Return a note if files that count as growing exceed the limits of `keep:`.

        A trainer with `newest: 2` holds six finished jobs for a while, because each was published twice.
        """
        rules = self._rules.settings.keep
        if not rules:
            return []
        find = partial(self._spared, keep, now)
        return self._excess.get(find, count=keep.count_exceeding(), now=now, situation=rules)

    def _spared(self, keep: KeptCopies, now: float) -> list[Problem]:
        spared = [record for record in keep.exceeding() if self.keeps_replica(record, now)]
        if not spared:
            return []
        amount = f"{count_text(len(spared), 'file')} ({bytes_text(sum(record.size for record in spared))})"
        names = names_text([record.key.text for record in spared])
        text = f"`keep:` is exceeded by {amount}, which it spares as still growing: {names}"
        remedy = "allow room for them: each can go after twice its longest pause, and ten minutes at least"
        return [problem("growing_files_kept", text, remedy)]


def _has_grown(before: Record | None, record: Record) -> bool:
    """Return whether a version has added to its file. `before` is the last one known here, if any."""
    if before is None:
        return record.sequence > 1
    return before.root != record.root and descent(before, record) is Descent.CONTINUES
