"""The task of each request."""

from collections.abc import Callable
from typing import Any, Final

from ringgossip.protocol.core import NEVER
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs import gc, offload, rollback, versions, wait
from ringgossip.protocol.requests import answers
from ringgossip.protocol.requests.tasks import Task

# Each takes (machines, ticket, request).
TASKS: Final[dict[type, Callable[[Machines, int, Any], Task[Any]]]] = {
    answers.WaitRequest: lambda m, ticket, x: (versions.wait if x.version else wait.wait)(m, ticket, x),
    answers.VersionsRequest: lambda m, _, x: versions.find(m, wait.slot_of(x), NEVER),
    answers.HistoryRequest: lambda m, _, x: versions.list_history(m, x),
    answers.RollbackRequest: rollback.roll_back,
    answers.ArrivalRequest: lambda m, _, x: rollback.arrival(m, x),
    answers.GcRequest: lambda m, _, x: gc.collect(m, x),
    answers.OffloadRequest: lambda m, _, x: offload.offload(m, x),
}
