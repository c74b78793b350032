"""Run a standalone peer until a signal ends it: the commands peer and join."""

import json
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip.cli.options import beside_options, config_option
from ringgossip.cli.output import note, say, say_json
from ringgossip.errors import RinggossipError, only_error
from ringgossip.text import printable_lines

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    import trio

    from ringgossip.config import PeerConfig
    from ringgossip.node.event_listeners import Listener
    from ringgossip.node.peer import Peer

# --- its log ----------------------------------------------------------------------------------
#
# The log of a standalone peer, on standard error: lines with date and level, or JSON for other programs.

log_option: Callable[[Callable[..., Any]], Callable[..., Any]] = click.option(
    "--log",
    "log_format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    envvar="RINGGOSSIP_LOG",
    help="How lines of the log are written (or RINGGOSSIP_LOG).",
)


class Journal:
    """Writes lines, each at once and whole."""

    def __init__(self, log_format: str = "text") -> None:
        self.as_json = log_format == "json"

    def tell(self, text: str, level: str = "info", /, **more: Any) -> None:
        """Write a line; `more` is for programs that read JSON."""
        now = time.time()
        if self.as_json:
            stamp = datetime.fromtimestamp(now).astimezone().isoformat(timespec="milliseconds")
            about = {"time": stamp, "level": level, "message": text}
            note(json.dumps({**about, **more, **about}, default=str))
            return
        stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now))
        note(f"{stamp} {level.upper():7} {text}")

    def hear_library(self) -> None:
        """Let warnings of the package, and of the libraries it uses, be lines here too."""
        logging.basicConfig(level=logging.WARNING, handlers=[_Handler(self)])


class _Handler(logging.Handler):
    def __init__(self, journal: Journal) -> None:
        super().__init__()
        self._journal = journal

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = record.getMessage()
            if record.exc_info or record.exc_text:
                trace = record.exc_text or logging.Formatter().formatException(record.exc_info or (None,) * 3)
                text = f"{text}\n{printable_lines(trace)}"
            self._journal.tell(text, record.levelname.lower(), logger=record.name)
        except Exception:
            self.handleError(record)


# --- systemd ----------------------------------------------------------------------------------
#
# Tell systemd, if it started us, that the peer is ready or about to end.
#
# One datagram to the socket that `NOTIFY_SOCKET` names; nobody else listens, and nothing depends on it.
# Source: sd_notify(3).


class ServiceManager:
    """Whoever started this process; most often nobody who wants to know."""

    def __init__(self) -> None:
        # Children must not speak in our name.
        self._address = os.environ.pop("NOTIFY_SOCKET", "")

    def tell(self, *words: str) -> None:
        """Send assignments such as `READY=1`."""
        if not self._address:
            return
        # An @ stands for the zero byte with which an abstract address begins.
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.sendto("\n".join(words).encode(), address)
        except OSError:
            pass  # It will find out by itself.


# --- peer -------------------------------------------------------------------------------------
#
# It prints one line when it is ready, then log lines on standard error; with `--json` every event is one JSON
# object on standard output, the first one `Ready`. SIGTERM and SIGINT end it politely, a second signal at
# once.


@click.command("peer")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print every event as one JSON object on its own line.")
@click.option(
    "--verbose", is_flag=True, help="Log every event, not only nodes that come and go and what is wrong."
)
@log_option
@beside_options
def peer_command(
    config_path: Path | None, as_json: bool, verbose: bool, log_format: str, **beside: str | None
) -> int:
    """Run the peer of this node until SIGTERM or Ctrl-C; SIGHUP reads the configuration again.

    An ephemeral peer first copies what only it holds to others, for at most
    drain_seconds. Then it leaves, as every peer does, within 2 seconds.
    """
    from ringgossip.config.environment import token_in_environment
    from ringgossip.node.joining import Joining

    joining = Joining(token_in_environment(), config_path, starts=True, **beside)
    return run(joining.load, Journal(log_format), as_json, verbose)


def run(
    load: "Callable[[Callable[..., PeerConfig]], PeerConfig]",
    journal: Journal,
    as_json: bool = False,
    verbose: bool = False,
) -> int:
    """Run a peer until it is asked to end; `load` gets the function that reads a configuration."""
    import trio

    from ringgossip.config import load_config
    from ringgossip.config.loading import load_config_apart

    journal.hear_library()
    started = False

    def load_now() -> "PeerConfig":
        nonlocal started
        # Read again after a SIGHUP, when there are threads, and no child can be made safely.
        config = load(load_config if started else load_config_apart)
        started = True
        for notice in config.notices:
            journal.tell(f"notice: {notice}", "warning")
        return config

    try:
        trio.run(_Life(load_now, journal, as_json, verbose).run)
    except (RinggossipError, BaseExceptionGroup) as group:
        error = only_error(group)
        if not journal.as_json or not isinstance(error, RinggossipError):
            raise
        journal.tell(str(error), "error")
        return error.exit_code
    return 0


_ALONE = 10.0  # seconds after which a peer without company says so
_LAST_WORDS = 0.5  # seconds that a slow reader of our events may take at the end


class _Life:
    """One run, from the configuration to the goodbye."""

    def __init__(
        self, load: "Callable[[], PeerConfig]", journal: Journal, as_json: bool, verbose: bool
    ) -> None:
        import trio

        self._load = load
        self._config = load()
        self._journal = journal
        self._manager = ServiceManager()
        self._as_json = as_json
        self._verbose = verbose
        self._hangups: AsyncIterator[int]
        self._asked_to_end = trio.Event()
        self._told = trio.Event()
        self._ready = False

    async def run(self) -> None:
        import trio

        # From the first moment: a signal during the start must end it as politely.
        with (
            trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals,
            # Before there is anything to reload it must not end us, as it does by default.
            trio.open_signal_receiver(signal.SIGHUP) as self._hangups,
        ):
            async with trio.open_nursery() as nursery:
                start = trio.CancelScope()
                nursery.start_soon(self._hear, signals)
                nursery.start_soon(self._give_up_the_start, start)
                with start:
                    await self._live()
                nursery.cancel_scope.cancel()

    async def _hear(self, signals: "AsyncIterator[int]") -> None:
        async for number in signals:
            if self._asked_to_end.is_set():
                # The user means it; what is on disk is safe at every instant.
                os._exit(128 + number)
            self._asked_to_end.set()

    async def _give_up_the_start(self, start: "trio.CancelScope") -> None:
        await self._asked_to_end.wait()
        if not self._ready:
            start.cancel()

    async def _live(self) -> None:
        import trio

        from ringgossip.scheduling import tune_for_peer
        from ringgossip.service.host import open_peer

        tune_for_peer()
        async with open_peer(self._config, embedded=False) as peer, peer.listen(opening=True) as events:
            self._ready = True
            self._announce(peer)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._tell, events)
                nursery.start_soon(self._reload, peer)
                nursery.start_soon(self._say_if_alone, peer)
                await self._asked_to_end.wait()
                self._manager.tell("STOPPING=1", "STATUS=leaving")
                if self._config.ephemeral:
                    await self._drain(peer)
                # What was told until now is still written, unless nobody reads it.
                events.close()
                with trio.move_on_after(_LAST_WORDS):
                    await self._told.wait()
                nursery.cancel_scope.cancel()

    async def _say_if_alone(self, peer: "Peer") -> None:
        """Of a machine that somebody rents by the hour, the log may be all that he sees."""
        import trio

        await trio.sleep(_ALONE)
        others = [member for member in peer.members() if member.name != peer.name]
        if peer.other_seeds and not any(member.state == "alive" for member in others):
            seeds = ", ".join(map(str, self._config.seeds))
            text = f"alone: no member answers at {seeds} yet; is one running there, with its port open?"
            self._journal.tell(text, "warning")

    async def _reload(self, peer: "Peer") -> None:
        """Read the configuration again at every SIGHUP; a mistake in it leaves the old one in force."""
        async for _ in self._hangups:
            try:
                changed, waiting = peer.reload(self._load())
            except RinggossipError as error:
                for line in str(error).splitlines():
                    self._journal.tell(f"not reloaded: {line}", "error")
                continue
            self._config = peer.config
            self._journal.tell(f"reloaded: {', '.join(changed) or 'nothing has changed'}")
            if waiting:
                self._journal.tell(f"after a restart only: {', '.join(waiting)}")

    def _announce(self, peer: "Peer") -> None:
        data = self._config.data.absolute()
        self._manager.tell("READY=1", f"STATUS={peer.name} at {peer.address}")
        if self._as_json:
            ready = {"event": "Ready", "name": peer.name, "address": str(peer.address), "data": str(data)}
            say_json(ready)
        else:
            say(f"ready: {peer.name} at {peer.address}, data in {data}")

    async def _tell(self, events: "Listener") -> None:
        """Write events as they come; in a thread, since whoever reads them may be slow."""
        import trio

        from ringgossip.cli.event_text import is_news, level, sentence

        async for event in events:
            if self._as_json:
                await trio.to_thread.run_sync(say_json, event.as_dict(), abandon_on_cancel=True)
            if self._verbose or is_news(event):
                tell = partial(self._journal.tell, sentence(event), level(event), **event.as_dict())
                await trio.to_thread.run_sync(tell, abandon_on_cancel=True)
        self._told.set()

    async def _drain(self, peer: "Peer") -> None:
        """Bring what only we hold to others until the time is up; say what is left."""
        below = (await peer.drain()).below
        left = [short["artifact"] for short in below if not short["copies"]]
        if left:
            text = f"leaving, and nobody else holds {_listed(left)}: keep {peer.config.data}"
            self._journal.tell(text, "warning")
        few = [
            f"{short['artifact']} ({short['copies']} of {short['wanted']})"
            for short in below
            if short["copies"]
        ]
        if few:
            self._journal.tell(f"leaving with too few copies elsewhere of {_listed(few)}", "warning")


def _listed(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


# --- join -------------------------------------------------------------------------------------


@click.command("join")
@click.argument("token", metavar="-|@FILE")
@config_option
@click.option(
    "--data",
    metavar="DIR",
    help="Where copies and this machine's key are kept. "
    "[default: /var/lib/ringgossip; if not run by root, ~/.local/share/ringgossip]",
)
@click.option("--json", "as_json", is_flag=True, help="Print every event as one JSON object on its own line.")
@click.option(
    "--verbose", is_flag=True, help="Log every event, not only nodes that come and go and what is wrong."
)
@log_option
def join_command(
    token: str, config_path: Path | None, data: str | None, as_json: bool, verbose: bool, log_format: str
) -> int:
    """Join a cluster by a token, and run this machine's peer until SIGTERM or Ctrl-C.

    `ringgossip token` prints tokens. One comes on standard input, or from FILE. Started
    again with the same data folder, this is the same node.
    """
    from ringgossip.node.joining import Joining

    joining = Joining(sys.stdin.read() if token == "-" else token, config_path, data)
    return run(joining.load, Journal(log_format), as_json, verbose)
