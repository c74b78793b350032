"""Admit records to the catalog if their origin signed them, whichever peer delivers them.

Records arrive from any peer, by rumor or anti-entropy. Known records are skipped immediately. The others wait
in bounded queues until the signer's certificate is available and a worker has verified the signature. The
catalog then accepts or refuses each one, based only on the record itself.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from ringgossip.content.catalog import Catalog, Outcome
from ringgossip.content.record import Record, unpack_record
from ringgossip.errors import PeerMisbehaved
from ringgossip.events import OriginEquivocated
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.protocol.core import Emit, LimitHit, NeedCertificate, Out, VerifyRecords

_MAX_AWAITING = 4_096  # records waiting for a certificate; at most 4 MB
_MAX_CHECKING = 20_000  # records being verified by workers
# Max records from one sender in verification, so that a flood of junk cannot fill the queue.
_MAX_PER_SENDER = 10_000
_BATCH = 200  # signatures per worker job


@dataclass(slots=True)
class Offered:
    """The result of `Admission.offer`."""

    effects: Out
    known: list[bytes]  # 8-byte hash prefixes of the records that were already known
    problem: str | None = None  # the first protocol violation
    skipped: int = 0  # records of kinds that are not known here


@dataclass(slots=True)
class Admitted:
    """The result of a verified batch. `records` lists the new ones as (record, sender, replaced)."""

    records: list[tuple[Record, PeerId, Record | None]]
    refused: list[tuple[PeerId, str]]
    effects: Out
    # Valid records that were not admitted, because the catalog has a later version.
    older: list[Record] = field(default_factory=list)
    tied: list[Record] = field(default_factory=list)  # likewise, but it has another with the same sequence


class Admission:
    """The state machine that verifies records before they enter the catalog."""

    def __init__(self, catalog: Catalog, is_awaited: Callable[[Record], bool] = lambda _: False) -> None:
        """`is_awaited`: whether to verify a record although the catalog has a later one."""
        self._catalog = catalog
        self._is_awaited = is_awaited
        # Records that wait for their signer's certificate, grouped by signer. Each is keyed by hash and
        # signature, so that a copy with a forged signature cannot block the real one.
        self._awaiting: dict[PeerId, dict[bytes, tuple[Record, PeerId]]] = {}
        self._checking: dict[int, tuple[tuple[Record, PeerId], ...]] = {}
        self._checked: dict[bytes, None] = {}  # index of the records in `_checking`
        self._brought: dict[PeerId, int] = {}  # member -> number of its records in verification
        self._awaiting_count = 0
        self._batch = 0
        self._models_until: int | None = None  # the last batch of the models that a member sent first

    def offer(self, packed: tuple[bytes, ...], sender: PeerId, overtake: bool = False) -> Offered:
        """Queue a peer's records for verification; a malformed record does not affect the others.

        With `overtake`, also queue those whose verification is already under way.
        """
        offered = Offered([], [])
        fresh: dict[bytes, tuple[Record, PeerId]] = {}
        share = _MAX_PER_SENDER - self._brought.get(sender, 0)
        room = min(_MAX_CHECKING - len(self._checked), share)
        left_out = False
        for data in packed:
            try:
                record = unpack_record(data)
            except PeerMisbehaved as error:
                offered.problem = offered.problem or str(error)
                continue
            if record.kind not in self._catalog.kinds:
                offered.skipped += 1
                continue
            hash_ = record.hash
            if self._is_known(record, hash_):
                offered.known.append(hash_[:8])
            elif self._catalog.certificate(record.signer) is None:
                self._await(record, hash_ + record.signature, sender)
                offered.effects.append(NeedCertificate(record.signer, sender))
            elif overtake or hash_ + record.signature not in self._checked:
                if len(fresh) < room:
                    fresh[hash_ + record.signature] = (record, sender)
                else:
                    left_out = True
        if left_out and room == share:
            offered.effects.append(LimitHit(sender, "records that it brings at once"))
        offered.effects += self._verify(list(fresh.values()))
        return offered

    def _is_known(self, record: Record, hash_: bytes) -> bool:
        if self._catalog.archived_hash(record.key.hash) == hash_:
            return True
        held = self._catalog.get(record.key)
        if held is None:
            return False
        if held.sequence > record.sequence:
            return not self._is_awaited(record)
        if held.hash == hash_:
            return True
        proof = self._catalog.proof(record.key)
        return proof is not None and proof.hash == hash_

    def _await(self, record: Record, slot: bytes, sender: PeerId) -> None:
        waiting = self._awaiting.setdefault(record.signer, {})
        if slot in waiting:
            return
        waiting[slot] = (record, sender)
        self._awaiting_count += 1
        if self._awaiting_count > _MAX_AWAITING:
            # Drop the oldest, so that records with made-up signers cannot block later ones. Anti-entropy
            # delivers a dropped valid record again.
            signer, oldest = next(iter(self._awaiting.items()))
            del oldest[next(iter(oldest))]
            self._awaiting_count -= 1
            if not oldest:
                del self._awaiting[signer]

    def _verify(self, entries: list[tuple[Record, PeerId]]) -> Out:
        out: Out = []
        for start in range(0, len(entries), _BATCH):
            part = tuple(entries[start : start + _BATCH])
            self._batch += 1
            self._checking[self._batch] = part
            jobs = []
            for record, sender in part:
                self._checked[record.hash + record.signature] = None
                self._brought[sender] = self._brought.get(sender, 0) + 1
                certificate = self._catalog.certificate(record.signer)
                assert certificate is not None
                jobs.append((record, certificate.der))
            out.append(VerifyRecords(self._batch, tuple(jobs)))
        return out

    def certificate_arrived(self, certificate: NodeCertificate) -> Out:
        """Start verifying the records that were waiting for this certificate."""
        waiting = self._awaiting.pop(certificate.peer_id, {})
        self._awaiting_count -= len(waiting)
        out = self._verify(list(waiting.values()))
        if out and self._models_until is not None:
            self._models_until = self._batch
        return out

    def records_verified(self, batch: int, reasons: tuple[str | None, ...]) -> Admitted:
        """Admit the valid records of a batch that a worker has verified."""
        admitted = Admitted([], [], [])
        for (record, sender), reason in zip(self._checking.pop(batch, ()), reasons, strict=False):
            self._checked.pop(record.hash + record.signature, None)
            self._brought[sender] -= 1
            if not self._brought[sender]:
                del self._brought[sender]
            if reason is not None:
                admitted.refused.append((sender, reason))
                continue
            before = self._catalog.get(record.key)
            outcome, why, crowded = self._admit(record)
            if crowded:
                # Blame the origin, not the peer that forwarded the record.
                admitted.effects.append(LimitHit(record.signer, "artifacts that it publishes"))
            if outcome is Outcome.OLDER:
                admitted.older.append(record)
            if outcome is Outcome.EQUIVOCATION:
                admitted.tied += [] if self._catalog.get(record.key) == record else [record]
                if before is not None and before.root != record.root:  # not just a new data folder
                    admitted.effects.append(Emit(OriginEquivocated(record.key.text, record.sequence)))
            if why is not None and not crowded:
                admitted.refused.append((sender, why))
            elif self._catalog.get(record.key) == record and before != record:
                admitted.records.append((record, sender, before))
        return admitted

    def _admit(self, record: Record) -> tuple[Outcome, str | None, bool]:
        try:
            admission = self._catalog.admit(record)
        except PeerMisbehaved as error:
            return Outcome.REFUSED, str(error), False
        reason = admission.reason if admission.outcome is Outcome.REFUSED else None
        return admission.outcome, reason, admission.crowded

    def models_offered(self) -> None:
        """Note that a member has sent all its listed models, ahead of the ended records."""
        if self._models_until is None:
            self._models_until = self._batch

    def has_models(self) -> bool:
        """Return whether those models have been verified."""
        until = self._models_until
        return until is not None and not self._awaiting and all(batch > until for batch in self._checking)

    def waiting(self) -> int:
        """Return how many records wait for a certificate or a worker."""
        return self._awaiting_count + len(self._checked)
