"""`wait_for`: wait until the newest obtainable version of a name is here.

The target version is fixed when the call begins, so an author that publishes faster than we download cannot
make the caller wait forever. The target only moves to an older version, if it has no live holder.
"""

from collections.abc import Callable
from typing import NamedTuple

import trio

from ringgossip._base.log import log
from ringgossip.content.record import Record
from ringgossip.errors import TimedOut
from ringgossip.node.contents import Contents
from ringgossip.node.engine import Engine
from ringgossip.node.event_listeners import EventBus
from ringgossip.protocol.peer.queries import Queries
from ringgossip.protocol.policy.eligibility import No
from ringgossip.storage.delivery.ledger import Entry

# For up to this many seconds after startup, `wait_for` first waits until our catalog has been synchronised
# with another member's.
FIRST_EXCHANGE = 10.0
_EXCHANGE_POLL = 0.1
_POLL = 0.5  # Seconds between checks for changes that emit no event.


class Query(NamedTuple):
    """What a caller waits for."""

    kind: str
    name: str
    origin: str | None
    newer_than: int | None

    def accepts(self, record: Record) -> bool:
        """Return whether the version number is above `newer_than`; always true if that is None."""
        return self.newer_than is None or record.sequence > self.newer_than


def is_older(record: Record, other: Record | Entry) -> bool:
    """Order versions by sequence within one author, and as the catalog does across authors."""
    if record.key == other.key:
        return record.sequence < other.sequence
    return (-record.stamp, record.origin) > (-other.stamp, other.key.origin)


def latest(records: list[Record | None]) -> Record | None:
    """Return the one that counts among versions of different authors."""
    return min((one for one in records if one), key=lambda one: (-one.stamp, one.origin), default=None)


def readable(query: Queries, newest: Record) -> Record | None:
    """Return the newest version of an artifact that can be read here, also on a shared disk."""
    shown = query.shared_copy(newest.key)
    found = [query.visible(newest.key), None if shown is None else shown.record]
    since = query.ended_at(newest)
    return max(
        (one for one in found if one and one.sequence > since), key=lambda one: one.sequence, default=None
    )


class Waiter:
    """Implements `wait_for` for one peer."""

    def __init__(
        self, engine: Engine, event_bus: EventBus, contents: Contents, still_open: Callable[[], None]
    ) -> None:
        self._contents = contents
        self._engine = engine
        self._event_bus = event_bus
        self._still_open = still_open
        self._caught_up = False
        self._warned = ""

    async def wait(self, query: Query, timeout: float) -> tuple[Record, str]:
        """Return a version that can be read here, and a warning if it is not the newest one known."""
        engine, core = self._engine, self._engine.core
        deadline = trio.current_time() + timeout
        await self.first_exchange(deadline)
        target: Record | None = None
        while True:
            listed = self._listed(query)
            best = latest([core.query.current(record) for record in listed])
            if target is None or best is None or is_older(best, target) or not query.accepts(target):
                target = best
            local = latest([readable(core.query, record) for record in listed])
            local = local if local is not None and query.accepts(local) else None
            if local is not None and local == core.query.visible(local.key):
                intact = await self._contents.verify(local, deadline)
                if local != core.query.visible(local.key):
                    continue  # It was lost or superseded meanwhile.
                local = local if intact else None
            now = trio.current_time()
            if local is not None and (target is None or not is_older(local, target)):
                gone = best != listed[0] and is_older(local, listed[0])
                return local, self._warning(local, listed[0], "no living node holds it") if gone else ""

            # Request the chosen author's newest version. If no live node holds it, the core downloads an
            # older version instead.
            wanted = next((one for one in listed if best is None or one.key == best.key), None)
            if wanted is not None and query.accepts(wanted):
                engine.perform(core.ask(wanted, "normal", now))
                if local is not None and (now >= deadline or self._is_refused(wanted)):
                    return local, self._warning(local, wanted, core.query.why_not_here(wanted, now))
            else:
                engine.perform(core.expect(*query, now))
            if now >= deadline:
                why = self._why_not(query, wanted, now)
                raise TimedOut(f"{query.kind} {query.name} is not here after {timeout:g} s: {why}")
            await self.pause(min(deadline - now, _POLL))

    async def pause(self, seconds: float) -> None:
        """Sleep until the next event, at most `seconds`; raise `PeerGone` if the peer is closed."""
        self._still_open()
        await self._event_bus.changed(seconds)

    async def first_exchange(self, deadline: float) -> None:
        """After startup, wait until our catalog is synchronised with a member's: it may be stale."""
        core, quiet = self._engine.core, 0
        end = min(deadline, self._engine.started_at + FIRST_EXCHANGE)
        while core.query.is_bucket_loading() and trio.current_time() < end:
            self._still_open()
            await trio.sleep_until(min(end, trio.current_time() + _EXCHANGE_POLL))
        while not self._caught_up and core.query.seeds() and trio.current_time() < end:
            self._still_open()
            # Require two settled polls in a row, because the Merkle roots for folder artifacts and for token
            # nodes' records arrive just after the main root.
            quiet = quiet + 1 if core.query.is_caught_up() else 0
            self._caught_up |= quiet > 1
            if not self._caught_up:
                await trio.sleep_until(min(end, trio.current_time() + _EXCHANGE_POLL))

    def _records(self, query: Query) -> list[Record]:
        """Return each author's newest record, the latest first. A folder's name may lack its `/`."""
        named = self._engine.core.query.named
        found = (*named(query.kind, query.name), *named(query.kind, f"{query.name}/"))
        return [record for record in found if query.origin in (None, record.origin)]

    def _listed(self, query: Query) -> list[Record]:
        listed = [record for record in self._records(query) if not self._engine.core.query.unlisted(record)]
        # a file takes precedence over a folder
        return [record for record in listed if record.name == listed[0].name]

    def _is_refused(self, record: Record) -> bool:
        """Return whether this node's rules keep a version out, so that waiting is pointless."""
        verdict = self._engine.core.query.wanting_of(self._engine.core.me, record, asked=True)
        return isinstance(verdict, No) and verdict.code != "storage_group"

    def _warning(self, local: Record, newer: Record, why: str) -> str:
        """Return the warning for an older copy, and log it unless a polling caller has just had it."""
        text = f"{local.key.text} is version {local.sequence}; version {newer.sequence}"
        text += " is not here" if newer.key == local.key else f" of {newer.origin} is not here"
        if text != self._warned:
            self._warned = text
            log.warning("%s: %s", text, why)
        return f"{text}: {why}"

    def _why_not(self, query: Query, wanted: Record | None, now: float) -> str:
        core = self._engine.core
        if wanted is None:
            ended = self._records(query) if query.origin is not None else []
            return f"it is {core.query.unlisted(ended[0])}" if ended else "no node has published it"
        if not query.accepts(wanted):
            return f"version {wanted.sequence} is the newest"
        return core.query.why_not_here(wanted, now)
