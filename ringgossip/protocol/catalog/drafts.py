"""What a new record of ours takes from the one before it: terms, times, and a database's epoch.

A database that is recreated under its old name starts a new epoch, so that holders keep the last version of
the earlier epoch (`content/descent.py`).
"""

from dataclasses import replace
from operator import attrgetter

from ringgossip.content.catalog import Unlisted
from ringgossip.content.order import position
from ringgossip.content.record import EPOCH, Record, VersionAttributes, is_jsonl_metadata, without_epoch
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.cluster_clock import MAX_SKEW
from ringgossip.protocol.core import Draft

_CLOCK_DOUBT = 5000  # milliseconds by which the clocks of two working machines may differ


def draft_of(ticket: int, record: Record) -> Draft:
    """Return a draft that republishes this record."""
    return Draft(
        ticket, record.kind, record.name, record.size, record.chunk_size, record.root, record.metadata,
        record.withdrawn, attrs=record.attrs, has_runs=bool(record.attrs.resumed_at),
    )  # fmt: skip


def with_offload_mark(draft: Draft) -> Draft:
    """Give offloaded games their own mark. Their epoch protects them, so `attrs.offloaded` stays unset."""
    if not draft.attrs.offloaded or not KINDS[draft.kind].has_games:
        return draft
    return replace(draft, attrs=draft.attrs._replace(offloaded=False, has_offloaded_games=True))


def following(known: Record, draft: Draft, unlisted: Unlisted, *, is_ended_by_mirror: bool = False) -> Draft:
    """Complete a draft with what it inherits from our newest record, which may be newer than the draft.

    `is_ended_by_mirror` matters if that was another trainer's mirror, which leaves no trace in `known`.
    """
    # A renamed file's old name is withdrawn, but keeps its history.
    is_old_name = known.withdrawn and known.attrs.renamed
    has_ended = unlisted in (Unlisted.WITHDRAWN, Unlisted.EXPIRED) and not is_old_name
    attrs = _with_history(known, draft.attrs, has_ended)._replace(
        history_from=draft.attrs.history_from and _history_from(known, has_ended and not is_ended_by_mirror),
        deleted_games=known.attrs.deleted_games + draft.deletion.games,
        deleted_since=max(known.attrs.deleted_since, draft.deletion.since),
    )
    if not (draft.withdrawn or has_ended):
        attrs = attrs._replace(offloaded=_is_offloaded(known, draft))
    if draft.amends:
        attrs = _of_amendment(known, draft, attrs)
    elif not known.withdrawn:
        attrs = _of_successor(known, draft, attrs)
    draft = replace(draft, attrs=_sparing_offloaded(known, draft, attrs))
    if draft.amends or draft.withdrawn:  # These have no content of their own.
        return replace(
            draft, size=known.size, chunk_size=known.chunk_size, root=known.root, metadata=known.metadata
        )
    return draft


def _with_history(known: Record, attrs: VersionAttributes, has_ended: bool) -> VersionAttributes:
    """Carry on what every record of a name repeats: when it last ended, its author's runs, its cutoff."""
    before = known.attrs
    attrs = attrs._replace(
        since=known.sequence if has_ended else before.since,
        resumed_from=before.resumed_from,
        resumed_at=before.resumed_at,
        earlier_runs=before.earlier_runs,
        has_offloaded_games=attrs.has_offloaded_games or (before.has_offloaded_games and not has_ended),
    )
    if before.cutoff > attrs.cutoff and attrs.series in (0, before.series):
        return attrs._replace(series=before.series, cutoff=before.cutoff, cutoff_count=before.cutoff_count)
    return attrs


def _history_from(known: Record, has_ended: bool) -> int:
    """A script clears its folder by mistake, and saves the same names again: the history spans that gap."""
    is_ended_by_mirror = known.withdrawn and (known.attrs.history_from or known.attrs.undoable)
    if has_ended and not is_ended_by_mirror:
        return known.sequence + 1
    return known.attrs.history_from or known.attrs.since + 1


def _is_offloaded(known: Record, draft: Draft) -> bool:
    """Return whether the new record carries the mark of an offload, which belongs to the content."""
    if draft.root == known.root:
        return known.attrs.offloaded or draft.attrs.offloaded
    if draft.amends:
        return known.attrs.offloaded  # It was drafted for an older version, and gets the content of `known`.
    return draft.attrs.offloaded


def _of_amendment(known: Record, draft: Draft, attrs: VersionAttributes) -> VersionAttributes:
    """An amendment changes the terms, and keeps the times and the position of the publication."""
    before = known.attrs
    if draft.root != known.root:
        # `unpin` has waited behind a `publish`. The new version must not get the old one's lifetime or save.
        attrs = before._replace(pinned=attrs.pinned)
    return attrs._replace(
        since=max(attrs.since, draft.attrs.since),
        # `withdraw --up-to` ends that part of the history too.
        history_from=attrs.history_from
        and (draft.attrs.since + 1 if draft.attrs.since > attrs.since else attrs.history_from),
        published_at=before.published_at or attrs.published_at,
        modified_ns=before.modified_ns,
        preexisting=before.preexisting,
        position=before.position or attrs.position,
        renamed=before.renamed or (attrs.renamed and draft.root == known.root),  # It belongs to the content.
    )


def _of_successor(known: Record, draft: Draft, attrs: VersionAttributes) -> VersionAttributes:
    """A new version keeps the pin. A withdrawal also keeps what later decisions need of the last version."""
    before = known.attrs
    attrs = attrs._replace(pinned=attrs.pinned or before.pinned)
    if attrs.expired and attrs.series:  # The name may return, as a copy or with a file added.
        modified_ns = before.modified_ns if known.is_folder else 0
        return attrs._replace(position=position(known)[0], modified_ns=modified_ns)
    if draft.withdrawn and not attrs.expired and known.expires_at:
        # Keep the original expiry time, so that withdrawing does not delay the removal of replicas.
        return attrs._replace(published_at=before.published_at, lifetime=before.lifetime)
    return attrs


def _sparing_offloaded(known: Record, draft: Draft, attrs: VersionAttributes) -> VersionAttributes:
    """Keep a name from expiring while it has an offloaded version: only listed names are repaired."""
    before = known.attrs
    is_same_offload = attrs.offloaded and (draft.amends or draft.root == known.root)
    last_offloaded = before.last_offloaded
    if before.is_offloaded_for_good and not is_same_offload:
        last_offloaded = known.sequence
    ends_name = draft.withdrawn and not attrs.renamed
    if last_offloaded > attrs.since and not ends_name:
        return attrs._replace(last_offloaded=last_offloaded).without_expiry()
    attrs = attrs._replace(last_offloaded=0)
    if is_same_offload and before.is_exempt and not attrs.given_lifetime:
        return attrs.without_expiry()  # A rule that came after the offload does not end it.
    return attrs


def with_epoch(known: Record | None, draft: Draft, sequence: int, is_source_gone: bool) -> Draft:
    """Mark a database's draft with its epoch: the sequence that began it, or nothing for the first.

    `is_source_gone`: the file of `known` was offloaded, or this data folder never had it.
    """
    if not KINDS[draft.kind].has_games or draft.amends or draft.withdrawn:
        return draft
    metadata = without_epoch(draft.metadata)
    before = None if known is None else known.metadata.get(EPOCH)
    is_new = known is not None and (draft.recreated or (is_source_gone and known.root != draft.root))
    if is_jsonl_metadata(draft.kind, draft.metadata):
        # The store names the epochs of JSON Lines. A restored one continues an epoch whose end it has lost.
        stem = str(draft.metadata.get(EPOCH)).partition("+")[0]
        if before is None:
            return draft
        is_other_file = str(before).partition("+")[0] != stem
        metadata[EPOCH] = f"{stem}+{sequence}" if is_new or is_other_file else before
    elif is_new or before is not None:
        follows_lines = isinstance(before, str)
        metadata[EPOCH] = sequence if is_new or follows_lines else before
    return replace(draft, metadata=metadata)


def with_beginning(known: Record | None, draft: Draft, *, is_lost: bool, is_source_gone: bool) -> Draft:
    """Mark games with the time at which their file began, and with the rotations before it.

    `is_lost`: this data folder never had `known`. `is_source_gone` also holds if it has offloaded that.
    """
    if not KINDS[draft.kind].has_games:
        return draft
    attrs = draft.attrs
    if known is None:
        return _begun(draft, attrs.published_at, rotations=0)
    before = known.attrs
    if draft.amends or draft.withdrawn:
        return _begun(draft, before.began_at, rotations=before.rotations)
    has_replaced_file = is_source_gone or (draft.begins_anew and not before.renamed)
    if known.root == draft.root or not (is_lost or has_replaced_file):
        later = max(before, attrs, key=attrgetter("began_at"))
        return _begun(draft, later.began_at, rotations=later.rotations)
    if is_lost and is_begun_apart(attrs, before.began_at):
        return draft  # We had begun it before we heard of `known`.
    began_at = max(before.began_at + 1, attrs.resumed_at or attrs.published_at)
    return _begun(draft, began_at, rotations=0 if is_lost else before.rotations + 1)


def _begun(draft: Draft, began_at: int, *, rotations: int) -> Draft:
    return replace(draft, attrs=draft.attrs._replace(began_at=began_at, rotations=rotations))


def is_begun_apart(attrs: VersionAttributes, lost_began_at: int) -> bool:
    """Return whether our file has a `began_at` of its own, and not one that a restore has brought back."""
    if attrs.began_at in (0, lost_began_at):
        return False
    return attrs.began_at > lost_began_at or attrs.began_at >= attrs.resumed_at  # The clock may be behind.


def has_earlier_epoch(record: Record) -> bool:
    """Return whether `with_epoch` has marked a version. Old records of JSON Lines may lack it."""
    return "+" in str(record.metadata[EPOCH]) if record.is_jsonl else EPOCH in record.metadata


def is_leftover(attrs: VersionAttributes, current: Record) -> bool:
    """Return whether a file with these times was found at startup, and must not displace `current`."""
    if not attrs.preexisting:
        return False
    theirs = current.attrs
    if attrs.modified_ns // 10**6 > attrs.published_at + 1000 * MAX_SKEW:
        return True  # Its time is in the future, and so says nothing about its age.
    if theirs.preexisting:  # Both files predate their nodes' starts, so compare mtimes, not start order.
        return attrs.modified_ns <= min(theirs.modified_ns, 10**6 * theirs.published_at)
    # Old records have no publication time. Keep their version current: that does less harm,
    # because the next change to our file replaces it anyway.
    return not theirs.published_at or attrs.modified_ns // 10**6 < theirs.published_at


def is_found_again(known: Record, draft: Draft) -> bool:
    """Return whether a draft is the file of our newest version, which the first scan has found unchanged."""
    is_only_found = draft.attrs.preexisting and not (draft.revive or draft.amends or draft.forced)
    is_equal = known.root == draft.root and known.metadata == dict(draft.metadata)
    return is_only_found and is_equal and known.attrs.published_at > 0 and not draft.attrs.partners


def restating(known: Record, draft: Draft) -> Draft:
    """Return a draft that signs a publication again, with its times, its rank and its save.

    A trainer loses its data folder, and keeps its checkpoints. They are no new saves: each must still name
    its partners, which readers compare by time, and must neither pass nor fall behind another trainer's.
    """
    before = known.attrs
    attrs = draft.attrs._replace(
        published_at=before.published_at,
        modified_ns=before.modified_ns,
        lifetime=before.lifetime,  # It counts from `published_at`, so a shorter one may be over already.
        lifetime_from=before.lifetime_from,
        position=before.position or draft.attrs.position,
        partners=before.partners,
    )
    return replace(draft, attrs=attrs, stamp=known.stamp, is_undated=False)


def takes_name_back(ours: Record, latest: Record | None) -> bool:
    """Return whether saving the content of our version once more would replace another author's.

    Trainer A promotes a good model, and trainer B a bad one under the same name. A then copies the good one
    back. Its own record has those bytes already, but readers get B's until A signs them again. A `rollback`
    is not replaced like that: its record does not say whose content it has rejected, and it may be ours.
    """
    if latest is None or latest.root == ours.root or KINDS[ours.kind].live:
        return False
    return not is_rollback(latest)


def has_gone_back(draft: Draft, known: Record) -> bool:
    """Return whether a finished file is older than the one from which we made our newest version."""
    if known.withdrawn or KINDS[known.kind].live or is_rollback(known):
        return False
    return draft.attrs.modified_ns < min(known.attrs.modified_ns, 10**6 * known.attrs.published_at)


def is_clearly_later(other: Record, ours: Record, wall: float) -> bool:
    """Return whether the clocks say that `other` is the later of two versions that no stamp relates."""
    if not ours.attrs.published_at or is_leftover(other.attrs, ours):
        return False
    # A pin publishes an expired file again, which is no new save.
    theirs = other.attrs.saved_at if other.attrs.pinned and other.attrs.since else other.attrs.published_at
    return ours.attrs.published_at + _CLOCK_DOUBT < theirs <= 1000 * wall + _CLOCK_DOUBT
