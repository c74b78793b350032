"""The commands `peer` and `join`: run a standalone peer until a signal stops it."""

import contextlib
import json
import logging
import os
import shlex
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.text import printable_lines
from ringgossip.cli import last_start
from ringgossip.cli.log_writer import LogWriter
from ringgossip.cli.options import KINDS_HELP, beside_options, config_option, read_input
from ringgossip.cli.output import note, print_json, say
from ringgossip.errors import OperationFailed, RinggossipError, UsageError, only_error

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    import trio

    from ringgossip.config import PeerConfig, ShareFolder
    from ringgossip.node.event_listeners import Listener
    from ringgossip.node.joining import Joining
    from ringgossip.node.peer import Peer

# --- logging --------------------------------------------------------------------------------------
# A standalone peer logs to standard error: text lines with timestamp and level, or JSON lines.

log_option: Callable[[Callable[..., Any]], Callable[..., Any]] = click.option(
    "--log",
    "log_format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    envvar="RINGGOSSIP_LOG",
    help="The log format (or RINGGOSSIP_LOG).",
)


def try_write(write: Callable[[Any], None], line: object) -> None:
    """Write a line of a peer's output, or lose it: a closed terminal or a full disk must not end the peer."""
    with contextlib.suppress(OSError, UnicodeError):
        write(line)


def _discard_unwritable() -> None:
    """Discard output that cannot be written, since a failing flush at exit would change the exit code."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


class Journal:
    """The peer's log. Each line is written whole and flushed."""

    def __init__(self, log_format: str = "text") -> None:
        self.as_json = log_format == "json"
        self._writer: LogWriter | None = None

    @contextlib.contextmanager
    def never_blocking(self) -> Iterator[None]:
        """Within the block, lines wait in memory while their reader has stopped. Starts a thread."""
        self._writer = writer = LogWriter(self._report_lost)
        try:
            yield
        finally:
            self._writer = None
            writer.close()

    def write(self, write: Callable[[Any], None], line: object) -> None:
        """Write a finished line with this function."""
        if (writer := self._writer) is None:
            try_write(write, line)
        else:
            writer.submit(partial(try_write, write, line))

    def tell(self, text: str, level: str = "info", /, **more: Any) -> None:
        """Write a log line; the fields in `more` appear only in the JSON format."""
        self.write(note, self._line(text, level, more))

    def _report_lost(self, count: int) -> None:
        try_write(note, self._line(f"lines lost while this log was not read: {count}", "warning", {}))

    def _line(self, text: str, level: str, more: Mapping[str, Any]) -> str:
        now = time.time()
        if self.as_json:
            stamp = datetime.fromtimestamp(now).astimezone().isoformat(timespec="milliseconds")
            about = {"time": stamp, "level": level, "message": text}
            return json.dumps({**about, **more, **about}, default=str)
        stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now))
        return f"{stamp} {level.upper():7} {text}"

    def hear_library(self) -> None:
        """Route warnings from the `logging` module, ours and those of libraries, to this log."""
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
# Notify systemd that the peer is ready or stopping: one best-effort datagram to the socket named by
# `NOTIFY_SOCKET`. See sd_notify(3).


class ServiceManager:
    """Sends sd_notify messages; does nothing unless a service manager started this process."""

    def __init__(self) -> None:
        # Unset the variable so that child processes cannot send notifications as this service.
        self._address = os.environ.pop("NOTIFY_SOCKET", "")

    def tell(self, *words: str) -> None:
        """Send assignments such as `READY=1`."""
        if not self._address:
            return
        # A leading @ stands for the NUL byte of an abstract socket address.
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.sendto("\n".join(words).encode(), address)
        except OSError:
            pass  # Best effort: the peer does not depend on the notification.


# --- the options of `peer`, `join` and `start` ------------------------------------------------


def peer_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add the options of every peer. The command receives those that set keys of node.yaml as `flags`."""

    @wraps(command)
    def function(share: Iterable[str], deliver: Iterable[str], mirror: Iterable[str], **options: Any) -> int:
        from ringgossip.cli.other_user import become_sudo_user, data_of_sudo_user

        addresses = {key: options.pop(key) for key in last_start.ADDRESS_FLAGS}
        keys = {key: options.pop(key) for key in ("exclude", "replace", "by_node")}
        entries = folder_flags(share, deliver, mirror, **keys)
        named = {entry.folder for entry in (*entries["share"], *entries["deliver"])}
        if (data := data_of_sudo_user(options["data"], options["config_path"], named)) is not None:
            user = become_sudo_user()
            Journal(options["log_format"]).tell(f"running as {user}, who owns the node in {data}")
            options["data"] = str(data)
        return command(flags=entries | addresses, **options)

    folders: dict[str, Any] = {"multiple": True, "metavar": "KIND=DIR"}
    for option in (
        log_option,
        click.option(
            "--verbose", is_flag=True, help="Log every event, not only membership changes and problems."
        ),
        click.option(
            "--json", "as_json", is_flag=True, help="Print every event as one JSON object on its own line."
        ),
        click.option(
            "--status", metavar="HOST:PORT", help="Serve the cluster page, such as on 127.0.0.1:8790."
        ),
        click.option(
            "--advertise",
            metavar="HOST:PORT,...",
            help="How other machines reach this one. [default: the address of its default route]",
        ),
        click.option(
            "--listen", metavar="HOST:PORT", help="The address to listen on. [default: 0.0.0.0:7946]"
        ),
        click.option(
            "--by-node", is_flag=True, help="Deliver to DIR/NODE/NAME, so that equal names do not collide."
        ),
        click.option(
            "--replace",
            is_flag=True,
            help="If a file of yours is in the way of a delivery, rename it to a backup.",
        ),
        click.option(
            "--exclude",
            multiple=True,
            metavar="GLOB",
            help="Do not publish these files and folders of --share and --mirror; repeatable.",
        ),
        click.option(
            "--deliver", **folders, help="Put the cluster's files of this kind into DIR; repeatable."
        ),
        click.option(
            "--mirror", **folders, help="Like --share, and what your program rotates out of DIR expires."
        ),
        click.option("--share", **folders, help=f"Publish the files in DIR; repeatable. {KINDS_HELP}"),
    ):
        option(function)
    return function


def folder_flags(
    share: Iterable[str],
    deliver: Iterable[str],
    mirror: Iterable[str] = (),
    exclude: Iterable[str] = (),
    replace: bool = False,
    by_node: bool = False,
) -> dict[str, Any]:
    """Return the entries that `--share`, `--deliver` and `--mirror` add to node.yaml, by key.

    `exclude` applies to each shared folder, and `replace` and `by_node` to each delivered one.
    """
    from ringgossip.config import DeliverRule, ShareFolder

    def entry(flag: str, rule: Callable[..., object], text: str) -> object:
        kind, _, folder = text.partition("=")
        if not folder.strip():
            raise UsageError(f"{flag} {text!r}: write KIND=DIR, for example {flag} models=./checkpoints")
        path = Path(os.path.abspath(os.path.expanduser(folder)))  # noqa: PTH100, PTH111 (keeps symlinks)
        if path.is_file():
            raise UsageError(f"{flag} {text!r}: that is a file; name its folder")
        try:
            return rule(kind=kind, folder=path)
        except UsageError as error:
            why = str(error).removeprefix("kind: ").removeprefix("mirror: ")
            raise UsageError(f"{flag} {text!r}: {why}") from None

    globs = tuple(dict.fromkeys(exclude))
    if not all(glob.strip() for glob in globs):
        raise UsageError("--exclude is empty: give a name or a glob, such as wandb or '*.log'")
    shared = partial(ShareFolder, exclude=globs)
    delivered = partial(DeliverRule, replace=replace, by_node=by_node or None)
    shares = (
        *(entry("--share", shared, text) for text in share),
        *(entry("--mirror", partial(shared, mirror=True), text) for text in mirror),
    )
    rules = tuple(entry("--deliver", delivered, text) for text in deliver)
    if globs and not shares:
        raise UsageError(
            "--exclude applies to the folders of --share and --mirror, and there is none: add one"
        )
    if (replace or by_node) and not rules:
        flag = "--replace" if replace else "--by-node"
        raise UsageError(f"{flag} applies to the folders of --deliver, and there is none: add one")
    return {"share": shares, "deliver": rules}


def narrowed_flags(config: "PeerConfig", flags: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each flag whose folder has only entries with a `match:`, which replace the flag."""
    from ringgossip.config.loading import has_folder
    from ringgossip.filters import globs_of

    for key, done in (("share", "shared from"), ("deliver", "delivered to")):
        for flag in flags.get(key, ()):
            entries = (entry for entry in getattr(config, key) if has_folder([entry], flag.kind, flag.folder))
            globs = [glob for entry in entries for glob in globs_of(entry.match)]
            if globs and "*" not in globs:
                yield (
                    f"only {flag.kind} that match {', '.join(globs)} are {done} {flag.folder}, because "
                    f"`{key}:` replaces the flag for that folder; remove `match:` if you need the others"
                )


def check_not_running(data: Path) -> None:
    """Raise `OperationFailed` if a peer has this data folder. Its ports would otherwise get the blame."""
    from ringgossip.api.connection import lock_holder

    if process := lock_holder(str(data)):
        raise OperationFailed(
            f"{data} is in use by process {process}, so this node's peer already runs: `ringgossip stop` "
            "stops it; for a second node on this machine, give another --data"
        )


def check_shares(config: "PeerConfig", shares: "Iterable[ShareFolder]") -> None:
    """Raise `UsageError` if one of `shares` would publish this node's keys."""
    from ringgossip.node.sharing.selection import Selection

    for share in shares:
        top, selection = share.folder.resolve(), Selection(share.match, share.exclude)
        for secret in (config.data.resolve(), config.credentials.resolve()):
            if secret.is_relative_to(top) and not selection.ignores_any(
                "/".join(secret.parts[len(top.parts) :])
            ):
                raise UsageError(
                    f"sharing {share.folder} would publish the keys in {secret}: share a subfolder"
                )


# --- peer -------------------------------------------------------------------------------------
# Prints one line when ready, then logs to standard error. With `--json` every event is one JSON object on
# standard output, starting with `Ready`. SIGTERM and SIGINT shut down gracefully; a second signal exits
# immediately.


@click.command("peer")
@config_option
@peer_options
@beside_options
def peer_command(
    config_path: Path | None,
    flags: dict[str, Any],
    as_json: bool,
    verbose: bool,
    log_format: str,
    **beside: str | None,
) -> int:
    """Run this node's peer until SIGTERM or Ctrl-C; SIGHUP reloads the configuration.

    On shutdown, the peer publishes what is finished, and waits up to drain_seconds until another node has its
    own data. If it is ephemeral or has `termination` or `drain_seconds` set, it drains all that it holds. A
    second signal skips the wait.
    """
    from ringgossip.config.environment import token_in_environment
    from ringgossip.node.joining import Joining

    joining = Joining(token_in_environment(), config_path, starts=True, **beside)
    return run(joining, Journal(log_format), as_json, verbose, flags)


def run(
    joining: "Joining",
    journal: Journal,
    as_json: bool = False,
    verbose: bool = False,
    flags: Mapping[str, Any] = {},
    on_open: "Callable[[Peer], None]" = lambda _: None,
) -> int:
    """Run a peer until it is signalled to stop. `flags` are passed to `load_config`.

    `on_open` is called once, before the peer is announced as ready.
    """
    import trio

    from ringgossip.cli.data_disk import check_data_disk
    from ringgossip.config import load_config
    from ringgossip.config.loading import EARLIER_RUN, load_config_apart

    journal.hear_library()
    started = False

    def load_now() -> "PeerConfig":
        nonlocal started
        # Load the configuration in a forked child only at startup. By the time of a reload this process has
        # threads, which makes forking unsafe.
        config = joining.load(partial(load_config if started else load_config_apart, flags=flags))
        if not started:
            check_not_running(config.data)
            shares = flags.get("share", ())
            check_shares(config, (one for one in shares if one in config.share))
            for share in (one for one in shares if not one.folder.exists()):
                share.folder.mkdir(parents=True, exist_ok=True)
                journal.tell(f"created the folder {share.folder}")
            for warning in narrowed_flags(config, flags):
                journal.tell(warning, "warning")
            if unsuitable := check_data_disk(config):
                journal.tell(f"{unsuitable.text}; {unsuitable.remedy}", "warning")
        started = True
        for notice in config.notices:
            journal.tell(f"notice: {notice}", "warning")
        return config

    context = click.get_current_context()

    def opened(peer: "Peer") -> None:
        config = peer.config
        if dropped := shlex.join(last_start.dropped_flags(config)):
            text = f"the previous start had {dropped}, which this one lacks"
            journal.tell(
                f"{text}: to keep using these folders as before, restart with those flags", "warning"
            )
        given = dict(context.params)
        if config.origin("advertise") == EARLIER_RUN:
            given["advertise"] = ",".join(map(str, config.advertise))
        words = last_start.command_of(str(context.command.name), given, flags, config.data)
        if file := last_start.dropped_config(words, config.data):
            text = f"the previous start read {file}, and this one lacks its settings"
            journal.tell(f"{text}: to keep them, restart with --config {file}", "warning")
        last_start.record(config.data, last_start.with_earlier_folders(words, config))
        on_open(peer)

    try:
        runner = _PeerRunner(load_now, opened, joining, journal, as_json, verbose)  # forks, so before threads
        with journal.never_blocking():
            trio.run(runner.run)
    except (RinggossipError, BaseExceptionGroup) as group:
        error = only_error(group)
        if not journal.as_json or not isinstance(error, RinggossipError):
            raise
        journal.tell(str(error), "error")
        return error.exit_code
    finally:
        _discard_unwritable()
    return 0


_ALONE_WARNING_DELAY = 10.0  # seconds until a peer that has found no other member logs a warning
_STOP_MARGIN = 15.0  # seconds that systemd is asked to wait beyond the drain
_FLUSH_TIMEOUT = 0.5  # seconds to wait at shutdown for a slow reader of the events


class _PeerRunner:
    """The life of the peer, from loading the configuration to leaving the cluster."""

    def __init__(
        self,
        load: "Callable[[], PeerConfig]",
        opened: "Callable[[Peer], None]",
        joining: "Joining",
        journal: Journal,
        as_json: bool,
        verbose: bool,
    ) -> None:
        """`opened` is called once, when the peer holds its data folder."""
        import trio

        from ringgossip.service.stop_requests import StopRequests

        self._load = load
        self._opened = opened
        self._joining = joining
        self._config = load()
        self._journal = journal
        self._manager = ServiceManager()
        self._as_json = as_json
        self._verbose = verbose
        self._hangups: AsyncIterator[int]
        self._stop_requested = trio.Event()
        self._stop_requests = StopRequests(self._stop_requested.set)
        self._stop_report: dict[str, Any] | None = None
        self._events_written = trio.Event()
        self._ready = False

    async def run(self) -> None:
        import trio

        # Catch signals first, so that one that arrives during startup also shuts down gracefully.
        with (
            trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals,
            # By default SIGHUP would kill the process before there is a peer to reload.
            trio.open_signal_receiver(signal.SIGHUP) as self._hangups,
        ):
            async with trio.open_nursery() as nursery:
                start = trio.CancelScope()
                nursery.start_soon(self._handle_signals, signals)
                nursery.start_soon(self._cancel_start_on_stop, start)
                with start:
                    while await self._live():
                        self._events_written = trio.Event()
                        # The new token may name other seeds. A broken node.yaml must not stop the peer.
                        with contextlib.suppress(RinggossipError, OSError):
                            self._config = self._load()
                if self._stop_report is not None:
                    await self._stop_requests.answer(self._stop_report)
                nursery.cancel_scope.cancel()

    async def _handle_signals(self, signals: "AsyncIterator[int]") -> None:
        async for number in signals:
            if self._stop_requested.is_set():
                # Second signal: exit now. The data on disk is crash-safe at all times.
                os._exit(128 + number)
            self._stop_requested.set()

    async def _cancel_start_on_stop(self, start: "trio.CancelScope") -> None:
        await self._stop_requested.wait()
        if not self._ready:
            start.cancel()

    async def _live(self) -> bool:
        """Run the peer until a stop is requested; return True instead if it must reopen with a new token."""
        import trio

        from ringgossip._base.scheduling import tune_for_peer
        from ringgossip.service.host import open_peer

        tune_for_peer()
        async with (
            open_peer(self._config, embedded=False, more_calls=self._stop_requests.calls) as peer,
            peer.listen(opening=True) as events,
        ):
            if not self._ready:
                self._opened(peer)
            self._ready = True
            async with trio.open_nursery() as nursery:
                self._announce(peer)
                nursery.start_soon(self._write_events, events)
                nursery.start_soon(self._reload, peer)
                nursery.start_soon(self._warn_if_alone, peer)
                await self._await_stop_or_token(peer)
                stops = self._stop_requested.is_set()
                if stops:
                    self._manager.tell("STOPPING=1", "STATUS=leaving")
                    # `drain_seconds` may have been raised beyond the unit's `TimeoutStopSec`.
                    extension = round((self._config.drain_seconds + _STOP_MARGIN) * 1e6)
                    self._manager.tell(f"EXTEND_TIMEOUT_USEC={extension}")
                    await self._hand_over(peer)
                # Flush the pending events, but do not block on a reader that has stopped.
                events.close()
                with trio.move_on_after(_FLUSH_TIMEOUT):
                    await self._events_written.wait()
                nursery.cancel_scope.cancel()
        # After a stop request that came just now, reopen too: the peer must still drain.
        return not stops

    async def _hand_over(self, peer: "Peer") -> None:
        """Hand our data to other nodes, and note for `ringgossip stop` what stayed behind."""
        warnings: list[str] = []

        def log(text: str, level: str) -> None:
            self._journal.tell(text, level)
            if level != "info":
                warnings.append(text)

        left_behind = await peer.hand_over(log)
        self._stop_report = {"node": peer.name, "left_behind": left_behind, "warnings": warnings}

    async def _await_stop_or_token(self, peer: "Peer") -> None:
        import trio

        async def await_token() -> None:
            self._journal.tell(f"rejoining with the new token {await self._joining.new_token(peer.orders)}")
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(await_token)
            await self._stop_requested.wait()
            nursery.cancel_scope.cancel()

    async def _warn_if_alone(self, peer: "Peer") -> None:
        """Warn if no seed answers. On a rented machine the log may be all that the user can see."""
        import trio

        from ringgossip.cli.members import is_refused

        await trio.sleep(_ALONE_WARNING_DELAY)
        others = [member for member in peer.members() if member.name != peer.name]
        # A seed that is too old has answered, and the log already says what to do about it.
        has_answer = any(member.state == "alive" or is_refused(member) for member in others)
        if peer.monitor.other_seeds and not has_answer:
            seeds = ", ".join(map(str, self._config.seeds)) or "the known addresses"
            text = f"alone: no member answers at {seeds} yet; is one running there, with its port open?"
            self._journal.tell(text, "warning")

    async def _reload(self, peer: "Peer") -> None:
        """Reload the configuration on every SIGHUP; if it is invalid, keep the old one."""
        async for _ in self._hangups:
            try:
                changed, waiting = peer.reload(self._load())
            except (RinggossipError, OSError) as error:  # Our working folder may have been deleted.
                for line in str(error).splitlines():
                    self._journal.tell(f"not reloaded: {line}", "error")
                continue
            self._config = peer.config
            self._journal.tell(f"reloaded: {', '.join(changed) or 'no reloadable key has changed'}")
            if waiting:
                self._journal.tell(f"restart required for: {', '.join(waiting)}")

    def _announce(self, peer: "Peer") -> None:
        data = self._config.data.absolute()
        self._manager.tell("READY=1", f"STATUS={peer.name} at {peer.address}")
        if self._as_json:
            ready = {"event": "Ready", "name": peer.name, "address": str(peer.address), "data": str(data)}
            self._journal.write(print_json, ready)
        else:
            self._journal.write(say, f"ready: {peer.name} at {peer.address}, data in {data}")

    async def _write_events(self, events: "Listener") -> None:
        """Write events as they arrive, from a thread because the reader may be slow."""
        import trio

        from ringgossip.cli.event_text import is_news, level, sentence

        async for event in events:
            if self._as_json:
                await trio.to_thread.run_sync(try_write, print_json, event.as_dict(), abandon_on_cancel=True)
            if self._verbose or is_news(event):
                tell = partial(self._journal.tell, sentence(event), level(event), **event.as_dict())
                await trio.to_thread.run_sync(tell, abandon_on_cancel=True)
        self._events_written.set()


# --- join -------------------------------------------------------------------------------------


@click.command("join")
@click.argument("token", metavar="-|@FILE")
@config_option
@click.option(
    "--data",
    metavar="DIR",
    help="Where replicas and this machine's key are stored. "
    "[default: /var/lib/ringgossip; if not run by root, ~/.local/share/ringgossip]",
)
@click.option("--move", is_flag=True, help="Leave this machine's cluster if the token is of another one.")
@peer_options
def join_command(
    token: str,
    config_path: Path | None,
    data: str | None,
    move: bool,
    flags: dict[str, Any],
    as_json: bool,
    verbose: bool,
    log_format: str,
) -> int:
    """Join a cluster with a token, and run this machine's peer until SIGTERM or Ctrl-C.

    The token comes from `ringgossip start` or `ringgossip token`. Give @FILE to read it from a file, or - to
    read it from standard input. A peer restarted with the same data folder is the same node.
    """
    from ringgossip.node.joining import Joining

    token = read_input().decode("ascii", "replace") if token == "-" else token
    joining = Joining(token, config_path, data)
    joining.moves = move
    return run(joining, Journal(log_format), as_json, verbose, flags)
