"""All trees of one peer: builds their parts for each kind, folder and mirror, and routes events to them."""

import os
from collections.abc import Awaitable, Callable, Collection, Iterator
from functools import partial
from pathlib import Path

import trio

from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.signature import Signature
from ringgossip._base.tree_names import is_tree_index, is_tree_part
from ringgossip.config import ShareFolder
from ringgossip.content.named_paths import link_text
from ringgossip.content.record import ArtifactKey
from ringgossip.folders.delivery.commands import Commands
from ringgossip.folders.delivery.destination import Destination
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.sharing.folder_events import FolderEvents
from ringgossip.kind_names import is_named_kind
from ringgossip.problems import Problem, problem
from ringgossip.runtime.engine import Engine
from ringgossip.trees.delivery.folder import DeliveredTrees
from ringgossip.trees.files import TreeFiles
from ringgossip.trees.known import KnownTrees
from ringgossip.trees.rules.format import is_valid_path
from ringgossip.trees.sending.mirror import TreeMirror
from ringgossip.trees.sending.rounds import Delivered


class Trees:
    """A node loads the trees of a kind only once it delivers that kind, or a command needs them."""

    def __init__(self, engine: Engine, commands: Commands) -> None:
        self.mirrors: list[TreeMirror] = []
        self._engine = engine
        self._commands = commands
        self._known: dict[str, KnownTrees] = {}
        self._files: dict[str, TreeFiles] = {}
        self._delivered: dict[tuple[Destination, str], DeliveredTrees] = {}
        self._tasks: list[tuple[str, Callable[[], Awaitable[None]]]] = []
        self._added = trio.Event()

    def known(self, kind: str) -> KnownTrees:
        if kind not in self._known:
            self._known[kind] = KnownTrees(kind, self._engine)
            self._start(f"loading the trees of {kind}", self._known[kind].run)
        return self._known[kind]

    def files(self, kind: str) -> TreeFiles:
        if kind not in self._files:
            self._files[kind] = TreeFiles(self.known(kind), self._engine)
        return self._files[kind]

    def delivered(self, kind: str | None = None) -> list[DeliveredTrees]:
        """Return the folders that get a kind, or any."""
        return [trees for trees in self._delivered.values() if kind in (None, trees.kind) and trees.rules]

    def _start(self, what: str, work: Callable[[], Awaitable[None]]) -> None:
        self._tasks.append((what, work))
        self._added.set()

    async def run(self) -> None:
        """Load and deliver trees until cancelled."""
        started = 0  # If a bug ends this task, its next run starts them all again.
        async with trio.open_nursery() as nursery:
            while True:
                self._added = trio.Event()
                for what, work in self._tasks[started:]:
                    nursery.start_soon(self._engine.faults.keep_running, what, work)
                started = len(self._tasks)
                await self._added.wait()

    # --- inputs -----------------------------------------------------------------------------------

    def rules_changed(self, destinations: Collection[Destination]) -> None:
        """Apply the rules of these folders, and check all their paths."""
        for destination in destinations:
            for kind in filter(is_named_kind, {rule.kind for rule in destination.planner.rules}):
                if (destination, kind) not in self._delivered:
                    trees = DeliveredTrees(
                        self.known(kind), destination, self._engine, self._commands, lambda: self.mirrors
                    )
                    # Replace the table, because the threads of shared folders iterate over it.
                    self._delivered = {**self._delivered, (destination, kind): trees}
                    destination.trees[kind] = trees.keeps
                    self._start(f"delivering trees to {destination.folder}", trees.run)
        for known in self._known.values():
            known.wake()
        self._mark_all()

    def _mark_all(self, kind: str | None = None) -> None:
        for trees in self.delivered(kind):
            trees.mark_all()

    def on_changed(self, key: ArtifactKey) -> None:
        """Note an event about an artifact."""
        if key.kind not in self._known:
            return
        if is_tree_index(key.name):
            self._known[key.kind].wake()
        elif not is_tree_part(key.name):
            record = self._engine.core.query.record(key)
            for trees in self.delivered(key.kind):
                trees.on_single(
                    marked_folder(key.name) or key.name, is_link=bool(record and link_text(record))
                )

    # --- for shared folders -----------------------------------------------------------------------

    def add_mirror(
        self,
        share: ShareFolder,
        publisher: Publisher,
        events: FolderEvents,
        is_single: Callable[[Path], bool],
    ) -> TreeMirror:
        """`is_single` returns whether `folders/` has delivered something to a resolved path."""
        mirror = TreeMirror(
            share,
            sum(other.share.kind == share.kind for other in self.mirrors),
            engine=self._engine,
            publisher=publisher,
            events=events,
            known=partial(self.known, share.kind),
            delivered=partial(self._delivered_into, share, is_single),
        )
        mirror.on_left_behind = partial(self._mark_all, share.kind)
        self.mirrors.append(mirror)
        return mirror

    async def _delivered_into(
        self, share: ShareFolder, is_single: Callable[[Path], bool]
    ) -> Delivered | None:
        """Return None unless a folder of `deliver:` is at, above or below a mirror's."""
        folders = [share.folder, *(rule.folder for rule in self._engine.config.deliver)]
        top, *others = await self._engine.pools.folders.call(
            lambda: [Path(os.path.realpath(folder)) for folder in folders]
        )
        if not any(top.is_relative_to(other) or other.is_relative_to(top) for other in others):
            return None
        for (destination, _), trees in self._delivered.items():
            if destination.folder in (
                folder
                for folder, real in zip(folders[1:], others)
                if top.is_relative_to(real) or real.is_relative_to(top)
            ):
                await destination.open()
                await trees.opened()
        return Delivered(lambda path: is_single(top / path), lambda path: self._content_at(top / path))

    def _at(self, real: Path) -> Iterator[tuple[DeliveredTrees, str]]:
        for (destination, _), trees in self._delivered.items():
            if not (path := destination.relative(real)).startswith("/") and is_valid_path(path):
                yield trees, path

    def _content_at(self, real: Path) -> str:
        rows = filter(None, (trees.row_at(path) for trees, path in self._at(real)))
        return next((row.content for row in rows), "")

    def is_as_delivered(self, real: Path, signature: Signature) -> bool:
        """Return whether a tree's file looks unchanged at a resolved path. Thread-safe, and blocks."""
        rows = filter(None, (trees.row_at(path) for trees, path in self._at(real)))
        return any((row.size, row.modified_ns) == (signature.size, signature.mtime) for row in rows)

    async def owns(self, real: Path) -> bool:
        """Return whether a tree has delivered a resolved path, which is unmodified."""
        for trees, path in self._at(real.parent if marked_folder(str(real)) else real):
            await trees.opened()
            if trees.ledger is not None and await self._engine.pools.folders.call(partial(trees.owns, path)):
                return True
        return False

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each tree that a folder here waits for, and that cannot be loaded."""
        for kind in dict.fromkeys(trees.kind for trees in self.delivered()):
            for key, why in self._known[kind].problems.items():
                text = f"the small files of {key.origin} among {kind} are not delivered: {why}"
                yield problem("delivery_incomplete", text, f"see `ringgossip status` on {key.origin}")
