"""Byzantine members: wrong chunks, replayed messages, oversized digests, forged records, false deaths.

A Byzantine member (`Liar`) has a valid certificate and the gossip key, so all peers talk to it, but it cannot
sign in another node's name. Its core keeps running the honest protocol alongside the injected messages. The
other peers must still converge, hold only correct data, and lose little time.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

import msgpack

from ringgossip.content.record import MAX_SEQUENCE, MAX_STAMP, Record, make_record
from ringgossip.identity import PeerId
from ringgossip.protocol.membership.member_table import DEAD, SUSPECT
from ringgossip.simulation.faults import Fault, Undo
from ringgossip.simulation.faults.builtin import below
from ringgossip.simulation.node import Node
from ringgossip.simulation.signer import FakeSigner
from ringgossip.simulation.world import World
from ringgossip.wire import messages
from ringgossip.wire.codec import encode
from ringgossip.wire.messages import TAGS, Message

LIES = ("chunks", "replay", "digests", "records", "slander")


@dataclass(frozen=True, slots=True)
class Liar(Fault):
    """A member misbehaves about `rate` times per second, in the given `ways` (empty: all of `LIES`)."""

    peer: int
    ways: tuple[str, ...] = ()
    rate: float = 5.0
    seconds: float | None = 30.0

    def begin(self, world: World) -> Undo:
        node = world.nodes[self.peer]
        generator = world.kernel.generator("liar", self.peer, self.at)
        ways = self.ways or LIES
        speaking = [SPEAKING[way] for way in ways if way in SPEAKING]
        node.shared.lies = True
        # This member may also claim copies that it lacks, so the checks ignore its confirmations.
        world.checks.liars[node.name] = None

        def put(said: list[tuple[str, ...]]) -> None:
            node.catching = any("replay" in each for each in said)
            node.disk.false_chunks = 0.5 if any("chunks" in each for each in said) else 0.0

        def lie() -> None:
            if node.running and speaking:
                speaking[below(generator, len(speaking))](world, node, generator)

        def end() -> None:
            stop()
            honest()

        honest = world.faults.overlap("lies", self.peer, ways, put)
        stop = _repeat(world, lie, lambda: (0.5 + generator.random()) / self.rate)
        return end


# --- kinds of misbehaviour ------------------------------------------------------------------------


def _repeat(world: World, action: Callable[[], None], pause: Callable[[], float]) -> Callable[[], None]:
    """Run `action` now and after each pause; return the function that ends this."""
    over = False

    def step() -> None:
        if not over:
            action()
            world.kernel.after(pause(), step)

    def end() -> None:
        nonlocal over
        over = True

    step()
    return end


def _victim(world: World, node: Node, generator: Random) -> Node:
    others = [other for other in world.nodes if other is not node and not other.stranger]
    return others[below(generator, len(others))]


def _on_link(node: Node, victim: Node, message: Message) -> None:
    """Send a message on the link to `victim`, if there is one."""
    end = node.link_to(victim.certificate.peer_id)
    if end is not None:
        packed = encode(message)
        node.shared.links.send(end, packed, len(packed))


def _by_datagram(world: World, node: Node, victim: Node, name: PeerId, message: Message) -> None:
    """Send a datagram with any sender ID, as any holder of the gossip key can."""
    packed = encode(message)
    address = world.network.addresses[victim.index]
    world.network.send(node.index, address, node.sealed(packed, TAGS[type(message)], name), len(packed) + 100)


def _replay(world: World, node: Node, generator: Random) -> None:
    """Replay a message captured from another peer."""
    caught = node.caught
    if caught:
        sender, _, carried, tag = caught[below(generator, len(caught))]
        victim = _victim(world, node, generator)
        # Production rejects a replayed packet by its number, so wrap the old message in a new packet.
        packet = node.sealed(carried, tag, sender)
        world.network.send(node.index, world.network.addresses[victim.index], packet, 400)


def _digests(world: World, node: Node, generator: Random) -> None:
    """Send random digests, some of them larger than the wire allows."""
    victim = _victim(world, node, generator)
    noise = generator.getrandbits(8 * 4096).to_bytes(4096, "big")
    step = messages.DigestStep(
        walk=generator.getrandbits(32), set="records", step=below(generator, 8),
        opener=generator.random() < 0.5, more=generator.random() < 0.5, stage=below(generator, 4),
        salt=below(generator, 256), bits=below(generator, 65), width=1 + below(generator, 8),
        nodes=noise * 4, counts=noise, body=noise * 4,
    )  # fmt: skip
    oversized = replace(step, nodes=noise * 64)
    choices = (
        oversized,
        messages.CatalogRoot(noise[:8]),
        messages.RecordsWanted("records", noise[: 32 * 100]),
        step,
    )
    _on_link(node, victim, choices[below(generator, len(choices))])


def _records(world: World, node: Node, generator: Random) -> None:
    """Send another origin's record with a forged higher sequence, and claim nonexistent holdings."""
    core = node.core
    assert core is not None
    known = [record for record in core.query.with_archived() if record.origin != node.name]
    if not known:
        return
    true = known[below(generator, len(known))]
    victim = _victim(world, node, generator)
    forged = _forged(true, generator)
    if generator.random() < 0.5:
        _on_link(node, victim, messages.Records((forged,)))
    else:
        _by_datagram(world, node, victim, true.signer, messages.News((forged,)))
    noise = generator.getrandbits(256).to_bytes(32, "big")
    _on_link(node, victim, messages.Holding(noise + (1).to_bytes(8, "big") + noise, b""))
    _on_link(node, victim, messages.HaveMore(true.root, (below(generator, 2**20),)))


def _forged(record: Record, generator: Random) -> bytes:
    fields = list(msgpack.unpackb(record.body, use_list=False))
    fields[3] = record.sequence + 1 + below(generator, 1000)
    packed: bytes = msgpack.packb((msgpack.packb(tuple(fields)), record.signature))
    return packed


def _slander(world: World, node: Node, generator: Random) -> None:
    """Claim that a living member is suspect or dead."""
    core = node.core
    assert core is not None
    victim, other = _victim(world, node, generator), _victim(world, node, generator)
    member = core.query.member(victim.certificate.peer_id)
    if member is None:
        return
    state = SUSPECT if generator.random() < 0.5 else DEAD
    update = (
        member.peer[:8] + member.boot.to_bytes(8, "big") + member.incarnation.to_bytes(4, "big")
        + bytes((state,)) + node.certificate.peer_id[:4]
    )  # fmt: skip
    _by_datagram(world, node, other, node.certificate.peer_id, messages.Gossip(update, (), ()))


Way = Callable[[World, Node, Random], None]
SPEAKING: dict[str, Way] = {"replay": _replay, "digests": _digests, "records": _records, "slander": _slander}


@dataclass(frozen=True, slots=True)
class FalseAuthor(Fault):
    """A member publishes records that it has no right to publish, one for each name that it knows.

    The records have the highest possible sequence. With `other`, it signs them as that peer, with a copy of
    the credentials that the peer had when the fault began. Otherwise it publishes other origins' names under
    its own.
    """

    peer: int
    other: int | None = None
    kind: str = "models"
    seconds: float | None = 30.0

    def begin(self, world: World) -> Undo:
        node = world.nodes[self.peer]
        signer = node.signer if self.other is None else world.nodes[self.other].signer
        node.shared.lies = True
        certificate = signer.certificate
        world.checks.liars[certificate.name] = world.checks.forgetful[certificate.name] = None
        generator = world.kernel.generator("false author", self.peer, self.at)
        forged_records: dict[str, bytes] = {}

        def publish() -> None:
            for record in () if node.core is None else tuple(node.core.query.listed(self.kind)):
                true = record.origin != node.name if self.other is None else record.origin == certificate.name
                if true and record.name not in forged_records:
                    forged_records[record.name] = _usurped(record, signer, generator).packed
            for victim in world.nodes:
                if forged_records and victim is not node and not victim.stranger:
                    _on_link(node, victim, messages.Records(tuple(forged_records.values())))

        return _repeat(world, publish, lambda: 2.0)


def _usurped(record: Record, signer: FakeSigner, generator: Random) -> Record:
    """Return a record that claims to be the last possible version, with content that does not exist."""
    certificate = signer.certificate
    return make_record(
        kind=record.kind, origin=certificate.name, name=record.name, sequence=MAX_SEQUENCE, stamp=MAX_STAMP,
        store=b"false...", size=record.size, chunk_size=record.chunk_size,
        root=generator.getrandbits(256).to_bytes(32, "big"), metadata=record.metadata,
        signer=certificate.peer_id, cluster=certificate.cluster, sign=signer.sign,
    )  # fmt: skip


@dataclass(frozen=True, slots=True)
class Knocking(Fault):
    """A peer receives about `rate` invalid packets per second: garbled, and without the gossip key."""

    peer: int  # The peer that receives the invalid packets.
    rate: float = 20.0
    seconds: float | None = 10.0

    def begin(self, world: World) -> Undo:
        generator = world.kernel.generator("knocking", self.peer, self.at)
        target = world.nodes[self.peer]

        def send_packet() -> None:
            source = _victim(world, target, generator)
            packet = (source.certificate.peer_id, "another", b"\xc1", 0)
            world.network.send(source.index, world.network.addresses[self.peer], packet, 300)

        return _repeat(world, send_packet, lambda: (0.5 + generator.random()) / self.rate)
