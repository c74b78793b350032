"""`wait`: wait until the newest obtainable version of a name is here.

The target version is fixed when the request begins, so an author that publishes faster than we download
cannot make the caller wait forever. The target only moves to an older version, if it has no live holder,
and none that is expected back (`replicas/redundancy/awaited_versions.py`).
"""

from typing import Final

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.order import is_older, latest
from ringgossip.content.record import Record
from ringgossip.errors import TimedOut
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.version_choice import ANY_AUTHOR, Slot
from ringgossip.protocol.core import NEVER, CheckCopy, Out
from ringgossip.protocol.interfaces.live import FOLLOW_SECONDS
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.policy.receiving_rules import Refusal
from ringgossip.protocol.policy.rules import OVERDUE
from ringgossip.protocol.requests.answers import Arrived, RollbackRequest, VersionsRequest, WaitRequest
from ringgossip.protocol.requests.tasks import Pause, Task

# For up to this many seconds after startup, a request first waits for a comparison of catalogs.
FIRST_EXCHANGE: Final = 10.0
# Other members' roots arrive within this time after the first, which may be from another newcomer.
_OTHER_ROOTS_DELAY: Final = 0.1


def slot_of(request: WaitRequest | VersionsRequest | RollbackRequest) -> Slot:
    """Return the artifacts that a request is about."""
    return Slot(request.kind, request.origin or ANY_AUTHOR, request.name)


def wait_for_catalog(m: Machines, slot: Slot, deadline: float) -> Task[None]:
    """After startup, wait until we know what the bucket and the members have of a name."""
    yield from _wait_for_bucket(m, slot, deadline)
    yield from _wait_for_comparison(m, slot, min(deadline, m.started_at + FIRST_EXCHANGE))


def _wait_for_bucket(m: Machines, slot: Slot, deadline: float) -> Task[None]:
    """Wait until the first read of the bucket has covered a name."""
    out = m.bucket.prioritise_name(slot.kind, slot.name, m.tasks.now)
    if out:
        yield Pause(out, m.tasks.now)
    while m.bucket.is_reading(slot.kind, slot.name) and m.tasks.now < deadline:
        yield Pause([], deadline)


def _wait_for_comparison(m: Machines, slot: Slot, deadline: float) -> Task[None]:
    """Wait until anti-entropy has stayed settled for a moment. A node without seeds does not wait."""
    caught_up_at = deadline
    while not m.was_caught_up and m.membership.seeds() and m.tasks.now < deadline:
        if KINDS[slot.kind].has_checkpoints and m.admission.has_models():
            return  # The comparisons go on for as long as ended records arrive.
        if m.anti_entropy.is_settled():
            caught_up_at = min(caught_up_at, m.tasks.now + _OTHER_ROOTS_DELAY)
        else:
            caught_up_at = deadline
        if m.tasks.now >= caught_up_at:
            m.was_caught_up = True
        else:
            yield Pause([], caught_up_at)


def _wait_for_routine_records(m: Machines, slot: Slot, deadline: float) -> Task[None]:
    """Request the latest records of a growing file, and wait for them: routine ones would come late."""
    out = m.batches.follow(m.choice.listed(slot), m.tasks.now)
    if out:
        yield Pause(out, m.tasks.now)
    while True:
        until = min(deadline, m.batches.awaited_until())
        if m.tasks.now >= until:
            return
        yield Pause([], until)


def request_download(m: Machines, record: Record) -> Out:
    """Request this version of an artifact, or a later one. Idempotent."""
    if m.demand.is_requested(record) and not m.demand.lacks_needed_files(record):
        out = m.fetching.mark_requested_if_backup(record)
    else:
        _code, out = m.fetching.fetch(record, PRIORITIES.index("normal"), None, m.tasks.now)
    m.transfer.turns.hurry(record)
    return out


def lacks_files(m: Machines, record: Record, request: WaitRequest) -> bool:
    """Return whether our copy is thin, and lacks files that the caller waits for."""
    return m.inventory.is_thin(record) if request.is_whole else m.demand.lacks_taken_files(record)


def is_intact(m: Machines, ticket: int, record: Record, deadline: float) -> Task[bool]:
    """Return whether our copy has the published bytes; False also if hashing it outlasts `deadline`."""
    intact: bool = yield Pause([CheckCopy(ticket, record, deadline - m.tasks.now)], NEVER, awaits_result=True)
    return intact


def wait_for_newest(m: Machines, ticket: int, request: WaitRequest) -> Task[Arrived]:
    """Return a version that can be read here, with the newer one that is missing, if any.

    Each round reads the state anew, because it may change during any pause. Raise `TimedOut` if the target
    does not arrive. An older version is the answer only if this node's settings keep the target out.

    Suppose that version 7 is the newest at the call, and 8 appears while we download. Then `winner` and
    `wanted`, which we request, move on to 8. `target` stays 7, and the wait ends once `local` has reached it.
    """
    slot = slot_of(request)
    deadline = m.tasks.now + request.timeout
    newer_than = request.newer_than or 0
    yield from wait_for_catalog(m, slot, deadline)
    is_growing_file = KINDS[slot.kind].live
    target: Record | None = None
    while True:
        if is_growing_file:
            yield from _wait_for_routine_records(m, slot, deadline)
        listed = m.choice.listed(slot)
        awaited = m.awaited_versions.of(listed[0], m.tasks.now) if listed else None
        winner = m.choice.winning_version(listed) if awaited is None else awaited.record
        target = _next_target(target, winner, newer_than)
        wanted = _version_to_request(listed, winner)

        # Answer with what is here, if that suffices. A copy in our own store is first marked as
        # requested, so that it no longer counts as a mere backup copy, and then hashed.
        local = _newest_readable(m, listed, newer_than)
        if wanted is not None and request.is_whole:
            m.demand.request_whole(wanted)
        if local is not None and lacks_files(m, local, request):
            local = None
        if local is not None and local == m.versions.visible(local.key):
            mark_effects = m.fetching.mark_requested_if_backup(local)
            if mark_effects:
                yield Pause(mark_effects, m.tasks.now)
                continue
            # Hash our copy only if it could be the answer.
            could_answer = _reaches_target(local, target) or _is_refused(m, wanted)
            is_usable = False
            if could_answer:
                is_usable = yield from is_intact(m, ticket, local, deadline)
            if local != m.versions.visible(local.key):
                continue  # It was lost or replaced during the check.
            if not is_usable:
                if listed != m.choice.listed(slot):
                    continue  # The catalog has changed during the check.
                local = None
        if local is not None and _reaches_target(local, target):
            return _answer_for(m, slot, local, newest=listed[0], winner=winner)

        # Request what is missing, and wait for a change.
        now = m.tasks.now
        if wanted is None or wanted.sequence <= newer_than:
            out = m.flags.expect(slot.key, newer_than + 1)  # We know of no such version yet.
        else:
            out = request_download(m, wanted)
        is_waiting_pointless = local is not None and _is_refused(m, wanted)
        if now < deadline and not is_waiting_pointless:
            until = deadline if awaited is None else min(deadline, awaited.until)
            if is_growing_file:
                until = min(until, now + FOLLOW_SECONDS / 2)  # Renew the subscription to routine records.
            yield Pause(out, until)
            continue

        # Give up on the target.
        if out:
            yield Pause(out, now)  # The request outlasts this call.
        if local is not None and wanted is not None and is_waiting_pointless:
            return Arrived(local, wanted, m.explainer.why_not_here(wanted, now))
        why = _why_timed_out(m, slot, wanted, newer_than) if awaited is None else awaited.text(now)
        raise TimedOut(f"{slot.kind} {slot.name} is not here after {request.timeout:g} s: {why}")


def _next_target(target: Record | None, winner: Record | None, newer_than: int) -> Record | None:
    """Return the version to wait for, given the target so far and the best that is obtainable now."""
    if target is None or winner is None:
        return winner
    if is_older(winner, target):
        return winner  # The target can no longer be obtained.
    if target.sequence <= newer_than:
        return winner  # The caller would not accept the target.
    return target


def _newest_readable(m: Machines, listed: list[Record], newer_than: int) -> Record | None:
    """Return the latest version that can be read here; None unless its sequence is above `newer_than`."""
    local = latest(m.choice.readable(record) for record in listed)
    if local is None or local.sequence <= newer_than:
        return None
    return local


def _reaches_target(local: Record, target: Record | None) -> bool:
    return target is None or not is_older(local, target)


def _answer_for(m: Machines, slot: Slot, local: Record, *, newest: Record, winner: Record | None) -> Arrived:
    """Return the answer for a copy that reaches the target, with any doubt that it is the newest."""
    now = m.tasks.now
    if winner != newest and is_older(local, newest):
        return Arrived(local, newest, "no living node holds it")
    if m.bucket.is_reading(slot.kind, slot.name):
        return Arrived(local, why="the bucket may have a later version, but is still being read")
    if m.rules.has_unconfirmed_expiry(local):
        return Arrived(local, why=f"{local.key.text} may have expired: {OVERDUE}")
    return Arrived(local, why=m.bucket.first_read_warning(now))


def _version_to_request(listed: list[Record], winner: Record | None) -> Record | None:
    """Return the winning author's newest version or, without a winner, the newest of all.

    If no live node holds that version, requesting it downloads an older one.
    """
    for record in listed:
        if winner is None or record.key == winner.key:
            return record
    return None


def _is_refused(m: Machines, record: Record | None) -> bool:
    """Return whether this node's settings keep a version out, so that waiting is pointless.

    A full disk is no such choice: the caller would go on with an outdated model.
    """
    if record is None:
        return False
    verdict = m.wants.verdict_for(m.me, record, asked=True)
    return isinstance(verdict, Refusal) and verdict.code not in ("storage_group", "disk")


def _why_timed_out(m: Machines, slot: Slot, wanted: Record | None, newer_than: int) -> str:
    if wanted is None:
        return _why_not_listed(m, slot)
    if wanted.sequence <= newer_than:
        return f"version {wanted.sequence} is the newest"
    return m.explainer.why_not_here(wanted, m.tasks.now)


def why_unknown(m: Machines) -> str:
    """Return why the catalog has no record of a name. A node that is cut off cannot know what exists."""
    is_cut_off = m.membership.seeds() > 0 and len(m.membership.alive()) <= 1
    has_read_bucket = m.rules.settings.bucket is not None and m.bucket.has_loaded()
    if is_cut_off and not has_read_bucket:
        return (
            "this node reaches no other member, so it does not know whether one has that name; "
            "check that the first machine runs, and that its TCP port is open"
        )
    return "no node has published it"


def _why_no_whole_folder(m: Machines, slot: Slot) -> str:
    """Return the reason if the name is that of a folder whose files are published singly; else ''."""
    folder = f"{slot.name.removesuffix('/')}/"
    for record in m.catalog.listed(slot.kind):
        if record.name.startswith(folder) and (not slot.origin or record.origin == slot.origin):
            return f"that folder travels file by file: wait for one of them, such as {record.name}"
    return ""


def _why_not_listed(m: Machines, slot: Slot) -> str:
    ended = [record for record in m.choice.records(slot) if slot.origin or m.catalog.hides_older(record)]
    if not ended:
        return _why_no_whole_folder(m, slot) or why_unknown(m)
    if m.catalog.has_ended_with_history(ended[0]):
        return "it is expired; `ringgossip versions` shows whether a copy is left for `rollback`"
    return f"it is {m.catalog.unlisted(ended[0])}"
