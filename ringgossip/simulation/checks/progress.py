"""The promise `files_advance`: a slow disk slows all growing files alike, and starves none.

A player adds games to thirty databases, and each sync on the trainer takes half a second. A download that
waits for that disk may find its version replaced. If it then starts again, it can lose that race for ever.
The liveness promises do not notice, since every file arrives once the disk is fast again.
"""

from typing import Final

from ringgossip.content.record import ArtifactKey
from ringgossip.kinds import KINDS
from ringgossip.simulation.checks.invariants import running
from ringgossip.simulation.checks.lifecycle import takes_all
from ringgossip.simulation.node import Node
from ringgossip.simulation.world import World

# A file may stand still for this many seconds, and for the time of these syncs on the receiver and author.
_SECONDS: Final = 10.0
_SYNCS: Final = 10  # for its own download
_SYNCS_PER_FILE: Final = 2  # for each growing file, since they take turns


class ProgressChecks:
    """Compares the disks of authors and receivers. It shares no code with the downloads that it judges."""

    def __init__(self, world: World) -> None:
        self._world = world
        # (receiver, file, the sequence that it holds) -> since when the author has had a later one
        self._behind_since: dict[tuple[int, ArtifactKey, int], float] = {}

    def check(self) -> None:
        """Check each growing file that a node wants, while it or the file's author has a slow disk."""
        world, behind_since = self._world, {}
        nodes = [node for node in running(world) if not node.paused]
        for receiver in nodes:
            files = [(author, key) for author in nodes for key in self._files(author, receiver)]
            for author, key in files:
                held = receiver.disk.newest(key)
                is_slow = receiver.disk.is_busy or author.disk.is_busy
                if not is_slow or held >= author.disk.newest(key):
                    continue
                state = receiver.index, key, held
                behind_since[state] = self._behind_since.get(state, world.now)
                sync = receiver.disk.times.sync + author.disk.times.sync
                bound = _SECONDS + sync * (_SYNCS + _SYNCS_PER_FILE * len(files))
                if world.now > behind_since[state] + bound:
                    text = f"has got no newer version of {key.text} in {bound:.0f} s"
                    world.checks.fail("files_advance", receiver, text)
        self._behind_since = behind_since

    def _files(self, author: Node, receiver: Node) -> list[ArtifactKey]:
        """Return the author's growing files that the receiver's settings ask for, if it can reach them."""
        if author is receiver or not self._world.network.reachable(receiver.index, author.index):
            return []
        spec = self._world.specs[receiver.index]
        own = (key for key, _ in author.disk.holdings if key.origin == author.name)
        return [key for key in dict.fromkeys(own) if KINDS[key.kind].live and takes_all(spec, key.kind)]
