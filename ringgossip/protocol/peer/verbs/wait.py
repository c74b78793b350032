"""`wait`: wait until the newest obtainable version of a name is here.

The target version is fixed when the request begins, so an author that publishes faster than we download
cannot make the caller wait forever. The target only moves to an older version, if it has no live holder.
"""

from typing import Final

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.order import is_older, latest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import TimedOut
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.anti_entropy import FIRST_KIND
from ringgossip.protocol.catalog.choice import Slot
from ringgossip.protocol.core import NEVER, CheckCopy, Out
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.policy.eligibility import No
from ringgossip.protocol.policy.rules import OVERDUE
from ringgossip.protocol.requests.answers import Arrived, RollbackRequest, VersionsRequest, WaitRequest
from ringgossip.protocol.requests.tasks import Pause, Task
from ringgossip.protocol.routine.batches import FOLLOW_SECONDS

# For up to this many seconds after startup, a request first waits for a comparison of catalogs.
FIRST_EXCHANGE: Final = 10.0
# Other members' roots arrive within this time after the first, which may be from another newcomer.
_OTHER_ROOTS: Final = 0.1


def slot_of(request: WaitRequest | VersionsRequest | RollbackRequest) -> Slot:
    """Return the artifacts that a request is about."""
    return Slot(request.kind, request.origin or "", request.name)


def first_exchange(m: Machines, slot: Slot, deadline: float) -> Task[None]:
    """After startup, wait until the bucket and a member have had their say about a name."""
    tasks, end = m.tasks, min(deadline, m.started_at + FIRST_EXCHANGE)
    if out := m.bucket.awaited(slot.kind, slot.name, tasks.now):
        yield Pause(out, tasks.now)
    while m.bucket.is_reading(slot.kind, slot.name, tasks.now) and tasks.now < deadline:
        yield Pause([], deadline)
    settled_at = end
    while not m.was_caught_up and m.membership.seeds() and tasks.now < end:
        if slot.kind == FIRST_KIND and m.admission.has_models():
            return  # The comparisons go on for as long as ended records arrive.
        settled_at = min(settled_at, tasks.now + _OTHER_ROOTS) if m.anti_entropy.is_settled() else end
        if tasks.now >= settled_at:
            m.was_caught_up = True
        else:
            yield Pause([], settled_at)


def newest_records(m: Machines, slot: Slot, deadline: float) -> Task[None]:
    """Wait for the routine versions of a name that this node would otherwise hear of with its next batch."""
    if out := m.batches.follow(m.choice.listed(slot), m.tasks.now):
        yield Pause(out, m.tasks.now)
    while m.tasks.now < (until := min(deadline, m.batches.awaited_until())):
        yield Pause([], until)


def ask(m: Machines, record: Record) -> Out:
    """Request this version of an artifact, or a later one. Idempotent."""
    if m.rules.is_asked(record):
        return m.fetching.claim(record)
    return m.fetching.fetch(record, PRIORITIES.index("normal"), None, m.tasks.now)[1]


def is_intact(m: Machines, ticket: int, record: Record, deadline: float) -> Task[bool]:
    """Return whether our copy has the published bytes; False also if hashing it outlasts `deadline`."""
    intact: bool = yield Pause([CheckCopy(ticket, record, deadline - m.tasks.now)], NEVER, awaits_result=True)
    return intact


def wait(m: Machines, ticket: int, request: WaitRequest) -> Task[Arrived]:
    """Return a version that can be read here, with the newer one that is missing, if any."""
    slot = slot_of(request)
    deadline = m.tasks.now + request.timeout
    above = request.newer_than or 0
    yield from first_exchange(m, slot, deadline)
    is_live = KINDS[slot.kind].live
    target: Record | None = None
    while True:
        if is_live:
            yield from newest_records(m, slot, deadline)
        listed = m.choice.listed(slot)
        best = m.choice.winning_version(listed)
        if target is None or best is None or is_older(best, target) or target.sequence <= above:
            target = best
        wanted = _wanted(listed, best)

        local = latest(map(m.choice.readable, listed))
        if local is not None and local.sequence <= above:
            local = None
        if local is not None and local == m.versions.visible(local.key):
            if claim := m.fetching.claim(local):
                yield Pause(claim, m.tasks.now)
                continue
            # Hash our copy only if it could be the answer.
            could_answer = _reaches(local, target) or m.tasks.now >= deadline or _is_refused(m, wanted)
            is_usable = False
            if could_answer:
                is_usable = yield from is_intact(m, ticket, local, deadline)
            if local != m.versions.visible(local.key):
                continue  # It was lost or replaced during the check.
            if not is_usable:
                if listed != m.choice.listed(slot):
                    continue
                local = None
        if local is not None and _reaches(local, target):
            return _arrival(m, slot, local, newest=listed[0], best=best)

        now = m.tasks.now
        if wanted is None or wanted.sequence <= above:
            out = m.flags.expect(ArtifactKey(*slot), above + 1)
        else:
            out = ask(m, wanted)
        is_pointless = local is not None and _is_refused(m, wanted)
        if now < deadline and not is_pointless:
            yield Pause(out, min(deadline, now + FOLLOW_SECONDS / 2) if is_live else deadline)
            continue

        if out:
            yield Pause(out, now)  # The request outlasts this call.
        if local is not None and wanted is not None:
            return Arrived(local, wanted, m.explainer.why_not_here(wanted, now))
        why = _why_not(m, slot, wanted, above)
        raise TimedOut(f"{slot.kind} {slot.name} is not here after {request.timeout:g} s: {why}")


def _reaches(local: Record, target: Record | None) -> bool:
    return target is None or not is_older(local, target)


def _arrival(m: Machines, slot: Slot, local: Record, *, newest: Record, best: Record | None) -> Arrived:
    """Return the answer for a copy that reaches the target, with any doubt that it is the newest."""
    now = m.tasks.now
    if best != newest and is_older(local, newest):
        return Arrived(local, newest, "no living node holds it")
    if m.bucket.is_reading(slot.kind, slot.name, now):
        return Arrived(local, why="the bucket may have a later version, but is still being read")
    if m.rules.is_overdue(local):
        return Arrived(local, why=f"{local.key.text} may have expired: {OVERDUE}")
    return Arrived(local, why=m.bucket.first_read_warning(now))


def _wanted(listed: list[Record], best: Record | None) -> Record | None:
    """Return the chosen author's newest version. If no live node holds it, an older one is downloaded."""
    return next((record for record in listed if best is None or record.key == best.key), None)


def _is_refused(m: Machines, record: Record | None) -> bool:
    """Return whether this node's rules keep a version out, so that waiting is pointless."""
    verdict = None if record is None else m.rules.wanting_of(m.me, record, asked=True)
    return isinstance(verdict, No) and verdict.code != "storage_group"


def _why_not(m: Machines, slot: Slot, wanted: Record | None, above: int) -> str:
    if wanted is None:
        ended = [record for record in m.choice.records(slot) if slot.origin or m.catalog.hides_older(record)]
        if ended and m.catalog.has_ended_with_history(ended[0]):
            return "it is expired; `ringgossip versions` shows whether a copy is left for `rollback`"
        return f"it is {m.catalog.unlisted(ended[0])}" if ended else "no node has published it"
    if wanted.sequence <= above:
        return f"version {wanted.sequence} is the newest"
    return m.explainer.why_not_here(wanted, m.tasks.now)
