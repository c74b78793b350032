"""Find the finished subfolders of a shared folder, so that each can be published as one version.

Every matching folder is scanned with all its files. It is finished when it was renamed into place, when its
newest file is the top-level `.metadata` of torch.distributed.checkpoint, or after the settle time. A
complete Hugging Face index or a `.metadata` in a subfolder is not enough: the Trainer writes the optimizer
state after them. Files that a writer adds later become the next version.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from os import scandir
from pathlib import Path

from ringgossip.config import ShareFolder
from ringgossip.content.folders import Entry
from ringgossip.content.kinds.distcp import METADATA
from ringgossip.content.metadata import check_artifact_name
from ringgossip.errors import (
    ArtifactRefused,
)
from ringgossip.kinds import KINDS
from ringgossip.node.sharing.scanning import CLOCK_TICK_NS, selection_of
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.files.folders import combine_signatures, list_folder, scan


class FoundFolders:
    """The matching subfolders of one `share:`, as of the last scan. Not thread-safe."""

    def __init__(self, share: ShareFolder) -> None:
        self.whole: dict[str, Signature] = {}  # signatures of folders that need not wait for the settle time
        self.modified: dict[str, int] = {}  # the mtime of each folder's newest file
        self._share = share
        self._selection = selection_of(share)
        self._chunk_size = KINDS[share.kind].chunk_size
        self._known: dict[str, tuple[int, Signature]] = {}  # name -> (hash of its files' stats, signature)

    def scan_folder(self, skipped: dict[str, str]) -> dict[str, Signature]:
        """Return name -> stat signature for every matching folder. Blocks.

        Adds name -> reason to `skipped` for folders that cannot be published. Raises `OSError` if the shared
        folder itself is unreadable.
        """
        found: dict[str, Signature] = {}
        for name, top, changed in self._matching(skipped):
            with suppress(OSError):  # It is being written or renamed; the next scan retries.
                try:
                    combined = self._signature_of(name, top, changed)
                except ArtifactRefused as problem:
                    skipped[name] = str(problem)
                else:
                    if combined is not None:
                        found[name] = combined
        for name in self._known.keys() - found.keys():
            del self._known[name]
            del self.modified[name]
            self.whole.pop(name, None)
        return found

    def _matching(self, skipped: dict[str, str]) -> Iterator[tuple[str, Path, int]]:
        """Yield (name, path, mtime of its parent) for every matching folder."""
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
                continue  # It was removed meanwhile.
            for folder in folders:
                name = f"{below}{folder}/"
                if self._selection.ignores(name[:-1]):
                    continue
                if not self._selection.matches(name[:-1]):
                    pending.append(name)
                elif (why := check_artifact_name(name)) is not None:
                    skipped[name] = why
                else:
                    yield name, top / name, changed

    def _signature_of(self, name: str, top: Path, changed: int) -> Signature | None:
        """Return a folder's stat signature, or None if it contains no file yet."""
        found = dict(scan(top))
        if not any(entry.is_file for entry in found):
            return None
        state = top.stat()
        files = frozenset((entry, Signature.of(state)) for entry, state in found.items())
        digest = hash((state.st_ino, files))
        before = self._known.get(name)
        if before is not None and before[0] == digest:
            return before[1]  # unchanged, the common case: skip rebuilding the listing
        listing, signatures = list_folder(top, self._chunk_size)
        combined = combine_signatures(top, listing, signatures)
        self._known[name] = digest, combined
        self.modified[name] = max((file.mtime for file in signatures), default=0)
        last_written = max(max(file.mtime, file.ctime) for file in signatures)
        # It was renamed into place if its ctime follows all writes and matches its parent's mtime.
        renamed = state.st_ctime_ns > max(state.st_mtime_ns, last_written)
        if (renamed and abs(state.st_ctime_ns - changed) < CLOCK_TICK_NS) or _is_marked(found):
            self.whole[name] = combined
        return combined


def _is_marked(files: Mapping[Entry, os.stat_result]) -> bool:
    """Return whether this is a torch.distributed.checkpoint folder whose `.metadata` was written last."""
    times = {entry.path: state.st_mtime_ns for entry, state in files.items() if entry.is_file}
    return times.get(METADATA) == max(times.values()) and any(name.endswith(".distcp") for name in times)
