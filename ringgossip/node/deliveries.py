"""All deliveries of one peer: routes events and reloads to the folders, and reports their problems."""

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final

import trio

from ringgossip._base.log import log
from ringgossip._base.passes import Worklist
from ringgossip._base.signature import Signature
from ringgossip._base.text import names_text
from ringgossip._base.tree_names import is_tree_part
from ringgossip.capabilities import PLANNER_PARTS
from ringgossip.checkpoints.resuming.own_steps import partial_step_warnings
from ringgossip.checkpoints.workers.folder import WorkerFolder
from ringgossip.checkpoints.workers.next_checkpoint import NextCheckpoints
from ringgossip.checkpoints.workers.version_folders import kinds_with_versions
from ringgossip.config import DeliverRule
from ringgossip.content.batches import is_batch
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey
from ringgossip.content.sidecars import subject_of
from ringgossip.errors import UsageError
from ringgossip.events import (
    ArtifactAnnounced,
    ArtifactCompleted,
    ArtifactEvicted,
    ArtifactExpired,
    ArtifactLost,
    ArtifactNotPermitted,
    ArtifactSetAside,
    ArtifactShown,
    ArtifactWithdrawn,
    Event,
    NodeRetired,
    VersionLost,
)
from ringgossip.folders.delivery.commands import Commands, Run
from ringgossip.folders.delivery.destination import MAX_LISTED
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.rules.delivery.links import kinds_of_copies
from ringgossip.games.dedupe.local_games import LocalGames
from ringgossip.games.delivered_games import DeliveredGames
from ringgossip.games.succession.handover import Handovers
from ringgossip.games.succession.succession import Succession
from ringgossip.games.written_links import WrittenLinks
from ringgossip.identity.certificate import allows_kind, rights_text
from ringgossip.kind_names import is_named_kind
from ringgossip.node.monitoring.membership_problems import rights_remedy
from ringgossip.node.trees import Trees
from ringgossip.problems import Problem, problem
from ringgossip.queues import Inbox
from ringgossip.runtime.engine import Engine
from ringgossip.trees.delivery.folder import DeliveredTrees

_MAX_WARNINGS: Final = 5
# The events after which another version may count, or be readable here.
_CHANGES = (
    ArtifactAnnounced,
    ArtifactCompleted,
    ArtifactEvicted,
    ArtifactExpired,
    ArtifactLost,
    ArtifactNotPermitted,
    ArtifactSetAside,
    ArtifactShown,
    ArtifactWithdrawn,
    VersionLost,
)
_BATCH = 1000


class Deliveries:
    """Applies `deliver:`. A folder whose rules are removed by a reload keeps its files."""

    def __init__(self, engine: Engine, publisher: Publisher) -> None:
        self._engine = engine
        self._commands = Commands(lambda: engine.config.deliver)
        self._destinations: dict[Path, WorkerFolder] = {}
        self.inboxes: dict[str, Inbox] = {}  # by kind
        self._next_checkpoints: dict[str, NextCheckpoints] = {}  # likewise
        self._stale = trio.Event()
        self._is_all_stale = True
        self._retired = Worklist[ArtifactKey]()
        self.local_games = LocalGames(engine, self._mark)
        engine.store.users_files = self.local_games.likely_equal
        self.written_links = WrittenLinks(engine, self._all)
        self._succession = Succession(engine, publisher, self._mark)
        self.until_decided = self._succession.until_decided
        self.shared_entries = self._succession.own_files.shared
        self._handovers = Handovers(engine, self._succession, self._all)
        self.trees = Trees(engine, self._commands)
        self.rules_changed()
        engine.events.subscribe(self._hear)

    def _all(self) -> Collection[WorkerFolder]:
        return self._destinations.values()

    def getting(self, kind: str, name: str | None = None) -> list[WorkerFolder]:
        """Return the folders that may get a name, or any of a kind. Raises `UsageError` if there is none."""
        rules = [rule for rule in self._engine.config.deliver if rule.kind == kind]
        if name is not None:
            rules = [rule for rule in rules if rule.matches(kind, name) or rule.may_match_inside(kind, name)]
        if not rules:
            raise _no_rule(f"{kind} {name}" if name else kind)
        return [self._destinations[folder] for folder in dict.fromkeys(rule.folder for rule in rules)]

    def next_checkpoints(self, kind: str) -> NextCheckpoints:
        """Return what answers `wait --after` for a kind."""
        if kind not in self._next_checkpoints:
            self._next_checkpoints[kind] = NextCheckpoints(self._engine, kind, lambda: self.getting(kind)[0])
            self._stale.set()
        return self._next_checkpoints[kind]

    def taking(self, key: ArtifactKey) -> list[WorkerFolder]:
        """Like `getting`, for an artifact that has arrived, so that its files are known."""
        folders = [folder for folder in self.getting(key.kind, key.name) if folder.planner.rule_for(key)]
        if not folders:
            raise _no_rule(f"{key.kind} {key.name}")
        return folders

    # --- inputs -----------------------------------------------------------------------------------

    def _hear(self, event: Event) -> None:
        """Schedule the deliveries that an event may call for."""
        if isinstance(event, _CHANGES):
            kind, origin, name = event.artifact.split("/", 2)
            if is_batch(name):
                self._wake_inbox(kind)
                return
            self.trees.on_changed(ArtifactKey(kind, origin, name))
            for each in dict.fromkeys(() if is_tree_part(name) else (subject_of(name), name)):
                self._mark(ArtifactKey(kind, origin, each))
        elif isinstance(event, NodeRetired) and self._destinations:
            keys = self._engine.core.query.artifacts_affected_by_retiring(event.name)
            self._is_all_stale |= keys is None
            self._retired.extend(keys or ())
            self.trees.rules_changed(self._all())
            self._stale.set()

    def _wake_inbox(self, kind: str) -> None:
        if kind in self.inboxes:
            self.inboxes[kind].wake()
        elif any(rule.kind == kind and rule.keeps_until_taken for rule in self._engine.config.deliver):
            self.inboxes[kind] = Inbox(kind, self._engine, self._run_command)
            self._stale.set()

    def _run_command(self, rule: Callable[[], DeliverRule | None], path: Path, key: ArtifactKey) -> None:
        self._commands.add(Run(rule, path, key, 1, lambda: None))

    async def flush_receipts(self, deadline: float) -> None:
        """Sign what programs have taken from the inboxes, so that no other trainer gets it again."""
        with trio.move_on_at(deadline):
            for inbox in list(self.inboxes.values()):
                await inbox.flush()

    def _mark(self, key: ArtifactKey) -> None:
        ended = self._succession.ended_remainders(key)
        for destination in self._destinations.values():
            for changed in (key, *ended):
                destination.mark(changed)

    def rules_changed(self) -> None:
        """Apply the `deliver:` of the configuration in effect."""
        for rule in self._engine.config.deliver:
            if rule.folder not in self._destinations:
                games = partial(
                    DeliveredGames,
                    engine=self._engine,
                    all_=self._all,
                    local=self.local_games,
                    succession=self._succession,
                )
                destination = WorkerFolder(
                    rule.folder, self._engine, self._commands, self._all, PLANNER_PARTS, games
                )
                # Replace the table, because the threads of shared folders iterate over it.
                self._destinations = {**self._destinations, rule.folder: destination}
        for folder, destination in self._destinations.items():
            destination.planner.rules = [one for one in self._engine.config.deliver if one.folder == folder]
        self.trees.rules_changed(self._all())
        config = self._engine.config
        # The members of a storage group read our replicas in place, perhaps under other accounts.
        private = () if config.storage_group is not None else kinds_of_copies(config.deliver)
        self._engine.store.keep_private(private)
        for kind in filter(is_named_kind, {rule.kind for rule in config.deliver}):
            self._wake_inbox(kind)  # Before its first batch, so that the workers count it.
        for found in self._not_permitted():
            log.warning("%s", found.message)
        self._is_all_stale = True
        self._stale.set()

    async def run(self) -> None:
        """Deliver, and run commands, until cancelled."""
        keep_running, started = self._engine.faults.keep_running, set[Path | str | NextCheckpoints]()
        try:
            for kind in await self._engine.pools.chores.call(
                partial(kinds_with_versions, self._engine.store.data)
            ):
                self.next_checkpoints(kind)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_running, "the commands of `deliver:`", self._commands.run)
                nursery.start_soon(keep_running, "lines written to replicas", self.written_links.run)
                nursery.start_soon(keep_running, "the games of replaced machines", self._succession.run)
                nursery.start_soon(self._handovers.run)
                nursery.start_soon(self.trees.run)
                while True:
                    self._stale = trio.Event()
                    is_all_stale, self._is_all_stale = self._is_all_stale, False
                    for folder, destination in self._destinations.items():
                        if folder not in started:
                            started.add(folder)
                            nursery.start_soon(keep_running, f"delivering to {folder}", destination.run)
                        elif is_all_stale:
                            await destination.mark_all()
                    for kind in [kind for kind in self.inboxes if kind not in started]:
                        started.add(kind)
                        nursery.start_soon(keep_running, f"the inbox of {kind}", self.inboxes[kind].run)
                    for kept in [kept for kept in self._next_checkpoints.values() if kept not in started]:
                        started.add(kept)
                        nursery.start_soon(
                            keep_running, "deleting the versions that `wait` has kept", kept.run
                        )
                    while self._retired:
                        for key in self._retired.take(_BATCH):
                            self._mark(key)
                        await trio.lowlevel.checkpoint()
                    await self._stale.wait()
        finally:
            for destination in self._destinations.values():
                destination.close()

    # --- for shared folders -----------------------------------------------------------------------

    def __bool__(self) -> bool:
        """Return whether anything is or was delivered since the start."""
        return bool(self._destinations)

    def knows(self, real: Path) -> bool:
        """Return whether something was delivered to this resolved path. Thread-safe, and blocks."""
        for destination in self._destinations.values():
            path = destination.entry_above(real)
            if path is None or (entry := destination.planner.entries.get(path)) is None:
                continue
            # A symlink in place of a delivered copy is a program's own, such as its next `last.ckpt`.
            if entry.is_link or not os.path.islink(destination.folder / path):  # noqa: PTH114  never raises
                return True
        return False

    def is_as_delivered(self, real: Path, signature: Signature) -> bool:
        """Return whether a path is being delivered, or looks unchanged since. Thread-safe, and blocks."""
        entries = (destination.entry_at(real) for destination in self._destinations.values())
        return self.trees.is_as_delivered(real, signature) or any(
            entry.signature is None
            or (entry.signature.mtime, entry.signature.inode) == (signature.mtime, signature.inode)
            for entry in entries
            if entry is not None and entry.contents and not entry.is_away
        )

    def content_at(self, real: Path) -> Target | None:
        """Return what was delivered to this resolved path."""
        return next(filter(None, (one.content_at(real) for one in self._all())), None)

    def lacks_skipped(self, real: Path, files: Collection[str]) -> bool:
        """Return whether this resolved path is a delivered folder that still lacks its skipped files."""
        return any(destination.lacks_skipped(real, files) for destination in self._destinations.values())

    async def owns(self, real: Path) -> bool:
        """Return whether this resolved path holds an unmodified delivery, which must not be published.

        Raises `StoreError` if the ledger cannot be opened.
        """
        for destination in self._destinations.values():
            with suppress(OSError):  # The publication reports an unreadable file.
                if await destination.owns(real):
                    return True
        return await self.trees.owns(real)

    # --- status -----------------------------------------------------------------------------------

    def to_json(self) -> dict[str, Any]:
        """Return the `delivered` section of `status`."""
        destinations = self._destinations.values()
        inboxes = self.inboxes.values()
        with_trees: list[WorkerFolder | DeliveredTrees] = [*destinations, *self.trees.delivered()]
        in_folders = (
            (str(destination.folder / path), why)
            for destination in with_trees
            for path, why in destination.problems.items()
        )
        in_queues = (row for inbox in inboxes for row in inbox.problems.items())
        problems = ({"path": path, "reason": why} for path, why in chain(in_folders, in_queues))
        everything: list[WorkerFolder | DeliveredTrees | Inbox] = [*with_trees, *inboxes]
        backups = {path: size for folder in destinations for path, size in folder.backups().items()}
        return {
            "rules": len(self._engine.config.deliver),
            "count": sum(destination.count for destination in everything),
            "blocked": sum(len(destination.problems) for destination in everything),
            "files": list(islice(problems, MAX_LISTED)),
            "backups": len(backups),
            "backup_bytes": sum(backups.values()),
            "commands_waiting": self._commands.waiting,
            "commands_failed": self._commands.failures(),
        }

    def _not_permitted(self) -> Iterator[Problem]:
        """Yield a problem for each folder of whose kind our certificate lets us read nothing."""
        ours = self._engine.certificate
        for kind, folder in dict.fromkeys((rule.kind, rule.folder) for rule in self._engine.config.deliver):
            if not allows_kind(ours.reads, kind):
                yield problem(
                    "deliver_not_permitted",
                    f"no {kind} of other nodes are delivered to {folder}: this node may not read them",
                    rights_remedy(ours, "--reads", rights_text((*(ours.reads or ()), kind))),
                )

    def problems(self) -> list[Problem]:
        """Return the first path that is blocked, the commands that failed, and the first incomplete paths."""
        state, found = self.to_json(), [*self._not_permitted(), *self.written_links.problems()]
        for first in state["files"][:1]:
            more = f" (and {state['blocked'] - 1} more)" if state["blocked"] > 1 else ""
            text = f"{first['path']}{more} is not delivered: {first['reason']}"
            remedy = "fix that, and the peer retries" + (
                "; `ringgossip status` on that node names all" if more else ""
            )
            found.append(problem("not_delivered", text, remedy))
        overdue = {path: why for inbox in self.inboxes.values() for path, why in inbox.overdue().items()}
        for path, why in islice(overdue.items(), 1):
            more = f" (and {len(overdue) - 1} more)" if len(overdue) > 1 else ""
            text = f"an item for {path}{more} has waited for over a minute: {why}"
            found.append(problem("items_wait", text, "if this lasts, see `ringgossip help queues`"))
        remedy = "correct `run:` or its program; it runs again with the next delivery"
        found += [problem("command_failed", text, remedy) for text in state["commands_failed"]]
        if shared := [str(path) for folder in self._all() for path in folder.sharing_journals()]:
            text = f"{names_text(shared)}: a copy in WAL mode, so readers of two versions share journals"
            remedy = "deliver it with `link: true`, or let all programs open it read-only"
            found.append(problem("journals_shared", text, remedy))
        found += self._fragile_links()
        found += self.trees.problems()
        found += self._succession.problems()
        found += partial_step_warnings(self._engine)
        texts = self._notes()
        remedy = "see `ringgossip help folder-rules`"
        return found + [problem("delivery_incomplete", text, remedy) for text in texts]

    def _notes(self) -> list[str]:
        """Return the warnings about delivered paths. A slow reader has the same one for each step."""
        by_note: dict[tuple[Path, str], list[str]] = {}
        for destination in self._all():
            for path, note in destination.planner.notes.items():
                by_note.setdefault((destination.folder, note), []).append(path)
        texts = []
        for (folder, note), paths in islice(by_note.items(), _MAX_WARNINGS):
            more = f" (and {len(paths) - 1:,} more)" if paths[1:] else ""
            texts.append(f"{folder / paths[0]}{more} {note}")
        if rest := sum(map(len, islice(by_note.values(), _MAX_WARNINGS, None))):
            texts.append(f"{rest} more delivered paths have a warning")
        return texts

    def _fragile_links(self) -> list[Problem]:
        """Return a warning if delivered symlinks lead to the snapshots of a member of our storage group."""
        folders = [
            str(folder.folder) for folder in self._all() if folder.links_to_snapshots and folder.planner.rules
        ]
        if not folders:
            return []
        text = (
            f"symlinks in {names_text(folders)} lead to another member's snapshots of live files, "
            "so they break while this peer is off"
        )
        return [
            problem("links_need_peer", text, "set `link: false` in `deliver:`, which takes room for copies")
        ]


def _no_rule(what: str) -> UsageError:
    remedy = "add one, as with `--deliver KIND=DIR`, or wait for a name without --delivered"
    return UsageError(f"no rule of `deliver:` matches {what}: {remedy}")
