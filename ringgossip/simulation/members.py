"""Membership-only peers without artifacts, for simulating large clusters.

    world = MembersWorld(1000, seed=7)
    world.start()
    world.run(60)

A `MembersCore` takes the same inputs as a `PeerCore`, but runs only two of the production state
machines: membership and dialing. There is no catalog, so probes carry no catalog root.
Certificates come straight from the authority, whereas a real peer stores those that it receives.
"""

from collections import deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from ringgossip.events import PeerProtocolError
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.protocol.core import (
    LINK,
    NOTICES,
    Emit,
    LinkId,
    MemberDown,
    MemberUp,
    NeedLink,
    Out,
    RandomSource,
    Send,
    Signer,
)
from ringgossip.protocol.links.connections import Dialing
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import MemberMetadata, NodeMetadata
from ringgossip.protocol.peer.queries import MemberQueries
from ringgossip.protocol.settings import ProtocolSettings
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World, acquaint
from ringgossip.wire.messages import PROTOCOL_VERSION, Ack, DialMe, Hello, Message, Ping


class MembersCore:
    """A peer core that runs only membership and dialing."""

    def __init__(
        self,
        *,
        cluster: str,
        signer: Signer,
        facts: MemberMetadata,
        seeds: tuple[Address, ...],
        settings: ProtocolSettings,
        boot: int,
        nonce: bytes,
        rng: RandomSource,
        certificates: Callable[[PeerId], NodeCertificate | None],
    ) -> None:
        self.counters: dict[str, int] = {}
        self._hello = (boot, nonce)
        self.membership = Membership(
            cluster=cluster,
            signer=signer,
            facts=facts,
            seeds=seeds,
            boot=boot,
            nonce=nonce,
            settings=settings.membership,
            gossip=settings.gossip,
            rng=rng,
            certificates=certificates,
        )
        self.dialing = Dialing(
            settings=settings.links, me=self.membership.me, rng=rng, addresses=self.membership.addresses
        )
        self.query = MemberQueries(self.membership)

    # --- driver inputs: see `protocol.peer` -------------------------------------------------------

    def start(self, now: float) -> Out:
        return self._settle(self.membership.start(now), now)

    def leave(self, now: float) -> Out:
        return self._settle(self.membership.leave(now), now)

    def wake(self, now: float) -> Out:
        out = self.membership.wake(now)
        if self.dialing.next_wakeup() <= now:
            out = out + self.dialing.wake(now)
        return self._settle(out, now)

    def next_wakeup(self) -> float:
        due, dialing = self.membership.next_wakeup(), self.dialing.next_wakeup()
        return dialing if dialing < due else due

    def change_metadata(self, facts: MemberMetadata, now: float) -> Out:
        return self._settle(self.membership.change_metadata(facts, now), now)

    def acquaint(self, metas: tuple[NodeMetadata, ...], now: float) -> None:
        self.membership.acquaint(metas)

    def preload_certificates(self, source: object) -> None:
        """Do nothing: certificates come straight from the authority."""

    def clock_read(self, wall: float, now: float) -> Out:
        """Do nothing: membership needs no wall clock."""
        return []

    def link_opened(
        self,
        link: LinkId,
        peer: PeerId,
        certificate: NodeCertificate,
        address: Address,
        dialled: bool,
        now: float,
    ) -> Out:
        replaced = self.dialing.linked(peer)
        out, in_use = self.dialing.link_opened(link, peer, dialled, now)
        if not in_use:
            self.membership.seed_answered(address, peer)
            return self._settle(out, now)
        if replaced:
            out += self.membership.link_broken(peer, now)
        out.append(Send(peer, Hello(PROTOCOL_VERSION, *self._hello, self.membership.own_meta), LINK))
        return self._settle(out + self.membership.link_opened(peer, address, now), now)

    def link_measured(self, peer: PeerId, rtt: float, now: float) -> None:
        """Do nothing: only downloads use the round-trip time."""

    def link_broken(self, link: LinkId, reason: str, now: float) -> Out:
        peer = self.dialing.link_broken(link, now)
        return [] if peer is None else self._settle(self.membership.link_broken(peer, now), now)

    def dial_failed(self, address: Address, peer: PeerId | None, reason: str, now: float) -> Out:
        out = self.dialing.dial_failed(address, peer, reason, now)
        return self._settle(out + self.membership.dial_failed(address, peer, now), now)

    def packet_refused(self, address: str, reason: str, now: float) -> Out:
        self.counters["strangers_refused"] = self.counters.get("strangers_refused", 0) + 1
        return []

    def misbehaved(self, sender: PeerId, reason: str, now: float) -> Out:
        return [Emit(PeerProtocolError(sender.hex()[:12], reason))]

    def receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> Out:
        kind = type(message)
        if kind is Ping or kind is Ack:
            out = self.membership.receive(message, sender, source, now)
        elif kind is Hello:
            self.dialing.greeted(sender)
            out = self.membership.meta_heard(message.meta, sender, now)  # type: ignore[attr-defined]
        elif kind is DialMe:
            out = self.dialing.need(sender, now)
        else:
            out = self.membership.receive(message, sender, source, now)
        return self._settle(out, now)

    def _settle(self, out: Out, now: float) -> Out:
        for item in out:
            if type(item) in NOTICES:
                break
        else:
            return out
        effects: Out = []
        queue = deque(out)
        while queue:
            item = queue.popleft()
            match item:
                case NeedLink():
                    queue.extend(self.dialing.need(item.peer, now))
                case MemberUp():
                    self.dialing.member_up(item.peer, now)
                case MemberDown():
                    self.dialing.forget(item.peer)
                case _ if type(item) not in NOTICES:
                    effects.append(item)
        return effects


class MembersWorld(World):
    """A `World` of membership-only peers, with the same arguments."""

    def __init__(self, peers: int | Sequence[PeerSpec], **more: Any) -> None:
        super().__init__(peers, check=False, **more)
        self._certificates = {node.certificate.peer_id: node.certificate for node in self.nodes}

    def _core(self, node: Node, spec: PeerSpec, boot: int, generator: Random, now: float) -> Any:
        return MembersCore(
            cluster=self.authority.cluster,
            signer=node.signer,
            facts=self.metadata_of(node.index),
            seeds=self.seeds_of(node.index),
            settings=self.settings,
            boot=boot,
            nonce=generator.getrandbits(64).to_bytes(8, "big"),
            rng=generator,
            certificates=self._certificates.get,
        )

    def acquaint(self) -> None:
        """Give all running peers the full member list, skipping the join phase."""
        acquaint(self.nodes)
