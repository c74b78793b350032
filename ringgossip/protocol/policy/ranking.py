"""Find the versions of a model or npz that other authors' versions of the same name have outranked.

Fifteen trainers take turns to save `best.pth`, so the catalog lists fifteen artifacts of that name. A folder
that gets it without `by_node` has use for two: the *winner*, which is the version that counts, and the next
one with other content, to go back to. The others are *outranked*. They stay listed, but such a node holds
them only as backup copies (`Census.of_keepers`, `replicas/redundancy/backup_copies.py`).

- Each author is ranked by its current version: the newest or, if that has no living holder, its fallback.
- A lost version takes neither of the two places. Nor does one whose save may have lost a file, because
  readers would then use an earlier trainer's save.
- Never outranked: what its author has pinned or offloaded, or keeps with `versions`, and a pointer's target.
- Sidecars follow their file.

The result follows from the catalog and the fallbacks, so nothing is stored or sent. A name with one author
takes no memory here.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from ringgossip.content.catalog import Catalog
from ringgossip.content.order import precedence
from ringgossip.content.pointers import Target, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import partners_of
from ringgossip.content.sidecars import bundle_key, is_bundle, subject_of
from ringgossip.protocol.core import NEVER, Out, RankChanged

RANKED_KINDS: Final = ("models", "npz")
_PLACES: Final = 2
_DELAY: Final = 1.0  # seconds to wait, so that one pass handles all records of a save

_Name = tuple[str, str]  # kind and name
_Author = tuple[str, str]  # kind and origin


class _Standing(NamedTuple):
    """The ranking of one name."""

    leading: tuple[Record, ...] = ()  # the winner, and the next version with other content
    outranked: frozenset[str] = frozenset()  # authors


_UNCONTESTED: Final = _Standing()


class Ranking:
    """The state machine that ranks the authors of each name, and reports changes with `RankChanged`."""

    def __init__(self, catalog: Catalog, current: Callable[[Record], Record | None]) -> None:
        """`current` returns an artifact's newest record or its fallback; None if the artifact is lost."""
        self._catalog = catalog
        self._current = current
        self._standings: dict[_Name, _Standing] = {}  # only for the names with an outranked version
        self._pointers: dict[ArtifactKey, Target] = {}  # the listed ones
        self._targets: Counter[Target] = Counter()
        self._lost_files: dict[_Author, set[str]] = {}  # names whose newest version has no living holder
        # The names whose ranking depends on whether an author's save is whole.
        self._dependants: dict[_Author, dict[_Name, None]] = {}
        self._stale: dict[_Name, None] = {}
        self._due = NEVER

    def restore(self, newest: Record, now: float) -> None:
        """Load one record of the restored catalog, which must be complete."""
        is_ranked = (newest.kind, newest.name) in self._standings
        if target_of(newest) or (newest.kind in RANKED_KINDS and not is_ranked):
            self.changed(newest, now)

    # --- queries ----------------------------------------------------------------------------------

    def is_outranked(self, record: Record) -> bool:
        """Return whether a version's artifact is outranked. An author's older versions share its rank."""
        return bool(self._standings) and record.origin in self._standing_of(record).outranked

    def leading(self, outranked: Record) -> tuple[Record, ...]:
        """Return the versions that outrank this one, the winner first."""
        return self._standing_of(outranked).leading

    def _standing_of(self, record: Record) -> _Standing:
        name = subject_of(record.name) if is_bundle(record) else record.name
        return self._standings.get((record.kind, name), _UNCONTESTED)

    # --- inputs -----------------------------------------------------------------------------------

    def changed(self, record: Record, now: float) -> Out:
        """Rank a name again, because this artifact has a new record, has ended, or was lost or found."""
        out = Out()
        if record.kind not in RANKED_KINDS and not (record.key in self._pointers or target_of(record)):
            return out
        newest = self._catalog.in_memory(record.key.hash) or record
        for target in self._note_pointer(newest):
            out += self._rank(target.kind, target.name) + self._rank(target.kind, f"{target.name}/")
        if record.kind in RANKED_KINDS and not is_bundle(newest):
            self._note_file(newest, now)
            out += self._rank(record.kind, record.name)
        return out

    def _note_pointer(self, newest: Record) -> list[Target]:
        """Note what an artifact points to now; return its previous target and its present one."""
        targets = []
        if (before := self._pointers.pop(newest.key, None)) is not None:
            self._targets[before] -= 1
            if not self._targets[before]:
                del self._targets[before]
            targets.append(before)
        target = target_of(self._current(newest) or newest)
        if target is not None and target.kind in RANKED_KINDS and not self._catalog.unlisted(newest):
            self._pointers[newest.key] = target
            self._targets[target] += 1
            targets.append(target)
        return targets

    def _note_file(self, newest: Record, now: float) -> None:
        """Note whether a file is lost, and schedule the names whose saves it may complete or tear."""
        author = newest.kind, newest.origin
        lost = self._lost_files.pop(author, set())
        lost.discard(newest.name)
        if self._current(newest) != newest and not self._catalog.unlisted(newest):
            lost.add(newest.name)
        if lost:
            self._lost_files[author] = lost
        if dependants := self._dependants.pop(author, None):
            self._stale |= dependants
            self._due = min(self._due, now + _DELAY)

    def wake(self, now: float) -> Out:
        """Rank the names again whose saves have changed."""
        stale, self._stale, self._due = self._stale, {}, NEVER
        return [notice for name in stale for notice in self._rank(*name)]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due

    # --- ranking ----------------------------------------------------------------------------------

    def _rank(self, kind: str, name: str) -> Out:
        """Rank a name's authors; return a notice for each listed file or bundle whose verdict has changed."""
        catalog = self._catalog
        listed = [newest for newest in catalog.namesakes(kind, name) if not catalog.unlisted(newest)]
        before = self._standings.pop((kind, name), _UNCONTESTED)
        after = self._standing_among(listed) if len(listed) > 1 else _UNCONTESTED
        if after.outranked:
            self._standings[kind, name] = after
        files = [ArtifactKey(kind, origin, name) for origin in sorted(before.outranked ^ after.outranked)]
        records = (catalog.in_memory(key.hash) for key in (*files, *map(bundle_key, files)))
        return [RankChanged(record) for record in records if record and not catalog.unlisted(record)]

    def _standing_among(self, listed: list[Record]) -> _Standing:
        leading: dict[bytes, Record] = {}  # by content
        outranked = set()
        for newest in sorted(listed, key=lambda newest: precedence(self._current(newest) or newest)):
            current = self._current(newest)
            version = current or newest
            if len(leading) == _PLACES or version.root in leading:
                if not self._is_exempt(newest) and not self._is_exempt(version):
                    outranked.add(newest.origin)
            elif current is not None:
                if current.life.partners:
                    self._dependants.setdefault(newest.key[:2], {})[newest.kind, newest.name] = None
                if not self._may_be_torn(current):
                    leading[current.root] = current
        return _Standing(tuple(leading.values()), frozenset(outranked))

    def _is_exempt(self, record: Record) -> bool:
        life = record.life
        if life.pinned or life.offloaded or life.last_offloaded or life.versions > 1:
            return True
        return bool(self._targets) and Target.of(record.kind, record.name, record.root.hex()) in self._targets

    def _may_be_torn(self, record: Record) -> bool:
        """Return whether a file that was saved with this version may be lost, or was never published.

        A record names only a few files of its save, so any lost file of its author counts. A wrong yes costs
        each reader one more version.
        """
        partners = (record.key._replace(name=name) for name in partners_of(record))
        has_lost_files = (record.kind, record.origin) in self._lost_files
        return any(has_lost_files or self._catalog.get(key) is None for key in partners)
