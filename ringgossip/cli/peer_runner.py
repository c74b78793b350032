"""Run a standalone peer until a signal stops it, for `peer`, `join` and `start`.

It prints one line when ready, then logs to standard error. With `--json` every event is one JSON object on
standard output, starting with `Ready`. SIGTERM and SIGINT shut down gracefully; a second signal exits
immediately.
"""

import contextlib
import gc
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.inherited_signals import unblock_signals
from ringgossip._base.text import quoted
from ringgossip.cli import OWN_PROCESS, last_start
from ringgossip.cli.journal import Journal, discard_unwritable, try_write
from ringgossip.cli.output import print_json, say
from ringgossip.cli.peer_options import check_shares, narrowed_flags
from ringgossip.cli.systemd import ServiceManager
from ringgossip.errors import OperationFailed, RinggossipError, only_error
from ringgossip.problems import THROUGH_ANOTHER_MEMBER

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    import trio

    from ringgossip.cli.event_summary import EventSummary
    from ringgossip.config import PeerConfig
    from ringgossip.node.joining import Joining
    from ringgossip.node.peer import Peer
    from ringgossip.runtime.event_listeners import EventQueue, Selects

_ALONE_WARNING_DELAY = 10.0  # seconds until a peer that has found no other member logs a warning
_ALONE_POLL = 0.5
_STOP_MARGIN = 15.0  # seconds that systemd is asked to wait beyond the drain
_MAX_UNLOGGED = 2**18  # events that wait for the JSON log; a lost member can cause one for each of its files
_FLUSH_TIMEOUT = 0.5  # seconds to wait at shutdown for a slow reader of the events


@contextlib.contextmanager
def _without_collection() -> Iterator[None]:
    """Collect no garbage until `tune_for_peer`. The imports make thousands of objects, and all stay."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@_without_collection()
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
                journal.log(f"created the folder {share.folder}")
            for warning in narrowed_flags(config, flags):
                journal.log(warning, "warning")
            if unsuitable := check_data_disk(config):
                journal.log(f"{unsuitable.text}; {unsuitable.remedy}", "warning")
        started = True
        for notice in config.notices:
            journal.log(f"notice: {notice}", "warning")
        return config

    context = click.get_current_context()
    if context.obj is OWN_PROCESS:
        unblock_signals()

    def opened(peer: "Peer") -> None:
        config = peer.config
        if dropped := quoted(*last_start.dropped_flags(config)):
            text = f"the previous start had {dropped}, which this one lacks"
            journal.log(f"{text}: to keep using these folders as before, restart with those flags", "warning")
        given = dict(context.params)
        if config.origin("advertise") == EARLIER_RUN:
            given["advertise"] = ",".join(map(str, config.advertise))
        words = last_start.command_of(str(context.command.name), given, flags, config.data)
        if file := last_start.dropped_config(words, config.data):
            text = f"the previous start read {file}, and this one lacks its settings"
            journal.log(f"{text}: to keep them, restart with --config {quoted(file)}", "warning")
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
        journal.log(str(error), "error")
        return error.exit_code
    finally:
        discard_unwritable()
    return 0


def check_not_running(data: Path) -> None:
    """Raise `OperationFailed` if a peer has this data folder. Its ports would otherwise get the blame."""
    from ringgossip.api.connection import lock_holder

    if process := lock_holder(str(data)):
        raise OperationFailed(
            f"{data} is in use by process {process}, so this node's peer already runs: `ringgossip stop` "
            "stops it; for a second node on this machine, give another --data"
        )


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
        self._hangups: "AsyncIterator[int]"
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
        from ringgossip.cli.event_summary import EventSummary
        from ringgossip.service.host import open_peer

        tune_for_peer()
        gc.enable()
        summary = EventSummary()
        async with (
            open_peer(self._config, embedded=False, more_calls=self._stop_requests.calls) as peer,
            peer.listen_for_log(selects=lambda _: self._as_json) as events,
            peer.listen_for_log(selects=self._selection(summary)) as news,
        ):
            if self._journal.as_json:
                news.capacity = _MAX_UNLOGGED
            if not self._ready:
                self._opened(peer)
            self._ready = True
            async with trio.open_nursery() as nursery:
                self._announce(peer)
                nursery.start_soon(self._write_events, events, news, summary)
                nursery.start_soon(self._reload, peer)
                nursery.start_soon(self._warn_if_alone, peer)
                await self._await_stop_or_token(peer)
                stops = self._stop_requested.is_set()
                if stops:
                    self._manager.notify("STOPPING=1", "STATUS=leaving")
                    # `drain_seconds` may have been raised beyond the unit's `TimeoutStopSec`.
                    extension = round((self._config.drain_seconds + _STOP_MARGIN) * 1e6)
                    self._manager.notify(f"EXTEND_TIMEOUT_USEC={extension}")
                    await self._hand_over(peer)
                # Flush the pending events, but do not block on a reader that has stopped.
                events.close()
                news.close()
                with trio.move_on_after(_FLUSH_TIMEOUT):
                    await self._events_written.wait()
                nursery.cancel_scope.cancel()
        # After a stop request that came just now, reopen too: the peer must still drain.
        return not stops

    def _selection(self, summary: "EventSummary") -> "Selects | None":
        """Return which events get a line in the log; None for all. Only the log for people is summarised."""
        from ringgossip.cli.event_text import is_news

        if self._verbose:
            return None
        if self._journal.as_json:
            return is_news
        return summary.passes

    async def _hand_over(self, peer: "Peer") -> None:
        """Hand our data to other nodes, and note for `ringgossip stop` what stayed behind."""
        warnings: list[str] = []

        def log(text: str, level: str) -> None:
            self._journal.log(text, level)
            if level != "info":
                warnings.append(text)

        left_behind = await peer.hand_over(log)
        self._stop_report = {"node": peer.name, "left_behind": left_behind, "warnings": warnings}

    async def _await_stop_or_token(self, peer: "Peer") -> None:
        import trio

        async def await_token() -> None:
            self._journal.log(f"rejoining with the new token {await self._joining.new_token(peer.orders)}")
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(await_token)
            await self._stop_requested.wait()
            nursery.cancel_scope.cancel()

    async def _warn_if_alone(self, peer: "Peer") -> None:
        """Warn if no seed answers. On a rented machine the log may be all that the user can see."""
        import trio

        from ringgossip.cli.members import is_refused

        with trio.move_on_after(_ALONE_WARNING_DELAY):
            # Enrolled peers start in any order. But after `join`, the user takes `ready:` for success.
            while True:
                await trio.sleep(_ALONE_POLL)
                if self._joining.has_token and peer.monitor.has_dialled_in_vain:
                    break
        others = [member for member in peer.members() if member.name != peer.name]
        # A seed that is too old has answered, and the log already says what to do about it.
        has_answer = any(member.state == "alive" or is_refused(member) for member in others)
        if peer.monitor.other_seeds and not has_answer:
            seeds = ", ".join(map(str, self._config.seeds)) or "the known addresses"
            text = f"alone: no member answers at {seeds} yet; is one running there, with its TCP port open?"
            self._journal.log(f"{text} Or, {THROUGH_ANOTHER_MEMBER}", "warning")

    async def _reload(self, peer: "Peer") -> None:
        """Reload the configuration on every SIGHUP; if it is invalid, keep the old one."""
        async for _ in self._hangups:
            try:
                changed, waiting = peer.reload(self._load())
            except (RinggossipError, OSError) as error:  # Our working folder may have been deleted.
                for line in str(error).splitlines():
                    self._journal.log(f"not reloaded: {line}", "error")
                continue
            except ImportError as error:  # The first reload imports modules, perhaps of a later release.
                peer.note_fault("a reload", error)
                continue
            self._config = peer.config
            self._journal.log(f"reloaded: {', '.join(changed) or 'no reloadable key has changed'}")
            if waiting:
                self._journal.log(f"restart required for: {', '.join(waiting)}")

    def _announce(self, peer: "Peer") -> None:
        data = self._config.data.absolute()
        self._manager.notify("READY=1", f"STATUS={peer.name} at {peer.address}")
        if self._as_json:
            ready = {"event": "Ready", "name": peer.name, "address": str(peer.address), "data": str(data)}
            self._journal.write(print_json, ready)
        else:
            self._journal.write(say, f"ready: {peer.name} at {peer.address}, data in {data}")

    async def _write_events(self, events: "EventQueue", news: "EventQueue", summary: "EventSummary") -> None:
        """Print `events` and log `news` as they arrive, from threads because the readers may be slow."""
        import trio

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._log_news, news, summary)
            async for event in events:
                await trio.to_thread.run_sync(try_write, print_json, event.as_dict(), abandon_on_cancel=True)
        self._events_written.set()

    async def _log_news(self, news: "EventQueue", summary: "EventSummary") -> None:
        import trio

        from ringgossip.cli.event_summary import INTERVAL
        from ringgossip.cli.event_text import level, sentence

        async def log(text: str, level: str, fields: Mapping[str, Any]) -> None:
            log_line = partial(self._journal.log, text, level, **fields)
            await trio.to_thread.run_sync(log_line, abandon_on_cancel=True)

        async def log_summaries() -> None:
            while True:
                with trio.move_on_after(INTERVAL) as interval:
                    await has_ended.wait()
                is_last = not interval.cancelled_caught
                for line in summary.take(is_last=is_last):
                    await log(line.text, line.level, {})
                if is_last:
                    return

        has_ended = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(log_summaries)
            async for event in news:
                fields = event.as_dict()
                if "artifact" in fields:
                    fields["similar"] = 0  # A released key: how many more events this line stands for.
                await log(sentence(event), level(event), fields)
            has_ended.set()
