"""Work out what the records of one save state about each other, so that readers get its files together.

A trainer saves `model.pt` and `optimizer.pt` together, but each gets a record of its own. A reader must not
get the new model beside the old optimizer state. So each record names its partners, and the reader waits for
those (`content/saves.py`).

The index of a sharded model, such as `model.safetensors.index.json`, usually has the same bytes in every
save. So its record also gets a label that identifies the contents of its shards (`content/shards.py`).
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import filterfalse

from ringgossip.content.pointers import KEPT_VERSIONS, MAX_POINTER_BYTES, Target
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import SavedFile, Statement, pack_save
from ringgossip.content.shards import INDEXES, Save, index_of, save_of, shard_count, shard_names
from ringgossip.protocol.catalog.drafts import takes_name_back
from ringgossip.protocol.catalog.rollback import was_rolled_back
from ringgossip.protocol.peer import PeerCore


class SaveStatements:
    """Makes the statements for files that this node is about to publish together."""

    def __init__(self, core: PeerCore, kind: str) -> None:
        self._core = core
        self._kind = kind

    def _own(self, name: str) -> Record | None:
        """Return this node's latest record of a name; None if it has none, or a withdrawn or expired one."""
        record = self._core.query.record(ArtifactKey(self._kind, self._core.name, name))
        return None if record is None or self._core.query.unlisted(record) else record

    def of(
        self,
        files: list[SavedFile],
        earlier: Iterable[str],
        may_be_older: Collection[str],
        overwritten: Collection[str],
    ) -> dict[str, Statement]:
        """Return name -> statement for files that a scan of their folder has grouped into one save.

        `earlier` names the files of that save that were sent before. `may_be_older` names those for which the
        method of that name is true. The cluster may prefer the version that it has, so they are not treated
        as changed, and no reader waits for them. `overwritten` names those with `Draft.is_overwritten`.
        """
        saved = [file for file in files if file.name not in may_be_older]
        changed = [file for file in saved if self._gets_a_version(file, file.name in overwritten)]
        return self._of(files, changed, earlier)

    def of_commit(self, files: list[SavedFile], earlier: Iterable[str]) -> dict[str, Statement]:
        """Like `of`, for a save that its program has declared with `commit`.

        All of its files get a new version, even an unchanged `config.json`. Readers may have such a file
        already, so it is treated like the `earlier` ones.
        """
        same = {file.name: None for file in files if (own := self._own(file.name)) and own.root == file.root}
        return self._of(files, [file for file in files if file.name not in same], [*same, *earlier])

    def _of(
        self, files: list[SavedFile], changed: list[SavedFile], earlier: Iterable[str]
    ) -> dict[str, Statement]:
        """Return name -> statement for `files`, of which the `changed` ones have new content.

        The partners of a changed file are other changed files, and those that were sent `earlier`.
        """
        sent = [SavedFile.of(record) for record in filter(None, map(self._own, earlier))]
        contents = {file.name: file for file in files}
        labels = {name: self._label(name, contents) for name in contents if name.endswith(INDEXES)}
        relabelled = [name for name, label in labels.items() if self._is_new_label(name, label, changed)]
        # An index whose bytes are unchanged is not in `changed`, but its new label makes it a partner.
        also_saved = list(dict.fromkeys([*sent, *(contents[name] for name in relabelled)]))
        unchanged = list(filterfalse(set(changed).__contains__, also_saved))
        # A record has room for about a dozen partners. `pack_save` chooses them so that a reader reaches all
        # files of the save by following the partners of partners.
        partners = pack_save(changed, unchanged)
        has_new_name = any(self._own(file.name) is None for file in changed)
        statements = {}
        for name, _, size in files:
            # A save adds `step-200.pt` and overwrites `latest`. A slow reader that has only `step-100.pt`
            # needs the previous `latest`. So nodes keep more versions of any small file that is overwritten
            # in a save with a new name.
            may_name_checkpoint = has_new_name and size <= MAX_POINTER_BYTES and self._own(name) is not None
            label = labels.get(name)
            statements[name] = Statement(
                partners=partners.get(name, b""),
                versions=KEPT_VERSIONS if may_name_checkpoint or label else 0,
                label={} if label is None else label.metadata,
                revives=name in relabelled,
            )
        return statements

    def may_be_older(self, name: str, modified_ns: int) -> bool:
        """Return whether a file that was in the folder before startup may be older than the cluster's.

        It may be if the latest version of its name is another author's, or has a later mtime.
        """
        known = self._core.query.latest(self._kind, name)
        if known is None:
            return False
        return known.origin != self._core.name or known.attrs.modified_ns > modified_ns

    def _gets_a_version(self, file: SavedFile, is_overwritten: bool) -> bool:
        """Return whether publishing this file will create a new version.

        It will not if this node may not publish the name, or if the content is unchanged or was rolled back.
        Readers would wait in vain for such a partner.
        """
        known = self._core.query.record(ArtifactKey(self._kind, self._core.name, file.name))
        if not self._core.query.may_publish(self._kind, file.name):
            return False
        if known is None or known.attrs.expired:
            return True
        if known.root != file.root:
            return not was_rolled_back(known, file.root)
        latest = self._core.query.latest(self._kind, file.name)
        return is_overwritten and not self._core.query.unlisted(known) and takes_name_back(known, latest)

    def _is_new_label(self, index: str, label: Save | None, changed: list[SavedFile]) -> bool:
        """Return whether an index needs a new version because one of its shards has changed."""
        known = self._own(index)
        # `index_of` maps a shard to its index, and an index to itself.
        has_new_shard = any(index_of(file.name) == index != file.name for file in changed)
        return has_new_shard and label is not None and (known is None or save_of(known) != label)

    def _label(self, index: str, contents: Mapping[str, SavedFile]) -> Save | None:
        """Return the label for an index; None if one of its shards is neither in `contents` nor published.

        `contents` has the files of this save by name. If it has none of the shards, the label stays as it is.
        """
        # The 3 of `model-00001-of-00003.safetensors`. The index itself gives 0.
        count = max(shard_count(name) for name in contents if index_of(name) == index)
        if not count:
            known = self._own(index)
            return None if known is None else save_of(known)
        found = (contents.get(name) or self._own(name) for name in shard_names(index, count))
        shards = [shard for shard in found if shard is not None]
        # The label (`Save`) is made from the name and root of each shard.
        targets = [Target.of(self._kind, shard.name, shard.root.hex()) for shard in shards]
        return Save.of(targets) if len(shards) == count else None
