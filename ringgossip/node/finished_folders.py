"""Find the folders below a shared one that are whole, so that each can be published as one version.

Every folder whose path matches is looked at with all its files. It is finished when it was renamed
into place, when a mark of its framework says so, or after it lay still for the settle time. Marks are
`.metadata`, which torch.distributed.checkpoint writes last, and an index of Hugging Face whose shards
are all there. What a writer adds later is the next version.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from os import scandir
from pathlib import Path
from typing import Final

from ringgossip.config import ShareFolder
from ringgossip.content.folders import Listing
from ringgossip.content.names import check_artifact_name
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import KINDS
from ringgossip.storage.disk import Signature
from ringgossip.storage.folders import list_folder, scan, signature

Look = tuple[int, ...]
# A rename gives the folder and the one above their times one after the other, by a clock that ticks.
_ONE_INSTANT: Final = 10_000_000  # nanoseconds

_SHARD: Final = re.compile(r"(?P<before>.*)-[0-9]{5}-of-(?P<count>[0-9]{5})(?P<ending>\.[a-z]+)")


class FoundFolders:
    """The folders of one `share:`, as they looked last. One call at a time."""

    def __init__(self, share: ShareFolder) -> None:
        self.whole: dict[str, Look] = {}  # how those look that need not lie still
        self._share = share
        self._chunk_size = KINDS[share.kind].chunk_size
        self._known: dict[str, tuple[int, Look]] = {}  # what their files said, and the look made of it

    def look_through(self, skipped: dict[str, str]) -> dict[str, Look]:
        """Return name and look of every folder that matches; blocks. Raises `OSError` for the shared one.

        `skipped` is given name and reason of those that cannot be published.
        """
        found: dict[str, Look] = {}
        for name, top, changed in self._matching(skipped):
            with suppress(OSError):  # What is written or renamed just now is looked at again.
                try:
                    look = self._look(name, top, changed)
                except ArtifactRefused as problem:
                    skipped[name] = str(problem)
                else:
                    if look is not None:
                        found[name] = look
        for name in self._known.keys() - found.keys():
            del self._known[name]
            self.whole.pop(name, None)
        return found

    def _matching(self, skipped: dict[str, str]) -> Iterator[tuple[str, Path, int]]:
        """Yield name and path of every folder that matches, and when names beside it changed."""
        top = self._share.folder.resolve(strict=True)
        pending = [""]
        while pending:
            below = pending.pop()
            try:
                changed = (top / below).stat().st_mtime_ns
                with scandir(top / below) as entries:
                    folders = [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]
            except OSError:
                if not below:
                    raise
                continue  # It went.
            for folder in folders:
                name = f"{below}{folder}/"
                if not fnmatchcase(name[:-1], self._share.match):
                    pending.append(name)
                elif (why := check_artifact_name(name)) is not None:
                    skipped[name] = why
                else:
                    yield name, top / name, changed

    def _look(self, name: str, top: Path, changed: int) -> Look | None:
        """Return how a folder looks, None while there is no file in it."""
        found = dict(scan(top))
        if not any(entry.is_file for entry in found):
            return None
        state = top.stat()
        files = frozenset((entry, Signature.of(state)) for entry, state in found.items())
        said = hash((state.st_ino, files))
        before = self._known.get(name)
        if before is not None and before[0] == said:
            return before[1]  # as nearly always: its listing is not made again
        listing, looks = list_folder(top, self._chunk_size)
        look = tuple(signature(top, listing, looks))
        self._known[name] = said, look
        last_written = max(max(file.mtime, file.ctime) for file in looks)
        # A rename is the last thing that happened to it, and the folder above has the same time.
        renamed = state.st_ctime_ns > max(state.st_mtime_ns, last_written)
        if (renamed and abs(state.st_ctime_ns - changed) < _ONE_INSTANT) or _is_marked(listing):
            self.whole[name] = look
        return look


def _is_marked(listing: Listing) -> bool:
    """Tell whether the names of its files say that a framework has written all of them."""
    names = {entry.path for entry in listing.entries}
    if any(name.endswith(".distcp") for name in names):
        return ".metadata" in {name.rpartition("/")[2] for name in names}
    for name in names:
        shard = _SHARD.fullmatch(name)
        if shard is None or f"{shard['before']}{shard['ending']}.index.json" not in names:
            continue
        count = int(shard["count"])
        of_model = (
            f"{shard['before']}-{number:05}-of-{count:05}{shard['ending']}" for number in range(1, count + 1)
        )
        return count <= len(names) and all(one in names for one in of_model)
    return False
