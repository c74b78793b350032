"""Forward the events of a program's bus that concern replication to the local peer's `notify`."""

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from typing import Any, Final

from ringgossip._base.log import log
from ringgossip.errors import RinggossipError, UsageError
from ringgossip.events import SIGNALS

_USUAL_MODULE: Final = "app.coordination.event_router"
_NODE_FIELDS: Final = ("node_id", "host", "source_node", "node", "node_name")
# The bus's event -> the peer's signal. A training that has failed needs no priority either.
_SIGNAL_OF: Final = {**{name: name for name in SIGNALS}, "TRAINING_FAILED": "TRAINING_COMPLETED"}


def usual_router() -> Any:
    """Return the bus of the older daemon's programs, which name none when they wire the router."""
    try:
        return import_module(_USUAL_MODULE).get_router()
    except ImportError as error:
        raise UsageError(f"no event router was found ({error}): pass yours to wire_to_event_router") from None


class Signals:
    """Calls the peer from one thread, so that events keep their order, and never hold up the bus."""

    def __init__(self, peer: Callable[[], Any]) -> None:
        self._peer = peer
        self._routers: list[Any] = []
        self._last: tuple[str, object] = "", None
        self._thread = ThreadPoolExecutor(1, "ringgossip signals")

    def listen_to(self, router: Any) -> None:
        if any(router is known for known in self._routers):
            return
        self._routers.append(router)
        for name in _SIGNAL_OF:
            # Programs use both spellings. Their bus takes the two for one type, but not for all events.
            for spelling in (name, name.lower()):
                router.subscribe(spelling, partial(self._hear, spelling))

    def _hear(self, spelling: str, event: Any) -> None:
        (last_spelling, last_event), self._last = self._last, (spelling, event)
        if event is last_event and spelling.islower() and last_spelling == spelling.upper():
            return
        payload = getattr(event, "payload", event)
        self._thread.submit(
            self._notify, spelling.upper(), dict(payload) if isinstance(payload, Mapping) else {}
        )

    def _notify(self, name: str, payload: Mapping[str, Any]) -> None:
        try:
            peer = self._peer()
            # A training run reports its own start, without naming its machine.
            node = next(filter(None, map(payload.get, _NODE_FIELDS)), peer.name)
            if name == "ORPHAN_GAMES_DETECTED" and node == peer.name:
                return  # There is nothing to fetch. The peer publishes what is in its shared folders.
            peer.notify(_SIGNAL_OF[name], node_id=str(node), config_key=str(payload.get("config_key") or ""))
        except RinggossipError as error:
            log.warning("the event %s has no effect on replication: %s", name, error)
