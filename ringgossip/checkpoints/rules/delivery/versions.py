"""Find the versions of one author's files that fit together, for one delivery folder.

A trainer overwrites `model.pt` and `optimizer.pt` in each save. Suppose that version 8 of the model has
arrived, but only version 7 of the optimizer. The folder should then get version 7 of both.

`WholeSaves.choose(name)` gives that answer: the newest version whose partners are available too, or None.
`FolderVersions` has three `WholeSaves`, which differ in the versions that they take as available:

- `here`: what can be delivered now?
- `newest`: will the newest save be whole once the downloads have finished?
- `obtainable`: is there any whole save to fetch, even an older one?

Versions and authors compete for each slot, but partners always have one author. If a second trainer has since
published `model.pt`, its version has that slot, and the first trainer's files no longer wait for the name.
"""

from collections.abc import Callable
from functools import cached_property
from itertools import filterfalse

from ringgossip.checkpoints.rules.delivery.steps import FolderSteps, Obstacle
from ringgossip.content.old_records import stated_partners
from ringgossip.content.order import is_older
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import Partners, WholeSaves, is_committed, partners_of
from ringgossip.folders.rules.delivery.folder import FolderInterface
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.catalog.version_choice import Slot


class FolderVersions:
    """Looks up the files of one kind and author for one delivery folder.

    It caches its answers, so make a new one when the catalog or this node's stored files have changed.
    """

    def __init__(
        self, folder: FolderInterface, steps: FolderSteps, kind: str, origin: str, now: float
    ) -> None:
        self._steps = steps
        self._folder = folder
        self._query = folder.query
        self._template = ArtifactKey(kind, origin, "")  # Each lookup fills in the name.
        self._now = now
        self._slots: dict[str, Slot | None] = {}

    @cached_property
    def here(self) -> WholeSaves:
        """The whole saves among the versions on this node, without those that wait for other machines."""
        return self._choice(
            lambda slot: list(filterfalse(self._steps.obstacle, self._versions_on_this_node(slot)))
        )

    @cached_property
    def newest(self) -> WholeSaves:
        """The whole saves that this node would have with only the latest fetchable version of each file."""
        return self._choice(lambda slot: list(filter(None, [self._latest_fetchable(slot)])))

    @cached_property
    def obtainable(self) -> WholeSaves:
        """The whole saves among all versions that living nodes or the bucket are known to hold."""
        return self._choice(lambda slot: list(filterfalse(self._is_of_broken_step, self._obtainable(slot))))

    def obstacle(self, newest: Record) -> Obstacle | None:
        """Return why a version, or one of its partners, waits for other machines' files; None if none does.

        While a part of `step-5/` is missing, `step-5/rank0.pt` waits, and so does the `latest` saved with it.
        """
        partners = (self._query.record(self._template._replace(name=name)) for name in self.partners(newest))
        listed = (file for file in filter(None, partners) if not self._query.unlisted(file))
        return next(filter(None, map(self._steps.obstacle, (newest, *listed))), None)

    def _is_of_broken_step(self, record: Record) -> bool:
        """Return whether a version is in a folder like `step-5/` that no download can complete."""
        obstacle = self._steps.obstacle(record)
        return obstacle is not None and obstacle.is_final

    def slot(self, name: str) -> Slot | None:
        """Return where a file of this author is delivered; None if no rule matches it."""
        if name not in self._slots:
            self._slots[name] = self._folder.expected_slot(self._template._replace(name=name))
        return self._slots[name]

    def partners(self, record: Record) -> Partners:
        """Return the files that a version waits for, as name -> the start of the content's hash.

        The partners of the tombstone of `step-5.pt` are the files that replace it, such as `step-6.pt`.
        """
        if not record.withdrawn and (step := self._query.steps.of(record)) is not None:
            # `step-5/rank0.pt` may have been sent together with `step-6/rank0.pt`, and so name it. Ignore
            # partners outside `step-5/`, because the other machines may never complete `step-6/`.
            return {name: root for name, root in partners_of(record).items() if name.startswith(step.folder)}
        return partners_of(record) if is_rollback(record) else stated_partners(record, self._by_this_author)

    def all_partners(self, slot: Slot) -> set[str]:
        """Return the files that any known version of a slot waits for."""
        return {name for record in self._obtainable(slot) for name in self.partners(record)}

    def has_unpublished_partner(self, record: Record) -> bool:
        """Return whether some partner has not been published since this version was saved.

        The author may have failed to sign that partner's record.
        """
        known = (self._query.record(self._template._replace(name=name)) for name in self.partners(record))
        return any(other is None or other.attrs.published_at < record.attrs.saved_at for other in known)

    def has_partners(self, record: Record, among: WholeSaves) -> bool:
        """Return whether `among` has a version of each partner that `record` must wait for.

        `among.choose(record.name)` cannot answer that if another author has a later file of that name,
        because `record` is then not among its candidates.
        """
        return all(map(among.choose, filter(self.is_needed, self.partners(record))))

    def is_needed(self, name: str) -> bool:
        """Return whether the other files of a save must wait for this one.

        They do if this folder delivers it and this node wants it, even before its record has arrived. For a
        deleted name, they do if its withdrawal names the files that replace it.
        """
        key = self._template._replace(name=name)
        slot = self.slot(name)
        record = self._query.record(key)
        if slot is None or record is None:
            return slot is not None
        if self._query.unlisted(record):  # withdrawn or expired
            return record.withdrawn and bool(record.attrs.partners)
        # The latest version comes first.
        if self._query.versions_by_author(slot)[:1] != [record]:
            return False  # Another author's file has that path.
        # `awaits`: this node wants the file, or will once its disk has room.
        return self.is_delivered(slot) or self._query.wants_now_or_later(record)

    def is_delivered(self, slot: Slot) -> bool:
        """Return whether some version was delivered to a slot, and no program has taken or deleted it."""
        entry = self._folder.entry(slot)
        return entry is not None and bool(entry.contents) and not entry.is_away

    def lacks(self, slot: Slot, record: Record) -> bool:
        """Return whether a version has yet to be put into a slot.

        A withdrawal has no file to put, and a file that a program has permanently removed `stays_away`.
        """
        if record.withdrawn or self._folder.stays_away(slot, record):
            return False
        return not self._folder.has(slot, record.root.hex())

    def _choice(self, versions: Callable[[Slot], list[Record]]) -> WholeSaves:
        """Return the whole saves among the candidates that `versions` gives for each slot.

        A file that is not needed delays no other, and a version that is already delivered waits for none.
        """

        def candidates(name: str) -> list[Record] | None:
            """Return a name's versions, the best first.

            | the name | result |
            |---|---|
            | is not needed in this folder | None: no file waits for it |
            | has no record or no available version yet | []: its partners wait |
            | was deleted | its withdrawal, whose partners are the files that replace it; then our old copy |
            """
            slot = self.slot(name)
            if slot is None or not self.is_needed(name):
                return None
            record = self._query.record(self._template._replace(name=name))
            if record is None:
                return []
            if not record.withdrawn:
                return versions(slot)
            # A `latest` names `step-5.pt` as its partner, which the trainer has since deleted. Once
            # `step-6.pt` is available, the withdrawal stands in for `step-5.pt`, so a slow reader can skip
            # that file. Until then, fall back on our copy, which we may keep as our last such checkpoint.
            kept = filter(None, [self._preferred_copy(slot)])
            return [record, *filterfalse(self._steps.obstacle, kept)]

        def partners(record: Record) -> Partners:
            slot = self.slot(record.name)
            is_in_place = (
                slot is not None and not record.withdrawn and self._folder.has(slot, record.root.hex())
            )
            return {} if is_in_place else self.partners(record)

        return WholeSaves(candidates, partners, self._has_outlived)

    def _has_outlived(self, record: Record, partner: str) -> bool:
        """Return whether a version need not wait for a partner, because that was deleted and created anew.

        This applies only to saves that a program has declared with `commit`. It commits `step-5.pt` with
        `best.pt`, and later deletes `best.pt`. Another commit has a new `best.pt`, but is lost with its
        author. `step-5.pt` must not wait for that unrelated file, nor must a tombstone that names `best.pt`.
        """
        newest = self._query.record(self._template._replace(name=partner))
        if newest is None or not is_committed(newest if record.withdrawn else record):
            return False
        ended_at = newest.attrs.since  # the sequence of the name's last withdrawal or expiry, or 0
        has_returned = ended_at > 0 and newest.sequence == ended_at + 1
        return has_returned and newest.attrs.published_at > record.attrs.published_at

    def _by_this_author(self, name: str) -> list[Record]:
        return self._obtainable(Slot(self._template.kind, self._template.origin, name))

    def _obtainable(self, slot: Slot) -> list[Record]:
        """Return a slot's versions that can be fetched, the latest first."""
        return [record for record, _ in self._query.obtainable_versions(slot)]

    def _latest_fetchable(self, slot: Slot) -> Record | None:
        """Return the version that readers should get: the latest, of any author, that can be fetched."""
        return self._query.winning_version(self._query.versions_by_author(slot))

    def _preferred_copy(self, slot: Slot) -> Record | None:
        """Return the version on this node that an empty slot would get if partners did not matter."""
        chosen = self._query.delivery(slot, delivered=None, now=self._now)
        return chosen if isinstance(chosen, Record) else None

    def _versions_on_this_node(self, slot: Slot) -> list[Record]:
        """Return a slot's versions on this node: the one to deliver first, then the older ones."""
        latest = self._latest_fetchable(slot)
        # A delivered version is on this node, even if `keep:` has evicted the stored copy that it came from.
        newest = (
            latest if latest and self._folder.has(slot, latest.root.hex()) else self._preferred_copy(slot)
        )
        held = list(filter(self._query.holds, self._obtainable(slot)))
        return held if newest is None else [newest, *(older for older in held if is_older(older, newest))]
