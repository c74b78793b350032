"""Find or start the peer that the facade uses."""

import atexit
import contextlib
import os
import threading
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import ringgossip
from ringgossip._base.installation import replacement
from ringgossip._base.locations import used_data
from ringgossip.api.client import ANOTHER_PEER, Client
from ringgossip.api.connection import SILENCE
from ringgossip.api.declaring import Call
from ringgossip.api.preloading import preload
from ringgossip.api.verbs import VERBS
from ringgossip.config import load_config
from ringgossip.config.environment import standalone_data, token_in_environment
from ringgossip.embedded.launching import guess_data
from ringgossip.embedded.loops import converse, in_thread
from ringgossip.embedded.peer import BackgroundPeer
from ringgossip.errors import PeerGone, RinggossipError, StoreError, UsageError


class LocalPeer:
    """The local peer: an already running one, or one that we run until the program exits. Thread-safe."""

    def __init__(self, data: str | os.PathLike[str] | None, config: str | os.PathLike[str] | None) -> None:
        preload()
        self._given = data
        self._data = data or os.environ.get("RINGGOSSIP_DATA", "").strip() or used_data()
        self._config = config if config is not None else os.environ.get("RINGGOSSIP_CONFIG")
        self.overrides: dict[str, Any] = {}  # keys of the configuration, for a peer that we start
        self._lock = threading.Lock()
        self._peer: Any = None
        self._observer: Client | None = None
        self._ours = ExitStack()

    def get(self) -> Any:
        """Return a handle to the peer, starting it if needed. Raises `UsageError` if none is configured."""
        with self._lock:
            if self._peer is None:
                self._peer = self._found() or self._run_if_possible()
            return self._peer

    @property
    def is_ours(self) -> bool:
        """Whether this object opened the peer, instead of connecting to a running one."""
        return isinstance(self._peer, BackgroundPeer)

    def running(self) -> Client | None:
        """Return a client if the peer is running, else None. Never starts one, or waits for one to start."""
        path = self._configuration()
        if not (data := self._known_data() or (path and guess_data(path))):
            return None
        if self._observer is None or self._observer.data != Path(data).absolute():
            self._observer = Client(data)
        try:
            self._observer.health_check()
        except PeerGone:
            return None
        return self._observer

    def status(self) -> dict[str, Any] | None:
        """Return the peer's status, or None if it is not running."""
        with contextlib.suppress(PeerGone):
            if client := self.running():
                return client.status()
        return None

    async def call(self, verb: str, *arguments: Any, **keywords: Any) -> Any:
        """Await a verb. Cancelling ends it, and it occupies none of the event loop's few worker threads."""
        return await self._converse(VERBS[verb].call(arguments, keywords))

    async def hurry_downloads(self, **keywords: Any) -> Any:
        """Await `trigger_priority_sync`, limited to what the peer downloads anyway."""
        call = VERBS["trigger_priority_sync"].call((), keywords)
        return await self._converse(call._replace(name="hurry_downloads"))

    async def _converse(self, call: Call) -> Any:
        def connect() -> Client:
            peer = self.get()
            peer.health_check()  # Any call restarts a peer of ours that has died.
            return Client(peer.data)

        with await in_thread(connect) as client:
            return await converse(client, call, SILENCE)

    def _known_data(self) -> str | os.PathLike[str] | None:
        """Return the data folder, unless a configuration is going to name it."""
        if self._data is None and not self._can_start():
            self._data = standalone_data()
        return self._data

    def _can_start(self) -> bool:
        return self._configuration() is not None or _configured_by_environment()

    def _found(self) -> Any:
        if self._known_data() is None:
            return None
        try:
            return ringgossip.connect(self._data)
        except PeerGone as error:
            if self._can_start():
                return None
            if self._given:
                raise
            raise PeerGone(f"{error}{ANOTHER_PEER}") from None

    def _configuration(self) -> Path | None:
        if self._config is not None:
            return Path(self._config)
        here = Path("node.yaml")
        return here if here.is_file() else None

    def _run_if_possible(self) -> Any:
        """Start a peer. That imports further modules, which after an upgrade may not fit the loaded ones."""
        try:
            return self._run()
        except ImportError:
            if not (cause := replacement()):
                raise
            raise PeerGone.because(
                f"no peer runs, and this program cannot start one, because {cause} while it was running",
                "start the peer, or restart the program",
            ) from None

    def _run(self) -> Any:
        path = self._configuration()
        if not self._can_start():
            raise UsageError(
                "no peer is configured: set RINGGOSSIP_DATA to the data folder of a running one, "
                "or RINGGOSSIP_CONFIG to the configuration of one to run here, or RINGGOSSIP_JOIN to a token"
            )
        from ringgossip.node.joining import Joining

        token = token_in_environment()
        given = str(self._given) if token and self._given is not None else None
        settings = Joining(token, path, given).load(load_config)
        settings = replace(settings, **self.overrides)
        self._data = settings.data
        try:
            peer = self._ours.enter_context(ringgossip.run_peer(settings))
        except StoreError:
            # The store is locked, perhaps by another object in this program: connect to that peer.
            with contextlib.suppress(PeerGone):
                return ringgossip.connect(settings.data)
            raise
        atexit.register(self.close)
        return peer

    def close(self) -> None:
        """Stop the peer if we started it; otherwise only disconnect."""
        with self._lock, contextlib.suppress(RinggossipError):
            if isinstance(self._peer, Client):  # Our own peer ends with its block, which hands over its data.
                self._peer.close()
            self._peer = None
            self._ours.close()


def _configured_by_environment() -> bool:
    """Return whether the environment has credentials or a token, which are only needed to run a peer."""
    return bool(os.environ.get("RINGGOSSIP_CREDENTIALS") or token_in_environment())
