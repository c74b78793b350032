"""Publish our own artifacts: assign the sequence and stamp, sign, and persist.

A sequence is persisted before it is announced, so a crash cannot give one sequence to two contents. A fresh
store may have lost its history. It therefore first completes one catalog exchange (or is alone for ten
seconds), then continues above every record of its own that it has seen. If an old record with a higher
sequence turns up later, this store republishes its version above it.

A withdrawal is numbered and signed like a publication, and a later publication takes the next sequence. So
does an amendment, which changes a version's retention terms but keeps its stamp, so that it never changes
which author's version is current. Both also reach the artifact's sidecars. A retired node cannot publish.

A leftover is a file that the first scan of a shared folder found, and that is older than another author's
current version. It gets stamp 0, so it displaces nothing, even on older peers. Detecting one needs an
up-to-date catalog, so after every start such files wait for the first exchange.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Life, Record, make_record
from ringgossip.content.sidecars import bundle_key, bundle_life, is_bundle
from ringgossip.errors import UsageError
from ringgossip.identity.certificate import allows
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.rollback import was_rolled_back
from ringgossip.protocol.core import (
    NEVER,
    Draft,
    Out,
    Persist,
    Published,
    PublishRefused,
    Signer,
)
from ringgossip.protocol.replicas.inventory import Inventory

ALONE = 10.0  # seconds without any other member after which a fresh store may publish
UNHEARD = 60.0  # max seconds after startup that publishing waits for the first catalog exchange
LEFTOVER_STAMP = 0  # The lowest stamp, so an outdated file from the first scan displaces no version.
REPUBLICATION = 0  # the ticket of publications that no user is waiting for


@dataclass(slots=True)
class _PublishQueue:
    """The publication queue of one artifact; one record is written at a time."""

    writing: tuple[int, Record] | None = None
    waiting: deque[Draft] = field(default_factory=deque)


class Authorship:
    """The state machine that numbers and signs our publications."""

    def __init__(
        self,
        cluster: str,
        signer: Signer,
        store: bytes,
        fresh: bool,
        catalog: Catalog,
        inventory: Inventory,
        alone: Callable[[], bool],
        now: float,
        wall: Callable[[float], float] = lambda now: 0.0,
    ) -> None:
        """`wall` converts `now` to Unix seconds."""
        self._wall = wall
        self._cluster = cluster
        self._signer = signer
        self._store = store
        self._catalog = catalog
        self._inventory = inventory
        self._alone = alone
        self._fresh = fresh
        self.informed = False  # The first exchange has ended, or we stopped waiting for it.
        self._started = now
        self._alone_since = now
        self._held_back: deque[Draft] = deque()
        self._queues: dict[ArtifactKey, _PublishQueue] = {}

    @property
    def ready(self) -> bool:
        """Whether publishing is allowed; a fresh store first waits for one catalog exchange."""
        return self.informed or not self._fresh

    def publish(self, draft: Draft, now: float) -> Out:
        """Number, sign and persist a publication."""
        if not self.informed and (self._fresh or (draft.life.preexisting and not draft.amends)):
            if len(self._held_back) >= 100_000:
                reason = "too many publications wait for the first exchange"
                return [PublishRefused(draft.ticket, reason, again=True)]
            self._held_back.append(draft)
            return self.wake(now)
        if not draft.life.published_at:
            draft = replace(draft, life=draft.life._replace(published_at=int(1000 * self._wall(now))))
        key = ArtifactKey(draft.kind, self._signer.certificate.name, draft.name)
        queue = self._queues.setdefault(key, _PublishQueue())
        queue.waiting.append(draft)
        return self._write_next(key, queue)

    def amend(self, ticket: int, record: Record, life: Life, now: float) -> Out:
        """Give our newest version of an artifact the `versions`, `lifetime` and `pinned` of `life`."""
        out = self.publish(replace(_draft_of(ticket, record), life=life, amends=True), now)
        if (bundle := self._bundle_of(record.key)) is not None:
            out += self.amend(REPUBLICATION, bundle, bundle_life(bundle.life, life), now)
        return out

    def _bundle_of(self, key: ArtifactKey) -> Record | None:
        bundle = self._catalog.get(bundle_key(key))
        return bundle if bundle is not None and is_bundle(bundle) else None

    def is_busy(self, key: ArtifactKey) -> bool:
        """Return whether a record of this artifact is being written."""
        return key in self._queues

    def withdraw(self, ticket: int, key: ArtifactKey, now: float, expired: bool = False) -> Out:
        """Publish a withdrawal of one of our artifacts. A later publication starts a new history.

        With `expired`, holders also remove their replicas.
        """
        known = self._catalog.get(key)
        if key.origin != self._signer.certificate.name:
            reason = f"only {key.origin} may withdraw {key.text}; if it is gone, `ringgossip retire` it"
            return [PublishRefused(ticket, reason)]
        if known is None:
            return [PublishRefused(ticket, f"nobody has published {key.text}: see `ringgossip artifacts`")]
        draft = Draft(
            ticket, key.kind, key.name, known.size, known.chunk_size, known.root, known.metadata,
            withdrawn=True, life=Life(expired=expired),
        )  # fmt: skip
        # The sidecars go first: after a crash in between, the caller withdraws the artifact again.
        bundle = self._bundle_of(key)
        out = [] if bundle is None else self.withdraw(REPUBLICATION, bundle.key, now, expired)
        return out + self.publish(draft, now)

    def _write_next(self, key: ArtifactKey, queue: _PublishQueue) -> Out:
        out: Out = []
        while queue.waiting and queue.writing is None:
            draft = queue.waiting.popleft()
            known = self._catalog.get(key)
            if known is not None:
                draft = _following(known, draft, self._catalog.unlisted(known))
            if known is not None and self._same(known, draft):
                out.append(Published(draft.ticket, known, unchanged=True))
                continue
            order = self._catalog.ended(self._signer.certificate)
            if order is not None and order.retires:
                renewal = self._signer.certificate.renewal
                reason = f"the authority has revoked the credentials of {key.origin}: {renewal}"
                out.append(PublishRefused(draft.ticket, reason))
                continue
            if not draft.withdrawn and not allows(self._signer.certificate.may, draft.kind, draft.name):
                may = ", ".join(self._signer.certificate.may or ())
                renewal = self._signer.certificate.renewal
                reason = f"{key.origin} may publish only {may}: {renewal}, with other rights (--may)"
                out.append(PublishRefused(draft.ticket, reason))
                continue
            if not self._catalog.room_for(key):
                reason = f"{key.origin} has reached the maximum number of artifacts per node"
                out.append(PublishRefused(draft.ticket, reason))
                continue
            stamp = self._catalog.stamp_after(draft.kind, draft.name)
            if draft.amends and known is not None:
                stamp = known.stamp
            elif self._is_leftover(key, draft.life):
                stamp = LEFTOVER_STAMP
            if not self._catalog.would_follow(key, stamp, self._signer.certificate.generation):
                # The counters are exhausted, which only deliberate misuse of our key can cause.
                remedy = f"`ringgossip revoke` {key.origin}, and enroll it again"
                reason = f"{key.text} has run out of sequence numbers: {remedy}"
                out.append(PublishRefused(draft.ticket, reason))
                continue
            try:
                sequence = self._catalog.sequence_after(key)
                # At the maximum sequence, release 0.1.0 orders records by hash alone.
                last = known is not None and known.sequence == sequence
                record = make_record(
                    kind=draft.kind,
                    origin=key.origin,
                    name=draft.name,
                    sequence=sequence,
                    stamp=stamp,
                    store=self._store,
                    size=draft.size,
                    chunk_size=draft.chunk_size,
                    root=draft.root,
                    metadata=draft.metadata,
                    signer=self._signer.certificate.peer_id,
                    cluster=self._cluster,
                    sign=self._signer.sign,
                    withdrawn=draft.withdrawn,
                    above=known if last else None,
                    life=draft.life,
                )
            except UsageError as error:
                out.append(PublishRefused(draft.ticket, str(error)))
                continue
            queue.writing = (draft.ticket, record)
            out.append(Persist(record))
        if not queue.waiting and queue.writing is None:
            self._queues.pop(key, None)
        return out

    def _is_leftover(self, key: ArtifactKey, life: Life) -> bool:
        current = self._catalog.latest(key.kind, key.name) if life.preexisting else None
        if current is None or current.origin == key.origin or KINDS[key.kind].live:
            return False
        theirs = current.life
        if theirs.preexisting:  # Both files predate their nodes' starts, so compare mtimes, not start order.
            return life.modified_ns <= theirs.modified_ns
        # Records from older releases have no publication time. Keep their version current: that does less
        # harm, because the next change to our file replaces it anyway.
        return not theirs.published_at or life.modified_ns // 10**6 < theirs.published_at

    def _same(self, known: Record, draft: Draft) -> bool:
        if draft.withdrawn:
            return known.withdrawn
        if draft.amends:
            return known.life == draft.life or bool(self._catalog.unlisted(known))
        if not draft.revive and was_rolled_back(known, draft.root):
            return True
        equal = known.root == draft.root and known.metadata == dict(draft.metadata)
        if known.withdrawn or self._catalog.unlisted(known) == "expired":
            return equal and not draft.revive
        if draft.revive and self._catalog.newer_author(known):
            return False  # Another node published this name later; publishing makes ours current again.
        terms = known.life
        if draft.revive and (terms.versions, terms.lifetime) != (draft.life.versions, draft.life.lifetime):
            return False
        if self._catalog.unlisted(known):
            return False  # The record was signed with revoked credentials; a new signature relists it.
        return equal and known.store == self._store and self._inventory.holds(known)

    def record_persisted(self, record: Record) -> int | None:
        """Mark a record as persisted and return its ticket. Call `next_after` once it is in the catalog."""
        queue = self._queues.get(record.key)
        if queue is None or queue.writing is None or queue.writing[1] != record:
            return None
        ticket = queue.writing[0]
        queue.writing = None
        return ticket

    def again(self, ticket: int, record: Record) -> Out:
        """Renumber a record that was overtaken, while being persisted, by one from our previous store."""
        draft = _draft_of(ticket, record)
        queue = self._queues.setdefault(record.key, _PublishQueue())
        queue.waiting.appendleft(draft)
        return self._write_next(record.key, queue)

    def next_after(self, key: ArtifactKey) -> Out:
        """Write the next queued publication of this artifact, if any."""
        queue = self._queues.get(key)
        return [] if queue is None else self._write_next(key, queue)

    def persist_failed(self, record: Record, reason: str) -> Out:
        """Refuse a publication whose record could not be persisted. The record is never announced."""
        ticket = self.record_persisted(record)
        if ticket is None:
            return []
        return [PublishRefused(ticket, reason, again=True), *self.next_after(record.key)]

    def met(self, record: Record, ours: Record | None, now: float) -> Out:
        """Republish our version above an admitted record that our previous store (a lost disk) made.

        `ours` is this store's last publication of the artifact. It is also republished if it has our current
        credentials and `record` has older ones: anyone with a copy of our disk has both the old credentials
        and our store id.
        """
        me = self._signer.certificate.peer_id
        copied = ours is not None and ours.signer == me != record.signer
        if ours is None or ours.store != self._store or (record.store == self._store and not copied):
            return []
        return self.publish(_draft_of(REPUBLICATION, ours), now)

    def exchange_completed(self, now: float) -> Out:
        """Release held publications: after one catalog exchange we have seen our own history."""
        return self._release(now)

    def _release(self, now: float) -> Out:
        self.informed = True
        out: Out = []
        while self._held_back:
            out += self.publish(self._held_back.popleft(), now)
        return out

    def _is_waiting(self) -> bool:
        return not self.ready or bool(self._held_back)

    def wake(self, now: float) -> Out:
        """Release held publications if the wait for the first exchange has timed out."""
        if not self._is_waiting():
            return []
        if not self._alone():
            self._alone_since = now
        if now >= self._alone_since + ALONE or now >= self._started + UNHEARD:
            return self._release(now)
        return []

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._is_waiting():
            return NEVER
        return min(self._alone_since + ALONE, self._started + UNHEARD)


def _following(known: Record, draft: Draft, unlisted: str) -> Draft:
    """Complete a draft with what it inherits from our newest record, which may be newer than the draft."""
    before = known.life
    life = draft.life._replace(since=known.sequence if unlisted in ("withdrawn", "expired") else before.since)
    if draft.amends:
        published_at = before.published_at or life.published_at
        life = life._replace(published_at=published_at, modified_ns=before.modified_ns)
        life = life._replace(preexisting=before.preexisting)
    elif not known.withdrawn:
        life = life._replace(pinned=before.pinned)
        if draft.withdrawn and not life.expired and known.expires_at:
            # Keep the original expiry time, so that withdrawing does not delay the removal of replicas.
            life = life._replace(published_at=before.published_at, lifetime=before.lifetime)
    if not (draft.amends or draft.withdrawn):
        return replace(draft, life=life)
    return replace(
        draft, size=known.size, chunk_size=known.chunk_size, root=known.root, metadata=known.metadata,
        life=life,
    )  # fmt: skip


def _draft_of(ticket: int, record: Record) -> Draft:
    """Return a draft that republishes this record."""
    return Draft(
        ticket, record.kind, record.name, record.size, record.chunk_size, record.root, record.metadata,
        record.withdrawn, life=record.life,
    )  # fmt: skip
