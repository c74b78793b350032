"""What a delivery folder does for files of games: `dedupe`, and the leftovers of replaced machines."""

import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import cast

import trio

from ringgossip._base.log import log
from ringgossip._base.text import names_text
from ringgossip.config import DeliverRule
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed
from ringgossip.folders.delivery.destination import OPEN_SECONDS, Destination
from ringgossip.folders.delivery.orders import Job, Orders
from ringgossip.folders.rules.delivery.planner import Planner
from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.folders.writing.order import Unsettled
from ringgossip.games.dedupe.delivered import Dedupe
from ringgossip.games.dedupe.local_games import LocalGames
from ringgossip.games.dedupe.prefixes import Prefixes
from ringgossip.games.rules.delivery.replaced import ReplacedFiles
from ringgossip.games.succession.succession import Succession
from ringgossip.net.thread_pools import Workers
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.runtime.engine import Engine


class DeliveredGames:
    """The steps that `Destination` adds to the check of a slot. `all_` returns the peer's destinations."""

    def __init__(
        self,
        planner: Planner,
        orders: Orders,
        thread: Workers,
        *,
        engine: Engine,
        all_: Callable[[], Iterable[Destination]],
        local: LocalGames,
        succession: Succession,
    ) -> None:
        self._engine = engine
        self._planner = planner
        self._thread = thread
        self._all = all_
        self._local = local
        self._dedupe = Dedupe(
            engine=engine,
            local=local,
            planner=planner,
            orders=orders,
            folders=lambda: [(other.folder, other.planner) for other in all_()],
        )
        self._prefixes = Prefixes(engine=engine, planner=planner, orders=orders, thread=thread)
        self._replaced = cast("ReplacedFiles", planner.replaced)
        self._replaced.verdict = succession.verdict
        self._replaced.has_fallback = succession.has_pair
        self.begin = self._dedupe.begin
        self.batch_done = self._dedupe.release
        self.stand_in = self._dedupe.stand_in

    async def rules_applied(self, report: Callable[[str], None]) -> None:
        """With `dedupe`, wait until the node knows which games it has. `report` gets why that takes long."""
        if not any(rule.dedupes_games for rule in self._planner.rules):
            return
        self._dedupe.rules_changed()
        with trio.move_on_after(OPEN_SECONDS):
            for other in self._all():
                with contextlib.suppress(OperationFailed):
                    await other.open()
            await self._local.all_scanned()
        if unscanned := sorted({str(share.folder) for share in self._local.unscanned}):
            report(f"`dedupe` waits for the first scan of {names_text(unscanned)}")
            await self._local.all_scanned()
            report("")

    async def sweep(self) -> None:
        """Schedule the slots that have lost the file which stood in for them."""
        if self._dedupe.needs_polls:
            for slot in await self._thread.call(self._dedupe.changed):
                self._planner.mark(slot)

    async def choose(self, rule: DeliverRule, slot: Slot, record: Record) -> Record:
        """Return the version to deliver: with `dedupe`, the longest that begins with the planner's choice."""
        return await self._prefixes.longest(slot, record) if rule.dedupes_games else record

    async def amend(
        self, files: DeliveryFolder, rule: DeliverRule, slot: Slot, record: Record, job: Job | None
    ) -> Job | None:
        """Return the job to do instead: with `dedupe`, another file may stand in for the delivery."""
        if not rule.dedupes_games:
            return job
        if longer := await self._prefixes.longer_file(slot, record):
            return self._dedupe.in_favour_of(files, slot, longer)
        return job and self._dedupe.unless_present(files, slot, record, job)

    def ended(self, rule: DeliverRule, slot: Slot, before: DeliveredPath | None) -> None:
        """Note that the check of a slot has ended, perhaps with an error."""
        if rule.dedupes_games:
            self._dedupe.checked(slot, before)

    async def succeeded(self, files: DeliveryFolder, rule: DeliverRule, slot: Slot) -> None:
        """Hide or bring back the shorter copies of a slot's file. Raises like a delivery."""
        if rule.dedupes_games:
            await self._prefixes.checked(files, rule, slot)

    async def remove_leftover(
        self, files: DeliveryFolder, folder: Path, slot: Slot, entry: DeliveredPath
    ) -> None:
        """A link stays while its file awaits a repair, because a program has written to it."""
        store, query, path = self._engine.store, self._engine.core.query, slot.path
        changed = (*store.awaiting_repair(), *store.changed_predecessors()) if entry.is_link else ()
        for record in filter(entry.holds, changed):
            is_needed = slot in self._replaced.waiting or not query.is_replaced(record)
            is_needed = is_needed and not query.version_state(record)
            if is_needed and await self._thread.call(partial(_has_data, folder / path)):
                raise Unsettled
        if await self._thread.call(partial(files.remove, path)):
            log.info("%s is removed: its games have ended, or have another path", folder / path)


def _has_data(link: Path) -> bool:
    """Return whether a symlink leads to data. If its target was moved, SQLite creates an empty file there."""
    try:
        return link.stat().st_size > 0
    except OSError:
        return False
