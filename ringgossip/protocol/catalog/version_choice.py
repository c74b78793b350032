"""Which version of a name counts on this node: for `wait`, for `deliver:` and in the history.

`content/order.py` orders the versions. This module adds what the node knows: which of them have ended, which
a living member holds, and which can be read here.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple

from ringgossip._base.remainder_names import source_name
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import Descent, deleted_between, descent
from ringgossip.content.extracts import is_extract
from ringgossip.content.order import is_older, latest, precedence
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import belongs_to, bundle_key, is_bundle
from ringgossip.content.successions import decision_in, is_apart
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.context import Context
from ringgossip.protocol.interfaces.retention import LastCheckpointRules
from ringgossip.protocol.policy.census import refusal_code
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.shared_storage import SharedStorage

# After startup, an author that is not in the member list yet counts as living for this many seconds.
_MEETING_SECONDS: Final = 30.0


def outranks(kind: str, other: str) -> bool:
    """Return whether `kind` takes a path from `other`. Between any other two kinds the first keeps it."""
    return KINDS[kind].has_checkpoints and kind != other


def _is_prefix(record: Record, delivered: DeliveredPath | None) -> bool:
    return delivered is not None and record.key != delivered.key and record.root.hex() in delivered.prefixes


def _may_have_other_name(local: Record, winner: Record | None, delivered: DeliveredPath | None) -> bool:
    """A rotation has emptied a path. While its next file is on the way, the old games must not return."""
    if winner is None or local.sequence >= winner.sequence:
        return local.attrs.renamed
    is_earlier_file = descent(local, winner) is Descent.NEW_EPOCH
    return local.attrs.renamed or (delivered is None and is_earlier_file)


ANY_AUTHOR = ""  # as the `origin` of a `Slot`


class Slot(NamedTuple):
    """The artifacts that compete for one name or path."""

    kind: str
    origin: str  # empty: all authors
    name: str  # A folder's trailing slash may be missing.
    is_at_top: bool = False  # Its path lacks the author's subfolder: see `Planner.slot_under`.
    at: str = ""  # its path, if that is not the usual one: see `games/rules/delivery/replaced.py`

    @classmethod
    def of(cls, key: ArtifactKey, by_node: bool | None = None) -> Slot:
        """Return the slot in which an artifact is delivered. By default only games have one per author."""
        by_node = KINDS[key.kind].has_games if by_node is None else by_node
        return cls(key.kind, key.origin if by_node else "", key.name.removesuffix("/"))

    @property
    def key(self) -> ArtifactKey:
        """The artifact, if the slot is that of one author."""
        return ArtifactKey(self.kind, self.origin, self.name)

    @property
    def path(self) -> str:
        """Its path below the delivery folder."""
        if self.at:
            return self.at
        return f"{self.origin}/{self.name}" if self.origin and not self.is_at_top else self.name


class WhenMissing(Enum):
    """What to do with a path for which there is no version to deliver."""

    LEAVE = auto()
    REMOVE = auto()
    HELD = auto()  # It would be replaced or removed, but a delivered pointer names it.
    RENAMED = auto()  # Remove it once its content is there under the new name.
    LATER = auto()  # Decide again soon. For example, the bucket may still show a later version.


class Choice:
    """Chooses among the versions of a name. It has no state of its own."""

    def __init__(
        self,
        context: Context,
        *,
        older_versions: OlderVersionLookup,
        shared_storage: SharedStorage,
        last_checkpoints: LastCheckpointRules,
        is_reading: Callable[[str, str], bool],
    ) -> None:
        self._membership = context.membership
        self._started_at = context.started_at
        self._is_reading = is_reading  # whether the bucket may still have a record of a kind and name
        self._last_checkpoints = last_checkpoints
        self._ended_versions = context.ended_versions
        self._name = context.name
        self._catalog = context.catalog
        self._flags = context.flags
        self._rules = context.rules
        self._wants = context.wants
        self._versions = context.versions
        self._placement = context.placement
        self._older_versions = older_versions
        self._older_records = context.older_records
        self._shared_storage = shared_storage

    def records(self, slot: Slot) -> list[Record]:
        """Return each author's newest record, listed or not: the latest first, and files before folders."""
        catalog = self._catalog
        names = (slot.name, f"{slot.name}/")
        if slot.origin:
            return list(
                filter(None, (catalog.get(ArtifactKey(slot.kind, slot.origin, name)) for name in names))
            )
        return [record for name in names for record in catalog.named(slot.kind, name)]

    def _in_play(self, slot: Slot) -> list[Record]:
        """Like `records`, but read no archived record that cannot hide another."""
        if slot.origin:
            return self.records(slot)
        return [
            *self._catalog.by_precedence(slot.kind, slot.name),
            *self._catalog.by_precedence(slot.kind, f"{slot.name}/"),
        ]

    def listed(self, slot: Slot) -> list[Record]:
        """Return those of `records` that may count. A file hides a folder of its name."""
        if not slot.origin:
            listed_of = self._catalog.listed_by_precedence
            return listed_of(slot.kind, slot.name) or listed_of(slot.kind, f"{slot.name}/")
        return [record for record in self.records(slot) if not self._catalog.unlisted(record)][:1]

    def winning_version(self, listed: list[Record]) -> Record | None:
        """Return the version that counts: the latest one that a living member holds."""
        return latest(map(self._placement.current_version, listed))

    def is_readable(self, record: Record) -> bool:
        """Return whether this is the newest version of its artifact that can be read here."""
        return self.readable(record) == record

    def readable(self, newest: Record) -> Record | None:
        """Return the newest version of an artifact that can be read here, also on a shared disk."""
        shown = self._shared_storage.shared_copy(newest.key)
        found = filter(None, [self._versions.visible(newest.key), None if shown is None else shown.record])
        since = self._older_records.last_ended_sequence(newest)
        return max(
            (record for record in found if record.sequence > since),
            key=lambda record: record.sequence,
            default=None,
        )

    def obtainable(self, slot: Slot, *, across_tombstones: bool = False) -> list[tuple[Record, list[PeerId]]]:
        """Return the versions that living members hold, the latest first, each with those members."""
        available_versions = self._older_versions.available_versions
        found = [
            version
            for newest in self.records(slot)
            for version in available_versions(newest.key, across_tombstones=across_tombstones)
        ]
        return sorted(found, key=lambda version: precedence(version[0]))

    def delivery(
        self, slot: Slot, delivered: DeliveredPath | None, now: float = 0.0, *, once: bool = False
    ) -> Record | WhenMissing:
        """Return the version that belongs at a slot's path. With `once`, never a content that was taken."""
        chosen = self._chosen(slot, delivered, now)
        if not isinstance(chosen, Record):
            return chosen
        if delivered is not None and (once or delivered.is_away) and delivered.was_taken(chosen):
            return WhenMissing.LEAVE
        is_new = delivered is None or precedence(delivered) != precedence(chosen)
        return WhenMissing.LATER if is_new and self._is_reading(slot.kind, slot.name) else chosen

    def candidates(
        self, slot: Slot, delivered: DeliveredPath | None, now: float, all_here: bool
    ) -> list[Record]:
        """Return the versions that may get the path. With `all_here`, as if this node had every replica."""
        listed = [record for record in self.versions_by_author(slot) if not _is_prefix(record, delivered)]
        listed = [record for record in listed if not self._is_skipped(record)] or listed
        is_contested = len(listed) > 1 and KINDS[slot.kind].live
        return self._first_living(listed, delivered, now, all_here) if is_contested else listed

    def _is_skipped(self, record: Record) -> bool:
        """A lone node does not download what its own clock calls expired, so no version may wait for that."""
        return self._rules.has_unconfirmed_expiry(record) and self.readable(record) is None

    def awaited(self, slot: Slot, delivered: DeliveredPath | None, now: float) -> Record | None:
        """Return another node's version that `delivery` would choose if this node had every replica."""
        listed = self.candidates(slot, delivered, now, all_here=True)
        record = self.winning_version(listed)
        if record is None or record.origin == self._name:
            return None
        if delivered and (delivered.was_taken(record) or self._is_ahead(delivered, record, listed)):
            return None
        return record

    def _is_ahead(self, delivered: DeliveredPath, record: Record, listed: list[Record]) -> bool:
        """Return whether a delivered copy still counts, and is newer than `record`: it outlives replicas."""
        newest = self._catalog.get(delivered.key)
        if (
            newest is None
            or newest not in listed
            or delivered.sequence <= self._older_records.last_ended_sequence(newest)
        ):
            return False
        roots = [content.root for content in delivered.contents] or [delivered.root]  # or the user's original
        is_signed_again = newest.sequence > delivered.sequence and newest.root.hex() in roots
        if is_signed_again and is_older(newest, record):
            return False  # Its author has since found it to be incomplete, or a leftover.
        return is_older(record, delivered)

    def is_living(self, author: str, now: float) -> bool:
        """Return whether a node is a member that has neither died nor left, even if it is refused."""
        peer = self._membership.peer_named(author)
        member = None if peer is None else self._membership.member(peer)
        if member is None:
            return author == self._name or now < self._started_at + _MEETING_SECONDS
        return member.is_live or self._membership.is_running_refused(author)

    def is_from_present_run(self, record: Record) -> bool:
        """Return whether a version's author has been running since it signed. `boot` is a start's time."""
        peer = self._membership.peer_named(record.origin)
        member = None if peer is None else self._membership.member(peer)
        return member is not None and member.boot * 1000 <= record.attrs.published_at

    def versions_by_author(self, slot: Slot) -> list[Record]:
        """Return the listed records of the authors that may be delivered in a slot."""
        if is_extract(slot.key):
            return []  # The user has deleted these games.
        listed = [
            record for record in self.listed(slot) if not is_bundle(record) and not record.attrs.renamed
        ]
        if not KINDS[slot.kind].has_games:
            return listed
        return [record for record in listed if self._may_get_path(record, is_by_node=bool(slot.origin))]

    def _may_get_path(self, games: Record, *, is_by_node: bool) -> bool:
        if self.is_replaced(games):
            return False
        if games.origin == self._name and decision_in(games) is None:
            return is_by_node and self.is_from_earlier_data_folder(games)  # Programs have our own files.
        return is_by_node or not is_apart(self._catalog.successions.folder_of(games))

    def is_replaced(self, record: Record) -> bool:
        """Return whether other files have a version's games, or it is the remainder of an ended one."""
        if source_name(record.name) not in self._catalog.successions.by_name:
            return False
        return self._catalog.successions.is_replaced(record) or bool(
            self._ended_versions.source_state(record)
        )

    def is_from_earlier_data_folder(self, record: Record) -> bool:
        """Return whether a version has our name, but its file was never published from this data folder."""
        if record.origin != self._name:
            return False
        # Signing new terms for such a version, as for a pin, gives it our store id.
        is_amended = self._flags.is_lost(record.key) and self._catalog.get(record.key) == record
        return is_amended or not self._versions.is_ours(record)

    def is_current_name(self, key: ArtifactKey) -> bool:
        """Return whether a name has neither ended nor lost its file to a rename."""
        if self._catalog.is_unlisted(key):
            return False
        newest = self._catalog.get(key)
        return newest is None or not newest.attrs.renamed

    def left_out(self, slot: Slot, shown: ArtifactKey, now: float) -> list[str]:
        """Return the authors whose data is missing because `shown` has their path."""
        if KINDS[slot.kind].has_checkpoints:  # A later model is meant to replace an earlier one.
            return []
        versions = self.versions_by_author(slot)
        roots = [version.root for version in versions if version.key == shown]
        others = (version.origin for version in versions if roots and version.root not in roots)
        # A successor may take over any other file, but its games do not replace those of a node that is gone.
        return sorted(
            author for author in others if KINDS[slot.kind].has_games or self.is_living(author, now)
        )

    def _first_living(
        self, listed: list[Record], delivered: DeliveredPath | None, now: float, all_here: bool
    ) -> list[Record]:
        """Pick one author of a growing file. Following the latest would swap the path with every append."""
        is_emptied = delivered is not None and delivered.signature is None

        def rank(record: Record) -> tuple[bool, bool, bool, bool, int, str]:
            has_path = delivered is not None and record.key == delivered.key
            is_living = self.is_living(record.origin, now)
            is_ours = record.origin == self._name
            # We do not download what we have offloaded, so it cannot refill a path that the user has emptied.
            can_fill_path = not (is_ours and record.attrs.offloaded and is_emptied)
            is_here = ((all_here or has_path) and can_fill_path) or self.readable(record) is not None
            return is_here, is_living, has_path, is_ours, record.attrs.published_at, record.origin

        return [max(listed, key=rank)]

    def _chosen(self, slot: Slot, delivered: DeliveredPath | None, now: float) -> Record | WhenMissing:
        listed = self.candidates(slot, delivered, now, all_here=False)
        last = None if listed or slot.origin == self._name else self._last_of_series(slot)
        if last is not None:
            return last if delivered is None or is_older(delivered, last) else WhenMissing.LEAVE
        local = self._best_local(slot, listed, delivered)
        if delivered is None:
            return local or WhenMissing.LEAVE
        return self._instead_of(delivered, local, listed)

    def _best_local(self, slot: Slot, listed: list[Record], delivered: DeliveredPath | None) -> Record | None:
        """Return the version on this node that comes closest to the one that counts."""
        winner = self.winning_version(listed)
        # An older version by the same author will do, or an author that publishes faster than we download
        # would never be delivered. Another author's will not: it may be a leftover.
        eligible = (record for record in listed if winner is None or record.key == winner.key)
        local = latest(map(self.readable, eligible))
        if local is not None and _may_have_other_name(local, winner, delivered):
            return None
        if local is not None and delivered is None and self._is_kept_state(local, winner):
            return None
        if local is None or slot.origin:
            return local
        # Only one name's stamps are comparable: a tombstone of `best` must not hide the folder `best/`.
        named = self._catalog.by_precedence(local.kind, local.name)
        later = (other for other in named if other.key != local.key and is_older(local, other))
        if _is_prefix(local, delivered) or any(map(self._catalog.hides_older, later)):
            return None  # Its author has published again, but that version is still on its way.
        return local

    def _is_kept_state(self, local: Record, winner: Record | None) -> bool:
        """Return whether we hold a version only for its deleted games, while `keep:` excludes the newest."""
        if winner is None or local.sequence >= winner.sequence or not KINDS[local.kind].has_games:
            return False
        has_deleted_games = descent(local, winner).may_lack_data or deleted_between(local, winner) > 0
        return has_deleted_games and refusal_code(self._wants.our_verdict(winner)) == "evicted"

    def _instead_of(
        self, delivered: DeliveredPath, local: Record | None, listed: list[Record]
    ) -> Record | WhenMissing:
        """Return what becomes of a path that holds a delivery, given the best local version."""
        newest = self._catalog.get(delivered.key)
        if newest is None:
            return local or WhenMissing.LEAVE  # The index was lost, and the record has yet to come back.
        copy = self._versions.visible(newest.key) or self._shared_storage.shared_copy(newest.key)
        if self._ended_versions.is_set_aside(newest.key):
            copy = None
        if delivered.is_link and copy is None:
            return local or WhenMissing.REMOVE  # The link dangles.
        if local is not None and not self._is_ahead(delivered, local, listed):
            return local
        if self._flags.is_pinned(newest.key):
            return WhenMissing.LEAVE
        has_expired = self._catalog.unlisted(newest) is Unlisted.EXPIRED
        if has_expired and copy is None and self.winning_version(listed) is None:
            return WhenMissing.REMOVE  # A delivery ends with its replica, so the guard decides about both.
        if not listed and newest.attrs.renamed and not has_expired:
            return WhenMissing.RENAMED
        return WhenMissing.LEAVE

    def _last_of_series(self, slot: Slot) -> Record | None:
        """Return the expired checkpoint of this name that we keep until we have a newer one."""
        newest = next(filter(self._catalog.is_rotated_out, self._in_play(slot)), None)
        if newest is None or is_bundle(newest) or self._ended_versions.is_set_aside(newest.key):
            return None
        held = self.readable(newest)
        return held if held is not None and self._last_checkpoints.is_last_of_series(held) else None

    def sidecars(self, record: Record) -> tuple[Record | None, Record | None]:
        """Return an artifact's newest listed bundle, and the newest local one that belongs to `record`."""
        newest = self._catalog.get(bundle_key(record.key))
        if newest is None or not is_bundle(newest):
            return None, None
        if self._catalog.unlisted(newest) and not (
            self._catalog.is_rotated_out(newest) and self._catalog.is_unlisted(record.key)
        ):
            return None, None
        local = [self.readable(newest), *self._versions.claimed_versions(newest.key)]
        fitting = [bundle for bundle in local if bundle is not None and belongs_to(bundle, record)]
        coming = None if self._catalog.unlisted(newest) else newest
        return coming, max(fitting, key=lambda bundle: bundle.sequence, default=None)
