"""In a mirror of models, publish the files that refer to others after those, and name what they refer to.

- A small file called `latest...` whose text names a checkpoint is a pointer (`content/pointers.py`).
- A shard index names the contents of its shards (`content/shards.py`).

Such a file is published again when what it refers to has changed. One that refers to nothing in the folder is
an ordinary file. The shards of a save that is under way or was interrupted wait for their index: a crash loop
would otherwise replace even the previous versions that holders keep. For the same reason, the files of a
subfolder that were saved before a stump wait for its next save, as do those in the folders of other ranks.
"""

import posixpath
from collections.abc import Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.content.checkpoints import folder_of_any_rank, is_log, names_a_rank
from ringgossip.content.joint_saves import optimizer_stem
from ringgossip.content.kinds.distcp import METADATA
from ringgossip.content.parts import BULK, is_note
from ringgossip.content.pointers import Target
from ringgossip.content.shards import INDEXES, Save, index_of, save_of, shard_count, shard_names
from ringgossip.protocol.sharing.records import ShareRecords
from ringgossip.protocol.sharing.settling import Settling

MAX_POINTER_BYTES: Final = 1024
_RANKS_APART_NS: Final = 30 * 10**9  # `status` advises touching a file only after this long.


class _Unknown(Enum):
    YET = auto()  # What the file refers to awaits its own publication.


class _Refusal(NamedTuple):
    reason: str


_Obstacle = _Unknown | _Refusal


def is_pointer_name(name: str) -> bool:
    """Return whether a file may be a pointer: DeepSpeed's `latest` or Detectron2's `last_checkpoint`."""
    file = name.rpartition("/")[2]
    return file.startswith("latest") or file == "last_checkpoint"


def _folder_of(name: str) -> str:
    return name.rpartition("/")[0]


def _may_be_a_part(name: str) -> bool:
    """At the top of a mirror, only the files of ranks and optimizers are known to belong to others."""
    return bool(_folder_of(name)) or optimizer_stem(name) is not None


def _may_belong_to(name: str, stump: str) -> bool:
    if _folder_of(name):
        return True
    return names_a_rank(name) if names_a_rank(stump) else name.startswith(optimizer_stem(stump) or "")


class References:
    """Finds what the pointers and shard indexes of one mirror refer to."""

    def __init__(self, *, settling: Settling, records: ShareRecords) -> None:
        self._settling = settling
        self._records = records
        self.found: dict[str, Target | Save] = {}  # by name, for its next or last publication

    def prepare(self, name: str, now: float) -> bool:
        """Update `found` for a finished file. Return False if its publication has to wait."""
        seen = self._settling.seen[name]
        self.found.pop(name, None)
        reference = self._save(name) if name.endswith(INDEXES) else self._target(name)
        if isinstance(reference, _Refusal):
            self._settling.refused[name] = reference.reason
            seen.done_at = now  # A drain does not wait for it.
        if isinstance(reference, _Refusal | _Unknown):
            seen.busy = False
            return False
        if reference is not None:
            self.found[name] = reference
        return True

    def is_new_save(self, name: str) -> bool:
        """Return whether this node has saved other shards. Their index may have the delivered bytes."""
        save = self.found.get(name)
        if not isinstance(save, Save):
            return False
        counting = self._records.counting(name)
        is_known = counting is not None and save_of(counting) == save
        return not is_known and any(map(self._records.is_counting, shard_names(name, save.shards)))

    def ends_rollback(self, name: str) -> bool:
        """Return whether an index was saved since its rollback. Its bytes are usually the same."""
        record = self._records.listed(name)
        if record is None or not self._records.is_rolled_back(name) or not self.is_new_save(name):
            return False
        return self._settling.modified(name) > record.life.published_at * 10**6

    def unfinished(self, found: Mapping[str, Signature]) -> dict[str, str]:
        """Return name -> reason for the changed files that are only one part of a save."""
        stumps = self._stumps_by_folder(found)
        by_age = sorted(stumps.values(), key=lambda stump: found[stump].mtime)
        of_any_rank = {folder_of_any_rank(_folder_of(stump)): stump for stump in by_age}
        reasons = {}
        for name, signature in found.items():
            seen = self._settling.seen.get(name)
            if seen is not None and seen.done == signature:
                continue
            index = index_of(name)
            folder = _folder_of(name)
            stump = stumps.get(folder) or of_any_rank.get(folder_of_any_rank(folder))
            if index is not None and self._is_partly_saved(name, index, found):
                reasons[name] = f"only some shards were saved again; if they belong together, touch {index}"
            elif metadata := self._awaited_metadata(name, found):
                reasons[name] = f"it was saved again without {metadata}; if the save is whole, touch that"
            elif stump is not None and self._waits_for(name, stump, found):
                reasons[name] = f"it was saved with {stump}, which is refused; to publish it, touch it"
        return reasons

    def _stumps_by_folder(self, found: Mapping[str, Signature]) -> dict[str, str]:
        """Return the latest refused file of each subfolder, of those that were whole in an earlier save."""
        refused = (name for name in self._settling.refused if name in found and _may_be_a_part(name))
        # A reference waits for other files, so those must not wait for it.
        plain = (
            name
            for name in refused
            if not (name.endswith(INDEXES) or name in self._settling.scanner.pointers)
        )
        stumps = sorted(filter(self._records.counting, plain), key=lambda name: found[name].mtime)
        return {_folder_of(name): name for name in stumps}

    def _waits_for(self, name: str, stump: str, found: Mapping[str, Signature]) -> bool:
        before = self._records.counting(name)
        whole = self._records.counting(stump)
        if before is None or whole is None or name in self._settling.refused:
            return False
        if not _may_belong_to(name, stump):
            return False
        is_beside = _folder_of(name) == _folder_of(stump)
        if is_beside and optimizer_stem(stump) == "" and self._settling.is_untried(stump, found[stump]):
            return False  # It is saved again, and `joining.py` publishes both or neither.
        if 2 * whole.size < before.size or self._settling.never_settles(stump):
            return False  # A marker or a log must not hold back the weights.
        are_ranks = not is_beside or all(names_a_rank(posixpath.basename(file)) for file in (name, stump))
        lag = _RANKS_APART_NS if are_ranks else 0  # The other ranks go on writing when one is killed.
        return found[name].mtime <= found[stump].mtime + lag

    def _is_partly_saved(self, shard: str, index: str, found: Mapping[str, Signature]) -> bool:
        record = self._records.counting(index)
        if index not in found or record is None:
            return False  # There is no earlier save to protect.
        shards = shard_names(index, shard_count(shard))
        if save_of(record) is None and not all(map(self._records.counting, shards)):
            return False  # Likewise. An index from 0.5.0 names no save, but its shards are all listed.
        later = [name for name in shards if name in found and found[name].mtime > found[index].mtime]
        return shard in later and later != shards

    def _awaited_metadata(self, name: str, found: Mapping[str, Signature]) -> str:
        """Return the file that has yet to complete the new save of a single `.distcp` shard, if any."""
        before = self._records.counting(name) if name.endswith(".distcp") else None
        if before is None or before.life.modified_ns == found[name].mtime:
            return ""  # It is new, or was delivered.
        metadata = posixpath.join(_folder_of(name), METADATA)
        if not self._records.is_counting(metadata):
            return ""  # Another machine writes it.
        return "" if metadata in found and found[metadata].mtime >= found[name].mtime else metadata

    def scanned(self) -> None:
        """Have the files published again whose reference is outdated."""
        for name, before in list(self.found.items()):
            seen = self._settling.seen.get(name)
            if seen is None:
                del self.found[name]
                continue
            # After another trainer has taken over, our old file must not displace its newer one.
            if seen.busy or seen.done != seen.signature or not self._records.is_counting(name):
                continue
            reference = self._save(name) if isinstance(before, Save) else self._target(name)
            if isinstance(reference, Target | Save) and reference != before:
                seen.done = None

    def _contents(self, names: list[str]) -> list[Target] | _Obstacle:
        """Return the published contents of these files."""
        contents = []
        for name in names:
            seen = self._settling.seen[name]
            if seen.done != seen.signature:
                return _Unknown.YET
            if seen.content is None:
                return _Refusal(f"it refers to {name}, which is not published")
            # Holders still have a leftover's content as their step back, and would deliver it if we named it.
            contents.append(self._records.instead_of_leftover(name) or seen.content)
        return contents

    # --- pointers ---------------------------------------------------------------------------------

    def _target(self, pointer: str) -> Target | _Obstacle | None:
        text = self._settling.scanner.pointers.get(pointer)
        if text is None:
            return None
        files = self._named_by(pointer, text)
        if not files:  # After a restart, the target of an unchanged pointer may have been deleted.
            return self._records.target_then(pointer, self._settling.modified(pointer))
        files = self._without_bystanders(files)
        # Of a folder whose files travel singly, the largest usually arrives last.
        files.sort(key=lambda name: (self._settling.seen[name].signature.size, name))
        contents = self._contents(files)
        return contents[-1] if isinstance(contents, list) else contents

    def _without_bystanders(self, files: list[str]) -> list[str]:
        """Leave out logs and markers. They may never be published, and readers would keep an old target."""
        settling = self._settling
        total = sum(settling.seen[name].signature.size for name in files)

        def is_bystander(name: str) -> bool:
            seen = settling.seen[name]
            file = posixpath.basename(name)
            if is_log(file) or is_note(file):
                return True
            if not seen.signature.size:
                return seen.done == seen.signature and not seen.is_stump
            return settling.never_settles(name) and seen.signature.size < (1 - BULK) * total

        return [name for name in files if not is_bystander(name)] or files

    def _named_by(self, pointer: str, text: str) -> list[str]:
        """Return the names of the checkpoint that a pointer's text means, by its path or its number."""
        seen = self._settling.seen
        folder = pointer[: pointer.rfind("/") + 1]
        path = text.strip().removeprefix("./").removesuffix("/")
        meanings = [path, path.rpartition("/")[2]]
        if path.isascii() and path.isdigit():
            meanings += [f"iter_{path:0>7}", f"global_step_{path}"]  # Megatron, verl
        for name in (folder + meaning for meaning in meanings if meaning and not is_pointer_name(meaning)):
            whole = [other for other in (name, f"{name}/") if other in seen]
            files = whole or [other for other in seen if other.startswith(f"{name}/")]
            if files:
                return files
        return []

    # --- shard indexes ----------------------------------------------------------------------------

    def _save(self, index: str) -> Save | _Obstacle | None:
        settling = self._settling
        written = settling.modified(index)
        record = self._records.counting(index)
        before = None if record is None else save_of(record)
        if record is not None and before is not None and record.life.modified_ns == written:
            shards = shard_names(index, before.shards)
            # A save writes the index last. A copying program may skip it, because it is the same.
            since = max(written, record.life.published_at * 10**6)
            if not all(name in settling.seen and settling.modified(name) > since for name in shards):
                return before
        else:
            shards = self._shards(index)
        if not shards:
            return None
        later = [name for name in shards if settling.modified(name) > written]
        if before is not None and 0 < len(later) < len(shards):
            return _Refusal("only some of its shards were saved again; if they belong together, touch it")
        contents = self._contents(shards)
        return Save.of(contents) if isinstance(contents, list) else contents

    def _shards(self, index: str) -> list[str]:
        """Return the shards of the latest save; none if the entry does not select all of them."""
        seen = self._settling.seen
        found = (name for name in seen if name != index and index_of(name) == index)
        newest = max(found, key=self._settling.modified, default="")
        shards = shard_names(index, shard_count(newest))
        return shards if all(name in seen for name in shards) else []
