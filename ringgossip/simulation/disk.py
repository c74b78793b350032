"""A simulated disk: the contents of a peer's store, and what a crash can lose.

The disk survives restarts of its peer. Content is symbolic, to keep it cheap: a chunk is its hash, a file is
its manifest, and a damaged chunk is one with the wrong hash. A crash may lose unsynced writes: any subset of
the chunks, and the most recent index entries.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from random import Random

from ringgossip._base.bit_set import bits_of
from ringgossip.content.archive import ArchiveEntry
from ringgossip.content.descent import descent, is_overtaken
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.core import BudgetUsed, KeyStep, Restored
from ringgossip.protocol.policy.persisted_flags import ASKED, EVICTED

# As in `storage/`: the minimum size at which a receiver keeps a spare (an old version used as a delta base),
# and the fraction of the disk that spares must leave free.
_MIN_SPARE_BYTES = 4 * 2**20
_MIN_FREE_FRACTION = 0.1


@dataclass(frozen=True, slots=True)
class DiskTimes:
    """Disk latencies in seconds, throughput, and capacity in bytes."""

    read: float = 0.0002
    write: float = 0.0005
    sync: float = 0.004
    bytes_per_second: float | None = 500e6
    sync_interval: float = 1.0  # Max delay before received records and chunks are synced in one batch.
    capacity: int | None = None

    def transfer(self, length: int) -> float:
        """Return the seconds to read or write `length` bytes, without the latency."""
        return length / self.bytes_per_second if self.bytes_per_second else 0.0


@dataclass(slots=True)
class Holding:
    """A complete, visible copy at `path`. If it is the user's own file, the store never deletes it."""

    record: Record
    path: str
    of_user: bool
    is_predecessor: bool = False
    synced: bool = False  # True once the copy is synced to disk, so that it survives a crash.
    is_source: bool = False  # It was published here, not downloaded.
    # The user replaced or deleted the file, which lasts only while the peer has it open.
    unlinked: bool = False


@dataclass(slots=True)
class Partial:
    """A partial download, with bitmaps of the chunks written (`have`) and synced."""

    record: Record
    manifest: Manifest
    have: int = 0
    synced: int = 0


@dataclass(slots=True)
class Disk:
    """One peer's store and its user's files."""

    times: DiskTimes
    store: bytes = b""
    games: dict[bytes, frozenset[int]] = field(default_factory=dict)  # of each database, by content
    records: dict[ArtifactKey, Record] = field(default_factory=dict)
    archived: dict[bytes, tuple[Record, ArchiveEntry]] = field(default_factory=dict)  # by record hash
    certificates: dict[bytes, None] = field(default_factory=dict)
    spent: BudgetUsed = field(default_factory=BudgetUsed)
    # The latest signed order for a new gossip key, and the rotation step that this peer has reached.
    keys: tuple[bytes, KeyStep] = (b"", KeyStep.END)
    flags: dict[tuple[ArtifactKey, str], int] = field(default_factory=dict)
    manifests: dict[bytes, Manifest] = field(default_factory=dict)
    holdings: dict[tuple[ArtifactKey, int], Holding] = field(default_factory=dict)
    partials: dict[bytes, Partial] = field(default_factory=dict)
    reserved: dict[bytes, int] = field(default_factory=dict)
    user_files: dict[str, bytes] = field(default_factory=dict)  # path -> root of what the user wrote
    damaged: dict[tuple[bytes, int], bytes] = field(default_factory=dict)  # (root, index) -> actual hash
    lost: dict[tuple[ArtifactKey, int], None] = field(default_factory=dict)  # copies lost to faults
    tearing: bool = False  # The next crash leaves torn (partly written) chunks.
    ignores_sync: bool = False  # Syncs report success but do nothing.
    is_busy: bool = False  # Its syncs are so slow that downloads wait for them before they can begin.
    write_error: str | None = None  # Every write fails with this reason while it is set.
    unreadable: bool = False  # Every read fails while this is set.
    false_chunks: float = 0.0  # The fraction of chunks that a Byzantine peer serves with wrong bytes.
    marker_id: str = ""  # of the bucket that this peer has used
    # Each artifact's spare: an old version that is kept as a delta base.
    previous: dict[ArtifactKey, Manifest] = field(default_factory=dict)
    _by_root: dict[bytes, dict[tuple[ArtifactKey, int], Holding]] = field(default_factory=dict)
    _by_key: dict[ArtifactKey, dict[int, Holding]] = field(default_factory=dict)
    _staged: dict[bytes, list[tuple[str, bool]]] = field(default_factory=dict)  # root -> (path, of_user)
    _by_hash: dict[bytes, tuple[bytes, int]] = field(default_factory=dict)
    _journal: list[Callable[[], object]] = field(default_factory=list)  # undo log of unsynced writes

    # --- starting, syncing, crashing ---------------------------------------------------

    def open(self, generator: Random) -> Restored:
        """Return the persisted state, creating the store if it does not exist."""
        fresh = not self.store
        if fresh:
            self.store = generator.getrandbits(64).to_bytes(8, "big")
        self.reserved.clear()
        for holding in [holding for holding in self.holdings.values() if holding.unlinked]:
            self.lose(holding.record)
            if holding.path not in self.user_files:  # What its author deleted is not downloaded again.
                before = self.flags.get((holding.record.key, EVICTED), 0)
                self._set_flag(holding.record.key, EVICTED, max(before, holding.record.sequence))
                self._set_flag(holding.record.key, ASKED, 0)
        held = [self.holdings[version] for version in sorted(self.holdings)]
        return Restored(
            self.store,
            fresh,
            tuple(record for record in self.records.values() if record.hash not in self.archived),
            tuple(self.certificates),
            tuple(holding.record for holding in held),
            tuple((key, flag, sequence) for (key, flag), sequence in self.flags.items()),
            self.spent,
            keys=self.keys,
            history=frozenset(holding.record for holding in held if not holding.is_predecessor),
            archive=self,
        )

    def sync(self) -> None:
        """Make all writes so far durable."""
        if self.ignores_sync:
            return
        if self._journal:
            for holding in self.holdings.values():
                holding.synced = True
        self._journal.clear()
        for partial in self.partials.values():
            partial.synced = partial.have

    @property
    def unsynced(self) -> bool:
        """Whether a crash could lose any writes."""
        return bool(self._journal) or any(part.have != part.synced for part in self.partials.values())

    def crash(self, generator: Random, *, lose_unsynced: bool) -> None:
        """Simulate a crash. With `lose_unsynced`, lose random unsynced chunks and recent index entries."""
        self._staged.clear()
        if lose_unsynced:
            kept = int(generator.random() * (len(self._journal) + 1))
            for undo in reversed(self._journal[kept:]):
                undo()
            for partial in self.partials.values():
                loose = partial.have & ~partial.synced
                gone = loose & generator.getrandbits(max(1, loose.bit_length()))
                if not self.tearing:
                    partial.have &= ~gone
                for index in bits_of(gone if self.tearing else 0):
                    self.damaged[partial.record.root, index] = b"torn".ljust(32, b"\0")
        self.ignores_sync = False
        self._rehash_partials()
        self.sync()

    def _rehash_partials(self) -> None:
        """Rehash partial downloads after a crash, and discard chunks with the wrong hash."""
        for root, partial in self.partials.items():
            for index in range(partial.manifest.chunk_count):
                if partial.have >> index & 1 and self.damaged.pop((root, index), None) is not None:
                    partial.have &= ~(1 << index)

    def wipe(self) -> None:
        """Empty the store; the user's own files stay."""
        self.lost.update(dict.fromkeys(self.holdings))
        index = (self.records, self.archived, self.certificates, self.flags)
        for table in (*index, self.manifests, self.holdings, self.partials):
            table.clear()
        for more in (self.reserved, self._staged, self._by_hash, self.damaged, self._by_root, self._by_key):
            more.clear()
        self.previous.clear()
        self._journal.clear()
        self.store = b""

    def copy_from(self, other: Disk) -> None:
        """Fill this empty store with the index and the complete copies of another."""
        self.store = other.store
        for table in ("records", "archived", "certificates", "flags", "manifests"):
            getattr(self, table).update(getattr(other, table))
        for holding in other.holdings.values():
            self._hold(replace(holding))
        self.sync()

    # --- index ---------------------------------------------------------------------------

    def stage(self, manifest: Manifest, path: str, of_user: bool) -> None:
        """Register content that this peer is about to publish."""
        self.manifests[manifest.root] = manifest
        self._staged.setdefault(manifest.root, []).append((path, of_user))
        if of_user:
            self.user_files[path] = manifest.root

    def unstage(self, root: bytes, name: str) -> tuple[str, bool] | None:
        """Take the content that was staged for a name; return its path and whether it is the user's file."""
        staged = self._staged.get(root, [])
        found = next((one for one in staged if one[0].endswith(f"/{name}")), None)
        if found is not None:
            staged.remove(found)
        return found

    def change_user_file(self, path: str, root: bytes | None) -> None:
        """Replace a user's file by this content; None deletes it."""
        self.user_files.pop(path, None)
        if root is not None:
            self.user_files[path] = root
        for holding in self.holdings.values():
            if holding.of_user and holding.path == path:
                holding.unlinked = holding.record.root != root

    def put_record(self, record: Record, *, ours: bool) -> None:
        """Write a record. For one of our own, also turn its staged content into a holding, and sync."""
        key, before = record.key, self.records.get(record.key)
        if before is None or before.sequence <= record.sequence:
            self.records[key] = record
            if before is not None and before != record:
                self.archived.pop(before.hash, None)
            self._journal.append(lambda: self._restore_record(key, before))
        if not ours:
            return
        same = [one for one in self._by_key.get(key, {}).values() if one.record.root == record.root]
        if not record.withdrawn and (staged := self.unstage(record.root, record.name)) is not None:
            newest = self.holdings.get((key, self.newest(key)))
            if newest is not None and not newest.of_user and descent(newest.record, record).may_lack_data:
                newest.is_predecessor = True
            unlinked = staged[1] and self.user_files.get(staged[0]) != record.root
            self._hold(Holding(record, *staged, is_source=True, unlinked=unlinked))
        elif not record.withdrawn and same:
            self._hold(replace(same[-1], record=record, is_predecessor=False, synced=False))
        self.sync()

    def archive(self, record: Record, entry: ArchiveEntry) -> bool:
        """Archive a record, unless another has replaced it; return whether it was archived."""
        if self.records.get(record.key) != record:
            return False
        self.archived[record.hash] = record, entry
        self._journal.append(lambda: self.archived.pop(record.hash, None))
        return True

    def entries(self) -> list[ArchiveEntry]:
        """Return the entries of the archive, in the order of the key hashes."""
        return sorted(entry for _, entry in self.archived.values())

    def record(self, record_hash: bytes) -> Record | None:
        """Return an archived record."""
        return self.archived[record_hash][0] if record_hash in self.archived else None

    def _restore_record(self, key: ArtifactKey, before: Record | None) -> None:
        if before is None:
            self.records.pop(key, None)
        else:
            self.records[key] = before

    def put_certificate(self, der: bytes) -> None:
        """Store a certificate."""
        if der not in self.certificates:
            self.certificates[der] = None
            self._journal.append(lambda: self.certificates.pop(der, None))

    def put_flag(self, key: ArtifactKey, flag: str, sequence: int) -> None:
        """Store a flag of an artifact; sequence 0 clears it."""
        before = self.flags.get((key, flag), 0)
        self._journal.append(lambda: self._set_flag(key, flag, before))
        self._set_flag(key, flag, sequence)

    def _set_flag(self, key: ArtifactKey, flag: str, sequence: int) -> None:
        if sequence:
            self.flags[key, flag] = sequence
        else:
            self.flags.pop((key, flag), None)

    # --- space -----------------------------------------------------------------------------

    @property
    def used(self) -> int:
        """Bytes used by the store's copies or reserved for downloads. Spares count as free."""
        ours = {held.record.root: held.record.size for held in self.holdings.values() if not held.of_user}
        return sum(ours.values()) + sum(self.reserved.values())

    def reserve(self, record: Record) -> str | None:
        """Reserve space for a whole file. Return the reason on failure, otherwise None."""
        if self.write_error is not None:
            return self.write_error
        capacity = self.times.capacity
        if capacity is not None and self.used + record.size > capacity:
            return "no space left on the disk"
        self.reserved[record.root] = record.size
        while self.previous and not self._has_room_for_spares():
            del self.previous[next(iter(self.previous))]
        return None

    def keep_spare(self, record: Record, *, ours: bool) -> None:
        """Keep a version that is about to be dropped as a delta base, if there is enough free space."""
        self.previous.pop(record.key, None)
        manifest = self.manifests.get(record.root)
        if manifest is not None and (ours or record.size >= _MIN_SPARE_BYTES) and self._has_room_for_spares():
            self.previous[record.key] = manifest

    def _has_room_for_spares(self) -> bool:
        if self.times.capacity is None:
            return True
        spares = sum(manifest.size for manifest in self.previous.values())
        return self.used + spares <= (1 - _MIN_FREE_FRACTION) * self.times.capacity

    # --- partial downloads ------------------------------------------------------------------------

    def begin(self, record: Record, manifest: Manifest) -> tuple[int, int]:
        """Open or resume a partial file. Return bitmaps of chunks present and of those copyable locally."""
        partial = self.partials.get(record.root)
        if partial is None:
            partial = self.partials[record.root] = Partial(record, manifest)
        self.manifests[record.root] = manifest
        copying = 0
        for index in range(manifest.chunk_count):
            location = self._by_hash.get(manifest.chunk_hash(index))
            # The same content may be stored under another name.
            elsewhere = location is not None and (location[0] != record.root or self.has(record.root))
            if elsewhere and not partial.have >> index & 1:
                copying |= 1 << index
        return partial.have, copying

    def copy(self, root: bytes, copying: int) -> tuple[int, int]:
        """Copy chunks from other files in the store. Return bitmaps of the copied and the failed chunks."""
        partial = self.partials.get(root)
        copied = 0
        if partial is None or self.write_error is not None:
            return 0, copying
        for index in bits_of(copying):
            hash_ = partial.manifest.chunk_hash(index)
            location = self._by_hash.get(hash_)
            if location is not None and self.read(*location) == hash_:
                copied |= 1 << index
        partial.have |= copied
        return copied, copying & ~copied

    def write(self, root: bytes, index: int) -> str | None:
        """Write one verified chunk. Return the reason on failure, otherwise None."""
        partial = self.partials.get(root)
        if self.write_error is not None:
            return self.write_error
        if partial is None:
            return "the partial file was closed"
        partial.have |= 1 << index
        self.damaged.pop((root, index), None)
        return None

    def abandon(self, root: bytes, keep: bool) -> None:
        """Release the reservation, and delete the partial file unless `keep` is set."""
        self.reserved.pop(root, None)
        if not keep:
            self.partials.pop(root, None)

    def finalise(
        self, record: Record, keep_predecessor: bool, as_predecessor: bool = False
    ) -> tuple[str | None, str]:
        """Make a complete version visible and sync it. Return (path, "") or (None, reason)."""
        if self.write_error is not None:
            return None, self.write_error
        partial = self.partials.get(record.root)
        if partial is None and self._holding_of(record.root) is None:
            return None, "there is no such file in progress"
        if partial is not None and partial.have != (1 << partial.manifest.chunk_count) - 1:
            return None, "the file is not whole"
        self.partials.pop(record.root, None)
        self.reserved.pop(record.root, None)
        path = f"replicas/{record.kind}/{record.origin}/{record.name}"
        if self.newest(record.key) > record.sequence:
            # A newer version arrived first and keeps the plain path, so this one gets a suffix.
            path += f"@{record.sequence}"
        for holding in self._by_key.get(record.key, {}).values():
            if holding.path == path:
                holding.path = f"{path}@{holding.record.sequence}"
        held = (holding.record for holding in self._by_key.get(record.key, {}).values())
        as_predecessor |= any(is_overtaken(record, one) for one in held)
        if keep_predecessor and (newest := self.holdings.get((record.key, self.newest(record.key)))):
            newest.is_predecessor = True
        self._hold(Holding(record, path, of_user=False, is_predecessor=as_predecessor))
        self.sync()
        return path, ""

    # --- complete copies --------------------------------------------------------------------------

    def _hold(self, holding: Holding) -> None:
        record = holding.record
        if (conflicting := self.holdings.get((record.key, record.sequence))) is not None:
            self._remove(conflicting.record)  # Its author signed two contents with one sequence.
        self._journal.append(lambda: self.lose(record))
        self.holdings[record.key, record.sequence] = holding
        self._by_root.setdefault(record.root, {})[record.key, record.sequence] = holding
        self._by_key.setdefault(record.key, {})[record.sequence] = holding
        manifest = self.manifests[record.root]
        for index in range(manifest.chunk_count):
            self._by_hash[manifest.chunk_hash(index)] = (record.root, index)

    def _holding_of(self, root: bytes) -> Holding | None:
        return next(iter(self._by_root.get(root, {}).values()), None)

    def older(self, record: Record) -> Manifest | None:
        """Return the manifest of an artifact's newest complete copy, if its content differs from `record`."""
        held = self._by_key.get(record.key)
        newest = held[max(held)].record if held else None
        return None if newest is None or newest.root == record.root else self.manifests.get(newest.root)

    def versions(self, root: bytes) -> list[Manifest]:
        """Return the manifests of all local versions of the artifact that has this root."""
        whole = self._holding_of(root)
        key = (whole or self.partials[root]).record.key
        held = [self.manifests.get(one.record.root) for one in self._by_key.get(key, {}).values()]
        return [manifest for manifest in (*held, self.previous.get(key)) if manifest is not None]

    def drop(self, record: Record) -> None:
        """Delete a superseded version; the user's own file stays where it is."""
        self._remove(record)
        if self.has(record.root) or record.root in self.partials or self._staged.get(record.root):
            return
        manifest = self.manifests.pop(record.root, None)
        if manifest is None:
            return
        for index in range(manifest.chunk_count):
            hash_ = manifest.chunk_hash(index)
            if self._by_hash.get(hash_, (b"",))[0] == record.root:
                del self._by_hash[hash_]

    def lose(self, record: Record) -> None:
        """Remove a copy that is damaged or missing, and record the loss."""
        self.lost[record.key, record.sequence] = None
        self._remove(record)

    def _remove(self, record: Record) -> None:
        version = (record.key, record.sequence)
        if version in self._by_root.get(record.root, ()):
            del self.holdings[version]
            del self._by_root[record.root][version]
            del self._by_key[record.key][record.sequence]

    def lose_root(self, root: bytes) -> list[Record]:
        """Mark all copies of this content as lost, and return their records."""
        records = [holding.record for holding in self._by_root.get(root, {}).values()]
        for record in records:
            self.lose(record)
        return records

    def newest(self, key: ArtifactKey) -> int:
        """Return the highest sequence of an artifact that is stored complete, or 0."""
        return max(self._by_key.get(key, ()), default=0)

    def has(self, root: bytes) -> bool:
        """Return whether a complete copy of this content is stored under any name."""
        return bool(self._by_root.get(root))

    def holds(self, key: ArtifactKey, sequence: int) -> bool:
        """Return whether a complete copy of this or a later version is stored."""
        return any(number >= sequence for number in self._by_key.get(key, ()))

    def holds_synced(self, key: ArtifactKey, sequence: int) -> bool:
        """Return whether a synced copy of this or a later version is stored."""
        versions = self._by_key.get(key, {})
        return any(number >= sequence and holding.synced for number, holding in versions.items())

    def read(self, root: bytes, index: int) -> bytes | None:
        """Return the actual hash of a stored chunk, or None if it is missing or unreadable."""
        manifest = self.manifests.get(root)
        if manifest is None or index >= manifest.chunk_count or self.unreadable:
            return None
        partial = self.partials.get(root)
        if self._holding_of(root) is None and (partial is None or not partial.have >> index & 1):
            return None
        return self.damaged.get((root, index)) or manifest.chunk_hash(index)

    def missing_game(
        self, record: Record, others: tuple[Record, ...], witness: tuple[int, ...]
    ) -> tuple[int, ...]:
        """Return a game of `record` that `others` lack, or (); with `witness`, look only for that game."""
        games = self.games[record.root].difference(*(self.games.get(other.root, ()) for other in others))
        return tuple(sorted(games.intersection(witness) if witness else games)[:1])

    def belongs_to_user(self, root: bytes) -> bool:
        """Return whether this content is read from the user's own file."""
        holding = self._holding_of(root)
        return holding is not None and holding.of_user
