"""`gc`: remove the copies of artifacts that have ended, as far as the guard allows."""

from dataclasses import replace
from typing import Final

from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.protocol.core import Cause, Out, RemoveCopy
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.replicas.removal.guard import obstacle_text
from ringgossip.protocol.requests.answers import GcRequest, GcRow
from ringgossip.protocol.requests.tasks import Pause, Task

FORCE: Final = "--force removes it"
_PLEDGE_SECONDS: Final = 10.0  # How long each batch waits for other nodes to promise to keep their copies.
_BATCH_SIZE: Final = 200
_IN_USE: Final = "a `wait` or `rollback` has just asked for it; try again later"
_REASON: Final = "`gc` removed it"


def collect(m: Machines, request: GcRequest) -> Task[list[GcRow]]:
    """Return a row for each copy of an artifact that has ended and, with `force`, for the trash."""
    # Remove old versions first. Otherwise an outdated version could be left as the only local one.
    held = sorted(m.inventory.versions(), key=lambda record: record.sequence)
    unlisted = filter(m.ended_versions.unlisted_reason, held)
    ended = [record for record in unlisted if record not in request.users_files]
    # Sidecars can go only after their file.
    files = [record for record in ended if not is_bundle(record)]
    sidecar_bundles = [record for record in ended if is_bundle(record)]
    rows: list[GcRow] = []
    for batch in _batches(files) + _batches(sidecar_bundles):
        batch_rows = [_row_of(m, record) for record in batch]  # The removal changes what they say.
        obstacles = yield from _remove(m, batch, request)
        rows += [row._replace(obstacle=obstacles.get(row.record, "")) for row in batch_rows]
    if request.force:
        reported = {row.record for row in rows}
        rows += yield from _empty_trash(m, reported, dry_run=request.dry_run)
    return rows


def _row_of(m: Machines, record: Record) -> GcRow:
    is_newest = m.versions.visible(record.key) == record
    return GcRow(record, is_newest, m.ended_versions.unlisted_reason(record))


def _empty_trash(m: Machines, reported: set[Record], *, dry_run: bool) -> Task[list[GcRow]]:
    """Delete the trash, and return its rows.

    A version that a request has put back into the inventory stays. It gets no second row if it is `reported`.
    """
    unused = [record for record in m.trash.records() if not m.trash.is_recalled(record)]
    rows = [GcRow(record, is_newest=False, ended="history") for record in unused]
    for record in m.trash.records():
        if m.trash.is_recalled(record) and record not in reported:
            rows.append(GcRow(record, is_newest=False, ended="history", obstacle=_IN_USE))
    if dry_run:
        return rows
    for batch in _batches(unused):
        still_in_trash = (record for record in batch if record in m.trash)
        yield Pause(m.trash.delete(still_in_trash, _REASON), m.tasks.now)
    return rows


def _batches(records: list[Record]) -> list[list[Record]]:
    return [records[start : start + _BATCH_SIZE] for start in range(0, len(records), _BATCH_SIZE)]


def _remove(m: Machines, batch: list[Record], request: GcRequest) -> Task[dict[Record, str]]:
    """Remove the copies in `batch` that may go; return the others, each with the reason."""
    cause = Cause.FORCED_GC if request.force else Cause.GC
    deadline = m.tasks.now + _PLEDGE_SECONDS
    obstacles: dict[Record, str] = {}
    pending: list[Record] = []
    for record in _still_held(m, batch):
        obstacle = _why_kept(m, record, cause)
        if obstacle:
            obstacles[record] = obstacle
        else:
            pending.append(record)
    if request.dry_run:
        return obstacles  # A dry run requests no pledges, because they would be binding.

    while pending and m.tasks.now < deadline:
        out: Out = []
        for record in pending:
            out += m.eviction.release(RemoveCopy(record, cause, _REASON), m.tasks.now)
        yield Pause(out, deadline)
        pending = _still_held(m, pending)
    for record in pending:
        obstacles[record] = _why_kept(m, record, cause) or f"no other node pledged to keep it; {FORCE}"
    return obstacles


def _still_held(m: Machines, records: list[Record]) -> list[Record]:
    return [record for record in records if m.inventory.holds(record)]


def _why_kept(m: Machines, record: Record, cause: Cause) -> str:
    """Return why a copy must stay even if all other holders pledge theirs; empty if it may go."""
    removal = RemoveCopy(record, cause, _REASON, tuple(m.guard.other_holders(record)))
    obstacle_despite_force = m.guard.obstacle(replace(removal, cause=Cause.FORCED_GC), m.tasks.now)
    if obstacle_despite_force:
        return obstacle_text(obstacle_despite_force)
    obstacle = m.guard.obstacle(removal, m.tasks.now)
    if obstacle:
        return f"{obstacle_text(obstacle)}; {FORCE}"
    return ""
