"""Index the batches and statements in the catalog, and decide which items are done.

A trainer and an evaluator each have an inbox for `rollouts`. An item is *done* once both have had it taken or
have skipped it, and one has had it taken. Its author then deletes the file, and ends a batch whose items are
all done. If the author is gone, an inbox ends that batch with a cutoff (`content/cutoffs.py`).

| an inbox whose node is | counts |
|---|---|
| alive | yes |
| absent | for `repair_after_seconds` |
| absent since before our start | for that long from our start, unless another inbox says that it is gone |
| drained, retired, or ephemeral and absent | no |

What an inbox has had taken stays taken when it no longer counts.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from ringgossip.content.batches import PRESENCE_NAME, is_batch, is_statement
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity.member import Member
from ringgossip.protocol.membership.node_metadata import DRAINED
from ringgossip.protocol.peer.queries import Queries
from ringgossip.queues.rules.items import numbers_of
from ringgossip.queues.rules.numbers import BLOCK_SIZE, Block, Marks
from ringgossip.queues.rules.statements import is_of_done, marks_in, tag_of, tags_in
from ringgossip.queues.rules.traffic import Traffic


@dataclass(slots=True)
class _Records:
    """The records of one kind."""

    batches: dict[ArtifactKey, Record] = field(default_factory=dict)  # those that their author has not ended
    statements: dict[ArtifactKey, Mapping[Block, Marks]] = field(default_factory=dict)
    by_block: dict[Block, dict[ArtifactKey, Marks]] = field(default_factory=dict)
    presences: dict[str, Record] = field(default_factory=dict)  # by node
    traffic: Traffic = field(default_factory=Traffic)


class QueueCatalog:
    """The catalog's records of queues. It has no timers and no effects."""

    def __init__(self, query: Queries, now: float) -> None:
        self.query = query
        self._kinds: dict[str, _Records] = {}
        for record in query.records():
            self._add(record, now, is_news=False)

    def on_record_admitted(self, record: Record, now: float) -> None:
        if is_batch(record.name) or is_statement(record):
            self._add(record, now, is_news=not self.query.is_learning_catalog())

    def _add(self, record: Record, now: float, *, is_news: bool) -> None:
        if is_batch(record.name):
            records = self._of(record.kind)
            before = records.batches.pop(record.key, None)
            if not record.withdrawn:
                records.batches[record.key] = record
                if before is None or before.root != record.root:
                    age = 0.0 if is_news else self.query.wall(now) - record.attrs.published_at / 1000
                    records.traffic.add(numbers_of(record), now - max(0.0, age))
            if records.traffic.block_count > 2 * len(records.batches):
                records.traffic.keep_only({numbers_of(batch).block for batch in records.batches.values()})
        elif is_statement(record) and record.name == PRESENCE_NAME:
            if self.query.may_read_kind(record.signer, record.kind):
                self._of(record.kind).presences[record.origin] = record
        elif is_statement(record) and self._may_state(record):
            self._replace_statement(record)

    def _of(self, kind: str) -> _Records:
        if kind not in self._kinds:
            self._kinds[kind] = _Records()
        return self._kinds[kind]

    def _may_state(self, record: Record) -> bool:
        """A statement causes deletions, so only the author, or a node that could have an inbox, signs one."""
        if is_of_done(record.name):
            return record.name.split("/")[1] == record.origin
        return self.query.may_read_kind(record.signer, record.kind)

    def _replace_statement(self, record: Record) -> None:
        records = self._of(record.kind)
        for block in records.statements.pop(record.key, ()):
            del records.by_block[block][record.key]
            if not records.by_block[block]:
                del records.by_block[block]
        if blocks := marks_in(record):
            records.statements[record.key] = blocks
            for block, marks in blocks.items():
                records.by_block.setdefault(block, {})[record.key] = marks

    # --- batches ----------------------------------------------------------------------------------

    def kinds(self) -> list[str]:
        """Return the kinds that have, or since the start have had, a batch."""
        return [kind for kind, records in self._kinds.items() if records.traffic.authors()]

    def traffic(self, kind: str) -> Traffic:
        return self._of(kind).traffic

    def batches(self, kind: str) -> list[Record]:
        """Return the listed batches of a kind."""
        return [batch for batch in self._of(kind).batches.values() if not self.query.unlisted(batch)]

    def unended(self, kind: str, author: str) -> list[Record]:
        """Return the batches that an author has not ended, also those that an inbox has cut off."""
        return [batch for batch in self._of(kind).batches.values() if batch.origin == author]

    def cutoffs(self, kind: str, name: str) -> list[Record]:
        """Return the tombstones with which other nodes have ended a batch of this name."""
        return [record for record in self.query.namesakes(kind, name) if record.attrs.cutoff]

    def was_ended_by_an_inbox(self, batch: Record) -> bool:
        """Return whether an inbox has found all items of a batch done, in the absence of its author.

        A cutoff is a time. After its clock was set back, it would also cover the author's next batch.
        """
        if not self.query.is_cut_off(batch):
            return False
        cutoffs = (cutoff for cutoff in self.cutoffs(batch.kind, batch.name) if cutoff.root == batch.root)
        return any(self.query.may_read_kind(cutoff.signer, batch.kind) for cutoff in cutoffs)

    def is_lost(self, batch: Record) -> bool:
        """Return whether no living member has a batch, and no bucket. An older version has other items."""
        surviving = self.query.winning_version([batch])
        has_holder = surviving is not None and surviving.root == batch.root
        return not has_holder and not self.query.bucket_evidence(batch)

    def is_elsewhere(self, batch: Record) -> bool:
        """Return whether another living member has exactly this batch, or the bucket."""
        return bool(self.query.living_holders(batch) or self.query.bucket_evidence(batch))

    # --- statements -------------------------------------------------------------------------------

    def acknowledged(self, kind: str, block: Block) -> dict[str, Marks]:
        """Return what each inbox says of a block."""
        by_inbox: dict[str, Marks] = {}
        for key, marks in self._of(kind).by_block.get(block, {}).items():
            if not is_of_done(key.name):
                other = by_inbox.get(key.origin, Marks())
                by_inbox[key.origin] = Marks(marks.taken | other.taken, marks.left | other.left)
        return by_inbox

    def stated_by_author(self, kind: str, block: Block) -> Marks:
        done = kept = 0
        for key, marks in self._of(kind).by_block.get(block, {}).items():
            if is_of_done(key.name):
                done |= marks.taken
                kept |= marks.left
        return Marks(done, kept)

    def stated_blocks(self, kind: str) -> list[Block]:
        return list(self._of(kind).by_block)

    def done(self, kind: str, block: Block, inboxes: Iterable[str]) -> int:
        """Return the bit set of the numbers that are done, given the `inboxes` that count."""
        acknowledged = self.acknowledged(kind, block)
        done = 0
        for marks in acknowledged.values():
            done |= marks.taken
        for inbox in inboxes:
            marks = acknowledged.get(inbox, Marks())
            done &= marks.taken | marks.left
        return done | self.stated_by_author(kind, block).taken

    def unwanted(self, kind: str, block: Block, inboxes: Iterable[str]) -> int:
        """Return the bit set of the numbers that each of these inboxes has skipped."""
        acknowledged = self.acknowledged(kind, block)
        skipped = block.between(block.start, block.start + BLOCK_SIZE)
        for inbox in inboxes:
            skipped &= acknowledged.get(inbox, Marks()).left
        return skipped

    def not_done(self, batch: Record, inboxes: Iterable[str]) -> int:
        block, bits, _ = numbers_of(batch)
        return bits & ~self.done(batch.kind, block, inboxes)

    def is_needless(self, artifact: str, now: float) -> bool:
        """Return whether this is the key of a batch whose items are each done, or in another node's batch."""
        key = ArtifactKey.of_text(artifact.partition("@")[0])
        if not is_batch(key.name):
            return False
        batch = self._of(key.kind).batches.get(key)
        if batch is None:
            return True
        needed = self.not_done(batch, self.inboxes(key.kind, now))
        for other in self.batches(key.kind):
            block, bits, _ = numbers_of(other)
            if other != batch and block == numbers_of(batch).block and self.is_elsewhere(other):
                needed &= ~bits
        return not needed

    def own_statements(self, kind: str, *, of_done: bool) -> dict[str, Mapping[Block, Marks]]:
        """Return what this node has signed as an author, or else as an inbox, by the record's name."""
        return {
            key.name: blocks
            for key, blocks in self._of(kind).statements.items()
            if key.origin == self.query.name and is_of_done(key.name) == of_done
        }

    # --- inboxes ----------------------------------------------------------------------------------

    def inboxes(self, kind: str, now: float) -> list[str]:
        """Return the nodes whose inboxes count, by the module's table."""
        members = self.query.members()
        counted = [member.name for member in members if self._counts(member, kind, now)]
        known = {member.name for member in members}
        for name, presence in self._of(kind).presences.items():
            if name in known or self.query.retired_generation(name) or self.is_said_to_be_gone(presence):
                continue
            if not self.query.is_gone_for_good(name, now):
                counted.append(name)
        return counted

    def _counts(self, member: Member, kind: str, now: float) -> bool:
        if not self.query.has_inbox(member.peer, kind) or DRAINED in member.facts.abilities:
            return False
        return member.is_live or not self.query.is_gone_for_good(member.name, now)

    def presences(self, kind: str) -> Mapping[str, Record]:
        """Return the latest record by which each node has said that it has an inbox."""
        return self._of(kind).presences

    def is_said_to_be_gone(self, presence: Record) -> bool:
        return any(tag_of(presence) in tags_in(other) for other in self.presences(presence.kind).values())
