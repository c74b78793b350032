"""Keep `wait --all` from succeeding with older files while the only holder of a newer one is away."""

from collections.abc import Sequence
from typing import Final

import trio

from ringgossip.checkpoints.rules.mirror.resuming import supersedes
from ringgossip.content.record import Record
from ringgossip.errors import TimedOut
from ringgossip.folders.delivery.destination import Destination
from ringgossip.identity.certificate import allows
from ringgossip.protocol.replicas.redundancy.awaited_versions import Awaited
from ringgossip.runtime.engine import Engine

_POLL: Final = 0.5


async def wait_for_holders(
    engine: Engine, folders: Sequence[Destination], kind: str, deadline: float, *, set_aside: bool
) -> bool:
    """Wait until these folders need no version that is awaited; return whether that took any time.

    With `set_aside`, such versions are given up instead. Raises `TimedOut`.
    """
    if set_aside:
        engine.core.give_up_versions(awaited.record for awaited in _needed(engine, folders, kind))
    has_waited = False
    while needed := _needed(engine, folders, kind):
        now = trio.current_time()
        if now >= deadline:
            raise TimedOut(f"at the timeout, {needed[0].text(now)}")
        has_waited = True
        await trio.sleep_until(min(deadline, now + _POLL))
    return has_waited


def _needed(engine: Engine, folders: Sequence[Destination], kind: str) -> list[Awaited]:
    found = engine.core.query.awaited_versions(trio.current_time())
    return [
        awaited
        for awaited in found
        if awaited.record.kind == kind
        if any(_is_due(engine, folder, awaited.record) for folder in folders)
        if not _has_later_save(engine, awaited.record)
    ]


def _is_due(engine: Engine, folder: Destination, record: Record) -> bool:
    """Return whether a folder would get this version if it were here."""
    slot = folder.planner.slot_of(record.key)
    if slot is None or not allows(engine.certificate.reads, record.kind, record.name):
        return False
    entry = folder.planner.entry(slot)
    candidates = engine.core.query.delivery_candidates(slot, entry, trio.current_time(), all_here=True)
    return candidates[:1] == [record] and not folder.planner.satisfies(slot, record, exactly=False)


def _has_later_save(engine: Engine, record: Record) -> bool:
    query = engine.core.query
    if record.kind != "models":
        return False
    return any(supersedes(later, record) and not query.is_lost(later) for later in query.listed(record.kind))
