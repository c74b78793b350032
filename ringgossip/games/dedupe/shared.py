"""Carry out `dedupe` for one `share:` entry: store its copies, and report its contents to the deliveries.

`games/rules/copies.py` has the rules.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from ringgossip._base.clock import wall_time
from ringgossip._base.log import log
from ringgossip._base.passes import Survey, rest_after
from ringgossip._base.signature import FINE_TICK, Signature
from ringgossip.config import ShareFolder
from ringgossip.content.detected_copies import DetectedCopy
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.events import Event, NodeRetired
from ringgossip.folders.rules.sharing.advice import publish_command
from ringgossip.folders.rules.sharing.settling import Seen, Settling
from ringgossip.games.dedupe.local_games import LocalGames
from ringgossip.games.rules.copies import CopyDetector, NamedCopies
from ringgossip.games.rules.turns import Turn
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.problems import Problem, problem
from ringgossip.protocol.membership.node_metadata import JUDGING
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.tasks import InTurns
from ringgossip.storage.index.copy_rows import content_state
from ringgossip.storage.published.prepared import Prepared

_POLL: Final = 0.1
_LOSS_POLL: Final = 2.0
_PLEDGE_POLL: Final = 0.02
_PLEDGED_AT_ONCE: Final = 2000  # More would delay the drain of the last games.


class SharedCopies:
    """Connects `CopyDetector` with the scans, the publisher and the index."""

    def __init__(self, share: ShareFolder, engine: Engine, local: LocalGames) -> None:
        self.node = engine.core.name
        self._share = share
        self._folder = share.folder.absolute()
        self._engine = engine
        self._query = engine.core.query
        self._rows = engine.store.copy_rows
        self._local = local
        self._has_games = KINDS[share.kind].has_games
        self._copies = (CopyDetector if self._has_games else NamedCopies)(
            share.kind, engine.core, trio.current_time()
        )
        self._started_ns = int(wall_time() * 1e9)
        self._has_turn = False
        self._orphans: Survey[list[str]] = Survey()
        self._unconfirmed: set[str] = set()  # A drain has these published, although they have an original.
        self.rejected: set[str] = set()  # the copies of withdrawn models that a drain has left unpublished
        self._is_loaded = trio.Event()
        self._may_be_retired = not self._has_games  # whether the originals have to be checked for that
        if not self._has_games:
            engine.events.subscribe(self._hear)

    def _hear(self, event: Event) -> None:
        self._may_be_retired |= isinstance(event, NodeRetired)

    def _path(self, name: str) -> str:
        return f"{self._folder}/{name}"

    def _store(self, write: Callable[[], None]) -> None:
        """A lost row only means that the file is judged again after a restart."""
        self._engine.pools.index.submit(write, lambda _: None, lambda _: None)

    def problems(self, settling: Settling) -> list[Problem]:
        """Return the problems of the copies that readers no longer get from any author."""
        copies = self._copies
        orphans = self._orphans.get(
            lambda: [name for name in copies.remembered if name in settling.seen and copies.is_orphan(name)],
            count=len(copies.remembered),
            now=trio.current_time(),
        )
        found = []
        if orphans:
            text = f"{self._first_of(orphans)} is not published: it is a copy of a version that has ended"
            remedy = f"if others still need it, run `{publish_command(self._share, orphans[0])}`"
            found.append(problem("original_withdrawn", text, remedy))
        if lost := [name for name in copies.lost if name in copies.remembered]:
            text = f"{self._first_of(lost)} is not published: it is a copy of a version that is lost"
            remedy = f"wait for `repair_after_seconds`, or run `{publish_command(self._share, lost[0])}`"
            found.append(problem("original_lost", text, remedy))
        return found

    def _first_of(self, names: list[str]) -> str:
        return self._path(names[0]) + (f" (and {len(names) - 1} more)" if len(names) > 1 else "")

    # --- scans ------------------------------------------------------------------------------------

    async def first_scan(self, settling: Settling, found: Mapping[str, Signature], now: float) -> None:
        """Spare the unchanged copies their reading. Call this once the published files are marked as done."""
        self._query.with_root(self._share.kind, b"")  # From now on, it remembers superseded versions.
        with suppress(StoreError):
            load = partial(self._rows.below, self._folder)
            self._copies.remembered = await self._engine.pools.index.call(load)
        self._is_loaded.set()
        async for name, signature in InTurns(found.items()):
            copy, seen = self._copies.known(name), settling.seen.get(name)
            if copy is not None and copy.state == signature.pack() and signature.tick == FINE_TICK:
                content = Target.of(self._share.kind, name, copy.root.hex())
                settling.restore_copy(name, signature, content, now)
                self._local.note_root(self._path(name), copy.root)
            elif seen is not None and seen.done == signature:
                ours = self._query.record(ArtifactKey(self._share.kind, self.node, name))
                if ours is not None:
                    self._local.note_root(self._path(name), ours.root)

    def scanned(self, settling: Settling, found: Mapping[str, Signature], gone: Iterable[str]) -> None:
        """Report the changes of a scan to the deliveries. Call this before `settling` has seen them."""
        for name, signature in found.items():
            if name not in settling.seen or settling.seen[name].signature != signature:
                self._local.files.note_size(self._path(name), signature.size)
        for name in gone:
            self.forget_content(name)
        self._local.scanned(self._share)

    def must_wait(self, name: str, seen: Seen) -> bool:
        """Return whether a file waits for `take_turn`. A new one does not wait for the old records."""
        if self._has_turn or seen.is_active or seen.signature.mtime >= self._started_ns:
            return False
        return self._copies.may_be_copy(name, seen)

    async def take_turn(self, settling: Settling, begin: Callable[[], None]) -> None:
        """Call `begin` once the old files can be judged, and have later nodes wait until they are."""
        advertise, judging = partial(self._engine.advertise, by=self), JUDGING + self._share.kind
        if self._engine.store.restored.fresh:
            advertise(judging)  # A player's first scan may take longer than the trainers would wait.
        while settling.scanned_at == -math.inf:
            await trio.sleep(_POLL)
        changed = ((name, settling.seen[name]) for name, _ in settling.changes())
        old = {name: seen.signature for name, seen in changed if self.must_wait(name, seen)}
        advertise(*([judging] if old else []))
        turn = Turn(self._share.kind, [signature.size for signature in old.values()], trio.current_time())
        while not self._may_begin(turn if old else None, settling):
            await trio.sleep(_POLL)
        self._has_turn = True
        begin()
        for name, signature in old.items():
            while settling.is_untried(name, signature):
                await trio.sleep(_POLL)
        advertise()

    def _may_begin(self, turn: Turn | None, settling: Settling) -> bool:
        query, now = self._query, trio.current_time()
        knows_catalog, me = self._copies.poll_catalog(now), query.member(self._engine.core.me)
        is_leaving = settling.flushed_at > -math.inf
        if turn is None or me is None or is_leaving:
            return knows_catalog
        return turn.poll(me, query.members(), now) and knows_catalog

    # --- publications -----------------------------------------------------------------------------

    async def states(self, files: Mapping[str, Seen], workers: Workers) -> dict[str, bytes]:
        """Return the `content_state` of the files that may be copies. Call this before they are read."""
        paths = {
            name: self._path(name) for name, seen in files.items() if self._copies.may_be_copy(name, seen)
        }
        if not paths:
            return {}
        return await workers.call(lambda: {name: content_state(path) for name, path in paths.items()})

    def unchanged_root(self, name: str, state: bytes) -> bytes | None:
        """Return the root of a remembered copy that still has this state."""
        copy = self._copies.known(name)
        return copy.root if copy is not None and state and copy.state == state else None

    def take_as_copy(self, state: bytes, prepared: Prepared) -> bool:
        """Judge a file that was read in this state; return True if it is now remembered as a copy."""
        name, copies = prepared.name, self._copies
        before, original = copies.known(name), copies.original_of(name, prepared.root)
        if copies.is_ours(name) or name in self._unconfirmed:
            return False
        if original is not None:
            copy = DetectedCopy.of(state, original)
        elif before is not None and before.root == prepared.root:
            copy = before._replace(state=state)
        else:
            return False
        if original is not None and not copies.remembered:
            log.info(
                "%s equals %s, so it is not published; further copies in this folder are not logged",
                self._path(name),
                original.key.text,
            )
        copies.remembered[name] = copy
        self._store(partial(self._rows.put, self._path(name), state, original))
        return True

    def note_copy(self, name: str, root: bytes) -> None:
        """Report the content of a copy to the deliveries."""
        self._local.note_root(self._path(name), root)

    def note_published(self, name: str, root: bytes) -> None:
        """Report the content of a published file, which is no copy any more."""
        self._forget_copy(name)
        self._unconfirmed.discard(name)
        self._local.note_root(self._path(name), root)
        self._local.check_again(root)  # Other authors' lines may be the beginning of ours.

    def note_failure(self, name: str, size: int) -> None:
        """Report that a file's content is unknown, because it could not be read."""
        self.forget_content(name)
        self._local.files.note_size(self._path(name), size)
        self._local.unreadable.add(self._path(name))

    def forget_content(self, name: str) -> None:
        """Report that a file is gone."""
        self._local.forget(self._path(name))

    def note_delivered(self, name: str) -> None:
        """Report that a delivery has taken a file's path."""
        self.forget_content(name)
        self._forget_copy(name)

    def _forget_copy(self, name: str) -> None:
        self.rejected.discard(name)
        if self._copies.remembered.pop(name, None):
            self._store(partial(self._rows.forget, self._path(name)))

    # --- copies that have to be published after all -------------------------------------------------

    async def watch_losses(self, settling: Settling, scan: Callable[[], None]) -> None:
        """Have the copies published whose versions stay lost, until cancelled."""
        await self._is_loaded.wait()
        fallbacks: Mapping[ArtifactKey, Record | None] = {}
        suspects: dict[str, list[Record]] = {}  # the copies of those artifacts
        while True:
            await trio.sleep(_LOSS_POLL + rest_after(len(suspects)))
            if self._may_be_retired or fallbacks != self._query.fallbacks():
                fallbacks = dict(self._query.fallbacks())
                is_concerned = not self._has_games or any(key.kind == self._share.kind for key in fallbacks)
                self._may_be_retired = False
                equal = await self._equal_versions(self._copies.remembered if is_concerned else ())
                suspects = {
                    name: versions
                    for name, versions in equal.items()
                    if any(map(self._copies.is_missed, versions))
                }
            lost = (
                name for name in suspects if name in settling.seen and self._is_lost(name, suspects[name])
            )
            for name in self._copies.poll_lost(lost, trio.current_time()):
                self._judge_again(name, settling)
                scan()

    def _is_lost(self, name: str, versions: list[Record]) -> bool:
        copy = self._copies.known(name)
        if copy is None or copy.root != versions[0].root:
            return False
        return self._copies.is_lost([*versions, *self._copies.equal_to(name, copy.root)])

    async def confirm(self, settling: Settling, names: Iterable[str], scan: Callable[[], None]) -> list[str]:
        """If this machine will not return, have the drain confirm the copies among these files.

        Returns those whose games might go with the machine. They are published. A copy of a withdrawn model
        is only added to `rejected`: publishing it would put that model back on every reader.
        """
        query, unconfirmed = self._query, []
        if not (query.is_drained() and query.is_draining()):
            return []

        def publish(name: str) -> None:
            unconfirmed.append(name)
            self._unconfirmed.add(name)
            self._judge_again(name, settling)
            scan()

        announced = []
        async for name, versions in InTurns((await self._equal_versions(names)).items()):
            self.rejected.discard(name)
            if self._copies.is_rejected(versions):
                self.rejected.add(name)
            elif (original := self._copies.to_rely_on(versions)) is None:
                publish(name)
            else:
                announced.append((name, original))
        for start in range(0, len(announced), _PLEDGED_AT_ONCE):
            batch = dict(announced[start : start + _PLEDGED_AT_ONCE])
            self._engine.perform(self._engine.core.drain_relies_on(batch.values(), trio.current_time()))
            for name, original in batch.items():
                # If the drain ends first, so does the flush that has called us.
                while query.is_original_confirmed(original) is None:
                    await trio.sleep(_PLEDGE_POLL)
                if not query.is_original_confirmed(original):
                    publish(name)
        return unconfirmed

    async def _equal_versions(self, names: Iterable[str]) -> dict[str, list[Record]]:
        """Return the copies among these files, each with the known versions that it equals."""
        found = {}
        async for name in InTurns(list(names)):
            if (copy := self._copies.known(name)) is None:
                continue
            versions = found[name] = self._copies.equal_to(name, copy.root)
            if all(self._query.is_unlisted(version.key) for version in versions):
                with suppress(StoreError):  # The catalog forgets superseded versions, but the row has one.
                    row = await self._engine.pools.index.call(partial(self._rows.original, self._path(name)))
                    if row is not None and row.root == copy.root:
                        versions.append(row)
        return found

    def _judge_again(self, name: str, settling: Settling) -> None:
        self._forget_copy(name)
        settling.judge_again(name, is_preexisting=not self._has_games)  # No program has saved it.
