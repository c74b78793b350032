"""The catalog: the newest record of every artifact in the cluster, and every certificate.

**Admission does not depend on arrival order.** A catalog's contents are a function of the set of records and
certificates ever offered to it. Otherwise two catalogs might never converge.

1. A record needs the certificate that it names, which must belong to this cluster and to the record's origin.
   Until that certificate arrives, the record is refused here and waits in `protocol/catalog/admission.py`.
2. For each artifact, the record with the highest sequence wins. If two records have the same sequence, the
   smaller body hash wins, and the runner-up is kept as proof of equivocation until a higher sequence arrives.
   At the maximum sequence, the origin's later certificate generation wins, then the higher stamp, so that a
   stolen key cannot block a name permanently.
3. At most 200,000 artifacts are kept per origin: those with the smallest key hashes. Unlike "the first
   200,000", this set is independent of arrival order, so two catalogs that exchange their records converge.
   An honest origin checks `room_for` before it publishes and never exceeds the limit.

An artifact is unlisted if its newest record is a withdrawal, has expired, was signed with a retired
certificate, or is outside the author's publishing rights. Its record stays in the catalog, so that catalogs
agree. `unlisted` depends only on the records, their certificates and the authority's retirement orders, which
are replicated with the certificates. The one exception is expiry by age, which depends on `expired_until`,
advanced by each peer's own clock.

A record beyond its signer's rights must not affect any other artifact. So it enters no index (`_reindex`).
Only a query for its own key, the digests and `with_archived` find it.

Unlisted records accumulate, so most of them move to the archive (`content/archive.py`). Queries about one
artifact or name still find them, and the digests still cover them. Only `records` leaves them out.

The caller verifies the signatures of records and certificates before offering them.

`known_certificates.py` keeps the certificates, and `sets.py` the digests by which catalogs are compared.
"""

import heapq
from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from itertools import chain, groupby
from typing import Final

from ringgossip.content.archive import (
    Archive,
    ArchiveEntry,
    ArchiveReason,
    ArchiveStore,
    ArchiveSummary,
    entry_for,
)
from ringgossip.content.batches import is_batch, is_statement
from ringgossip.content.cutoffs import Cutoffs
from ringgossip.content.known_certificates import Certificates
from ringgossip.content.order import precedence
from ringgossip.content.record import (
    EPOCH,
    MAX_SEQUENCE,
    MAX_STAMP,
    ArtifactKey,
    Record,
    is_jsonl_name,
    signer_problem,
)
from ringgossip.content.roots import RootIndex
from ringgossip.content.sets import JOINED, JSONL_GAMES, NDJSON_GAMES, Sets, folders_of, kind_of
from ringgossip.content.steps import Steps
from ringgossip.content.successions import Successions, decision_in
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import allows, allows_kind
from ringgossip.kinds import KINDS

_MAX_SHARED_SEQUENCE: Final = 2**32


class Unlisted(StrEnum):
    """Why a record is not listed; `NO` is falsy. The values appear in JSON, and as refusal codes."""

    NO = ""
    WITHDRAWN = "withdrawn"
    EXPIRED = "expired"
    RETIRED = "retired"
    NOT_PERMITTED = "not_permitted"


class Outcome(Enum):
    """The result of offering a record to the catalog."""

    NEW = auto()  # the first record of its artifact
    NEWER = auto()  # replaced a record with a lower sequence
    KNOWN = auto()  # The record is already held, or repeats an equivocation that is already proven.
    OLDER = auto()  # a record with a higher sequence is held
    EQUIVOCATION = auto()  # the origin signed another record with this sequence (rule 2)
    REFUSED = auto()  # see `Admission.reason`


@dataclass(frozen=True, slots=True)
class Admission:
    """The result of `Catalog.admit`. `reason` explains a refusal."""

    outcome: Outcome
    reason: str | None = None
    crowded: bool = False  # Whether the origin has more artifacts than the catalog keeps per origin.


@dataclass(frozen=True, slots=True)
class CatalogLimits:
    """Size limits of a catalog."""

    # Rule 3. Not a node setting, because it must be the same on every member.
    records_per_origin: int = 200_000


class Catalog:
    """One member's copy of the cluster's records and certificates."""

    def __init__(
        self,
        cluster: str,
        limits: CatalogLimits | None = None,
        kinds: Iterable[str] | None = None,
        store: ArchiveStore | None = None,
    ) -> None:
        """Create an empty catalog for `kinds` (None: all registered kinds)."""
        self.cluster = cluster
        self.archive = Archive(store, self._origin_of)
        self.kinds = tuple(KINDS if kinds is None else kinds)
        self._limits = limits if limits is not None else CatalogLimits()
        self._sets = sets = Sets(self.kinds)
        self._records: dict[str, dict[bytes, Record]] = {kind: {} for kind in self.kinds}
        # Usually one record per name; a table by origin if several origins use the name.
        self._names: dict[str, dict[str, Record | dict[str, Record]]] = {kind: {} for kind in self.kinds}
        self._authored: dict[str, dict[bytes, Record]] = {}  # by origin and key hash
        self._beyond_rights: dict[bytes, Record] = {}  # those of `_records` that are in no index
        self._proofs: dict[bytes, Record] = {}
        self._counts: dict[str, int] = {}
        self._roots: dict[str, RootIndex] = {}  # only for kinds that `with_root` was called with
        self.cutoffs = Cutoffs(self._may_end)
        self.steps = Steps(self)
        self.successions = Successions(self._is_retired, self.with_key_hash)
        self._certificates = certificates = Certificates(cluster, sets, self._on_certificate_added)
        self.expired_until = 0  # Unix seconds; records that expire by then are unlisted
        # Only for origins at their limit: a max-heap of the key hashes of their records.
        self._full: dict[str, list[bytes]] = {}

        # What one part does alone.
        self.added_root = sets.added_root
        self.has_set = sets.has_set
        self.digest = sets.digest
        self.add_certificate = certificates.add
        self.certificate = certificates.get
        self.certificates = certificates.all
        self.certificate_by_hash = certificates.by_hash
        self.joined_by = certificates.joined_by
        self.tokens = certificates.tokens
        self.nodes_of = certificates.nodes_of
        self.newest = certificates.newest
        self.revocation = certificates.revocation
        self.retired = certificates.retired
        self.retired_certificates = certificates.retired_certificates

    def _on_certificate_added(self) -> None:
        self.steps.forget()
        self.successions.forget()

    def _is_retired(self, record: Record) -> bool:
        return self.unlisted(record) in (Unlisted.RETIRED, Unlisted.NOT_PERMITTED)

    def is_enrolled(self, peer: PeerId) -> bool:
        """Return whether a node is known, and has not joined with a token."""
        certificate = self._certificates.get(peer)
        return certificate is not None and certificate.grant is None

    def share_certificates(self, other: Catalog) -> None:
        """Copy another catalog's certificates, for simulations that start with a formed cluster."""
        self._certificates.copy_from(other._certificates)

    # --- digests ----------------------------------------------------------------------------------

    @property
    def root(self) -> bytes:
        """The hash that is piggybacked on probes: see `Sets.root`."""
        return self._sets.root

    def set_of(self, record: Record) -> str:
        """Return the set that an admitted record belongs to."""
        if record.is_folder:
            return folders_of(record.kind)
        if is_jsonl_name(record.kind, record.name) and EPOCH in record.metadata:  # see `sets.py`
            return JSONL_GAMES if record.name.endswith(".jsonl") else NDJSON_GAMES
        signer = self._certificates.get(record.signer)
        return JOINED.get(record.kind, record.kind) if signer and signer.grant is not None else record.kind

    def by_hash(self, set_: str, key_hash: bytes) -> Record | None:
        """Return the record that a digest lists under this key, unless it is archived."""
        return self._records[kind_of(set_)].get(key_hash)

    def with_key_hash(self, key_hash: bytes) -> Record | None:
        """Return the newest record of the artifact with this key hash, whatever its kind."""
        return self.in_memory(key_hash) or self._read(self.archive.find(key_hash))

    def in_memory(self, key_hash: bytes) -> Record | None:
        """Like `with_key_hash`, but return None for an archived record. For work that spans many keys."""
        for records in self._records.values():
            if key_hash in records:
                return records[key_hash]
        return None

    # --- queries ----------------------------------------------------------------------------------

    def __len__(self) -> int:
        return sum(self._counts.values())

    def get(self, key: ArtifactKey) -> Record | None:
        """Return the newest record of an artifact."""
        if key.kind not in self._records:
            return None
        key_hash = key.hash
        return self._records[key.kind].get(key_hash) or self._read(self.archive.find(key_hash))

    def proof(self, key: ArtifactKey) -> Record | None:
        """Return the proof of equivocation, if any: a second record with the held record's sequence."""
        return self._proofs.get(key.hash)

    def records(self, kind: str | None = None) -> Iterator[Record]:
        """Yield the permitted records that are not archived, in arrival order. Do not `admit` meanwhile."""
        for one in self.kinds if kind is None else (kind,):
            records = self._records.get(one, {})
            if self._beyond_rights:
                yield from (records[key_hash] for key_hash in records if key_hash not in self._beyond_rights)
            else:
                yield from records.values()

    def key_hashes(self, kind: str | None = None) -> list[bytes]:
        """Return the key hashes of `records`, for a caller that goes through them in batches."""
        tables = self._records.values() if kind is None else [self._records.get(kind, {})]
        return [key_hash for table in tables for key_hash in table if key_hash not in self._beyond_rights]

    def authored(self, origin: str) -> Mapping[bytes, Record]:
        """Return those of `records` that one node has published, by key hash."""
        return self._authored.get(origin, {})

    def with_archived(self, kind: str | None = None, origin: str | None = None) -> Iterator[Record]:
        """Yield every record, and read the archived ones. Slow: only for a caller that asks for them."""
        in_memory = chain(self.records(kind), self._beyond_rights.values())
        yield from (one for one in in_memory if kind in (None, one.kind) and origin in (None, one.origin))
        selected = self.archive.select(lambda one: kind in (None, one.kind) and origin in (None, one.origin))
        yield from filter(None, map(self._read, selected))

    def names_used(self, origin: str) -> tuple[int, int]:
        """Return how many names an origin has used, ended ones included, and the limit per origin."""
        return self._counts.get(origin, 0), self._limits.records_per_origin

    def is_by(self, origin: str, key_hash: bytes) -> bool:
        """Return whether a node has published an artifact, without reading an archived record."""
        if (record := self.in_memory(key_hash)) is not None:
            return record.origin == origin
        summary = self.archive.find(key_hash)
        return summary is not None and summary.group.origin == origin

    def _scan_keys(self, origin: str) -> Iterator[bytes]:
        for records in self._records.values():
            yield from (key_hash for key_hash, record in records.items() if record.origin == origin)
        yield from (one.key_hash for one in self.archive.select(lambda group: group.origin == origin))

    def unlisted(self, record: Record) -> Unlisted:
        """Return why an artifact's newest record is not listed."""
        # Fast path: this runs for every record, and most clusters have no orders or restricted rights.
        if self._certificates.may_unlist and (signer := self._certificates.get(record.signer)):
            if signer.may is not None and not self.is_permitted(record):
                return Unlisted.NOT_PERMITTED
            order = self._certificates.order_against(signer)
            if order and self._own_unlisted_reason(record) is not Unlisted.EXPIRED:
                return Unlisted.RETIRED
        if record.withdrawn or record.expires_at or record.series:
            return self._own_unlisted_reason(record)
        return Unlisted.NO

    def is_permitted(self, record: Record) -> bool:
        """Return whether an admitted record is within its signer's rights."""
        return allows(self._certificates[record.signer].may, record.kind, record.name) or is_statement(record)

    def _own_unlisted_reason(self, record: Record) -> Unlisted:
        """Return whether a record has expired or is withdrawn, ignoring the signer's status."""
        if 0 < record.expires_at <= self.expired_until or (record.withdrawn and record.attrs.expired):
            return Unlisted.EXPIRED
        if record.withdrawn:
            return Unlisted.WITHDRAWN
        return Unlisted.EXPIRED if self.cutoffs.is_cut_off(record) else Unlisted.NO

    def _may_end(self, carrier: Record, name: str) -> bool:
        signer = self._certificates[carrier.signer]
        return allows(signer.may, carrier.kind, name) and self._certificates.order_against(signer) is None

    def is_rotated_out(self, record: Record) -> bool:
        """Return whether a file of a series was expired by its author's withdrawal, or by a cutoff.

        That is how `newest: N` and mirrors rotate checkpoints. Not every record says so.
        """
        if not record.series or self.unlisted(record) is not Unlisted.EXPIRED or is_batch(record.name):
            return False
        return record.attrs.expired if record.withdrawn else self.cutoffs.is_cut_off(record)

    def hides_older(self, record: Record) -> bool:
        """Return whether an unlisted record keeps earlier authors' versions of its name from counting.

        A user who withdraws a version wants the one before it. One whose file expired by count, or was
        renamed, does not.
        """
        if KINDS[record.kind].live or not (record.withdrawn or record.series):
            return False
        return self.is_rotated_out(record) or self.is_renamed(record)

    def may_hide_others(self, authors: Set[str]) -> bool:
        """Return whether a cutoff or an archived rename of these nodes may hide another's version."""
        withdrawn = (group for group, _ in self.archive.counts() if group.reason is ArchiveReason.WITHDRAWN)
        has_renames = any(group.origin in authors and not KINDS[group.kind].live for group in withdrawn)
        return has_renames or self.cutoffs.is_any_by(authors)

    def is_renamed(self, record: Record) -> bool:
        """Return whether a name is withdrawn only because its file was renamed."""
        return self.unlisted(record) is Unlisted.WITHDRAWN and record.attrs.renamed

    def has_history(self, newest: Record) -> bool:
        """Return whether the older versions of an artifact can be listed, fetched and rolled back to."""
        return not self.unlisted(newest) or self.is_renamed(newest) or self.has_ended_with_history(newest)

    def has_ended_with_history(self, newest: Record) -> bool:
        """Return whether a mirror has ended an artifact, and not its user or a rule of `retention:`."""
        if self.unlisted(newest) is not Unlisted.EXPIRED:
            return False
        last = self.record_governing_history(newest)
        return (last.withdrawn or last is not newest) and bool(last.attrs.undoable or last.attrs.history_from)

    def record_governing_history(self, newest: Record) -> Record:
        """Return the record that governs an artifact's history: the newest, or another trainer's cutoff."""
        if newest.withdrawn or not newest.series or not self.cutoffs.is_cut_off(newest):
            return newest
        others = (other for other in self.named(newest.kind, newest.name) if other.origin != newest.origin)
        return next((other for other in others if other.attrs.cutoff and not other.attrs.newest), newest)

    def is_by_worker(self, record: Record) -> bool:
        """Return whether a version's author may not publish models."""
        signer = self.certificate(record.signer)
        return signer is not None and not allows_kind(signer.may, "models")

    def is_in_history(self, record: Record, newest: Record) -> bool:
        """Return whether holders may keep a version in their trash, given its artifact's newest record."""
        return 0 < newest.attrs.history_from <= record.sequence and self.has_history(newest)

    def signed_by(self, name: str, generation: int | None) -> Iterator[Record]:
        """Yield the listed records of a token's nodes, or of a node up to this generation (None: all)."""
        for origin in self.nodes_of(name):
            for record in self.authored(origin).values():
                signer = self._certificates[record.signer]
                is_of_node = origin == name and (generation is None or signer.generation <= generation)
                is_of_token = signer.grant is not None and signer.grant.token == name
                if (is_of_node or is_of_token) and not self.unlisted(record):
                    yield record

    def is_unlisted(self, key: ArtifactKey) -> bool:
        """Return whether an artifact is known but unlisted, so that no peer relies on a copy of it."""
        newest = self._records.get(key.kind, {}).get(key.hash)
        return self.archive.find(key.hash) is not None if newest is None else bool(self.unlisted(newest))

    def listed(self, kind: str | None = None) -> Iterator[Record]:
        """Like `records`, but skip unlisted records."""
        return (record for record in self.records(kind) if not self.unlisted(record))

    def named(self, kind: str, name: str) -> tuple[Record, ...]:
        """Return the records of all origins that use this name, the latest first."""
        return self._named(kind, name, self.archive.named(kind, name))

    def by_precedence(self, kind: str, name: str) -> tuple[Record, ...]:
        """Like `named`, but leave out the archived records that cannot hide another."""
        hiding = [] if KINDS[kind].live else self.archive.named(kind, name, only_hiding=True)
        return self._named(kind, name, hiding)

    def unarchived_records_named(self, kind: str, name: str) -> Iterable[Record]:
        """Return the records of this name that are not archived, in no order."""
        held = self._names[kind].get(name, {})
        return (held,) if isinstance(held, Record) else tuple(held.values())

    def with_root(self, kind: str, root: bytes) -> list[Record]:
        """Return the records with this content, also ended or lately superseded ones, but no archived ones.

        Only the first call for a kind scans the catalog.
        """
        if kind not in self._roots:
            self._roots[kind] = RootIndex(self.records(kind))
        return self._roots[kind].find(root)

    def _named(self, kind: str, name: str, archived: Iterable[ArchiveSummary] = ()) -> tuple[Record, ...]:
        records = self.unarchived_records_named(kind, name)
        return tuple(sorted((*records, *filter(None, map(self._read, archived))), key=precedence))

    def listed_by_precedence(self, kind: str, name: str) -> list[Record]:
        """Return the listed records of this name that may count, the latest first."""
        found = []
        for record in self.by_precedence(kind, name) if name in self._names[kind] else ():
            if not self.unlisted(record):
                found.append(record)
            elif self.hides_older(record):
                break
        return found

    def latest(self, kind: str, name: str) -> Record | None:
        """Return the record of this name that counts, whether or not a living member holds it."""
        held = self._names[kind].get(name)
        if isinstance(held, Record) and not self.archive.named(kind, name, only_hiding=True):
            return None if self.unlisted(held) else held
        return next(iter(self.listed_by_precedence(kind, name)), None)

    def newer_author(self, record: Record) -> str:
        """Return the other origin whose publication of this name supersedes `record`, or an empty string.

        Live databases never supersede each other, because every node has its own.
        """
        if KINDS[record.kind].live:
            return ""
        latest = self.latest(record.kind, record.name)
        if latest is None and not self.unlisted(record):  # The later one has ended, and still hides it.
            latest = next(filter(self.hides_older, self.by_precedence(record.kind, record.name)), None)
        return "" if latest is None or latest.origin == record.origin else latest.origin

    def conflict(self, kind: str, name: str) -> tuple[Record, Record] | None:
        """Return the latest record and another origin's record with the same stamp, if there is one.

        Equal stamps mean concurrent publications. Live databases never conflict, because every node has its
        own `games.db`.
        """
        if KINDS[kind].live or isinstance(self._names[kind].get(name), Record):
            return None
        records = [record for record in self._named(kind, name) if not self.unlisted(record)]
        if len(records) < 2 or records[0].stamp != records[1].stamp:
            return None
        return records[0], records[1]

    def stamp_after(self, kind: str, name: str) -> int:
        """Return the stamp for the next publication of this name: above all seen, but at most 2**48.

        Withdrawn and expired records count. Records of retired or unauthorised nodes do not, or such a node
        could take the highest stamp permanently.
        """
        stamps = (
            one.stamp
            for one in self._named(kind, name)
            if self.unlisted(one) is not Unlisted.RETIRED and not self._certificates.is_retired(one.signer)
        )
        archived = (
            one.stamp
            for one in self.archive.named(kind, name)
            if not self._certificates.is_retired(one.group.signer)
        )
        return min(max([next(stamps, 0), *archived]) + 1, MAX_STAMP)

    def sequence_after(self, key: ArtifactKey) -> int:
        """Return the sequence of our next publication: above every one seen, whichever store made it.

        A model or npz name has one order across authors. Records of other authors that are not permitted
        or above 2**32 are ignored, so that no one can use up the numbers of a name.
        """
        held = self.get(key)
        highest = 0 if held is None else held.sequence
        if not KINDS[key.kind].live:
            others = [one.sequence for one in self.unarchived_records_named(key.kind, key.name)]
            others += [one.sequence for one in self.archive.named(key.kind, key.name)]
            highest = max([highest, *(other for other in others if other <= _MAX_SHARED_SEQUENCE)])
        return min(highest + 1, MAX_SEQUENCE)

    def would_follow(self, key: ArtifactKey, stamp: int, generation: int) -> bool:
        """Return whether our next publication, with this stamp, would replace the newest record."""
        held = self.get(key)
        if held is None or held.sequence < MAX_SEQUENCE:
            return True
        return (generation, stamp) > self._precedence(held)

    def room_for(self, key: ArtifactKey) -> bool:
        """Return whether the origin can publish this artifact without exceeding its record limit."""
        return self._counts.get(key.origin, 0) < self._limits.records_per_origin or self.get(key) is not None

    # --- the archive ------------------------------------------------------------------------------

    def archive_entry(self, record: Record) -> ArchiveEntry | None:
        """Return what to store in order to archive a record; None if it must stay in memory.

        Cutoffs, receipts and decisions stay, because they affect other records. So do those that only a
        cutoff ends, because its carrier's next version or retirement lists them again.
        """
        key_hash, code = record.key.hash, self.unlisted(record)
        if (
            code in (Unlisted.NO, Unlisted.NOT_PERMITTED)
            or self._records[record.kind].get(key_hash) != record
        ):
            return None
        attrs = record.attrs
        if attrs.cutoff or attrs.receipts or key_hash in self._proofs or record.sequence == MAX_SEQUENCE:
            return None
        if decision_in(record) is not None:
            return None
        if record.withdrawn:
            reason = ArchiveReason.COUNTED_OUT if attrs.expired else ArchiveReason.WITHDRAWN
        elif 0 < record.expires_at <= self.expired_until:
            reason = ArchiveReason.AGED
        elif code is Unlisted.RETIRED:
            reason = ArchiveReason.RETIRED
        else:
            return None
        return entry_for(record, self.set_of(record), reason)

    def move_to_archive(self, record: Record) -> None:
        """Drop a record from memory after its entry was stored, unless it must stay by now."""
        if (entry := self.archive_entry(record)) is not None:
            self._unlink(entry.key_hash, record)
            self.archive.add([entry])

    def restore_archive(self, entries: Iterable[tuple[bytes, bytes, bytes]]) -> None:
        """Load the stored entries. Call this after adding the certificates, and before admitting a record."""
        for _, part in groupby(entries, lambda entry: entry[0][0] >> 4):  # in parts, to limit peak memory
            for set_, run in self.archive.add(part).items():
                self._sets.changing(set_).append(run)
        for group, count in self.archive.counts():
            self._counts[group.origin] = self._counts.get(group.origin, 0) + count
        # A crash may have lost the order that retired them.
        for one in self.archive.select(
            lambda it: it.reason is ArchiveReason.RETIRED and not self._certificates.is_retired(it.signer)
        ):
            self.recall(one.key_hash)

    def set_horizon(self, expired_until: int) -> None:
        """Set `expired_until`, also to an earlier time: archived records that expire later come back."""
        self.expired_until = expired_until
        if expired_until < self.archive.latest_expiry:
            for one in self.archive.select(lambda group: group.reason is ArchiveReason.AGED):
                if one.expires_at > expired_until:
                    self.recall(one.key_hash)
            self.archive.latest_expiry = expired_until

    def recall(self, key_hash: bytes) -> None:
        """Bring a record back into memory if it is archived."""
        if (record := self._read(self.archive.find(key_hash))) is not None:
            self.archive.remove(key_hash)
            self._link(key_hash, record)

    def has_expired(self, summary: ArchiveSummary) -> bool:
        """Return whether an archived record has expired by age or by its author's count."""
        return (
            summary.group.reason is ArchiveReason.COUNTED_OUT or 0 < summary.expires_at <= self.expired_until
        )

    def archived_hash(self, key_hash: bytes) -> bytes | None:
        """Return the hash of an artifact's record if that is archived."""
        summary = self.archive.find(key_hash)
        return None if summary is None else self.digest(summary.group.set).get(key_hash)

    def _read(self, summary: ArchiveSummary | None) -> Record | None:
        """Read an archived record. An unreadable one leaves the catalog, so that peers send it again."""
        if summary is None or (record_hash := self.archived_hash(summary.key_hash)) is None:
            return None
        record = self.archive.read(record_hash)
        if record is not None and record.key.hash == summary.key_hash:
            return record
        origin = summary.group.origin
        self.archive.remove(summary.key_hash)
        self._sets.changing(summary.group.set).remove(summary.key_hash)
        self._counts[origin] -= 1
        self._full.pop(origin, None)
        return None

    def _origin_of(self, signer: PeerId, set_: str) -> str | None:
        certificate = self._certificates.get(signer)
        is_known = self.has_set(set_) and kind_of(set_) in self._records
        return certificate.name if certificate is not None and is_known else None

    # --- admission -------------------------------------------------------------------------------

    def admit(self, record: Record) -> Admission:
        """Offer a record whose signature was verified. Never raises because of the record's contents."""
        if record.kind not in self._records:
            return Admission(Outcome.REFUSED, f"there is no kind {record.kind} here")
        certificate = self._certificates.get(record.signer)
        if certificate is None:
            return Admission(Outcome.REFUSED, "the certificate of its signer is not known here")
        problem = signer_problem(record, self.cluster, certificate)
        if problem is not None:
            return Admission(Outcome.REFUSED, problem)
        key_hash = record.key.hash
        held = self.get(record.key)
        if held is None:
            return self._add(key_hash, record)
        new, old = (record.sequence, *self._precedence(record)), (held.sequence, *self._precedence(held))
        if new >= old and record.hash != held.hash:
            self.recall(key_hash)
        if new > old:
            self._proofs.pop(key_hash, None)
            self._replace(key_hash, held, record)
            return Admission(Outcome.NEWER)
        if new < old:
            return Admission(Outcome.OLDER)
        return self._compare(key_hash, held, record)

    def _precedence(self, record: Record) -> tuple[int, int]:
        """Return the tie-breaker between records at the maximum sequence; (0, 0) for all others."""
        if record.sequence < MAX_SEQUENCE:
            return 0, 0
        return self._certificates[record.signer].generation, record.stamp

    def _compare(self, key_hash: bytes, held: Record, record: Record) -> Admission:
        """Apply rule 2 to two records with the same sequence: keep the two smallest hashes seen."""
        new_hash, held_hash = record.hash, held.hash
        proof = self._proofs.get(key_hash)
        if new_hash == held_hash or (proof is not None and proof.hash <= new_hash):
            return Admission(Outcome.KNOWN)
        if new_hash < held_hash:
            self._proofs[key_hash] = held
            self._replace(key_hash, held, record)
        else:
            self._proofs[key_hash] = record
        return Admission(Outcome.EQUIVOCATION)

    def _add(self, key_hash: bytes, record: Record) -> Admission:
        origin = record.origin
        displaced = None
        count = self._counts.get(origin, 0)
        if count >= self._limits.records_per_origin:
            largest = self._largest_keys(origin)
            last_key = largest[0]
            if key_hash > last_key:
                reason = f"{origin} has more than {self._limits.records_per_origin} artifacts"
                return Admission(Outcome.REFUSED, reason, crowded=True)
            self.recall(last_key)
            if (displaced := self.in_memory(last_key)) is None:  # It was unreadable, which has made room.
                return self._add(key_hash, record)
            self._remove(last_key, displaced)
            heapq.heapreplace_max(largest, key_hash)
        else:
            self._counts[origin] = count + 1
        self._link(key_hash, record)
        self._sets.changing(self.set_of(record)).insert(key_hash, record.hash)
        return Admission(Outcome.NEW, crowded=displaced is not None)

    def _reindex(self, key_hash: bytes, old: Record | None, new: Record | None) -> None:
        """Put `new` in the place of `old` in every index. A record beyond its rights counts as none."""
        if self._beyond_rights.pop(key_hash, None):
            old = None
        if new is not None and not self.is_permitted(new):
            self._beyond_rights[key_hash], new = new, None
        if (changed := new or old) is None:
            return
        kind, name = changed.kind, changed.name
        self.cutoffs.replace(old, new)
        self.steps.replace(old, new)
        self.successions.replace(old, new)
        if kind in self._roots:
            self._roots[kind].replace(old, new)
        held = self._names[kind].get(name, {})
        named = {held.origin: held} if isinstance(held, Record) else held
        authored = self._authored.setdefault(changed.origin, {})
        if new is None:
            del named[changed.origin], authored[key_hash]
        else:
            named[new.origin] = authored[key_hash] = new
        if named:
            self._names[kind][name] = named if len(named) > 1 else next(iter(named.values()))
        else:
            del self._names[kind][name]
        if not authored:
            del self._authored[changed.origin]

    def _link(self, key_hash: bytes, record: Record) -> None:
        self._records[record.kind][key_hash] = record
        self._reindex(key_hash, None, record)

    def _replace(self, key_hash: bytes, held: Record, record: Record) -> None:
        self._records[record.kind][key_hash] = record
        self._reindex(key_hash, held, record)
        before, after = self.set_of(held), self.set_of(record)
        if before != after:
            self._sets.changing(before).remove(key_hash)
        self._sets.changing(after).insert(key_hash, record.hash)

    def _remove(self, key_hash: bytes, record: Record) -> None:
        self._unlink(key_hash, record)
        self._sets.changing(self.set_of(record)).remove(key_hash)
        self._proofs.pop(key_hash, None)

    def _unlink(self, key_hash: bytes, record: Record) -> None:
        del self._records[record.kind][key_hash]
        self._reindex(key_hash, record, None)

    def _largest_keys(self, origin: str) -> list[bytes]:
        """Return a max-heap of the origin's key hashes, built when the origin first reaches its limit."""
        heap = self._full.get(origin)
        if heap is None:
            heap = self._full[origin] = list(self._scan_keys(origin))
            heapq.heapify_max(heap)
        return heap
