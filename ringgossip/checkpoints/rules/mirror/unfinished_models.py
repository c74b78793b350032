"""Find the models whose file names show that their save is not over, so that a mirror does not send them.

Quiet does not show that a save has ended: its program may be killed, or wait for a slow rank. These do not
load, however long they stay unchanged:

- `model-00001-of-00003.safetensors` without the other two shards, or without an index;
- `tmp-rank0.safetensors`, which gets its final name once all ranks have written theirs.

A rank's working name need not say `tmp`. So a file also waits, for at most a minute, if the last one like it
was renamed within its step. `holds.py` keeps the rest of such a save back.

The machines of a job may each write some of the shards to their own disks. If all waited for the full set,
none would send. So the machine with shard 1 waits for the others, which send their shards at once.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache
from posixpath import basename, dirname
from typing import Final, Protocol

from ringgossip._base.bounded import put_newest
from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.mirror.expected_files import MAX_PATTERNS
from ringgossip.checkpoints.rules.mirror.save import LONGEST_WAIT
from ringgossip.content.checkpoints import last_file
from ringgossip.content.counted import checkpoint_folder
from ringgossip.content.order import pattern_of
from ringgossip.content.shards import ShardSet, shard_set
from ringgossip.folders.rules.sharing.settling import Settling

_TEMPORARY: Final = re.compile(r"(?<![a-z])tmp(?![a-z])", re.IGNORECASE)
_RANK: Final = re.compile(r"(?<![a-z])(rank|shard)[-_=]?\d", re.IGNORECASE)

_TO_BE_RENAMED: Final = "it has a temporary name, so its save has not ended"


def is_sibling(path: str, other: str) -> bool:
    """Return whether two files are shards of one set, or differ only in their rank."""
    is_alike = dirname(path) == dirname(other) and pattern_of(path) == pattern_of(other)
    return is_alike and shard_set(path) == shard_set(other)


def _is_temporary(path: str) -> bool:
    file = basename(path)
    return bool(_TEMPORARY.search(file) and _RANK.search(file))


class Cluster(Protocol):
    """What `UnfinishedModels` needs to know of the other machines. `ShareRecords` implements it."""

    def has_other_author(self, name: str) -> bool: ...

    def may_be_our_part(self, name: str, first_shard: str) -> bool: ...


class UnfinishedModels:
    """Judges the unpublished files of one mirror. `selects` returns whether its entry would send a path."""

    def __init__(self, settling: Settling, cluster: Cluster, selects: Callable[[str], bool]) -> None:
        self._settling = settling
        self._cluster = cluster
        self._selects = selects
        self._renamed_patterns: dict[str, None] = {}

    def scanned(
        self, examined: Mapping[str, Signature], gone: Collection[str] | None, now: float
    ) -> dict[str, str]:
        """Return name -> reason for the files and whole folders that must not be sent as they are.

        `gone` is set if the scan was partial. Call this before `Settling` processes the scan.
        """
        seen, scanner = self._settling.seen, self._settling.scanner
        vanished = seen.keys() - examined.keys() if gone is None else seen.keys() & gone
        changed = [
            name
            for name, signature in examined.items()
            if (name not in seen or seen[name].done != signature) and name not in scanner.deliveries
        ]
        self._learn_renames(vanished, {examined[name].identity(): name for name in changed}, now)
        reasons = dict.fromkeys(self._to_be_renamed(changed, now), _TO_BE_RENAMED)

        present = cache(lambda: (seen.keys() | examined.keys()) - vanished)
        sets: dict[ShardSet, list[str]] = {}
        for name in changed:
            if name.endswith("/"):
                reasons[name] = "" if name in self._settling.partly_deleted else self._why_folder(name)
            elif _is_temporary(name):
                reasons[name] = _TO_BE_RENAMED
            elif (shards := shard_set(name)) is not None:
                sets.setdefault(shards, []).append(name)
        for shards, names in sets.items():
            reasons |= dict.fromkeys(names, self._why_incomplete(shards, present(), names))
        return {name: why for name, why in reasons.items() if why}

    def _why_folder(self, folder: str) -> str:
        """Return why a folder that is one artifact is unfinished; "" if its file names do not show that."""
        paths = set(self._settling.scanner.paths_of(folder))
        if (last := self._settling.share.complete or last_file(folder)) and folder + last in paths:
            return ""  # Its writer has declared it complete.
        if temporary := min(filter(_is_temporary, paths), default=""):
            return f"{temporary} has a temporary name, so its save has not ended"
        sets = sorted(set(filter(None, map(shard_set, paths))))
        return next(filter(None, (self._why_incomplete(shards, paths, [folder]) for shards in sets)), "")

    def _why_incomplete(self, shards: ShardSet, present: Collection[str], names: list[str]) -> str:
        """Return what a set of shards lacks; "" if nothing. `names` are its unpublished artifacts."""
        cluster = self._cluster
        if names[0].endswith("/") and cluster.has_other_author(names[0]):
            return ""  # That machine may have the rest: see `joint_steps.must_merge`.
        # A trainer that takes over must not complete its save with the shards of the one before.
        is_takeover = any(map(cluster.has_other_author, names))
        first = shards.shard(1)
        if first not in present and not is_takeover and cluster.may_be_our_part(names[0], first):
            return ""

        def is_missing(path: str) -> bool:
            is_elsewhere = not is_takeover and cluster.has_other_author(path)
            return path not in present and not is_elsewhere and self._selects(path)

        total = int(shards.total)
        start = 0 if shards.shard(0) in present else 1
        paths = list(map(shards.shard, range(start, start + total)))
        if missing := next(filter(is_missing, paths), ""):
            return f"its save lacks {missing}"
        index = shards.index_path
        if (
            not index
            or index in present
            or not self._selects(index)
            or any(map(shards.may_be_index, present))
        ):
            return ""
        if not is_missing(index) and not all(path in present for path in paths):
            return ""  # Another machine of the job has written it.
        return f"its save lacks {index}; if your program writes no index, exclude that name"

    def _learn_renames(
        self, vanished: Iterable[str], changed: Mapping[tuple[int, int, int], str], now: float
    ) -> None:
        """Note the patterns of the new files that were renamed within their step, or became shards."""
        for old in vanished:
            seen = self._settling.seen[old]
            new = changed.get(seen.signature.identity())
            if new is None or seen.preexisting or now > seen.since + LONGEST_WAIT:
                continue
            is_in_step = bool(checkpoint_folder(old)) and checkpoint_folder(old) == checkpoint_folder(new)
            if (is_in_step or shard_set(new)) and pattern_of(old) != pattern_of(new):
                put_newest(self._renamed_patterns, pattern_of(old), None, MAX_PATTERNS)

    def _to_be_renamed(self, changed: list[str], now: float) -> list[str]:
        """Return the new files that are likely to be renamed, unless a minute or a drain has passed."""
        seen = self._settling.seen
        found_at: dict[str, dict[str, float]] = {}  # by pattern and name
        for name in changed if self._renamed_patterns else ():
            if pattern_of(name) in self._renamed_patterns and (name not in seen or seen[name].done is None):
                found_at.setdefault(pattern_of(name), {})[name] = (
                    seen[name].first_found if name in seen else now
                )
        waiting: list[str] = []
        for pattern, times in found_at.items():
            last = max(times.values())
            if now >= last + LONGEST_WAIT or self._settling.flushed_at >= last:
                del self._renamed_patterns[pattern]
            else:
                waiting += times
        return waiting
