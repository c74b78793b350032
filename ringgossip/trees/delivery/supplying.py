"""Get the bytes that one round needs, and stage each pack's files as soon as it is here.

Only packs with a needed file are requested. So a reader that selects a tenth downloads about a tenth, and one
that already has a file reads no pack for it.
"""

import math
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

import trio

from ringgossip.content.named_paths import link_text
from ringgossip.content.record import GROWING, ArtifactKey
from ringgossip.folders.delivery.destination import Destination
from ringgossip.runtime.engine import Engine
from ringgossip.trees.delivery.placing import Damaged, Placing
from ringgossip.trees.delivery.planning import Action, Failure
from ringgossip.trees.known import KnownTrees
from ringgossip.trees.parts import PartLost, for_each, pack_key
from ringgossip.trees.rules.changes import LONGEST_WAIT
from ringgossip.trees.rules.format import Part
from ringgossip.trees.rules.offers import Offer, Source

_POLL: Final = 0.05

_Supply = tuple[ArtifactKey, Part]


class Supplying:
    """Methods raise `OSError` or `OperationFailed`."""

    def __init__(
        self,
        engine: Engine,
        known: KnownTrees,
        destination: Destination,
        placing: Placing,
        failures: dict[str, Failure],
    ) -> None:
        self.has_losses = False
        self._engine = engine
        self._query = engine.core.query
        self._known = known
        self._destination = destination
        self._placing = placing
        self._failures = failures

    async def stage(self, actions: Iterable[Action], *, goes_without_lost: bool) -> None:
        """Take step 1 of `placing.py`. Raises `PartLost`, unless the other files are to go without those."""
        groups: dict[_Supply | None, list[Action]] = {}
        for action in actions:
            assert action.offer is not None
            try:
                groups.setdefault(_supply_of(action.offer), []).append(action)
            except KeyError:
                self._failures[action.path] = Failure(action.name, "its author's tree lacks its pack")
        await self._destination.thread.call(partial(self._placing.stage, groups.pop(None, ()), None))

        async def stage_group(supply: _Supply) -> None:
            try:
                await self._stage(supply, groups[supply])
            except PartLost as error:
                if source := groups[supply][0].offer.source:  # type: ignore[union-attr]
                    self._known.reconsider(source)
                if not goes_without_lost:
                    raise
                self.has_losses = True
                self._failures |= {action.path: Failure(action.name, str(error)) for action in groups[supply]}

        # The small packs come first: their author may soon merge and end them.
        supplies = sorted(filter(None, groups), key=lambda supply: len(groups[supply]))
        await for_each(supplies, stage_group)

    async def _stage(self, supply: _Supply, actions: Sequence[Action]) -> None:
        record, path = await self._known.loader.parts.fetch(*supply)
        try:
            await self._destination.thread.call(partial(self._placing.stage, actions, path))
        except Damaged as error:
            if await self._engine.copies.verify(record, math.inf) is False:  # It starts a repair.
                raise
            # The author has signed these bytes, so no later round would do better.
            self._failures |= {action.path: Failure(action.name, str(error)) for action in actions}

    async def until_singles_are_delivered(self, sources: Iterable[Source]) -> None:
        """Wait for the singles that were signed before these versions, so that `_SUCCESS` follows its parts.

        The wait ends after a minute in which none of them has arrived or is being downloaded.
        """
        awaited = [
            (source.record.key._replace(name=name), sequence)
            for source in sources
            for name, sequence in source.index.after
        ]
        give_up_at = trio.current_time() + LONGEST_WAIT
        while left := [single for single in awaited if self._is_on_its_way(*single)]:
            keys = {key for key, _ in left}
            if len(left) < len(awaited) or any(pull.record.key in keys for pull in self._query.pulls()):
                give_up_at = trio.current_time() + LONGEST_WAIT
            if trio.current_time() >= give_up_at:
                return
            awaited = left
            await trio.sleep(_POLL * (1 + len(left) // 16))

    def _is_on_its_way(self, key: ArtifactKey, sequence: int) -> bool:
        query, planner = self._query, self._destination.planner
        record, slot = query.record(key), planner.slot_of(key)
        if slot is None or key.origin == query.name:
            return False
        if record is None or record.sequence < sequence:
            return query.is_living(key.origin, trio.current_time())
        if query.unlisted(record) or query.is_lost(record) or GROWING in record.metadata:
            return False
        if slot.path in self._destination.problems or planner.stays_away(slot, record) or link_text(record):
            return False
        entry = planner.entry(slot)
        if entry is not None and entry.key == key and entry.sequence >= sequence:
            return False
        return not planner.satisfies(slot, record, exactly=False) and bool(
            query.holds(record) or query.wants_now_or_later(record)
        )


def _supply_of(offer: Offer) -> _Supply | None:
    """Return the artifact with an offer's bytes; None if it has none."""
    if not offer.entry.size:
        return None
    if offer.source is None:
        assert offer.record is not None
        return offer.record.key, Part(0, offer.record.sequence, offer.record.root.hex())
    part = offer.source.index.packs[offer.entry.pack].part
    return pack_key(offer.source.record.key, part), part
