"""Decide what this node uploads to the bucket, and when; and when it prunes.

The responsible writer (see `key_holders`) uploads the current version of an artifact, and first pulls it from
the other members if it has to. A database goes up at most once per `interval_seconds`, unless a drain or an
offload is waiting for it. Another writer that holds a version steps in if the responsible one has failed to
get it for a long time. An origin without keys asks the responsible writer, which is how it learns of the
copy. New bases of a database, and its pruning, run beside its patches.

A predecessor that has games of its own is uploaded too, also after a later version. A holder without keys
offers it to a writer.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from ringgossip._base.backoff import Backoff
from ringgossip._base.bounded import put_newest
from ringgossip.config.bucket import Bucket
from ringgossip.content.archive import Summary
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS, kinds_by_rank
from ringgossip.protocol.bucket.access import Access
from ringgossip.protocol.bucket.claims import Claims
from ringgossip.protocol.bucket.contents import Contents
from ringgossip.protocol.bucket.discovery import Discovery
from ringgossip.protocol.bucket.jobs import Cause, Failed, Head, Prune, Rebase, Upload, Uploaded
from ringgossip.protocol.bucket.pruning import MIN_BASES, bases_to_leave, goes_at_expiry
from ringgossip.protocol.bucket.successors import Successors
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.membership.node_metadata import EPOCHS
from ringgossip.protocol.replicas.earlier import is_replicated
from ringgossip.protocol.replicas.inventory import Reason
from ringgossip.protocol.replicas.replica_map import entry_of, version_of
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import HURRY, STORE, BucketWanted, EarlierOffer

TAKEOVER: Final = (
    900.0  # seconds per rank; longer than a scan interval, so that missed news cause no takeover
)
_RECHECK: Final = Backoff(15.0, 600.0)
_AT_ONCE: Final = 4
_LARGE_AT_ONCE: Final = 3  # per kind, so that a new checkpoint never waits behind the bases of databases
_LARGE: Final = 8 * 2**20
_BASES_AT_ONCE: Final = 2
_BASE_RETRY: Final = 600.0
_MAX_STORED: Final = 4096
_BATCH: Final = 200
_PAUSE: Final = 0.01


@dataclass(slots=True)
class _Pending:
    """An artifact whose current version the bucket lacks."""

    since: float  # when the bucket last received any version of it, or we began to wait
    is_urgent: bool = False
    attempts: int = 0
    not_before: float = -NEVER  # after a failure


class Uploads:
    """The state machine for uploads. It also runs on nodes without keys, for their requests."""

    def __init__(
        self,
        context: Context,
        settings: Bucket | None,
        contents: Contents,
        access: Access,
        discovery: Discovery,
        claims: Claims,
        is_caught_up: Callable[[], bool],
    ) -> None:
        """`is_caught_up` returns whether our catalog has been compared with another member's."""
        self._is_caught_up = is_caught_up
        self._settings = settings
        self._me = context.rules.me
        self._name = context.name
        self._catalog = context.catalog
        self._unsent = context.unsent
        self._rules = context.rules
        self._flags = context.flags
        self._versions = context.versions
        self._placement = context.placement
        self._transfer = context.transfer
        self._contents = contents
        self._holders = contents.key_holders
        self._access = access
        self._discovery = discovery
        self._claims = claims
        self._membership = context.membership
        self._pending: dict[bytes, _Pending] = {}  # by key hash
        self._successors = Successors(context.catalog, contents, context.placement.holders)
        self._deferred: dict[bytes, None] = {}  # key hashes that wait for a successor or a target
        self._deadlines = Deadlines()
        self._ready: dict[str, dict[bytes, None]] = {kind: {} for kind in kinds_by_rank()}
        self._running: dict[bytes, Upload | Prune] = {}
        self._beside: dict[bytes, Rebase | Prune] = {}  # jobs that do not hold up a database's uploads
        self._base_at = -NEVER  # the earliest time for a `Rebase`, after one has failed
        self._began: dict[bytes, float] = {}  # database -> when its last upload began; the oldest first
        self._stored: dict[bytes, Record] = {}  # for pruning: the version of a database that we last uploaded
        self._to_prune: dict[bytes, None] = {}
        self._pruned: dict[bytes, int] = {}  # key hash -> the number of bases when we last pruned it
        self._scan: Iterator[Record] | None = None
        self._next_at = -NEVER

    # --- inputs -----------------------------------------------------------------------------------

    def changed(self, record: Record, now: float, urgent: bool = False) -> None:
        """Check an artifact, because its record, our copy or the bucket's has changed."""
        key_hash = record.key.hash
        self._successors.changed(record)
        if self._placement.draining:  # Not for other nodes' new versions, or a drain might never end.
            urgent = urgent or record.origin == self._name or key_hash in self._discovery.damaged
        is_ours = record.origin == self._name or bool(self._versions.predecessors_of(record.key))
        if not self._holders.can_write(record.kind):
            self._forget(record.key)
        elif urgent or is_ours or self._is_writer() or key_hash in self._pending:
            self._pending.setdefault(key_hash, _Pending(now)).is_urgent |= urgent
            self._deadlines.set(("", key_hash), now)

    def progressed(self, record: Record, now: float) -> None:
        """Handle a change of the bucket's newest version of an artifact."""
        if (pending := self._pending.get(record.key.hash)) is not None:
            pending.since, pending.attempts = now, 0
        if pending is not None or self._is_incomplete(record):
            self.changed(record, now)
        while self._deferred:
            self._deadlines.set(("", self._deferred.popitem()[0]), now)

    def hurry_if_ours(self, record: Record, now: float) -> bool:
        """Hurry a version if this node has yet to upload it, or may have to; return whether that is so."""
        settings, newest = self._settings, self._catalog.get(record.key)
        if settings is None or not settings.write or newest is None:
            return False
        if self._discovery.first_read.is_loading():
            return True
        if self._lacking(newest) != record or self._holders.ranked(record, writes=True)[:1] != [self._me]:
            return False
        self.changed(record, now, urgent=True)
        return self._pending[record.key.hash].not_before == -NEVER  # Give up after a failure.

    def rescan(self) -> None:
        """Check every artifact, because the writers have changed."""
        self._scan = iter(list(self._catalog.records())) if self._holders.ours or self._pending else None

    def drain(self, now: float, origin: str | None = None) -> Out:
        """Hurry everything that we hold and the bucket lacks, or only the artifacts of `origin`."""
        out: Out = []
        for record in self._versions.all_visible() if self._holders.ours else ():
            is_covered = origin in (None, record.origin)
            if is_covered and self._is_incomplete(record) and self._holders.can_write(record.kind):
                self._pending.setdefault(record.key.hash, _Pending(now)).is_urgent = True
                out += self._decide(record.key.hash, now)
        return out

    def listed(self, heads: tuple[Head, ...]) -> None:
        """Look for artifacts to prune in the result of a scan."""
        if self._settings is not None and self._settings.prune:
            bases = {head.entry[:32]: head.bases for head in heads}
            self._pruned = {one: count for one, count in self._pruned.items() if bases.get(one) == count}
            for head in heads:
                key_hash = head.entry[:32]
                if key_hash not in self._pruned and self._has_excess(key_hash, head.bases):
                    self._pruned[key_hash], self._to_prune[key_hash] = head.bases, None

    def _has_excess(self, key_hash: bytes, bases: int) -> bool:
        """Return whether the bucket has more whole copies of an artifact than pruning leaves."""
        if (archived := self._catalog.archive.find(key_hash)) is not None:
            return bases > 0 and goes_at_expiry(archived.kind) and self._catalog.has_expired(archived)
        record = self._catalog.in_memory(key_hash)
        return record is not None and bases > (0 if self._is_expired(record) else bases_to_leave(record))

    def done(self, job: Upload | Rebase | Prune, result: Uploaded | Failed | None, now: float) -> Out:
        """Handle the end of a job."""
        record, out = job.record, Out()
        key_hash, text = record.key.hash, f"{record.key.text}@{record.sequence}"
        del (self._beside if self._beside.get(key_hash) is job else self._running)[key_hash]
        is_base = result.is_base if isinstance(result, Uploaded) else isinstance(job, Rebase) and not result
        if is_base and record.sequence > MIN_BASES and self._settings and self._settings.prune:
            self._to_prune[key_hash] = None
        if isinstance(job, Upload) and job.is_earlier and isinstance(result, Uploaded):
            out += self._discovery.uploaded_earlier(record)
        elif isinstance(result, Uploaded):
            out += self._discovery.uploaded(record, now)
            if result.kept is not None:
                out += self._discovery.uploaded_earlier(result.kept)
            if KINDS[record.kind].live and self._settings and self._settings.prune:
                put_newest(self._stored, key_hash, record, _MAX_STORED)
            if result.problem:
                out += self._access.fault(key_hash, f"{result.problem}; {text} was uploaded whole", now)
            if result.needs_base and self._may_rebase(key_hash, now):
                out += self._run(Rebase(record), now)
        elif isinstance(result, Failed):
            self._began.pop(key_hash, None)
            out += self._failed(job, result, now)
        self._versions.release(record)
        self.changed(record, now)
        for one in (key_hash, *self._deferred):
            out += self._decide(one, now)  # at once, so that a drain sees what is left
        return out

    def _may_rebase(self, key_hash: bytes, now: float) -> bool:
        """Return whether to begin a new base now. If not, the next patch asks again."""
        if self._placement.draining or now < self._base_at or key_hash in self._beside:
            return False
        return sum(isinstance(job, Rebase) for job in self._beside.values()) < _BASES_AT_ONCE

    def _failed(self, job: Upload | Rebase | Prune, failed: Failed, now: float) -> Out:
        record, key_hash = job.record, job.record.key.hash
        if isinstance(job, Prune):
            self._pruned.pop(key_hash, None)  # The next scan finds it again.
        elif isinstance(job, Rebase):
            self._base_at = now + _BASE_RETRY
        if failed.cause is Cause.OBJECT:
            return self._discovery.found_damaged(record, failed.reason, now)
        # A user's file that was overwritten during its upload is no fault: the next version follows.
        is_replaced = not record.withdrawn and record not in self._versions.held(record.key)
        if isinstance(job, Upload) and KINDS[record.kind].live and not job.is_urgent:
            is_replaced = False  # The writer of a database without a snapshot may outrun every attempt.
        if failed.is_foreign or (isinstance(job, Upload) and (failed.cause is Cause.BUCKET or is_replaced)):
            return []
        if isinstance(job, Upload) and (pending := self._pending.get(key_hash)) is not None:
            pending.attempts += 1
            pending.not_before = now + _RECHECK.delay(pending.attempts)
        verb = {Upload: "uploaded", Rebase: "uploaded whole", Prune: "pruned"}[type(job)]
        line = f"{record.key.text}@{record.sequence} cannot be {verb}: {failed.reason}"
        return self._access.fault(key_hash, line, now)

    # --- deciding ---------------------------------------------------------------------------------

    def _is_writer(self) -> bool:
        return self._me in self._holders.writers()

    def _is_expired(self, record: Record) -> bool:
        return goes_at_expiry(record.kind) and self._catalog.unlisted(record) is Unlisted.EXPIRED

    def _forget(self, key: ArtifactKey) -> None:
        self._pending.pop(key.hash, None)
        self._ready.get(key.kind, {}).pop(key.hash, None)

    def _lacking(self, newest: Record) -> Record | None:
        """Return the version or withdrawal that the bucket should have and lacks, if any."""
        stored = self._contents.sequence(newest.key)
        if self._catalog.unlisted(newest):
            # Without the withdrawal, a cluster that starts from the bucket would list the artifact again.
            # A cutoff ends other authors' names, so it is needed even if this artifact was never stored.
            is_needed = newest.withdrawn and (stored > 0 or newest.life.cutoff > 0)
            return newest if is_needed and stored < newest.sequence else None
        current = self._placement.current(newest)
        if current is None or stored > current.sequence or self._contents.has(current):
            return self._lacking_earlier(newest)
        return current

    def _kept(self, newest: Record) -> list[Record]:
        """Return the older versions that we hold, and that no later one replaces in the bucket."""
        held, visible = self._versions.predecessors_of(newest.key), self._versions.visible(newest.key)
        held += [visible] if visible is not None and descent(visible, newest).may_lack_data else []
        kept = list(filter(is_replicated, held))
        if self._rules.is_leaving and self._is_writer() and not KINDS[newest.kind].live:
            # Uploads skip superseded versions, so the history may exist only on nodes that are leaving.
            reasons = self._versions.reasons(newest.key)
            known = (*reasons, *self._contents.records(newest.key))
            for one in (one for one, why in reasons.items() if why is Reason.HISTORY):
                later = {other.root for other in known if other.sequence > one.sequence}
                kept += [one] if len(later) < newest.life.versions else []
        return kept

    def _lacking_earlier(self, newest: Record) -> Record | None:
        """Return a kept version that the bucket is not known to have."""
        lacking = (one for one in self._kept(newest) if not self._contents.has_exactly(one))
        return next((one for one in lacking if one.sequence > newest.life.since), None)

    def _is_incomplete(self, record: Record) -> bool:
        newest = self._catalog.get(record.key) or record
        return not self._contents.has(record) or self._lacking_earlier(newest) is not None

    def _is_earlier(self, record: Record) -> bool:
        """Return whether a version would be stored behind one that the bucket has."""
        is_behind = record.sequence <= self._contents.sequence(record.key)
        return is_behind and record != self._catalog.get(record.key)

    def _uploadable(self, lacking: Record) -> Record | None:
        """Return the version that we can upload next. Kept versions go first."""
        if lacking.withdrawn:
            return lacking
        after = max(self._contents.sequence(lacking.key), lacking.life.since)
        visible = self._versions.visible(lacking.key)
        kept = self._kept(self._catalog.get(lacking.key) or lacking)
        if visible is not None and self._successors.has_target(visible) is False:
            # A bucket that never catches up gets the pointer to the checkpoint that it has.
            usable = filter(self._successors.has_target, self._versions.held(lacking.key))
            visible = max(usable, key=lambda one: one.sequence, default=None)
        held = [
            one for one in (*kept, visible) if one is not None and (one.sequence > after or one == lacking)
        ]
        return min(held, key=lambda one: one.sequence, default=None)

    def _decide(self, key_hash: bytes, now: float) -> Out:
        """Queue an artifact for upload, pull it, ask its writer, or set a time to look again."""
        newest, pending = self._catalog.with_key_hash(key_hash), self._pending.get(key_hash)
        if newest is None or pending is None:
            self._pending.pop(key_hash, None)
            return []
        lacking = self._lacking(newest)
        writers = [] if lacking is None else self._holders.ranked(lacking, writes=True)
        if lacking is None or not writers:
            self._forget(newest.key)
            return []
        self._ready[newest.kind].pop(key_hash, None)
        if key_hash in self._running:
            return []
        record, out = self._uploadable(lacking), Out()
        is_early = record is None and self._versions.visible(newest.key) == lacking  # a pointer
        if is_early or (lacking.withdrawn and self._me in writers and self._successors.are_missing(lacking)):
            self._deferred[key_hash] = None
            self._deadlines.set(("", key_hash), now + _RECHECK.delay(1))
            return []
        is_earlier = record is not None and self._is_earlier(record)
        if is_earlier and self._contents.described(key_hash) is None and not pending.attempts:
            pending.attempts += 1  # The bucket usually has it, from the time when it was the newest.
            self._deadlines.set(("", key_hash), now + _RECHECK.delay(pending.attempts))
            return self._discovery.describe(key_hash, now)
        due = NEVER if record is None or self._me not in writers else self._due(record, pending, writers)
        if now >= due and self._claims.claimant(key_hash, now) is None:
            self._ready[newest.kind][key_hash] = None
            return []
        if record is not None and is_earlier:
            out += [] if self._me in writers else self._offer(record, writers)
        elif writers[0] == self._me:
            if record is None and (pending.is_urgent or not self._placement.draining):
                out += self._pull(lacking, now)
        elif record is not None and (pending.is_urgent or newest.origin == self._name):
            out += self._unsent.say(
                writers[0], BucketWanted(HURRY if pending.is_urgent else STORE, entry_of(record))
            )
        if not now < due < NEVER:
            pending.attempts += 1
            due = now + _RECHECK.delay(pending.attempts)
        self._deadlines.set(("", key_hash), due)
        return out

    def _offer(self, record: Record, writers: list[PeerId]) -> Out:
        """Offer an earlier version to the first writer that knows such offers."""
        for peer in writers:
            if (member := self._membership.member(peer)) is not None and EPOCHS in member.facts.abilities:
                return self._unsent.say(peer, EarlierOffer(record.packed, True))
        return []

    def _due(self, record: Record, pending: _Pending, writers: list[PeerId]) -> float:
        """Return when we should upload a version that we hold."""
        assert self._settings is not None
        if self._is_earlier(record):
            rank = 0 if self._placement.draining else writers.index(self._me)
            return max(pending.since + TAKEOVER * rank, pending.not_before)
        interval = (
            self._settings.interval_seconds if KINDS[record.kind].live and not record.withdrawn else 0.0
        )
        if writers[0] == self._me:
            paced = -NEVER if pending.is_urgent else self._began.get(record.key.hash, -NEVER) + interval
            return max(paced, pending.not_before)
        if writers[0] in self._placement.holders(record) and not record.withdrawn:
            return NEVER  # It has the version, and would not advertise itself if the bucket failed it.
        return max(pending.since + interval + TAKEOVER * writers.index(self._me), pending.not_before)

    def _pull(self, record: Record, now: float) -> Out:
        if not self._holders.may_receive(self._me, record):
            return []
        if not self._rules.wanting(record):
            self._rules.ask(record.key, record.sequence)
        return self._transfer.want(record, now)

    def _start(self, now: float) -> Out:
        """Start uploads while slots are free, checkpoints first; prune when there is nothing to upload."""
        out: Out = []
        if not (self._access.writing.works and self._discovery.first_read.is_loaded):
            return out
        for ready in self._ready.values():
            for key_hash in list(islice(ready, _BATCH if len(self._running) < _AT_ONCE else 0)):
                if len(self._running) >= _AT_ONCE:
                    return out
                newest = self._catalog.with_key_hash(key_hash)
                lacking = None if newest is None else self._lacking(newest)
                record = None if lacking is None else self._uploadable(lacking)
                if record is None or (record.withdrawn and self._successors.are_missing(record)):
                    out += self._decide(key_hash, now)
                    ready.pop(key_hash, None)
                elif self._has_slot(record):
                    del ready[key_hash]
                    out += self._upload(record, now)
        while not self._access.count(lambda job: isinstance(job, Prune)):
            idle = (one for one in self._to_prune if one not in self._running and one not in self._beside)
            if not (key_hash := next(idle, b"")):
                break
            del self._to_prune[key_hash]
            out += self._prune(key_hash, now)
        return out

    def _has_slot(self, record: Record) -> bool:
        large = [
            job
            for job in self._running.values()
            if job.record.kind == record.kind and job.record.size > _LARGE
        ]
        return record.size <= _LARGE or len(large) < _LARGE_AT_ONCE

    def _upload(self, record: Record, now: float) -> Out:
        assert self._settings is not None
        key_hash, certificate = record.key.hash, self._catalog.certificate(record.signer)
        assert certificate is not None
        if self._is_earlier(record):
            return self._run(Upload(record, certificate.der, is_earlier=True), now)
        if KINDS[record.kind].live:
            self._began.pop(key_hash, None)
            self._began[key_hash] = now
            while now > self._began[oldest := next(iter(self._began))] + self._settings.interval_seconds:
                del self._began[oldest]
        is_urgent = self._pending[key_hash].is_urgent or self._placement.draining
        if record == self._catalog.get(record.key):
            self._pending[key_hash].is_urgent = False
        previous = self._contents.newest.get(key_hash, b"")
        repair = key_hash in self._discovery.damaged
        kept = tuple(one.sequence for one in self._versions.predecessors_of(record.key))
        return self._run(Upload(record, certificate.der, previous, repair, kept, is_urgent=is_urgent), now)

    def _prune(self, key_hash: bytes, now: float) -> Out:
        newest, entry = self._catalog.with_key_hash(key_hash), self._contents.newest.get(key_hash)
        if newest is None or newest.life.pinned or self._flags.is_pinned(newest.key):
            return []
        if self._holders.ranked(newest, writes=True)[:1] != [self._me]:
            return []
        is_over = self._is_expired(newest) and not self._successors.are_missing(newest)
        if is_over and self._is_caught_up():  # Else its author may have pinned it since.
            return self._run(Prune(newest, expired=True), now)
        # A database that changes every minute is rarely stored in its newest version.
        stored = newest if entry == entry_of(newest) else self._stored.get(key_hash)
        if stored is not None and entry_of(stored) == entry and not self._catalog.unlisted(newest):
            return self._run(Prune(stored, expired=False), now)
        self._pruned.pop(key_hash, None)
        return []

    def _run(self, job: Upload | Rebase | Prune, now: float) -> Out:
        if isinstance(job, Rebase) or (
            isinstance(job, Prune) and KINDS[job.record.kind].live and not job.expired
        ):
            self._beside[job.record.key.hash] = job
        else:
            self._running[job.record.key.hash] = job
        self._versions.retain(job.record)
        return self._access.run(job, now)

    # --- queries and time -------------------------------------------------------------------------

    def awaits_end(self, newest: Record | Summary) -> bool:
        """Return whether the bucket has a version of an artifact, but not the withdrawal that follows it."""
        key_hash = newest.key_hash if isinstance(newest, Summary) else newest.key.hash
        stored = version_of(self._contents.newest.get(key_hash, b""))[0]
        return newest.withdrawn and 0 < stored < newest.sequence

    def is_uploading(self) -> bool:
        """Return whether we have an upload to finish, which a drain waits for."""
        if any(isinstance(job, Upload) for job in self._running.values()):
            return True
        return any(self._ready.values()) and self._access.writing.is_advertised

    def waiting(self) -> int:
        """Return how many artifacts that we track are newer than the bucket's."""
        return len(self._pending)

    def stuck(self, now: float) -> list[Record]:
        """Return the versions that we should upload, but that no setting or right lets this node receive."""
        old = (key_hash for key_hash, one in self._pending.items() if one.attempts and now > one.since + 60)
        records = filter(None, map(self._catalog.with_key_hash, islice(old, _BATCH)))
        return [
            record
            for record in records
            if self._versions.visible(record.key) is None
            and self._holders.ranked(record, writes=True)[:1] == [self._me]
            and not self._holders.may_receive(self._me, record)
        ]

    def advance(self, now: float) -> Out:
        """Decide about the artifacts that are due, in batches, and start what can start."""
        out: Out = []
        if now >= self._next_at:
            work = 0
            if self._scan is not None:
                batch = list(islice(self._scan, 5 * _BATCH))
                self._scan, work = self._scan if batch else None, _BATCH
                for record in batch:
                    if self._is_incomplete(record):
                        self.changed(record, now)
            for _ in range(_BATCH):
                if (name := self._deadlines.pop_due(now)) is None:
                    break
                assert isinstance(name[1], bytes)
                out += self._decide(name[1], now)
                work += 1
            self._next_at = now + _PAUSE if work >= _BATCH else now
        return out + self._start(now)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._next_at if self._scan is not None else max(self._next_at, self._deadlines.next())
