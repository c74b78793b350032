"""A simulated cluster: its nodes, the network between them, and methods to control both.

    world = World(5, seed=7)
    world.start()
    world.run(5)
    world.publish(0, "models", "best.pth", size=4_000_000)
    world.crash(3)
    ...
    assert world.settle(within=60) is not None

After each step, the state that it touched is checked; a violation raises `PromiseBroken`.
The same arguments and the same calls give the same `run_hash`.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from enum import Enum
from random import Random
from struct import Struct
from typing import Any

from ringgossip._base.disk_use import DiskUse
from ringgossip.capabilities import CAPABILITIES
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record, Scalar, unpack_record
from ringgossip.content.saves import COMMITTED
from ringgossip.errors import UsageError
from ringgossip.identity import PEER_ID_BYTES, Address
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Choose, Draft, Published, PublishRefused
from ringgossip.protocol.membership.member_table import STATE_NAMES
from ringgossip.protocol.membership.node_metadata import MemberMetadata, our_abilities, read_meta
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.settings import ProtocolSettings, RuleSettings
from ringgossip.simulation.checks.invariants import Changes, Checks, data_problems, view_problems
from ringgossip.simulation.disk import Disk
from ringgossip.simulation.faults import Fault, FaultSchedule, fault_text
from ringgossip.simulation.kernel import EPOCH, OTHER, VERB, Kernel, TraceLine, reduced_gc
from ringgossip.simulation.net.bandwidth import Pieces, carrier_of
from ringgossip.simulation.net.links import ADDS_FIELDS, Links, Presence, Wire
from ringgossip.simulation.net.network import Network, Weather
from ringgossip.simulation.node import Node, Shared
from ringgossip.simulation.signer import Authority, FakeSigner
from ringgossip.simulation.specs import PeerSpec, Publication, changed_content, new_content

# --- trace formatting -----------------------------------------------------------------------------

_UPDATE = Struct(">8s8sIB4s")  # a packed membership update; see `wire/messages.py`


class Words:
    """Formats values for traces: peers and artifacts by name, other bytes in hexadecimal."""

    def __init__(
        self, names: Sequence[str], known: Callable[[bytes], str | None], owner_at: Mapping[Address, int]
    ) -> None:
        """`known` maps a peer ID or a content root to a readable name, and other bytes to None."""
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
        """Format a message field, unpacking membership updates and records."""
        if name in ("updates", "states") and isinstance(value, bytes) and value:
            updates = _UPDATE.iter_unpack(value)
            said = (f"{self(key)} {STATE_NAMES[state]} {number}" for key, _, number, state, _ in updates)
            return f"[{', '.join(said)}]"
        if name == "records" and all(isinstance(each, bytes) for each in value):
            return f"[{', '.join(self(unpack_record(each)) for each in value)}]"
        return self(value)


# --- the world --------------------------------------------------------------------------------

Partners = Callable[[str, Sequence[str], int, Random], Sequence[str]]
"""Chooses the members that a peer gossips new records to. Arguments: the peer's name, the other members that
it sees, its fanout, and a random generator (only `random()` is reproducible across Python versions)."""

USER_FOLDER = "/user/"
_LEAVE_DELAY = 0.3  # seconds from a peer's leave announcement to the end of its process


class World:
    """A set of simulated nodes with their network, fault schedule and checks."""

    def __init__(
        self,
        peers: int | Sequence[PeerSpec] = 5,
        *,
        seed: int = 0,
        weather: Weather | None = None,
        settings: ProtocolSettings | None = None,
        carrier: str | None = None,  # unlimited, pieces or fluid; default: pieces if any rate is limited
        wire: str = "sized",  # "sized" only computes message sizes; "real" encodes each message.
        seeds: Iterable[int] = (0, 1),
        shuffle: bool = False,
        trace: list[TraceLine] | None = None,
        check: bool = True,
        cluster: str = "simulated",
        partners: Partners | None = None,
    ) -> None:
        """`partners` overrides the choice of gossip targets; see `Partners`."""
        # If `peers` is a number, every peer wants every kind. Otherwise each spec's `rules` apply.
        want_all = RuleSettings(want=tuple(KINDS))
        if isinstance(peers, int):
            peers = [PeerSpec(f"peer-{i}", rules=want_all) for i in range(peers)]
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
        self._shared.check_copy = self._check_shared_copy
        self._contents: dict[tuple[int, str, str], tuple[int, Manifest]] = {}
        self.games: dict[bytes, frozenset[int]] = {}  # the games of each database, by content
        self.before_boot: list[Callable[[Node], None]] = []  # called whenever a peer is about to start
        self.on_wipe: list[Callable[[Node], None]] = []
        self._names = 0
        self._last_boot: list[int] = []
        self.gone: dict[int, None] = {}  # Nodes that are permanently gone and never restart.
        self.faults = FaultSchedule(self.kernel, self, self.new_number)
        self.day = 0
        self.disk_uses: dict[int, DiskUse] = {}  # disk usage that each peer sees, where known
        for spec in self.specs:
            self._add(spec)
        if trace is not None:
            self.kernel.say = Words([node.name for node in self.nodes], self._name_of, self.network.owner_at)
        self.anything_expires = any(
            spec.certificate_life is not None or spec.rules.retention for spec in self.specs
        )
        self._seeds = tuple(self.nodes[i].home for i in seeds if i < len(self.nodes))

    def _add(self, spec: PeerSpec) -> None:
        index = len(self.nodes)
        address = Address(f"10.{index >> 16}.{index >> 8 & 255}.{index & 255}", 7946)
        assert self.kernel.add_owner() == index
        self.network.add(address, accepts=spec.accepts, udp_blocked=spec.udp_blocked or spec.joined)
        self.carrier.add(spec.up, spec.down)
        node = Node(index, address, self._signer(spec), Disk(spec.disk, games=self.games), self._shared)
        node.adds_fields = ADDS_FIELDS[spec.version]
        if spec.stranger:
            node.stranger = True
            node.keys = [f"{self.authority.cluster} of others"]
        self.links.add(node, spec.streams)
        self.nodes.append(node)
        self._last_boot.append(0)

    def _name_of(self, value: bytes) -> str | None:
        """Return a readable name for a peer ID, its first half, or a content root."""
        if len(value) in (PEER_ID_BYTES, PEER_ID_BYTES // 2):
            named = (node.name for node in self.nodes if node.certificate.peer_id.startswith(value))
            return next(named, None)
        publications = (each for each in self.publications.values() if each.manifest.root == value)
        found = next(publications, None) if len(value) == HASH_BYTES else None
        return None if found is None else f"content of {found.key.text}"

    def _signer(self, spec: PeerSpec) -> FakeSigner:
        if spec.stranger and not spec.certified:
            return Authority(self.authority.cluster, self.kernel.seed + 1).enroll(spec.name)
        life = spec.certificate_life
        ends = None if life is None else EPOCH + int(life)
        return self.authority.enroll(
            spec.name, not_after=ends, may=spec.may, joined=spec.joined, reads=spec.reads
        )

    @property
    def now(self) -> float:
        """Virtual seconds since the simulation started."""
        return self.kernel.now

    @property
    def run_hash(self) -> str:
        """A hash of all events so far."""
        return self.kernel.run_hash

    # --- node lifecycle ---------------------------------------------------------------------------

    def start(self, *peers: int) -> None:
        """Start these peers, or all of them."""
        for index in peers or range(len(self.nodes)):
            self._verb(index, "start")
            self._boot(index)

    def _boot(self, index: int) -> None:
        node = self.nodes[index]
        boot = self._last_boot[index] = max(self._last_boot[index] + 1, node.clock.wall())
        generator = self.kernel.generator("peer", index, boot)
        for prepare in self.before_boot:
            prepare(node)
        node.boot(lambda now: self._core(node, self.specs[index], boot, generator, now))
        # If nothing expires, the core needs the wall clock only once.
        if self.anything_expires:
            node.follow_calendar()
        elif node.core is not None:
            node.give(OTHER, 3, node.core.clock_read, node.clock.wall())
        self.links.wake_stalled()

    def _core(self, node: Node, spec: PeerSpec, boot: int, generator: Random, now: float) -> PeerCore:
        return PeerCore(
            cluster=self.authority.cluster,
            signer=node.signer,
            facts=self.metadata_of(node.index),
            seeds=self.seeds_of(node.index),
            settings=spec.settings(self.settings),
            boot=boot,
            nonce=generator.getrandbits(64).to_bytes(8, "big"),
            restored=replace(node.disk.open(generator), disk=self.disk_uses.get(node.index)),
            rng=generator,
            now=now,
            capabilities=CAPABILITIES,
            choose=self._chooser(node, boot),
        )

    def _chooser(self, node: Node, boot: int) -> Choose | None:
        """Return the user's choice of gossip partners for one run of a peer, with its answers checked."""
        if self._partners is None:
            return None
        partners, own = self._partners, self.kernel.generator("partners", node.index, boot)

        def choose(others: Sequence[str], count: int) -> Sequence[str]:
            chosen = partners(node.name, others, count, own)
            if wrong := [name for name in chosen if name not in others]:
                raise UsageError(f"partners: {wrong[0]!r} is not a member that {node.name} knows")
            return chosen

        return choose

    def seeds_of(self, index: int) -> tuple[Address, ...]:
        """Return a peer's seeds: like a real peer, it skips the address that it listens on."""
        return tuple(seed for seed in self._seeds if seed != self.network.addresses[index])

    def metadata_of(self, index: int) -> MemberMetadata:
        """Return the node metadata that a peer advertises according to its spec."""
        spec = self.specs[index]
        return MemberMetadata(
            addresses=(self.network.addresses[index],),
            role=spec.role,
            ephemeral=spec.ephemeral,
            provider=spec.provider,
            storage_group=spec.storage_group,
            zone=spec.zone,
            abilities=our_abilities(spec.joined, streams=spec.streams.per_peer),
        )

    def crash(self, index: int, *, machine: bool = False) -> None:
        """Kill a peer's process. With `machine`, send no TCP resets and possibly lose unsynced writes."""
        self._verb(index, "crash")
        node = self.nodes[index]
        node.halt(Presence.SILENT if machine else Presence.REFUSING)
        # Unsynced writes survive a killed process, because they are in the page cache.
        node.disk.crash(self.kernel.generator("crash", index, self.now), lose_unsynced=machine)

    def wipe(self, index: int) -> None:
        """Empty a peer's store. It may reuse sequences if no running peer remembers its history."""
        self._verb(index, "wipe")
        self.nodes[index].disk.wipe()
        self.checks.forgetful[self.nodes[index].name] = None
        for wiped in self.on_wipe:
            wiped(self.nodes[index])

    def restart(self, index: int) -> None:
        """Restart a peer, unless it is running or permanently gone."""
        if not self.nodes[index].running and index not in self.gone:
            self._verb(index, "restart")
            self._boot(index)

    def arrive(self, index: int) -> None:
        """Start a peer whose machine did not exist until now."""
        self.gone.pop(index, None)
        self.restart(index)

    def leave(self, index: int) -> None:
        """Make a peer announce that it leaves, and stop it shortly afterwards."""
        self._verb(index, "leave")
        node = self.nodes[index]
        if node.core is None:
            return
        node.is_leaving = True
        node.give(VERB, 0, node.core.leave)

        def stop() -> None:
            node.disk.sync()
            node.halt(Presence.REFUSING)

        boot = self.kernel.boot(index)
        self.kernel.at(self.now + _LEAVE_DELAY, index, boot, stop)

    def train(self, index: int, training: bool) -> None:
        """Set the `training` flag in a peer's node metadata."""
        self._verb(index, "train")
        node = self.nodes[index]
        if node.core is not None:
            facts = replace(self.metadata_of(index), training=training)
            node.give(VERB, 0, node.core.change_metadata, facts)

    def move(self, index: int, *, restart: bool = True) -> None:
        """Give a node a new address. With `restart`, also restart its process."""
        if index in self.gone:
            return
        self._verb(index, "move")
        if restart and self.nodes[index].running:
            self.crash(index)
        self.network.move(index, Address(f"10.250.{index & 255}.{self.new_number() & 255}", 7946))
        if restart:
            self._boot(index)

    def enroll(self, index: int) -> None:
        """Issue new credentials for a peer's name, as after a machine replacement or a credential leak."""
        self._verb(index, "enroll")
        if self.nodes[index].running:
            self.crash(index)
        node, spec = self.nodes[index], self.specs[index]
        again = self.authority.enroll(
            node.name, node.certificate.generation + 1, may=spec.may, joined=spec.joined, reads=spec.reads
        )
        node.signer = node.disk_effects.signer = again
        node.retired = False
        self.restart(index)

    def _verb(self, index: int, name: str) -> None:
        self.kernel.note(index, VERB, 0, name)

    def limit(self, index: int, up: float | None, down: float | None) -> None:
        """Set a peer's rates in bytes per second. Requires the `pieces` carrier."""
        assert isinstance(self.carrier, Pieces), "only the carrier `pieces` changes rates"
        self.carrier.set_rates(index, up, down)

    def counter(self, name: str) -> int:
        """Return the sum of a counter over all running peers."""
        return sum(node.core.counters.get(name, 0) for node in self.nodes if node.core is not None)

    # --- faults ----------------------------------------------------------------------------------

    def plan(self, faults: Iterable[Fault]) -> None:
        """Schedule faults, each at its own time in the run."""
        self.faults.plan(faults)

    def stop_faults(self) -> None:
        """End all active faults and heal the network."""
        self.faults.stop()
        self.network.weather = self.fair_weather
        self.network.drop_all_walls()

    def new_number(self) -> int:
        """Return a number that is unique in this world, such as a ticket."""
        self._names += 1
        return self._names

    def new_name(self, what: str) -> str:
        """Return a name that is unique in this world."""
        return f"{what}-{self.new_number()}"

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
        """Publish the next version of a file, and return the ticket of its `Publication`.

        If the file was published before, `changed` is the fraction of its chunks that differ.
        `same_as` names a published file whose content to copy: this peer's if it has one, otherwise
        another peer's. It is ignored if there is no such file.
        """
        manifest = self.next_content(index, kind, name, size, chunk_size, changed, same_as)
        ticket = self.new_number()
        content = (manifest.size, manifest.chunk_size, manifest.root, dict(metadata or {}))
        self.submit(index, Draft(ticket, kind, name, *content), manifest)
        return ticket

    def next_content(
        self,
        index: int,
        kind: str,
        name: str,
        size: int,
        chunk_size: int | None = None,
        changed: float = 1.0,
        same_as: str | None = None,
    ) -> Manifest:
        """Return the content of a file's next version; see `publish`."""
        version, before = self._contents.get((index, kind, name), (0, None))
        label = f"{self.kernel.seed}/{kind}/{self.nodes[index].name}/{name}/{version + 1}"
        owners = (index, *range(len(self.nodes)))
        owners = tuple(owner for owner in owners if (owner, kind, same_as) in self._contents)
        if same_as is not None and owners:
            manifest = self._contents[owners[0], kind, same_as][1]
        elif before is None or changed >= 1.0:
            manifest = new_content(label, size, chunk_size or KINDS[kind].chunk_size)
        else:
            manifest = changed_content(before, label, size, changed, self.kernel.generator("changed", label))
        self._contents[index, kind, name] = (version + 1, manifest)
        return manifest

    def submit(self, index: int, draft: Draft, manifest: Manifest) -> None:
        """Prepare content on a peer's disk, and have its core publish it."""
        self._verb(index, "publish")
        node, kind, name = self.nodes[index], draft.kind, draft.name
        assert node.core is not None, f"{node.name} does not run"
        key, boot = ArtifactKey(kind, node.name, name), self.kernel.boot(index)
        self.publications[draft.ticket] = Publication(index, key, manifest, self.now, boot, draft.revive)
        # Games and commits are copied into the store; other files are served from the user's own file.
        of_user = not (KINDS[kind].live or COMMITTED in draft.metadata)
        path = USER_FOLDER + name if of_user else f"replicas/{kind}/{node.name}/{name}"
        node.disk.stage(manifest, path, of_user)
        if of_user:
            self.checks.user_wrote(node, path, manifest.root)
        node.give(VERB, draft.ticket, node.core.publish, draft)

    def user_wrote(self, node: Node, name: str, root: bytes | None) -> None:
        """Replace a user's file by this content; None deletes it."""
        node.disk.change_user_file(USER_FOLDER + name, root)
        self.checks.user_wrote(node, USER_FOLDER + name, root)

    def withdraw(self, index: int, kind: str, name: str) -> int:
        """Make a peer withdraw one of its files, and return the ticket."""
        self._verb(index, "withdraw")
        node = self.nodes[index]
        assert node.core is not None, f"{node.name} does not run"
        ticket = self.new_number()
        node.give(VERB, ticket, node.core.withdraw, ticket, ArtifactKey(kind, node.name, name))
        return ticket

    def retire(self, name: str, by: int) -> None:
        """Sign an order that retires the first generation of a name, and submit it to peer `by`."""
        self._verb(by, "retire")
        node, order = self.nodes[by], self.authority.retire(name)
        for other in self.nodes:
            other.retired |= other.name == name and other.certificate.generation <= order.generation
        if node.core is not None:
            core = node.core
            node.give(VERB, 0, lambda now: core.order(order.der, now)[1])

    def _check_shared_copy(self, node: Node, record: Record, location: str) -> str:
        """Check a peer's copy on shared storage. Return why it is unusable, or "" if it is usable."""
        name, _, path = location.partition("/")
        group = self.specs[node.index].storage_group
        for other in self.nodes:
            held = other.disk.holdings.get((record.key, record.sequence))
            if other.name == name and held is not None and held.path == path and held.record == record:
                if group is None or self.specs[other.index].storage_group != group:
                    return "it is on another disk"
                damaged = any(root == record.root for root, _ in other.disk.damaged)
                return "it is damaged" if damaged else ""
        return "nothing is there"

    def _published(self, node: Node, answer: Published | PublishRefused) -> None:
        publication = self.publications.get(answer.ticket)
        if publication is None:
            return
        publication.answered_at = self.now
        if isinstance(answer, PublishRefused) or answer.unchanged:
            node.disk.unstage(publication.manifest.root, publication.key.name)
        if isinstance(answer, Published):
            publication.record = answer.record
        else:
            publication.refused = answer.reason

    # --- time --------------------------------------------------------------------------------------------

    @reduced_gc()
    def run(self, seconds: float) -> None:
        """Advance virtual time."""
        self.kernel.run(self.now + seconds)

    def run_until(self, condition: Callable[[], bool], within: float, step: float = 0.1) -> float | None:
        """Run until `condition` holds. Return the seconds taken, or None after `within` seconds."""
        started = self.now
        while not condition():
            if self.now - started >= within:
                return None
            self.run(step)
        return self.now - started

    def problems(self) -> list[str]:
        """Return the reasons why the running peers have not converged (promises L1 and L2)."""
        return [*data_problems(self), *view_problems(self)]

    def settle(self, within: float, step: float = 0.25) -> float | None:
        """Stop all faults and run until convergence. Return the seconds taken, or None on timeout.

        `step` is the polling interval; it does not limit the precision of the result.
        """
        self.stop_faults()
        began = polled_at = self.now
        since: dict[str, float] = {}  # for each promise that holds now, when it became true
        while True:
            for name, find in (("L1", data_problems), ("L2", view_problems)):
                if find(self):
                    since.pop(name, None)
                elif name not in since:
                    since[name] = self.changes.came_true(name, polled_at)
            if len(since) == 2 or self.now - began >= within:
                break
            polled_at = self.now
            self.run(step)
        self.checks.user_files_untouched()
        return max(since.values()) - began if len(since) == 2 else None


def acquaint(nodes: Sequence[Node]) -> None:
    """Give all running peers each other's metadata and certificates; they still have to open links."""
    running = [(node, core) for node in nodes if (core := node.core) is not None]
    metas = tuple(read_meta(core.query.own_meta()) for _, core in running)
    certificates, first = [node.certificate for node, _ in running], None
    for node, core in running:
        core.preload_certificates(first or certificates)
        core.acquaint(metas, node.clock())
        first = first or core
