"""Remember what users decided about single artifacts, also over a restart: asked for, or evicted.

How urgently it was asked for, and how often our disk refused it, stand beside.
What was asked for counts as wanted whatever the role says, for as long as it is
listed. What was evicted is not pulled again in that version or an older one,
unless copies fall short or somebody asks.
"""

from collections.abc import Iterable

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.core import Effect, Notice, Remember

ASKED = "asked"
EVICTED = "evicted"
EXPECTED = "expected"  # asked for before anybody published it; the origin may be empty: anybody's
URGENCY = "priority"  # its place in `PRIORITIES`, plus one
PINNED = "pinned"  # exempt from expiry and `keep:` on this node; its number is always 1
TRIES = "tries"  # how often our disk refused it; `transfer` writes it

# As many as one origin may have artifacts: a peer that offers more is not believed.
_MOST = 200_000
# Evictions are our own doing. One that is forgotten is pulled again, evicted, and pushes out the next one:
# as many as replica_map know versions.
_MOST_EVICTED = 2_000_000


class PersistedFlags:
    """A table for each flag, artifact -> number."""

    def __init__(self, restored: Iterable[tuple[ArtifactKey, str, int]] = ()) -> None:
        self._tables: dict[str, dict[ArtifactKey, int]] = {
            flag: {} for flag in (ASKED, EVICTED, EXPECTED, URGENCY, TRIES, PINNED)
        }
        for key, flag, sequence in restored:
            if flag in self._tables:
                self._tables[flag][key] = sequence

    def table(self, flag: str) -> list[tuple[ArtifactKey, int]]:
        """Return everything with this flag."""
        return list(self._tables[flag].items())

    def is_evicted(self, record: Record) -> bool:
        """Tell whether this version, or a later one, left this store by its rules."""
        return self._tables[EVICTED].get(record.key, 0) >= record.sequence

    def is_pinned(self, key: ArtifactKey) -> bool:
        """Return whether a user pinned this artifact on this node."""
        return key in self._tables[PINNED]

    def pin(self, key: ArtifactKey, pinned: bool) -> list[Effect | Notice]:
        """Set or clear a pin. A pin cancels an earlier eviction."""
        if not pinned:
            return self._forget(PINNED, key)
        return [*self._put(PINNED, key, 1), *self._forget(EVICTED, key)]

    def ask(self, record: Record, priority: str = "normal") -> list[Effect | Notice]:
        """Somebody asks for this or a later version: an earlier eviction counts no more."""
        place = PRIORITIES.index(priority) + 1
        urgency = [] if priority == "normal" else self._put(URGENCY, record.key, place)
        return [*self._put(ASKED, record.key, record.sequence), *urgency, *self._forget(EVICTED, record.key)]

    def expect(self, key: ArtifactKey, sequence: int) -> list[Effect | Notice]:
        """Somebody asks for what nobody has published in this version; an empty origin is anybody."""
        return self._put(EXPECTED, key, sequence)

    def met(self, record: Record) -> tuple[bool, list[Effect | Notice]]:
        """It was published: tell whether it was expected, and expect it no more."""
        table = self._tables[EXPECTED]
        out: list[Effect | Notice] = []
        for key in (record.key, record.key._replace(origin="")) if table else ():
            if 0 < table.get(key, 0) <= record.sequence:
                out += self._forget(EXPECTED, key)
        return bool(out), out

    def asked(self) -> list[tuple[ArtifactKey, int, str]]:
        """Return what was asked for: artifact, sequence, priority."""
        urgency, normal = self._tables[URGENCY], PRIORITIES.index("normal") + 1
        return [
            (key, sequence, PRIORITIES[(urgency.get(key, normal) - 1) % len(PRIORITIES)])
            for key, sequence in self._tables[ASKED].items()
        ]

    def evict(self, record: Record) -> list[Effect | Notice]:
        """It leaves: an earlier question was answered."""
        return [*self._put(EVICTED, record.key, record.sequence), *self._forget_asked(record.key)]

    def forget_eviction(self, key: ArtifactKey) -> list[Effect | Notice]:
        """Copies fell short: it may come back."""
        return self._forget(EVICTED, key)

    def forget(self, key: ArtifactKey) -> list[Effect | Notice]:
        """The artifact is no longer listed, or its copies fell short."""
        return [*self._forget_asked(key), *self._forget(EVICTED, key)]

    def _forget_asked(self, key: ArtifactKey) -> list[Effect | Notice]:
        return [*self._forget(ASKED, key), *self._forget(URGENCY, key)]

    def _put(self, flag: str, key: ArtifactKey, sequence: int) -> list[Effect | Notice]:
        table = self._tables[flag]
        if table.get(key, 0) >= sequence:
            return []
        # The oldest, which was answered long ago, goes: a full table must not make every new flag vain.
        most = _MOST_EVICTED if flag == EVICTED else _MOST
        oldest = next(iter(table)) if key not in table and len(table) >= most else None
        out = [] if oldest is None else self._forget(flag, oldest)
        table[key] = sequence
        return [*out, Remember(key, flag, sequence)]

    def _forget(self, flag: str, key: ArtifactKey) -> list[Effect | Notice]:
        if self._tables[flag].pop(key, None) is None:
            return []
        return [Remember(key, flag, 0)]
