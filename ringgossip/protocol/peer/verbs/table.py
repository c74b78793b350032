"""The task of each request."""

from collections.abc import Callable
from typing import Any, Final

from ringgossip.protocol.core import NEVER
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs import gc, offload, rollback, versions, wait
from ringgossip.protocol.requests import answers
from ringgossip.protocol.requests.tasks import Task


def _wait(m: Machines, ticket: int, request: answers.WaitRequest) -> Task[answers.Arrived]:
    if request.version:
        return versions.wait_for_version(m, ticket, request)
    return wait.wait_for_newest(m, ticket, request)


# Each takes (machines, ticket, request).
TASKS: Final[dict[type, Callable[[Machines, int, Any], Task[Any]]]] = {
    answers.WaitRequest: _wait,
    answers.VersionsRequest: lambda m, _, request: versions.find(m, wait.slot_of(request), NEVER),
    answers.HistoryRequest: lambda m, _, request: versions.list_history(m, request),
    answers.RollbackRequest: rollback.roll_back,
    answers.ArrivalRequest: lambda m, _, request: rollback.wait_for_content(m, request),
    answers.GcRequest: lambda m, _, request: gc.collect(m, request),
    answers.OffloadRequest: lambda m, _, request: offload.offload(m, request),
}
