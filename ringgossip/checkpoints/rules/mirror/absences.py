"""Track the names that the cluster still lists although a mirrored folder lacks their files.

The catalog lists `step-5.pt`, but the folder has no such file. The reason matters:

- It was deleted: we have seen it in this folder. Its name may end once `step-6.pt` has replaced it.
- It was *left behind*: we published it from another folder, or its author is a trainer that is gone. Nothing
  shows that it is unwanted, so it stays until the user runs `expire`.

A name that the user has pinned or offloaded is protected, and always stays.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import filterfalse
from typing import Final

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.mirror.replacing import Replacement
from ringgossip.checkpoints.rules.mirror.save import Save
from ringgossip.checkpoints.rules.tombstones import is_abandoned, is_protected
from ringgossip.config import ShareFolder
from ringgossip.content.order import is_mirrored, pattern_of
from ringgossip.content.record import Record, publication_of
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.peer import PeerCore

GRACE: Final = 5.0  # seconds in which `rm -r` reaches the successors too, or the file is written again


@dataclass(slots=True)
class Deletion:
    """A listed name that has vanished from the folder."""

    at: float
    record: Record
    used_at: float  # when our copy was last found not to be idle
    # We still had its content, so we have been running since the deletion, and know which nodes have it.
    was_held: bool
    # The burst of changes in which it was deleted, even if that wrote no file; None if the peer was down.
    save: Save | None
    replaced_by: list[Record] = field(default_factory=list)  # successors that begin a new series
    has_earlier: bool = False  # An earlier checkpoint of its series is still in the folder.
    is_of_several_saves: bool = False  # A checkpoint and its successor were deleted together, as by `rm -r`.

    def is_of(self, listed: Record) -> bool:
        """Return whether `listed` is still the version that was deleted.

        It is not if the name has other content by now, or if the user has brought it back with a rollback.
        """
        is_brought_back = is_rollback(listed) and publication_of(listed) != publication_of(self.record)
        return listed.root == self.record.root and not is_brought_back

    @property
    def moment(self) -> float:
        """A key that groups the deletions of one save: normally 0, so that they are judged together.

        If a program never pauses, all its changes look like one endless save. The key is then the time of the
        deletion, so that only files that vanished in the same scan are judged together.
        """
        is_endless = self.save is not None and self.save.is_endless
        return self.at if is_endless else 0.0


class Absences:
    """The missing names of one `share:` entry. `listed` returns our record of a name, unless it has ended."""

    def __init__(self, share: ShareFolder, *, core: PeerCore, listed: Callable[[str], Record | None]) -> None:
        self.listed = listed
        self._share = share
        self._core = core
        self._query = core.query
        self._is_protected = partial(is_protected, core.query)
        self._is_abandoned = partial(is_abandoned, core.query)
        # With `as:`, all files are versions of one name, so deleting a file ends no name. Models that are
        # shared without `mirror` are tracked only to warn that deleted ones pile up on other nodes.
        self._is_on = not share.as_ and (share.mirror or share.kind == "models")
        self.known: dict[str, None] = {}  # names that were in the folder, and are not known to be deleted
        self.deleted: dict[str, Deletion] = {}
        # Names in `known` or `deleted` that were published without `mirror`, and that no scan has found yet.
        self.unseen: set[str] = set()
        # Left behind by this node: published from another folder, or with an earlier data folder.
        self._from_elsewhere: list[Record] = []
        self._of_lost_trainers: list[Record] = []  # left behind by other nodes
        self._not_found_yet: set[str] = set()  # published by an earlier run, and in no scan since

    # --- inputs -----------------------------------------------------------------------------------

    def restore(self, names: Iterable[str]) -> None:
        """Note the names that earlier runs published from this folder, and that the entry still selects."""
        if not self._is_on:
            return
        for record in filter(None, map(self.listed, names)):
            if is_rollback(record):
                continue  # `rollback` restored it in the cluster but not in the folder. That is no deletion.
            self.known[record.name] = None
            self._not_found_yet.add(record.name)
            if not is_mirrored(record):
                # The file may be missing because it was offloaded, which such a record does not show.
                self.unseen.add(record.name)

    def scanned(
        self, settling: Settling, found: Mapping[str, Signature], gone: Collection[str] | None = None
    ) -> list[str]:
        """Update the known names from a scan, and return those that it has not found.

        They may be deleted or only unreadable; the caller checks, and calls `note_deletions`. A deleted file
        that is back no longer counts as deleted. `gone` is None after a full scan. After a partial scan,
        `found` has only the examined files, and `gone` names those that have vanished.

        Call this before `Settling` processes the scan and forgets the vanished files.
        """
        if not self._is_on:
            return []
        # A file becomes known once it is published. Until then, its deletion has nothing to end.
        for name in settling.seen if gone is None else (*found, *gone):
            was_published_or_refused = name in settling.seen and settling.seen[name].done is not None
            if was_published_or_refused and name not in settling.refused:
                self.known[name] = None
        for name in self.deleted.keys() & found.keys():
            del self.deleted[name]
            self.known[name] = None
        self.unseen = {name for name in self.unseen if name not in found}
        self._not_found_yet = {name for name in self._not_found_yet if name not in found}
        self._from_elsewhere = [record for record in self._from_elsewhere if record.name not in found]
        self._of_lost_trainers = [record for record in self._of_lost_trainers if record.name not in found]
        # A file that was deleted while the peer was down is in no `gone`, so check those names too.
        names = self.known if gone is None else dict.fromkeys([*gone, *sorted(self._not_found_yet)])
        return [name for name in names if name in self.known and name not in found]

    def note_deletions(self, names: Collection[str], save: Save, now: float) -> None:
        """Record that these known names were deleted during `save`.

        A name that no scan has found since startup was deleted while the peer was down, and gets no save.
        """
        for name in names:
            del self.known[name]
            if (record := self._record_of(name)) is None:
                continue
            self.deleted[name] = Deletion(
                at=now,
                record=record,
                used_at=now,
                was_held=self._query.holds(record),
                save=None if name in self._not_found_yet else save,
            )

    def forget_outdated(self) -> None:
        """Forget the deletions of versions that have ended or been replaced."""
        self.deleted = {name: self.deleted[name] for name in filter(self._deleted_version, self.deleted)}

    def reclaim(self, settling: Settling) -> None:
        """Republish the files that are still in our folder although another node has ended their names.

        While this trainer is unreachable, another takes it for lost and expires its checkpoints.
        `is_cut_off` is then true of their records.
        """
        for record in filter(self._query.is_cut_off, self._query.records(self._share.kind)):
            seen = settling.seen.get(record.name)
            if seen is not None and record.origin == self._core.name and is_mirrored(record):
                settling.try_again(record.name)

    def left_behind(self, records: Iterable[Record]) -> None:
        """Replace the records that count as left behind.

        The caller passes those results of `unaccounted` that this entry selects and no shared folder has.
        """
        self._from_elsewhere = []
        self._of_lost_trainers = []
        for record in records:
            if record.origin == self._core.name:
                self._from_elsewhere.append(record)
            else:
                self._of_lost_trainers.append(record)

    # --- queries ----------------------------------------------------------------------------------

    def unaccounted(self, settling: Settling, now: float) -> list[Record]:
        """Return the mirrored records, ours and lost trainers', that this mirror does not follow.

        These are the candidates for `left_behind`. A lost trainer's model is one only if its path differs
        from one of ours just in numbers or ids.
        """
        names = {*settling.seen, *self.known, *self.deleted}
        patterns = set(map(pattern_of, names)) if self._share.kind == "models" else set()
        found = []
        for record in self._query.listed(self._share.kind):
            if record.name in names or not is_mirrored(record) or self._is_protected(record):
                continue
            # Abandoned: no living author lists the name, and we have the right to publish it.
            is_lost = pattern_of(record.name) in patterns and self._is_abandoned(record, now)
            if is_lost or record.origin == self._core.name:
                found.append(record)
        return found

    def expirable(self, now: float) -> list[Record]:
        """Return the records that the command `expire` ends: the absent ones, ours and lost trainers'."""
        orphans = [record for record in self.orphans() if self._is_abandoned(record, now)]
        return self.own_absent() + self.deleted_deliveries(now) + orphans

    def orphans(self) -> list[Record]:
        """Return the records that lost trainers have left behind, if still listed and not protected."""
        current = (record for record in self._of_lost_trainers if self._query.record(record.key) == record)
        return [
            record for record in current if not (self._query.unlisted(record) or self._is_protected(record))
        ]

    def own_absent(self) -> list[Record]:
        """Return our records that the folder lacks, whether deleted or left behind."""
        earlier = (record for record in self._from_elsewhere if self.listed(record.name) == record)
        return self.deleted_records() + [record for record in earlier if not self._is_protected(record)]

    def deleted_records(self) -> list[Record]:
        """Return our own deleted versions that may end."""
        return [record for record in self._all_deleted() if record.origin == self._core.name]

    def deleted_deliveries(self, now: float) -> list[Record]:
        """Return the versions of lost trainers that `deliver:` had put here, and that were then deleted."""
        delivered = (record for record in self._all_deleted() if record.origin != self._core.name)
        return [record for record in delivered if self._is_abandoned(record, now)]

    def deleted_at(self, verdict: Replacement) -> float:
        """Return when the last file of a verdict was deleted."""
        return max(self.deleted[record.name].at for record in verdict.records)

    def _record_of(self, name: str) -> Record | None:
        """Return our listed version of a name; without one, that of another trainer's mirror."""
        if (ours := self.listed(name)) is not None or not self._share.mirrors_models:
            return ours
        latest = self._query.latest(self._share.kind, name)
        return latest if latest is not None and is_mirrored(latest) else None

    def _deleted_version(self, name: str) -> Record | None:
        """Return the record of a deleted name, if it is still the version that was deleted."""
        record = self._record_of(name)
        return record if record is not None and self.deleted[name].is_of(record) else None

    def _all_deleted(self) -> list[Record]:
        return list(filterfalse(self._is_protected, filter(None, map(self._deleted_version, self.deleted))))
