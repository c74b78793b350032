"""Publish our own artifacts: which sequence, which stamp, and when it is safe.

A sequence is on disk before anybody hears of it, so a crash cannot give one
number to two contents. A fresh store may have lost history: it first completes
one exchange (or finds itself alone for ten seconds), then starts above every
own record it has seen; should an older, higher one turn up later, what this
store published is published again above it.

A withdrawal is numbered and signed like a publication, and a publication after
it is one more. So is an amendment, which changes the retention terms of a version but keeps its stamp,
so that it never changes which version counts. What the authority retired publishes nothing any more.

A leftover is a file that the first scan of a shared folder found, and that is older than another
author's version that counts. It gets stamp 0, so it displaces nothing, also at older peers. Telling
one needs a current catalog: after any start, such files wait for the first exchange.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Life, Record, make_record
from ringgossip.errors import UsageError
from ringgossip.identity.certificate import allows
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.rollback import was_rolled_back
from ringgossip.protocol.core import (
    NEVER,
    Draft,
    Notary,
    Out,
    Persist,
    Published,
    PublishRefused,
)
from ringgossip.protocol.replicas.inventory import Inventory

ALONE = 10.0  # seconds without any other member after which a fresh store may publish
UNHEARD = 60.0  # the same while members are there but no exchange comes to an end
LEFTOVER_STAMP = 0  # below that of any other publication
REPUBLICATION = 0  # the ticket of what we publish again by ourselves


@dataclass(slots=True)
class _Line:
    """Publications of one artifact, one at a time."""

    writing: tuple[int, Record] | None = None
    waiting: deque[Draft] = field(default_factory=deque)


class Authorship:
    """The machine that numbers and signs what we publish."""

    def __init__(
        self,
        cluster: str,
        notary: Notary,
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
        self._notary = notary
        self._store = store
        self._catalog = catalog
        self._inventory = inventory
        self._alone = alone
        self._fresh = fresh
        self.informed = False  # The first exchange has ended, or we stopped waiting for it.
        self._started = now
        self._alone_since = now
        self._held_back: deque[Draft] = deque()
        self._lines: dict[ArtifactKey, _Line] = {}

    @property
    def ready(self) -> bool:
        """Tell whether publications go out; a fresh store waits for one exchange."""
        return self.informed or not self._fresh

    def publish(self, draft: Draft, now: float) -> Out:
        """Number, sign and write down a publication."""
        if not self.informed and (self._fresh or (draft.life.preexisting and not draft.amends)):
            if len(self._held_back) >= 100_000:
                reason = "too many publications wait for the first exchange"
                return [PublishRefused(draft.ticket, reason, again=True)]
            self._held_back.append(draft)
            return self.wake(now)
        if not draft.life.published_at:
            draft = replace(draft, life=draft.life._replace(published_at=int(1000 * self._wall(now))))
        key = ArtifactKey(draft.kind, self._notary.certificate.name, draft.name)
        line = self._lines.setdefault(key, _Line())
        line.waiting.append(draft)
        return self._write_next(key, line)

    def amend(self, ticket: int, record: Record, life: Life, now: float) -> Out:
        """Give our newest version of an artifact the `versions`, `lifetime` and `pinned` of `life`."""
        return self.publish(replace(_draft_of(ticket, record), life=life, amends=True), now)

    def is_busy(self, key: ArtifactKey) -> bool:
        """Return whether a record of this artifact is being written."""
        return key in self._lines

    def withdraw(self, ticket: int, key: ArtifactKey, now: float, expired: bool = False) -> Out:
        """End an artifact of ours: its last record says so, and a later publication begins anew.

        `expired`: holders also remove their replicas.
        """
        known = self._catalog.get(key)
        if key.origin != self._notary.certificate.name:
            reason = f"only {key.origin} may withdraw {key.text}; if it is gone, `ringgossip retire` it"
            return [PublishRefused(ticket, reason)]
        if known is None:
            return [PublishRefused(ticket, f"nobody has published {key.text}: see `ringgossip artifacts`")]
        draft = Draft(
            ticket, key.kind, key.name, known.size, known.chunk_size, known.root, known.metadata,
            withdrawn=True, life=Life(expired=expired),
        )  # fmt: skip
        return self.publish(draft, now)

    def _write_next(self, key: ArtifactKey, line: _Line) -> Out:
        out: Out = []
        while line.waiting and line.writing is None:
            draft = line.waiting.popleft()
            known = self._catalog.get(key)
            if known is not None:
                draft = _following(known, draft, self._catalog.unlisted(known))
            if known is not None and self._same(known, draft):
                out.append(Published(draft.ticket, known, unchanged=True))
                continue
            order = self._catalog.ended(self._notary.certificate)
            if order is not None and order.retires:
                renewal = self._notary.certificate.renewal
                reason = f"the authority has ended the credentials of {key.origin}: {renewal}"
                out.append(PublishRefused(draft.ticket, reason))
                continue
            if not draft.withdrawn and not allows(self._notary.certificate.may, draft.kind, draft.name):
                may = ", ".join(self._notary.certificate.may or ())
                renewal = self._notary.certificate.renewal
                reason = f"{key.origin} may publish only {may}: {renewal}, with other rights (--may)"
                out.append(PublishRefused(draft.ticket, reason))
                continue
            if not self._catalog.room_for(key):
                reason = f"{key.origin} has as many artifacts as one origin may have"
                out.append(PublishRefused(draft.ticket, reason))
                continue
            stamp = self._catalog.stamp_after(draft.kind, draft.name)
            if draft.amends and known is not None:
                stamp = known.stamp
            elif self._is_leftover(key, draft.life):
                stamp = LEFTOVER_STAMP
            if not self._catalog.would_follow(key, stamp, self._notary.certificate.generation):
                # Somebody had our key, and meant it.
                remedy = f"`ringgossip revoke` {key.origin}, and enroll it again"
                reason = f"{key.text} has had its last number: {remedy}"
                out.append(PublishRefused(draft.ticket, reason))
                continue
            try:
                sequence = self._catalog.sequence_after(key)
                # Version 0.1.0 knows no order among records with the last sequence but that of hashes.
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
                    signer=self._notary.certificate.peer_id,
                    cluster=self._cluster,
                    sign=self._notary.sign,
                    withdrawn=draft.withdrawn,
                    above=known if last else None,
                    life=draft.life,
                )
            except UsageError as error:
                out.append(PublishRefused(draft.ticket, str(error)))
                continue
            line.writing = (draft.ticket, record)
            out.append(Persist(record))
        if not line.waiting and line.writing is None:
            self._lines.pop(key, None)
        return out

    def _is_leftover(self, key: ArtifactKey, life: Life) -> bool:
        current = self._catalog.latest(key.kind, key.name) if life.preexisting else None
        if current is None or current.origin == key.origin or KINDS[key.kind].live:
            return False
        theirs = current.life
        if theirs.preexisting:  # Two nodes started with a file each: the order of their starts means nothing.
            return life.modified_ns <= theirs.modified_ns
        # Older peers state no time. Keeping their version is the smaller harm: our next save counts anyway.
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
            return False  # an explicit publication takes the name back
        terms = known.life
        if draft.revive and (terms.versions, terms.lifetime) != (draft.life.versions, draft.life.lifetime):
            return False
        if self._catalog.unlisted(known):
            return False  # signed with credentials that were ended: with those of today it is listed again
        return equal and known.store == self._store and self._inventory.holds(known)

    def record_persisted(self, record: Record) -> int | None:
        """It is on disk; return the ticket. `next_after` goes on once it is in the catalog."""
        line = self._lines.get(record.key)
        if line is None or line.writing is None or line.writing[1] != record:
            return None
        ticket = line.writing[0]
        line.writing = None
        return ticket

    def again(self, ticket: int, record: Record) -> Out:
        """While it was written down a version of another store (our lost disk) came in: go above that."""
        draft = _draft_of(ticket, record)
        line = self._lines.setdefault(record.key, _Line())
        line.waiting.appendleft(draft)
        return self._write_next(record.key, line)

    def next_after(self, key: ArtifactKey) -> Out:
        """Write the next publication of this artifact, if one waits."""
        line = self._lines.get(key)
        return [] if line is None else self._write_next(key, line)

    def persist_failed(self, record: Record, reason: str) -> Out:
        """Our disk did not take the record: nobody will hear of it."""
        ticket = self.record_persisted(record)
        if ticket is None:
            return []
        return [PublishRefused(ticket, reason, again=True), *self.next_after(record.key)]

    def met(self, record: Record, ours: Record | None, now: float) -> Out:
        """The catalog took a record of our own name that another store (our lost disk) made.

        `ours` is what this store had published of that artifact: it goes out again, above. So it
        does if it is signed with today's credentials, and the record with older ones: whoever has
        a copy of our disk has those, and the number of our store.
        """
        me = self._notary.certificate.peer_id
        copied = ours is not None and ours.signer == me != record.signer
        if ours is None or ours.store != self._store or (record.store == self._store and not copied):
            return []
        return self.publish(_draft_of(REPUBLICATION, ours), now)

    def exchange_completed(self, now: float) -> Out:
        """A comparison with another peer came to its end: we have seen our own history."""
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
        """A fresh store that is alone need not wait for ever."""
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
            # A withdrawal does not postpone the removal of replicas.
            life = life._replace(published_at=before.published_at, lifetime=before.lifetime)
    if not (draft.amends or draft.withdrawn):
        return replace(draft, life=life)
    return replace(
        draft, size=known.size, chunk_size=known.chunk_size, root=known.root, metadata=known.metadata,
        life=life,
    )  # fmt: skip


def _draft_of(ticket: int, record: Record) -> Draft:
    """Return what says once more what this record says."""
    return Draft(
        ticket, record.kind, record.name, record.size, record.chunk_size, record.root, record.metadata,
        record.withdrawn, life=record.life,
    )  # fmt: skip
