"""Decide which items a new inbox leaves out because another one has had them taken.

A trainer's machine is lost, and another takes its place. It must not train on the same rollouts. But an
evaluator that joins beside a living trainer has another job, and gets all that is not done.

So a new inbox notes what the others have acknowledged, once, when it has first caught up with the catalog.
It inherits that from each one that is absent. A lost machine seems alive for a while, so the rest is
*undecided* for half a minute.

What all others have had taken was done before this inbox came. But if it was killed before it could note
that, it has counted since. Then only the author can say what is done, unless the author is absent.
"""

from collections.abc import Callable
from typing import Final

import msgpack

from ringgossip.queues.rules.catalog import QueueCatalog
from ringgossip.queues.rules.numbers import Block, pack_bit_sets, unpack_bit_sets

DETECTION_SECONDS: Final = 30.0  # of a lost member
_INHERITED: Final = "/inherited"  # These two keys are no node's name.
_DONE: Final = "/done"


class Inheritance:
    """What the other inboxes had acknowledged when this one began."""

    def __init__(self, packed: bytes, now: float) -> None:
        self._decide_at = now + DETECTION_SECONDS
        stored = msgpack.unpackb(packed) if packed else {}
        self._taken = {inbox: unpack_bit_sets(sets) for inbox, sets in stored.items()}

    def pack(self) -> bytes:
        packed: bytes = msgpack.packb({inbox: pack_bit_sets(sets) for inbox, sets in self._taken.items()})
        return packed

    def begin(self, catalog: QueueCatalog, kind: str, now: float, *, is_first_run: bool) -> None:
        self._decide_at = now + DETECTION_SECONDS
        others = [inbox for inbox in catalog.inboxes(kind, now) if inbox != catalog.query.name]
        of_done = _INHERITED if is_first_run else _DONE
        for block in catalog.stated_blocks(kind):
            taken = {inbox: marks.taken for inbox, marks in catalog.acknowledged(kind, block).items()}
            for inbox, bits in (taken | {of_done: catalog.done(kind, block, others)}).items():
                if bits:
                    self._taken.setdefault(inbox, {})[block] = bits

    @property
    def is_decided(self) -> bool:
        return self._taken.keys() <= {_INHERITED}

    def decide(self, is_live: Callable[[str], bool], now: float) -> bool:
        """Inherit from the nodes that are absent; return whether anything has changed."""
        before = self.pack()
        inherited = self._taken.setdefault(_INHERITED, {})
        for inbox in self._taken.keys() - {_INHERITED}:
            for block, bits in list(self._taken[inbox].items()):
                if not is_live(block.author if inbox == _DONE else inbox):
                    inherited[block] = inherited.get(block, 0) | bits
                    del self._taken[inbox][block]
            if now >= self._decide_at or not self._taken[inbox]:
                del self._taken[inbox]
        return self.pack() != before

    def inherited(self, block: Block) -> int:
        return self._taken.get(_INHERITED, {}).get(block, 0)

    def undecided(self, block: Block) -> int:
        bits = 0
        for blocks in self._taken.values():
            bits |= blocks.get(block, 0)
        return bits & ~self.inherited(block)
