"""Decide when this node takes a backup copy, and when it removes one.

Say that `copies` is 2, but only the trainer wants a database. A second node then takes a backup copy if the
placement rules have chosen it as a holder, or if another node offers it the copy. An outranked version
(`policy/outranked_versions.py`) becomes one too.

The machine's own work comes first:

- A backup copy is taken only if the disk stays within the limits of `disk:` afterwards (`ask_for_room`).
- When the disk passes those limits, or a wanted file does not fit, backup copies are removed (`_make_room`).
- A node that has just started first learns which copies exist already (`may_volunteer`).
- A file of games that a later one continues needs no further copy (`_is_continued_or_may_be`).
- When this node is no longer chosen, as after another holder's return, its copy is surplus. The copy is
  removed, or its first download is cancelled and deleted (`_reconsider_copy`).

This module only proposes removals. `removal/eviction.py` requests pledges, and `removal/guard.py` decides.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip._base.text import bytes_text, count_text
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.successions import file_id, is_written_after
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, Out, RemoveCopy, WantChanged
from ringgossip.protocol.policy.receiving_rules import YES, Eligibility, Refusal
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.removal.eviction import Eviction
from ringgossip.protocol.replicas.removal.guard import Guard

_LEARNING_TIMEOUT: Final = 30.0  # seconds after the start to wait for the holdings of members with no link
_LEARNING_POLL: Final = 1.0
_CHECK_DELAY: Final = 10.0  # seconds from a change of the holders until we check for a surplus
_BATCH: Final = 200  # removals proposed at once
_MAX_COOLDOWNS: Final = 10_000
# If we remove a surplus copy and then receive it again, its author may have a higher `copies` than we do. To
# avoid a loop, we do not remove it as a surplus again for this many seconds. That covers the later versions
# of a growing file, but not the next save of a model.
_COOLDOWN: Final = 86400.0

# A node that has just started may have a file that continues another node's. These are estimates:
_WORTH_WAITING: Final = 64 << 20  # bytes; a smaller needless copy costs less than the delay
_PUBLISHING_RATE: Final = 20e6  # bytes per second at which it publishes that file
_DECIDING_RATE: Final = 2e6  # and at which a holder gets it, and compares the two

# Groups of claims.
_KEPT_AS_OLDER_VERSION: Final = Claim.LAST_VERSIONS | Claim.PREDECESSOR
_KEPT_FOR_ITSELF: Final = Claim.NEWEST | Claim.PREDECESSOR
_KEPT_ALONG_WITH_NEWEST: Final = Claim.LAST_VERSIONS | Claim.LEASED


class _SurplusRemoval(NamedTuple):
    """The last version of an artifact that we removed as a surplus."""

    sequence: int
    removed_at: float


class BackupCopies:
    """The state machine that admits backup copies, and proposes their removal."""

    def __init__(self, context: Context, *, guard: Guard, eviction: Eviction) -> None:
        self._context = context
        self._rules = context.rules
        self._wants = context.wants
        self._demand = context.demand
        self._versions = context.versions
        self._guard = guard
        self._eviction = eviction
        wait_for_members = context.settings.replicas.first_choice  # seconds
        # When to check next whether all members have reported their holdings; NEVER once that wait is over.
        self._learn_at = context.started_at + wait_for_members
        self._learn_until = context.started_at + _LEARNING_TIMEOUT
        self._unmeasured_bytes = 0  # bytes stored since the last reading of the disk
        self._smallest_refused: dict[str, int] = {}  # kind -> the fewest bytes for which we had no room
        self._to_check: dict[ArtifactKey, None] = {}  # artifacts whose holders have changed
        self._check_at = NEVER
        self._removed_as_surplus: dict[ArtifactKey, _SurplusRemoval] = {}
        self._stuck: list[Record] = []  # The disk needs their room, but they have too few other holders.
        self._postponed: dict[Record, None] = {}  # files of games that ours may continue
        self._reviewed_at = context.started_at  # when those were last judged again

    # --- taking a copy ----------------------------------------------------------------------------

    def may_volunteer(self, record: Record) -> Eligibility:
        """Decide whether to download, without an offer, a backup copy for which we are chosen.

        Just after our start we may be chosen only because some holders have yet to report, so we wait for
        them. Otherwise `ask_for_room` decides.
        """
        is_learning = self._learn_at != NEVER
        if is_learning and self._may_have_enough_copies(record):
            return Refusal("not_wanted", f"{self._context.name} is still learning which copies exist")
        return self.ask_for_room(record)

    def _may_have_enough_copies(self, record: Record) -> bool:
        """Return whether we lack an artifact that has a holder besides its author, or is outranked."""
        if self._versions.visible(record.key) is not None:
            return False
        holders = self._context.replica_map.latest_sequences(record.key.hash)
        if any(peer != record.signer for peer in holders):
            return True
        return self._is_outranked(record)

    def _is_outranked(self, record: Record) -> bool:
        """Return whether some members prefer another author's version of this name."""
        members_preferring_another = self._rules.census_of(record).releasing
        return bool(members_preferring_another)

    def _are_we_chosen(self, record: Record) -> bool:
        """Return whether the placement rules make this node a holder of a version."""
        chosen_holders = self._wants.chosen_holder_ids(record)
        return self._context.me in chosen_holders

    def ask_for_room(self, record: Record) -> Eligibility:
        """Decide whether the disk stays within its limits with a backup copy of this version.

        A refusal is noted, so that `on_disk_measured` has it reconsidered when there is room.
        """
        extra_bytes = self._extra_bytes(record)
        if extra_bytes == 0 or self._versions.is_leased(record):
            return YES
        if self._is_continued_or_may_be(record):
            return Refusal("not_wanted", "a later file has these games, or is yet to be compared with them")
        if self._rules.fits(record.kind, self._reserved_bytes(except_for=record.key) + extra_bytes):
            return YES
        smallest = self._smallest_refused.get(record.kind)
        if smallest is None or extra_bytes < smallest:
            self._smallest_refused[record.kind] = extra_bytes
        size = bytes_text(record.size)
        reason = f"a backup copy of {size} would leave {self._context.name} too little disk space"
        return Refusal("disk", reason)

    def _is_continued_or_may_be(self, record: Record) -> bool:
        """Return whether to do without a copy of games, unless a drain or an urgent repair asks for it.

        A player loses its data folder, and joins under a new name. It is chosen to hold its own database of
        10 GB, long before a holder has found all those games in its new file (`content/successions.py`).
        """
        context, successions = self._context, self._context.catalog.successions
        if not KINDS[record.kind].rescues_games or not self._demand.is_unhurried_backup(record):
            return False
        if successions.about(record.name, file_id(record)) is not None:
            return successions.is_continued(record)
        if record.size < _WORTH_WAITING or self._versions.visible(record.key) is not None:
            return False
        if is_written_after(record, int(context.clock.wall(context.started_at) * 1000)):
            return False
        has_namesake = context.catalog.get(ArtifactKey(record.kind, context.name, record.name)) is not None
        seconds = record.size / (_DECIDING_RATE if has_namesake else _PUBLISHING_RATE)
        if self._reviewed_at >= context.started_at + min(seconds, self._rules.settings.repair_after_seconds):
            return False
        self._postponed[record] = None
        return True

    def is_needless(self, record: Record) -> bool:
        """Return whether this would be a backup copy for which we are not chosen, and enough others exist.

        The others include those of absent holders that are expected back (`Wants.awaited_holders`), but not
        the author's.
        """
        rules = self._rules
        placement = self._context.placement
        if not self._demand.is_backup_copy(record):
            return False
        if self._are_we_chosen(record):
            return False
        holders = (peer for peer, _ in placement.holders_with_sequences(record) if peer != record.signer)
        copies = placement.count_staying_disks(holders) + len(self._wants.awaited_holders(record))
        # Those copies may all be outdated, while a node that is shutting down hands us the latest version.
        is_version_held = bool(placement.staying_members(placement.other_holders(record)))
        return is_version_held and copies >= max(1, rules.settings.copies_of(record.kind))

    def _extra_bytes(self, record: Record) -> int:
        """Return how much more space the artifact takes once this version is complete."""
        freed_bytes = sum(held.size for held in self._versions.replaced_by(record))
        return max(0, record.size - freed_bytes)

    def _reserved_bytes(self, *, except_for: ArtifactKey) -> int:
        """Return the space that the last reading of the disk shows as free, but no backup copy may take.

        It is for downloads that have finished since or are running, and a wanted model that found no room.
        """
        other_downloads = (pull for pull in self._context.transfer.pulls() if pull.record.key != except_for)
        downloading_bytes = sum(self._extra_bytes(pull.record) for pull in other_downloads)
        return self._unmeasured_bytes + downloading_bytes + self._needed_for_own_work()

    def _needed_for_own_work(self) -> int:
        """Return the size of the largest wanted model whose download has failed on our disk."""
        largest = 0
        for _, record, _ in self._context.transfer.progress.refused():
            if KINDS[record.kind].essential and not self._demand.is_backup_copy(record):
                largest = max(largest, record.size)
        return largest

    # --- inputs -----------------------------------------------------------------------------------

    def on_download_complete(self, record: Record, now: float) -> None:
        """Handle a complete download. Call this before it becomes visible."""
        self._unmeasured_bytes += self._extra_bytes(record)
        self.on_holders_changed(record, now)

    def on_holders_changed(self, record: Record, now: float) -> None:
        """Schedule a check of whether we are chosen for an artifact."""
        if record.key not in self._to_check and self._demand.is_backup_copy(record):
            self._to_check[record.key] = None
            self._check_at = min(self._check_at, now + _CHECK_DELAY)

    def on_member_up(self, peer: PeerId, now: float, *, was_awaited: bool) -> None:
        """Stop making the copies that were to replace those of a member that has returned."""
        context = self._context
        if was_awaited and not context.replica_map.knows_holdings(peer):
            # We started during its absence. Until it lists its copies, they would seem to be missing.
            self._learn_at = min(self._learn_at, now + _LEARNING_POLL)
            self._learn_until = now + _LEARNING_TIMEOUT
        for key in self._demand.requests():
            if self._versions.visible(key) is not None:
                continue  # Our copy is made already.
            if not context.replica_map.has_any_version(peer, key.hash):
                continue
            newest = context.catalog.get(key)
            if newest is not None and self.is_needless(newest):
                self._demand.forget(key)  # Drop the request, which came from another node's repair or stop.
                self._rules.rescan_artifact(newest, now)

    def on_copy_removed(self, removal: RemoveCopy, now: float) -> None:
        """Handle the removal of a visible version: if it was a surplus, start its `_COOLDOWN`."""
        if removal.cause is Cause.SURPLUS:
            surplus = _SurplusRemoval(removal.record.sequence, removed_at=now)
            put_newest(self._removed_as_surplus, removal.record.key, surplus, _MAX_COOLDOWNS)

    def end_cooldown(self, key: ArtifactKey) -> None:
        """Note that an artifact is no longer outranked, so that its return is no sign of a loop."""
        self._removed_as_surplus.pop(key, None)

    def on_disk_measured(self, now: float) -> Out:
        """Give up copies if the disk is short of space, and reconsider refused ones if it has room."""
        self._unmeasured_bytes = 0
        needed = self._needed_for_own_work()
        if any(self._rules.fits(kind, needed + size) for kind, size in self._smallest_refused.items()):
            self._smallest_refused.clear()
            self._rules.rescan(now)
        return self._make_room(needed, now)

    # --- giving copies up -------------------------------------------------------------------------

    def _make_room(self, needed: int, now: float) -> Out:
        """Propose removals of backup copies until `needed` more bytes would fit within the disk's limits.

        A model needs 5 GB, and 2 GB are left below the limit. So backup copies of at least 3 GB should go.
        Copies that are in the way but have too few other holders are noted for `problems`.

        Files that the store keeps only to build the next version cheaply are treated as free space, because
        the store deletes those earlier.
        """
        self._stuck = []
        refused_backup_bytes = min(self._smallest_refused.values(), default=0)
        if all(self._rules.fits(kind, needed + refused_backup_bytes) for kind in self._rules.kinds):
            return []
        out: Out = []
        proposed = 0
        still_needed = needed  # after the removals proposed so far; negative if they free more than that
        for record in self._removal_candidates():
            if proposed == _BATCH:
                break
            if not self._is_in_the_way(record, still_needed, refused_backup_bytes):
                continue
            removal = RemoveCopy(record, Cause.NO_ROOM, "this machine needs the room of its backup copies")
            if self._eviction.lacks_holders(removal, now):
                blocks_own_work = not self._rules.fits(record.kind, still_needed)
                if blocks_own_work and self._demand.is_backup_copy(record):
                    self._stuck.append(record)
                continue
            requests = self._eviction.release(removal, now)
            if requests:
                out += requests
                still_needed -= record.size
                proposed += 1
        return out

    def _is_in_the_way(self, record: Record, needed: int, refused_backup_bytes: int) -> bool:
        """Return whether a copy should go, so that `needed` bytes of this machine's own work fit.

        The copy of an ended artifact also gives way to the smallest backup copy that we have refused.
        """
        has_ended = self._context.catalog.is_unlisted(record.key)
        if has_ended:
            return not self._rules.fits(record.kind, needed + refused_backup_bytes)
        return not self._rules.fits(record.kind, needed)

    def _removal_candidates(self) -> list[Record]:
        """Return the copies that we hold only for others, in the order in which they should go.

        Ended artifacts come first, then the largest. Predecessors of our own databases are candidates too.
        """
        candidates = [
            record
            for record in self._context.inventory.versions()
            if self._guard.causes.is_held_for_others(record) and self._is_removable_alone(record)
        ]
        has_ended = self._context.catalog.is_unlisted
        return sorted(candidates, key=lambda record: (has_ended(record.key), record.size), reverse=True)

    def _is_removable_alone(self, record: Record) -> bool:
        """Return whether a version can be removed without also dropping an older one that we keep.

        Under `versions: 3`, removing the newest version would also drop the two before it, with no pledges
        for those. So they are proposed first, and the newest last.
        """
        claims = self._versions.claims_on(record)
        if Claim.NEWEST not in claims:
            return bool(claims & _KEPT_AS_OLDER_VERSION)
        for other_claims in self._versions.held_with_claims(record.key).values():
            if other_claims & _KEPT_FOR_ITSELF:
                continue  # That is `record` itself, or a version that stays without it.
            if other_claims & _KEPT_ALONG_WITH_NEWEST:
                return False
        return True

    def _reconsider_copy(self, key: ArtifactKey, now: float) -> Out:
        """Start a download if we are now chosen; otherwise cancel a needless one, or propose a removal.

        The placement rules prefer the holders of the latest versions (`policy/census.py`). So if there are
        too many copies, the most outdated one becomes the surplus.
        """
        newest = self._context.catalog.get(key)
        if newest is None or self._context.catalog.unlisted(newest):
            return []
        if not self._demand.is_backup_copy(newest):
            return []
        held = self._versions.claimed_versions(key)
        if self._are_we_chosen(newest):
            if not held and self._wants.wants_now(newest, now):
                return [WantChanged(newest, wanted=True, code="")]
            return []
        if not held:
            return self._cancel_needless_download(newest)
        if not self._rules.census_of(newest).copies:
            return []  # Under `copies: 0` no node is ever chosen, so we hold this copy for another reason.
        if self._is_in_cooldown(held[0], now):
            return []
        return self._propose_surplus_removals(key, held, now)

    def _cancel_needless_download(self, newest: Record) -> Out:
        """Cancel our first download of an artifact, if we volunteered for it and enough copies exist."""
        is_downloading = self._context.transfer.wanted(newest.key) is not None
        is_voluntary = is_downloading and not self._demand.is_requested(newest)
        if is_voluntary and self.is_needless(newest):
            return [WantChanged(newest, wanted=False, code="not_wanted")]
        return []

    def _is_in_cooldown(self, record: Record, now: float) -> bool:
        """Return whether this copy has come back within `_COOLDOWN` of its removal as a surplus."""
        last_removal = self._removed_as_surplus.get(record.key)
        if last_removal is None or now >= last_removal.removed_at + _COOLDOWN:
            return False
        is_growing_file = KINDS[record.kind].live
        return is_growing_file or record.sequence == last_removal.sequence

    def _propose_surplus_removals(self, key: ArtifactKey, held: Sequence[Record], now: float) -> Out:
        """Propose to remove those of our versions of an artifact that have enough other holders."""
        out: Out = []
        for record in held:
            if not self._is_removable_alone(record):
                continue
            removal = RemoveCopy(record, Cause.SURPLUS, "it has enough copies without this one")
            if not self._eviction.lacks_holders(removal, now):
                out += self._eviction.release(removal, now)
                self._to_check[key] = None  # Check again later, because a holder may refuse its pledge.
        return out

    def problems(self) -> list[Problem]:
        """Return a warning while the disk needs the room of copies that cannot go."""
        stuck = [record for record in self._stuck if self._context.inventory.holds(record)]
        if not stuck:
            return []
        copies = count_text(len(stuck), "backup copy", "backup copies")
        size = bytes_text(sum(record.size for record in stuck))
        text = (
            f"the disk is short of space, but keeps {copies} ({size}), such as {stuck[0].key.text}: "
            "no running lasting node that wants the data has it"
        )
        remedy = "start such a node, or end the data with `retire` or `withdraw` and run `gc --force` here"
        return [problem("backups_blocked", text, remedy)]

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """End the first wait for the others' holdings, and check the artifacts whose holders changed."""
        if now >= self._learn_at:
            self._end_learning_if_done(now)
        if now >= self._review_at:
            self._reviewed_at = now
            while self._postponed:
                self._rules.rescan_artifact(self._postponed.popitem()[0], now)
        if now < self._check_at:
            return []
        out: Out = []
        for key in list(islice(self._to_check, _BATCH)):
            del self._to_check[key]
            out += self._reconsider_copy(key, now)
        if self._to_check:
            # Two nodes that always requested pledges at the same moment would always refuse each other.
            jitter = 0.5 + self._context.rng.random()
            self._check_at = now + _CHECK_DELAY * jitter
        else:
            self._check_at = NEVER
        return out

    def _end_learning_if_done(self, now: float) -> None:
        """End the wait for the other members' holdings once all are known, or the time is up."""
        context = self._context
        others = [peer for peer in context.membership.alive() if peer != context.me]
        knows_all_holdings = bool(others) and all(context.replica_map.knows_holdings(peer) for peer in others)
        if knows_all_holdings or now >= self._learn_until:
            self._learn_at = NEVER
            self._rules.rescan(now)
        else:
            self._learn_at = now + _LEARNING_POLL

    @property
    def _review_at(self) -> float:
        return self._reviewed_at + _CHECK_DELAY if self._postponed else NEVER

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._learn_at, self._check_at, self._review_at)
