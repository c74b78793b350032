"""Deliver the files of a save together: rule 4 of `mirror-rules.md`.

A trainer saves `model.pt` and `optimizer.pt` together, but they arrive one by one. A program would load the
new model beside the old optimizer state without any error. So a slot waits for the partners of its version
(`content/saves.py`). The folder gets the newest save that this node has in full, in one batch and in the
order of writing. Nothing waits for a file that the folder does not deliver or want.

If the trainer dies when it has sent only `model.pt`, the save is *torn*: no download can complete it. The
last whole save is then fetched from the previous versions that other nodes keep (`take_searches`). If the
torn save was that trainer's first, the folder gets the save of the trainer before it.

A save that its program has declared with `commit` is delivered whole or not at all. Any other save is a guess
by the author's node, and a wrong guess must not block a folder for ever. So a file of such a save may go
ahead of its partners, with a warning (`_gives_up`, `_is_far_behind`).

The files of a joint step, such as `step-5/`, wait for each other and go in one batch (`steps.py`). No timer
ends that wait. But if `step-6/` lacks the same files, the job has shrunk, and `step-5/` is delivered.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final, NamedTuple

from ringgossip._base.backoff import Backoff
from ringgossip.checkpoints.rules.delivery.steps import FolderSteps
from ringgossip.checkpoints.rules.delivery.versions import FolderVersions
from ringgossip.content.order import is_older, pattern_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import is_committed, is_same_save, writing_order
from ringgossip.content.shards import INDEXES, index_of, save_of, shard_names
from ringgossip.content.sidecars import CHECKSUMS
from ringgossip.content.steps import numbered_folders
from ringgossip.folders.rules.delivery.folder import FolderInterface
from ringgossip.folders.rules.delivery.parts import Decision, Swap
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.catalog.version_choice import Slot

_SEARCH: Final = Backoff(5.0, 600.0)  # A search may cost requests to the bucket.
_TORN_SECONDS: Final = 60.0  # until a file of a torn save may go ahead
_BEHIND_SECONDS: Final = 10.0  # until `status` says that a folder is behind
_MAX_LAG: Final = 600.0  # seconds for which a file waits while later saves arrive
_AHEAD: Final = "is of a later save than other files of its folder"  # This note marks a file that went ahead.
_LOST: Final = "waits for other files of its newest save, which no living node has"
_MANY_DOWNLOADS: Final = 8
_MAX_CHECKED: Final = 250  # waiting slots for each call of `check_all`


class _WaitingSlot(NamedTuple):
    """A slot whose newest version waits for other files, or has gone ahead of them."""

    newest: Record  # of the versions on this node
    decision: Decision
    since: float  # when the wait began, or the slot last got a version of a whole save
    first_sequence: int  # of the first version of this author that has waited here


class _VersionSearch(NamedTuple):
    """How often other nodes were asked for a slot's earlier versions, and when to ask again."""

    tries: int = 0
    due: float = 0.0


class SaveDeliveries:
    """Chooses the versions of the files of saves in one delivery folder."""

    def __init__(self, folder: FolderInterface) -> None:
        self._folder = folder
        self._query = folder.query
        self._steps = FolderSteps(folder)
        self._by_step: dict[str, dict[Slot, None]] = {}  # `step-5/` -> the slots that wait for it to be whole
        self._by_author: dict[tuple[str, str], FolderVersions] = {}  # a cache, by (kind, author)
        self._batches: dict[Slot, tuple[Slot, ...]] = {}  # a cache: slot -> all slots of its batch
        self._waiting: dict[Slot, _WaitingSlot] = {}
        self._dependants: dict[Slot, dict[Slot, None]] = {}  # slot -> the slots that wait for it
        self._searches: dict[Slot, _VersionSearch] = {}
        self._sought: dict[Slot, Record] = {}  # slot being searched for -> a waiting version of its torn save
        self._is_frozen = False

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Keep choosing the same versions, even if a later save becomes whole.

        The driver plans a batch of 20,000 files in several turns of its event loop. All must be of one save.
        """
        self._is_frozen = True
        try:
            yield
        finally:
            self._is_frozen = False
            self.changed()

    def changed(self) -> None:
        """Clear the caches, because the catalog or this node's stored files have changed."""
        if self._is_frozen:
            return
        self._steps = FolderSteps(self._folder)
        self._by_author.clear()
        self._batches.clear()

    def marked(self, slot: Slot) -> None:
        """Note that a slot's file has changed, and schedule the slots that wait for a step like its own.

        A change of `step-6/rank1.pt` schedules all that wait for any `step-*/`. This node may have saved
        that file itself, so waiting for its delivery (`placed`) is not enough.
        """
        if not self._by_step:
            return
        for folder in numbered_folders(slot.name):
            for other in [other for other in self._by_step if pattern_of(other) == pattern_of(folder)]:
                for waiting in filter(self._waiting.__contains__, self._by_step.pop(other)):
                    self._folder.schedule(waiting)

    def is_withheld(self, slot: Slot, now: float) -> bool:
        """Return whether a slot will stay empty, because its only version was saved with files that are lost.

        A caller that waits for the folder to be up to date skips such a slot.
        """
        if slot not in self._waiting:
            return False
        newest, decision, *_ = self._waiting[slot]
        if newest.sequence != _first_sequence(newest):
            return False
        versions = self._versions(newest, now)
        if (obstacle := versions.obstacle(newest)) is not None:
            return obstacle.is_final
        if not decision.is_torn or decision.record or versions.obtainable.choose(newest.name):
            return False  # The slot has a version to deliver, or downloads can bring one.
        if self._author_still_has(newest, now) or self._of_earlier_trainer(slot, newest, now):
            return False
        # An uncommitted file without an alternative will go ahead (`_gives_up`), and so fill the slot.
        return is_committed(newest) or self._has_alternative(slot, newest, now)

    def is_of_a_save(self, record: Record, now: float) -> bool:
        """Return whether a version must be delivered with other files: its partners, or the rest of its step.

        A version that this node's own program has saved waits for nothing, unless a rollback restored it.
        """
        is_saved_here = self._query.is_ours(record) and not is_rollback(record)
        may_have_partners = record.attrs.partners or index_of(record.name)
        if is_saved_here or self._query.steps.of(record) is not None:
            return not is_saved_here
        return bool(may_have_partners and self._versions(record, now).partners(record))

    def choose(self, slot: Slot, newest: Record, now: float) -> Decision:
        """Decide what a slot should hold, given the `newest` version of it on this node.

        If the slot has to wait, remember for which files, so that their arrival schedules it again.
        """
        since = self._waiting[slot].since if slot in self._waiting else now
        decision = self._decide(slot, newest, since, now)
        if decision.record == newest and not decision.note:
            self.forget(slot)
            return decision
        self._waiting[slot] = _WaitingSlot(newest, decision, since, self._first_waiting(slot, newest))
        versions = self._versions(newest, now)
        for partner in filter(None, map(versions.slot, [*versions.partners(newest), *_shards_of(newest)])):
            self._dependants.setdefault(partner, {})[slot] = None
        if (obstacle := versions.obstacle(newest)) is not None:
            self._by_step.setdefault(obstacle.step.folder, {})[slot] = None
        return decision

    def awaits_new_index(self, shard: ArtifactKey) -> bool:
        """Return whether an ended shard must stay, because the folder still has the index of its save.

        A trainer overwrites four shards with three. Their names differ, so the old ones end as soon as the
        new save is on this node, which may be before it is delivered.
        """
        index = shard._replace(name=index_of(shard.name) or shard.name)
        slot = None if index == shard else self._folder.slot_of(index)
        entry = None if slot is None else self._folder.entry(slot)
        if slot is None or entry is None or entry.is_away or entry.key != index:
            return False
        newest = self._query.record(index)
        if newest is None or self._query.is_unlisted(index):
            return False
        return not self._folder.has(slot, newest.root.hex())

    def forget(self, slot: Slot) -> None:
        """Note that a slot waits for no save."""
        self._waiting.pop(slot, None)

    def schedule_dependants(self, slot: Slot) -> None:
        """Schedule the slots that have waited for this one."""
        for dependant in filter(self._waiting.__contains__, self._dependants.pop(slot, ())):
            self._folder.schedule(dependant)

    def placed(self, slot: Slot, key: ArtifactKey, now: float) -> None:
        """Note that a slot got new content, and schedule the slots that have waited for it.

        For a shard, also schedule its index, which the batch may have removed (see `Swap`).
        """
        self.schedule_dependants(slot)
        if slot in self._waiting and self._waiting[slot].decision.note != _AHEAD:
            self._waiting[slot] = self._waiting[slot]._replace(since=now)  # The folder has made progress.
        index = index_of(key.name) or key.name
        if index != key.name and (index_slot := self._folder.slot_of(key._replace(name=index))):
            self._folder.schedule(index_slot)

    def check_all(self, now: float) -> None:
        """Schedule the waiting slots whose decision is outdated.

        Thousands may wait, so each call checks the first `_MAX_CHECKED`, and moves those to the back.
        """
        self.changed()
        if not self._waiting:
            self._dependants.clear()
            self._by_step.clear()
        for slot in list(islice(self._waiting, _MAX_CHECKED)):
            newest, decision, since, _ = self._waiting[slot] = self._waiting.pop(slot)
            if self._decide(slot, newest, since, now) != decision:
                self._folder.schedule(slot)

    def _versions(self, record: Record, now: float) -> FolderVersions:
        """Return the cached lookups for the files of a record's author.

        Their `here.choose(name)` returns a file's version in the last save that is whole on this node, or
        None. `newest.choose` considers only the latest fetchable version of each file instead, and
        `obtainable.choose` all versions that can be fetched.
        """
        author = record.kind, record.origin
        if author not in self._by_author:
            self._by_author[author] = FolderVersions(self._folder, self._steps, *author, now)
        return self._by_author[author]

    def _decide(self, slot: Slot, newest: Record, since: float, now: float) -> Decision:
        """Return what a slot should hold, which has been waiting for its save from the time `since`.

        In order of preference, that is:

        1. `newest`, if all of its save is here, or if it goes ahead;
        2. the file's version in an earlier whole save, unless the slot has that or a later one;
        3. whatever the slot holds now.
        """
        versions = self._versions(newest, now)
        # No other file waits for this one, as when its name has expired. Only its step can delay it.
        if not versions.is_needed(newest.name):
            return Decision(None if self._steps.obstacle(newest) else newest)
        if self._is_next_and_arriving(slot, newest, versions):
            return Decision(record=None, note=_note_if_late(now - since))

        # This file's version in the last save that is whole on this node.
        record = versions.here.choose(newest.name)
        if record is not None and not is_older(record, newest):  # The newest save is whole.
            if self._is_still_ahead(slot, newest, versions):
                return self._waiting[slot].decision
            if self._awaits_shards(newest, versions):
                return Decision(record=None)
            return Decision(newest, self._swap(slot, newest, versions))
        waited = now - since
        # Even with the latest available version of every file downloaded, a partner would be missing.
        is_torn = versions.newest.choose(newest.name) is None
        may_use_earlier_trainer = is_torn and waited >= _BEHIND_SECONDS
        if (obstacle := versions.obstacle(newest)) is not None:
            is_torn |= obstacle.is_final  # No download can complete the step.
            note = f"waits, because {obstacle.why}" if waited >= _BEHIND_SECONDS else ""
        elif may_use_earlier_trainer and (earlier := self._of_earlier_trainer(slot, newest, now)) is not None:
            note = _LOST
            # A trainer took over, and was lost before its first save was sent in full. Use the file of the
            # trainer before it, once that and its partners are on this node.
            theirs = self._versions(earlier, now)
            record = (
                earlier if self._query.holds(earlier) and theirs.has_partners(earlier, theirs.here) else None
            )
        elif not is_committed(newest) and (
            self._gives_up(slot, newest, waited, now)
            if is_torn
            else self._is_far_behind(slot, newest, waited)
        ):
            return Decision(newest, note=_AHEAD, is_torn=is_torn)
        else:
            # A save also looks torn while its records are on their way, which takes long for thousands.
            may_be_arriving = waited < _TORN_SECONDS and self._author_still_has(newest, now)
            note = _LOST if is_torn and not may_be_arriving else _note_if_late(waited)
        # `newest` has to wait. Meanwhile deliver `record`, from an earlier save, if that is progress.
        entry = self._folder.entry(slot)
        if record is None or not versions.lacks(slot, record) or self._awaits_shards(record, versions):
            return Decision(record=None, note=note, is_torn=is_torn)
        if entry is not None and is_older(record, entry):
            return Decision(record=None, note=note, is_torn=is_torn)
        swap = self._swap(slot, record, versions) if record.key == newest.key else Swap()
        return Decision(record, swap, note, is_torn)

    def _is_next_and_arriving(self, slot: Slot, record: Record, versions: FolderVersions) -> bool:
        """Return whether a slot's next version waits for a file of a large save that is being downloaded.

        This answer needs no walk through the save, which would take quadratic time over all arrivals. A slot
        that has missed a version needs the walk, because that version's save may be whole.
        """
        entry = self._folder.entry(slot)
        follows_entry = entry is not None and (entry.key, entry.sequence + 1) == (record.key, record.sequence)
        is_next = follows_entry or record.sequence <= _first_sequence(record)
        if not is_next or self._query.steps.of(record) is not None:
            return False
        pulled = (pull.record for pull in self._query.pulls() if not pull.stall_reported)
        awaited = (file for file in pulled if is_same_save(file, record) and versions.slot(file.name))
        return len(list(islice(awaited, _MANY_DOWNLOADS))) == _MANY_DOWNLOADS

    def _is_still_ahead(self, slot: Slot, newest: Record, versions: FolderVersions) -> bool:
        """Return whether a file has gone ahead, and one of its partners is still not delivered."""
        waiting = self._waiting.get(slot)
        if waiting is None or waiting.newest != newest or waiting.decision.note != _AHEAD:
            return False
        needed = (
            (versions.slot(name), root)
            for name, root in versions.partners(newest).items()
            if versions.is_needed(name)
        )
        return any(other is not None and not self._folder.has(other, root.hex()) for other, root in needed)

    def _awaits_shards(self, index: Record, versions: FolderVersions) -> bool:
        """Return whether this is an index with a shard that is on this node, but not yet delivered."""
        for name in _shards_of(index):
            slot = versions.slot(name)
            shard = versions.here.choose(name)
            if slot is not None and shard is not None and versions.lacks(slot, shard):
                return True
        return False

    def _swap(self, slot: Slot, record: Record, versions: FolderVersions) -> Swap:
        """Return the batch in which to deliver a version: all files of its save that the folder lacks.

        If it overwrites a shard, the batch also names the index, which is removed meanwhile.
        """
        index = index_of(record.name)
        if _is_outside_batch(record) or not versions.lacks(slot, record):
            return Swap()
        # Work the batch out once, for all of its slots.
        if slot not in self._batches:
            save = sorted(self._files_of_all_machines(record, versions), key=writing_order)
            files = ((versions.slot(file.name), file) for file in save if not _is_outside_batch(file))
            due = tuple(other for other, file in files if other and versions.lacks(other, file))
            self._batches |= dict.fromkeys((slot, *due), due)
        index_slot = None if index is None else versions.slot(index)
        replaces_shard = (
            index_slot is not None and versions.is_delivered(index_slot) and versions.is_delivered(slot)
        )
        return Swap(
            self._batches[slot],
            index_slot.path if index_slot is not None and replaces_shard else "",
        )

    def _files_of_all_machines(self, record: Record, versions: FolderVersions) -> list[Record]:
        """Return the files of a version's save, plus other machines' files in the same steps.

        For `step-5/rank0.pt` that adds `step-5/rank1.pt`, if this node has downloaded it.
        """
        save = versions.here.save_of(record.name)
        steps = dict.fromkeys(filter(None, map(self._query.steps.of, save)))
        others = (file for step in steps for file in step.saved if file.origin != record.origin)
        return save + [file for file in others if self._query.holds(file) and not self._query.is_ours(file)]

    def _of_earlier_trainer(self, slot: Slot, newest: Record, now: float) -> Record | None:
        """Return the previous trainer's version of a file, to deliver instead of the torn `newest`.

        Trainer B takes over from A, and dies when it has sent `model.pt` but no `optimizer.pt`. The result is
        A's `model.pt`, provided that its partners can be fetched. It is None if B may still send the rest, if
        B has an earlier whole save, or if the slot already holds a version of B's.
        """
        versions = self._versions(newest, now)
        if self._author_still_has(newest, now) or versions.obtainable.choose(newest.name):
            return None
        entry = self._folder.entry(slot)
        if entry is not None and entry.key == newest.key:
            return None
        earlier = self._query.winning_version(
            [old for old in self._query.versions_by_author(slot) if is_older(old, newest)]
        )
        if earlier is None:
            return None
        theirs = self._versions(earlier, now)
        return earlier if theirs.has_partners(earlier, theirs.obtainable) else None

    def _gives_up(self, slot: Slot, newest: Record, waited: float, now: float) -> bool:
        """Return whether a file of a torn save goes ahead of its partners, after `waited` seconds.

        It waits for at least `_TORN_SECONDS`, and an empty slot prefers an earlier whole save. After that:

        - If the author still has its files, it goes ahead if the slot is empty or a partner is unpublished.
        - Otherwise it goes ahead only if the folder would be left without any file like it.
        """
        if waited < _TORN_SECONDS:
            return False
        versions = self._versions(newest, now)
        if not versions.is_delivered(slot) and versions.obtainable.choose(newest.name):
            return False  # An earlier save is being fetched.
        if self._author_still_has(newest, now):
            # If all partners were published, the author's next save may have overwritten one before it was
            # sent. A slot that holds the last whole save then keeps it.
            return not versions.is_delivered(slot) or versions.has_unpublished_partner(newest)
        return not self._has_alternative(slot, newest, now)

    def _author_still_has(self, record: Record, now: float) -> bool:
        """Return whether a version's author is alive, and can be taken to still have what it saved.

        A trainer that is restored from a bucket has its old node name, but only the files that had been
        uploaded. So the answer is no for a model in the bucket whose author has restarted since saving it.
        """
        query = self._query
        has_restarted = record.kind == "models" and not query.is_from_present_run(record)
        return query.is_living(record.origin, now) and not (has_restarted and query.bucket_evidence(record))

    def _has_alternative(self, slot: Slot, record: Record, now: float) -> bool:
        """Return whether the folder has a file like this one, or can get one from a whole save.

        Names are alike if they differ only in numbers or ids, as `step-100.pt` and `step-200.pt` do.
        """
        if self._folder.has_like(slot):
            return True
        pattern = pattern_of(record.name)
        alike = (other for other in self._query.listed(record.kind) if pattern_of(other.name) == pattern)
        return any(self._versions(other, now).obtainable.choose(other.name) for other in alike)

    def _is_far_behind(self, slot: Slot, newest: Record, waited: float) -> bool:
        """Return whether a slot has waited longer than `_MAX_LAG`, and is at least two versions behind.

        Its partners then fail to keep up with the trainer, and the file goes ahead. Time alone does not show
        that: on a slow link, a single save may take any length of time.
        """
        entry = self._folder.entry(slot)
        if entry is None:
            delivered = newest.attrs.since  # just before the name's first version
        elif entry.key.origin == newest.origin:
            delivered = entry.sequence
        else:  # Another trainer's sequence does not show how often this one has saved.
            delivered = self._first_waiting(slot, newest) - 1
        return newest.sequence > delivered + 1 and waited > _MAX_LAG

    def _first_waiting(self, slot: Slot, newest: Record) -> int:
        waiting = self._waiting.get(slot)
        return waiting.first_sequence if waiting and waiting.newest.key == newest.key else newest.sequence

    # --- an earlier save from other nodes ---------------------------------------------------------

    def take_searches(self, now: float) -> Iterator[Slot]:
        """Yield the slots for whose earlier versions to ask other nodes now, and back off their next search.

        A reader joins after the trainer has died, and finds version 8 of `model.pt` but only version 7 of
        `optimizer.pt`. Other nodes may still keep version 7 of the model.
        """
        # Only an overwritten name has earlier versions. Search if its slot has gone ahead, or is empty.
        stranded = {
            slot: newest
            for slot, (newest, decision, *_) in self._waiting.items()
            if decision.is_torn and newest.sequence > _first_sequence(newest)
            if decision.record == newest or not self._versions(newest, now).is_delivered(slot)
        }
        self._searches = {slot: self._searches.get(slot, _VersionSearch()) for slot in stranded}
        self._sought = {}
        for slot, newest in stranded.items():
            versions = self._versions(newest, now)
            files = [slot, *filter(None, map(versions.slot, sorted(versions.all_partners(slot))))]
            self._sought |= dict.fromkeys(files, newest)
            tries, due = self._searches[slot]
            if now >= due:
                self._searches[slot] = _VersionSearch(tries + 1, now + _SEARCH.delay(tries))
                yield from files

    def is_sought(self, slot: Slot) -> bool:
        """Return whether an earlier save with this file is being searched for."""
        return slot in self._sought

    def to_fetch(self, slot: Slot, now: float) -> Record | None:
        """Return a sought slot's version in the last whole save that the cluster is known to have."""
        self.changed()
        waiting = self._sought[slot]
        save = self._versions(waiting, now).obtainable.save_of(waiting.name)
        return next(
            (file for file in save if file.name.removesuffix("/") == slot.name and not file.withdrawn), None
        )


def _note_if_late(waited: float) -> str:
    if waited < _BEHIND_SECONDS:
        return ""
    return "waits for other files of its newest save, which are still to arrive"


def _first_sequence(record: Record) -> int:
    """Return the sequence of a name's first version: 1, or the next after its last withdrawal or expiry."""
    return record.attrs.since + 1


def _is_outside_batch(record: Record) -> bool:
    """Return whether a file is left out of the batch of its save.

    A shard index is removed during the batch, and delivered after it. A checksum file, such as
    `model.pt.sha256`, is written by the delivery of its model, unless it is part of a commit.
    """
    return record.name.endswith(INDEXES if is_committed(record) else (*INDEXES, *CHECKSUMS))


def _shards_of(index: Record) -> list[str]:
    """Return the names of the shards that an index's record states; [] for any other record."""
    save = save_of(index) if index_of(index.name) == index.name else None
    return [] if save is None else shard_names(index.name, save.shards)
