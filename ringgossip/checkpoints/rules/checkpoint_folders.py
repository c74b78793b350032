"""Decide which of the subfolders that are published as a whole are unfinished.

A trainer saves several files into `checkpoint-100/`. Readers need all of them, so the folder is published as
one version. But a folder that has stopped changing need not be whole: the trainer may have died while it
saved, overwrote or deleted the folder.

The best evidence is the *last file*, which a framework writes to complete a checkpoint. For the Hugging Face
Trainer, `last_file("checkpoint-100/")` is `trainer_state.json`. It is "" for a known layout without such a
file, and None for a folder that is not named like a checkpoint. Some rules apply only to a mirror.
"""

from collections.abc import Callable, Iterable, Mapping
from posixpath import dirname, join
from typing import Final

from ringgossip.config import ShareFolder
from ringgossip.content.checkpoints import last_file
from ringgossip.content.kinds.distcp import FIRST_SHARD, METADATA
from ringgossip.content.order import numbers
from ringgossip.content.parts import lacks_parts, parts_of
from ringgossip.content.record import Record
from ringgossip.folders.rules.sharing.settling import ScannedFolder, Seen, Settling

PARTLY_DELETED: Final = (
    "it is partly deleted, and other nodes keep all of it until a later checkpoint is safe"
)
_PARTLY_DELETED_IN_SHARE: Final = "it is partly deleted; to publish the rest, touch one of its files"
NOT_ONE_CHECKPOINT: Final = "it is not one whole checkpoint"  # Its files travel singly from the next scan on.


def is_misjudged(name: str, folder: ScannedFolder, settling: Settling) -> bool:
    """Return whether a folder that a mirror took for a checkpoint can only be published file by file."""
    if folder.spans_machines:
        return True
    seen = settling.seen.get(name)
    has_settled = seen is not None and seen.last_found >= seen.since + settling.share.settle_seconds
    if folder.may_lack_shards and has_settled and name in settling.refused:
        # Its format check has failed. No copy is in progress, so the missing shards will not arrive.
        return True
    if FIRST_SHARD in folder.files and seen is not None and seen.had_name_conflict:
        # Some of its files were published singly, before the first shard showed that it is a checkpoint.
        return True
    # A folder that keeps changing because a log grows in it holds a whole training run.
    return settling.never_settles(name) and not folder.newest_has_checkpoint_format


class Completion:
    """Finds the unfinished folders of one `share:` entry.

    `listed` returns this node's published version of a name, if any. `has_ended` returns whether a name was
    published, and has since expired or been withdrawn.
    """

    def __init__(
        self,
        share: ShareFolder,
        listed: Callable[[str], Record | None] = lambda _: None,
        has_ended: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._share = share
        self._listed = listed
        self._has_ended = has_ended
        # By series (`checkpoint-`), the numbers (100,) of the lowest step that had its last file:
        self._first: dict[str, tuple[int, ...]] = {}  # in any scan since startup
        self._first_before_start: dict[str, tuple[int, ...]] = {}  # in the versions published before startup
        self._previous: dict[str, ScannedFolder] = {}  # each folder as it was last scanned or queued
        self._published: dict[str, ScannedFolder] = {}  # as it was last published, refused or delivered

    def restore(self, published: Iterable[str]) -> None:
        """At startup, learn from our `published` folders which series have a last file.

        A trainer may have deleted `checkpoint-100/`, and been killed while it saved `checkpoint-200/`. Then
        no folder on disk shows that a last file is to be expected.
        """
        for record in filter(None, map(self._listed, sorted(published, key=numbers))):
            last = last_file(record.name)
            parts = record.attrs.parts
            # `parts` has hashes that show which files the folder had: here, whether it had its last file.
            if last and parts and not lacks_parts(parts, of=parts_of({last: True})):
                self._first_before_start.setdefault(_series(record.name), numbers(record.name))

    def scanned(self, found: Mapping[str, ScannedFolder], seen: Mapping[str, Seen]) -> dict[str, str]:
        """Process one scan; return name -> reason for the folders that must not be published as they are."""
        for name in self._previous.keys() - found.keys():
            del self._previous[name]
            self._published.pop(name, None)
        for name, folder in found.items():
            previous = self._previous.setdefault(name, folder)
            progress = seen.get(name)
            # Scan 1 finds the folder, and queues it. It is `busy` during scan 2, so `_previous` keeps what
            # scan 1 found. By scan 3, `done` is the signature of that: it is what was published. Later scans
            # are compared with it, to find deleted or overwritten files.
            if progress is not None and not progress.busy:
                self._previous[name] = folder
                if progress.done == previous.signature:
                    self._published[name] = previous
            if last_file(name) in folder.files:
                series = _series(name)
                step = numbers(name)
                self._first[series] = min(step, self._first.get(series, step))
        changed = (name for name in found if name not in seen or seen[name].done != found[name].signature)
        return {name: why for name in changed if (why := self._why_unfinished(found[name], seen.get(name)))}

    def _why_unfinished(self, folder: ScannedFolder, seen: Seen | None) -> str:
        """Return why a folder is unfinished; "" if nothing shows that."""
        share = self._share
        last = last_file(folder.name)
        is_checkpoint = share.kind == "models" and (last is not None or share.mirror)
        if is_checkpoint and share.mirror and self._is_remnant(folder, last):
            return f"it has expired, and what is left of it has no {last}"
        if is_checkpoint and self._has_only_lost_files(folder):
            return PARTLY_DELETED if share.mirror else _PARTLY_DELETED_IN_SHARE
        # `complete:` is the user's setting for the file that finishes a folder.
        if share.complete and share.complete not in folder.files:
            return f"it has no {share.complete}"
        if not is_checkpoint:
            return ""
        if metadata := self._outdated_metadata(folder):
            return f"it is partly saved again; if it is whole, touch its {metadata}"
        return self._why_by_last_file(folder, last, seen) if last else ""

    def _outdated_metadata(self, folder: ScannedFolder) -> str:
        """Return the path of a `.metadata` whose shards were rewritten since publication; "" if none.

        A save of a PyTorch distributed checkpoint that is killed while it overwrites a folder leaves new
        shards with the old `.metadata`. Their sizes may still match it, so only the mtimes show the mix.
        """
        ours = self._listed(folder.name)
        # We have no version of a folder that was delivered from another node. Use its earlier scan then.
        before = self._published.get(folder.name, folder)
        saved_at = before.modified if ours is None else ours.attrs.modified_ns
        for path, shard in folder.files.items():
            if path.endswith(".distcp") and shard.mtime > saved_at:
                metadata = join(dirname(path), METADATA)
                if metadata in folder.files and folder.files[metadata].mtime <= saved_at:
                    return metadata
        return ""

    def _why_by_last_file(self, folder: ScannedFolder, last: str, seen: Seen | None) -> str:
        """Return why a folder is unfinished, judging by its last file; "" if that shows nothing.

        Another program may use the same folder names without ever writing that file. So `checkpoint-200/`
        needs a non-empty last file only if it, or an earlier step such as `checkpoint-100/`, has had one.
        """
        share = self._share
        if share.complete not in ("", last) or (share.folders is True and not share.mirror):
            # The user has said what a whole folder is: one with another last file (`complete:`), or any
            # matching folder (`folders: true` outside a mirror, as opposed to a list of globs).
            return ""
        if last not in folder.files or not folder.files[last].size:
            first = self._first.get(_series(folder.name))
            # Versions from before startup apply only to a folder that was there at startup (`preexisting`).
            # A later folder may be from a new training run, which saves other files.
            if first is None and seen is not None and seen.preexisting:
                first = self._first_before_start.get(_series(folder.name))
            is_expected = first is not None and first <= numbers(folder.name)
            return f"it has no {last}, unlike earlier checkpoints" if is_expected else ""
        if share.mirror and self._is_partly_saved_again(folder, last):
            return f"it is partly saved again; if it is whole, touch its {last}"
        return ""

    def _is_remnant(self, folder: ScannedFolder, last: str | None) -> bool:
        """Return whether a folder's checkpoint has expired or was withdrawn, and only other files remain.

        For example, the trainer has deleted its files in `checkpoint-100/`, but an evaluator's results stay.
        """
        return (
            last not in folder.files and _series(folder.name) in self._first and self._has_ended(folder.name)
        )

    def _is_partly_saved_again(self, folder: ScannedFolder, last: str) -> bool:
        """Return whether files of a published folder were overwritten, but its last file was not.

        A run that resumes from an earlier step saves over a folder in which the old last file still exists.
        """
        files = folder.files
        before = self._published.get(folder.name, folder).files
        completed_at = files[last].mtime
        if last not in before or before[last].mtime != completed_at:
            return False
        saved = (path for path in files if path in before and before[path].mtime <= completed_at)
        # A file that has grown is no evidence: a slower rank may still have been writing the same save.
        return any(
            files[path].mtime > completed_at and files[path].size <= before[path].size for path in saved
        )

    def _has_only_lost_files(self, folder: ScannedFolder) -> bool:
        """Return whether a published folder has lost files and has no newer one, as during `rm -r`."""
        if before := self._published.get(folder.name):
            return set(folder.files) < set(before.files) and folder.modified <= before.modified
        ours = self._listed(folder.name)  # After a restart, only the record knows the earlier state.
        return bool(ours and folder.signature.size < ours.size and folder.modified <= ours.attrs.modified_ns)


def _series(checkpoint: str) -> str:
    """Return a folder's name without its final number: `checkpoint-` for `checkpoint-100/`."""
    return checkpoint.rstrip("0123456789/")
