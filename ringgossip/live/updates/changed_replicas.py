"""Keep a replica that a reader has written to, if its replacement lacks games that their author deleted.

Holders normally keep the earlier version for its deleted games, as a predecessor. A changed file is no longer
that signed version, and no other node would accept it. So it stays in damaged/ instead, and its name holds
all the state. New games come first, and such files must not pile up: see `judge`. No limit applies if the
replacement does not continue the file, as when it has fewer games or was recreated.

A changed database is also replaced by an older version if no node has its own any more
(`protocol/replicas/redundancy/lost_versions.py`). It is then the last copy of its newest games, and stays
without any limit.
"""

import contextlib
import re
from collections.abc import Collection
from enum import Enum, auto
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base import disks
from ringgossip._base.clock import monotonic
from ringgossip._base.paths import exists
from ringgossip.content.descent import deleted_between, deleted_share, descent, has_deleted_games_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.layout import Space

# Its beginning makes `gc` spare the file.
_NAME: Final = re.compile(r"(replicas-.+)@([0-9]+)\.([0-9]+)\.changed")
_PREDECESSOR: Final = re.compile(r"replicas-games-.+@[1-9][0-9.]*")  # as `Layout.set_aside` names it
_LAST_COPY: Final = re.compile(r"replicas-([0-9a-f]{16})@([0-9]+)-.+")  # `_file_id`, and the sequence
_WITH_ROOT: Final = re.compile(r"replicas-([0-9a-f]{16})-.+\.changed")  # see `_mark_as_predecessor`
_MAX_NAME_CHARS: Final = 40  # At 4 bytes each, the whole name still fits into 255 bytes.
_MAX_EXCESS: Final = 8  # copies beyond those that the deleted games would fill twice
_HEADROOM: Final = 0.1  # of the disk, below its limits
_WARNING_SECONDS: Final = 86400.0


class Kept(NamedTuple):
    """The version that a kept file was."""

    sequence: int
    deleted_games: int  # see `VersionAttributes.deleted_games`


class ReplicaFate(Enum):
    """What becomes of a changed replica that has deleted games."""

    COVERED = auto()  # A file that stays has them too.
    KEEP = auto()
    NO_ROOM = auto()
    TOO_MANY = auto()


def judge(changed: Record, successor: Record, kept: Collection[Kept], *, has_room: bool) -> ReplicaFate:
    """Decide about a changed replica, given the earlier states of its database that stay.

    A player keeps only its last 1,000 games, and has deleted 3,000 since the oldest of those states. Three
    whole files can hold these games. We allow twice as many, plus `_MAX_EXCESS`.
    """
    if any(has_deleted_games_of(file.sequence, changed, successor) for file in kept):
        return ReplicaFate.COVERED
    if not has_room:
        return ReplicaFate.NO_ROOM
    deleted = max((successor.attrs.deleted_games - file.deleted_games for file in kept), default=0)
    needed_files = deleted * deleted_share(changed, successor) / deleted_between(changed, successor)
    return ReplicaFate.KEEP if len(kept) < _MAX_EXCESS + 2 * needed_files else ReplicaFate.TOO_MANY


def _kept_name(stem: str, changed: Record) -> str:
    """Return a file name that `_NAME` matches."""
    return f"{stem}@{changed.sequence}.{changed.attrs.deleted_games}.changed"


def _file_id(record: Record) -> str:
    """Return what the versions of one artifact from one data folder have in common."""
    return record.key.hash.hex()[:8] + record.store.hex()[:8]


class ChangedReplicas:
    """The kept files of one store. Thread-safe, but the calls for one artifact must be sequential."""

    def __init__(self, holdings: Holdings, space: Space) -> None:
        self._holdings = holdings
        self._layout = holdings.layout
        self._space = space
        self._last_loss: tuple[ArtifactKey, ReplicaFate, float] | None = None

    def paths(self) -> list[Path]:
        """Return the kept files, and the predecessors that a reader changed just after their replacement."""
        with contextlib.suppress(OSError):
            found = sorted(path for path in self._layout.damaged.iterdir() if not self._is_held_intact(path))
            return [path for path in found if _NAME.fullmatch(path.name) or _PREDECESSOR.fullmatch(path.name)]
        return []

    def _is_held_intact(self, path: Path) -> bool:
        """Return whether the version that this file was has arrived again, as a predecessor."""
        name = _WITH_ROOT.fullmatch(path.name)
        return name is not None and any(
            held.root.hex().startswith(name[1])
            for stored in self._holdings.table.all_files()
            for held in list(stored.records)
        )

    def last_copies(self) -> list[Path]:
        """Return the files that an older version replaced, unless theirs or a later one has arrived since."""
        with contextlib.suppress(OSError):
            return list(filter(self._is_last_copy, sorted(self._layout.damaged.iterdir())))
        return []

    def _is_last_copy(self, path: Path) -> bool:
        name = _LAST_COPY.fullmatch(path.name)
        return name is not None and not any(
            held.sequence >= int(name[2]) and _file_id(held) == name[1]
            for stored in self._holdings.table.all_files()
            for held in list(stored.records)
        )

    def mark_for_reporting(self, moved: Path, changed: Record, replacement: Record) -> None:
        """Rename a file that stays in damaged/, if its replacement may lack its games. Raises `OSError`."""
        if replacement.sequence < changed.sequence:
            self._mark_as_last_copy(moved, changed)
        elif descent(changed, replacement).may_lack_data:
            self._mark_as_predecessor(moved, changed)

    def _mark_as_predecessor(self, moved: Path, changed: Record) -> None:
        """Rename a file so that `paths` finds it, but not `_kept`: it is no reason to give up another."""
        stem = f"replicas-{changed.root.hex()[:16]}-{moved.name.removeprefix('replicas-')[-_MAX_NAME_CHARS:]}"
        paths = (moved.with_name(_kept_name(f"{stem}-{number}", changed)) for number in count())
        moved.rename(next(path for path in paths if not exists(path)))

    def _mark_as_last_copy(self, moved: Path, changed: Record) -> None:
        """Rename a file in damaged/ so that `last_copies` finds it. Raises `OSError`."""
        rest = moved.name.removeprefix("replicas-")
        marked = moved.with_name(f"replicas-{_file_id(changed)}@{changed.sequence}-{rest}")
        if not exists(marked):
            moved.rename(marked)

    def recent_loss(self) -> tuple[ArtifactKey, ReplicaFate] | None:
        """Return the last database whose deleted games were not kept, and why."""
        loss = self._last_loss
        return loss[:2] if loss is not None and monotonic() < loss[2] + _WARNING_SECONDS else None

    def keep_if_needed(self, slot: Path, changed: Record, successor: Record) -> None:
        """Move a replaced file out of its slot, where the next would overwrite it. Raises `OSError`."""
        if not deleted_between(changed, successor):
            return
        stem = f"replicas-{slot.name.removesuffix('@0')}-{changed.store.hex()[:8]}"
        headroom = int(_HEADROOM * disks.usage(self._layout.data).total)
        has_room = self._space.allows_reserve(successor.size + headroom)
        verdict = judge(changed, successor, self._kept(stem, changed), has_room=has_room)
        if verdict is ReplicaFate.KEEP:
            slot.rename(slot.with_name(_kept_name(stem, changed)))
        elif verdict is not ReplicaFate.COVERED:
            self._last_loss = changed.key, verdict, monotonic()

    def _kept(self, stem: str, changed: Record) -> list[Kept]:
        names = (_NAME.fullmatch(path.name) for path in self.paths())
        files = [Kept(int(name[2]), int(name[3])) for name in names if name and name[1] == stem]
        return files + [
            Kept(held.sequence, held.attrs.deleted_games)
            for stored in self._holdings.table.versions(changed.key)
            for held in list(stored.predecessors)
            if held.key == changed.key and descent(held, changed).is_same_file
        ]
