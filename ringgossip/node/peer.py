"""A peer that runs in this process. `opening.open_runtime_peer` creates it.

It offers the verbs that `api/verbs.py` declares and documents; `node/verbs/` implements them. Call it only
from the trio thread.
"""

from collections.abc import Callable
from pathlib import Path

import trio

from ringgossip._base.volumes import Volume
from ringgossip.api.client import Client
from ringgossip.config import PeerConfig
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.games.collector import Collector
from ringgossip.identity import Address
from ringgossip.identity.renewals import Renewals
from ringgossip.identity.tokens import Orders
from ringgossip.node.contents import Contents
from ringgossip.node.deliveries import Deliveries
from ringgossip.node.monitoring.status import Monitor
from ringgossip.node.shares import Shares
from ringgossip.node.stopping import Stopping
from ringgossip.node.verbs.items import ItemVerbs
from ringgossip.node.verbs.listing import ListingVerbs
from ringgossip.node.verbs.membership import MembershipVerbs
from ringgossip.node.verbs.publishing import PublishingVerbs
from ringgossip.node.verbs.syncing import SyncVerbs
from ringgossip.node.verbs.versions import VersionVerbs
from ringgossip.runtime.engine import Engine
from ringgossip.storage.upkeep.probe import PrivateVolumes

_LEAVE_SECONDS = 2.0
_DATAGRAM_FLUSH = 0.05  # time for the final datagrams to be sent; links report when they are flushed


class Peer:
    """A running peer: its verbs under one name each, its identity, and its shutdown."""

    def __init__(
        self,
        engine: Engine,
        publisher: Publisher,
        shares: Shares,
        deliveries: Deliveries,
        collector: Collector,
        volume: Volume,
        private: PrivateVolumes,
    ) -> None:
        self._private = private
        self._volume = volume
        self._engine = engine
        self._deliveries = deliveries
        self.contents = Contents(engine)
        self.before_leaving: Callable[[], None] = lambda: None  # called while the links are still open

        self.monitor = monitor = Monitor(engine, shares, deliveries, collector)
        for found in shares.not_permitted():
            monitor.warn(found)
        self.status = monitor.status
        self.health_check = monitor.health_check
        self.listen = monitor.listen
        self.listen_for_log = monitor.listen_for_log
        self.transfers = monitor.transfers
        self.uploads = monitor.uploads
        self.breakers = monitor.breakers

        listing = ListingVerbs(engine, collector)
        self.artifacts = listing.artifacts
        self.artifact = listing.artifact
        self.pending = listing.pending
        self.signed_by = listing.signed_by
        self.collected = listing.collected
        self.search = listing.search
        self.explain = listing.explain

        versions = VersionVerbs(
            engine, publisher, deliveries, shares=shares, first_contact=monitor.first_contact
        )
        self.wait_for = versions.wait_for
        self.wait_for_all = versions.wait_for_all
        self.wait_for_checkpoint = versions.wait_for_checkpoint
        self.versions = versions.versions
        self.wait_for_items = ItemVerbs(engine, deliveries).wait_for_items

        publishing = PublishingVerbs(engine, publisher, versions, shares)
        self.publish = publishing.publish
        self.commit = publishing.commit
        self.shared_as = publishing.shared_as
        self.rollback = publishing.rollback
        self.withdraw = publishing.withdraw
        self.pin = publishing.pin
        self.unpin = publishing.unpin
        self.offload = publishing.offload
        self.gc = publishing.gc
        self.expire = publishing.expire

        syncing = SyncVerbs(engine, shares, monitor.item_paths)
        self.sync = syncing.sync
        self.trigger_priority_sync = syncing.trigger_priority_sync
        self.hurry_downloads = syncing.hurry_downloads
        self.drain = syncing.drain
        self.dismiss = syncing.dismiss
        self.termination_noticed = syncing.termination_noticed
        self.notify = syncing.notify
        self.hand_over = Stopping(engine, syncing, monitor).hand_over

        membership = MembershipVerbs(engine, monitor)
        self.members = membership.members
        self.cluster = membership.cluster
        self.training_run = membership.training_run
        self.reachability = membership.reachability
        self.gone_nodes = membership.gone_nodes
        self.retire = membership.retire
        self.sync_revocations = membership.sync_revocations
        self.extend = membership.extend
        self.token_state = membership.token_state
        self.new_gossip_key = membership.new_gossip_key

    @property
    def config(self) -> PeerConfig:
        """The configuration currently in effect."""
        return self._engine.config

    @property
    def name(self) -> str:
        """This node's name."""
        return self._engine.core.name

    @property
    def address(self) -> Address:
        """The address on which the peer listens, for both TCP and UDP."""
        return self._engine.ports.address

    @property
    def data(self) -> Path:
        """The data folder."""
        return self.config.data.absolute()

    @property
    def closed(self) -> bool:
        """Whether the peer was closed or has stopped."""
        return self._engine.closed

    @property
    def counters(self) -> dict[str, int]:
        """All counters, since startup."""
        return self._engine.counters

    @property
    def missing(self) -> int:
        """The number of wanted artifacts with no complete local copy."""
        return self.monitor.missing

    @property
    def listed_here(self) -> tuple[int, int]:
        """The number of listed artifacts, and of those whose newest version is readable locally."""
        return self.monitor.listed_here

    def orders(self) -> Orders:
        """Return what this peer knows of revoked and extended tokens."""
        query = self._engine.core.query
        return Orders(
            lambda token: bool(query.retired_generation(token)), query.extension_orders(), query.lease_of
        )

    def renewals(self) -> Renewals | None:
        """Return the latest list of renewed tokens that this peer knows."""
        return self._engine.core.query.renewals()

    def renew(self, renewals: Renewals) -> None:
        """Submit the authority's list of renewed tokens. It is gossiped to every peer."""
        self._engine.require_open()
        self._engine.perform(self._engine.core.extension_found(renewals.packed, trio.current_time()))

    def blocking(self) -> Client:
        """Return a client for this peer, for other threads. A call from the trio thread would time out."""
        return Client(self.data)

    def reload(self, config: PeerConfig) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Apply the rules and limits of `config`."""
        self._engine.require_open()
        changes = self._engine.reload(config)
        self._volume.configure((self.data, *self.config.folders), self.config.disk.size_bytes)
        self._private.configure(self.config)
        if "deliver" in changes[0] or self._engine.config.keep:
            self._deliveries.rules_changed()
        return changes

    def note_fault(self, what: str, error: Exception) -> None:
        """Log and count a bug that failed one control call or status page."""
        self._engine.faults.note(what, error)

    async def close(self, graceful: bool = True) -> None:
        """Leave the cluster and stop: within 2 seconds if `graceful`, otherwise immediately."""
        if self._engine.closed:
            return
        engine = self._engine
        is_leaving = graceful and engine.stop_reason is None
        if is_leaving:
            try:
                self.before_leaving()
            except Exception as error:
                self.note_fault("leaving", error)
        engine.closed = True
        with trio.CancelScope(shield=True):
            if is_leaving:
                engine.perform(engine.core.leave(trio.current_time()))
                with trio.move_on_after(_LEAVE_SECONDS):
                    await trio.sleep(_DATAGRAM_FLUSH)
                    while not engine.links.flushed():
                        await trio.sleep(0.01)
            engine.stop(None)
        self._engine.events.close()
