"""The driver's periodic work: scan shared folders, deliver, collect, and notice deleted sources."""

from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.checks.witness import Witness
from ringgossip.simulation.kernel import VERB
from ringgossip.simulation.node import Node
from ringgossip.simulation.oracle.outcome import VisibleState
from ringgossip.simulation.users.delivery_folder import DeliveryFolder
from ringgossip.simulation.users.files import Name
from ringgossip.simulation.users.shared_folder import SharedFolder
from ringgossip.simulation.users.user import User
from ringgossip.simulation.world import World

_INTERVAL = 1.0
# A real peer keeps its copy of a deleted source longer, as a delta base. The core must be right either way.
_SOURCE_GRACE = 4.0


class Chores:
    """The periodic work of one machine. Delivered files and collected games survive restarts."""

    def __init__(self, world: World, node: Node, user: User, witness: Witness | None = None) -> None:
        self._world = world
        self._node = node
        self._user = user
        self._deliveries = None if witness is None else DeliveryFolder(world, node, user, witness)
        self.collected: set[int] = set()
        self._core: PeerCore | None = None
        self._folder: SharedFolder | None = None
        self._missing: dict[Record, float] = {}  # our versions whose source is gone -> last report

    @property
    def delivered(self) -> dict[Slot, Record]:
        """What is in the delivery folder."""
        return {} if self._deliveries is None else self._deliveries.files

    def take(self, name: Name) -> None:
        """Move the delivered files of a name away."""
        if self._deliveries is not None:
            self._deliveries.take(name)

    def start(self) -> None:
        """Begin the chores of a peer that has just started."""
        node, core = self._node, self._node.core
        if core is None or core is self._core:
            return
        self._core = core
        self._missing.clear()
        share, user = self._world.specs[node.index].share, self._user
        self._folder = SharedFolder(share, user, core, node.clock) if share else None
        self._later(core)

    def _later(self, core: PeerCore) -> None:
        kernel, index = self._world.kernel, self._node.index
        kernel.at(kernel.now + _INTERVAL, index, kernel.boot(index), self._work, core)

    def _work(self, core: PeerCore) -> None:
        spec = self._world.specs[self._node.index]
        self._later(core)
        if self._node.paused:
            return
        if self._folder is not None:
            self._scan(self._folder)
        if self._deliveries is not None:
            self._deliveries.update(core)
        if spec.rules.collects:
            self._collect(core)
        self._release_sources(core)

    def commit(self, share: ShareFolder) -> bool:
        """Commit a mirror if the peer runs; return whether that worked."""
        if self._folder is None or self._user.core is not self._core:
            return False
        return any(mirror.commit() for mirror in self._folder.committed if mirror.share == share)

    def drain(self, seconds: float, destroy: bool = False) -> None:
        """Drain the node, together with what its shared folder has not published yet."""
        folder, kernel, index = self._folder, self._world.kernel, self._node.index
        if seconds <= 0:
            return
        if folder is None or self._user.core is not self._core:
            self._user.drain(seconds, destroys=lambda: destroy)
            return
        began, boot = folder.flush(), kernel.boot(index)
        pending, answers = folder.scan(), list[object]()

        def close_when_flushed() -> None:
            if self._node.paused or folder.may_flush_more(began, began + seconds):
                if self._node.clock() < began + seconds:
                    kernel.at(kernel.now + _INTERVAL, index, boot, close_when_flushed)
            else:
                close()

        def published(answer: object) -> None:
            answers.append(answer)
            if len(answers) == len(pending):
                close_when_flushed()

        awaits_more = bool(pending) or folder.may_flush_more(began, began + seconds)
        close = self._user.drain(
            seconds, awaits_more=awaits_more, destroys=lambda: destroy and folder.is_flushed(began)
        )
        for found in pending:
            self._user.publish_found(found, published)
        if awaits_more and not pending:
            close_when_flushed()

    def _scan(self, folder: SharedFolder) -> None:
        """Publish what has changed in the shared folder, and withdraw the old names of renamed files."""
        for found in folder.scan():
            self._user.publish_found(found)
        for mirror in folder.committed:
            mirror.work()
        for record, attrs in folder.ends:
            self._user.expire(record, attrs)
        for record in folder.releases:
            self._user.release(record)
        for key in folder.old_names():
            self._user.withdraw((key.kind, key.name), renamed=True)

    def _collect(self, core: PeerCore) -> None:
        query = core.query
        held = (
            one for one in (*query.all_visible(), *query.kept_older_versions()) if KINDS[one.kind].has_games
        )
        read = [record for record in held if not query.is_unlisted(record.key) and not query.unlisted(record)]
        self.collected.update(*(self._world.games.get(record.root, ()) for record in read))
        core.collector_read(read)

    def _release_sources(self, core: PeerCore) -> None:
        node, now, files = self._node, self._world.now, self._user.files.all
        own = (one.record for one in node.disk.holdings.values() if one.is_source)
        self._missing = {one: self._missing.get(one, now) for one in own if (one.kind, one.name) not in files}
        for record, since in list(self._missing.items()):
            if now >= since + _SOURCE_GRACE:
                self._missing[record] = now
                node.give(VERB, 0, core.source_deleted, record)

    def shown(self) -> VisibleState:
        """Return what the running peer shows its user."""
        core, spec = self._node.core, self._world.specs[self._node.index]
        assert core is not None
        names = dict.fromkeys(record.name for record in core.query.with_archived("models"))
        codes = {one.code for one in core.query.problems(self._node.clock())}
        return VisibleState(
            {name: core.query.winning_version_at(Slot("models", "", name)) for name in names},
            self.collected if spec.rules.collects else None,
            explains_expiry="expiry_blocked" in codes,
            explains_keep="keep_blocked" in codes
            or ("keep_reached" in codes and core.query.is_keeper_beyond_limits()),
            lost=[view.record for view in core.query.artifacts() if view.lost or view.fallback],
        )
