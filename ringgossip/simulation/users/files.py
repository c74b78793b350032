"""The files that programs write on one machine. They outlast the peer and its data folder."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Scalar
from ringgossip.kinds import KINDS
from ringgossip.simulation.kernel import EPOCH
from ringgossip.simulation.node import Node
from ringgossip.simulation.world import World

Name = tuple[str, str]  # (kind, name)


@dataclass(frozen=True, slots=True)
class File:
    """One state of a file. Only a database has `games`."""

    manifest: Manifest
    modified_ns: int
    games: frozenset[int] = frozenset()
    metadata: Mapping[str, Scalar] = field(default_factory=dict)
    inode: int | None = None  # None: each content has its own
    is_open: bool = False  # for writing
    failed_check: bool = False  # It fails its format's check.


class Files:
    """The files of one machine, by kind and name."""

    def __init__(self, world: World, node: Node) -> None:
        self._world = world
        self._node = node
        self.all: dict[Name, File] = {}
        self.copies: dict[str, File] = {}  # those of commits, by root. Only a journal leads to them.

    def time(self, age: float = 0.0) -> int:
        """Return the mtime of a file that this machine wrote `age` seconds ago."""
        clock = self._node.clock
        return round(1000 * (EPOCH + self._world.now + clock.offset + clock.wall_offset - age)) * 10**6

    def write(self, name: Name, file: File) -> None:
        """Create or replace a file."""
        self.all[name] = file
        if file.games:
            self._world.games[file.manifest.root] = file.games
        self._changed(name, file.manifest.root)

    def delete(self, name: Name) -> None:
        """Delete a file, if it exists."""
        if self.all.pop(name, None) is not None:
            self._changed(name, None)

    def rename(self, name: Name, to: str) -> None:
        """Rename a file, if it exists. It keeps its time."""
        file = self.all.get(name)
        if file is not None:
            self.delete(name)
            self.write((name[0], to), file)

    def _changed(self, name: Name, root: bytes | None) -> None:
        if not KINDS[name[0]].live:  # A database is served from snapshots, which do not depend on it.
            self._world.user_wrote(self._node, name[1], root)
