"""The tasks in which users work with files and lifecycle commands, or replace machines."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import chain, count
from random import Random

from ringgossip.content.record import FILE_EPOCH
from ringgossip.kinds import KINDS
from ringgossip.simulation.checks.witness import Witness
from ringgossip.simulation.oracle.safety import Violation
from ringgossip.simulation.specs import changed_content
from ringgossip.simulation.stories import story as tasks
from ringgossip.simulation.stories.programs import Programs
from ringgossip.simulation.stories.story import Story
from ringgossip.simulation.users.chores import Chores
from ringgossip.simulation.users.files import File
from ringgossip.simulation.users.user import User
from ringgossip.simulation.world import World

_MONTH = 30 * 86400


class Users:
    """The users of all machines of a story. Create this before the peers start."""

    def __init__(self, story: Story, world: World) -> None:
        self._story = story
        self._world = world
        fills = (task for task in story.tasks if isinstance(task, tasks.Fill))
        filled = {index for task in fills for index in story.peers_of(task.peers)}
        self.witness = Witness(world, filled) if story.has_lifecycle else None
        self.users = [User(world, node, self.witness) for node in world.nodes]
        self.chores = [Chores(world, node, user, self.witness) for node, user in zip(world.nodes, self.users)]
        self.programs = Programs(story, world, self.users, self.chores, self.witness)
        self._game_ids = count(1)
        if story.has_lifecycle:
            world.before_boot.append(lambda node: world.kernel.after(0.0, self.chores[node.index].start))
        for task in story.tasks:
            if isinstance(task, tasks.Replace) and task.successor is not None:
                world.gone.update(dict.fromkeys(story.peers_of(task.successor)))
            if getattr(task, "expires", None) or getattr(task, "retention", None):
                world.anything_expires = True

    def violations(self) -> Iterator[Violation]:
        """Yield what the oracle finds wrong with the cluster, if it has come to rest."""
        assert self.witness is not None
        self.witness.updated_oracle()
        running = (node for node in self._world.nodes if node.running)
        shown = {node.name: self.chores[node.index].shown() for node in running}
        return chain(self.witness.outcome.violations(shown), self.witness.missing_saves())

    def schedule(
        self, task: tasks.OnFile | tasks.Gc | tasks.Drain | tasks.Replace, generator: Random
    ) -> None:
        """Schedule a task for each of its peers."""
        for index in self._story.peers_of(task.by if isinstance(task, tasks.OnFile) else task.peers):
            when = task.at
            if isinstance(task, tasks.Save | tasks.Withdraw):
                when += task.spread * generator.random()
            self._world.kernel.after(when, self._action(task, index))

    def _action(
        self, task: tasks.OnFile | tasks.Gc | tasks.Drain | tasks.Replace, index: int
    ) -> Callable[[], object]:
        user, story = self.users[index], self._story
        match task:
            case tasks.Gc():
                return lambda: user.gc(task.force)
            case tasks.Drain():
                return lambda: self.chores[index].drain(task.seconds, task.destroy)
            case tasks.Replace():
                backups: list[Callable[[], None]] = []
                if task.backup is not None and task.successor is None:
                    self._world.kernel.after(task.backup, lambda: backups.append(user.back_up()))
                return lambda: self._replace(task, index, backups)
        name, who = (task.kind, task.name), getattr(task, "origin", None)
        origin = None if who is None else story.names[story.peers_of(who)[0]]
        match task:
            case tasks.Save():
                return lambda: self._save(task, index, 1)
            case tasks.Delete():
                return lambda: user.files.delete(name)
            case tasks.Take():
                return lambda: self.chores[index].take(name)
            case tasks.Rename():
                return lambda: user.files.rename(name, task.to)
            case tasks.Offload():
                return lambda: user.offload(name, task.copies, task.force, task.timeout)
            case tasks.Pin() | tasks.Unpin():
                return lambda: user.pin(name, origin, isinstance(task, tasks.Pin))
            case tasks.Wait():
                return lambda: user.wait(name, origin, task.back, task.timeout)
            case tasks.Rollback():
                return lambda: user.rollback(name, origin, task.back, task.timeout)
        assert isinstance(task, tasks.Withdraw)
        return lambda: user.withdraw(name)

    # --- files ------------------------------------------------------------------------------------

    def _save(self, task: tasks.Save, index: int, number: int) -> None:
        world, user, name = self._world, self.users[index], (task.kind, task.name.replace("{n}", str(number)))
        if not isinstance(task, tasks.Publish):
            self._write(task, index, name[1])
        elif user.core is not None:  # A peer that is down or paused skips this version.
            if not task.unchanged:
                self._write(task, index, name[1])
            user.publish(name, versions=task.keep_versions, lifetime=task.expires or 0)
        if task.every is not None and (task.until is None or world.now + task.every <= task.until):
            world.kernel.after(task.every, self._save, task, index, number + 1)

    def _write(self, task: tasks.Save, index: int, name: str) -> None:
        world, files = self._world, self.users[index].files
        before = None if task.begin_again else files.all.get((task.kind, name))
        games = [] if before is None else sorted(before.games)
        deleted = games[: min(task.delete_games, len(games) - 1)]
        if self.witness is not None:
            self.witness.oracle.ledger.deleted_games.update(deleted)
        games = [*games[len(deleted) :], *(next(self._game_ids) for _ in range(task.games))]
        if task.delete_games and not games:
            return  # There is no such database.
        changed = 1.0 if task.begin_again else task.changed
        manifest = world.next_content(
            index, task.kind, name, task.size, task.chunk_size, changed, task.same_as
        )
        metadata = {FILE_EPOCH: manifest.root.hex()[:12]} if KINDS[task.kind].appends else {}
        if task.append and before is not None:
            label, size = manifest.root.hex(), before.manifest.size + task.size
            manifest = changed_content(before.manifest, label, size, 0.0, Random(0))
            metadata = {key: str(before.metadata[key]) for key in metadata}
        games = sorted(world.games.get(manifest.root, games))  # A copy has the games of its original.
        file = File(manifest, files.time(task.age), frozenset(games), task.metadata | metadata)
        if KINDS[task.kind].appends:  # A log keeps its inode while it grows.
            file = replace(file, inode=int(metadata[FILE_EPOCH], 16))
        files.write((task.kind, name), file)

    # --- machines ---------------------------------------------------------------------------------

    def _replace(self, task: tasks.Replace, index: int, backups: list[Callable[[], None]]) -> None:
        world, old = self._world, self.users[index].files
        if index in world.gone:
            return
        new = index if task.successor is None else self._story.peers_of(task.successor)[0]
        if world.nodes[index].running:
            world.crash(index, machine=True)
        world.wipe(index)
        world.gone[index] = None
        kept = dict(old.all) if task.keep_files else {}
        for name in list(old.all):
            old.delete(name)
        self.chores[index].collected.clear()
        for leftover in task.leftovers:
            manifest = world.next_content(new, "models", leftover, 4096)
            kept["models", leftover] = File(manifest, self.users[new].files.time(_MONTH))
        for name, file in kept.items():
            self.users[new].files.write(name, file)
        for restore in backups:
            restore()
        world.kernel.after(task.seconds, world.arrive, new)
