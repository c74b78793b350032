"""The calls of the control socket: one for each verb in `api/verbs.py`, `listen`, and one for the facade."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import trio

from ringgossip.api.arguments import argument_type
from ringgossip.api.declaring import Verb, to_json
from ringgossip.api.event_messages import pack_event
from ringgossip.api.verbs import VERBS
from ringgossip.errors import UsageError

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer

# Rows per streamed part: about 100 KB per line.
_PART = 200
# Hashing reports progress far more often than a user can read it, so updates are throttled.
_PROGRESS_INTERVAL = 0.1


class Conversation(Protocol):
    """A handler's channel to the calling program, for messages sent before the result."""

    @property
    def socket(self) -> trio.socket.SocketType:
        """The connection to the calling program."""

    async def send(self, message: Mapping[str, Any]) -> None:
        """Send `{"progress": ...}` or `{"part": ...}`."""

    async def hung_up(self) -> None:
        """Wait until the program disconnects."""


Run = Callable[["Peer", Mapping[str, Any], Conversation], Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class Handler:
    """The function that serves a call, and its options.

    `waits`: the call may take long, and is cancelled when the program disconnects. `apart`: the call lasts as
    long as the program. Its connection does not count against the connection limit, and the handler detects
    the disconnect itself.
    """

    run: Run
    waits: bool = False
    apart: bool = False


class HangUp(Exception):
    """The client has disconnected or stopped reading."""


def only_argument(given: Mapping[str, Any], name: str, kind: type, default: object = None) -> Any:
    """Return the single argument of a call that is not a verb; raise `UsageError` if it is invalid."""
    if unknown := given.keys() - {name}:
        raise UsageError(f"{min(unknown)!r:.60} is not an argument of this call")
    return argument_type(kind).check(name, given.get(name, default))


@asynccontextmanager
async def _reporting(talk: Conversation, quiet: bool) -> AsyncIterator[Callable[[str, int, int], None]]:
    """Yield a progress callback; send the latest progress periodically, and once more on success.

    With `quiet` it sends nothing: in a program with busy threads, every line read costs a wait for the GIL.
    """
    latest: dict[str, str | int] = {}
    sent: dict[str, str | int] = {}

    async def send_latest() -> None:
        if latest != sent:
            sent.update(latest)
            await talk.send({"progress": dict(sent)})

    async def send_periodically() -> None:
        while True:
            await trio.sleep(_PROGRESS_INTERVAL)
            await send_latest()

    async with trio.open_nursery() as nursery:
        if not quiet:
            nursery.start_soon(send_periodically)
        yield lambda phase, done, total: latest.update(phase=phase, done=done, total=total)
        nursery.cancel_scope.cancel()
    if not quiet:
        await send_latest()


async def _serve(verb: Verb, peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    """Check the arguments, run the peer's method of the verb's name, and send its long lists in parts."""
    given = dict(given)
    quiet = verb.reports_progress and bool(given.pop("quiet", False))
    arguments, keywords = verb.check(given)
    value = getattr(peer, verb.name)
    if verb.reports_progress:
        async with _reporting(talk, quiet) as progress:
            value = await value(*arguments, **keywords, progress=progress)
    elif verb.waits:
        value = await value(*arguments, **keywords)
    elif callable(value):
        value = value(*arguments, **keywords)
    return await _send_parts(verb, value, talk)


async def _send_parts(verb: Verb, value: object, talk: Conversation) -> Any:
    """Send the long lists of a verb's result, and return the rest."""
    result, parts = verb.split(value)
    for path, rows in parts.items():
        for start in range(0, len(rows), _PART):
            await talk.send({"part": to_json(rows[start : start + _PART]), **({"of": path} if path else {})})
    return result


async def _hurry_downloads(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> Any:
    """Serve the facade's priority sync without a source. It is encoded as the verb for one with a source."""
    verb = VERBS["trigger_priority_sync"]
    _, keywords = verb.check(given)
    result = await peer.hurry_downloads(keywords["reason"], keywords["config_key"], keywords["data_type"])
    return await _send_parts(verb, result, talk)


async def _listen(peer: "Peer", given: Mapping[str, Any], talk: Conversation) -> None:
    """Stream all future events. An initial empty progress message confirms the subscription."""
    async with peer.listen(opening=only_argument(given, "opening", bool, False)) as events:
        await talk.send({"progress": {}})
        async for event in events:
            await talk.send(pack_event(event))


CALLS: Mapping[str, Handler] = {
    **{name: Handler(partial(_serve, verb), verb.waits) for name, verb in VERBS.items()},
    "hurry_downloads": Handler(_hurry_downloads, waits=True),
    "listen": Handler(_listen, waits=True),
}
