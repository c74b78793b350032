"""What a new record of ours takes from the one before it: terms, times, and a database's epoch.

An epoch is the run of versions that continue one database. A database that is begun again under its old name
starts a new one, so that holders keep the last version of the earlier epoch (`inventory.why_shrunk`).
"""

from dataclasses import replace

from ringgossip.content.catalog import Unlisted
from ringgossip.content.order import position
from ringgossip.content.record import EPOCH, Life, Record, is_forked, is_jsonl_name, without_epoch
from ringgossip.kinds import KINDS
from ringgossip.protocol.cluster_clock import MAX_SKEW
from ringgossip.protocol.core import Draft


def draft_of(ticket: int, record: Record) -> Draft:
    """Return a draft that republishes this record."""
    return Draft(
        ticket, record.kind, record.name, record.size, record.chunk_size, record.root, record.metadata,
        record.withdrawn, life=record.life,
    )  # fmt: skip


def following(known: Record, draft: Draft, unlisted: Unlisted) -> Draft:
    """Complete a draft with what it inherits from our newest record, which may be newer than the draft."""
    before = known.life
    has_ended = unlisted in (Unlisted.WITHDRAWN, Unlisted.EXPIRED) and not before.renamed
    life = draft.life._replace(since=known.sequence if has_ended else before.since)
    life = life._replace(
        resumed_from=before.resumed_from, resumed_at=before.resumed_at, earlier_runs=before.earlier_runs
    )
    if before.cutoff > life.cutoff and life.series in (0, before.series):
        life = life._replace(series=before.series, cutoff=before.cutoff, cutoff_count=before.cutoff_count)
    if not (draft.withdrawn or has_ended):
        is_same = draft.root == known.root
        is_inherited = before.offloaded and (is_same or draft.amends)
        life = life._replace(offloaded=is_inherited or (life.offloaded and (is_same or not draft.amends)))
    if draft.amends:
        life = life._replace(since=max(life.since, draft.life.since))
        published_at = before.published_at or life.published_at
        life = life._replace(published_at=published_at, modified_ns=before.modified_ns)
        life = life._replace(preexisting=before.preexisting, position=before.position or life.position)
    elif not known.withdrawn:
        life = life._replace(pinned=life.pinned or before.pinned)
        if life.expired and life.series:  # The name may return, as a copy or with a file added.
            modified_ns = before.modified_ns if known.is_folder else 0
            life = life._replace(position=position(known)[0], modified_ns=modified_ns)
        if draft.withdrawn and not life.expired and known.expires_at:
            # Keep the original expiry time, so that withdrawing does not delay the removal of replicas.
            life = life._replace(published_at=before.published_at, lifetime=before.lifetime)
    life = _sparing_offloaded(known, draft, life)
    if not (draft.amends or draft.withdrawn):
        return replace(draft, life=life)
    return replace(
        draft, size=known.size, chunk_size=known.chunk_size, root=known.root, metadata=known.metadata,
        life=life,
    )  # fmt: skip


def _sparing_offloaded(known: Record, draft: Draft, life: Life) -> Life:
    """Keep a name from expiring while it has an offloaded version: only listed names are repaired."""
    before = known.life
    is_same = life.offloaded and (draft.amends or draft.root == known.root)
    last = known.sequence if before.is_offloaded_for_good and not is_same else before.last_offloaded
    has_ended = last <= life.since or (draft.withdrawn and not life.renamed)
    life = life._replace(last_offloaded=0 if has_ended else last)
    is_exempt = not has_ended or (is_same and before.is_exempt and not life.given_lifetime)
    return life.without_expiry() if is_exempt else life


def with_epoch(known: Record | None, draft: Draft, sequence: int, is_source_gone: bool) -> Draft:
    """Mark a database's draft with its epoch: the sequence that began it, or nothing for the first.

    `is_source_gone`: the file of `known` was offloaded, or this data folder never had it.
    """
    if not KINDS[draft.kind].has_games or draft.amends or draft.withdrawn:
        return draft
    metadata, before = without_epoch(draft.metadata), None if known is None else known.metadata.get(EPOCH)
    is_new = known is not None and (draft.begun_again or (is_source_gone and known.root != draft.root))
    if is_jsonl_name(draft.kind, draft.name):
        # The store names the epochs of JSON Lines. A restored one continues an epoch whose end it has lost.
        stem = str(draft.metadata.get(EPOCH)).partition("+")[0]
        if before is None or str(before).partition("+")[0] != stem:
            return draft
        metadata[EPOCH] = f"{stem}+{sequence}" if is_new else before
    elif is_new or before is not None:
        metadata[EPOCH] = sequence if is_new else before
    return replace(draft, metadata=metadata)


def lacks_epoch(lost: Record, later: Record) -> bool:
    """Return whether a restored author has yet to begin an epoch after a version that it does not know."""
    is_same_epoch = KINDS[lost.kind].has_games and lost.metadata.get(EPOCH) == later.metadata.get(EPOCH)
    return is_same_epoch and is_forked(lost, later)


def is_leftover(life: Life, rival: Record) -> bool:
    """Return whether a file with these times was found at startup, and must not displace `rival`."""
    if not life.preexisting:
        return False
    theirs = rival.life
    if life.modified_ns // 10**6 > life.published_at + 1000 * MAX_SKEW:
        return True  # Its time is in the future, and so says nothing about its age.
    if theirs.preexisting:  # Both files predate their nodes' starts, so compare mtimes, not start order.
        return life.modified_ns <= min(theirs.modified_ns, 10**6 * theirs.published_at)
    # Records from older releases have no publication time. Keep their version current: that does less harm,
    # because the next change to our file replaces it anyway.
    return not theirs.published_at or life.modified_ns // 10**6 < theirs.published_at
