"""Reactions to the records that this node signs: publications, rollbacks and pins.

`m.authorship` signs a record, and the driver writes it to disk. Only then does it enter the catalog, like a
peer's record in `on_records.py`, and is its version pushed to the first peers. Throughout, `before` is the
artifact's record that the new one replaces.
"""

from collections.abc import Iterable
from dataclasses import replace

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import MAX_SEQUENCE, ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.protocol.catalog.rollback import FROM_TREE, is_rollback, rollback_draft
from ringgossip.protocol.core import (
    LINK,
    Drop,
    NeedLink,
    Out,
    Published,
    PublishRefused,
    Send,
)
from ringgossip.protocol.peer import on_copies, on_records
from ringgossip.protocol.peer.machines import Machines
from ringgossip.wire.messages import News


def on_record_persisted(m: Machines, record: Record, now: float) -> Out:
    """Handle a persisted record. If it is our own, admit and announce it."""
    ticket = m.authorship.record_persisted(record)
    if ticket is None:
        return []  # No publication waits for this record: a peer has sent it, for example.
    before = m.catalog.get(record.key)
    is_newer = before is None or before.sequence < record.sequence
    # No record can be numbered above `MAX_SEQUENCE`. There ours may replace one with the same number: the
    # catalog breaks the tie.
    may_win_tie = record.sequence == MAX_SEQUENCE
    if is_newer or may_win_tie:
        m.catalog.admit(record)
    if m.catalog.get(record.key) != record:
        # While our version 4 was being written, a peer sent us version 9, which we had signed before we lost
        # our disk. Sign ours again with a higher number.
        return m.authorship.renumber_overtaken(record.key)
    out: Out = []
    has_new_content = before is not None and before.root != record.root
    if has_new_content:
        # A new file has taken the name, so forget our flags about the previous one (`persisted_flags.py`).
        out += m.flags.forget_detached(record.key)
        out += m.flags.forget_overtaken(record.key)
    if _has_no_content_to_spread(m, record):
        out += on_records.on_record_admitted(m, record, before, None, now)
    else:
        out += _on_version_published(m, record, before, now)
    out.append(Published(ticket, record, unchanged=False))
    # An artifact's records are written one at a time, so another publication may be waiting for this one.
    out += m.authorship.start_next(record.key)
    return out


def _has_no_content_to_spread(m: Machines, record: Record) -> bool:
    """Return whether our record is a withdrawal, or only amends a version that we no longer hold."""
    if record.withdrawn:
        return True
    return m.authorship.is_amending(record.key) and not m.inventory.holds_content(record)


def _on_version_published(m: Machines, record: Record, before: Record | None, now: float) -> Out:
    """Make a version of ours visible, and push it to the first peers."""
    out: Out = []
    visible = m.versions.visible(record.key)
    is_content_visible = visible is not None and visible.root == record.root
    is_pulled = is_rollback(record) and FROM_TREE not in record.metadata
    if not is_pulled or is_content_visible:  # A rollback to other content is pulled below.
        out += on_copies.on_copy_added(m, record, now)
    out += m.transfer.superseded(record, now)
    out += on_records.on_record_admitted(m, record, before, None, now)
    if is_pulled:
        out += m.older_versions.offer_rollback(record, m.placement.rollback_sources(record))
        _code, pull_effects = m.fetching.pull(record, PRIORITIES.index("high"), None, now)
        out += pull_effects
    out += _push(m, record, now)
    return out


def _push(m: Machines, record: Record, now: float) -> Out:
    """Choose the first peers that should pull our new version, and track whether it reaches them."""
    out: Out = []
    targets, refusals = m.target_selection.push_targets(record, now)
    is_update_of_growing_file = record.is_routine
    if is_update_of_growing_file:
        # `on_record_admitted` has already passed it to `announcing`. Track only the peers that it notifies.
        targets = [peer for peer in targets if m.announcing.is_notified(peer, record)]
    else:
        out += _announce(m, record, targets)
    out += refusals
    names = [m.membership.name_of(peer) for peer in targets]
    return out + m.pushes.on_push_started(record, m.rules.plan(record.kind).name, names, now)


def _announce(m: Machines, record: Record, targets: Iterable[PeerId]) -> Out:
    """Send a record to its push targets, or open links to them, so that they pull immediately."""
    news = News((record.packed,))
    catalog_set = m.catalog.set_of(record)
    out: Out = []
    for peer in targets:
        if not m.knows_set(peer, catalog_set):
            continue
        if m.dialing.linked(peer):
            out.append(Send(peer, news, LINK))
        else:
            out.append(NeedLink(peer))
    return out


def roll_back(
    m: Machines,
    ticket: int,
    target: Record,
    current: Record,
    now: float,
    partners: bytes = b"",
    *,
    overrides_file: bool = True,
    saved_at: float | None = None,
) -> Out:
    """Publish the content of `target` in place of the version `current`; answered like `publish`.

    We saved `model.pth` and `optimizer.pth` as version 7, and overwrote both with a bad version 8. The user
    rolls back. This is called for each file, and publishes the bytes of 7 (`target`) as version 9.

    - `partners` names the other files of the save (`pack_save`), so that readers get the two together.
      With `saved_at`, they also have one time of publication.
    - With `overrides_file`, version 9 notes the content of 8, which is still in the user's folder, so that
      finding it there does not undo the rollback. A job that resumes from an earlier step passes False: it
      will write those bytes again, and they must then be published.
    """
    own_key = target.key._replace(origin=m.name)
    out: Out = []
    # The inventory may still list our version 7, whose file was overwritten. It cannot supply the bytes of 9.
    for record in m.versions.drop_overwritten(own_key, target.root):
        out.append(Drop(record))
        out += on_copies.on_copy_dropped(m, record, now)
    overridden = m.catalog.get(own_key) if overrides_file else None
    draft = rollback_draft(ticket, target, current, overridden, m.clock.wall(now), partners)
    if partners and saved_at is not None:
        draft = replace(draft, attrs=draft.attrs._replace(published_at=int(1000 * m.clock.wall(saved_at))))
    out += m.authorship.publish(draft, now)
    return out


def pin(m: Machines, ticket: int, key: ArtifactKey, pinned: bool, now: float) -> Out:
    """Set or clear a pin; `Published` or `PublishRefused` answers. An author signs it for all nodes."""
    record = m.catalog.get(key)
    if record is None:
        return [PublishRefused(ticket, "no node has published it: see `ringgossip artifacts`")]
    if pinned and m.catalog.unlisted(record) and m.versions.visible(key) is None:
        return [PublishRefused(ticket, f"it is {m.catalog.unlisted(record)}, and no copy is here")]
    out = m.flags.pin(key, pinned)
    if pinned and key.origin != m.name:  # An author has deleted or offloaded its file on purpose.
        out += m.flags.forget_eviction(key)
        m.rules.rescan_artifact(record, now)
    m.expiry.schedule_sweep_for(record, now)
    m.keep.on_artifact_changed(key, now)
    m.eviction.on_pin_changed(now)
    # Only the author can sign a pin into the record. Any other node's pin is local, and is complete already.
    if key.origin == m.name:
        out += m.authorship.pin(ticket, record, pinned, now)
    else:
        out.append(Published(ticket, record, unchanged=True))
    return out
