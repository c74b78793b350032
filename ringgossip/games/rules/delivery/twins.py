"""Deliver a gone node's file once, although another node has published it again.

A worker loses its data folder, joins under a new name, and finds its 200,000 finished files. A *twin* has
the same name and the same bytes, so readers need no decision: both get the slot of the one that came first.
"""

from collections.abc import Callable, Iterator

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.games.rules.delivery.heirs import is_gone, may_be_gone
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.peer.queries import Queries


def _order(record: Record) -> tuple[int, str]:
    return record.attrs.published_at, record.origin


class Twins:
    """Decides this for one delivery folder. `entry_of` is `Planner.entry`."""

    def __init__(self, query: Queries, entry_of: Callable[[Slot], DeliveredPath | None]) -> None:
        self._query = query
        self._entry_of = entry_of
        self._was_gone: dict[str, bool] = {}  # for the authors on whose absence a slot depends

    def _current(self, key: ArtifactKey) -> Record | None:
        """A twin that has grown remains one until its next version is here, and can be compared."""
        return self._query.visible(key) or self._query.record(key)

    def of(self, key: ArtifactKey) -> list[Record]:
        """Return the other authors' listed records with the name and the content of an artifact."""
        namesakes = list(self._query.namesakes(key.kind, key.name))
        record = self._current(key) if len(namesakes) > 1 else None
        if record is None or not record.size:
            return []
        twins = [other for other in namesakes if other.root == record.root and other.key != key]
        twins = [twin for twin in twins if twin.metadata.get("games_total") != 0]
        return sorted((twin for twin in twins if self._query.is_current_name(twin.key)), key=_order)

    def slot_of(self, key: ArtifactKey, own_slot_of: Callable[[ArtifactKey], Slot]) -> Slot:
        """Return the slot in which programs find an artifact's content."""
        query = self._query
        slot = own_slot_of(key)
        twins = self.of(key) if slot.origin else []
        if not twins or (record := self._current(key)) is None:
            return slot
        has_games = KINDS[key.kind].has_games
        if has_games and key.origin == query.name:
            return slot  # Its twins take this slot, so it must not take theirs.
        ours = next((twin for twin in twins if has_games and twin.origin == query.name), None)
        if ours is not None and not query.successions.is_replaced(ours):
            if self._gives_way(record, ours) and (our_slot := own_slot_of(ours.key)).origin:
                return our_slot  # Programs have that file already.
            twins = [twin for twin in twins if twin is not ours and not self._gives_way(twin, ours)]
        is_delivered = self._is_delivered(record, slot)
        for twin in twins:
            earlier = min(record, twin, key=_order)
            if not is_gone(query, earlier.origin) or query.successions.is_replaced(twin):
                continue
            theirs = own_slot_of(twin.key)
            if self._is_delivered(twin, theirs):
                stands_in = not is_delivered or (has_games and twin is earlier)
            else:
                stands_in = not is_delivered and twin is earlier and query.holds(twin)
            if stands_in and theirs.origin:
                self._was_gone.setdefault(earlier.origin, True)
                return theirs
        return slot

    def _gives_way(self, record: Record, ours: Record) -> bool:
        """Return whether a twin of our games gets their slot. Its author may be us, and not missed yet."""
        author = min(record, ours, key=_order).origin
        has_gone = is_gone(self._query, author)
        self._was_gone.setdefault(author, has_gone)
        return has_gone

    def _is_delivered(self, record: Record, slot: Slot) -> bool:
        entry = self._entry_of(slot)
        return entry is not None and entry.key == record.key and entry.was_delivered(record)

    def is_in_doubt(self, record: Record, now: float) -> bool:
        """Return whether a version may be about to get the slot of a twin, whose author is not missed yet."""
        if not (record.attrs.preexisting or KINDS[record.kind].has_games):
            return False
        earlier = (twin for twin in self.of(record.key) if _order(twin) < _order(record))
        living = (twin for twin in earlier if not is_gone(self._query, twin.origin))
        return any(may_be_gone(self._query, twin, record, now) for twin in living)

    def take_changed(self) -> Iterator[ArtifactKey]:
        """Yield the twins whose slots have changed because an author has gone, or is back."""
        for author, was_gone in list(self._was_gone.items()):
            if is_gone(self._query, author) == was_gone:
                continue
            del self._was_gone[author]
            for record in list(self._query.authored(author).values()):
                if twins := self.of(record.key):
                    yield from (twin.key for twin in (record, *twins))
