"""Wanted versions that no peer serves now. They hold no slot and no reserved space.

Each is indexed by the names of the nodes that could serve it: names, because a restarted peer knows the
origins of its records before it knows any member. Idle work depends only on how many of those nodes are
alive, so the artifacts of dead nodes cost memory and nothing else.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER


class Parked(NamedTuple):
    """A version that waits for a source."""

    record: Record
    since: float
    nodes: tuple[str, ...]  # names of the nodes that could serve this version
    refusals: str  # the reasons that holders gave for refusing, if any


class Unserved:
    """At most one version per artifact, and the living peers that they wait for."""

    def __init__(self) -> None:
        self._parked: dict[ArtifactKey, Parked] = {}
        self._by_node: dict[str, dict[ArtifactKey, None]] = {}
        self._watched: dict[PeerId, None] = {}
        self.check_at = NEVER

    def __len__(self) -> int:
        return len(self._parked)

    def __iter__(self) -> Iterator[Parked]:
        """Yield the entries, the oldest first."""
        return iter(self._parked.values())

    def get(self, key: ArtifactKey) -> Parked | None:
        """Return the entry of an artifact."""
        return self._parked.get(key)

    def put(self, record: Record, since: float, nodes: Iterable[str], refusals: str = "") -> None:
        """Park a version in place of any other of its artifact."""
        self.pop(record.key)
        parked = self._parked[record.key] = Parked(record, since, tuple(dict.fromkeys(nodes)), refusals)
        for node in parked.nodes:
            self._by_node.setdefault(node, {})[record.key] = None

    def pop(self, key: ArtifactKey) -> Parked | None:
        """Remove and return the entry of an artifact."""
        parked = self._parked.pop(key, None)
        for node in () if parked is None else parked.nodes:
            keys = self._by_node[node]
            del keys[key]
            if not keys:
                del self._by_node[node]
        return parked

    def waiting_for(self, node: str) -> list[Record]:
        """Return the versions that this node could serve."""
        return [self._parked[key].record for key in self._by_node.get(node, ())]

    def awaits(self, node: str) -> bool:
        """Return whether any version waits for this node."""
        return node in self._by_node

    def watch(self, peer: PeerId, due: float) -> None:
        """Check no later than `due` whether this living peer serves again."""
        self._watched[peer] = None
        self.check_at = min(self.check_at, due)

    def take_watched(self, now: float) -> list[PeerId]:
        """Return the peers whose check is due, and stop watching them."""
        if now < self.check_at:
            return []
        peers, self._watched, self.check_at = list(self._watched), {}, NEVER
        return peers
