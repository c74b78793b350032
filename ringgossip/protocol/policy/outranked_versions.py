"""Find the versions of a model or npz that other authors' versions of the same name have outranked.

Fifteen trainers take turns to save `best.pth`, so the catalog lists fifteen artifacts of that name. A folder
that gets it without `by_node` has use for two: the version that counts (the winner), and the next one with
other content, to go back to. The outranked ones stay listed, but such a node holds them only as backup copies
(`Census.of_keepers`, `replicas/redundancy/backup_copies.py`).

- Each author is ranked by its current version: the newest or, if that has no living holder, its fallback.
- A lost version takes neither of the two places. Nor does one whose save may have lost a file, because
  readers would then use an earlier trainer's save.
- Never outranked: what its author has pinned or offloaded, or keeps with `versions`, and a pointer's target.
- Nor is a worker's npz, which gets a path of its own (`folders/rules/delivery/collisions.py`).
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
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import NEVER, Out, RankChanged

RANKED_KINDS: Final = tuple(kind.name for kind in KINDS.values() if kind.is_ranked)  # All are built in.
_MAX_LEADING: Final = 2  # the winner, and one version to go back to
_DELAY: Final = 1.0  # seconds to wait, so that one pass handles all records of a save

_Name = tuple[str, str]  # kind and name
_Author = tuple[str, str]  # kind and origin


class _Ranking(NamedTuple):
    """The ranking of one name."""

    leading: tuple[Record, ...] = ()  # the winner, and the next version with other content
    outranked: frozenset[str] = frozenset()  # authors


_UNCONTESTED: Final = _Ranking()


class Ranking:
    """The state machine that ranks the authors of each name, and reports changes with `RankChanged`."""

    def __init__(self, catalog: Catalog, current: Callable[[Record], Record | None]) -> None:
        """`current` returns an artifact's newest record or its fallback; None if the artifact is lost."""
        self._catalog = catalog
        self._current = current
        self._rankings: dict[_Name, _Ranking] = {}  # only for the names with an outranked version
        self._pointers: dict[ArtifactKey, Target] = {}  # the target of each listed pointer
        self._pointer_counts: Counter[Target] = Counter()  # how many of those pointers have each target
        self._lost_files: dict[_Author, set[str]] = {}  # names whose newest version has no living holder
        # The names whose ranking depends on whether an author's save is whole.
        self._dependants: dict[_Author, dict[_Name, None]] = {}
        self._names_to_rank: dict[_Name, None] = {}
        self._due = NEVER

    def restore(self, newest: Record, now: float) -> None:
        """Load one record of the restored catalog, which must be complete."""
        needs_ranking = newest.kind in RANKED_KINDS and (newest.kind, newest.name) not in self._rankings
        is_pointer = target_of(newest) is not None
        if needs_ranking or is_pointer:
            self.on_artifact_changed(newest, now)

    # --- queries ----------------------------------------------------------------------------------

    def is_outranked(self, record: Record) -> bool:
        """Return whether a version's artifact is outranked. An author's older versions share its rank."""
        if not self._rankings:
            return False
        return record.origin in self._ranking_of(record).outranked

    def leading_versions(self, outranked: Record) -> tuple[Record, ...]:
        """Return the versions that outrank this one, the winner first."""
        return self._ranking_of(outranked).leading

    def _ranking_of(self, record: Record) -> _Ranking:
        name = record.name
        if is_bundle(record):
            name = subject_of(name)  # Sidecars follow their file.
        return self._rankings.get((record.kind, name), _UNCONTESTED)

    # --- inputs -----------------------------------------------------------------------------------

    def on_artifact_changed(self, record: Record, now: float) -> Out:
        """Rank a name again, because this artifact has a new record, has ended, or was lost or found."""
        out = Out()
        if record.kind not in RANKED_KINDS:
            is_or_was_pointer = record.key in self._pointers or target_of(record) is not None
            if not is_or_was_pointer:
                return out
        newest = self._catalog.in_memory(record.key.hash) or record
        for target in self._note_pointer(newest):
            out += self._rank(target.kind, target.name)
            out += self._rank(target.kind, f"{target.name}/")  # The target may be a folder.
        if record.kind in RANKED_KINDS and not is_bundle(newest):
            self._note_whether_lost(newest)
            self._schedule_dependants(newest, now)
            out += self._rank(record.kind, record.name)
        return out

    def _note_pointer(self, newest: Record) -> list[Target]:
        """Note what an artifact points to now; return its previous target and its present one."""
        targets = []
        old_target = self._pointers.pop(newest.key, None)
        if old_target is not None:
            self._pointer_counts[old_target] -= 1
            if self._pointer_counts[old_target] == 0:
                del self._pointer_counts[old_target]
            targets.append(old_target)
        target = target_of(self._current_or_newest(newest))
        if target is not None and target.kind in RANKED_KINDS and not self._catalog.unlisted(newest):
            self._pointers[newest.key] = target
            self._pointer_counts[target] += 1
            targets.append(target)
        return targets

    def _note_whether_lost(self, newest: Record) -> None:
        """Update `_lost_files` for one artifact."""
        author = newest.kind, newest.origin
        lost_names = self._lost_files.pop(author, set())
        if self._current(newest) != newest and not self._catalog.unlisted(newest):
            lost_names.add(newest.name)
        else:
            lost_names.discard(newest.name)
        if lost_names:
            self._lost_files[author] = lost_names

    def _schedule_dependants(self, newest: Record, now: float) -> None:
        """Rank the names soon whose saves may have gained or lost this file."""
        author = newest.kind, newest.origin
        dependants = self._dependants.pop(author, None)
        if dependants:
            self._names_to_rank |= dependants
            self._due = min(self._due, now + _DELAY)

    def wake(self, now: float) -> Out:
        """Rank the names again whose saves have changed."""
        names = self._names_to_rank
        self._names_to_rank = {}
        self._due = NEVER
        out = Out()
        for kind, name in names:
            out += self._rank(kind, name)
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due

    # --- ranking ----------------------------------------------------------------------------------

    def _rank(self, kind: str, name: str) -> Out:
        """Rank a name's authors; return a notice for each listed file or bundle whose verdict has changed."""
        catalog = self._catalog
        listed = [
            newest for newest in catalog.unarchived_records_named(kind, name) if not catalog.unlisted(newest)
        ]
        before = self._rankings.pop((kind, name), _UNCONTESTED)
        after = self._ranking_among(listed) if len(listed) > 1 else _UNCONTESTED
        if after.outranked:
            self._rankings[kind, name] = after
        changed_authors = before.outranked.symmetric_difference(after.outranked)
        file_keys = [ArtifactKey(kind, origin, name) for origin in sorted(changed_authors)]
        bundle_keys = [bundle_key(key) for key in file_keys]
        out = Out()
        for key in file_keys + bundle_keys:
            record = catalog.in_memory(key.hash)
            if record is not None and not catalog.unlisted(record):
                out.append(RankChanged(record))
        return out

    def _current_or_newest(self, newest: Record) -> Record:
        """Return an artifact's current version, or its newest record if the artifact is lost."""
        return self._current(newest) or newest

    def _ranking_among(self, listed: list[Record]) -> _Ranking:
        """Return the ranking of a name, given the newest record of each of its authors."""
        leading_by_root: dict[bytes, Record] = {}
        outranked = set()
        best_first = sorted(listed, key=lambda newest: precedence(self._current_or_newest(newest)))
        for newest in best_first:
            current = self._current(newest)
            version = current or newest
            is_redundant = len(leading_by_root) == _MAX_LEADING or version.root in leading_by_root
            if is_redundant:
                if not self._is_never_outranked(newest) and not self._is_never_outranked(version):
                    outranked.add(newest.origin)
                continue
            if current is None:
                continue  # A lost version cannot lead.
            if current.attrs.partners:
                # The version was saved with other files. Rank its name again when the author's files change.
                dependants = self._dependants.setdefault((newest.kind, newest.origin), {})
                dependants[newest.kind, newest.name] = None
            if not self._may_lack_partner(current):
                leading_by_root[current.root] = current
        return _Ranking(tuple(leading_by_root.values()), frozenset(outranked))

    def _is_never_outranked(self, record: Record) -> bool:
        """Return whether a version is pinned, offloaded, kept by `versions`, a worker's, or pointed to."""
        attrs = record.attrs
        if attrs.pinned or attrs.offloaded or attrs.last_offloaded or attrs.versions > 1:
            return True
        if self._catalog.is_by_worker(record):
            return True
        if not self._pointer_counts:
            return False
        return Target.of(record.kind, record.name, record.root.hex()) in self._pointer_counts

    def _may_lack_partner(self, record: Record) -> bool:
        """Return whether a file that was saved with this version may be lost, or was never published.

        A record names only a few files of its save, so any lost file of its author counts. A wrong yes costs
        each reader one more version.
        """
        partner_keys = [record.key._replace(name=name) for name in partners_of(record)]
        if not partner_keys:
            return False
        if (record.kind, record.origin) in self._lost_files:
            return True
        return any(self._catalog.get(key) is None for key in partner_keys)
