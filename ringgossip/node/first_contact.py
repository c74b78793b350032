"""Whether this node knows what exists in its cluster.

A node that has joined, or was restored from the backup of its keys, begins with an empty catalog. Until it
has compared that with a member's or read the bucket, "no checkpoints" only means that it has heard of none.
The first machine of a new cluster has nothing to learn. The state survives restarts.
`protocol/catalog/catch_up.py` says which comparisons count.
"""

from pathlib import Path
from typing import Final

import trio

from ringgossip._base.locations import AUTHORITY, JOIN_TOKEN
from ringgossip._base.paths import exists, is_dir
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.catch_up import ABILITIES, CatchUp
from ringgossip.protocol.flag_rows import Newcomer, newcomer, store_authority, store_newcomer
from ringgossip.runtime.engine import Engine

_POLL: Final = 0.5


def is_from_backup(data: Path) -> bool:
    """Return whether `start` has run on a data folder that has no index. Call this before opening it."""
    return is_dir(data / AUTHORITY) and exists(data / JOIN_TOKEN) and not exists(data / "index.db")


class FirstContact:
    """Remembers that the first comparison of catalogs is still to come."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._while_alone = ""
        self._catch_up = CatchUp()
        self._known_kinds: set[str] = set()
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
        return self._query.seeds() > 0 or self._engine.certificate.grant is not None

    def is_awaited(self, kind: str = "models") -> bool:
        """Return whether the catalog may lack everything that others have of a kind."""
        if self._state is Newcomer.NO or kind in self._known_kinds:
            return False
        contacts, is_listed = self._query.contacts(), any(self._query.listed(kind))
        if self._catch_up.is_done(self._state, contacts, trio.current_time(), is_listed=is_listed):
            self._known_kinds.add(kind)
            return False
        # A seed may have turned out to be this node.
        return self._state is Newcomer.RESTORED or self._has_others()

    async def wait(self, kind: str = "models") -> None:
        """Wait until this node knows what exists of a kind."""
        while self.is_awaited(kind):
            await trio.sleep(_POLL)

    def begin(self, authority: bytes) -> None:
        """Store and advertise the state. Call this before the first link opens."""
        if self._state is not Newcomer.NO:
            self._engine.perform([store_newcomer(self._state)])
            self._engine.advertise(ABILITIES[self._state])
        if is_dir(self._engine.store.data / AUTHORITY):
            self._engine.perform([store_authority(authority)])

    async def run(self) -> None:
        """Clear the state once the models are known. Newcomers soon have games of their own."""
        if self._state is not Newcomer.NO:
            await self.wait()
            self._state = Newcomer.NO
            self._engine.bucket.expects_data = False
            self._engine.perform([store_newcomer(self._state)])
            self._engine.advertise()

    def problems(self) -> list[Problem]:
        """Return the problem, unless a first contact is under way."""
        if len(self._query.members()) > 1:
            self._while_alone = ""
        if self._while_alone:
            return [problem("new_cluster", self._while_alone, "if that is intended, let a machine join it")]
        is_under_way = len(self._query.alive()) > 1 or self._query.is_bucket_loading()
        if not self.is_awaited() or is_under_way or not self._query.join_failed():
            return []
        text = "this node does not know what exists: it has reached no earlier member or bucket yet"
        return [problem("catalog_unknown", text, "start another member, and check that the two can connect")]
