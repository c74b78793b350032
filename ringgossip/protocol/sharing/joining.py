"""Decide which finished files of a mirror are one joint save (`content/joint_saves.py`), and when it is over.

The *members* are the files beside an optimizer's that replace a version: a new name has no older save to be
mixed with. Logs, pointers, checksums and shards have rules of their own. A finished member waits

- while another one is being written;
- for the settle time, unless most of the members' bytes have changed: the next file may not have begun.

Both waits are limited, so a wrong guess only delays a file.
"""

from collections.abc import Callable
from posixpath import basename, dirname
from typing import Final

from ringgossip.content.checkpoints import is_log
from ringgossip.content.joint_saves import optimizer_stem
from ringgossip.content.parts import BULK
from ringgossip.content.shards import index_of
from ringgossip.content.sidecars import CHECKSUMS
from ringgossip.protocol.sharing.settling import Settling

_MAX_WAIT: Final = 30.0  # A small file that changes for longer is a progress report.
_MAX_WAIT_FOR_LARGE: Final = 600.0
_MAX_FILES: Final = 64  # A reader changes no more in one batch.


class Joining:
    """Groups the files of one mirror. `is_listed` says whether any node has published a name."""

    def __init__(self, settling: Settling, is_listed: Callable[[str], object]) -> None:
        self._settling = settling
        self._is_listed = is_listed

    def saves(self, ready: list[str], now: float) -> list[list[str]]:
        """Return the finished files in their order, grouped by save, and without those that wait."""
        saves = {name: [name] for name in ready}
        for members in self._groups({dirname(name) for name in ready if self._is_member(name)}):
            finished = [name for name in ready if name in members]
            if not finished or len(finished) > _MAX_FILES:
                continue
            is_over = self._is_over(members, finished, now)
            if is_over and all(optimizer_stem(name) is None for name in finished):
                continue  # They have changed without the optimizer.
            saves |= {name: [] for name in finished}
            if is_over:
                saves[finished[0]] = finished
        return list(filter(None, saves.values()))

    def _is_member(self, name: str) -> bool:
        if name.endswith(("/", *CHECKSUMS)) or is_log(basename(name)) or index_of(name) is not None:
            return False
        seen = self._settling.seen[name]
        if seen.preexisting and seen.done is None:
            return False  # It may be a leftover.
        return name not in self._settling.scanner.pointers and bool(self._is_listed(name))

    def _groups(self, folders: set[str]) -> list[set[str]]:
        """Return the members of each optimizer's save in these folders."""
        names = [name for name in self._settling.seen if dirname(name) in folders] if folders else []
        stems: dict[str, set[str]] = {}
        for name in names:
            stem = optimizer_stem(name)
            if stem is not None and self._is_member(name):
                stems.setdefault(dirname(name), set()).add(stem)
        groups: dict[tuple[str, str], set[str]] = {}
        for name in names:
            fitting = [stem for stem in stems.get(dirname(name), ()) if basename(name).startswith(stem)]
            if fitting and self._is_member(name):
                groups.setdefault((dirname(name), max(fitting, key=len)), set()).add(name)
        return list(groups.values())

    def _is_over(self, members: set[str], finished: list[str], now: float) -> bool:
        settling = self._settling
        sizes = {name: settling.seen[name].signature.size for name in members}
        saved_bytes = sum(sizes[name] for name in finished)
        began_at = min(settling.seen[name].changed_at for name in finished)
        others = members.difference(finished)
        coming = [name for name in others if settling.is_untried(name, settling.seen[name].signature)]
        if any(optimizer_stem(name) is not None or sizes[name] > (1 - BULK) * saved_bytes for name in coming):
            return now >= began_at + _MAX_WAIT_FOR_LARGE
        if now >= began_at + _MAX_WAIT or settling.flushed_at >= began_at:
            return True  # A drain has only seconds.
        if not all(map(settling.never_settles, coming)):
            return False
        if saved_bytes >= BULK * sum(sizes.values()):
            return True
        return now >= max(settling.seen[name].since for name in finished) + settling.share.settle_seconds
