"""The tasks `checkpoints` and `kill`."""

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial
from random import Random

from ringgossip.config import ShareFolder
from ringgossip.filters import fits
from ringgossip.simulation.checks.witness import Witness
from ringgossip.simulation.node import Node
from ringgossip.simulation.oracle.saves import SaveHistory
from ringgossip.simulation.stories.story import Checkpoints, Kill, OnFile, Story
from ringgossip.simulation.users.chores import Chores
from ringgossip.simulation.users.program import Program
from ringgossip.simulation.users.user import User
from ringgossip.simulation.world import World


class Programs:
    """The programs of all machines of a story. The loss of its disk ends a program."""

    def __init__(
        self,
        story: Story,
        world: World,
        users: Sequence[User],
        chores: Sequence[Chores],
        witness: Witness | None,
    ) -> None:
        self._story = story
        self._world = world
        self._users = users
        self._chores = chores
        self._witness = witness
        self._by_machine: dict[int, list[Program]] = {}
        world.on_wipe.append(self._wiped)

    def schedule(self, task: Checkpoints, generator: Random) -> None:
        """Schedule the start of a program on each of the task's peers."""
        assert self._witness is not None
        for index in self._story.peers_of(task.by):
            is_judged = self._is_mirrored(task, index) and self._is_alone(task)
            share = self._share_of(task.files[0], index)
            commit = (
                partial(self._chores[index].commit, share) if share is not None and share.commits else None
            )
            history = SaveHistory(self._story.names[index], is_judged, commits=[] if commit is None else [{}])
            self._witness.histories.append(history)
            program = Program(task, self._world, index, self._users[index].files, history, generator, commit)
            self._by_machine.setdefault(index, []).append(program)
            self._world.kernel.after(task.at, program.start)

    def schedule_kill(self, task: Kill) -> None:
        """Schedule the end of the programs on the task's peers."""
        for index in self._story.peers_of(task.by):
            self._world.kernel.after(task.at, self._kill, index, task.seconds, task.skip)

    def _kill(self, index: int, restart_after: float | None, skips: bool) -> None:
        for program in self._by_machine.get(index, ()):
            program.kill(restart_after, skips=skips)

    def _wiped(self, node: Node) -> None:
        self._kill(node.index, None, False)
        for program in self._by_machine.get(node.index, ()):
            program.history.has_lost_disk = True

    def _share_of(self, name: str, index: int) -> ShareFolder | None:
        shares = (share for share in self._world.specs[index].share if share.kind == "models")
        return next((share for share in shares if fits(name, share.match)), None)

    def _is_mirrored(self, task: Checkpoints, index: int) -> bool:
        """Return whether one mirror has all files of a program, and no `newest` rule counts them."""
        spec, names = self._world.specs[index], _names(task)
        first, *others = (self._share_of(name, index) for name in names)
        counting = (rule for rule in spec.rules.retention if rule.kind == "models" and rule.newest)
        is_counted = any(fits(name, rule.match) for rule in counting for name in names)
        return first is not None and first.sends_saves and set(others) <= {first} and not is_counted

    def _is_alone(self, task: Checkpoints) -> bool:
        """Return whether no other program or command handles the files of a program."""
        others = [other.name for other in self._story.tasks if isinstance(other, OnFile)]
        for other in self._story.tasks:
            others += _names(other) if isinstance(other, Checkpoints) and other is not task else []
        globs = [re.sub(r"\{n\}|\{word\}", "*", name) for name in _names(task)]
        is_shared = any(fnmatchcase(name, glob) for name in others for glob in globs)
        return len(self._story.peers_of(task.by)) == 1 and not is_shared


def _names(task: Checkpoints) -> list[str]:
    return [*task.files, *filter(None, [task.pointer])]
