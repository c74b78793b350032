"""Get the older versions of databases from the bucket that may have games which the newest one lacks.

A collecting node gets them for every database that it wants, even if a member holds the newest version. Any
other node gets them for the databases that it fetches from the bucket, and of each file only the last one: a
whole copy for every past clean-up would fill its disk. They arrive as predecessors, one at a time.

Which versions are kept is read once per database, and again only on a sign that there are more.
"""

from itertools import islice, pairwise
from typing import Final

from ringgossip.bucket.rules.contents import Contents
from ringgossip.bucket.rules.discovery import Discovery
from ringgossip.content.descent import descent
from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import BucketRead, Out
from ringgossip.protocol.replicas.redundancy.older_version_repair import OlderVersionRepair
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import Records

_RECHECK: Final = 20.0
_BUSY: Final = 1.0  # seconds until the next attempt while many descriptions are awaited
_DESCRIBING: Final = 64
_BATCH: Final = 200


class KeptVersions:
    """The state machine that fetches kept versions. It also runs on nodes without keys."""

    def __init__(
        self,
        context: Context,
        *,
        contents: Contents,
        discovery: Discovery,
        older_version_repair: OlderVersionRepair,
    ) -> None:
        self._catalog = context.catalog
        self._membership = context.membership
        self._unsent = context.unsent
        self._rules = context.rules
        self._versions = context.versions
        self._transfer = context.transfer
        self._contents = contents
        self._discovery = discovery
        self._older_version_repair = older_version_repair
        self._fetched: set[bytes] = set()  # the databases that this node has fetched from the bucket
        self._missing: dict[bytes, list[Record]] = {}  # key hash -> the versions that we wait for
        self._deadlines = Deadlines()  # by key hash

    def fetched(self, record: Record, now: float) -> None:
        """Handle a version that came from the bucket."""
        if KINDS[record.kind].live:
            self._fetched.add(record.key.hash)
            self.check(record, now)

    def check(self, record: Record, now: float) -> None:
        """Check a database soon, because its record, our copies or the bucket's have changed."""
        key_hash = record.key.hash
        if key_hash in self._contents.newest and KINDS[record.kind].live:
            self._deadlines.set(("", key_hash), now)

    def readers_changed(self, now: float) -> None:
        """Check every database again."""
        if not self._rules.settings.collects:
            return
        for name, kind in KINDS.items():
            if kind.has_games:
                for record in self._catalog.records(name):
                    self.check(record, now)

    def _is_wanted(self, newest: Record) -> bool:
        if newest.key.hash in self._fetched:
            return True
        if not self._rules.settings.collects or not self._rules.takes(newest):
            return False
        return self._contents.key_holders.may_receive(self._rules.me, newest)

    def _decide(self, key_hash: bytes, now: float) -> Out:
        contents = self._contents
        newest = self._catalog.with_key_hash(key_hash)
        if newest is None or self._catalog.unlisted(newest) or key_hash not in contents.newest:
            self._fetched.discard(key_hash)
            self._missing.pop(key_hash, None)
            return []
        has_conflict = contents.sequence(newest.key) == newest.sequence and not contents.has(newest)
        if not has_conflict and not self._is_wanted(newest):
            return []
        if not contents.is_source_of(newest.key):
            return []
        known = contents.kept_up_to(key_hash)
        if known is None:
            return self._describe(key_hash, now)
        if contents.sequence(newest.key) > known.sequence and descent(known, newest).may_lack_data:
            return self._describe(key_hash, now)  # The bucket may have kept another version since.
        kept = [record for record in contents.kept(key_hash) if record.sequence > newest.attrs.since]
        conflicting = [
            record
            for record in dict.fromkeys((known, *kept))
            if record.sequence == newest.sequence and record != newest
        ]
        return self._report_sequence_conflicts(conflicting) + self._fetch(newest, [*conflicting, *kept], now)

    def _describe(self, key_hash: bytes, now: float) -> Out:
        if len(self._contents.describing) >= _DESCRIBING or self._discovery.first_read.is_loading():
            self._deadlines.set(("", key_hash), now + _BUSY)
            return []
        self._deadlines.set(("", key_hash), now + _RECHECK)
        return self._discovery.describe(key_hash, now)

    def _fetch(self, newest: Record, stored: list[Record], now: float) -> Out:
        """Fetch those of a database's stored versions that we want beside the newest, and lack."""
        key_hash = newest.key.hash
        kept = [record for record in dict.fromkeys(stored) if record != newest and not record.withdrawn]
        if not self._rules.settings.collects:
            kept = _last_of_each_file(kept)
        missing = list(filter(self._older_version_repair.wants, kept)) if self._is_wanted(newest) else []
        for record in self._missing.pop(key_hash, ()):
            if record not in kept:  # It is damaged, and would hold up the version that replaces it.
                self._older_version_repair.give_up(record, now)
        if missing:
            self._missing[key_hash] = missing
            self._deadlines.set(("", key_hash), now + _RECHECK)
        if self._versions.visible(newest.key) is None and self._transfer.wanted(newest.key) == newest:
            return []  # The newest version goes first.
        return [effect for record in missing for effect in self._older_version_repair.fetch(record, now)]

    def _report_sequence_conflicts(self, conflicting: list[Record]) -> Out:
        """Show an author the versions that have the sequence of its own, so that it takes a higher one."""
        origin = self._membership.peer_named(conflicting[0].origin) if conflicting else None
        if origin is None or origin not in self._membership.alive():
            return []
        if origin == self._rules.me:
            return [BucketRead((), tuple(conflicting), ())]
        return self._unsent.say(origin, Records(tuple(record.packed for record in conflicting)))

    def advance(self, now: float) -> Out:
        """Decide about the databases that are due."""
        out: Out = []
        for _, key_hash in list(islice(iter(lambda: self._deadlines.pop_due(now), None), _BATCH)):
            assert isinstance(key_hash, bytes)
            out += self._decide(key_hash, now)
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._deadlines.next()


def _last_of_each_file(versions: list[Record]) -> list[Record]:
    """Return the versions whose next one is not a later state of the same file, the newest first."""
    ordered = sorted(versions, key=lambda record: -record.sequence)
    last_states = (record for later, record in pairwise(ordered) if not descent(record, later).is_same_file)
    return [*ordered[:1], *last_states]
