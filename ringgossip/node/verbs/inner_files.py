"""`wait` for a path like `best-0.9/model.pt`, of which the file or its folder may be the artifact."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from ringgossip.content.order import folders_above
from ringgossip.errors import OperationFailed
from ringgossip.protocol.catalog.version_choice import ANY_AUTHOR, Slot
from ringgossip.protocol.peer.queries import Queries
from ringgossip.protocol.requests.answers import WaitRequest
from ringgossip.results import Artifact
from ringgossip.runtime.tasks import first_result

_POLL: Final = 0.25


async def wait_inside_folders(
    query: Queries, request: WaitRequest, wait: Callable[[WaitRequest], Awaitable[Artifact]]
) -> Artifact:
    """Return the file's artifact; or that of a folder above it, with the path of the file."""
    deadline = trio.current_time() + request.timeout

    def is_listed(name: str) -> bool:
        return query.latest(request.kind, name) is not None

    def may_be_in_history(name: str) -> bool:
        return bool(request.version and query.records_of(Slot(request.kind, ANY_AUTHOR, name)))

    def known_folder() -> str | None:
        for is_known in (is_listed, may_be_in_history):
            if is_known(request.name):
                return None
            if folder := next(filter(is_known, folders_above(request.name)), None):
                return folder
        return None

    async def wait_for_folder() -> str:
        while (folder := known_folder()) is None:
            await trio.sleep(_POLL)
        return folder

    if (folder := known_folder()) is None:
        found: Artifact | str = await first_result(partial(wait, request), wait_for_folder)
        if not isinstance(found, str):
            return found
        folder = found
    whole = await wait(request._replace(name=folder, timeout=max(0.0, deadline - trio.current_time())))
    inner = request.name.removeprefix(folder)
    if whole.path is None or not await (path := trio.Path(whole.path, inner)).exists():
        raise OperationFailed(f"version {whole.sequence} of {whole.text} has no {inner}")
    return whole._replace(path=str(path)).noted(**vars(whole))
