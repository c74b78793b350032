"""Decide which files of a shared folder are finished before their settle time. Mirrors do not use this.

Normally a file is published once it has settled (`settling.py`). A zip or safetensors file shows by itself
that it is whole, so it can be sent as soon as it is closed. But the settle time also keeps the files of one
save together, and hides those that exist only for a moment. So a whole file still settles if

- its name looks temporary, or is that of a shard;
- it was there at startup, when files are published in the order of their times;
- another file in its folder is settling, other than a log or a pointer;
- it, or a name like it, has a checksum or JSON file;
- it is in a subfolder that may be one checkpoint;
- the last file with such a name failed its *trial*: within the settle time it was deleted, renamed, appended
  to, or followed by a file that has to settle.

A wrong guess publishes a valid file too soon. Its next version, or its new name, replaces it as usual.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from posixpath import basename, dirname, splitext
from typing import Final, NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.content.order import pattern_of
from ringgossip.content.sidecars import CHECKSUMS

QUIET_SECONDS: Final = 0.1  # for a writer to rename or reopen the file, or to begin the next one
_MAX_DISTRUSTED: Final = 1024

_FINAL: Final = re.compile(r".+\.(pth?|pt2|pth\.tar|ckpt|bin|safetensors|keras|npz|zip)|[^.]+[-_]\d+")
_TEMPORARY: Final = re.compile(
    r"(^|/)\.|tmp|(?<![a-z])(temp|partial|incomplete|backup|bak)(?![a-z])", re.IGNORECASE
)
_LOG: Final = re.compile(r"\.(out|err|csv|tsv|jsonl|db|sqlite3?)$|tfevents|(?<![a-z])logs?(?![a-z])")
_SHARD: Final = re.compile(r"(rank|shard|part)[-_=]?\d+|\d+-of-\d+", re.IGNORECASE)
_COMPANIONS: Final = (*CHECKSUMS, ".json")


class Completeness(Enum):
    """What the content of a closed file shows."""

    SEALED = auto()  # a whole torch archive or safetensors file
    EXTENSIBLE = auto()  # any other whole zip, which a program may reopen to add members
    UNVERIFIED = auto()  # another format, or an incomplete file


class Change(NamedTuple):
    """An unpublished state of a file, within its settle time."""

    signature: Signature
    since: float
    form: Completeness | None  # None if it was not read, or may have a writer
    is_marked: bool  # It needs no settle time anyway.
    preexisting: bool

    @property
    def is_whole(self) -> bool:
        return self.form in (Completeness.SEALED, Completeness.EXTENSIBLE)


@dataclass(slots=True)
class _Trial:
    change: Change
    has_failed: bool = False


def has_checkpoint_suffix(name: str) -> bool:
    """Return whether a file is named as weights or arrays usually are."""
    return _FINAL.fullmatch(basename(name)) is not None


def is_candidate(name: str) -> bool:
    """Return whether a file with this name can be finished early."""
    file = basename(name)
    if not has_checkpoint_suffix(file):
        return False  # This includes `best.pth.new`, logs and databases.
    return _TEMPORARY.search(name) is None and _SHARD.search(file) is None


def is_log(file: str) -> bool:
    """Return whether a file's name says that it is a log, a table or a database."""
    return _LOG.search(file) is not None


def _is_unrelated(name: str) -> bool:
    """Return whether no reader needs this file together with a model. A pointer should come later."""
    file = basename(name)
    return _FINAL.fullmatch(file) is None and (file.startswith("latest") or is_log(file))


def _folder_of(name: str) -> str:
    return dirname(name.removesuffix("/"))


class EarlyFinish:
    """Follows the whole files of one `share:` entry. `has_version` says whether a name was ever finished."""

    def __init__(self, settle_seconds: float, has_version: Callable[[str], bool]) -> None:
        self._settle_seconds = settle_seconds
        self._has_version = has_version
        self._trials: dict[str, _Trial] = {}
        self._distrusted: dict[str, None] = {}  # name patterns whose last trial failed, the oldest first

    def on_trial(self) -> list[str]:
        """Return the files whose trials are under way."""
        return list(self._trials)

    def process_scan(
        self, found: Mapping[str, Signature], changes: Mapping[str, Change], now: float
    ) -> set[str]:
        """Process one scan, and return the changed files that need not settle.

        `found` has at least the files that are `on_trial`, and those in the folder of each whole change.
        """
        if not self._trials and not any(change.is_whole for change in changes.values()):
            return set()
        changes = {name: change for name, change in changes.items() if not _is_unrelated(name)}
        self._judge_trials(found, changes, now)
        for name, change in changes.items():
            if change.is_whole:
                self._trials.setdefault(name, _Trial(change)).change = change
        ready = {name for name, change in changes.items() if self._is_ready(name, change, now)}
        if not ready:
            return set()
        folders: dict[str, dict[str, Signature]] = {}
        for name, signature in found.items():
            folders.setdefault(_folder_of(name), {})[name] = signature
        ready = {name for name in ready if self._stands_alone(name, folders[_folder_of(name)])}
        settling = {_folder_of(name) for name in changes if name not in ready and not changes[name].is_marked}
        return {name for name in ready if _folder_of(name) not in settling}

    def _is_ready(self, name: str, change: Change, now: float) -> bool:
        """Return whether a file is whole, new and briefly unchanged, and its pattern is not distrusted."""
        if not change.is_whole or change.preexisting:
            return False
        return now >= change.since + QUIET_SECONDS and pattern_of(name) not in self._distrusted

    def _stands_alone(self, name: str, folder: Mapping[str, Signature]) -> bool:
        """Return whether nothing in a file's folder suggests that more of its save is to come."""
        series = pattern_of(name)
        stem = f"{splitext(series)[0]}."
        if any(pattern_of(other).startswith(stem) for other in folder if other.endswith(_COMPANIONS)):
            return False  # A reader would find it beside the last checksum or description, or beside none.
        if "/" not in name:
            return True
        if not self._has_version(name):  # A run's folder has earlier steps, unlike a new checkpoint's.
            return any(self._has_version(other) and pattern_of(other) == series for other in folder)
        # Another large file beside it may be saved next.
        large = (other for other in folder if 2 * folder[other].size >= folder[name].size)
        return all(other == name or _is_unrelated(other) for other in large)

    def _judge_trials(
        self, found: Mapping[str, Signature], changes: Mapping[str, Change], now: float
    ) -> None:
        """Update the trials from a scan, and with them the patterns that must settle.

        A failed trial makes all names settle that differ from that file's only in numbers or ids. They are
        trusted again once one of them passes its trial.
        """
        followed_at: dict[str, float] = {}  # by folder: the last change of a file that has to settle
        for name, change in changes.items():
            if not change.is_marked and (change.form is Completeness.UNVERIFIED or not is_candidate(name)):
                folder = _folder_of(name)
                followed_at[folder] = max(change.since, followed_at.get(folder, change.since))
        for name, trial in list(self._trials.items()):
            if now >= trial.change.since + self._settle_seconds:
                del self._trials[name]
                if not trial.has_failed:
                    self._distrusted.pop(pattern_of(name), None)
            elif _was_premature(trial.change, found.get(name), followed_at.get(_folder_of(name))):
                trial.has_failed = True
                self._distrusted[pattern_of(name)] = None
        while len(self._distrusted) > _MAX_DISTRUSTED:
            del self._distrusted[next(iter(self._distrusted))]


def _was_premature(whole: Change, current: Signature | None, followed_at: float | None) -> bool:
    """Return whether a file that looked whole has failed its trial.

    `current` is its state now, or None if it is gone. `followed_at` is the last change of a file beside it
    that has to settle.
    """
    if current is None:
        return True  # The name was temporary, or rotation is so fast that deleted files would pile up.
    if whole.form is Completeness.EXTENSIBLE and current.has_grown_from(whole.signature):
        return True
    return followed_at is not None and followed_at > whole.since
