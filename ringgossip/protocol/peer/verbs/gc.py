"""`gc`: remove the copies of artifacts that have ended, as far as the guard allows."""

from dataclasses import replace
from itertools import filterfalse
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
_BATCH: Final = 200
_IN_USE: Final = "a `wait` or `rollback` has just asked for it; try again later"
_REASON: Final = "`gc` removed it"


def collect(m: Machines, request: GcRequest) -> Task[list[GcRow]]:
    """Return a row for each copy of an artifact that has ended and, with `force`, for the trash."""
    # Remove old versions first. Otherwise an outdated version could be left as the only local one.
    held = sorted(m.inventory.versions(), key=lambda record: record.sequence)
    ended = [record for record in held if m.endings.ended(record) and record not in request.users_files]
    # Sidecars can go only after their file.
    files, bundles = list(filterfalse(is_bundle, ended)), list(filter(is_bundle, ended))
    rows: list[GcRow] = []
    for records in (*_batches(files), *_batches(bundles)):
        batch = [
            GcRow(record, m.versions.visible(record.key) == record, m.endings.ended(record))
            for record in records
        ]
        staying = yield from _remove(m, [row.record for row in batch], request)
        rows += [row._replace(obstacle=staying.get(row.record, "")) for row in batch]
    if request.force:
        trash = [record for record in m.trash.records() if not m.inventory.holds(record)]
        rows += [GcRow(record, False, "history") for record in trash]
        in_use = set(m.trash.records()).difference(row.record for row in rows)
        rows += [GcRow(record, False, "history", _IN_USE) for record in m.trash.records() if record in in_use]
        for records in () if request.dry_run else _batches(trash):
            yield Pause(m.trash.delete(filter(m.trash.__contains__, records), _REASON), m.tasks.now)
    return rows


def _batches(records: list[Record]) -> list[list[Record]]:
    return [records[start : start + _BATCH] for start in range(0, len(records), _BATCH)]


def _remove(m: Machines, batch: list[Record], request: GcRequest) -> Task[dict[Record, str]]:
    """Remove the copies in `batch` that may go; return the others, each with the reason."""
    cause, deadline = Cause.FORCED_GC if request.force else Cause.GC, m.tasks.now + _PLEDGE_SECONDS

    def obstacle(record: Record) -> str:
        removal = RemoveCopy(record, cause, _REASON, tuple(m.guard.other_holders(record)))
        if despite_force := m.guard.obstacle(replace(removal, cause=Cause.FORCED_GC), m.tasks.now):
            return obstacle_text(despite_force)
        found = m.guard.obstacle(removal, m.tasks.now)
        return f"{obstacle_text(found)}; {FORCE}" if found else ""

    batch = list(filter(m.inventory.holds, batch))
    staying = {record: why for record in batch if (why := obstacle(record))}
    # A dry run requests no pledges, because they would be binding.
    pending = [] if request.dry_run else [record for record in batch if record not in staying]
    while (pending := list(filter(m.inventory.holds, pending))) and m.tasks.now < deadline:
        out: Out = []
        for record in pending:
            out += m.eviction.release(RemoveCopy(record, cause, _REASON), m.tasks.now)
        yield Pause(out, deadline)
    return staying | {
        record: obstacle(record) or f"no other node pledged to keep it; {FORCE}" for record in pending
    }
