"""Decide which versions a drain (`drain.py`) must secure before this node leaves.

The drain covers our newest copy of each artifact, and the older ones that no later version can replace. Each
gets a `DrainItem`. Versions that have ended, or need no copies, are exempt.

Every stop of the peer runs a drain too, but has only seconds. So if very many versions have enough announced
copies, a stop covers a sample of them. It covers the rest only if the holders fail to pledge that sample.

The next version of an ordinary model simply replaces it. But an old version of a database, a log or an
offloaded file may have data that no later one has, so it may need copies too (`is_replicated_when_old`).
"""

from collections.abc import Hashable, Iterable
from functools import cache
from itertools import islice
from typing import Final

from ringgossip._base.passes import rest_after
from ringgossip.content.pointers import is_saved_pointer, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.shards import save_of
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.required_copies import Copy, Holder, are_enough
from ringgossip.protocol.replicas.redundancy.drain_state import (
    DrainItem,
    DrainRun,
    SampledGroup,
    linked_and_staying,
    purpose_of,
)
from ringgossip.protocol.replicas.redundancy.older_version_repair import is_replicated_when_old
from ringgossip.protocol.replicas.redundancy.repair import Repair
from ringgossip.protocol.replicas.removal.guard import Guard

_SAMPLE: Final = 32  # versions that a stop checks of each `SampledGroup`


class DrainCoverage:
    """Creates the items of a `DrainRun`, and says which of them still need copies."""

    def __init__(
        self, context: Context, *, guard: Guard, older_versions: OlderVersionLookup, repair: Repair
    ) -> None:
        self._context = context
        self._rules = context.rules
        self._placement = context.placement
        self._versions = context.versions
        self._older_records = context.older_records
        self._guard = guard
        self._older_versions = older_versions
        self._repair = repair

    # --- creating items -----------------------------------------------------------------------------

    def cover_holdings(self, run: DrainRun, now: float, *, is_stop: bool) -> None:
        """Cover the versions that we hold, our own first. A stop covers only a sample of very many."""
        to_cover = self._own_first(self._context.inventory.versions())
        holds_very_many = rest_after(len(to_cover)) > 0
        if is_stop and holds_very_many:
            to_cover = self._sample_for_stop(run, to_cover)
        for key in dict.fromkeys(record.key for record in to_cover):
            self.cover(run, key, now)

    def _own_first(self, records: Iterable[Record]) -> list[Record]:
        return sorted(records, key=lambda record: not self.is_own(record))

    def cover(self, run: DrainRun, key: ArtifactKey, now: float) -> None:
        """Replace the items of an artifact by the versions that we hold now."""
        old_items = run.items.get(key.hash, [])
        # These stand for other authors' versions, of which a shared folder here has an unpublished copy.
        originals = [item for item in old_items if item.is_original]
        unmatched = {item.record: item for item in old_items if not item.is_original}
        items = []
        for record, claims in self._context.versions.held_with_claims(key).items():
            is_exact = self._is_kept_exactly(record, claims)
            is_our_best_copy = bool(claims & (Claim.NEWEST | Claim.ONLY_ONE_LEFT))
            if not (is_exact or is_our_best_copy) or self._context.inventory.is_thin(record):
                continue
            item = unmatched.pop(record, None)
            if item is None:
                since = self._repair.short_since(key, now)
                item = DrainItem(record, since, is_exact, is_own=self.is_own(record))
            items.append(item)
            run.lacking_copies[item] = None
            run.pending[item] = None
        run.items[key.hash] = items + originals
        for obsolete in unmatched.values():
            self.clear_open_work(run, obsolete)
        run.recount_now(key.hash, now)

    def _is_kept_exactly(self, record: Record, claims: Claim) -> bool:
        """Return whether we keep an older version for which no later one can stand in.

        These versions qualify:

        - A predecessor.
        - One of a model's last N versions, which its author asks to keep with `versions: N`.
        - A file of the last whole save (`Placement.is_of_last_whole_save`).
        """
        if Claim.PREDECESSOR in claims:
            return True
        is_growing_file = KINDS[record.kind].live
        if is_growing_file:
            return False  # The next version has all its data.
        # When `keep:` evicts the newest version, older ones lose `LAST_VERSIONS`. One that is still here
        # because a program has just requested it (a lease) may have been among those last N.
        is_orphan = Claim.LEASED in claims and self._context.versions.visible(record.key) is None
        is_last_whole = Claim.UNDO in claims and self._placement.is_of_last_whole_save(record)
        return is_orphan or Claim.LAST_VERSIONS in claims or is_last_whole

    def update_exactness(self, item: DrainItem) -> None:
        """Start over with a version if it turns out that no later one can stand in for it."""
        if item.is_exact or not is_replicated_when_old(item.record):
            return
        is_kept = self._context.versions.claims_on(item.record) & (Claim.NEWEST | Claim.PREDECESSOR)
        if is_kept and self._guard.needs_exact_version(item.record):
            item.is_exact = True
            item.asked.clear()
            item.answers.clear()
            item.offers.clear()

    def clear_open_work(self, run: DrainRun, item: DrainItem) -> None:
        """Remove an item from all lists of open work. Its next count puts it back where it belongs."""
        for table in (run.lacking_copies, run.pending, run.to_offer, run.window):
            table.pop(item, None)
        self._placement.short_in_drain.pop(item.record, None)

    # --- what needs copies --------------------------------------------------------------------------

    def is_exempt(self, record: Record) -> bool:
        """Return whether the drain may leave a version behind: it has ended, or needs no copies.

        Another node's ended version is not exempt if the user has pinned it here.
        """
        newest = self._context.catalog.get(record.key)
        if newest is None:
            return True
        ended = self._context.ended_versions
        if ended.unlisted_reason(record) or ended.is_expired_earlier_file(record):
            return self.is_own(record) or not self._context.flags.is_pinned(record.key)
        has_sequence_conflict = record != newest and record.sequence == newest.sequence
        if has_sequence_conflict and not is_replicated_when_old(record):
            return True  # Its author has signed another version with this sequence.
        if record.sequence <= self._older_records.last_ended_sequence(newest):
            return True  # Its name ended, and was published again.
        return self.target_copies(record) == 0

    def must_secure(self, item: DrainItem) -> bool:
        """Return whether the drain still has to secure an item.

        It need not if the version is exempt, or is gone from here with no later one to stand in. Nor if it is
        an old model of which the cluster has enough later versions, unless a part of the next save was lost.
        """
        record = item.record
        if not self._context.inventory.holds(record):
            # A node that relied on this version now relies on our later one.
            has_later = self._versions.held_sequence(record.key) > record.sequence
            if item.is_exact or not has_later:
                return False
        is_old_model = item.is_exact and not is_replicated_when_old(record)
        is_outnumbered = is_old_model and self._older_versions.has_enough_later_versions(record)
        if is_outnumbered and not self._placement.is_of_last_whole_save(record):
            return False
        return not self.is_exempt(record)

    def target_copies(self, record: Record) -> int:
        """Return a version's target number of copies."""
        target = self._rules.copies_for(record, is_own=self.is_own(record))
        if self._context.versions.is_predecessor(record):
            target = max(target, 1)  # even under `copies: 0`
        return target

    def is_own(self, record: Record) -> bool:
        return record.origin == self._context.name

    def is_earlier_reference(self, item: DrainItem) -> bool:
        """Return whether an item is an old version of a pointer or a shard index.

        Holders keep their old versions even without `versions: N`. The drain copies those where possible, but
        does not report them as lacking copies: the data that they name has items of its own.
        """
        claims = self._context.versions.claims_on(item.record)
        is_only_among_last_versions = Claim.LAST_VERSIONS in claims and Claim.PREDECESSOR not in claims
        if not is_only_among_last_versions or is_replicated_when_old(item.record):
            return False
        newest = self._context.catalog.get(item.record.key)
        if _names_other_files(item.record):
            return True
        return newest is not None and _names_other_files(newest)

    # --- a stop's sample ----------------------------------------------------------------------------

    def _sample_for_stop(self, run: DrainRun, held: list[Record]) -> list[Record]:
        """Return the versions that a stop covers, our latest first.

        Asking the trainer to pledge each of 200,000 old files would use up the time for the last games. So
        versions are grouped by the members that have announced a copy of them. If enough of a group's holders
        are connected and not leaving, only `_SAMPLE` of its versions are returned. `run.sampled` keeps the
        rest, for `cover_unconfirmed`.
        """
        covered: list[Record] = []
        run.sampled = []
        for holders, records in self._group_by_copies(run, held):
            if not self._would_suffice(run, records[0], holders):
                covered += reversed(records)
                continue
            group = self._draw_sample(holders, records)
            covered += group.sample
            if group.rest:
                run.sampled.append(group)
        return self._own_first(covered)

    def _draw_sample(self, holders: tuple[PeerId, ...], records: list[Record]) -> SampledGroup:
        """Split versions into the latest `_SAMPLE` that are not exempt, and all that are older than those."""
        latest_first = reversed(records)
        not_exempt = (record for record in latest_first if not self.is_exempt(record))
        sample = list(islice(not_exempt, _SAMPLE))
        rest = list(latest_first)  # what the sample has left of this iterator
        return SampledGroup(holders, sample, rest)

    def _group_by_copies(
        self, run: DrainRun, held: list[Record]
    ) -> list[tuple[tuple[PeerId, ...], list[Record]]]:
        """Group versions that have the same holders and need the same copies; return (holders, versions)."""
        staying = cache(self._placement.staying_members)
        groups: dict[tuple[tuple[PeerId, ...], Hashable], list[Record]] = {}
        for record in held:
            holders = tuple(self._context.replica_map.holders(record))
            roles: tuple[Copy, ...] = ()
            if not run.is_brief:
                # A trainer may want some of our games, and hold the others only as a backup.
                roles = tuple(self._placement.copies_on_nodes(record, staying(holders)))
            is_newest = self._context.catalog.get(record.key) == record
            traits = (record.kind, self.is_own(record), is_newest, roles, self._bucket_evidence(record))
            groups.setdefault((holders, traits), []).append(record)
        return [(holders, records) for (holders, _), records in reversed(groups.items())]

    def _bucket_evidence(self, record: Record) -> Holder:
        """Return what we know about the bucket's copy of this very version."""
        return self._placement.bucket.evidence(record, is_exact=True)

    def _would_suffice(self, run: DrainRun, record: Record, holders: Iterable[PeerId]) -> bool:
        """Return whether a version needs no other copies than the bucket's and those of these members."""
        copies = self._placement.copies_on_nodes(record, linked_and_staying(self._context, holders))
        copies.append(Copy(BUCKET, self._bucket_evidence(record)))
        target = max(1, min(self.target_copies(record), self._placement.max_copies(record.kind)))
        return are_enough(purpose_of(run, is_own=self.is_own(record)), copies, target=target)

    def cover_unconfirmed(self, run: DrainRun, now: float) -> None:
        """Cover the rest of each group whose holders have failed to confirm its sample.

        The trainer has announced 200,000 files, but has just died or is stopping too. The drain copies the
        sample to another node. That does nothing for the other files, so each now needs its own item.
        """
        groups = run.sampled
        run.sampled = []
        for group in groups:
            if self._can_rely_on_sample(run, group, now):
                run.sampled.append(group)
            else:
                for record in group.rest:
                    self.cover(run, record.key, now)

    def _can_rely_on_sample(self, run: DrainRun, group: SampledGroup, now: float) -> bool:
        """Return whether enough of a group's holders have confirmed its sample, or may yet do so."""
        items: list[DrainItem] = []
        for record in group.sample:
            items += [item for item in run.items[record.key.hash] if not item.is_original]
        has_time = now < min(run.deadlines.values())
        if has_time and any(item in run.pending and item.awaits_answer for item in items):
            return True
        confirming = (peer for peer in group.holders if _has_confirmed(peer, items))
        return self._would_suffice(run, group.rest[0], confirming)


def _names_other_files(record: Record) -> bool:
    """Return whether a version is a pointer, such as `latest`, or a shard index."""
    return bool(target_of(record) or save_of(record) or is_saved_pointer(record))


def _has_confirmed(peer: PeerId, items: Iterable[DrainItem]) -> bool:
    """Return whether a holder has pledged some of these versions, and refused none."""
    answers = [item.answers[peer] for item in items if peer in item.answers]
    return bool(answers) and all(answers)
