"""Carry out `dedupe` in one delivery folder: deliver no games that the node already has.

A version is not delivered while an equal file stands in for it: a user's file in a folder with `dedupe`, or
another delivery there. An existing delivery is never removed for that.

JSON Lines that are only the beginning of another file are the subject of `prefixes.py`.
"""

import math
import os
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip._base import clock
from ringgossip._base.passes import Rounds
from ringgossip._base.paths import exists
from ringgossip.config import DeliverRule
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.filters import fits
from ringgossip.folders.delivery.orders import Job, Orders
from ringgossip.folders.rules.delivery.planner import Planner
from ringgossip.folders.sharing.selection import Selection
from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.folders.writing.order import Order, Unsettled
from ringgossip.games.dedupe.local_games import LocalGames
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.runtime.engine import Engine

_POLLED_PER_SWEEP: Final = 100
_MAX_LISTING_DUTY: Final = 0.01
_FINISHED: Final = Selection("*")


class Dedupe:
    """The stand-ins of one folder's slots."""

    def __init__(
        self,
        *,
        engine: Engine,
        local: LocalGames,
        planner: Planner,
        orders: Orders,
        folders: Callable[[], Iterable[tuple[Path, Planner]]],
    ) -> None:
        """`folders` returns all delivery folders of this peer."""
        self._query = engine.core.query
        self._local = local
        self._planner = planner
        self._orders = orders
        self._folders = folders
        self._stand_ins: dict[Slot, str] = {}
        self._polled: dict[Slot, bytes] = {}  # those whose stand-in no scan follows, with its root
        self._rounds = Rounds(lambda: list(self._polled), lambda _: True, _POLLED_PER_SWEEP)
        self._claimed: list[bytes] = []
        self._renamed: set[Slot] = set()  # deliveries that wait for their new names
        self._listing_due = -math.inf
        self._listed: dict[str, int] = {}  # the ctimes of the user's files that no scan reports

    def stand_in(self, slot: Slot) -> Path | None:
        """Return the file that made a slot's last delivery unnecessary."""
        return Path(self._stand_ins[slot]) if slot in self._stand_ins else None

    def begin(self, slot: Slot) -> None:
        """Forget a slot's stand-in, because the slot is checked again."""
        self._polled.pop(slot, None)
        if self._stand_ins.pop(slot, None):
            self._planner.not_placed(slot)

    def rules_changed(self) -> None:
        """Have the folder listed again before the next delivery."""
        self._listing_due = -math.inf

    # --- equal files ------------------------------------------------------------------------------

    def unless_present(self, files: DeliveryFolder, slot: Slot, record: Record, job: Job) -> Job:
        """Return a job that makes no order if another file stands in. Call `release` after its batch."""
        # The delivery of a renamed file is about to make way for that of its new name.
        equal = (
            entry for _, planner in self._folders() for entry in planner.entries.with_root(record.root.hex())
        )
        renamed = {entry.key for entry in equal if self._is_renamed(entry) or self._is_replaced(entry)}

        def work() -> Order | None:
            order = job()
            if order is None or files.owns(slot.path):
                return order
            found = self._users_file(order)
            if found is not None and self._local.files.needs_polls(found):
                self._polled[slot] = record.root
            found = found or self._other_delivery(slot, record, renamed)
            if found is None:
                return order
            self._stand_ins[slot] = found
            files.forget(slot.path)
            return None

        return work

    def in_favour_of(self, files: DeliveryFolder, slot: Slot, longer: Path) -> Job:
        """Return a job that removes a slot's delivery, because a longer file stands in for it."""

        def work() -> None:
            files.remove(slot.path)
            self._stand_ins[slot] = str(longer)

        return work

    def _users_file(self, order: Order) -> str | None:
        """Return a user's file that has all games of an order. Blocks."""
        source = order.source
        if not source.record.is_jsonl and self._local.awaits_snapshot(source.record):
            raise Unsettled("a shared database may be equal")
        self._list_if_due()
        return self._local.files.find(source.record, source.path, source.header)

    def _other_delivery(self, slot: Slot, record: Record, renamed: Container[ArtifactKey]) -> str | None:
        """Return the path of an equal delivery, or else claim the content for this slot. Blocks."""
        if not self._local.claim(record.root):
            raise Unsettled("an equal file is being delivered")
        for folder, planner in self._folders():
            for entry in planner.entries.with_root(record.root.hex()):
                rule = next(
                    (rule for rule in planner.rules if rule.matches(entry.key.kind, entry.key.name)), None
                )
                if rule is None or not rule.dedupes_games or entry.key in renamed or not entry.holds(record):
                    continue
                for path in planner.entries.paths_of(entry.key):
                    is_other = (planner, path) != (self._planner, slot.path) and planner.entries.get(
                        path
                    ) == entry
                    if is_other and exists(folder / path):
                        self._local.release(record.root)
                        return str(folder / path)
        self._claimed.append(record.root)
        return None

    def release(self) -> None:
        """Give up the contents that the jobs of a batch have claimed."""
        while self._claimed:
            self._local.release(self._claimed.pop())

    def _list_if_due(self) -> None:
        """Note the user's files that no `share:` entry reports: rsync may still bring new ones. Blocks."""
        if (began := clock.monotonic()) < self._listing_due:
            return
        before, self._listed = self._listed, {}
        for path, state in self._unreported():
            self._listed[path] = state.st_ctime_ns
            if before.pop(path, None) != state.st_ctime_ns:
                self._local.files.forget(path)
                self._local.files.note_size(path, state.st_size)
        for path in before:
            self._local.files.forget(path)
        rest = (clock.monotonic() - began) / _MAX_LISTING_DUTY
        self._listing_due = math.inf if self._orders.is_scanned() else began + rest

    def _unreported(self) -> Iterator[tuple[str, os.stat_result]]:
        rules = [rule for rule in self._planner.rules if rule.dedupes_games]
        pending = [""]
        while pending:
            parent = pending.pop()
            with suppress(OSError), os.scandir(f"{self._orders.real}/{parent}") as children:
                for child in children:
                    path = parent + child.name
                    if child.is_symlink() or _FINISHED.ignores(path):
                        continue
                    if child.is_dir():
                        pending.append(f"{path}/")
                    elif child.is_file() and self._is_unreported(path, rules):
                        with suppress(FileNotFoundError):
                            yield child.path, child.stat()

    def _is_unreported(self, path: str, rules: list[DeliverRule]) -> bool:
        entry = self._planner.entries.get(path)
        if entry is not None and entry.contents and not entry.is_link:
            return False
        names = path, path.partition("/")[2], path.rpartition("/")[2]
        is_selected = any(fits(name, rule.match) for rule in rules for name in names)
        return is_selected and not any(share.dedupes_games for share in self._orders.shares_at(path))

    @property
    def needs_polls(self) -> bool:
        """Whether `changed` has anything to do."""
        return bool(self._polled)

    def changed(self) -> list[Slot]:
        """Poll some of the stand-ins that no scan follows; return the slots that have lost theirs. Blocks."""
        equal = self._local.files
        slots = [slot for slot in self._rounds.turn() if slot in self._polled]
        lost = [slot for slot in slots if not equal.still_has(self._stand_ins[slot], self._polled[slot])]
        for slot in slots:
            if not equal.needs_polls(self._stand_ins[slot]):  # Its shared folder has read it by now.
                del self._polled[slot]
        return lost

    def checked(self, slot: Slot, before: DeliveredPath | None) -> None:
        """Schedule the slots for which this one's delivery may no longer stand in."""
        if before is None or not before.contents or not before.root:
            return
        after = self._planner.entry(slot)
        was_renamed, is_renamed = slot in self._renamed, after is not None and self._is_renamed(after)
        (self._renamed.add if is_renamed else self._renamed.discard)(slot)
        if after is None or after.contents != before.contents or (is_renamed and not was_renamed):
            self._local.check_again(bytes.fromhex(before.root))

    def _is_renamed(self, entry: DeliveredPath) -> bool:
        newest = self._query.record(entry.key)
        return newest is not None and newest.attrs.renamed

    def _is_replaced(self, entry: DeliveredPath) -> bool:
        newest = self._query.record(entry.key)
        return newest is not None and self._query.is_replaced(newest)
