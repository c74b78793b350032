"""The user of one simulated machine: the commands, each carried out as the real driver does it.

A command on a machine whose peer is down or paused does nothing. `User.results` has what the others answered.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial, update_wrapper
from typing import Any, NamedTuple

from ringgossip.config import ShareFolder
from ringgossip.content.order import mirror_series
from ringgossip.content.pointers import KEPT_VERSIONS, Target
from ringgossip.content.record import NO_ATTRS, ArtifactKey, Record, VersionAttributes
from ringgossip.content.saves import COMMITTED, NO_STATEMENT, Statement
from ringgossip.errors import OperationFailed
from ringgossip.filters import fits
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Draft, Effect, Published, PublishRefused
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.requests import answers
from ringgossip.simulation.checks.witness import Witness
from ringgossip.simulation.disk import Disk
from ringgossip.simulation.kernel import EPOCH, VERB
from ringgossip.simulation.node import Node
from ringgossip.simulation.oracle.ledger import Asked, Cause
from ringgossip.simulation.users.files import File, Files, Name
from ringgossip.simulation.world import World

_Then = Callable[[Any], None]


class Result(NamedTuple):
    """The answer to a command: what the core returned, or the error."""

    at: float
    command: str
    answer: Any


def _with(method: Callable[..., list[Effect]], **keys: Any) -> Callable[..., list[Effect]]:
    """Return an input with these arguments, under its own name for traces."""
    return update_wrapper(partial(method, **keys), method)


def _nothing(answer: Any) -> None:
    """Ignore an answer."""


class Found(NamedTuple):
    """A file that a scan publishes."""

    name: Name
    preexisting: bool  # The first scan found it, and it has not changed since.
    revive: bool  # It was renamed to this name.
    target: Target | None = None  # of a pointer
    statement: Statement = NO_STATEMENT
    published_at: int = 0  # of a save, in Unix milliseconds
    answered: _Then = _nothing
    is_overwritten: bool = False


class User:
    """The files and commands of one machine. With a `witness`, the oracle judges each answer."""

    def __init__(self, world: World, node: Node, witness: Witness | None = None) -> None:
        self._world = world
        self._node = node
        self._witness = witness
        self.files = Files(world, node)
        self.results: list[Result] = []
        # The publications of a name take turns, if the oracle judges their order. By (boot, name).
        self._waiting: dict[tuple[int, Name], list[Callable[[], None]]] = {}
        # By data folder: each file as it was last published.
        self._sources: dict[tuple[bytes, Name], File] = {}
        self._journals: dict[tuple[bytes, ShareFolder], Mapping[str, Any]] = {}  # of commits; likewise

    @property
    def core(self) -> PeerCore | None:
        """The peer, if it can take a command now."""
        return None if self._node.paused else self._node.core

    def published(self, name: Name) -> File | None:
        """Return a file as this data folder last published it."""
        return self._sources.get((self._node.disk.store, name))

    def journal(self, share: ShareFolder) -> Mapping[str, Any] | None:
        """Return what this data folder has stored of a mirror's commits."""
        return self._journals.get((self._node.disk.store, share))

    def write_journal(self, share: ShareFolder, state: Mapping[str, Any]) -> None:
        """Replace that, durably."""
        self._journals[self._node.disk.store, share] = state

    def back_up(self) -> Callable[[], None]:
        """Copy the data folder and the files. Return what puts them back on an empty machine."""
        node = self._node
        files = dict(self.files.all)
        sources = dict(self._sources)
        copy = Disk(node.disk.times)
        copy.copy_from(node.disk)
        journals = dict(self._journals)
        pins = {pin for pin in self._witness.oracle.pins if pin[0] == node.name} if self._witness else set()

        def restore() -> None:
            node.disk.copy_from(copy)
            self._sources, self._journals = sources, journals
            for name, file in (files | self.files.all).items():
                self.files.write(name, file)
            if self._witness is not None:
                self._witness.oracle.pins |= pins

        return restore

    def _key(self, name: Name, origin: str | None = None) -> ArtifactKey:
        return ArtifactKey(name[0], origin or self._node.name, name[1])

    def _ticket(self, command: str, then: _Then) -> int:
        """Return a new ticket. Its answer is logged, and passed to `then`."""

        def answered(answer: Any) -> None:
            self.results.append(Result(self._world.now, command, answer))
            then(answer)

        ticket = self._world.new_number()
        self._node.awaited[ticket] = answered
        return ticket

    def request(self, command: str, request: answers.Request, then: _Then = _nothing) -> None:
        """Make a request, and call `then` unless it fails."""
        if (core := self._node.core) is not None:
            ticket = self._ticket(
                command, lambda answer: None if isinstance(answer, Exception) else then(answer)
            )
            self._node.give(VERB, ticket, core.request, ticket, request)

    # --- publishing -------------------------------------------------------------------------------

    def is_publishing(self, name: Name) -> bool:
        """Return whether another publication of a name would have to wait for its turn."""
        return (self._world.kernel.boot(self._node.index), name) in self._waiting

    def publish(
        self,
        name: Name,
        *,
        versions: int | None = None,
        lifetime: int = 0,
        revive: bool = True,
        preexisting: bool = False,
        is_overwritten: bool = False,
        restores: bool = False,
        offloaded: bool = False,
        is_shared: bool = False,
        target: Target | None = None,
        statement: Statement = NO_STATEMENT,
        published_at: int = 0,
        committed: File | None = None,
        then: _Then = _nothing,
    ) -> None:
        """Publish a file as it is now, if it exists, or else its `committed` copy."""
        file, node = committed or self.files.all.get(name), self._node
        if file is None or node.core is None:
            return
        store, turn = node.disk.store, (self._world.kernel.boot(node.index), name)
        if turn in self._waiting:
            again = partial(
                self.publish, name, versions=versions, lifetime=lifetime, revive=revive, target=target
            )
            self._waiting[turn].append(
                partial(
                    again,
                    preexisting=preexisting,
                    is_overwritten=is_overwritten,
                    restores=restores,
                    offloaded=offloaded,
                    committed=committed,
                    then=then,
                )
            )
            return
        if self._witness is not None:
            self._waiting[turn] = []

        def answered(answer: Published | PublishRefused) -> None:
            if isinstance(answer, Published) and not answer.unchanged:
                self._sources[store, name] = file
            waiting = self._waiting.pop(turn, ())
            then(answer)
            for publish in waiting:
                publish()

        ticket = self._ticket("publish", answered)
        if self._witness is not None:
            # A database is never a leftover, but a scan of an unchanged one is not deliberate either.
            is_found = preexisting or (KINDS[name[0]].live and not revive)
            cause = Cause.PIN if restores else Cause.FOUND if is_found else Cause.USER
            rules = self._world.specs[node.index].rules.retention
            asked = Asked(cause, versions, lifetime, rules, is_shared, committed is not None, offloaded)
            self._witness.asks(node, ticket, asked)
        attrs = VersionAttributes(modified_ns=file.modified_ns, versions=versions or 1, lifetime=lifetime)
        attrs = attrs._replace(
            preexisting=preexisting, one_version=versions == 1, offloaded=offloaded, undoable=is_shared
        )
        attrs = attrs._replace(partners=statement.partners, published_at=published_at)
        mirrors = (share for share in self._world.specs[node.index].share if share.mirror)
        if not offloaded and any(share.kind == name[0] and fits(name[1], share.match) for share in mirrors):
            attrs = attrs._replace(series=mirror_series(*name))
        manifest, facts = file.manifest, {"games_total": len(file.games)} if file.games else {}
        metadata = {
            **file.metadata,
            **facts,
            **statement.label,
            **({} if committed is None else {COMMITTED: True}),
            **({} if target is None else target.metadata),
        }
        content = (manifest.size, manifest.chunk_size, manifest.root, metadata)
        draft = Draft(
            ticket,
            name[0],
            name[1],
            *content,
            revive=revive,
            attrs=attrs,
            restores=restores,
            scanned=not revive,
            forced=committed is not None,
            is_overwritten=is_overwritten,
        )
        self._world.submit(node.index, replace(draft, recreated=self._is_recreated(name, file)), manifest)

    def publish_found(self, found: Found, then: _Then = _nothing) -> None:
        """Publish what a scan of the shared folder has found."""

        def answered(answer: Published | PublishRefused) -> None:
            found.answered(answer)
            then(answer)

        self.publish(
            found.name,
            versions=KEPT_VERSIONS if found.target else found.statement.versions or None,
            revive=found.revive or found.statement.revives,
            preexisting=found.preexisting,
            is_overwritten=found.is_overwritten,
            is_shared=True,
            target=found.target,
            statement=found.statement,
            published_at=found.published_at,
            then=answered,
        )

    def _is_recreated(self, name: Name, file: File) -> bool:
        """Return whether a database lacks all games of our last version, or that version's are unknown."""
        disk, source = self._node.disk, self.published(name)
        last = disk.records.get(self._key(name))
        if last is None or last.store != disk.store or last.root not in disk.games:
            return False
        has_sample = disk.has(last.root) or (source is not None and source.manifest.root == last.root)
        return last.root != file.manifest.root and not (has_sample and disk.games[last.root] & file.games)

    def withdraw(self, name: Name, *, renamed: bool = False) -> None:
        """Withdraw one of this node's artifacts."""
        core, key = self.core, self._key(name)
        if core is not None and core.query.record(key) is not None:
            ticket = self._ticket("withdraw", _nothing)
            if self._witness is not None:
                self._witness.asks(self._node, ticket, Asked(Cause.RENAMED if renamed else Cause.USER))
            self._node.give(VERB, ticket, _with(core.withdraw, renamed=renamed), ticket, key)

    def expire(self, record: Record, attrs: VersionAttributes) -> None:
        """End a name that a mirror has given up."""
        if (core := self.core) is not None:
            if self._witness is not None:
                self._witness.updated_oracle().rotates(record)
            self._node.give(VERB, 0, core.expire, record, attrs)

    def release(self, record: Record) -> None:
        """Give up this node's copy of a file that was deleted from a mirror."""
        if (core := self.core) is not None:
            if self._witness is not None:
                self._witness.updated_oracle().releases(record)
            self._node.give(VERB, 0, core.release_rotated, record)

    def pin(self, name: Name, origin: str | None, pinned: bool) -> None:
        """Set or clear a pin. On its author, a pin brings back an expired artifact from its file."""
        core, key, node, witness = self.core, self._key(name, origin), self._node, self._witness
        if core is None:
            return
        call = self._world.new_number()
        if witness is not None:
            witness.updated_oracle().asks_pin(
                node.name, key, call if pinned else None, self.published(name) is not None
            )

        def restore(then: Callable[[], None]) -> None:
            if pinned and core.query.is_restorable(key) and self.published(name) and name in self.files.all:
                self.publish(name, restores=True, then=lambda answer: go_on(answer, then))
            else:
                then()

        def go_on(answer: Published | PublishRefused, then: Callable[[], None]) -> None:
            if isinstance(answer, Published):
                then()
            else:
                end(False)

        def sign() -> None:
            ticket = self._ticket("pin" if pinned else "unpin", lambda answer: go_on(answer, signed))
            if witness is not None:
                witness.asks(node, ticket, Asked(Cause.PIN if pinned else Cause.PEER))
            node.give(VERB, ticket, core.pin, ticket, key, pinned)

        def signed() -> None:
            node.disk.sync()  # The command returns only once the pin is on disk.
            restore(lambda: end(True))  # It may have expired while the pin waited for its turn.

        def end(accepted: bool) -> None:
            if witness is not None:
                witness.updated_oracle().pinned(node.name, key, call, accepted)

        restore(sign)

    # --- versions ---------------------------------------------------------------------------------

    def _with_version(
        self, name: Name, origin: str | None, back: int, then: Callable[[answers.KeptVersion], None]
    ) -> None:
        """Call `then` with the version that is `back` rows down in `versions`, if there is one."""
        request = answers.HistoryRequest(*name, origin)
        self.request("versions", request, lambda rows: then(rows[back]) if back < len(rows) else None)

    def wait(self, name: Name, origin: str | None, back: int, timeout: float) -> None:
        """Wait for the version that counts, or for an older one."""
        node, witness, asked_at = self._node, self._witness, EPOCH + self._world.now
        if self.core is None:
            return
        if witness is not None:
            witness.oracle.fetched.add((node.name, name[1]))

        def arrived(answer: answers.Arrived) -> None:
            if witness is not None and origin is None and answer.newer is None:
                witness.updated_oracle().handed_out(node.name, answer.record, asked_at, delivered=False)

        def fetch(version: answers.KeptVersion) -> None:
            self.request(
                "wait", answers.WaitRequest(*name, version.key.origin, None, version.sequence, timeout)
            )

        if back:
            self._with_version(name, origin, back, fetch)
        else:
            self.request("wait", answers.WaitRequest(*name, origin, timeout=timeout), arrived)

    def rollback(self, name: Name, origin: str | None, back: int, timeout: float) -> None:
        """Publish the content of an older version again."""

        def published(answer: answers.RolledBack) -> None:
            if not answer.unchanged:
                self.request("rollback", answers.ArrivalRequest(answer.record, timeout))

        def roll_back(version: answers.KeptVersion) -> None:
            if self._witness is not None:
                self._witness.rolls_back(self._node, self._key(name))
            request = answers.RollbackRequest(*name, version.sequence, version.key.origin, timeout)
            self.request("rollback", request, published)

        if self.core is not None:
            self._with_version(name, origin, back, roll_back)

    # --- freeing space ----------------------------------------------------------------------------

    def offload(self, name: Name, copies: int, force: bool, timeout: float) -> None:
        """Publish a file, have other nodes verify it, and delete it unless it has changed meanwhile."""
        core, key, file = self.core, self._key(name), self.files.all.get(name)
        if core is None or file is None:
            return
        try:
            core.query.offload_plan(key, copies, force)
        except OperationFailed as error:
            self.results.append(Result(self._world.now, "offload", error))
            return

        def verified(record: Record) -> None:
            if self.files.all.get(name) == file:
                if self._witness is not None:
                    self._witness.updated_oracle().offloads(key, file.manifest.root, copies, force)
                self._node.disk.sync()  # The core's note of the offload is on disk first.
                self.files.delete(name)
                self._node.give(VERB, 0, core.source_deleted, record)

        def published(answer: Published | PublishRefused) -> None:
            if isinstance(answer, Published):
                request = answers.OffloadRequest(answer.record, file.manifest.root, copies, force, timeout)
                self.request("offload", request, lambda holders: verified(answer.record))

        before = core.query.record(key)
        attrs = NO_ATTRS if before is None or before.withdrawn else before.attrs
        versions = attrs.versions if attrs.versions > 1 or attrs.one_version else None
        self.publish(
            name,
            versions=versions,
            lifetime=attrs.given_lifetime,
            offloaded=True,
            revive=False,
            then=published,
        )

    def gc(self, force: bool) -> None:
        """Remove the copies of what has ended."""
        node, witness = self._node, self._witness
        if self.core is None:
            return
        running = [] if witness is None else witness.oracle.collecting.setdefault(node.name, [])
        running.append(force)

        def collected(rows: list[answers.GcRow]) -> None:
            running.remove(force)
            if witness is not None:
                witness.updated_oracle().collected(
                    node.name, [row.record for row in rows if not row.obstacle]
                )

        own = frozenset(holding.record for holding in node.disk.holdings.values() if holding.of_user)
        self.request("gc", answers.GcRequest(False, force, own), collected)

    def drain(
        self, seconds: float, *, awaits_more: bool = False, destroys: Callable[[], bool] = lambda: False
    ) -> Callable[[], None]:
        """Copy what this node holds to other nodes. After a success, `destroys` may end the machine.

        With `awaits_more`, the drain stays open for further publications until the result is called.
        """
        node, core, end = self._node, self._node.core, self._world.now + seconds
        if core is None:
            return lambda: None

        def close() -> None:
            if ticket in node.awaited:
                node.give(VERB, ticket, core.drain, ticket, max(0.0, end - self._world.now))

        def drained(report: answers.DrainReport) -> None:
            if not report.below and destroys():
                self._world.gone[node.index] = None
                self._world.crash(node.index, machine=True)

        if self._witness is not None:
            self._witness.updated_oracle().drains(node.name)
        ticket = self._ticket("drain", drained)
        node.give(VERB, ticket, _with(core.drain, awaits_more=awaits_more), ticket, seconds)
        return close
