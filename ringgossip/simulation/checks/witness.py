"""Show the oracle what happens in a world: every disk, every signed record, every deletion."""

from collections.abc import Collection, Iterator

from ringgossip.config.settings import Quota
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactCompleted
from ringgossip.identity.readers import Reader
from ringgossip.kinds import KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.core import (
    Abandon,
    AcceptBody,
    DrainAnswered,
    Drop,
    Evict,
    Finalise,
    PersistFlag,
    Published,
    Reserve,
    VerifyCopy,
)
from ringgossip.simulation.checks.lifecycle import is_lasting
from ringgossip.simulation.checks.periodic import refusal_of
from ringgossip.simulation.kernel import EPOCH
from ringgossip.simulation.node import Node
from ringgossip.simulation.oracle.folders import Folder
from ringgossip.simulation.oracle.history import require_history
from ringgossip.simulation.oracle.ledger import Asked, Cause, Machine
from ringgossip.simulation.oracle.outcome import Outcome
from ringgossip.simulation.oracle.safety import BUCKET, Oracle, Violation
from ringgossip.simulation.oracle.saves import CommitView, ReaderView, SaveHistory
from ringgossip.simulation.oracle.slow_nodes import Downloads
from ringgossip.simulation.oracle.terms import require_terms
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import USER_FOLDER, World

_TOLERATED_SKEW = 600.0  # The cluster ignores a clock that is further off.


class Witness:
    """Feeds one oracle. Its methods raise `Violation` when a guarantee is broken."""

    def __init__(self, world: World, filled: Collection[int] = ()) -> None:
        """`filled` has the peers whose disks the story fills."""
        self._filled = filled
        self._world = world
        self.oracle = Oracle(world.games)
        self.outcome = Outcome(self.oracle)
        self.histories: list[SaveHistory] = []
        # By ticket: what was requested, and the records that its node knew.
        self._asked: dict[int, tuple[Asked, list[Record]]] = {}
        self._rollbacks: dict[ArtifactKey, list[Record]] = {}  # what the node knew at its last rollback
        self._receiving: dict[tuple[int, bytes], Record] = {}  # by node and content
        self._downloads: dict[int, Downloads] = {}
        self._boots: list[int] = []
        self._rights: dict[int, tuple[PeerSpec, list[str], list[str], dict[str, int | None]]] = {}
        checks = world.checks
        checks.removals_are_judged = True
        for node in world.nodes:
            self._new_folder(node)
        world.on_wipe.append(lambda node: self.updated_oracle().wiped(node.name))
        world.on_wipe.append(self._new_folder)
        world.before_boot.append(self._starts)
        checks.watch_before(Published, self._persisted)
        checks.watch_before(Finalise, self._completes)
        checks.watch_before(Drop, self._removes)
        checks.watch_before(Evict, self._removes)
        checks.watch_before(PersistFlag, self._remembers)
        checks.watch(Published, self._answered)
        checks.watch(Reserve, self._begins)
        checks.watch(AcceptBody, self._receives)
        checks.watch(VerifyCopy, lambda node, effect: self.oracle.hashed.add((node.name, effect.record.root)))
        checks.watch(DrainAnswered, self._drained)
        checks.watch(Abandon, self._abandons)
        checks.watch_event(ArtifactCompleted, self._arrived)

    def updated_oracle(self) -> Oracle:
        """Show the oracle the present state, and return it."""
        world, oracle, now = self._world, self.oracle, EPOCH + self._world.now
        boots = [world.kernel.boot(node.index) for node in world.nodes]
        ends = (now if span.end is None else EPOCH + span.end for span in world.faults.log)
        oracle.disturbed_at = max((now if boots != self._boots else oracle.disturbed_at, *ends))
        self._boots = boots
        offsets = (abs(node.clock.offset + node.clock.wall_offset) for node in world.nodes)
        oracle.ledger.skew = max((oracle.ledger.skew, *(one for one in offsets if one <= _TOLERATED_SKEW)))
        machines = [
            self._machine(node) for node in world.nodes if node.running or node.index not in world.gone
        ]
        bucket = world.nodes[0].shared.bucket
        if bucket.uploads:
            stored = dict.fromkeys(record for _, record in bucket.uploads if bucket.has(record))
            machines.append(Machine(BUCKET, list(stored)))
        oracle.observe(now, machines)
        return oracle

    def folder(self, node: Node) -> Folder:
        """Return the judge of a machine's deliveries."""
        return self.outcome.folders[node.name]

    def _new_folder(self, node: Node) -> None:
        self.outcome.folders[node.name] = Folder(
            self.oracle, node.name, self._world.specs[node.index].deliver
        )

    def _starts(self, node: Node) -> None:
        self._downloads[node.index] = Downloads(self.oracle, node.name)
        self.oracle.started(node.name)
        for history in self.histories:
            if history.author == node.name:
                history.peer_started()

    def _machine(self, node: Node) -> Machine:
        spec, disk = self._world.specs[node.index], node.disk
        if node.index not in self._rights or self._rights[node.index][0] is not spec:
            reads = [kind for kind in KINDS if Reader(spec.name, spec.reads).may_read_kind(kind)]
            reads = [kind for kind in reads if not refusal_of(spec, kind)]
            takes = [kind for kind in reads if kind in (spec.rules.want or ())]
            self._rights[node.index] = (
                spec,
                reads,
                takes,
                {rule.kind: rule.newest for rule in spec.rules.keep},
            )
        trashed = flag_rows.trashed(tuple((*row, value) for row, value in disk.flags.items()))
        held = [copy.record for version, copy in disk.holdings.items() if version not in trashed]
        trash = [copy.record for version, copy in disk.holdings.items() if version in trashed]
        machine = Machine(node.name, held, is_lasting(spec), trash)
        machine.deliver = spec.deliver
        machine.limits_history = spec.rules.disk.history_bytes is not None
        _, machine.reads, machine.takes, machine.keeps = self._rights[node.index]
        machine.behind = max(0.0, -node.clock.offset - node.clock.wall_offset)
        machine.known, machine.collects = disk.records, spec.rules.collects
        machine.files = {path.removeprefix(USER_FOLDER): root for path, root in disk.user_files.items()}
        machine.retention, machine.copies = spec.rules.retention, spec.rules.copies
        machine.repair_after = spec.rules.repair_after_seconds
        if (bucket := spec.rules.bucket) is not None and bucket.write:
            kinds = ("games", "models") if bucket.kinds is None else bucket.kinds
            machine.stores = [kind for kind in kinds if kind in machine.reads]
        if node.core is not None:
            machine.running, machine.unlisted = True, node.core.query.unlisted
        is_limited = disk.times.capacity is not None or spec.rules.quota != Quota()
        machine.is_short_of_room = is_limited or node.index in self._filled
        machine.is_enrolled = not spec.joined
        machine.has_wrong_clock = node.clock.offset + node.clock.wall_offset != 0
        return machine

    # --- saves ------------------------------------------------------------------------------------

    def _views(self, node: Node) -> list[ReaderView]:
        """Return what a machine shows of each program of others. `keep:` may leave out any file."""
        if not self.histories:
            return []
        oracle, folder = self.updated_oracle(), self.folder(node)
        here = oracle.machines[node.name]
        folder.was_limited |= "models" in here.keeps or self._world.specs[node.index].reads is not None
        judged = [history for history in self.histories if history.is_judged and history.author != node.name]
        is_reader = "models" in here.reads and not folder.was_limited
        return (
            [(CommitView if history.commits else ReaderView)(oracle, folder, history) for history in judged]
            if is_reader
            else []
        )

    def swapped_in(self, node: Node, record: Record) -> None:
        """Judge a delivery once its batch is in place."""
        for view in self._views(node):
            if view.is_of_program(record):
                view.require_whole(record)

    def undelivered(self, node: Node, record: Record) -> None:
        """Judge the removal of a delivery."""
        self.folder(node).removed(record)
        for view in self._views(node):
            if view.is_of_program(record):
                view.require_replaced(record)

    def missing_saves(self) -> Iterator[Violation]:
        """Yield what the running readers lack, if the cluster has come to rest."""
        for node in self._world.nodes:
            for view in self._views(node) if node.running else ():
                yield from view.violations()

    def wrong_groupings(self) -> int:
        """Return how many saves without a commit a reader has seen in part, or lacks in the end."""
        for node in self._world.nodes:
            for view in self._views(node) if node.running else ():
                view.note_end()
        return sum(len(history.misgrouped) for history in self.histories)

    # --- records ----------------------------------------------------------------------------------

    def asks(self, node: Node, ticket: int, asked: Asked) -> None:
        """Note why the publication, withdrawal or pin with this ticket is requested."""
        self._asked[ticket] = asked, list(node.disk.records.values())

    def rolls_back(self, node: Node, key: ArtifactKey) -> None:
        """Note that a user requests a rollback, which the core publishes under a ticket of its own."""
        self._rollbacks[key] = list(node.disk.records.values())
        self.oracle.fetched.add((node.name, key.name))

    def _persisted(self, node: Node, answer: Published) -> None:
        record, oracle = answer.record, self.updated_oracle()
        asked, known = self._asked.get(answer.ticket, (Asked(), []))
        times = (
            one.attrs.published_at
            for one in oracle.ledger.signed.get(record.key, ())
            if one.root == record.root
        )
        is_rollback = "rollback_of" in record.metadata and not record.withdrawn
        if asked.cause is Cause.PEER and is_rollback and record.attrs.published_at not in times:
            asked, known = Asked(Cause.USER), self._rollbacks.get(record.key, [])
        oracle.signed(record, asked)
        if not record.withdrawn:
            require_terms(oracle, record, asked)
        # Offloading an unchanged file only marks it, and must not displace another author's later version.
        is_unchanged = any((earlier.key, earlier.root) == (record.key, record.root) for earlier in known)
        is_only_marked = record.attrs.offloaded and is_unchanged
        if asked.cause is Cause.USER and not record.withdrawn and not is_only_marked:
            oracle.ledger.prefer(record, known)

    def _answered(self, node: Node, answer: Published) -> None:
        """Count a `publish` of an unchanged file as a deliberate publication too."""
        asked, known = self._asked.pop(answer.ticket, (Asked(), []))
        publication = self._world.publications.get(answer.ticket)
        if answer.unchanged and asked.cause is Cause.USER and publication is not None and publication.revive:
            self.oracle.ledger.prefer(answer.record, known)

    # --- copies -----------------------------------------------------------------------------------

    def _removes(self, node: Node, effect: Drop | Evict) -> None:
        holding = node.disk.holdings.get((effect.record.key, effect.record.sequence))
        if holding is not None and holding.record.root == effect.record.root:
            self._gives_up(node, holding.record)
            require_history(self.oracle, node.name, holding.record)
            if isinstance(effect, Evict):
                self.outcome.keepers.evicted(node.name, holding.record)

    def _remembers(self, node: Node, effect: PersistFlag) -> None:
        """For all other guarantees, a copy that goes into the trash is removed."""
        for version, ended_at in flag_rows.trashed(((effect.key, effect.flag, effect.sequence),)).items():
            if ended_at and version in node.disk.holdings:
                self._gives_up(node, node.disk.holdings[version].record)

    def _gives_up(self, node: Node, record: Record) -> None:
        oracle = self.updated_oracle()
        if record not in oracle.machines[node.name].trash:
            oracle.removes(node.name, record)

    def _drained(self, node: Node, effect: DrainAnswered) -> None:
        self.updated_oracle().drained(
            node.name, not effect.report.below, self._world.settings.replicas.leaving
        )

    def _begins(self, node: Node, effect: Reserve) -> None:
        self._receiving[node.index, effect.record.root] = effect.record
        self._downloads[node.index].note(effect.record)

    def _receives(self, node: Node, effect: AcceptBody) -> None:
        self._downloads[node.index].note(self._receiving[node.index, effect.root], EPOCH + self._world.now)

    def _completes(self, node: Node, effect: Finalise) -> None:
        oracle, record = self.updated_oracle(), effect.record
        oracle.downloaded(node.name, record)
        self._downloads[node.index].ended(record, completed=True)
        held = node.disk.holdings.get((record.key, record.sequence))
        if held is not None and held.record.root != record.root:  # It is overwritten without a `Drop`.
            oracle.machines[node.name].held = [*oracle.machines[node.name].held, record]
            oracle.removes(node.name, held.record)

    def _arrived(self, node: Node, event: ArtifactCompleted) -> None:
        self.updated_oracle()  # The copy makes its version safe, even if its machine is lost a moment later.

    def _abandons(self, node: Node, effect: Abandon) -> None:
        if (record := self._receiving.get((node.index, effect.root))) is not None:
            self.updated_oracle()
            self._downloads[node.index].ended(record, completed=False)
