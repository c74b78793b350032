"""Find the artifacts that are worth a `Prune` job: after a new base, and in each scan's listing.

The job itself decides what may go, by the rule in `pruning.py`. Deleting needs no space, so pruning goes on
while uploads fail, and starts from the newest version that the bucket has.

Files that are overwritten together reach a slow bucket at different rates. So their versions stay from the
last save on that the bucket is known to have whole.
"""

from collections.abc import Callable, Container
from functools import partial
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.bucket.rules.contents import contents_of
from ringgossip.bucket.rules.discovery import Discovery
from ringgossip.bucket.rules.jobs import Failed, Head, Prune, Unproven
from ringgossip.bucket.rules.pruning import MIN_BASES, bases_to_leave, goes_at_expiry
from ringgossip.bucket.rules.successors import Successors
from ringgossip.config.bucket import Bucket
from ringgossip.content.catalog import Unlisted
from ringgossip.content.old_records import stated_partners
from ringgossip.content.record import Record
from ringgossip.content.saves import WholeSaves
from ringgossip.content.shards import index_of
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out
from ringgossip.protocol.replicas.holdings.replica_map import entry_of

_MAX_STORED: Final = 4096
_MAX_SAVES: Final = 32


class PruneQueue:
    """The artifacts that wait to be pruned. Without `prune: true` it stays empty."""

    def __init__(
        self,
        context: Context,
        *,
        settings: Bucket | None,
        discovery: Discovery,
        successors: Successors,
        is_caught_up: Callable[[], bool],
    ) -> None:
        """`is_caught_up` returns whether our catalog has been compared with another member's."""
        self._catalog = context.catalog
        self._flags = context.flags
        self._contents = contents_of(context)
        self._is_enabled = settings is not None and settings.prune and settings.write
        self._kinds = () if settings is None else settings.stored_kinds
        self._discovery = discovery
        self._successors = successors
        self._is_caught_up = is_caught_up
        self._queue: dict[bytes, None] = {}  # key hashes
        self.unproven: dict[bytes, tuple[str, int]] = {}  # key hash -> (artifact, bases that had to stay)
        self._stored: dict[bytes, Record] = {}  # the version of an artifact that we last uploaded
        self._saves: dict[bytes, list[Record]] = {}  # our uploads of one file of a save, the latest first
        self._pruned: dict[bytes, int] = {}  # key hash -> the number of bases when we last pruned it
        # Versions whose upload failed. Their files have no record object, so no scan finds them.
        self._interrupted: dict[Record, None] = {}
        self._abandoned: list[Record] = []  # those that will not be uploaded again

    def interrupted(self, record: Record) -> None:
        """Handle a version whose upload has failed."""
        if self._is_enabled and not (KINDS[record.kind].live or record.withdrawn or record.attrs.offloaded):
            put_newest(self._interrupted, record, None, _MAX_STORED)

    def uploaded(self, record: Record) -> None:
        """Handle a version that we have stored as the newest."""
        self._interrupted.pop(record, None)
        if self._is_enabled and not record.withdrawn:
            put_newest(self._stored, record.key.hash, record, _MAX_STORED)
        earlier = self._saves.pop(record.key.hash, [])
        if not record.withdrawn and (record.attrs.partners or index_of(record.name)):
            put_newest(self._saves, record.key.hash, [record, *earlier][:_MAX_SAVES], _MAX_STORED)

    def base_added(self, record: Record) -> None:
        """Handle a version that we have stored whole."""
        if self._is_enabled and record.sequence > MIN_BASES:
            self._queue[record.key.hash] = None

    def listed(self, heads: tuple[Head, ...], now: float) -> Out:
        """Queue the artifacts of a scan that have too many bases, once for each number of bases."""
        if not self._is_enabled:
            return []
        self._abandoned = list(filter(self._is_abandoned, self._interrupted))
        bases = {head.key_hash: head.bases for head in heads}
        self._pruned = {key: count for key, count in self._pruned.items() if bases.get(key) == count}
        out: Out = []
        for head in heads:
            if head.key_hash not in self._pruned and self._has_excess(head):
                self._pruned[head.key_hash] = head.bases
                self._queue[head.key_hash] = None
                out += self._find_stored(head.key_hash, now)
        return out

    def _is_abandoned(self, record: Record) -> bool:
        """Return whether a version has expired, or the bucket has one that replaces it."""
        newest = self._catalog.with_key_hash(record.key.hash)
        if newest is None or newest.attrs.pinned or self._flags.is_pinned(newest.key):
            return False
        if self._is_expired(newest):
            return not self._successors.are_missing(newest)
        return self._contents.sequence(record.key) >= record.sequence + bases_to_leave(newest)

    def _find_stored(self, key_hash: bytes, now: float) -> Out:
        """Read the record of the newest stored version, if we are to prune from it and lack it."""
        newest = self._catalog.in_memory(key_hash)
        if newest is None or self._catalog.unlisted(newest) or self._newest_stored(newest) is not None:
            return []
        return self._discovery.describe(key_hash, now) if self._is_responsible(newest) else []

    def done(self, job: Prune, result: object) -> None:
        """Handle the end of a job."""
        key = job.record.key
        if isinstance(result, Failed):
            self._postpone(key.hash)
        elif job.is_abandoned:
            self._interrupted.pop(job.record, None)
        elif isinstance(result, Unproven):
            put_newest(self.unproven, key.hash, (key.text, result.bases), _MAX_STORED)
        else:
            self.unproven.pop(key.hash, None)

    def _postpone(self, key_hash: bytes) -> None:
        """Let the next scan find an artifact again."""
        self._pruned.pop(key_hash, None)

    def pop(self, busy: Container[bytes]) -> Prune | None:
        """Take the next job for an artifact whose key hash is not `busy`."""
        if self._abandoned and self._abandoned[-1].key.hash not in busy:
            return Prune(self._abandoned.pop(), expired=False, is_abandoned=True)
        while key_hash := next((queued for queued in self._queue if queued not in busy), b""):
            del self._queue[key_hash]
            job = self._job_for(key_hash)
            if job is not None:
                return job
        return None

    def _job_for(self, key_hash: bytes) -> Prune | None:
        newest = self._catalog.with_key_hash(key_hash)
        if newest is None or newest.attrs.pinned or self._flags.is_pinned(newest.key):
            return None
        if not self._is_responsible(newest):
            return None
        is_over = self._is_expired(newest) and not self._successors.are_missing(newest)
        if is_over and self._is_caught_up():  # Else its author may have pinned it since.
            return Prune(newest, expired=True)
        stored = None if self._catalog.unlisted(newest) else self._newest_stored(newest)
        # The author may have asked for more versions since the stored one.
        if stored is not None and bases_to_leave(stored) >= bases_to_leave(newest):
            whole = self._in_last_whole_save(stored)
            if whole != stored:
                self._postpone(key_hash)
            return None if whole is None else Prune(stored, expired=False, keep_from=whole.sequence)
        self._postpone(key_hash)
        return None

    def uploads_since_whole_save(self, stored: Record) -> int:
        """Return how many versions of a file we have uploaded after the last save that is stored whole."""
        whole = self._in_last_whole_save(stored)
        uploads = self._saves.get(stored.key.hash, ())
        return sum(whole is None or upload.sequence > whole.sequence for upload in uploads)

    def _in_last_whole_save(self, stored: Record) -> Record | None:
        """Return a file's version in the last save that the bucket is known to have whole."""
        if not (stored.attrs.partners or index_of(stored.name)):
            return stored

        def listed(name: str) -> Record | None:
            own = self._catalog.get(stored.key._replace(name=name))
            is_listed = own is not None and not self._catalog.unlisted(own)
            return own if is_listed else self._catalog.latest(stored.kind, name)

        def versions(name: str) -> list[Record]:
            if (newest := listed(name)) is None:
                return []
            known = filter(None, (self._newest_stored(newest), *self._saves.get(newest.key.hash, ())))
            return [record for record in dict.fromkeys(known) if record.sequence > newest.attrs.since]

        partners = partial(stated_partners, versions=versions)
        return WholeSaves(lambda name: versions(name) if listed(name) else None, partners).choose(stored.name)

    def _is_responsible(self, newest: Record) -> bool:
        holders = self._contents.key_holders
        if holders.can_write(newest.kind):
            return holders.is_ours_to_write(newest)
        return newest.kind in self._kinds  # A full bucket has no working writer.

    def _newest_stored(self, newest: Record) -> Record | None:
        """Return the record of the bucket's newest version. A full or slow bucket lacks the catalog's."""
        key = newest.key
        known = filter(None, (newest, self._stored.get(key.hash), *self._contents.records(key)))
        entry = self._contents.newest.get(key.hash)
        return next((record for record in known if entry_of(record) == entry and not record.withdrawn), None)

    def _has_excess(self, head: Head) -> bool:
        """Return whether the bucket has more whole copies of an artifact than pruning leaves."""
        if (archived := self._catalog.archive.find(head.key_hash)) is not None:
            return head.bases > 0 and goes_at_expiry(archived.kind) and self._catalog.has_expired(archived)
        record = self._catalog.in_memory(head.key_hash)
        if record is None:
            return False
        return head.bases > (0 if self._is_expired(record) else bases_to_leave(record))

    def _is_expired(self, record: Record) -> bool:
        return goes_at_expiry(record.kind) and self._catalog.unlisted(record) is Unlisted.EXPIRED
