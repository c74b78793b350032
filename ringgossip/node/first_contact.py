"""Whether this node knows what exists in its cluster.

A node that has joined, or was restored from the backup of its keys, begins with an empty catalog. Until it
has compared that with a member's or read the bucket, "no checkpoints" only means that it has heard of none.
The first machine of a new cluster has nothing to learn. The state survives restarts.
"""

from pathlib import Path
from typing import Final

import trio

from ringgossip._base.locations import AUTHORITY, JOIN_TOKEN
from ringgossip.node.engine import Engine
from ringgossip.problems import Problem, problem
from ringgossip.protocol.flag_rows import Newcomer, newcomer, store_newcomer

_POLL: Final = 0.5


def is_from_backup(data: Path) -> bool:
    """Return whether `start` has run on a data folder that has no index. Call this before opening it."""
    return (data / AUTHORITY).is_dir() and (data / JOIN_TOKEN).exists() and not (data / "index.db").exists()


class FirstContact:
    """Remembers that the first comparison of catalogs is still to come."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._while_alone = ""
        restored = engine.store.restored
        self._state = newcomer(restored.flags)
        if self._state is Newcomer.NO and not restored.records and self._has_others():
            self._state = Newcomer.JOINED
        engine.bucket.expects_data = self._state is Newcomer.RESTORED

    def note_restore(self) -> None:
        """Note that the data folder came from a backup."""
        self._state = Newcomer.RESTORED
        self._engine.bucket.expects_data = True

    def warn_while_alone(self, text: str) -> None:
        """Report that this cluster may have been founded by accident, until another machine joins it."""
        self._while_alone = text

    def _has_others(self) -> bool:
        ours = self._query.certificate(self._engine.core.me)
        return self._query.seeds() > 0 or (ours is not None and ours.grant is not None)

    def is_awaited(self) -> bool:
        """Return whether the catalog may lack everything that others have."""
        if self._state is Newcomer.NO or self._query.has_heard_catalog():
            return False
        # A seed may have turned out to be this node.
        return self._state is Newcomer.RESTORED or self._has_others()

    async def wait(self) -> None:
        """Wait until this node knows what exists."""
        while self.is_awaited():
            await trio.sleep(_POLL)

    async def run(self) -> None:
        """Store the state, and clear it after the first comparison."""
        if self._state is not Newcomer.NO:
            self._engine.perform([store_newcomer(self._state)])
            await self.wait()
            self._engine.bucket.expects_data = False
            self._engine.perform([store_newcomer(Newcomer.NO)])

    def problems(self) -> list[Problem]:
        """Return the problem, unless a first contact is under way."""
        if len(self._query.members()) > 1:
            self._while_alone = ""
        if self._while_alone:
            return [problem("new_cluster", self._while_alone, "if that is intended, let a machine join it")]
        is_under_way = len(self._query.alive()) > 1 or self._query.is_bucket_loading()
        if not self.is_awaited() or is_under_way or not self._query.join_failed():
            return []
        text = "this node does not know what exists: it has reached no member and read no bucket yet"
        return [problem("catalog_unknown", text, "start another member, and check that the two can connect")]
