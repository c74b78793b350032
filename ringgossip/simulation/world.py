"""A whole simulated cluster: nodes, a network between them, and methods to do things to them.

    world = World(5, seed=7)
    world.start()
    world.run(5)
    world.publish(0, "models", "best.pth", size=4_000_000)
    world.crash(3)
    ...
    assert world.settle(within=60) is not None

What a step touched is checked after it; a broken promise raises `PromiseBroken`.
The same arguments and verbs give the same `run_hash`.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from enum import Enum
from functools import partial
from random import Random
from struct import Struct
from typing import Any

from ringgossip.config.settings import Streams
from ringgossip.content.catalog import Catalog
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record, Scalar, unpack_record
from ringgossip.errors import UsageError
from ringgossip.identity import PEER_ID_BYTES, Address
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Draft, Published, PublishRefused
from ringgossip.protocol.membership.member_table import STATE_NAMES
from ringgossip.protocol.membership.node_metadata import COMPRESSION, MemberFacts, our_abilities, read_card
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.policy.eligibility import DiskUse
from ringgossip.protocol.settings import ProtocolSettings, RuleSettings
from ringgossip.simulation.checks.invariants import Changes, Checks, data_problems, problems, view_problems
from ringgossip.simulation.disk import Disk
from ringgossip.simulation.faults import Fault, FaultSchedule, fault_text
from ringgossip.simulation.kernel import EPOCH, OTHER, VERB, Kernel, TraceLine, garbage_seldom_collected
from ringgossip.simulation.net.bandwidth import Pieces, carrier_of
from ringgossip.simulation.net.links import DIALECTS, Links, Presence, Wire
from ringgossip.simulation.net.network import Network, Weather
from ringgossip.simulation.node import Node, Shared
from ringgossip.simulation.notary import Authority, FakeNotary
from ringgossip.simulation.specs import PeerSpec, Publication, changed_content, new_content

# --- values in words --------------------------------------------------------------------------
#
# Say values of a run in words: peers and artifacts by their names, and messages whole.

_UPDATE = Struct(">8s8sIB4s")  # a statement about a member: `wire/messages.py` says what is in it


class Words:
    """Says values in words: peers and artifacts by their names, other bytes as hexadecimal digits."""

    def __init__(
        self, names: Sequence[str], known: Callable[[bytes], str | None], owner_at: Mapping[Address, int]
    ) -> None:
        """`known` returns what bytes stand for, if they are the number of a peer or the root of a content."""
        self._names, self._known, self._owner_at = names, known, owner_at
        self._bytes: dict[bytes, str] = {}

    def __call__(self, value: Any) -> str:
        """Return a value as text."""
        match value:
            case bytes():
                said = self._bytes.get(value) or self._known(value)
                if said is None:
                    return value.hex() or "b''"
                self._bytes[value] = said
                return said
            case Address():
                owner = self._owner_at.get(value)
                return str(value) if owner is None else f"{value} ({self._names[owner]})"
            case ArtifactKey():
                return value.text
            case Record():
                said = f"{value.key.text} {value.sequence}, {value.size} bytes, {self(value.root)}"
                said += f", metadata {value.metadata}" if value.metadata else ""
                return f"Record({said}{', withdrawn' if value.withdrawn else ''})"
            case NodeCertificate():
                return f"certificate {value.generation} of {value.name}"
            case Fault():
                return fault_text(value, self._names)
            case Enum():
                return value.name
            case tuple() if hasattr(value, "_fields"):
                return self._fields(value, getattr(value, "_fields"))  # noqa: B009 - of a NamedTuple
            case tuple() | list():
                return f"[{', '.join(map(self, value))}]"
            case dict():
                return f"{{{', '.join(f'{self(key)}: {self(each)}' for key, each in value.items())}}}"
        if is_dataclass(value) and not isinstance(value, type):
            return self._fields(value, [field.name for field in fields(value) if field.repr])
        return repr(value)

    def _fields(self, value: Any, names: Iterable[str]) -> str:
        said = ", ".join(f"{name}={self._field(name, getattr(value, name))}" for name in names)
        return f"{type(value).__name__}({said})"

    def _field(self, name: str, value: Any) -> str:
        """Say what is packed in a field of a message, if it is something that people look for."""
        if name in ("updates", "states") and isinstance(value, bytes) and value:
            updates = _UPDATE.iter_unpack(value)
            said = (f"{self(key)} {STATE_NAMES[state]} {number}" for key, _, number, state, _ in updates)
            return f"[{', '.join(said)}]"
        if name == "records" and all(isinstance(each, bytes) for each in value):
            return f"[{', '.join(self(unpack_record(each)) for each in value)}]"
        return self(value)


# --- the world --------------------------------------------------------------------------------

Partners = Callable[[str, Sequence[str], int, Random], Sequence[str]]
"""Whom does a peer tell news now? Given its name, the other members that it sees, how many it would
tell, and a generator to draw from (only its `random()` is alike on every Python)."""

_LAST_WORDS = 0.3  # seconds between a peer's goodbye and the end of its process
_OLDER_STREAMS = Streams(per_peer=1, congestion="system")  # what older releases use


class World:
    """Many nodes and everything between them."""

    def __init__(
        self,
        peers: int | Sequence[PeerSpec] = 5,
        *,
        seed: int = 0,
        weather: Weather | None = None,
        settings: ProtocolSettings | None = None,
        carrier: str | None = None,  # unlimited, pieces or fluid; else pieces where a line has a limit
        wire: str = "sized",  # sized or real
        seeds: Iterable[int] = (0, 1),
        shuffle: bool = False,
        trace: list[TraceLine] | None = None,
        check: bool = True,
        cluster: str = "simulated",
        partners: Partners | None = None,
    ) -> None:
        """`partners` chooses whom a peer tells news, as `Partners` says."""
        # Peers given as a number take everything; in specs, `rules` says what each takes.
        alike = RuleSettings(want=tuple(KINDS))
        if isinstance(peers, int):
            peers = [PeerSpec(f"peer-{i}", rules=alike) for i in range(peers)]
        self.kernel = Kernel(seed, shuffle=shuffle, trace=trace)
        self.fair_weather = weather if weather is not None else Weather()
        limited = any(spec.up or spec.down for spec in peers)
        self.carrier = carrier_of(carrier, self.kernel, limited=limited)
        self.network = Network(self.kernel, self.fair_weather, self.carrier)
        self.links = Links(self.kernel, self.network, self.carrier)
        self.settings = settings if settings is not None else ProtocolSettings()
        self.authority = Authority(cluster, seed)
        self.nodes: list[Node] = []
        self.specs = list(peers)
        self._partners = partners
        self.publications: dict[int, Publication] = {}
        self.checks = Checks(self.nodes)
        self.changes = Changes(self.checks, self.kernel)
        checks = self.checks if check else None
        self._shared = Shared(self.kernel, self.network, self.links, Wire(wire == "real"), cluster, checks)
        self._shared.published = self._published
        self._shared.look = self._look
        self._contents: dict[tuple[int, str, str], tuple[int, Manifest]] = {}
        self._names = 0
        self._last_boot: list[int] = []
        self.gone: dict[int, None] = {}  # Machines that no fault brings back.
        self.faults = FaultSchedule(self.kernel, self, self._new_number)
        self.day = 0
        self.disk_uses: dict[int, DiskUse] = {}  # how full a peer's disk looks to it, if it can tell
        for spec in self.specs:
            self._add(spec)
        if trace is not None:
            self.kernel.say = Words([node.name for node in self.nodes], self._called, self.network.owner_at)
        self._something_expires = any(
            spec.certificate_life is not None or spec.rules.retention for spec in self.specs
        )
        self._seeds = tuple(self.nodes[i].home for i in seeds if i < len(self.nodes))

    def _add(self, spec: PeerSpec) -> None:
        index = len(self.nodes)
        address = Address(f"10.{index >> 16}.{index >> 8 & 255}.{index & 255}", 7946)
        assert self.kernel.add_owner() == index
        self.network.add(address, accepts=spec.accepts, udp_blocked=spec.udp_blocked or spec.joined)
        self.carrier.add(spec.up, spec.down)
        node = Node(index, address, self._notary(spec), Disk(spec.disk), self._shared)
        node.dialect = DIALECTS[spec.version]
        node.notary.knows_tokens = not node.dialect.lacks
        if spec.stranger:
            node.stranger = True
            node.keys = [f"{self.authority.cluster} of others"]
        self.links.add(node, _OLDER_STREAMS if node.dialect.lacks else spec.streams)
        self.nodes.append(node)
        self._last_boot.append(0)

    def _called(self, value: bytes) -> str | None:
        """Say what bytes stand for: a peer's number, or half of it, or the root of a content."""
        if len(value) in (PEER_ID_BYTES, PEER_ID_BYTES // 2):
            named = (node.name for node in self.nodes if node.certificate.peer_id.startswith(value))
            return next(named, None)
        publications = (each for each in self.publications.values() if each.manifest.root == value)
        found = next(publications, None) if len(value) == HASH_BYTES else None
        return None if found is None else f"content of {found.key.text}"

    def _notary(self, spec: PeerSpec) -> FakeNotary:
        if spec.stranger and not spec.certified:
            return Authority(self.authority.cluster, self.kernel.seed + 1).enroll(spec.name)
        life = spec.certificate_life
        ends = None if life is None else EPOCH + int(life)
        return self.authority.enroll(spec.name, not_after=ends, may=spec.may, joined=spec.joined)

    @property
    def now(self) -> float:
        """Seconds since the world began."""
        return self.kernel.now

    @property
    def run_hash(self) -> str:
        """A hash over everything that has happened."""
        return self.kernel.run_hash

    # --- life ---------------------------------------------------------------------------------

    def start(self, *peers: int) -> None:
        """Start these peers, or all of them."""
        for index in peers or range(len(self.nodes)):
            self._verb(index, "start")
            self._boot(index)

    def _boot(self, index: int) -> None:
        node = self.nodes[index]
        boot = self._last_boot[index] = max(self._last_boot[index] + 1, node.clock.wall())
        generator = self.kernel.generator("peer", index, boot)
        node.boot(lambda now: self._core(node, self.specs[index], boot, generator, now))
        # Where nothing expires, one reading of the wall clock is enough.
        if self._something_expires:
            node.follow_calendar()
        elif node.core is not None:
            node.give(OTHER, 3, node.core.clock_read, node.clock.wall())
        self.links.wake_stalled()

    def _core(self, node: Node, spec: PeerSpec, boot: int, generator: Random, now: float) -> PeerCore:
        core = PeerCore(
            cluster=self.authority.cluster,
            notary=node.notary,
            facts=self.facts_of(node.index),
            seeds=self._seeds,
            settings=spec.settings(self.settings),
            boot=boot,
            nonce=generator.getrandbits(64).to_bytes(8, "big"),
            restored=replace(node.disk.open(generator), disk=self.disk_uses.get(node.index)),
            rng=generator,
            now=now,
        )
        if self._partners is not None:
            partners, own = self._partners, self.kernel.generator("partners", node.index, boot)

            def choose(others: Sequence[str], count: int) -> Sequence[str]:
                chosen = partners(node.name, others, count, own)
                if wrong := [name for name in chosen if name not in others]:
                    raise UsageError(f"partners: {wrong[0]!r} is none of the members that {node.name} sees")
                return chosen

            core.choose_partners(choose)
        return core

    def facts_of(self, index: int) -> MemberFacts:
        """Return what a peer's configuration says that it tells about itself."""
        spec = self.specs[index]
        return MemberFacts(
            addresses=(self.network.addresses[index],),
            role=spec.role,
            ephemeral=spec.ephemeral,
            provider=spec.provider,
            storage_group=spec.storage_group,
            # Compressed chunks are only shorter here: runs are the same on a Python without zstd.
            abilities=frozenset()
            if self.nodes[index].dialect.lacks
            else our_abilities(spec.joined, streams=spec.streams.per_peer) | {COMPRESSION},
        )

    def crash(self, index: int, *, machine: bool = False) -> None:
        """Kill a process, or the whole machine: then nobody is told, and what was not synced may be lost."""
        self._verb(index, "crash")
        node = self.nodes[index]
        node.halt(Presence.SILENT if machine else Presence.REFUSING)
        # Only a dead machine loses what was written and not synced; a killed process does not.
        node.disk.crash(self.kernel.generator("crash", index, self.now), lose_unsynced=machine)

    def wipe(self, index: int) -> None:
        """Empty a store. If nobody else runs who knows its history, numbers may be given out twice."""
        self._verb(index, "wipe")
        self.nodes[index].disk.wipe()
        self.checks.forgetful[self.nodes[index].name] = None

    def restart(self, index: int) -> None:
        """Start a peer again, if it does not run."""
        if not self.nodes[index].running and index not in self.gone:
            self._verb(index, "restart")
            self._boot(index)

    def leave(self, index: int) -> None:
        """Let a peer say goodbye; a moment later it stops."""
        self._verb(index, "leave")
        node = self.nodes[index]
        if node.core is None:
            return
        node.give(VERB, 0, node.core.leave)

        def stop() -> None:
            node.disk.sync()
            node.halt(Presence.REFUSING)

        boot = self.kernel.boot(index)
        self.kernel.at(self.now + _LAST_WORDS, index, boot, stop)

    def train(self, index: int, training: bool) -> None:
        """Let a peer say that its node trains, or no longer does."""
        self._verb(index, "train")
        node = self.nodes[index]
        if node.core is not None:
            facts = replace(self.facts_of(index), training=training)
            node.give(VERB, 0, node.core.change_facts, facts)

    def move(self, index: int, *, restart: bool = True) -> None:
        """Give a peer's machine a new address; its process is started again there, or goes on."""
        if index in self.gone:
            return
        self._verb(index, "move")
        if restart and self.nodes[index].running:
            self.crash(index)
        self._names += 1
        self.network.move(index, Address(f"10.250.{index & 255}.{self._names & 255}", 7946))
        if restart:
            self._boot(index)

    def enroll(self, index: int) -> None:
        """Give a peer's name new credentials: its machine was replaced, or somebody has a copy of them."""
        self._verb(index, "enroll")
        if self.nodes[index].running:
            self.crash(index)
        node, spec = self.nodes[index], self.specs[index]
        again = self.authority.enroll(
            node.name, node.certificate.generation + 1, may=spec.may, joined=spec.joined
        )
        node.notary = node.disk_effects.notary = again
        node.retired = False
        self.restart(index)

    def _verb(self, index: int, name: str) -> None:
        self.kernel.note(index, VERB, 0, name)

    def limit(self, index: int, up: float | None, down: float | None) -> None:
        """Set a peer's rates in bytes a second; needs the carrier `pieces`."""
        assert isinstance(self.carrier, Pieces), "only the carrier `pieces` changes rates"
        self.carrier.set_rates(index, up, down)

    def counter(self, name: str) -> int:
        """Return the sum of a counter over the peers that run."""
        return sum(node.core.counters.get(name, 0) for node in self.nodes if node.core is not None)

    # --- faults ----------------------------------------------------------------------------------

    def plan(self, faults: Iterable[Fault]) -> None:
        """Let these faults happen, each at its time of the run."""
        self.faults.plan(faults)

    def stop_faults(self) -> None:
        """End every fault under way."""
        self.faults.stop()
        self.network.weather = self.fair_weather
        self.network.drop_all_walls()

    def _new_number(self) -> int:
        self._names += 1
        return self._names

    def new_name(self, what: str) -> str:
        """Return a name nobody has in this world."""
        return f"{what}-{self._new_number()}"

    # --- workload ----------------------------------------------------------------------------------

    def publish(
        self,
        index: int,
        kind: str,
        name: str,
        *,
        size: int = 1_000_000,
        chunk_size: int | None = None,
        changed: float = 1.0,
        metadata: Mapping[str, Scalar] | None = None,
        same_as: str | None = None,
    ) -> int:
        """Publish the next version of a file; returns the ticket of its `Publication`.

        Of a file that was published before, a share of `changed` of its chunks is new.
        `same_as`: it is a copy of that file of its own, or else of anybody's, if there is one.
        """
        self._verb(index, "publish")
        node = self.nodes[index]
        assert node.core is not None, f"{node.name} does not run"
        version, before = self._contents.get((index, kind, name), (0, None))
        label = f"{self.kernel.seed}/{kind}/{node.name}/{name}/{version + 1}"
        owners = (index, *range(len(self.nodes)))
        owners = tuple(owner for owner in owners if (owner, kind, same_as) in self._contents)
        if same_as is not None and owners:
            manifest = self._contents[owners[0], kind, same_as][1]
        elif before is None or changed >= 1.0:
            manifest = new_content(label, size, chunk_size or KINDS[kind].chunk_size)
        else:
            manifest = changed_content(before, label, size, changed, self.kernel.generator("changed", label))
        self._contents[index, kind, name] = (version + 1, manifest)
        ticket = self._new_number()
        key = ArtifactKey(kind, node.name, name)
        self.publications[ticket] = Publication(index, key, manifest, self.now, self.kernel.boot(index))
        # Games are snapshots in our own store; models and arrays are used where their author put them.
        of_user = not KINDS[kind].live
        path = f"/user/{name}" if of_user else f"replicas/{kind}/{node.name}/{name}"
        node.disk.stage(manifest, path, of_user)
        if of_user:
            self.checks.user_wrote(node, path, manifest.root)
        draft = Draft(
            ticket, kind, name, manifest.size, manifest.chunk_size, manifest.root, dict(metadata or {})
        )
        node.give(VERB, ticket, node.core.publish, draft)
        return ticket

    def withdraw(self, index: int, kind: str, name: str) -> int:
        """Let a peer withdraw a file of its own; returns the ticket."""
        self._verb(index, "withdraw")
        node = self.nodes[index]
        assert node.core is not None, f"{node.name} does not run"
        ticket = self._new_number()
        node.give(VERB, ticket, node.core.withdraw, ticket, ArtifactKey(kind, node.name, name))
        return ticket

    def retire(self, name: str, by: int) -> None:
        """Let the authority retire a name as far as it was given out first, and hand the order to `by`."""
        self._verb(by, "retire")
        node, order = self.nodes[by], self.authority.retire(name)
        for other in self.nodes:
            other.retired |= other.name == name and other.certificate.generation <= order.generation
        if node.core is not None:
            core = node.core
            node.give(VERB, 0, lambda now: core.order(order.der, now)[1])

    def rotate_keys(self, by: int) -> None:
        """Let the authority order a new gossip key, and hand the order to the peer `by`."""
        self._verb(by, "rotate_keys")
        node, order = self.nodes[by], self.authority.order_key(self._new_number())
        if node.core is not None:
            core = node.core
            node.give(VERB, 0, lambda now: core.new_gossip_key(order.packed, now)[1])

    def _look(self, node: Node, record: Record, place: str) -> str:
        """Look at a file on the disk that a node shares with others."""
        name, _, path = place.partition("/")
        group = self.specs[node.index].storage_group
        for other in self.nodes:
            held = other.disk.holdings.get((record.key, record.sequence))
            if other.name == name and held is not None and held.path == path and held.record == record:
                if group is None or self.specs[other.index].storage_group != group:
                    return "it lies on another disk"
                damaged = any(root == record.root for root, _ in other.disk.damaged)
                return "it is damaged" if damaged else ""
        return "nothing is there"

    def _published(self, node: Node, answer: Published | PublishRefused) -> None:
        publication = self.publications.get(answer.ticket)
        if publication is None:
            return
        publication.answered_at = self.now
        if isinstance(answer, Published):
            publication.record = answer.record
        else:
            publication.refused = answer.reason

    # --- time --------------------------------------------------------------------------------------------

    @garbage_seldom_collected()
    def run(self, seconds: float) -> None:
        """Let time pass."""
        self.kernel.run(self.now + seconds)

    def run_until(self, condition: Callable[[], bool], within: float, step: float = 0.1) -> float | None:
        """Let time pass until `condition` holds; return how long it took, None if it did not come true."""
        started = self.now
        while not condition():
            if self.now - started >= within:
                return None
            self.run(step)
        return self.now - started

    def problems(self) -> list[str]:
        """Return what keeps the running peers from having converged (promises L1 and L2)."""
        return problems(self)

    def settle(self, within: float, step: float = 0.25) -> float | None:
        """Stop all faults, wait for convergence; return how long it took, None if it did not come.

        `step` is how often one looks, and not how exact the answer is.
        """
        self.stop_faults()
        began = looked_at = self.now
        since: dict[str, float] = {}  # when each came true that holds
        while True:
            for name, find in (("L1", data_problems), ("L2", view_problems)):
                if find(self):
                    since.pop(name, None)
                elif name not in since:
                    since[name] = self.changes.came_true(name, looked_at)
            if len(since) == 2 or self.now - began >= within:
                break
            looked_at = self.now
            self.run(step)
        self.checks.user_files_untouched()
        return max(since.values()) - began if len(since) == 2 else None


def acquaint(nodes: Sequence[Node]) -> None:
    """Give all running peers each other's metadata and certificates; they still have to open links."""
    running = [(node, core) for node in nodes if (core := node.core) is not None]
    cards = tuple(read_card(core.membership.own_card) for _, core in running)
    first: Catalog | None = None
    for node, core in running:
        core.membership.acquaint(cards)
        if not isinstance(core, PeerCore):
            continue  # a `MembersCore`, which keeps no certificates
        if first is None:
            first = core.catalog
            for other, _ in running:
                first.add_certificate(other.certificate)
        else:
            core.catalog.share_certificates(first)
        core.membership.catalog_changed(partial(getattr, core.catalog, "root"))
        core.rules.members_changed(node.clock())
