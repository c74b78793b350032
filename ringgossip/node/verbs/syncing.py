"""The verbs that move artifacts now: `sync`, `drain`, and the signals of programs."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import trio

from ringgossip._base.locations import AUTHORITY
from ringgossip._base.log import log
from ringgossip._base.text import names_text
from ringgossip.config.settings import DRAIN_SECONDS, PRIORITIES
from ringgossip.content.user_metadata import describe, parse_config_key
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.events import OrphanGamesDetected, TerminationNoticed, signal
from ringgossip.node.housekeeping import changed_last_copies
from ringgossip.node.item_paths import ItemPaths
from ringgossip.node.results import drain_result, sync_result
from ringgossip.node.shares import Shares
from ringgossip.node.unindexed import held_without_name, unindexed_last_copies
from ringgossip.node.verbs.arguments import require_positive
from ringgossip.protocol.core import Emit
from ringgossip.protocol.requests.answers import SyncRequest, UnderReplicated
from ringgossip.protocol.requests.requests import ORPHANS
from ringgossip.results import DrainResult, SyncResult
from ringgossip.runtime.engine import Engine
from ringgossip.storage.layout import COLLECTED
from ringgossip.storage.published.prepared import ProgressCallback

_PROGRESS_SECONDS = 0.25
_ROTATION_POLL = 0.05


class SyncVerbs:
    """Passes these requests to the core, and waits for its reports."""

    def __init__(self, engine: Engine, shares: Shares, item_paths: ItemPaths) -> None:
        self._engine = engine
        self._shares = shares
        self._item_paths = item_paths

    async def sync(
        self,
        data_type: str = "all",
        targets: Iterable[str] | None = None,
        *,
        board_type: str | None = None,
        num_players: int | None = None,
        metadata: Mapping[str, Any] | None = None,
        priority: str = "normal",
        timeout: float | None = None,
        bandwidth_limit: float | None = None,
        exclude_nodes: Iterable[str] = (),
        prefer_ephemeral: bool = False,
        require_confirmation: bool = False,
        source_node: str | None = None,
        reason: str = "",
        progress: ProgressCallback | None = None,
    ) -> SyncResult:
        """Replicate artifacts to `targets`, and return the outcome for each (artifact, target) pair."""
        if timeout is None:
            timeout = self._engine.config.sync_timeout_seconds
        conditions: dict[str, Any] = describe(board_type, num_players, metadata=metadata)
        asked = SyncRequest(
            data_type="all" if data_type == "all" else self._engine.kind_of(data_type),
            targets=_names(targets, "targets"),
            board_type=conditions.pop("board_type", None),
            num_players=conditions.pop("num_players", None),
            metadata=tuple(conditions.items()),
            priority=_priority(priority),
            timeout=require_positive(timeout, "timeout"),
            bandwidth_limit=(
                None if bandwidth_limit is None else require_positive(bandwidth_limit, "bandwidth_limit")
            ),
            exclude_nodes=_names(exclude_nodes, "exclude_nodes") or (),
            prefer_ephemeral=prefer_ephemeral,
            require_confirmation=require_confirmation,
            source_node=source_node,
            reason=reason,
            sync_type="priority" if source_node is not None else "manual",
        )
        return await self._sync(asked, progress)

    async def trigger_priority_sync(
        self,
        reason: str = ORPHANS,
        source_node: str | None = None,
        config_key: str | None = None,
        data_type: str = "games",
        *,
        timeout: float | None = None,
    ) -> SyncResult:
        """Download the artifacts of `source_node` (None: any node) at critical priority, confirmed."""
        board, players = (None, None) if config_key is None else parse_config_key(config_key)
        return await self.sync(
            data_type,
            None if source_node is not None else [self._engine.core.name],
            board_type=board,
            num_players=players,
            priority="critical",
            timeout=timeout,
            require_confirmation=True,
            source_node=source_node,
            reason=reason,
        )

    async def hurry_downloads(self, reason: str, config_key: str | None, data_type: str) -> SyncResult:
        """Like `trigger_priority_sync` without a source, but only for what this node downloads anyway."""
        board, players = (None, None) if config_key is None else parse_config_key(config_key)
        asked = SyncRequest(
            data_type="all" if data_type == "all" else self._engine.kind_of(data_type),
            targets=(self._engine.core.name,),
            board_type=board,
            num_players=players,
            priority="critical",
            timeout=self._engine.config.sync_timeout_seconds,
            only_wanted=True,
            reason=reason,
        )
        return await self._sync(asked, None)

    async def _sync(self, asked: SyncRequest, progress: ProgressCallback | None) -> SyncResult:
        self._engine.require_open()
        core = self._engine.core
        with self._engine.pending.expect() as reply:
            try:
                self._engine.perform(core.sync(reply.ticket, asked, trio.current_time()))
                while progress is not None and not reply.done.is_set():
                    with trio.move_on_after(_PROGRESS_SECONDS):
                        await reply.done.wait()
                    if (so_far := core.query.sync_progress(reply.ticket)) is not None:
                        progress("sync", so_far.bytes_done, so_far.bytes_total)
                return sync_result(await reply.wait(), asked)
            finally:
                core.cancel_sync(reply.ticket)

    async def drain(self, deadline: float | None = None) -> DrainResult:
        """Publish what is pending in shared folders, and copy what only this node holds to others."""
        seconds = (self._engine.config.drain_seconds or DRAIN_SECONDS) if deadline is None else deadline
        return self._with_items(await self.run_drain(require_positive(seconds, "deadline")))

    def _with_items(self, result: DrainResult) -> DrainResult:
        """Return a drain's result with the paths of the items that a user must save, instead of batches."""
        expand = self._item_paths.expand
        below = []
        for short in result.below:
            # A batch whose items we do not know keeps its key, so that the report can name its kind.
            names = self._item_paths.untaken(short["artifact"]) or [short["artifact"]]
            below += [short | {"artifact": name} for name in names]
        lists = {
            "below": below,
            "unpublished": expand(result.unpublished),
            "not_covered": expand(result.not_covered),
        }
        return DrainResult.read(result | lists)

    async def flush(self, seconds: float) -> None:
        """Publish what is finished in the shared folders, without a drain."""
        await self._shares.started.wait()
        await self._shares.flush(trio.current_time() + seconds)

    def games_in_doubt(self) -> list[str]:
        """Return the files that left unobserved, and lone WALs. They fail a drain, but not a stop."""
        wals = (str(path) for folder in self._shares.observed() for path in folder.games_in_doubt())
        return sorted({*self._shares.unsent.paths(fails_stop=False), *wals})

    async def dismiss(self, path: str | os.PathLike[str]) -> list[str]:
        """Give up the unsent games of the files that have left a shared folder, at or below `path`."""
        await self._shares.started.wait()
        self._engine.require_open()
        return await self._shares.unsent.dismiss(Path(os.path.abspath(path)))  # noqa: PTH100

    async def note_stop(self) -> None:
        """Note that the peer stops on purpose, after its last flush."""
        if not self._engine.closed:
            await self._shares.note_stop()

    async def run_drain(self, seconds: float, is_stop: bool = False, is_brief: bool = False) -> DrainResult:
        """Flush the shared folders during a `PeerCore.drain` with these arguments."""
        await self._shares.started.wait()
        self._engine.require_open()
        shares, end = self._engine.config.share, trio.current_time() + seconds
        with self._engine.pending.expect() as reply:
            core, is_last = self._engine.core, self._engine.config.may_not_return
            drain = partial(core.drain, reply.ticket, is_stop=is_stop, is_brief=is_brief, is_last=is_last)
            # What is published already moves at once, however long a snapshot takes.
            self._engine.perform(drain(seconds, trio.current_time(), awaits_more=bool(shares)))
            try:
                unpublished = await self._shares.flush(end)
            finally:
                if shares and not (reply.done.is_set() or self._engine.closed):
                    now = trio.current_time()
                    self._engine.perform(drain(max(0.0, end - now), now))
            report = await reply.wait()
        with trio.move_on_at(end):
            await self._finish_rotations()
        overlooked = (str(path) for outbox in self._shares.outboxes for path in outbox.overlooked())
        unpublished = list(dict.fromkeys([*unpublished, *overlooked]))
        if unpublished:
            remedy = (
                "unless it was refused, stop the writer first, raise drain_seconds or lower settle_seconds"
            )
            if self._shares.unsent.paths(fails_stop=True):
                remedy = (
                    f"for files that have left their folder, see `ringgossip status`; otherwise, {remedy}"
                )
            if any(share.commits for share in shares):
                remedy = f"in a mirror with commits, run `ringgossip commit DIR`; elsewhere, {remedy}"
            log.warning("the drain ended before %s could be published: %s", names_text(unpublished), remedy)
        dropped = [] if self._engine.closed else await self._shares.dropped.scan()
        if dropped:
            log.warning("%s: not published, because the folder is no longer shared", names_text(dropped))
        changed = [] if self._engine.closed else changed_last_copies(self._engine, is_leaving=True)
        changed += [] if is_stop else map(str, self._engine.store.changed_replicas.paths())
        if changed and not is_stop:  # A stop names them with the rest.
            log.warning("%s: the last copy was changed; copy it yourself", names_text(changed))
        unpublished += [] if is_stop else self.games_in_doubt()
        data, unknown = self._engine.store.data, unindexed_last_copies(self._engine)
        versions = dict.fromkeys(unknown, 0)
        versions |= {record.key.text: record.sequence for record in held_without_name(self._engine)}
        in_doubt = [UnderReplicated(name, sequence, 0, 1, None, 0.0) for name, sequence in versions.items()]
        is_needless = partial(self._engine.queues.is_needless, now=trio.current_time())
        below = (short for short in report.below if not is_needless(short.artifact))
        report = replace(report, below=(*in_doubt, *below))
        not_covered = [*_unreplicated(data), *(str(data / "replicas" / name) for name in unknown)]
        not_covered += self._shares.rejected_copies()
        not_covered += [] if is_stop or self._engine.closed else await self._shares.left_out(end)
        return drain_result(report, unpublished + dropped + changed, not_covered)

    async def _finish_rotations(self) -> None:
        """Wait until the tombstones of the saves that the drained ones replace have left.

        A mirror ends step 2 only once step 3 has a copy, which is also when a drain is done. If the machine
        stopped while they are sent, the other nodes or the bucket would go on listing half of step 2.
        """
        engine = self._engine
        for folder in self._shares.folders():
            if not engine.closed:
                await folder.end_replaced()
        while not engine.closed and engine.core.query.has_unsent_tombstones():
            await trio.sleep(_ROTATION_POLL)

    async def termination_noticed(self, where: str, deadline: float | None = None) -> None:
        """Handle a termination notice for this machine by draining now. SIGTERM later drains again."""
        self._engine.perform([Emit(TerminationNoticed(where))])
        await self.drain(deadline)

    def notify(self, name: str, /, **fields: Any) -> None:
        """Report an application event from `events.SIGNALS`."""
        self._engine.require_open()
        try:
            event_signal = signal(name, fields)
            if isinstance(event_signal, OrphanGamesDetected) and event_signal.config_key:
                parse_config_key(event_signal.config_key)
        except ValueError as error:
            raise UsageError(str(error)) from None
        core = self._engine.core
        if event_signal.node_id != core.name and core.query.peer_named(event_signal.node_id) is None:
            raise OperationFailed(f"no node {event_signal.node_id} is known: `ringgossip members` names them")
        self._engine.perform(core.signal(event_signal, trio.current_time()))


def _unreplicated(data: Path) -> list[str]:
    """Return the folders whose content is of value, and is no artifact."""
    contents = {COLLECTED: "*.db", AUTHORITY: "*", "rescued": "*", "former.*": "*"}
    return [str(top) for name, files in contents.items() for top in data.glob(name) if any(top.glob(files))]


def _names(given: Iterable[str] | None, what: str) -> tuple[str, ...] | None:
    if given is None:
        return None
    names = (given,) if isinstance(given, str) else tuple(given)
    if not all(isinstance(name, str) and name for name in names):
        raise UsageError(f"{what} must be names of nodes")
    return names


def _priority(word: str) -> str:
    if word not in PRIORITIES:
        raise UsageError(f"priority {word!r} is none of {', '.join(PRIORITIES)}")
    return word
