"""What an inbox signs, and when it forgets an item."""

import math
from typing import Final

from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.protocol.core import Draft
from ringgossip.queues.host import Host
from ringgossip.queues.opening import source_of
from ringgossip.queues.rules.items import numbers_of
from ringgossip.queues.rules.numbers import Block, Marks, bit_of
from ringgossip.queues.rules.received import Entry, Received, Source, State
from ringgossip.queues.rules.statements import TAKEN, OwnStatements, fitting_tags, presence_draft, tags_in

_PRESENCE_SECONDS: Final = 60.0  # at least, between two such records
_AUTHOR_SECONDS: Final = 30.0  # for an absent author to end a batch itself
_GRACE_SECONDS: Final = 15.0  # for the author's statement to arrive, after the end of a batch
_MEMORY_SECONDS: Final = 7 * 86400.0  # of an item whose batch was not ended by the data folder that made it


class Acknowledger:
    """Signs for the inbox of one kind."""

    def __init__(self, kind: str, host: Host) -> None:
        self._kind = kind
        self._host = host
        self._query = host.core.query
        self._catalog = host.queues
        self._statements = OwnStatements(kind, TAKEN)
        self._presence_at = -math.inf
        self._done_since: dict[Record, float] = {}  # of batches whose authors are absent
        self._checked_at: dict[Source, float] = {}  # of batches that have ended

    @property
    def is_settled(self) -> bool:
        return self._statements.is_settled

    @property
    def is_signing(self) -> bool:
        """Whether the last call of `acknowledge` had news."""
        return not self._statements.is_current

    def acknowledge(self, received: Received, listed: list[Record], now: float) -> None:
        """Sign what was taken or skipped. What we have signed before a lost data folder still holds."""
        wanted = {}
        for block, bits in _numbers_in(listed).items():
            ours = received.marks(block)
            signed = self._catalog.acknowledged(self._kind, block).get(self._query.name, Marks())
            marks = Marks((ours.taken | signed.taken) & bits, (ours.left | signed.left) & bits)
            if marks != Marks():
                wanted[block] = marks
        self._sign(
            self._statements.due(wanted, self._catalog.own_statements(self._kind, of_done=False), now), now
        )

    def state_presence(self, now: float) -> None:
        """Sign that we have an inbox, and which other inboxes no longer count."""
        if now < self._presence_at:
            return
        presences = self._catalog.presences(self._kind)
        counting = {self._query.name, *self._catalog.inboxes(self._kind, now)}
        others = (presence for name, presence in presences.items() if name not in counting)
        living = {member.name for member in self._query.members() if member.is_live}
        tags = fitting_tags(presence for presence in others if presence.origin not in living)
        ours = presences.get(self._query.name)
        is_first = self._presence_at == -math.inf
        if ours is None or is_first or tags - tags_in(ours) or self._catalog.is_said_to_be_gone(ours):
            self._presence_at = now + _PRESENCE_SECONDS
            self._sign([presence_draft(self._kind, tags)], now)

    def _sign(self, drafts: list[Draft], now: float) -> None:
        with self._host.together():
            for draft in drafts:
                if not self._query.is_signing(ArtifactKey(self._kind, self._query.name, draft.name)):
                    self._host.perform(self._host.core.publish(draft, now))

    def end_abandoned(self, listed: list[Record], now: float, *, is_leaving: bool) -> None:
        """End the batches that are done, and that their absent authors have not ended."""
        authors = {batch.origin for batch in listed}
        absent = {author for author in authors if not self._query.is_living(author, now)}
        inboxes = self._catalog.inboxes(self._kind, now) if absent else []
        done = (
            batch for batch in listed if batch.origin in absent and not self._catalog.not_done(batch, inboxes)
        )
        self._done_since = {batch: self._done_since.get(batch, now) for batch in done}
        with self._host.together():
            for batch, since in self._done_since.items():
                if (is_leaving or now >= since + _AUTHOR_SECONDS) and self._query.may_publish(
                    batch.kind, batch.name
                ):
                    self._host.perform(self._host.core.expire(batch, VersionAttributes(expired=True), now))

    # --- forgetting -------------------------------------------------------------------------------

    def forgettable(self, received: Received, listed: list[Record], now: float) -> list[Entry]:
        """Return the items that cannot come again: their batches have ended, and their files are deleted."""
        ended = received.by_source.keys() - map(source_of, listed)
        self._checked_at = {source: self._checked_at.get(source, now) for source in ended}
        due = [source for source, at in self._checked_at.items() if now >= at + _GRACE_SECONDS]
        if not due or self._query.is_bucket_loading():
            return []
        in_use = _numbers_in(listed)
        wall = self._query.wall(now)
        entries = []
        for source in due:
            self._checked_at[source] = now
            newest = self._query.record(ArtifactKey(self._kind, source.author, source.name))
            if newest is None or (newest.root.startswith(source.root) and not self._query.unlisted(newest)):
                continue  # Our index was lost, and its record has only just come back, or is yet to.
            is_ended = newest.attrs.expired or not newest.root.startswith(source.root)
            is_ended_by_author = is_ended and newest.store == source.store
            block = next(iter(received.by_source[source])).block
            needed = in_use.get(block, 0) | self._catalog.stated_by_author(self._kind, block).left
            for entry in received.by_source[source]:
                may_return = entry.state is State.TAKEN and not is_ended_by_author
                if entry.state is State.WAITING or needed & bit_of(entry.number):
                    continue
                if not may_return or wall >= entry.changed_at + _MEMORY_SECONDS:
                    entries.append(entry)
        return entries


def _numbers_in(batches: list[Record]) -> dict[Block, int]:
    numbers: dict[Block, int] = {}
    for block, bits, _ in map(numbers_of, batches):
        numbers[block] = numbers.get(block, 0) | bits
    return numbers
