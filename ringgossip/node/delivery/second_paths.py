"""Deliver the games of replaced machines under second paths (`folders/delivery/replaced.py`).

Two sorts of version get one, unless the rule has `second_paths: false` or `once`, or another file has their
games: a published one (`doubles.py`), or one of the user's (`users_games.py`).

- One that this folder had when another data folder began its name again. The ledger remembers that: before
  the new file takes the first path, the second gets an entry without contents.
- One of this node's own name that an earlier data folder published, if a `share:` entry covers the name. It
  never gets the first path, where this machine's program may be about to write.

Comparisons may read thousands of files, so they run beside the folder's other deliveries.
"""

import math
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from ringgossip._base.log import log
from ringgossip.config import DeliverRule
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed
from ringgossip.folders.delivery.links import may_link
from ringgossip.folders.delivery.planner import Planner
from ringgossip.folders.delivery.replaced import (
    first_path,
    is_last_copy,
    left_by_replaced,
    outlives_replica,
    own_earlier,
    second_path,
    was_delivered,
)
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.node.delivery.doubles import Doubles, SecondFile
from ringgossip.node.delivery.overlaps import UNREADABLE
from ringgossip.node.delivery.users_games import Search, UsersGames
from ringgossip.node.engine import Engine
from ringgossip.node.sharing.selection import selection_of
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.storage.delivery.folder import DeliveryFolder
from ringgossip.storage.delivery.order import LocalCopy, Order, SourceChanged, Unsettled


class SecondPaths:
    """The second paths of one delivery folder. Call `restore` first."""

    _files: DeliveryFolder

    def __init__(
        self,
        *,
        engine: Engine,
        planner: Planner,
        thread: Workers,
        doubles: Doubles,
        users_games: UsersGames,
        report: Callable[[str, str], None],
    ) -> None:
        """`report` takes a path and why it is not delivered; an empty reason clears that."""
        self._engine = engine
        self._query = engine.core.query
        self._name = engine.core.name
        self._planner = planner
        self._thread = thread
        self._doubles = doubles
        self._users_games = users_games
        self._report = report
        self._by_first: dict[str, set[str]] = {}  # first path -> the second ones that have an entry
        self._placed: dict[str, SecondFile] = {}  # by second path
        self._searches: dict[str, Search] = {}  # by second path: the last search of the user's files
        self._searches_are_due = False
        self._predecessors: set[Record] = set()  # as of the last sweep
        self._dirty: dict[Slot, None] = {}
        self._failed: dict[Slot, None] = {}  # tried again at the next sweep
        self._postponed: dict[Slot, None] = {}  # likewise, because a second path cannot be removed yet
        self._last_copies: set[str] = set()  # those that stay despite `second_paths: false`, and were logged
        self._wake = trio.Event()

    # --- queries ----------------------------------------------------------------------------------

    def slot_of(self, path: str, entry: DeliveredPath) -> Slot | None:
        """Return the slot of which this entry's path is a second one; None for any other entry."""
        first = first_path(path) if KINDS[entry.key.kind].has_games else None
        slot = None if first is None else self._planner.slot_of(entry.key)
        return slot if slot is not None and slot.path == first else None

    def has_rule(self, key: ArtifactKey) -> bool:
        """Return whether this folder gets an artifact."""
        return self._planner.rule_for(key) is not None

    def is_due(self, record: Record) -> bool:
        """Return whether a replaced machine's file belongs at a second path here, unless it is a double."""
        rule = self._planner.rule_for(record.key)
        if rule is None or not rule.makes_second_paths:
            return False
        if record.origin == self._name:
            return self._gets_own_games(record.key) and not record.attrs.has_offloaded_games
        # The path has an earlier state of that file, because this node missed the machine's last games.
        slot = Slot.of(record.key, rule.by_node)
        return second_path(slot.path, record) in self._by_first.get(slot.path, ())

    def shows(self, record: Record) -> bool:
        """Return whether programs find a version's content in this folder, have taken it, or soon will."""
        if self._planner.entries.with_root(record.root.hex()):
            return True
        if (slot := self._planner.slot_of(record.key)) is None:
            return False
        entry = self._planner.entry(slot)
        if entry is not None and entry.was_taken(record):
            return True
        path = second_path(slot.path, record)
        if path in self._searches and self._searches[path].found:
            return False  # The user's file may have only some of its games.
        is_noted = path in self._by_first.get(slot.path, ())
        return is_noted and slot not in self._failed and self._query.holds(record)

    # --- inputs -----------------------------------------------------------------------------------

    def restore(self, files: DeliveryFolder) -> None:
        """Find the second paths in the ledger, after a start or a change of the rules."""
        self._files = files
        self._by_first = {}
        self._searches = {}
        for path in list(self._placed):
            self._forget_file(path)
        for path, entry in list(files.ledger.entries.items()):
            if (slot := self.slot_of(path, entry)) is None:
                continue
            self._by_first.setdefault(slot.path, set()).add(path)
            self._mark(slot)
            record = next(filter(entry.holds, self._query.claimed_versions(entry.key)), None)
            record = record or self._changed_version(entry)
            if record is not None:
                self._watch(path, self._second_file(path, entry, record.size, record.is_jsonl))
            elif entry.contents and not entry.is_link:
                copy = entry.contents[-1]
                self._watch(path, self._second_file(path, entry, copy.size, is_jsonl=not copy.header))

    async def checking(self, slot: Slot, rule: DeliverRule, entry: DeliveredPath | None) -> None:
        """Handle the check of a slot of games. Call this before anything changes at its path."""
        left = (
            left_by_replaced(self._query, entry.key) if entry is not None and rule.makes_second_paths else []
        )
        for record in left:
            path = second_path(slot.path, record)
            if was_delivered(record, entry) and path not in self._planner.entries:
                await self._note(slot, path, record)
        own = self._own_key(slot)
        held = [] if own is None else self._query.claimed_versions(own)
        has_own_earlier = any(map(self._query.is_from_earlier_data_folder, held))
        ours = self._own_file(slot)
        may_displace = ours is not None and self._doubles.note_own_file(ours.key)
        if slot.path in self._by_first or has_own_earlier or may_displace:
            self._mark(slot)

    async def sweep(self, paths: Sequence[str]) -> None:
        """Schedule the checks that no event causes. `paths` are some of the ledger's."""
        predecessors = set(self._query.predecessors())
        for record in predecessors ^ self._predecessors:
            slot = self._planner.slot_of(record.key) if KINDS[record.kind].has_games else None
            if slot is not None and (slot.path in self._by_first or record.origin == self._name):
                self._mark(slot)
        self._predecessors = predecessors
        for slot in [*self._failed, *self._postponed]:
            self._mark(slot)
        self._postponed = {}
        if self._searches:
            self._searches_are_due = True
            self._wake.set()
        # A volume is mounted late, and its files may wait for minutes until they are published.
        placed = filter(None, map(self._placed.get, paths))
        own = [second.key for second in placed if second.key.origin == self._name]
        found = await self._thread.call(lambda: list(filter(self._awaits_publication, own))) if own else []
        for slot in filter(None, map(self._planner.slot_of, found)):
            self._mark(slot)

    def _mark(self, slot: Slot) -> None:
        self._dirty[slot] = None
        self._wake.set()

    async def run(self) -> None:
        """Bring the second paths of the marked slots up to date, until cancelled."""
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            if self._searches_are_due:
                await self._follow_users_files()
            while self._dirty:
                slot = next(iter(self._dirty))
                del self._dirty[slot]
                try:
                    await self._check(slot)
                except (*UNREADABLE, OperationFailed):
                    self._failed[slot] = None
                else:
                    self._failed.pop(slot, None)
                await trio.lowlevel.checkpoint()

    async def _follow_users_files(self) -> None:
        """Mark the slots of whose games the user has made or deleted a copy."""
        self._searches_are_due = False
        with suppress(OSError, OperationFailed):  # The next sweep tries again.
            for path in await self._users_games.outdated(self._searches.copy()):
                entry = self._planner.entries.get(path)
                if entry is not None and (slot := self.slot_of(path, entry)) is not None:
                    self._mark(slot)

    # --- this node's own name ---------------------------------------------------------------------

    def _own_key(self, slot: Slot) -> ArtifactKey | None:
        return ArtifactKey(slot.kind, self._name, slot.name) if slot.origin in ("", self._name) else None

    def _own_file(self, slot: Slot) -> Record | None:
        """Return the version that this data folder has published under a slot's name."""
        own = self._own_key(slot)
        visible = None if own is None else self._query.visible(own)
        return None if visible is None or self._query.is_from_earlier_data_folder(visible) else visible

    def _gets_own_games(self, key: ArtifactKey) -> bool:
        """Return whether to deliver what earlier data folders have published under a name of ours."""
        return not self._engine.store.hides_own_games and bool(self._shared_paths(key))

    def _shared_paths(self, key: ArtifactKey) -> list[Path]:
        shares = (share for share in self._engine.config.share if share.kind == key.kind)
        return [share.folder / key.name for share in shares if selection_of(share).selects(key.name)]

    def _awaits_publication(self, key: ArtifactKey) -> bool:
        """Return whether a shared folder has a file of this name that we have not published. Blocks."""
        newest = self._query.record(key)
        if newest is None or not self._query.is_from_earlier_data_folder(newest):
            return False
        return any(os.path.isfile(path) for path in self._shared_paths(key))  # noqa: PTH113  never raises

    # --- one slot ---------------------------------------------------------------------------------

    async def _check(self, slot: Slot) -> None:
        rule = self._planner.rule_for(slot)
        if rule is None or bool(slot.origin) != rule.is_by_node:
            return
        if (ours := self._own_file(slot)) is not None:
            await self._doubles.make_way(ours)
        wanted = self._wanted(slot) if rule.makes_second_paths else {}
        for path in sorted(self._by_first.get(slot.path, set()) - wanted.keys()):
            if rule.second_paths:
                await self._remove_if_ended(slot, path)
            else:
                await self._remove_unless_last_copy(slot, path)
        for path, record in wanted.items():
            if not self._is_at_first_path(slot, record):
                await self._deliver(slot, rule, path, record)

    async def _remove_if_ended(self, slot: Slot, path: str) -> None:
        """Remove a second path whose version we no longer hold, unless programs are to go on reading it."""
        entry = self._planner.entries.get(path)
        if entry is not None and outlives_replica(self._query, entry, self._query.wall(trio.current_time())):
            return
        is_changed = entry is not None and self._changed_version(entry) is not None
        if is_changed and await self._thread.call(partial(_has_data, self._files.folder / path)):
            self._postponed[slot] = None
            return
        await self._remove(path, "its version has ended, or is gone")

    def _changed_version(self, entry: DeliveredPath) -> Record | None:
        """Return the version behind a symlink, if a program has written to it and it awaits its repair."""
        store = self._engine.store
        changed = (*store.awaiting_repair(), *store.changed_predecessors()) if entry.is_link else ()
        for record in changed:
            if record.key == entry.key and entry.holds(record) and not self._query.version_state(record):
                return record
        return None

    async def _remove_unless_last_copy(self, slot: Slot, path: str) -> None:
        """Apply `second_paths: false`. A copy may have outlived this node's data folder, and all replicas."""
        entry = self._planner.entries.get(path)
        if entry is None or not is_last_copy(self._query, entry, self._query.wall(trio.current_time())):
            await self._remove(path, "its rule has `second_paths: false`")
            return
        self._postponed[slot] = None
        if path not in self._last_copies:
            self._last_copies.add(path)
            log.warning("%s stays until a node is known to hold its games", self._files.folder / path)

    def _wanted(self, slot: Slot) -> dict[str, Record]:
        """Return the versions for the second paths of a slot, each author's latest first."""
        own = self._own_key(slot)
        records = own_earlier(self._query, own) if own is not None and self._gets_own_games(own) else []
        noted = self._by_first.get(slot.path, set())
        entries = filter(None, map(self._planner.entries.get, noted))
        for key in sorted({entry.key for entry in entries if entry.key != own}):
            left = left_by_replaced(self._query, key)
            records += [record for record in left if second_path(slot.path, record) in noted]
        wanted: dict[str, Record] = {}
        for record in records:
            wanted.setdefault(second_path(slot.path, record), record)
        return wanted

    def _is_at_first_path(self, slot: Slot, record: Record) -> bool:
        entry = self._planner.entry(slot)
        if entry is None or not was_delivered(record, entry):
            return False
        visible = self._query.visible(record.key)  # A link follows the replica before its entry does.
        return not entry.is_link or (visible is not None and visible.store == record.store)

    async def _deliver(self, slot: Slot, rule: DeliverRule, path: str, record: Record) -> None:
        """Put a version at its second path, or remove that path if the version's games are here anyway."""
        store = self._engine.store
        if record.origin == self._name and await self._thread.call(
            partial(self._awaits_publication, record.key)
        ):
            await self._remove(path, "this machine has that file")
            return
        if (source := store.path_of(record)) is None:
            raise Unsettled("it is being made whole")
        search = await self._users_games.search(record, source, is_delivered=path in self._placed)
        self._searches[path] = search
        if search.found:
            await self._withhold(slot, path, record, f"{search.found} has its games")
            return
        header = await self._thread.call(partial(store.header_of, record))
        order = Order(path, LocalCopy(record, source, header=header), link=may_link(rule))
        placed = self._placed.get(path)
        if placed is None or placed.root != record.root.hex():
            if self._query.is_unlisted(record.key):
                return
            second = self._second_file(path, DeliveredPath.of(record), record.size, record.is_jsonl)
            if await self._doubles.is_double(second, record):
                await self._remove(path, "another file has its games")
                return
            self._by_first.setdefault(slot.path, set()).add(path)
            self._watch(path, second)
        store.disclose(record.key)
        await self._carry_out(order)

    async def _note(self, slot: Slot, path: str, record: Record) -> None:
        """Give a second path an entry without contents."""
        entry = DeliveredPath(record.key)
        await self._thread.call(partial(self._files.ledger.put, path, entry, durable=True))
        self._by_first.setdefault(slot.path, set()).add(path)

    async def _withhold(self, slot: Slot, path: str, record: Record, why: str) -> None:
        """Remove the file at a second path, but keep an entry, so that it returns if the user's copy goes."""
        self._forget_file(path)
        if self._planner.entries.get(path) != DeliveredPath(record.key):
            await self._remove_file(path, why)
            await self._note(slot, path, record)

    async def _carry_out(self, order: Order) -> None:
        def deliver() -> bool | Exception:
            # `Doubles.make_way` may have removed the path while this job waited for the thread.
            return order.path in self._placed and self._files.deliver_all([order])[0]

        outcome = await self._thread.call(deliver)
        is_lasting = isinstance(outcome, Exception) and not isinstance(outcome, Unsettled | SourceChanged)
        self._report(order.path, str(outcome) if is_lasting else "")
        if isinstance(outcome, SourceChanged):
            await self._engine.copies.verify(outcome.record, math.inf)  # starts a repair if it is damaged
        if isinstance(outcome, Exception):
            raise outcome
        if outcome:
            log.info("%s has the games of a replaced machine", self._files.folder / order.path)

    def _second_file(self, path: str, entry: DeliveredPath, size: int, is_jsonl: bool) -> SecondFile:
        rule = self._planner.rule_for(entry.key)
        return SecondFile(
            self._files.folder / path,
            entry.key,
            entry.root,
            size,
            is_jsonl,
            yields_to_name=rule is not None and (not rule.is_by_node or (rule.dedupe and is_jsonl)),
            remove=partial(self._remove, path),
        )

    def _watch(self, path: str, second: SecondFile) -> None:
        self._forget_file(path)
        self._placed[path] = second
        self._doubles.add(second)

    def _forget_file(self, path: str) -> None:
        if (second := self._placed.pop(path, None)) is not None:
            self._doubles.discard(second)

    async def _remove(self, path: str, why: str) -> None:
        """Remove a second path and its entry. Unless it is of our own name, it never returns."""
        self._searches.pop(path, None)
        first = first_path(path) or ""
        if path not in self._by_first.get(first, ()):
            return
        self._forget_file(path)
        await self._remove_file(path, why)
        self._by_first.get(first, set()).discard(path)
        if not self._by_first.get(first):
            self._by_first.pop(first, None)

    async def _remove_file(self, path: str, why: str) -> None:
        if await self._thread.call(partial(self._files.remove, path)):
            log.info("%s is removed: %s", self._files.folder / path, why)
        self._report(path, "")


def _has_data(link: Path) -> bool:
    """Return whether a symlink leads to data. If its target was moved, SQLite creates an empty file there."""
    try:
        return link.stat().st_size > 0
    except OSError:
        return False
