"""`offload`: have lasting nodes verify their copies of a version, so that its author may delete the file.

The driver first asks for the `plan`, then publishes the file's final state, and then makes the request. Its
answer is the permission to delete the file.
"""

from typing import Final

from ringgossip._base.text import BUCKET_NAME
from ringgossip.content.record import NO_ATTRS, ArtifactKey, VersionAttributes
from ringgossip.errors import OperationFailed, TimedOut
from ringgossip.kinds import KINDS
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET
from ringgossip.protocol.replicas.holdings.required_copies import Copy, Holder, Purpose, are_enough
from ringgossip.protocol.replicas.removal.offload_verification import Check
from ringgossip.protocol.requests.answers import OffloadRequest
from ringgossip.protocol.requests.tasks import Pause, Task

_RESEND_INTERVAL: Final = 1.0  # seconds until requests that got no answer are considered again


def plan(m: Machines, key: ArtifactKey, copies: int, force: bool) -> list[str]:
    """Return the nodes, and perhaps the bucket, that could verify a copy; or raise `OperationFailed`."""
    newest = m.catalog.get(key)
    attrs = NO_ATTRS
    if newest is not None and not newest.withdrawn:
        attrs = newest.attrs
    _require_cluster_keeps_content(m, key, attrs, force)
    eligible = m.verification.eligible_members(key.kind, newest)
    verifiers = [node.name for node in eligible]
    disks = len({node.failure_domain for node in eligible})
    # The bucket is read back only if it is needed, because that download may cost money.
    if disks < copies and m.placement.bucket.takes_offload(key.kind):
        verifiers.append(BUCKET_NAME)
        disks += 1
    if disks < copies:
        raise OperationFailed(
            f"{key.text} is not offloaded: it needs {copies} lasting nodes with separate disks, and {disks} "
            f"can take {key.kind} now (not drained ones); start more, or lower --copies"
        )
    return sorted(verifiers)


def offload(m: Machines, request: OffloadRequest) -> Task[list[str]]:
    """Wait until enough holders have verified the version, and return their names.

    Raise `TimedOut` or `OperationFailed` if the file must stay.
    """
    record = request.record
    key = record.key
    copies = request.copies
    deadline = m.tasks.now + request.timeout
    _require_cluster_keeps_content(m, key, record.attrs, request.force, request.root)
    verifiers = plan(m, key, copies, request.force)
    needs_bucket = BUCKET_NAME in verifiers
    copies_on_nodes = copies - 1 if needs_bucket else copies
    check = Check(record, copies_on_nodes)
    try:
        while True:
            now = m.tasks.now
            if m.catalog.get(key) != record:
                raise OperationFailed(f"{key.text} changed meanwhile: offload it again")
            nodes = m.verification.verified_holders(check)
            holders = [node.name for node in nodes]
            verified = m.placement.copies_on_nodes(record, nodes)
            if needs_bucket and m.bucket.is_verified(record, now):
                holders.append(BUCKET_NAME)
                verified.append(Copy(BUCKET, Holder.BUCKET_TRUSTED))
            if are_enough(Purpose.OFFLOAD, verified, target=copies):
                if KINDS[key.kind].has_games and not m.flags.is_detached(key):
                    # The next file of this name will lack these games, so it must not replace them.
                    yield Pause(m.flags.mark_detached(key, record.sequence), now)
                    continue  # The state may have changed during the pause.
                _require_cluster_keeps_content(m, key, record.attrs, request.force, request.root)
                return sorted(holders)
            if now >= deadline:
                raise TimedOut(
                    f"{key.text} is published, but only {len(holders)} of {copies} lasting nodes "
                    "verified a copy in time, so the file stays; offload it again to continue"
                )
            out = m.verification.advance(check, now)
            if needs_bucket:
                out += m.bucket.verify(record, now)
            yield Pause(out, min(deadline, now + _RESEND_INTERVAL))
    finally:
        m.verification.end(check)


def _require_cluster_keeps_content(
    m: Machines, key: ArtifactKey, attrs: VersionAttributes, force: bool, root: bytes | None = None
) -> None:
    """Raise `OperationFailed` if the cluster would not keep the file's content. `force` accepts an expiry."""
    may_expire = not force and m.retention_rules.will_expire(key, attrs)
    obstacle = m.guard.offload_obstacle(key, may_expire, root)
    if obstacle:
        raise OperationFailed(obstacle)
