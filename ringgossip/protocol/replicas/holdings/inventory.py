"""The inventory: which versions this peer holds, and which of them supersede which.

`Inventory` is the table of our copies by root, which uploads, downloads and the replica map share. Several
versions, names or authors may have the same root.

A reader that skips files of a folder holds a *thin copy* (`content/folders.py`). It is delivered, kept and
removed like any replica, and its chunks are served. But it is never announced or counted: whatever speaks for
this node to others uses `holds_whole` and `whole_sequence`.

`Versions` decides what happens to version 7 of a file when version 8 arrives. 8 becomes visible, and takes
the file's name. 7 is stored as `name@7`, and is one of two things:

- A predecessor, if 8 may lack some of its data: say, a user deleted games from a database.
- Otherwise superseded. It is dropped once it has no claim (`claims.py`).

This file finds the claims that follow from the order of the versions, and from requests for them:

- `LAST_VERSIONS`: it is among the last N versions, which its author has holders keep with `versions: N`.
- `UNDO`: it is a previous version, kept so that `rollback` can undo a bad save (`undo_copies.py`).
- `LEASED`: it was requested in the last ten minutes.

`removal/guard.py` adds the rest, such as pins.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping
from itertools import filterfalse

from ringgossip._base.bit_set import BitSet, full_set
from ringgossip.content.chunks import chunk_count
from ringgossip.content.descent import descent, is_overtaken
from ringgossip.content.folders import Gaps
from ringgossip.content.record import ArtifactKey, Record, publication_of
from ringgossip.content.sidecars import content_id
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.reverted_models import last_versions_of_runs
from ringgossip.protocol.core import NEVER, Cause, Finalise
from ringgossip.protocol.replicas.holdings.claims import Claim, blocking

MAX_SUPERSEDED = 2  # versions of one artifact that stay only because peers are downloading them
LEASE_SECONDS = 600.0  # seconds for which an older version stays after a request for it
_RECHECK_INTERVAL = 5.0  # seconds until we try again to drop a version that the guard has kept
_AT_ONCE = 0.0  # a time in the past, which makes a check due immediately


def _newest_first(records: Iterable[Record]) -> list[Record]:
    return sorted(records, key=lambda record: record.sequence, reverse=True)


class Inventory:
    """The complete roots with their records, and the chunks received so far of roots being downloaded."""

    def __init__(self, *, on_change: Callable[[Record, bool], None] = lambda record, is_held: None) -> None:
        """`on_change` is called with a version and whether it is now held, whenever that changes."""
        self._on_change = on_change
        self._complete: dict[bytes, list[Record]] = {}  # root -> the versions held with that content
        self._gaps: dict[Record, Gaps] = {}  # of the thin copies
        self._series: dict[int, dict[Record, None]] = {}
        self.by_origin: dict[str, dict[Record, None]] = {}  # every version held; do not change it
        self._databases: dict[Record, None] = {}
        self._bytes: Counter[str] = Counter()
        self._bytes_by_origin: dict[str, Counter[str]] = {}
        self.additions = 0  # versions added or completed so far; a cache compares it to notice an arrival
        self.partial: dict[bytes, tuple[Record, BitSet]] = {}  # downloads: root -> (record, chunks received)
        self.previews: dict[ArtifactKey, Record] = {}  # ours, which are served but not held
        # For the roots in `partial`: the chunks that each other peer is known to have, as a bit set.
        self.chunks_at_peers: dict[bytes, Mapping[PeerId, int]] = {}
        # How many jobs (uploads to object storage, extractions) need each version, and so keep it here.
        self.retained: dict[Record, int] = {}
        # The versions that are downloaded in order to be kept as predecessors.
        self.as_predecessors: dict[Record, None] = {}

    def add(self, record: Record) -> None:
        """Add a verified, complete copy of this version."""
        same_content = self._complete.setdefault(record.root, [])
        if record not in same_content:
            same_content.append(record)
            self.additions += 1
            self._add_to_indexes(record)
            self._on_change(record, True)
        self.partial.pop(record.root, None)

    def remove(self, record: Record) -> None:
        """Remove this version."""
        same_content = self._complete.get(record.root)
        if same_content is None or record not in same_content:
            return
        same_content.remove(record)
        self._gaps.pop(record, None)
        self._remove_from_indexes(record)
        self._on_change(record, False)
        if not same_content:
            del self._complete[record.root]

    def _add_to_indexes(self, record: Record) -> None:
        if KINDS[record.kind].rescues_games and not record.is_jsonl:
            self._databases[record] = None
        self.by_origin.setdefault(record.origin, {})[record] = None
        self._bytes[record.kind] += record.size
        self._bytes_by_origin.setdefault(record.origin, Counter())[record.kind] += record.size
        if record.series:
            self._series.setdefault(record.series, {})[record] = None

    def _remove_from_indexes(self, record: Record) -> None:
        self._databases.pop(record, None)
        del self.by_origin[record.origin][record]
        self._bytes[record.kind] -= record.size
        self._bytes_by_origin[record.origin][record.kind] -= record.size
        if not self.by_origin[record.origin]:
            del self.by_origin[record.origin]
            del self._bytes_by_origin[record.origin]
        if record.series:
            del self._series[record.series][record]
            if not self._series[record.series]:
                del self._series[record.series]

    def holds(self, record: Record) -> bool:
        """Return whether this exact version can be read here, perhaps as a thin copy."""
        return record in self._complete.get(record.root, ())

    def set_gaps(self, record: Record, gaps: Gaps | None) -> None:
        """Note what our copy of a version lacks; None if it is whole."""
        was_thin = self._gaps.pop(record, None) is not None
        if gaps is not None:
            self._gaps[record] = gaps
        elif was_thin:
            self.additions += 1

    def gaps_of(self, record: Record) -> Gaps | None:
        """Return what our copy of a version lacks, if it is thin."""
        return self._gaps.get(record)

    def is_thin(self, record: Record) -> bool:
        """Return whether we hold a version without some of its files."""
        return record in self._gaps

    def holds_whole(self, record: Record) -> bool:
        """Like `holds`, but False for a thin copy."""
        return self.holds(record) and not self.is_thin(record)

    def whole_versions(self) -> list[Record]:
        """Like `versions`, without the thin copies."""
        return [record for record in self.versions() if not self.is_thin(record)]

    def holds_content(self, record: Record) -> bool:
        """Return whether any version of the same artifact with the same content is complete here."""
        return any(
            (held.key, held.size, held.chunk_size) == (record.key, record.size, record.chunk_size)
            for held in self._complete.get(record.root, ())
        )

    def complete_record(self, root: bytes) -> Record | None:
        """Return some record whose complete content has this root."""
        return next(filterfalse(self.is_thin, self._complete.get(root, ())), None)

    def with_content(self, root: bytes) -> list[Record]:
        """Return every version held that has this root."""
        return list(self._complete.get(root, ()))

    def of_series(self, series: int) -> list[Record]:
        """Return every version held of a series."""
        return list(self._series.get(series, ()))

    def count(self) -> int:
        """Return the number of versions held."""
        return sum(map(len, self.by_origin.values()))

    def databases(self) -> list[Record]:
        """Return every version held of a database of games."""
        return list(self._databases)

    def bytes_by_kind(self) -> Counter[str]:
        """Return the total size of the versions held."""
        return +self._bytes  # Unary plus copies a `Counter` without its zeros.

    def bytes_of(self, origin: str) -> Counter[str]:
        """Like `bytes_by_kind`, for one author."""
        return +self._bytes_by_origin.get(origin, Counter())

    def versions(self) -> list[Record]:
        """Return every version held, in insertion order of their roots."""
        return [record for records in self._complete.values() for record in records]

    def available_chunks(self, root: bytes) -> tuple[Record, BitSet | None] | None:
        """Return (a record with this root, the chunks held or None for all); None for an unknown root."""
        whole = self.complete_record(root)
        if whole is not None:
            return whole, None
        for preview in self.previews.values():
            if preview.root == root:
                return preview, None
        if root in self.partial or root not in self._complete:
            return self.partial.get(root)
        thin = self._complete[root][0]
        count = chunk_count(thin.size, thin.chunk_size)
        return thin, BitSet.of(count, full_set(count) ^ self._gaps[thin].chunks)


class Versions:
    """The state machine that tracks each artifact's visible version and drops superseded ones."""

    def __init__(
        self,
        inventory: Inventory,
        is_pulled: Callable[[bytes], bool],
        store: bytes = b"",
        is_save_pulled: Callable[[Record], bool] = lambda record: False,
    ) -> None:
        """Start without any versions.

        `is_pulled` returns whether a peer is downloading a root from us, and `is_save_pulled` whether any
        file of a version's save. `store` is the id of our data folder, which our records carry.
        """
        self._inventory = inventory
        self._store = store
        self._is_root_pulled = is_pulled
        self._is_save_pulled = is_save_pulled
        self._visible: dict[ArtifactKey, Record] = {}
        # The other versions held, each with `PREDECESSOR`, `ONLY_ONE_LEFT` or no claim.
        self._older: dict[ArtifactKey, dict[Record, Claim]] = {}
        self._position_cache: dict[ArtifactKey, dict[Record, Claim]] = {}  # see `_position_claims`
        self._predecessor_count = 0
        self._to_check: dict[ArtifactKey, None] = {}  # artifacts with a superseded version to check
        self._leases: dict[Record, float] = {}  # record -> expiry time, earliest first
        self._requested: set[Record] = set()  # leased for a program, and not only for replication
        self._future_predecessors: dict[ArtifactKey, Record] = {}  # see `keep_when_superseded`
        self._relied_on: dict[Record, int] = {}  # predecessor -> the last sequence given to `rely_on`
        self._check_at = NEVER

    def restore(self, holdings: tuple[Record, ...], history: Container[Record] = ()) -> None:
        """Load the store's holdings; older versions are predecessors unless they are in `history`."""
        for record in holdings:
            self._inventory.add(record)
            known = self._visible.get(record.key)
            if known is None or known.sequence < record.sequence:
                self._visible[record.key] = record
        for record in holdings:
            if self._visible[record.key] is not record:
                self._add_older(record, is_predecessor=record not in history, now=_AT_ONCE)

    def visible(self, key: ArtifactKey) -> Record | None:
        """Return the newest complete version held."""
        return self._visible.get(key)

    def held_sequence(self, key: ArtifactKey) -> int:
        """Return the sequence of the newest version held here; 0 if there is none."""
        held = self.visible(key)
        return 0 if held is None else held.sequence

    def visible_whole(self, key: ArtifactKey) -> Record | None:
        """Like `visible`, but None for a thin copy."""
        held = self.visible(key)
        return None if held is None or self._inventory.is_thin(held) else held

    def whole_sequence(self, key: ArtifactKey) -> int:
        """Like `held_sequence`, but 0 for a thin copy."""
        held = self.visible_whole(key)
        return 0 if held is None else held.sequence

    def all_visible(self) -> list[Record]:
        """Return the newest complete version of every artifact held."""
        return list(self._visible.values())

    def held_with_claims(self, key: ArtifactKey) -> dict[Record, Claim]:
        """Return every version of an artifact that is held, the visible one first, each with `claims_on`."""
        return {
            record: claims | self._lease_claim(record)
            for record, claims in self._position_claims(key).items()
        }

    def claims_on(self, record: Record) -> Claim:
        """Return the claims from a version's position and its lease. `Guard.claims` adds all others."""
        return self._position_claims(record.key).get(record, Claim.NONE) | self._lease_claim(record)

    def _lease_claim(self, record: Record) -> Claim:
        """Return `LEASED` if a lease protects this version, and else no claim."""
        if record not in self._leases:
            return Claim.NONE
        # A program's lease always counts. Replication's only protects a version until it is a predecessor.
        if record in self._requested or not self.is_predecessor(record):
            return Claim.LEASED
        return Claim.NONE

    def _position_claims(self, key: ArtifactKey) -> dict[Record, Claim]:
        """Return every held version of an artifact, with the claims that its position gives it.

        The result is cached until the artifact's versions change; do not modify it.
        """
        if key in self._position_cache:
            return self._position_cache[key]
        claims: dict[Record, Claim] = {}
        visible = self._visible.get(key)
        if visible is not None:
            claims[visible] = Claim.NEWEST
        if key not in self._older:
            return claims
        claims |= self._older[key]
        for record in (*self._last_versions(key), *self._latest_predecessors(key)):
            claims[record] |= Claim.LAST_VERSIONS
        for record in self._undo_versions(key):
            claims[record] |= Claim.UNDO
        self._position_cache[key] = claims
        return claims

    def is_predecessor(self, record: Record) -> bool:
        """Return whether a version is kept because its successor may lack some of its data."""
        return self._older.get(record.key, {}).get(record) is Claim.PREDECESSOR

    def has_predecessors(self) -> bool:
        """Return whether any version is kept as a predecessor."""
        return self._predecessor_count > 0

    def predecessors(self) -> list[Record]:
        """Return the older versions that are kept because their successor may lack some of their data."""
        return [record for key in self._older for record in self.predecessors_of(key)]

    def predecessors_of(self, key: ArtifactKey) -> list[Record]:
        """Like `predecessors`, for one artifact."""
        return [held for held, claim in self._older.get(key, {}).items() if claim is Claim.PREDECESSOR]

    def _superseded(self, key: ArtifactKey) -> list[Record]:
        """Return the older versions of an artifact that are not predecessors."""
        return [held for held, claim in self._older.get(key, {}).items() if claim is not Claim.PREDECESSOR]

    def keep_when_superseded(self, record: Record) -> None:
        """Make a version a predecessor when any other replaces it: some of its games were deleted since."""
        self._future_predecessors[record.key] = record

    def cancel_keeping(self, record: Record) -> None:
        """Undo `keep_when_superseded`."""
        if self.is_marked_to_keep(record):
            del self._future_predecessors[record.key]

    def rely_on(self, predecessor: Record, visible: Record) -> None:
        """Note that `visible` will not be kept, as `predecessor` has the games that its successor deletes."""
        self._relied_on[predecessor] = visible.sequence

    def cancel_reliance(self, visible: Record) -> None:
        """Undo `rely_on`, because the visible version was not replaced after all.

        Versions before it may have relied on the same predecessor, so the sequence is lowered, not forgotten.
        """
        for predecessor in self.predecessors_of(visible.key):
            if self._relied_on.get(predecessor) == visible.sequence:
                self._relied_on[predecessor] -= 1

    def is_comparison_stale(self, predecessor: Record, later: Record) -> bool:
        """Return whether games that were found in `later` may by now be only in the predecessor.

        Predecessor 3 is being compared with version 7. Meanwhile version 8 deletes more games, and 7 is not
        kept, because 3 has them (`rely_on`). Removing 3 on the result of that comparison would lose them.
        """
        is_relied_on = self._relied_on.get(predecessor, 0) >= later.sequence
        return is_relied_on and not self.is_predecessor(later)

    def is_marked_to_keep(self, record: Record) -> bool:
        """Return whether `keep_when_superseded` has marked a version as a future predecessor."""
        return self._future_predecessors.get(record.key) == record

    def expect_predecessor(self, record: Record, is_expected: bool = True) -> None:
        """Keep a version as a predecessor when it arrives, also if a newer one is already here."""
        self._inventory.as_predecessors.pop(record, None)
        if is_expected:
            self._inventory.as_predecessors[record] = None

    def is_ours(self, record: Record) -> bool:
        """Return whether this data folder published a version."""
        return record.store == self._store

    def finalise_effect(self, record: Record) -> Finalise:
        """Return the effect that makes a complete download visible, or stores it as a predecessor."""
        return Finalise(
            record,
            keep_predecessor=self.keeps_visible_as_predecessor(record),
            as_predecessor=self._is_late_predecessor(record),
        )

    def _is_late_predecessor(self, record: Record) -> bool:
        """Return whether a version arrives after a newer one, and must still be kept as a predecessor.

        It must if `expect_predecessor` announced it, or if the two are separate files of one name, as when a
        database was recreated. A separate file that is merely leased is not kept, unless the newer one comes
        from another data folder (`is_overtaken`).

        The newer version may be a predecessor itself, if the visible version has been evicted.
        """
        newest = self._visible.get(record.key)
        if newest is None:
            newest = max(self.predecessors_of(record.key), key=lambda held: held.sequence, default=None)
        if newest is None or newest.sequence <= record.sequence:
            return False
        if descent(record, newest).is_separate and record not in self._leases:
            return True
        return is_overtaken(record, newest) or record in self._inventory.as_predecessors

    def retain(self, record: Record) -> None:
        """Keep a version until `release`, even if it is superseded."""
        self._inventory.retained[record] = self._inventory.retained.get(record, 0) + 1

    def release(self, record: Record) -> None:
        """Undo `retain`."""
        jobs = self._inventory.retained.pop(record, 0)
        if jobs > 1:
            self._inventory.retained[record] = jobs - 1

    def kept_older_versions(self) -> list[Record]:
        """Return all predecessors, and the versions that `versions: N` keeps and that are not leased."""
        kept = self.predecessors()
        for key in self._older:
            kept += [record for record in self._last_versions(key) if record not in self._leases]
        return list(filterfalse(self._inventory.is_thin, kept))

    def claimed_versions(self, key: ArtifactKey) -> list[Record]:
        """Return an artifact's claimed or leased versions, not those that only a peer's download keeps."""
        return [
            record
            for record, claims in self._position_claims(key).items()
            if claims or record in self._leases
        ]

    def whole_claimed_versions(self, key: ArtifactKey) -> list[Record]:
        """Like `claimed_versions`, without the thin copies."""
        return list(filterfalse(self._inventory.is_thin, self.claimed_versions(key)))

    def _last_versions(self, key: ArtifactKey) -> list[Record]:
        """Return the superseded versions that the visible version's `attrs.versions` keeps.

        An author has no history of its own: its copy is the user's file, which the next version replaces.
        """
        visible = self._visible.get(key)
        if visible is None or visible.attrs.versions <= 1:
            return []
        attrs = visible.attrs
        # Pinning a version, for example, signs it again with a new sequence. The two are one publication.
        by_publication = {publication_of(visible): visible}
        for record in _newest_first(self._superseded(key)):
            has_ended = record.sequence <= attrs.since
            if not has_ended and not self.is_ours(record):
                by_publication.setdefault(publication_of(record), record)
        last_versions = list(by_publication.values())[: attrs.versions]
        return last_versions[1:]  # The first is the visible version.

    def _latest_predecessors(self, key: ArtifactKey) -> list[Record]:
        """Return the predecessors that `attrs.versions` keeps, even if later versions have all their data."""
        visible = self._visible.get(key)
        if visible is None:
            return []
        latest = _newest_first([*self.predecessors_of(key), visible])[: visible.attrs.versions]
        return [record for record in latest if record is not visible]

    def previous_versions(self) -> list[Record]:
        """Return the versions that have the claim `UNDO`."""
        return [record for key in self._older for record in self._undo_versions(key)]

    def from_earlier_runs(self) -> list[Record]:
        """Return those of `previous_versions` that stay only because their author has restarted."""
        kept_anyway: set[Record] = set()
        for key in self._older:
            kept_anyway.update(self._undo_versions(key, with_runs=False))
        return [record for record in self.previous_versions() if record not in kept_anyway]

    def _undo_versions(self, key: ArtifactKey, *, with_runs: bool = True) -> list[Record]:
        """Return the superseded versions that stay so that `rollback` can undo a bad save.

        There are none unless the author marked the visible version as undoable. Among the versions that we
        received, and whose content differs from the visible one, they are:

        - the latest;
        - the latest from before the author went back to an older file;
        - if `with_runs`, the last from before each of the author's recent restarts.
        """
        visible = self._visible.get(key)
        if visible is None or not visible.attrs.undoable:
            return []
        candidates = _newest_first(held for held in self._superseded(key) if self._can_undo_to(held, visible))
        before_going_back = [held for held in candidates if held.sequence <= visible.attrs.went_back_from]
        previous = candidates[:1] + before_going_back[:1]
        if with_runs:
            previous += last_versions_of_runs([visible, *candidates])
        # `versions: N` usually keeps these already. It may not if the author's machine was replaced, and has
        # published the same content again.
        return [record for record in dict.fromkeys(previous) if record not in self._last_versions(key)]

    def _can_undo_to(self, older: Record, visible: Record) -> bool:
        """Return whether `older` is a replica that has not ended, with other content than `visible`."""
        has_ended = older.sequence <= visible.attrs.since
        if has_ended or self.is_ours(older):
            return False
        return content_id(older) != content_id(visible)

    def lease(self, record: Record, now: float, *, is_requested: bool = True) -> None:
        """Keep an older version for `LEASE_SECONDS` seconds, also if it has yet to arrive.

        `is_requested` is False if replication wants the version, and no program. Such a lease is no longer a
        claim once the version is a predecessor.
        """
        if self.is_ours(record) and self._inventory.holds(record) and record not in self._leases:
            return  # Our own older version cannot be kept: the user's file has been overwritten since.
        self._leases.pop(record, None)  # A renewed lease moves to the end, which keeps them sorted by expiry.
        self._leases[record] = now + LEASE_SECONDS
        if is_requested:
            self._requested.add(record)
        self._check_at = min(self._check_at, now + LEASE_SECONDS)

    def hold_from_trash(self, record: Record, now: float) -> None:
        """Hold and lease a version from the trash. It does not become visible, so it is not delivered."""
        if not self._inventory.holds(record):
            self._inventory.add(record)
            self._add_older(record, is_predecessor=False, now=now)
        self.lease(record, now)

    def is_leased(self, record: Record) -> bool:
        """Return whether a caller has recently requested this exact version."""
        return record in self._leases

    def is_pulled(self, record: Record) -> bool:
        """Return whether a version must stay because a job is reading it, or a peer is downloading it.

        A superseded version also stays while a peer downloads another file of its save. A slow worker gets
        200 shards a few at a time, and can use none of them without the rest, or without their `step.json`.

        Downloads keep at most `MAX_SUPERSEDED` versions of an artifact that have no other claim.
        """
        if record in self._inventory.retained:
            return True
        if not (self._is_root_pulled(record.root) or self._is_rest_of_pulled_save(record)):
            return False
        if self.claims_on(record):
            return True
        # Slow peers could each hold another version of a 50 GB database, and so fill our disk.
        unclaimed = [held for held, claims in self.held_with_claims(record.key).items() if not claims]
        begun = [held for held in unclaimed if self._is_root_pulled(held.root)]
        awaited = [held for held in unclaimed if held not in begun and self._is_rest_of_pulled_save(held)]
        # A file that several saves have in common makes them all seem pulled. The earliest one really is.
        return record in [*reversed(awaited), *begun][-MAX_SUPERSEDED:]

    def _is_rest_of_pulled_save(self, record: Record) -> bool:
        is_superseded = record != self._visible.get(record.key) and not KINDS[record.kind].live
        return is_superseded and bool(record.attrs.partners) and self._is_save_pulled(record)

    def awaits_earlier(self, record: Record) -> bool:
        """Return whether this version must stay for a predecessor that is still being downloaded.

        - A leased version waits for any predecessor of its artifact. We hold 3 and 9, and 4 is arriving. To
          save room, 3 may be reduced to the rows that the next version here lacks, and 4 lacks fewer than 9.
        - An unclaimed version waits for one with the same content, which will share its file.
        """
        expected = self._inventory.as_predecessors
        if record in self._leases:
            return any(coming.key == record.key for coming in expected)
        return any(coming.root == record.root for coming in expected) and not self.claims_on(record)

    def staying_version(self, entry: bytes) -> Record | None:
        """Return the exact version that an entry names, if it is held and not about to be dropped."""
        key_hash = entry[:32]
        sequence = int.from_bytes(entry[32:40], "big")
        root = entry[40:]
        for record in self._inventory.with_content(root):
            if record.key.hash != key_hash or record.sequence != sequence or self._inventory.is_thin(record):
                continue
            is_superseded = record in self._older.get(record.key, {}) and not self.is_predecessor(record)
            if is_superseded and record not in self._last_versions(record.key):
                return None
            return record
        return None

    def keeps_visible_as_predecessor(self, record: Record) -> bool:
        """Return whether the visible version stays as a predecessor when this one supersedes it.

        It stays if it was marked beforehand, or if `record` may lack some of its data.
        """
        visible = self._visible.get(record.key)
        if visible is None or visible == record or visible.sequence > record.sequence:
            return False
        return self.is_marked_to_keep(visible) or descent(visible, record).may_lack_data

    def replaced_by(self, record: Record) -> list[Record]:
        """Return the versions whose space is freed when `record` arrives, for the accounting of quotas.

        With `versions: 3` and versions 5, 6 and 7 here, 8 frees 5. If the artifact has the same content here
        already, the result is `record` itself, as it needs no new space.
        """
        if self._inventory.holds_content(record):
            return [record]
        visible = self._visible.get(record.key)
        if visible is None or visible.sequence > record.sequence or self.keeps_visible_as_predecessor(record):
            return []
        newest_first = [visible, *self._last_versions(record.key)]
        kept_count = max(0, record.attrs.versions - 1)  # `record` itself is one of the last N versions.
        return newest_first[kept_count:]

    def on_version_completed(self, record: Record, keep: bool, now: float) -> Record | None:
        """Handle a newly completed version: the previous one is superseded, or kept if `keep`.

        Returns the record that it overwrote, if any: of two records with the same sequence (their origin
        equivocated) only one is kept, under the same path.
        """
        old_visible = self._visible.get(record.key)
        self._inventory.add(record)
        if old_visible == record:
            return None
        if self._is_late_predecessor(record):
            self._add_older(record, is_predecessor=True, now=now)
            return None
        if old_visible is not None and old_visible.sequence > record.sequence:
            # It was fetched on request, or finished after a newer one: it is already superseded.
            self._add_older(record, is_predecessor=False, now=now)
            return None

        self._make_visible(record, old_visible)
        if old_visible is None:
            self._set_superseded_claim(record.key, Claim.NONE, now)  # They lose the claim `ONLY_ONE_LEFT`.
            return None
        if old_visible.sequence == record.sequence:
            self._inventory.remove(old_visible)
            return old_visible
        self._add_older(old_visible, is_predecessor=keep, now=now)
        if keep and self._superseded(record.key):
            self._schedule_check(record.key, now)  # The new version may keep a shorter history.
        return None

    def _make_visible(self, record: Record, old_visible: Record | None) -> None:
        """Put `record` in the place of `old_visible`, and note if it must become a predecessor in turn."""
        self._visible[record.key] = record
        self._remove_older(record)
        if old_visible is not None and self.is_marked_to_keep(old_visible):
            del self._future_predecessors[record.key]
        if record in self._inventory.as_predecessors:
            self.keep_when_superseded(record)

    def _add_older(self, record: Record, is_predecessor: bool, now: float) -> None:
        """Enter a version as a predecessor, or as a superseded one that `drop_superseded` will examine."""
        self._remove_older(record)
        older = self._older.setdefault(record.key, {})
        if is_predecessor:
            older[record] = Claim.PREDECESSOR
            self._predecessor_count += 1
        else:
            older[record] = Claim.NONE
            self._schedule_check(record.key, now)

    def _remove_older(self, record: Record) -> None:
        """Take a version out of the older ones if it is there; always void its artifact's cached claims."""
        self._position_cache.pop(record.key, None)
        older = self._older.get(record.key, {})
        claim = older.pop(record, None)
        if claim is Claim.PREDECESSOR:
            self._predecessor_count -= 1
        if not older:
            self._older.pop(record.key, None)

    def _set_superseded_claim(self, key: ArtifactKey, claim: Claim, now: float) -> None:
        """Give all superseded versions of an artifact this claim."""
        self._position_cache.pop(key, None)
        for record in self._superseded(key):
            self._older[key][record] = claim
            if not claim:
                self._schedule_check(key, now)

    def _schedule_check(self, key: ArtifactKey, when: float) -> None:
        """Have `drop_superseded` examine an artifact, at `when` or sooner."""
        self._to_check[key] = None
        self._check_at = min(self._check_at, when)

    def on_copy_lost(self, record: Record, *, let_go: bool = False) -> None:
        """Stop holding a version, because it is damaged or missing or, with `let_go`, was removed on purpose.

        If the visible version is damaged, the superseded ones are the best that we have, and get the claim
        `ONLY_ONE_LEFT`. If it was removed on purpose, they are dropped too.
        """
        key = record.key
        self._inventory.remove(record)
        self._relied_on.pop(record, None)
        self._remove_older(record)
        if self._visible.get(key) == record:
            del self._visible[key]
            claim = Claim.NONE if let_go else Claim.ONLY_ONE_LEFT
            self._set_superseded_claim(key, claim, now=_AT_ONCE)

    def drop_superseded(self, now: float, may_go: Callable[[Record, float], bool]) -> list[Record]:
        """Stop holding the versions that no claim keeps, and return them.

        `may_go` is the guard's verdict. The end of a claim that this class tracks triggers a check. Nothing
        reports the end of the guard's other claims, so we ask it again every `_RECHECK_INTERVAL` seconds.
        """
        if now < self._check_at:
            return []
        self._end_leases(now)
        keys = self._to_check
        self._to_check = {}
        gone: list[Record] = []
        for key in keys:
            for record, claims in self.held_with_claims(key).items():
                if blocking(claims, Cause.SUPERSEDED):
                    continue
                if may_go(record, now):
                    gone.append(record)
                else:
                    self._schedule_check(key, now + _RECHECK_INTERVAL)
        for record in gone:
            self.on_copy_lost(record)
        return gone

    def _end_leases(self, now: float) -> None:
        """Remove the expired leases, queue their artifacts for a check, and wait for the next expiry."""
        expired = [record for record, until in self._leases.items() if until <= now]
        for record in expired:
            del self._leases[record]
            self._requested.discard(record)
            self._to_check[record.key] = None
        self._check_at = next(iter(self._leases.values()), NEVER)

    def drop_overwritten(self, key: ArtifactKey, root: bytes) -> list[Record]:
        """Drop our own superseded publications with this root: their file has been overwritten."""
        stale = [
            record
            for record in self._superseded(key)
            if record.root == root and self.is_ours(record) and record not in self._leases
        ]
        for record in stale:
            self.on_copy_lost(record)
        return stale

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._check_at
