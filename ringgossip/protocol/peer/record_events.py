"""The events that users get when a record enters the catalog, or expires."""

from ringgossip.content.catalog import Unlisted
from ringgossip.content.order import is_older
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.events import (
    ArtifactAnnounced,
    ArtifactConflict,
    ArtifactExpired,
    ArtifactNotPermitted,
    ArtifactWithdrawn,
    AuthorChanged,
)
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Emit, Out
from ringgossip.protocol.peer.machines import Machines


def report_admission(m: Machines, record: Record, was_listed: bool, now: float) -> Out:
    """Emit the event for a record that entered the catalog."""
    artifact = record.key.text
    why_unlisted = m.catalog.unlisted(record)
    if not why_unlisted:
        return [Emit(ArtifactAnnounced(artifact, record.sequence, record.size))]
    if why_unlisted is Unlisted.EXPIRED:
        if not was_listed:
            return []  # We did not list it before either, so nothing has changed for our user.
        return [Emit(expiry_event(m, record))]
    out: Out = []
    if why_unlisted is Unlisted.NOT_PERMITTED:
        out += m.event_throttle.emit(record.origin, ArtifactNotPermitted(artifact, record.sequence), now)
    if record.withdrawn:
        out.append(Emit(ArtifactWithdrawn(artifact, record.sequence)))
    return out


def expiry_event(m: Machines, record: Record) -> ArtifactExpired:
    return ArtifactExpired(record.key.text, record.sequence, _restorable_sequence(m, record))


def _restorable_sequence(m: Machines, record: Record) -> int:
    """Return the version to which the user can roll back an expired artifact; 0 if there is none."""
    if not m.catalog.has_ended_with_history(record):
        return 0
    if record.attrs.renamed or is_bundle(record):
        return 0
    if record.withdrawn:
        return record.sequence - 1  # A tombstone has a number of its own, but no content.
    return record.sequence


def report_conflict(m: Machines, record: Record) -> Out:
    """Emit `ArtifactConflict` if this record conflicts with another author's, whose content differs."""
    conflict = m.catalog.conflict(record.kind, record.name)
    if conflict is None or record not in conflict:
        return []
    winner, loser = conflict
    if winner.root == loser.root:
        return []
    return [Emit(ArtifactConflict(record.kind, record.name, winner.origin, loser.origin))]


def report_author_change(m: Machines, record: Record, before: Record | None) -> Out:
    """Emit `AuthorChanged` if this record displaces another origin's as the current one."""
    if KINDS[record.kind].live or m.catalog.newer_author(record):
        return []
    others = [
        other
        for other in m.catalog.by_precedence(record.kind, record.name)
        if other.origin != record.origin and not m.catalog.unlisted(other)
    ]
    if not others:
        return []
    latest = others[0]
    if latest.root == record.root:
        return []  # Readers notice no change.
    if m.authorship.is_unaware_of_catalog and not m.versions.held_sequence(latest.key):
        return []  # A newcomer does not report the cluster's past.
    if before is not None and is_older(latest, before):
        return []  # this origin's previous version was already current
    return [Emit(AuthorChanged(record.kind, record.name, record.origin, latest.origin))]
