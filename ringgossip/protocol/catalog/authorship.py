"""Publish our own artifacts: assign the sequence and stamp, sign, and persist.

The sequence orders one author's versions of a name, and the *stamp* orders those of different authors. A
record is persisted before it is announced, so a crash cannot give one sequence to two contents. Every record
takes the next sequence. Withdrawals and amendments also reach the artifact's sidecars.

The first scan of a shared folder may find a leftover: say, a model from a rented machine's image. A file that
is older than the source of our own newest version counts as one too.

    what is to be published                            decision                            where
    anything from a new data folder, which may have    wait for one catalog exchange, or   publish
      had a predecessor; any file of a first scan        until alone for ten seconds
    a leftover beside our own version                  publish nothing                     _is_own_leftover
    what our newest record already says                publish nothing                     _same
    the same, saved anew after another author's save   publish it, so that it counts       _same
    anything without a valid right to it               refuse                              _refusal
    a leftover beside another author's version         stamp 0, which displaces nothing    _stamp
    new retention terms, an expiry, or a rename        keep the stamp, and so the winner   _stamp
    anything else                                      a stamp above all known ones        _stamp

Records that arrive later may show that such a decision lacked knowledge. A data folder that was restored from
a backup treats each record that it never wrote like one of an earlier data folder.

    what turns up                                    decision                       where
    a higher sequence of an earlier data folder      publish ours again, above it   on_own_record_received
    the same, but ours is only from the backup       let it stand                   _is_from_backup
    we had ended a file of the first scan earlier    it stays ended, unless a user  _had_ended
                                                       published or pinned it since
    other content under a sequence that we used      sign above it                  on_sequence_conflict
    another author's version, after a blind stamp    correct our stamp, up or down  judge_again
    a later save by a node unaware of ours           give ours stamp 0              on_other_authors_record
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import Descent, descent
from ringgossip.content.order import is_mirrored, is_older, mirror_series
from ringgossip.content.record import (
    NO_ATTRS,
    ArtifactKey,
    Record,
    VersionAttributes,
    anchor_of,
    dropped_protections,
    make_record,
    publication_of,
)
from ringgossip.content.sidecars import bundle_attrs, bundle_key, is_bundle
from ringgossip.errors import UsageError
from ringgossip.events import ProtectionDropped
from ringgossip.identity.certificate import allows
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.drafts import (
    draft_of,
    following,
    has_gone_back,
    is_begun_apart,
    is_clearly_later,
    is_found_again,
    is_leftover,
    restating,
    takes_name_back,
    with_beginning,
    with_epoch,
    with_offload_mark,
)
from ringgossip.protocol.catalog.reverted_models import may_begin_run, replaces_model, warning, with_way_back
from ringgossip.protocol.catalog.rollback import (
    is_ending_by_rollback,
    is_rollback,
    rollback_draft,
    was_rolled_back,
)
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Draft, Emit, Out, Persist, Published, PublishRefused

ALONE = 10.0  # seconds without any other member after which a fresh store may publish
UNHEARD = 60.0  # max seconds after startup that publishing waits for the first catalog exchange
LEFTOVER_STAMP = 0  # The lowest stamp, so an outdated file from the first scan displaces no version.
REPUBLICATION = 0  # the ticket of publications that no user is waiting for
_MAX_WARNINGS = 10
_MAX_TOO_FULL = 1024  # names whose dropped protections are remembered
_WARN_AT = 0.8  # of the limit of names per author
_FEWER_NAMES = "reuse one name (`as:`), publish folders instead of single files, or use a new node name"


@dataclass(slots=True)
class _PublishQueue:
    """The publication queue of one artifact; one record is written at a time."""

    writing: tuple[int, Record] | None = None
    requested: Draft | None = None  # the draft of that record, before it inherited anything
    waiting: deque[Draft] = field(default_factory=deque)


class _TooFull(NamedTuple):
    """The latest record of a name that had no room for some protections, and all that were dropped so far."""

    record: Record
    losses: tuple[str, ...]


class Authorship:
    """The state machine that numbers and signs our publications."""

    def __init__(
        self,
        context: Context,
        *,
        store: bytes,
        fresh: bool,
        with_terms: Callable[[Draft], Draft] = lambda draft: draft,
        is_reading: Callable[[str, str], bool] = lambda kind, name: False,
        has_token_expired: Callable[[float], bool] = lambda now: False,
        may_be_routine: Callable[[Record, Record], bool] = lambda previous, record: False,
        persisting: Callable[[Record], Out] = lambda record: [Persist(record)],
    ) -> None:
        """`with_terms` applies our `retention:` to a new version.

        `is_reading(kind, name)` returns whether the first read of the bucket may still find that name.
        """
        self._has_token_expired = has_token_expired
        self._persisting = persisting
        self._may_be_routine = may_be_routine
        self._is_expired = False  # as of the latest draft
        self._is_reading = is_reading
        self._unread: list[Draft] = []  # drafts that wait for that
        self._flags = context.flags
        self._with_terms = with_terms
        # What we published while the catalog may have lacked other authors' versions; None once it is known.
        self._blind: dict[ArtifactKey, None] | None = {}
        self._wall = context.clock.wall
        self._cluster = context.cluster
        self._signer = context.signer
        self._store = store
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._membership = context.membership
        self._fresh = fresh
        self._too_full: dict[ArtifactKey, _TooFull] = {}
        self.is_past_first_exchange = False  # The first exchange has ended, or we stopped waiting for it.
        self._started = context.started_at
        self._alone_since = context.started_at
        self._held_back: deque[Draft] = deque()
        self._resumed: dict[ArtifactKey, int] = {}  # each `resumed_at` that we have set since the start
        self._gone_back: dict[ArtifactKey, None] = {}
        self._queues: dict[ArtifactKey, _PublishQueue] = {}

    @property
    def ready(self) -> bool:
        """Whether publishing is allowed; a fresh store first waits for one catalog exchange."""
        return self.is_past_first_exchange or not self._fresh

    def publish(self, draft: Draft, now: float) -> Out:
        """Number, sign and persist a publication."""
        needs_catalog = self._fresh or (draft.attrs.preexisting and not draft.amends)
        if needs_catalog and (not self.is_past_first_exchange or self._is_reading(draft.kind, draft.name)):
            if len(self._held_back) + len(self._unread) >= 100_000:
                reason = "too many publications wait for the first exchange"
                return [PublishRefused(draft.ticket, reason, again=True)]
            (self._unread if self.is_past_first_exchange else self._held_back).append(draft)
            return self.wake(now)
        self._is_expired = self._has_token_expired(now)
        if not draft.attrs.published_at:
            draft = replace(draft, attrs=draft.attrs._replace(published_at=int(1000 * self._wall(now))))
        key = ArtifactKey(draft.kind, self._signer.certificate.name, draft.name)
        queue = self._queues.setdefault(key, _PublishQueue())
        queue.waiting.append(with_offload_mark(draft))
        return self._write_next(key, queue)

    def amend(self, ticket: int, record: Record, attrs: VersionAttributes, now: float) -> Out:
        """Give our newest version of an artifact the retention terms of `attrs`."""
        out = self.publish(replace(draft_of(ticket, record), attrs=attrs, amends=True), now)
        if (bundle := self._bundle_of(record.key)) is not None:
            out += self.amend(REPUBLICATION, bundle, bundle_attrs(bundle.attrs, attrs), now)
        return out

    def pin(self, ticket: int, record: Record, pinned: bool, now: float) -> Out:
        """Sign that our newest version is pinned, or no longer is.

        A version that only its pin has kept expires at once, so the bucket never stores the amendment. A
        cluster that starts from the bucket would keep it pinned forever. So we also sign its tombstone.
        """
        attrs = record.attrs._replace(pinned=pinned)
        is_by_count = self._catalog.cutoffs.ends_by_count(record, attrs)
        is_due = is_by_count or 0 < attrs.expires_at <= self._catalog.expired_until
        must_end = is_due and not (self._catalog.unlisted(record) or self.is_busy(record.key))
        out = self.amend(ticket, record, attrs, now)
        if must_end:
            expiry = VersionAttributes(expired=True, series=record.series if is_by_count else 0)
            out += self.withdraw(REPUBLICATION, record.key, now, expiry)
        return out

    def mark_renamed(self, record: Record, now: float) -> Out:
        """Sign that a version's file has another name now, unless the name has a later version."""
        if self._catalog.get(record.key) != record or self.is_busy(record.key) or not self.ready:
            return []
        return self.amend(REPUBLICATION, record, record.attrs._replace(renamed=True), now)

    def _bundle_of(self, key: ArtifactKey) -> Record | None:
        bundle = self._catalog.get(bundle_key(key))
        return bundle if bundle is not None and is_bundle(bundle) else None

    def may_publish(self, kind: str, name: str) -> bool:
        """Return whether our certificate has the right to this name."""
        return allows(self._signer.certificate.may, kind, name)

    def problems(self) -> list[Problem]:
        """Return warnings about records that are too full, and about running out of names."""
        too_full = filter(None, map(self.dropped_protections, self._too_full))
        return [*islice(too_full, _MAX_WARNINGS), *self._names_running_out()]

    def dropped_protections(self, key: ArtifactKey) -> Problem | None:
        """Return a warning if a record of ours had to drop a protection since our start.

        It outlasts that record. The next one inherits from it, and so may fit without the mark of an offload.
        """
        too_full, newest = self._too_full.get(key), self._catalog.get(key)
        if too_full is None or newest is None:
            return None
        is_shortened = len(newest.packed_metadata) < len(too_full.record.packed_metadata)
        if newest != too_full.record and (is_shortened or self._catalog.unlisted(newest)):
            return None
        return _too_full(key, too_full.losses)

    def _note_dropped(self, record: Record, wanted: VersionAttributes) -> Out:
        """Remember what a record had no room for. A growing file logs each loss once, not at each version."""
        losses = dropped_protections(wanted, record.attrs)
        if not losses:
            return []
        before = self._too_full[record.key].losses if record.key in self._too_full else ()
        after = tuple(dict.fromkeys((*before, *losses)))
        put_newest(self._too_full, record.key, _TooFull(record, after), _MAX_TOO_FULL)
        reason = _too_full(record.key, after).message
        return [] if after == before else [Emit(ProtectionDropped(record.key.text, record.sequence, reason))]

    def _names_running_out(self) -> list[Problem]:
        """Return a warning if this node will soon be unable to publish a new name."""
        used, limit = self._catalog.names_used(self._signer.certificate.name)
        if used < _WARN_AT * limit:
            return []
        text = f"this node has used {used:,} of its {limit:,} artifact names, ended ones included"
        return [problem("names_running_out", text, _FEWER_NAMES)]

    def note_going_back(self, record: Record) -> None:
        """Note a new or restored record for `models_gone_back`."""
        if record.store == self._store and record.attrs.went_back_from:
            self._gone_back[record.key] = None
        else:
            self._gone_back.pop(record.key, None)

    def models_gone_back(self, now: float) -> list[Problem]:
        """Return warnings about the models of ours that an older file has replaced."""
        records = filter(None, map(self._catalog.get, self._gone_back))
        warnings = filter(None, (warning(record, self._wall(now)) for record in records))
        return list(islice(warnings, _MAX_WARNINGS))

    def is_busy(self, key: ArtifactKey) -> bool:
        """Return whether a record of this artifact is being written."""
        return key in self._queues

    def is_signing_content_of(self, record: Record) -> bool:
        """Return whether the version that is being written will take over the copy of this one.

        A restored trainer saves step 4 again, and then learns that its lost run has ended that name.
        """
        queue = self._queues.get(record.key)
        next_ = queue.writing[1] if queue is not None and queue.writing is not None else None
        return next_ is not None and next_.root == record.root and not next_.withdrawn

    def is_amending(self, key: ArtifactKey) -> bool:
        """Return whether the record that is being written only changes the terms of the version before it."""
        requested = self._queues[key].requested
        return requested is not None and requested.amends

    def is_signing(self) -> bool:
        """Return whether any record is being written."""
        return bool(self._queues)

    def withdraw(self, ticket: int, key: ArtifactKey, now: float, attrs: VersionAttributes = NO_ATTRS) -> Out:
        """Publish a withdrawal of one of our artifacts. A later publication starts a new history.

        With `attrs.expired`, holders also remove their replicas. With `attrs.renamed`, the history goes on.
        """
        known = self._catalog.get(key)
        if key.origin != self._signer.certificate.name:
            reason = f"only {key.origin} may withdraw {key.text}; if it is gone, `ringgossip retire` it"
            return [PublishRefused(ticket, reason)]
        if known is None:
            return [PublishRefused(ticket, f"nobody has published {key.text}: see `ringgossip artifacts`")]
        draft = Draft(
            ticket, key.kind, key.name, known.size, known.chunk_size, known.root, known.metadata,
            withdrawn=True, attrs=attrs,
        )  # fmt: skip
        # The sidecars go first: after a crash in between, the caller withdraws the artifact again.
        bundle = self._bundle_of(key)
        out = [] if bundle is None else self.withdraw(REPUBLICATION, bundle.key, now, attrs)
        return out + self.publish(draft, now)

    def cut_off(
        self, record: Record, now: float, *, keeps_history: bool = False, restored: bytes = b""
    ) -> Out:
        """End another author's mirrored version, by a tombstone of ours under its name.

        For `rollback --save`, `restored` names the files that replace it, as `pack_successors` does.
        """
        key = record.key._replace(origin=self._signer.certificate.name)
        known = self._catalog.get(key)
        if self.is_busy(key) or (known is not None and not self._catalog.unlisted(known)):
            return []
        last = max(part.attrs.published_at for part in (record, self._bundle_of(record.key) or record))
        attrs = VersionAttributes(
            expired=True,
            series=record.series,
            cutoff=last + 1,
            history_from=int(keeps_history),
            partners=restored,
        )
        stamp = LEFTOVER_STAMP if known is None else known.stamp  # It must not hide an author that returns.
        draft = draft_of(REPUBLICATION, record)
        return self.publish(replace(draft, withdrawn=True, attrs=attrs, forced=True, stamp=stamp), now)

    def end_older(self, ticket: int, key: ArtifactKey, up_to: int, now: float) -> Out:
        """Withdraw the older versions of one of our artifacts, up to this sequence. The newest stays."""
        known = self._catalog.get(key)
        if known is None or key.origin != self._signer.certificate.name:
            return self.withdraw(ticket, key, now)  # It names the reason for the refusal.
        if not 0 < up_to < known.sequence:
            reason = f"--up-to must name a version before the newest, which is {known.sequence}"
            return [PublishRefused(ticket, reason)]
        return self.amend(ticket, known, known.attrs._replace(since=up_to), now)

    def _write_next(self, key: ArtifactKey, queue: _PublishQueue) -> Out:
        """Answer the queued drafts in order, up to the first that needs a record written."""
        out: Out = []
        while queue.waiting and queue.writing is None:
            queue.requested = queue.waiting.popleft()
            out += self._process(key, queue.requested, queue)
        if queue.writing is None:
            self._queues.pop(key, None)
        return out

    def _process(self, key: ArtifactKey, requested: Draft, queue: _PublishQueue) -> Out:
        """Compare a draft with our newest record, and write it if it says something new."""
        known = self._catalog.get(key)
        draft = self._completed(key, requested, known)
        if known is None:
            return self._write(key, draft, known, queue)
        if draft.restores and known.root != draft.root:
            reason = f"its file has changed since {key.text} expired: `ringgossip publish` it, then pin it"
            return [PublishRefused(draft.ticket, reason)]
        if self._is_own_leftover(known, draft):
            noted = self._flags.mark_overtaken(key, draft.root) if has_gone_back(draft, known) else []
            return [*noted, Published(draft.ticket, known, unchanged=True, leftover=True)]
        if draft.forced or not self._same(known, draft):
            if is_found_again(known, draft) and not (KINDS[key.kind].live or self._catalog.unlisted(known)):
                draft = restating(known, draft)
            return self._write(key, draft, known, queue)
        is_offload = draft.attrs.offloaded or requested.attrs.has_offloaded_games
        if is_offload and not draft.amends and known.root == draft.root:
            queue.waiting.appendleft(_offload_amendment(known, draft))
            return []
        return [Published(draft.ticket, known, unchanged=True)]

    def _write(self, key: ArtifactKey, draft: Draft, known: Record | None, queue: _PublishQueue) -> Out:
        """Sign a draft and have it persisted, or refuse it."""
        stamp = self._stamp(key, draft, known)
        if (refusal := self._refusal(key, draft, stamp)) is not None:
            return [refusal]
        try:
            record = self._signed(key, draft, known, stamp)
        except UsageError as error:
            return [PublishRefused(draft.ticket, str(error))]
        queue.writing = (draft.ticket, record)
        self.note_going_back(record)
        self._catalog.recall(key.hash)  # Writing this record deletes the archived one from the index.
        is_version = not (draft.amends or draft.withdrawn)
        has_new_stamp = is_version and draft.stamp is None
        if has_new_stamp and self._blind is not None and not KINDS[key.kind].live:
            self._blind[key] = None
        out = self._note_dropped(record, draft.attrs)
        if not is_version and known is not None and known.store != self._store:
            # It gets our store id, but its file was never here.
            return [*out, *self._flags.mark_lost(key, record.sequence), Persist(record)]
        if known is not None and replaces_model(known, draft):
            return [*out, *self._persisting(record), *self._flags.note_replaced(known)]
        return out + self._persisting(record)

    def _refusal(self, key: ArtifactKey, draft: Draft, stamp: int) -> PublishRefused | None:
        """Return why we must not sign a draft, if there is a reason."""
        certificate = self._signer.certificate
        order = self._catalog.revocation(certificate)
        if order is not None and order.retires:
            reason = f"the authority has revoked the credentials of {key.origin}: {certificate.renewal}"
            return PublishRefused(draft.ticket, reason)
        if self._is_expired:  # Members cut us off, but would admit the record from a bucket.
            reason = f"the token of {key.origin} has expired: `ringgossip extend` it, or use a new one"
            return PublishRefused(draft.ticket, reason, again=True)
        if not draft.withdrawn and not self.may_publish(draft.kind, draft.name):
            may = ", ".join(certificate.may or ())
            reason = f"{key.origin} may publish only {may}: {certificate.renewal}, with other rights (--may)"
            return PublishRefused(draft.ticket, reason)
        if draft.is_undated and self.is_unaware_of_catalog and certificate.grant is not None:
            reason = "it may be an old copy, so it waits until this node knows the cluster's models"
            return PublishRefused(draft.ticket, reason, again=True)
        displaced = self._top(key.kind, key.name) if draft.is_undated and stamp != LEFTOVER_STAMP else None
        if displaced is not None and displaced.origin != key.origin and displaced.root != draft.root:
            reason = (
                f"it may be an old copy with a new file time, and would replace {displaced.key.text}; "
                "if it is newer, touch it (in a folder, its files)"
            )
            return PublishRefused(draft.ticket, reason)
        if not self._catalog.room_for(key):
            reason = f"{key.origin} has reached the maximum number of artifacts per node: {_FEWER_NAMES}"
            return PublishRefused(draft.ticket, reason)
        if not self._catalog.would_follow(key, stamp, certificate.generation):
            # The counters are exhausted, which only deliberate misuse of our key can cause.
            remedy = f"`ringgossip revoke` {key.origin}, and enroll it again"
            return PublishRefused(draft.ticket, f"{key.text} has run out of sequence numbers: {remedy}")
        return None

    def _signed(self, key: ArtifactKey, draft: Draft, known: Record | None, stamp: int) -> Record:
        sequence = self._catalog.sequence_after(key)
        sign = partial(
            make_record,
            kind=draft.kind,
            origin=key.origin,
            name=draft.name,
            sequence=sequence,
            stamp=stamp,
            store=self._store,
            size=draft.size,
            chunk_size=draft.chunk_size,
            root=draft.root,
            metadata=draft.metadata,
            signer=self._signer.certificate.peer_id,
            cluster=self._cluster,
            sign=self._signer.sign,
            withdrawn=draft.withdrawn,
        )
        record = sign(attrs=draft.attrs._replace(anchor=0))
        if draft.scanned and known is not None and self._may_be_routine(known, record):
            return sign(attrs=draft.attrs._replace(anchor=anchor_of(known)))
        return record

    def _completed(self, key: ArtifactKey, draft: Draft, known: Record | None) -> Draft:
        """Return a draft with its terms, its epoch, and what it inherits."""
        if not (draft.amends or draft.withdrawn):
            draft = self._with_terms(
                replace(draft, attrs=draft.attrs._replace(pinned=draft.attrs.pinned or draft.restores))
            )
        is_source_gone = known is not None and self._is_detached(known)
        draft = with_epoch(known, draft, self._catalog.sequence_after(key), is_source_gone)
        is_lost = known is not None and (known.store != self._store or self._flags.is_lost(key))
        draft = with_beginning(known, draft, is_lost=is_lost, is_source_gone=is_source_gone)
        if known is not None:
            by_mirror = self._catalog.has_ended_with_history(known)
            draft = following(known, draft, self._catalog.unlisted(known), is_ended_by_mirror=by_mirror)
        if known is not None and not KINDS[key.kind].live:
            is_earlier = self._flags.was_replaced(key, draft.root)
            started = self._wall(self._started)
            draft = with_way_back(known, draft, is_earlier_content=is_earlier, started=started)
        if is_source_gone and KINDS[key.kind].appends:
            known = None  # A log has no epoch to say that it continues none of its versions.
        return self._with_run(key, draft, known)

    def _with_run(self, key: ArtifactKey, draft: Draft, known: Record | None) -> Draft:
        """Mark the first version of a live file or a shared model since our start as beginning a run."""
        is_live = KINDS[key.kind].live
        if draft.withdrawn and not is_live:
            self._resumed.pop(key, None)  # A mirror goes through names without end.
        is_resumed = known is not None and self._resumed.get(key) == draft.attrs.resumed_at
        if is_resumed or draft.amends or draft.withdrawn or not (is_live or may_begin_run(known, draft)):
            return draft
        # Any start may follow a restore, and we may pass the lost sequences before we hear of them.
        self._resumed[key] = draft.attrs.published_at
        last = 0 if known is None else known.sequence
        attrs = draft.attrs.resumed(last)
        return replace(draft, attrs=attrs if is_live else attrs._replace(earlier_runs=b""))

    def on_record_archived(self, key: ArtifactKey) -> None:
        """Forget a name that has ended. If it is used again, that version begins a run."""
        self._resumed.pop(key, None)

    def _is_detached(self, known: Record) -> bool:
        """Return whether no file on this machine descends from our newest version."""
        return known.store != self._store or self._flags.is_detached(known.key)

    def _stamp(self, key: ArtifactKey, draft: Draft, known: Record | None) -> int:
        if draft.stamp is not None:
            return draft.stamp
        only_changes_terms = draft.amends or draft.restores or draft.attrs.expired or draft.attrs.renamed
        if known is not None and only_changes_terms:
            return known.stamp  # These never change whose version counts.
        top = self._top(key.kind, key.name) if draft.attrs.preexisting else None
        if top is not None and top.origin != key.origin:
            is_copy = draft.is_undated and (top.root, top.metadata) == (draft.root, dict(draft.metadata))
            if is_copy or is_leftover(draft.attrs, top):
                return LEFTOVER_STAMP
        return self._catalog.stamp_after(key.kind, key.name)

    def _top(self, kind: str, name: str, but: str = "") -> Record | None:
        """Return the record that a publication of this name would displace, ignoring the origin `but`."""
        if KINDS[kind].live:
            return None
        for record in self._catalog.by_precedence(kind, name):
            may_count = not self._catalog.unlisted(record) or self._catalog.hides_older(record)
            if record.origin != but and may_count:
                return record
        return None

    def _is_own_leftover(self, known: Record, draft: Draft) -> bool:
        """Return whether a draft is a leftover beside a version of ours that is not from this file."""
        if not draft.attrs.preexisting or draft.amends or draft.forced or KINDS[known.kind].has_games:
            return False
        if KINDS[known.kind].appends and draft.attrs.modified_ns >= known.attrs.modified_ns:
            return False  # A log may have grown while that version was being published.
        if known.root == draft.root or self._catalog.unlisted(known) is Unlisted.NOT_PERMITTED:
            return False
        is_from_elsewhere = self._is_detached(known) or is_rollback(known) or has_gone_back(draft, known)
        is_valid = known.attrs.published_at > 0 and self._catalog.unlisted(known) is not Unlisted.RETIRED
        # A restore may give the old bytes a new mtime.
        is_old = is_leftover(draft.attrs, known) or self._flags.is_overtaken_content(known.key, draft.root)
        return is_from_elsewhere and is_valid and is_old

    def _same(self, known: Record, draft: Draft) -> bool:
        """Return whether our newest record makes a draft unnecessary."""
        unlisted = self._catalog.unlisted(known)
        if draft.withdrawn:
            return known.withdrawn
        if draft.amends:
            return known.attrs == draft.attrs or bool(unlisted)
        if not draft.revive and was_rolled_back(known, draft.root):
            # Our last save may be the very model that we restored. Saving it again is a promotion.
            is_restored = known.root == draft.root and not unlisted
            return not (is_restored and self._takes_name_back(known, draft))
        if known.withdrawn or unlisted is Unlisted.EXPIRED:
            return self._stays_ended(known, draft)
        if unlisted:
            return False  # The record was signed with revoked credentials; a new signature relists it.
        if known.attrs.renamed and not draft.attrs.renamed:
            return False  # The file has its old name again.
        if draft.revive and self._is_worth_repeating(known, draft):
            return False
        if self._takes_name_back(known, draft):
            return False
        is_equal = known.root == draft.root and known.metadata == dict(draft.metadata)
        return is_equal and known.store == self._store and self._inventory.holds(known)

    def _takes_name_back(self, known: Record, draft: Draft) -> bool:
        return draft.is_overwritten and takes_name_back(known, self._catalog.latest(known.kind, known.name))

    def _stays_ended(self, ended: Record, draft: Draft) -> bool:
        """Return whether a draft is only the file whose name we have ended, found again."""
        if draft.revive or ended.root != draft.root:
            return False
        is_own_rename = ended.withdrawn and ended.attrs.renamed and ended.store == self._store
        if KINDS[ended.kind].has_games and is_own_rename:
            return False  # The file has its old name again, and the other one is about to end.
        if draft.attrs.preexisting and self._is_detached(ended):
            return True  # It came with a new machine's image.
        if draft.attrs.preexisting and is_ending_by_rollback(self._catalog.record_governing_history(ended)):
            return True
        is_by_mirror = ended.attrs.expired or (is_mirrored(ended) and self._catalog.cutoffs.is_cut_off(ended))
        is_back_in_mirror = is_by_mirror and draft.attrs.series == mirror_series(draft.kind, draft.name)
        return not is_back_in_mirror

    def _is_worth_repeating(self, known: Record, draft: Draft) -> bool:
        """Return whether a user's `publish` changes something even if the content is the same."""
        is_live = KINDS[known.kind].live
        if not is_live and self._catalog.latest(known.kind, known.name) != known:
            return True  # Another node published this name later; publishing makes ours current again.
        if (
            known.attrs.preexisting
            and not draft.attrs.preexisting
            and (self.is_unaware_of_catalog or not is_live)
        ):
            # Sign that it is deliberate now: an earlier tombstone may turn up, or a reader have a newer file.
            return True
        return known.attrs.versions != draft.attrs.versions or known.attrs.lifetime != draft.attrs.lifetime

    def record_persisted(self, record: Record) -> int | None:
        """Mark a record as persisted and return its ticket. Call `start_next` once it is in the catalog."""
        queue = self._queues.get(record.key)
        if queue is None or queue.writing is None or queue.writing[1] != record:
            return None
        ticket = queue.writing[0]
        queue.writing = None
        return ticket

    def renumber_overtaken(self, key: ArtifactKey) -> Out:
        """Renumber a record that was overtaken, while being persisted, by one from our previous store."""
        queue = self._queues[key]
        assert queue.requested is not None
        queue.waiting.appendleft(queue.requested)
        return self._write_next(key, queue)

    def start_next(self, key: ArtifactKey) -> Out:
        """Write the next queued publication of this artifact, if any."""
        queue = self._queues.get(key)
        return [] if queue is None else self._write_next(key, queue)

    def persist_failed(self, record: Record, reason: str) -> Out:
        """Refuse a publication whose record could not be persisted. The record is never announced."""
        ticket = self.record_persisted(record)
        if ticket is None:
            return []
        return [PublishRefused(ticket, reason, again=True, by_disk=True), *self.start_next(record.key)]

    def on_own_record_received(self, record: Record, ours: Record | None, now: float) -> Out:
        """Republish our version above a received record of ours, which this store has lost or never had.

        `ours` is this store's last publication of the artifact. It is also republished if it has our current
        credentials and `record` has older ones: anyone with a copy of our disk has both the old credentials
        and our store id.
        """
        me = self._signer.certificate.peer_id
        copied = ours is not None and ours.signer == me != record.signer
        if ours is None or ours.store != self._store:
            return []
        if not copied and (self._had_ended(ours, record) or self._is_from_backup(ours, record)):
            return []
        return self.publish(replace(draft_of(REPUBLICATION, ours), follows_ns=0), now)

    def _is_from_backup(self, ours: Record, lost: Record) -> bool:
        """Return whether a restored store had published `ours` before `lost`, and not since the restore."""
        if ours.store == lost.store:
            return ours.attrs.published_at <= lost.attrs.published_at
        # A replacement may have run between backup and restore. A fresh store is later, whatever its clock.
        if self._fresh or ours.signer != lost.signer or is_leftover(lost.attrs, ours):
            return False
        return 0 < ours.attrs.published_at < lost.attrs.published_at

    def _had_ended(self, ours: Record, earlier: Record) -> bool:
        """Return whether the first scan would not have published `ours`, had it known `earlier`."""
        is_only_found = ours.attrs.preexisting and not ours.attrs.pinned and not ours.withdrawn
        has_ended = self._catalog.unlisted(earlier) in (Unlisted.WITHDRAWN, Unlisted.EXPIRED)
        return is_only_found and has_ended and ours.root == earlier.root and not KINDS[ours.kind].live

    def has_passed(self, lost: Record) -> bool:
        """Return whether our newest version has passed one that a restore took from us, unaware of it."""
        ours = self._catalog.get(lost.key) if lost.store == self._store else None
        if ours is None:
            return False
        found = descent(lost, ours)
        is_from_later_file = lost.attrs.began_at > ours.attrs.began_at  # after an earlier restore
        is_unaware = is_from_later_file and ours.attrs.resumed_at > lost.attrs.began_at
        return found is Descent.FORKED or (found is Descent.RESTORED and is_unaware)

    def on_sequence_conflict(self, lost: Record, now: float) -> Out:
        """Sign above a record of ours that this store never wrote, and that it has tied with or passed."""
        ours = self._catalog.get(lost.key)
        if ours is None or ours.store != self._store or self.is_busy(ours.key):
            return []
        if lost.signer == ours.signer and self._had_ended(ours, lost):
            series = lost.series if self._catalog.is_rotated_out(lost) else 0
            is_expired = self._catalog.unlisted(lost) is Unlisted.EXPIRED
            attrs = VersionAttributes(expired=is_expired, renamed=lost.attrs.renamed, series=series)
            return self.withdraw(REPUBLICATION, ours.key, now, attrs)
        if lost.withdrawn or ours.withdrawn or lost.root == ours.root:
            return []
        if not KINDS[ours.kind].live and (is_leftover(ours.attrs, lost) or self._is_from_backup(ours, lost)):
            return self.publish(rollback_draft(REPUBLICATION, lost, lost, ours, self._wall(now)), now)
        draft = replace(draft_of(REPUBLICATION, ours), recreated=True, forced=True, stamp=ours.stamp)
        if KINDS[ours.kind].has_games and not is_begun_apart(ours.attrs, lost.attrs.began_at):
            attrs = ours.attrs._replace(began_at=ours.attrs.resumed_at, rotations=0)
            draft = replace(draft, attrs=attrs)
        return self.publish(draft, now) if self._inventory.holds(ours) else []

    @property
    def is_unaware_of_catalog(self) -> bool:
        """Whether `judge_again` has yet to be called."""
        return self._blind is not None

    def judge_again(self, now: float) -> Out:
        """Correct the stamps of what we published before the catalog was known. Call this once it is."""
        blind, self._blind = self._blind or {}, None
        records = filter(None, map(self._catalog.get, blind))
        return [effect for ours in records for effect in self._judged(ours, now)]

    def on_other_authors_record(self, theirs: Record, before: Record | None, now: float) -> Out:
        """Judge our leftover of this name again: our first exchange may have been with another newcomer."""
        ours = self._catalog.get(theirs.key._replace(origin=self._signer.certificate.name))
        if ours is None:
            return []
        is_news = before is None or publication_of(before) != publication_of(theirs)
        if is_news and self._outranks_later_save(ours, theirs, now):
            return self.publish(
                replace(draft_of(REPUBLICATION, ours), forced=True, stamp=LEFTOVER_STAMP), now
            )
        return self._judged(ours, now) if ours.attrs.preexisting else []

    def _outranks_later_save(self, ours: Record, theirs: Record, now: float) -> bool:
        """Return whether ours counts only because we saved more often while we were cut off."""
        if not is_older(theirs, ours) or theirs.stamp == LEFTOVER_STAMP:
            return False
        if self._catalog.unlisted(ours) or self._catalog.unlisted(theirs) or self.is_busy(ours.key):
            return False
        if theirs != self._top(ours.kind, ours.name, but=ours.origin):
            return False  # Giving way would uncover a third version.
        return is_clearly_later(theirs, ours, self._wall(now)) and self._inventory.holds(ours)

    def _judged(self, ours: Record, now: float) -> Out:
        theirs = self._top(ours.kind, ours.name, but=ours.origin)
        if (
            theirs is None
            or self.is_busy(ours.key)
            or self._catalog.unlisted(ours)
            or not self._inventory.holds(ours)
        ):
            return []
        draft = replace(draft_of(REPUBLICATION, ours), forced=True)
        attrs = ours.attrs
        if theirs.withdrawn and theirs.attrs.published_at > attrs.published_at:
            return []  # It has the time of its withdrawal, which says nothing about the age of its file.
        if is_older(theirs, ours) and ours.stamp != LEFTOVER_STAMP and is_leftover(attrs, theirs):
            return self.publish(replace(draft, stamp=LEFTOVER_STAMP), now)
        is_later = not attrs.preexisting and attrs.published_at > theirs.attrs.published_at
        return self.publish(draft, now) if is_later and is_older(ours, theirs) else []

    def exchange_completed(self, now: float) -> Out:
        """Release held publications: after one catalog exchange we have seen our own history.

        `wake` also calls this, once the wait for that exchange has timed out.
        """
        self.is_past_first_exchange = True
        out: Out = []
        while self._held_back:
            out += self.publish(self._held_back.popleft(), now)
        return out

    def bucket_progressed(self, now: float) -> Out:
        """Release the publications whose names the first read of the bucket has covered, or given up on."""
        drafts, self._unread = self._unread, []
        return [effect for draft in drafts for effect in self.publish(draft, now)]

    def _is_waiting(self) -> bool:
        return not self.ready or bool(self._held_back)

    def wake(self, now: float) -> Out:
        """Release held publications if the wait for the first exchange has timed out."""
        if not self._is_waiting():
            return []
        if len(self._membership.alive()) > 1:
            self._alone_since = now
        if now >= self._alone_since + ALONE or now >= self._started + UNHEARD:
            return self.exchange_completed(now)
        return []

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._is_waiting():
            return NEVER
        return min(self._alone_since + ALONE, self._started + UNHEARD)


def _offload_amendment(known: Record, draft: Draft) -> Draft:
    """Return the amendment that marks our newest version as offloaded."""
    if KINDS[known.kind].has_games:
        return replace(draft, attrs=known.attrs._replace(has_offloaded_games=True), amends=True)
    # A `newest` rule may have come or gone since, which decides whether it stays for good.
    series = known.series if known.attrs.newest or known.attrs.cutoff else draft.attrs.series
    return replace(draft, attrs=known.attrs._replace(offloaded=True, series=series), amends=True)


def _too_full(key: ArtifactKey, losses: tuple[str, ...]) -> Problem:
    text = f"the name and metadata of {key.text} fill its record, so {', and '.join(losses)}"
    return problem("protection_dropped", text, "publish it with a shorter name or less metadata")
