"""Data life-cycle promises: what reached a lasting node stays available until it expires.

The checks track expiry themselves, from the authors' `retention:` rules and the world's clock. They do not
consult any catalog, so they also catch a peer that expires something too early.
"""

from statistics import fmean

from ringgossip.content.record import ArtifactKey
from ringgossip.events import ArtifactCompleted
from ringgossip.filters import fits
from ringgossip.identity.readers import Reader
from ringgossip.protocol.core import Published
from ringgossip.protocol.status.overview import problems_of
from ringgossip.simulation.checks.invariants import running
from ringgossip.simulation.checks.periodic import refusal_of
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World

FETCH_TIMEOUT = 60.0  # seconds in which a node must get a version that a reachable lasting node holds
# Max ratio of the mean disk use in the last third of a run to that in the middle third. Disk use that grows
# linearly would give 1.67.
MAX_GROWTH = 1.25
_ROUNDING = 2.0  # Tolerance for expiry times in seconds, because records store only whole seconds.


def is_lasting(spec: PeerSpec) -> bool:
    """Return whether a peer is ephemeral neither by its configuration nor by its token."""
    return not spec.ephemeral and not spec.joined


def takes_all(spec: PeerSpec, kind: str) -> bool:
    """Return whether a peer's configuration makes it keep a copy of every artifact of a kind."""
    wants = spec.role == "training" if spec.rules.want is None else kind in spec.rules.want
    wants = wants and Reader(spec.name, spec.reads).may_read_kind(kind)
    return wants and not refusal_of(spec, kind) and not spec.rules.keep and spec.storage_group is None


class LifecycleChecks:
    """Periodically checks `obtainable` and `last_copy`, and samples disk use for `level`."""

    def __init__(self, world: World, promises: tuple[str, ...], until: float) -> None:
        """`until` ends the period in which disk use must level off."""
        self._world = world
        self._promises = promises
        self._until = until
        self._published: dict[tuple[ArtifactKey, int], float] = {}  # when each version was signed
        # Maps (kind, author) to that author's artifacts, oldest first.
        self._names: dict[tuple[str, str], dict[ArtifactKey, None]] = {}
        self._receivers: dict[ArtifactKey, dict[int, None]] = {}
        # For each unexpired artifact, the newest version that reached a lasting node other than its author.
        self._reached: dict[ArtifactKey, int] = {}
        # Maps (peer, artifact, sequence that it holds) to the time since which the peer lacks a newer one.
        self._behind: dict[tuple[int, ArtifactKey, int], float] = {}
        self._disk_use: list[tuple[float, int]] = []
        world.checks.watch(Published, self._signed)
        world.checks.watch_event(ArtifactCompleted, self._completed)

    def _signed(self, node: Node, effect: Published) -> None:
        record = effect.record
        names = self._names.setdefault((record.kind, record.origin), {})
        if not record.withdrawn:
            self._published.setdefault((record.key, record.sequence), self._world.now)
            names.pop(record.key, None)
            names[record.key] = None
        elif not record.attrs.expired:
            names.pop(record.key, None)

    def _completed(self, node: Node, event: ArtifactCompleted) -> None:
        key = ArtifactKey.of_text(event.artifact)
        if key.origin != node.name:
            self._receivers.setdefault(key, {})[node.index] = None
            if is_lasting(self._world.specs[node.index]):
                self._reached[key] = max(event.sequence, self._reached.get(key, 0))

    def _was_safe(self, key: ArtifactKey) -> bool:
        receivers = self._receivers.get(key, {})
        return len(receivers) >= 2 or any(is_lasting(self._world.specs[index]) for index in receivers)

    def _may_be_gone(self, key: ArtifactKey, sequence: int) -> bool:
        """Return whether a version was withdrawn or retired, or a rule of its author lets it expire."""
        author, names = self._world.checks.node_named(key.origin), self._names.get((key.kind, key.origin), {})
        if author.retired or key not in names:
            return True
        age = self._world.now - self._published.get((key, sequence), 0.0)
        for rule in self._world.specs[author.index].rules.retention:
            if rule.kind != key.kind or not fits(key.name, rule.match):
                continue
            if rule.seconds is not None and age >= rule.seconds - _ROUNDING:
                return True
            if rule.newest is not None:
                matching = [other for other in names if fits(other.name, rule.match)]
                if sum(map(self._was_safe, matching[matching.index(key) + 1 :])) >= rule.newest:
                    return True
        return False

    def check(self) -> None:
        """Check every unexpired version that reached a lasting node."""
        world = self._world
        self._reached = {key: n for key, n in self._reached.items() if not self._may_be_gone(key, n)}
        lasting = [node for node in world.nodes if is_lasting(world.specs[node.index])]
        if world.now <= self._until:
            self._disk_use.append((world.now, max(map(_stored_bytes, lasting), default=0)))
        if "last_copy" in self._promises:
            self._check_last_copies()
        if "obtainable" in self._promises:
            self._check_obtainable([node for node in lasting if node.running and not node.paused])

    def _check_last_copies(self) -> None:
        world = self._world
        disks = [node.disk for node in world.nodes if node.index not in world.gone]
        for key, sequence in self._reached.items():
            if not any(disk.holds(key, sequence) for disk in disks):
                author = world.checks.node_named(key.origin)
                world.checks.fail("last_copy", author, f"{key.text} {sequence} is unexpired and has no copy")

    def _check_obtainable(self, lasting: list[Node]) -> None:
        world, behind = self._world, {}
        for node in running(world):
            sources = [one.disk for one in lasting if world.network.reachable(node.index, one.index)]
            for key, sequence in self._reached.items():
                held = node.disk.newest(key)
                if held >= sequence or node.paused or not takes_all(world.specs[node.index], key.kind):
                    continue
                if any(disk.holds(key, sequence) for disk in sources):
                    state = (node.index, key, held)
                    behind[state] = self._behind.get(state, world.now)
                    if world.now - behind[state] > FETCH_TIMEOUT:
                        text = f"has not got {key.text} {sequence} from a lasting node in {FETCH_TIMEOUT:g} s"
                        world.checks.fail("obtainable", node, text)
        self._behind = behind

    def level_problems(self, world: World) -> list[str]:
        """Check `level`: disk use on the fullest lasting node does not keep growing."""
        third = self._until / 3
        middle = fmean([used for at, used in self._disk_use if third < at <= 2 * third] or [0])
        last = fmean([used for at, used in self._disk_use if at > 2 * third] or [0])
        if last <= MAX_GROWTH * middle:
            return []
        return [
            f"level: disk use grew from {middle:,.0f} bytes in the second third to {last:,.0f} in the last"
        ]


def _stored_bytes(node: Node) -> int:
    """Return the bytes of replicas, of downloads whether active or not, and of delta bases."""
    disk = node.disk
    parked = [part for root, part in disk.partials.items() if root not in disk.reserved]
    fetched = sum(part.have.bit_count() * part.manifest.chunk_size for part in parked)
    return disk.used + fetched + sum(manifest.size for manifest in disk.previous.values())


def health_problems(world: World) -> list[str]:
    """Check `healthy`: no peer's protocol state would make `status` or `top` report a problem."""
    found = []
    for node in running(world):
        core, now = node.core, node.clock()
        assert core is not None
        missing = core.query.missing_version_count()
        problems = [*core.query.problems(now), *problems_of(core.query.overview(now).nodes)]
        reasons = [
            *([f"{missing} wanted artifacts are missing"] if missing else []),
            *(f"{short.artifact} has too few copies" for short in core.query.under_replicated(now)),
            *(one.message for one in problems if one.degrades),
        ]
        found += [f"healthy: {node.name}: {reason}" for reason in reasons]
    return found
