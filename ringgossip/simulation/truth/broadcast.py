"""Compare the time to distribute a file to all peers with the theoretical minimum.

The peers are the production `Transfer` and `Serving` state machines, which decide what to request from which
peer and which request to serve next. All peers know the manifest from the start.

Each peer sends one chunk at a time, as fast as its uplink allows, and a slower downlink also receives one at
a time. A control message takes about 1/500 of a chunk's transfer time.

Sources: Mundinger, Weber, Weiss 2008, "Optimal scheduling of peer-to-peer file
dissemination" (equal bandwidths: M + floor(log2 N) chunk times); Kumar and Ross 2006,
"Peer-assisted file distribution: the minimum distribution time" (arbitrary bandwidths).
"""

import heapq
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from math import floor, log2
from random import Random
from typing import Any

from ringgossip.checkpoints.rules.copies.turns import Turns
from ringgossip.content.catalog import Catalog
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record, make_record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import (
    AcceptBody,
    BeginPartial,
    DiscardBody,
    Effect,
    Finalise,
    LinkId,
    Notice,
    Reserve,
    Send,
    SendChunk,
)
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.links.breakers import Breakers
from ringgossip.protocol.membership.node_metadata import MemberMetadata
from ringgossip.protocol.policy.outranked_versions import Ranking
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.holdings.fallback_table import Fallbacks
from ringgossip.protocol.replicas.holdings.inventory import Inventory, Versions
from ringgossip.protocol.settings import (
    BreakerSettings,
    DownloadSettings,
    ReplicaSettings,
    RuleSettings,
    UploadSettings,
)
from ringgossip.protocol.upload.serving import Serving
from ringgossip.simulation.signer import Authority
from ringgossip.simulation.stories.measures import fluid_bound
from ringgossip.wire.messages import Busy, Have, HaveMore, Message, NoChunks

Sample = float | list[float]

CHUNK = 2**20
_LINK = LinkId(1)
_ANSWERS = (Busy, Have, HaveMore, NoChunks)  # The message types that the downloading side handles.
_TIMEOUT_FACTOR = 20.0  # a run is aborted after this multiple of the lower bound


def _record(manifest: Manifest) -> Record:
    signer = Authority("truth").enroll("origin")
    return make_record(
        kind="models", origin="origin", name="best.pth", sequence=1, stamp=1, store=bytes(8),
        size=manifest.size, chunk_size=CHUNK, root=manifest.root, metadata={},
        signer=signer.certificate.peer_id, cluster="truth", sign=signer.sign,
    )  # fmt: skip


class _Peer:
    """One peer's state machines, uplink and downlink."""

    def __init__(self, number: int, up: float, down: float | None, swarm: Swarm, seed: str) -> None:
        self.id = PeerId(hash_bytes(f"{seed}/{number}".encode())[:16])
        self.up, self.down = up, down
        self.inventory = Inventory()
        rng = Random(f"{seed}/{number}")
        self.serving = Serving(
            settings=UploadSettings(ahead_least=1), inventory=self.inventory, rng=rng, now=0.0
        )
        catalog = Catalog("truth")
        rules = Rules(
            settings=RuleSettings(),
            timing=ReplicaSettings(),
            facts=MemberMetadata(()),
            me=self.id,
            name="",
            catalog=catalog,
            ranking=Ranking(catalog, Fallbacks().current_version),
            member=lambda peer: None,
            alive=tuple,
            now=0.0,
        )
        versions = Versions(self.inventory, self.serving.is_pulled)
        self.transfer = Transfer(
            settings=DownloadSettings(),
            turns=Turns,
            me=self.id,
            inventory=self.inventory,
            rules=rules,
            demand=LocalDemand(rules=rules, flags=PersistedFlags(), versions=versions),
            breakers=Breakers(BreakerSettings(), rng, lambda peer: ""),
            rng=rng,
            holders=lambda record: (swarm.peers[0].id,),
            finalising=lambda record: Finalise(record, False),
            name_of=lambda peer: "",
            suspected=lambda peer: False,
            now=0.0,
        )
        self.queue: deque[SendChunk] = deque()
        self.sending = False
        self.free_at = 0.0  # when the downlink is next free
        self.accepted: dict[tuple[PeerId, int, int], AcceptBody] = {}
        self.sent = 0
        self.received = 0
        self.done_at: float | None = None
        self.alarm = float("inf")


class Swarm:
    """Peer 0 has a file of `chunks` chunks, and all others want it. Rates are in chunks per second."""

    def __init__(self, chunks: int, ups: Sequence[float], downs: Sequence[float | None], seed: str) -> None:
        hashes = b"".join(hash_bytes(f"{seed} {index}".encode()) for index in range(chunks))
        self.manifest = Manifest(chunks * CHUNK, CHUNK, hashes)
        self.record = _record(self.manifest)
        self.now = 0.0
        self._rng = Random(seed)
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._serial = 0
        self.peers: list[_Peer] = []
        for number, (up, down) in enumerate(zip(ups, downs, strict=True)):
            rate = None if down is None else down * CHUNK
            self.peers.append(_Peer(number, up * CHUNK, rate, self, seed))
        self._by_id = {peer.id: peer for peer in self.peers}
        self._delay = 0.002 / max(ups)
        self.peers[0].inventory.add(self.record)
        self.peers[0].done_at = 0.0

    # --- time ---------------------------------------------------------------------------

    def _at(self, when: float, action: Callable[..., None], *arguments: Any) -> None:
        self._serial += 1
        heapq.heappush(self._events, (when, self._serial, action, arguments))

    def run(self, until: float) -> float:
        """Run the downloads. Return when the last one finished, or `until` if any did not."""
        for peer in self.peers:
            for other in self.peers:
                if other is not peer:
                    self._perform(peer, peer.serving.link_opened(other.id, 0.0))
                    self._perform(peer, peer.transfer.link_opened(other.id, 0.0))
        for peer in self.peers[1:]:
            self._perform(peer, peer.transfer.want(self.record, 0.0))
        while self._events and any(peer.done_at is None for peer in self.peers):
            when, _, action, arguments = heapq.heappop(self._events)
            if when > until:
                return until
            self.now = when
            action(*arguments)
        return max(until if peer.done_at is None else peer.done_at for peer in self.peers)

    def _perform(self, peer: _Peer, effects: Sequence[Effect | Notice]) -> None:
        now = self.now
        work = deque(effects)
        while work:
            effect = work.popleft()
            if isinstance(effect, Send):
                assert isinstance(effect.to, bytes)
                to = self._by_id[PeerId(effect.to)]
                self._at(now + self._delay * (0.5 + self._rng.random()), self._hear, to, effect.message, peer)
            elif isinstance(effect, SendChunk):
                peer.queue.append(effect)
                self._send_next(peer)
            elif isinstance(effect, AcceptBody):
                peer.accepted[effect.peer, effect.request, effect.index] = effect
            elif isinstance(effect, Reserve):
                work.extend(peer.transfer.phases.reserved(self.record.root, self.manifest, now))
            elif isinstance(effect, BeginPartial):
                work.extend(peer.transfer.phases.partial_ready(self.record.root, 0, 0, now))
            elif isinstance(effect, Finalise):
                peer.done_at = now
                peer.inventory.add(self.record)
                work.extend(peer.transfer.phases.finalised(self.record, now))
                work.extend(peer.serving.root_completed(self.record.root, now))
        alarm = min(peer.serving.next_wakeup(), peer.transfer.next_wakeup())
        if alarm < peer.alarm:
            peer.alarm = alarm
            self._at(max(alarm, now), self._wake, peer, alarm)

    def _wake(self, peer: _Peer, alarm: float) -> None:
        if alarm != peer.alarm:
            return  # This alarm event is stale: an earlier alarm has replaced it.
        peer.alarm = float("inf")
        self._perform(peer, [*peer.serving.wake(self.now), *peer.transfer.wake(self.now)])

    def _hear(self, peer: _Peer, message: Message, sender: _Peer) -> None:
        machine = peer.transfer.replies if isinstance(message, _ANSWERS) else peer.serving
        self._perform(peer, machine.receive(message, sender.id, _LINK, self.now))

    # --- bodies -----------------------------------------------------------------------------

    def _send_next(self, peer: _Peer) -> None:
        if peer.sending or not peer.queue:
            return
        peer.sending = True
        chunk = peer.queue.popleft()
        to = self._by_id[chunk.peer]
        begin = self.now
        end = begin + chunk.length / peer.up
        arrived = end + self._delay
        if to.down is not None:
            # The downlink is a queue too; if it is idle, reception starts with the first byte.
            arrived = max(arrived, max(to.free_at, begin + self._delay) + chunk.length / to.down)
            to.free_at = arrived
        self._at(begin + self._delay, self._begins, to, peer, chunk)
        self._at(end, self._free, peer)
        # Report the chunk as sent only once a slower receiver has taken it, which limits data in flight.
        self._at(max(end, arrived - self._delay), self._sent, peer, chunk)
        self._at(arrived, self._arrived, to, peer, chunk)

    def _free(self, peer: _Peer) -> None:
        peer.sending = False
        self._send_next(peer)

    def _sent(self, peer: _Peer, chunk: SendChunk) -> None:
        peer.sent += chunk.length
        out = peer.serving.chunk_sent(chunk.peer, chunk.request, chunk.index, chunk.length, self.now)
        self._perform(peer, out)

    def _begins(self, peer: _Peer, sender: _Peer, chunk: SendChunk) -> None:
        out = peer.transfer.bodies.body_arrives(sender.id, chunk.request, chunk.index, chunk.length, self.now)
        self._perform(peer, [effect for effect in out if not isinstance(effect, DiscardBody)])

    def _arrived(self, peer: _Peer, sender: _Peer, chunk: SendChunk) -> None:
        peer.received += chunk.length
        accepted = peer.accepted.pop((sender.id, chunk.request, chunk.index), None)
        if accepted is None:
            return
        root = accepted.root
        out = peer.transfer.bodies.chunk_stored(
            sender.id, chunk.request, root, chunk.index, chunk.length, self.now
        )
        peer.serving.chunk_held(root, chunk.index, self.now)
        self._perform(peer, out)


def _rates(setup: Mapping[str, Any], key: str, count: int) -> list[Any]:
    value = setup.get(key, 1.0)
    values = list(value) if isinstance(value, list) else [value]
    return [values[index % len(values)] for index in range(count)]


def _bound(setup: Mapping[str, Any], ups: Sequence[float], downs: Sequence[float | None]) -> float:
    chunks, receivers = setup["m"], setup["n"]
    if len(set(ups)) == 1 and all(down is None or down == ups[0] for down in downs):
        return float(chunks + floor(log2(receivers))) / ups[0]
    return fluid_bound(chunks, ups[0], list(ups[1:]), list(downs[1:]))


def run(setup: Mapping[str, Any], seed: str) -> dict[str, Sample]:
    """Distribute one file. Return the time, its ratio to the bound, and the traffic in file copies."""
    receivers = setup["n"]
    seed_up = setup.get("seed", 1.0)
    ups = [seed_up, *_rates(setup, "up", receivers)]
    downs = [None, *_rates(setup, "down", receivers)]
    bound = _bound(setup, ups, downs)
    swarm = Swarm(setup["m"], ups, downs, seed)
    took = swarm.run(_TIMEOUT_FACTOR * bound)
    size = setup["m"] * CHUNK
    return {
        "rounds": took,
        "ratio": took / bound,
        "least ratio": took / bound,
        "seed copies": swarm.peers[0].sent / size,
        "bytes over need": sum(peer.received for peer in swarm.peers) / (size * receivers),
    }


def theory(setup: Mapping[str, Any], means: Mapping[str, float]) -> dict[str, float]:
    """Return the bound in chunk times."""
    receivers = setup["n"]
    ups = [setup.get("seed", 1.0), *_rates(setup, "up", receivers)]
    return {"rounds": _bound(setup, ups, [None, *_rates(setup, "down", receivers)])}
