"""Forward the local peer's transfers to a program's event bus, as `DATA_SYNC_*` events.

A peer emits those events for requested syncs and for the first push of what it publishes. The older daemon's
consumers also expect them when data arrives, so each download is translated into them here.
"""

import asyncio
import contextlib
import inspect
import threading
import time
from annotationlib import Format
from collections.abc import Callable, Mapping
from concurrent import futures
from dataclasses import replace
from functools import partial
from typing import Any

from ringgossip import events
from ringgossip._base.backoff import Backoff
from ringgossip._base.bounded import put_newest
from ringgossip._base.log import log
from ringgossip.api.client import Client, Listener
from ringgossip.content.user_metadata import config_key_of
from ringgossip.embedded.loops import in_trio
from ringgossip.errors import PeerGone, RinggossipError, UsageError
from ringgossip.facade.local_peer import LocalPeer
from ringgossip.facade.shapes import games_in

Callback = Callable[[str, dict[str, Any]], object]

_MAX_TRACKED = 10_000  # artifacts whose start time and number of games are remembered
_LOOP_POLL = 1.0  # seconds between checks that the subscriber's event loop still exists
_DOWNLOADS: Mapping[type[events.Event], type[events.DataSync]] = {
    events.TransferStarted: events.DataSyncStarted,
    events.ArtifactCompleted: events.DataSyncCompleted,
    events.ArtifactShown: events.DataSyncCompleted,
    events.ArtifactRejected: events.DataSyncFailed,
    events.TransferStalled: events.DataSyncFailed,
}


class Translator:
    """Turns the events of one peer into (event type, payload) pairs."""

    def __init__(self, peer: Client) -> None:
        self._peer = peer
        self._node = peer.name
        self._began: dict[str, float] = {}
        # The games in each local database, so that `games_synced` counts only new ones.
        self._games: dict[str, int] = {}
        for artifact in peer.artifacts("games", complete=True):
            put_newest(self._games, artifact.text, games_in(artifact), _MAX_TRACKED)

    def translate(self, event: Any) -> tuple[str, dict[str, Any]] | None:
        """Return what the subscriber gets for this event, or None."""
        extra: dict[str, Any] = {}
        if type(event) in _DOWNLOADS:
            event, extra = self._download(event)
        elif not isinstance(event, events.DataSync):
            return None
        payload = event.as_dict() | {
            "targets": list(event.targets),
            "config": event.config_key,
            "games_synced": 0,
        }
        del payload["event"]
        return event.event_type, payload | extra

    def _download(self, event: Any) -> tuple[events.DataSync, dict[str, Any]]:
        kind, origin, name = event.artifact.split("/", 2)
        artifact = self._peer.artifact(kind, origin, name)
        metadata = {} if artifact is None else artifact.metadata
        node, now = self._node, time.monotonic()
        sync = _DOWNLOADS[type(event)](
            "download", kind, (node,), node, origin, config_key_of(metadata) or "", node
        )
        extra = {"artifact": event.artifact, "sequence": event.sequence}
        if isinstance(sync, events.DataSyncStarted):
            put_newest(self._began, event.artifact, now, _MAX_TRACKED)
            return sync, extra
        if isinstance(sync, events.DataSyncFailed):
            return replace(
                sync, error=event.reason, duration=now - self._began.get(event.artifact, now)
            ), extra
        duration = now - self._began.pop(event.artifact, now)
        extra["path"] = event.path
        if total := games_in(artifact):
            extra["games_synced"] = max(0, total - self._games.get(event.artifact, 0))
            put_newest(self._games, event.artifact, total, _MAX_TRACKED)
        return replace(sync, duration=duration, file_count=1, bytes_transferred=event.size), extra


class Subscription:
    """Calls `callback(event_type, payload)` for each event, in order, until it is closed.

    A thread reads the events. If the subscriber had a running event loop, the callback runs in that loop,
    because event buses are rarely thread-safe. If the peer ends, the thread waits for the next one.
    """

    def __init__(self, local: LocalPeer, callback: Callback) -> None:
        try:
            with contextlib.suppress(ValueError):  # Some built-in functions have no signature.
                # Its annotations may name types that are imported only for a type checker.
                inspect.signature(callback, annotation_format=Format.FORWARDREF).bind("", {})
        except TypeError:
            raise UsageError(
                f"{callback!r} must take two arguments: the event type and the payload"
            ) from None
        self._local = local
        self._callback = callback
        self._closed = threading.Event()
        self._run_in_loop = self._loop_of_caller()
        self._listener: Listener | None = None
        translator = None
        with contextlib.suppress(PeerGone):  # A standalone peer may start after the program.
            local.get()
            translator = self._listen()
        threading.Thread(target=self._run, args=(translator,), name="ringgossip events", daemon=True).start()

    def close(self) -> None:
        """Stop forwarding. A call of the callback that has begun still finishes."""
        self._closed.set()
        if (listener := self._listener) is not None:
            listener.hang_up()

    def __enter__(self) -> Subscription:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _listen(self) -> Translator | None:
        peer = self._local.running()
        if peer is None:
            return None
        translator = Translator(peer)
        self._listener = peer.listen(opening=True)
        return translator

    def _run(self, translator: Translator | None) -> None:
        backoff = Backoff(0.05, 1.0)
        while not self._closed.is_set():
            try:
                if translator := translator or self._listen():
                    backoff.reset()
                    self._forward(translator)
            except RinggossipError as error:
                log.info("no DATA_SYNC events until the peer answers again: %s", error)
            translator = None
            self._closed.wait(backoff.failed())
        if self._listener is not None:
            self._listener.close()

    def _forward(self, translator: Translator) -> None:
        assert self._listener is not None
        with self._listener as listener:
            # `close` may have run before this listener existed.
            while not self._closed.is_set() and (event := next(listener, None)) is not None:
                if isinstance(event, events.EventsMissed):
                    log.warning("the subscriber %r is too slow: %s", self._callback, event)
                elif (translated := translator.translate(event)) and not self._closed.is_set():
                    call = partial(self._call, *translated)
                    if not self._run_in_loop(call):
                        self._call_without_loop(*translated)

    # --- calling the subscriber. Its exceptions are logged, and do not end the subscription. -------

    async def _call(self, event_type: str, payload: dict[str, Any]) -> None:
        try:
            if inspect.iscoroutine(result := self._callback(event_type, payload)):
                await result
        except Exception:
            log.exception("the subscriber failed on %s", event_type)

    def _call_without_loop(self, event_type: str, payload: dict[str, Any]) -> None:
        try:
            if inspect.iscoroutine(result := self._callback(event_type, payload)):
                asyncio.run(result)
        except Exception:
            log.exception("the subscriber failed on %s", event_type)

    def _loop_of_caller(self) -> Callable[[Callable[[], Any]], bool]:
        """Return a function that runs an async function in the caller's loop; False if there is none now."""
        if in_trio():
            import trio

            token = trio.lowlevel.current_trio_token()

            def in_trio_loop(call: Callable[[], Any]) -> bool:
                try:
                    trio.from_thread.run(call, trio_token=token)
                except trio.RunFinishedError, trio.Cancelled:
                    return False
                return True

            return in_trio_loop
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return lambda call: False

        def in_asyncio_loop(call: Callable[[], Any]) -> bool:
            coroutine = call()
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                future = asyncio.run_coroutine_threadsafe(coroutine, loop)
                while not loop.is_closed():
                    with contextlib.suppress(futures.TimeoutError, futures.CancelledError):
                        future.result(_LOOP_POLL)
                    if future.done() or self._closed.is_set():
                        return True
            coroutine.close()
            return False

        return in_asyncio_loop
