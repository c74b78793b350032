"""Who could serve a version now, peers or the bucket, and why a download gets nothing."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Protocol

from ringgossip._base.text import names_text
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import TransferStalled
from ringgossip.identity import PeerId
from ringgossip.protocol.core import BY_ASKING, BY_DIALLING, Emit, Out
from ringgossip.protocol.download.pull import Pull
from ringgossip.protocol.download.sources import ChunkSource
from ringgossip.protocol.links.breakers import Breakers
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.holdings.inventory import Inventory

NO_HOLDER = "no holder is reachable"


class BucketSource(Protocol):
    """The bucket, as downloads see it."""

    def serves(self, record: Record) -> bool:
        """Return whether a live member can fetch this very version from the bucket."""

    def is_fetching(self, record: Record) -> bool:
        """Return whether our download of this version comes from the bucket."""

    def check(self, key: ArtifactKey, now: float) -> None:
        """Decide soon whether to fetch this artifact."""


class SourceAvailability:
    """Answers questions about the sources of a version. It has no state of its own.

    `sources` are the linked peers. `Transfer` describes the callbacks.
    """

    def __init__(
        self,
        *,
        inventory: Inventory,
        demand: LocalDemand,
        breakers: Breakers,
        sources: Mapping[PeerId, ChunkSource],
        bucket: BucketSource | None,
        holders: Callable[[Record], Iterable[PeerId]],
        confirmed: Callable[[PeerId, Record], bool],
        alive: Callable[[PeerId], bool],
        name_of: Callable[[PeerId], str],
    ) -> None:
        self._inventory = inventory
        self._demand = demand
        self._breakers = breakers
        self._sources = sources
        self._bucket = bucket
        self.holders = holders
        self.confirmed = confirmed
        self.alive = alive
        self.name_of = name_of

    def is_linked(self, peer: PeerId) -> bool:
        """Return whether we have a link to the peer."""
        return peer in self._sources

    def from_bucket(self, record: Record) -> bool:
        """Return whether this version is to be fetched from the bucket."""
        return self._bucket is not None and self._bucket.is_fetching(record)

    def report_unserved(self, key: ArtifactKey, now: float) -> None:
        """Let the bucket consider an artifact that no peer serves."""
        if self._bucket is not None:
            self._bucket.check(key, now)

    def candidates(self, record: Record) -> list[PeerId]:
        """Return the peers to try. If the bucket has the version, a linked origin without it is not one."""
        holders = list(self.holders(record))
        if self._bucket is None or not self._bucket.serves(record):
            return holders
        return [peer for peer in holders if self.is_likely(peer, record)]

    def is_served(self, record: Record, holders: list[PeerId], now: float) -> bool:
        """Return whether a download could make progress now."""
        return any(self.may_serve(peer, now, record) for peer in holders) or not self.needs_peers(record)

    def needs_peers(self, record: Record) -> bool:
        """Return whether a version's content is neither empty, nor here, nor coming from the bucket."""
        is_here = not record.size or self._inventory.complete_record(record.root) is not None
        return not is_here and not self.from_bucket(record)

    def may_serve(self, peer: PeerId, now: float, record: Record | None = None) -> bool:
        """Return whether a peer can be sent requests, or is worth dialling. A full queue is no refusal."""
        source = self._sources.get(peer)
        if source is None:
            return self.alive(peer) and now >= self._breakers.held_until(peer, BY_DIALLING, now)
        if now < self._breakers.held_until(peer, BY_ASKING, now):
            return False
        if record is not None and source.withholds(record.kind, now):
            return False
        if not source.busy_because:
            return True
        critical = record is not None and self._demand.priority_of(record) == "critical"
        return now >= source.busy_until and (critical or now >= source.spent_until)

    def is_likely(self, peer: PeerId, record: Record) -> bool:
        """Return whether a source may hold the version; a linked peer would have confirmed it."""
        return peer not in self._sources or self.confirmed(peer, record)

    def report_stall(self, pull: Pull) -> Out:
        """Emit `TransferStalled` with its cause, once per stall."""
        if pull.record.is_preview:
            return []
        if pull.stall_reported or (pull.from_bucket and pull.copying):  # The bucket has its own timeouts.
            return []
        pull.stall_reported = True
        return [Emit(TransferStalled(pull.record.key.text, pull.record.sequence, self._why_stalled(pull)))]

    def _why_stalled(self, pull: Pull) -> str:
        if not pull.holders:
            return self.why_unserved(pull.record)
        return self.refusals(pull.holders, pull.record) or "no holder answers"

    def why_unserved(self, record: Record) -> str:
        """Describe why no peer offers a version. A linked holder may have replaced it a moment ago."""
        linked = list(filter(self.is_linked, self.holders(record)))
        if not linked:
            return NO_HOLDER
        names = names_text(sorted(map(self.name_of, linked)))
        return self.exclusions(linked, record) or f"this version is not offered by {names}"

    def exclusions(self, peers: Iterable[PeerId], record: Record) -> str:
        """Describe which of these peers keep the record's kind from us; empty if none does."""
        sources = filter(None, map(self._sources.get, peers))
        names = sorted(self.name_of(source.peer) for source in sources if record.kind in source.withheld)
        return f"`exclude:` on {names_text(names)} keeps {record.kind} from this node" if names else ""

    def refusals(self, peers: Collection[PeerId], record: Record) -> str:
        """Describe which of these peers refuse to serve the record, and their reasons."""
        sources = self._sources
        found = [(self.name_of(peer), sources[peer].busy_because) for peer in peers if peer in sources]
        said = [f"{name}: {reason}" for name, reason in sorted(found) if reason]
        return "; ".join(filter(None, [*said, self.exclusions(peers, record)]))
