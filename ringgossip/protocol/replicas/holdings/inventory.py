"""The inventory: which versions this peer holds, and which of them supersede which.

A `Record` describes one version: `key` names the artifact, `origin` is its author, `sequence` the version
number, and `root` the hash of the content. `Inventory` is the table of our copies by root, which uploads,
downloads and the replica map share. Several versions, names or authors may have the same root.

`Versions` decides what happens to version 7 of a file when version 8 arrives. 8 becomes *visible*: it is the
newest complete version here, and takes the file's name. 7 is stored as `name@7`, and is one of two things:

- A *predecessor*, if 8 may lack some of its data: say, a user deleted rows (*games*) from a database.
- Otherwise *superseded*. It is dropped once it has no *claim*, or reason to stay (`claims.py`).

This file finds the claims that follow from the order of the versions, and from requests for them:

- `LAST_VERSIONS`: it is among the last N versions, which its author has holders keep with `versions: N`.
- `UNDO`: it is a *previous version*, kept so that `rollback` can undo a bad save (`history/undo_copies.py`).
- `LEASED`: it was requested in the last ten minutes.

`removal/guard.py` adds the rest, such as pins.
"""

from collections import Counter
from collections.abc import Callable, Container, Mapping

from ringgossip._base.bit_set import BitSet
from ringgossip.content.descent import descent, is_overtaken
from ringgossip.content.record import ArtifactKey, Record, publication_of
from ringgossip.content.sidecars import content_id
from ringgossip.identity import PeerId
from ringgossip.protocol.catalog.going_back import ends_of_runs
from ringgossip.protocol.core import NEVER, Cause, Finalise
from ringgossip.protocol.replicas.holdings.claims import Claim, blocking

MAX_SUPERSEDED = 2  # versions of one artifact that stay only because peers are downloading them
LEASE = 600.0
_RECHECK = 5.0


class Inventory:
    """The complete roots with their records, and the chunks received so far of roots being downloaded."""

    def __init__(self, *, on_change: Callable[[Record, bool], None] = lambda record, is_held: None) -> None:
        """`on_change` is called with a version and whether it is now held, whenever that changes."""
        self._on_change = on_change
        self._complete: dict[bytes, list[Record]] = {}
        self._series: dict[int, dict[Record, None]] = {}
        self.by_origin: dict[str, dict[Record, None]] = {}  # every version held; do not change it
        self._databases: dict[Record, None] = {}
        self._bytes: Counter[str] = Counter()
        self._bytes_by_origin: dict[str, Counter[str]] = {}
        self.additions = 0  # versions added so far; a cache compares it to notice that one has arrived
        self.partial: dict[bytes, tuple[Record, BitSet]] = {}  # downloads: root -> (record, chunks received)
        # For the roots in `partial`: the chunks that each other peer is known to have, as a bit set.
        self.elsewhere: dict[bytes, Mapping[PeerId, int]] = {}
        # How many jobs (uploads to object storage, extractions) need each version, and so keep it here.
        self.retained: dict[Record, int] = {}
        # The versions that are downloaded in order to be kept as predecessors.
        self.as_predecessors: dict[Record, None] = {}

    def add(self, record: Record) -> None:
        """Add a verified, complete copy of this version."""
        records = self._complete.setdefault(record.root, [])
        if record not in records:
            records.append(record)
            self.additions += 1
            if record.kind == "games" and not record.is_jsonl:
                self._databases[record] = None
            self.by_origin.setdefault(record.origin, {})[record] = None
            self._bytes[record.kind] += record.size
            self._bytes_by_origin.setdefault(record.origin, Counter())[record.kind] += record.size
            if record.series:
                self._series.setdefault(record.series, {})[record] = None
            self._on_change(record, True)
        self.partial.pop(record.root, None)

    def remove(self, record: Record) -> None:
        """Remove this version."""
        records = self._complete.get(record.root)
        if records and record in records:
            records.remove(record)
            self._databases.pop(record, None)
            del self.by_origin[record.origin][record]
            self._bytes_by_origin[record.origin][record.kind] -= record.size
            if not self.by_origin[record.origin]:
                del self.by_origin[record.origin], self._bytes_by_origin[record.origin]
            self._bytes[record.kind] -= record.size
            if record.series:
                del self._series[record.series][record]
                if not self._series[record.series]:
                    del self._series[record.series]
            self._on_change(record, False)
            if not records:
                del self._complete[record.root]

    def holds(self, record: Record) -> bool:
        """Return whether this exact version is complete here."""
        return record in self._complete.get(record.root, ())

    def holds_content(self, record: Record) -> bool:
        """Return whether any version of the same artifact with the same content is complete here."""
        return any(
            (held.key, held.size, held.chunk_size) == (record.key, record.size, record.chunk_size)
            for held in self._complete.get(record.root, ())
        )

    def complete(self, root: bytes) -> Record | None:
        """Return some record whose complete content has this root."""
        records = self._complete.get(root)
        return records[0] if records else None

    def with_content(self, root: bytes) -> list[Record]:
        """Return every version held that has this root."""
        return list(self._complete.get(root, ()))

    def of_series(self, series: int) -> list[Record]:
        """Return every version held of a series: names that replace each other, like `step-1`, `step-2`."""
        return list(self._series.get(series, ()))

    def count(self) -> int:
        """Return the number of versions held."""
        return sum(map(len, self.by_origin.values()))

    def databases(self) -> list[Record]:
        """Return every version held of a database of games."""
        return list(self._databases)

    def bytes_by_kind(self) -> Counter[str]:
        """Return the total size of the versions held."""
        return +self._bytes

    def bytes_of(self, origin: str) -> Counter[str]:
        """Like `bytes_by_kind`, for one author."""
        return +self._bytes_by_origin.get(origin, Counter())

    def versions(self) -> list[Record]:
        """Return every version held, in insertion order of their roots."""
        return [record for records in self._complete.values() for record in records]

    def available(self, root: bytes) -> tuple[Record, BitSet | None] | None:
        """Return (a record with this root, the chunks held or None for all); None for an unknown root."""
        whole = self.complete(root)
        if whole is not None:
            return whole, None
        return self.partial.get(root)


class Versions:
    """The state machine that tracks each artifact's visible version and drops superseded ones."""

    def __init__(self, inventory: Inventory, is_pulled: Callable[[bytes], bool], store: bytes = b"") -> None:
        """Start without any versions.

        `is_pulled` returns whether a peer is downloading a root from us. `store` is the id of our data
        folder, which the records that we publish carry.
        """
        self._inventory = inventory
        self._store = store
        self._is_pulled = is_pulled
        self._visible: dict[ArtifactKey, Record] = {}
        # The other versions held, each with `PREDECESSOR`, `ONLY_ONE_LEFT` or no claim.
        self._older: dict[ArtifactKey, dict[Record, Claim]] = {}
        self._positions: dict[ArtifactKey, dict[Record, Claim]] = {}  # the cache of `_by_position`
        self._predecessor_count = 0
        self._unsettled: dict[ArtifactKey, None] = {}  # artifacts with a superseded version to check
        self._leases: dict[Record, float] = {}  # record -> expiry time, earliest first
        self._requested: set[Record] = set()  # leased for a program, and not only for replication
        self._to_keep: dict[ArtifactKey, Record] = {}  # see `keep_when_superseded`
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
                self._add_older(record, is_predecessor=record not in history, now=0.0)

    def visible(self, key: ArtifactKey) -> Record | None:
        """Return the newest complete version held."""
        return self._visible.get(key)

    def all_visible(self) -> list[Record]:
        """Return the newest complete version of every artifact held."""
        return list(self._visible.values())

    def claims(self, key: ArtifactKey) -> dict[Record, Claim]:
        """Return every version of an artifact that is held, the newest first, each with `claims_on`."""
        return {record: claims | self._lease_on(record) for record, claims in self._by_position(key).items()}

    def claims_on(self, record: Record) -> Claim:
        """Return the claims from a version's position and its lease. `Guard.claims` adds all others."""
        return self._by_position(record.key).get(record, Claim.NONE) | self._lease_on(record)

    def _lease_on(self, record: Record) -> Claim:
        # A program's lease always counts. Replication's only protects a version until it is a predecessor.
        is_needed = record in self._leases and (record in self._requested or not self.is_predecessor(record))
        return Claim.LEASED if is_needed else Claim.NONE

    def _by_position(self, key: ArtifactKey) -> dict[Record, Claim]:
        """Return every held version of an artifact, with the claims that its position gives it.

        The result is cached until the artifact's versions change; do not modify it.
        """
        if key in self._positions:
            return self._positions[key]
        visible = self._visible.get(key)
        found = {} if visible is None else {visible: Claim.NEWEST}
        if key not in self._older:
            return found
        found |= self._older[key]
        for record in (*self._last_versions(key), *self._latest_predecessors(key)):
            found[record] |= Claim.LAST_VERSIONS
        for record in self._previous(key):
            found[record] |= Claim.UNDO
        self._positions[key] = found
        return found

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
        return [held for held, claim in self._older.get(key, {}).items() if claim is not Claim.PREDECESSOR]

    def keep_when_superseded(self, record: Record) -> None:
        """Make a version a predecessor when any other replaces it: some of its games were deleted since."""
        self._to_keep[record.key] = record

    def cancel_keeping(self, record: Record) -> None:
        """Undo `keep_when_superseded`."""
        if self.is_to_keep(record):
            del self._to_keep[record.key]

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

    def is_to_keep(self, record: Record) -> bool:
        """Return whether `keep_when_superseded` applies to a version."""
        return self._to_keep.get(record.key) == record

    def expect_predecessor(self, record: Record, is_expected: bool = True) -> None:
        """Keep a version as a predecessor when it arrives, also if a newer one is already here."""
        self._inventory.as_predecessors.pop(record, None)
        if is_expected:
            self._inventory.as_predecessors[record] = None

    def is_ours(self, record: Record) -> bool:
        """Return whether this data folder published a version."""
        return record.store == self._store

    def finalising(self, record: Record) -> Finalise:
        """Return the effect that makes a complete download visible, or stores it as a predecessor."""
        return Finalise(record, self.keeps_visible(record), self._is_late_predecessor(record))

    def _is_late_predecessor(self, record: Record) -> bool:
        """Return whether a version arrives after a newer one, and must still be kept as a predecessor.

        It must if `expect_predecessor` announced it, or if the two are separate files of one name, as when a
        database was recreated. A separate file that is merely leased is not kept, unless the newer one comes
        from another data folder (`is_overtaken`).

        The newer version may be a predecessor itself, if the visible version has been evicted.
        """
        newest = self._visible.get(record.key) or max(
            self.predecessors_of(record.key), key=lambda held: held.sequence, default=None
        )
        if newest is None or newest.sequence <= record.sequence:
            return False
        is_earlier_file = descent(record, newest).is_separate and record not in self._leases
        return is_earlier_file or is_overtaken(record, newest) or record in self._inventory.as_predecessors

    def retain(self, record: Record) -> None:
        """Keep a version until `release`, even if it is superseded."""
        self._inventory.retained[record] = self._inventory.retained.get(record, 0) + 1

    def release(self, record: Record) -> None:
        """Undo `retain`."""
        if (jobs := self._inventory.retained.pop(record, 0)) > 1:
            self._inventory.retained[record] = jobs - 1

    def kept(self) -> list[Record]:
        """Return all predecessors, and the versions that `versions: N` keeps and that are not leased."""
        history = (record for key in self._older for record in self._last_versions(key))
        return [*self.predecessors(), *(record for record in history if record not in self._leases)]

    def held(self, key: ArtifactKey) -> list[Record]:
        """Return an artifact's claimed or leased versions, not those that only a peer's download keeps."""
        return [
            record for record, claims in self._by_position(key).items() if claims or record in self._leases
        ]

    def _last_versions(self, key: ArtifactKey) -> list[Record]:
        """Return the superseded versions that the visible version's `life.versions` keeps.

        An author has no history of its own: its copy is the user's file, which the next version replaces.
        """
        visible = self._visible.get(key)
        if visible is None or visible.life.versions <= 1:
            return []
        life = visible.life
        distinct = {publication_of(visible): visible}
        for record in sorted(self._superseded(key), key=lambda record: -record.sequence):
            if record.store != self._store and record.sequence > life.since:
                # Pinning a version, for example, signs it again with a new sequence. The two count as one.
                distinct.setdefault(publication_of(record), record)
        return list(distinct.values())[1 : life.versions]

    def _latest_predecessors(self, key: ArtifactKey) -> list[Record]:
        """Return the predecessors that `life.versions` keeps, even if later versions have all their data."""
        if (visible := self._visible.get(key)) is None:
            return []
        kept = sorted([*self.predecessors_of(key), visible], key=lambda record: -record.sequence)
        return [record for record in kept[: visible.life.versions] if record is not visible]

    def previous_versions(self) -> list[Record]:
        """Return the versions that have the claim `UNDO`."""
        return [record for key in self._older for record in self._previous(key)]

    def from_earlier_runs(self) -> list[Record]:
        """Return those of `previous_versions` that stay only because their author has restarted."""
        others = {record for key in self._older for record in self._previous(key, with_runs=False)}
        return [record for record in self.previous_versions() if record not in others]

    def _previous(self, key: ArtifactKey, *, with_runs: bool = True) -> list[Record]:
        """Return the superseded versions that stay so that `rollback` can undo a bad save.

        There are none unless the author marked the visible version as undoable. Among the versions that we
        received, and whose content differs from the visible one, they are:

        - the latest;
        - the latest from before the author went back to an older file;
        - if `with_runs`, the last from before each of the author's recent restarts.
        """
        visible = self._visible.get(key)
        if visible is None or not visible.life.undoable:
            return []
        received = (record for record in self._superseded(key) if not self.is_ours(record))
        valid = (record for record in received if record.sequence > visible.life.since)
        different = [record for record in valid if content_id(record) != content_id(visible)]
        different.sort(key=lambda record: -record.sequence)
        abandoned = [record for record in different if record.sequence <= visible.life.went_back_from]
        before_restarts = ends_of_runs([visible, *different]) if with_runs else []
        previous = dict.fromkeys(different[:1] + abandoned[:1] + before_restarts)
        # `versions: N` usually keeps these already. It may not if the author's machine was replaced, and has
        # published the same content again.
        return [record for record in previous if record not in self._last_versions(key)]

    def lease(self, record: Record, now: float, *, is_requested: bool = True) -> None:
        """Keep an older version for `LEASE` seconds, also if it has yet to arrive.

        `is_requested` is False if replication wants the version, and no program. Such a lease is no longer a
        claim once the version is a predecessor.
        """
        if record.store == self._store and self._inventory.holds(record) and record not in self._leases:
            return  # Our own older version cannot be kept: the user's file has been overwritten since.
        self._leases.pop(record, None)
        self._leases[record] = now + LEASE
        if is_requested:
            self._requested.add(record)
        self._check_at = min(self._check_at, now + LEASE)

    def recall(self, record: Record, now: float) -> None:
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

        Downloads keep at most `MAX_SUPERSEDED` versions of an artifact that have no other claim.
        """
        if record in self._inventory.retained:
            return True
        if not self._is_pulled(record.root):
            return False
        if self.claims_on(record):
            return True
        # Slow peers could each hold another version of a 50 GB database, and so fill our disk.
        unclaimed = [held for held, claims in self.claims(record.key).items() if not claims]
        return record in [held for held in unclaimed if self._is_pulled(held.root)][-MAX_SUPERSEDED:]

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

    def stays(self, entry: bytes) -> Record | None:
        """Return the exact version that an entry names, if it is held and not about to be dropped.

        An entry names a version in messages: 32 bytes of key hash, 8 of sequence, and 32 of root.
        """
        for record in self._inventory.with_content(entry[40:]):
            if (record.key.hash, record.sequence) == (entry[:32], int.from_bytes(entry[32:40], "big")):
                is_superseded = self._older.get(record.key, {}).get(record) not in (None, Claim.PREDECESSOR)
                return None if is_superseded and record not in self._last_versions(record.key) else record
        return None

    def keeps_visible(self, record: Record) -> bool:
        """Return whether the visible version stays as a predecessor when this one supersedes it."""
        before = self._visible.get(record.key)
        if before is None or before == record or before.sequence > record.sequence:
            return False
        return self.is_to_keep(before) or descent(before, record).may_lack_data

    def replaced_by(self, record: Record) -> list[Record]:
        """Return the versions whose space is freed when `record` arrives, for the accounting of quotas.

        With `versions: 3` and versions 5, 6 and 7 here, 8 frees 5. If the artifact has the same content here
        already, the result is `record` itself, as it needs no new space.
        """
        if self._inventory.holds_content(record):
            return [record]
        before = self._visible.get(record.key)
        if before is None or before.sequence > record.sequence or self.keeps_visible(record):
            return []
        return [before, *self._last_versions(record.key)][max(0, record.life.versions - 1) :]

    def became_visible(self, record: Record, keep: bool, now: float) -> Record | None:
        """Handle a newly completed version: the previous one is superseded, or kept if `keep`.

        Returns the record that it overwrote, if any: of two records with the same sequence (their origin
        equivocated) only one is kept, under the same path.
        """
        before = self._visible.get(record.key)
        self._inventory.add(record)
        if before == record:
            return None
        is_late = self._is_late_predecessor(record)
        if is_late or (before is not None and before.sequence > record.sequence):
            # It was fetched on request, or finished after a newer one: it is already superseded.
            self._add_older(record, is_late, now)
            return None
        self._visible[record.key] = record
        self._remove_older(record)
        if before is not None and self.is_to_keep(before):
            del self._to_keep[record.key]
        if record in self._inventory.as_predecessors:
            self.keep_when_superseded(record)
        if before is None:
            self._mark(record.key, Claim.NONE, now)  # The older versions lose the claim `ONLY_ONE_LEFT`.
            return None
        if before.sequence == record.sequence:
            self._inventory.remove(before)
            return before
        self._add_older(before, keep, now)
        if keep and self._superseded(record.key):
            self._schedule_check(record.key, now)  # The new version may keep a shorter history.
        return None

    def _add_older(self, record: Record, is_predecessor: bool, now: float) -> None:
        self._remove_older(record)
        self._older.setdefault(record.key, {})[record] = Claim.PREDECESSOR if is_predecessor else Claim.NONE
        self._predecessor_count += is_predecessor
        if not is_predecessor:
            self._schedule_check(record.key, now)

    def _remove_older(self, record: Record) -> None:
        self._positions.pop(record.key, None)
        older = self._older.get(record.key, {})
        self._predecessor_count -= older.pop(record, None) is Claim.PREDECESSOR
        if not older:
            self._older.pop(record.key, None)

    def _mark(self, key: ArtifactKey, claim: Claim, now: float) -> None:
        """Give all superseded versions of an artifact this claim."""
        self._positions.pop(key, None)
        for record in self._superseded(key):
            self._older[key][record] = claim
            if not claim:
                self._schedule_check(key, now)

    def _schedule_check(self, key: ArtifactKey, when: float) -> None:
        """Have `drop_superseded` examine an artifact, at `when` or sooner."""
        self._unsettled[key] = None
        self._check_at = min(self._check_at, when)

    def lost(self, record: Record, *, let_go: bool = False) -> None:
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
            self._mark(key, Claim.NONE if let_go else Claim.ONLY_ONE_LEFT, now=0.0)

    def drop_superseded(self, now: float, may_go: Callable[[Record, float], bool]) -> list[Record]:
        """Stop holding the versions that no claim keeps, and return them.

        `may_go` is the guard's verdict. The end of a claim that this class tracks triggers a check. Nothing
        reports the end of the guard's other claims, so we ask it again every `_RECHECK` seconds.
        """
        if now < self._check_at:
            return []
        self._end_leases(now)
        keys = self._unsettled
        self._unsettled = {}
        gone: list[Record] = []
        for key in keys:
            for record, claims in self.claims(key).items():
                if blocking(claims, Cause.SUPERSEDED):
                    continue
                if may_go(record, now):
                    gone.append(record)
                else:
                    self._schedule_check(key, now + _RECHECK)
        for record in gone:
            self.lost(record)
        return gone

    def _end_leases(self, now: float) -> None:
        for record in [record for record, until in self._leases.items() if until <= now]:
            del self._leases[record]
            self._requested.discard(record)
            self._unsettled[record.key] = None
        self._check_at = next(iter(self._leases.values()), NEVER)

    def drop_overwritten(self, key: ArtifactKey, root: bytes) -> list[Record]:
        """Drop our own superseded publications with this root: their file has been overwritten."""
        stale = [
            record
            for record in self._superseded(key)
            if record.root == root and record.store == self._store and record not in self._leases
        ]
        for record in stale:
            self.lost(record)
        return stale

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._check_at
