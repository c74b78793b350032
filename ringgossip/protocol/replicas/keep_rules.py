"""Apply this node's `keep:` rules: which copies may be evicted, and which are not worth downloading.

A rule in node.yaml limits the replicas of one kind: to the `newest` N, to an age in `seconds`, or to a total
of `bytes`. Our own and pinned artifacts are exempt. `retention.py` carries out the evictions.

A node with `newest: 2` joins a cluster that has `step-1` to `step-500`. It should not download 498
checkpoints only to evict them. So it computes the kind's *cutoff*, here `step-498`: the newest version that
the rules would evict after all downloads. Versions up to the cutoff are treated as already evicted. One is
downloaded only if a user requests it, if a `deliver:` folder needs it (`delivery_needs.py`), or if a peer
offers it because it has too few copies.

A version's age runs from the earlier of its publication and the time this node first saw its record. The
first-seen time matters, and is stored, only for records of 0.1.0 and 0.2.0, which have no publication time,
and for authors whose clock is ahead.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from ringgossip._base.text import bytes_text, seconds_text
from ringgossip.config.settings import Keep
from ringgossip.content.extracts import is_extract
from ringgossip.content.markers import is_marker
from ringgossip.content.order import Position, position
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.kinds import KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out

_TOLERANCE: Final = 5000  # milliseconds by which an author's clock may be ahead without any bookkeeping
# The eviction cutoff is recomputed once one record in this many is new. That keeps the total cost for a large
# catalog at O(n log n).
_STALE_SHARE: Final = 8

# The sort key for eviction: Unix milliseconds, then the author's order of its names, sequence, and author.
_Order = tuple[int, Position, int, str]


class _Cutoff(NamedTuple):
    """The newest version of a kind that the rules evict, if any."""

    order: _Order | None  # None: the rules evict nothing
    valid_for: int  # new records until it is recomputed


def counts_toward_newest(record: Record) -> bool:
    """Return whether a version counts toward the N of `keep: {newest: N}`.

    Files that only accompany other data do not: a model's sidecar files, an empty marker such as `DONE`, or
    an extract of a database's deleted rows.
    """
    return not (is_bundle(record) or is_marker(record) or is_extract(record.key))


class KeepRules:
    """Orders versions by age, and applies `keep:` to them."""

    def __init__(self, context: Context) -> None:
        self._name = context.name
        self._catalog = context.catalog
        self._membership = context.membership
        self._clock = context.clock
        self._rules = context.rules
        self._flags = context.flags
        self._versions = context.versions
        self._placement = context.placement
        self._time = 0  # Unix milliseconds at the last input; 0 before the first reading of the clock
        # When this node first saw each version: artifact -> sequence -> Unix milliseconds.
        self._first_seen: dict[ArtifactKey, dict[int, int]] = {}
        self._persisted: dict[ArtifactKey, int] = {}  # the first-seen times that are on disk; 0: none
        self._cutoffs: dict[str, _Cutoff] = {}  # by kind
        self._skipped: dict[str, _Order] = {}  # kind -> the newest version skipped for its cutoff

    # --- age ----------------------------------------------------------------------------------------

    def restore(self, flags: flag_rows.FlagRows, held: Iterable[Record]) -> None:
        """Restore the persisted first-seen times: one per artifact, for all its held versions."""
        self._persisted = flag_rows.first_seen(flags)
        for record in held:
            if record.key in self._persisted:
                self._first_seen.setdefault(record.key, {})[record.sequence] = self._persisted[record.key]

    def tick(self, now: float) -> None:
        """Read the clock, and drop the cutoffs that were computed earlier."""
        self._time = int(1000 * self._clock.wall(now))
        self._cutoffs.clear()

    def admitted(self, record: Record, now: float) -> None:
        """Handle another node's new record: note when we first saw it, and count it toward a new cutoff."""
        self._time = int(1000 * self._clock.wall(now))
        has_plausible_time = 0 < record.life.published_at <= self._time + _TOLERANCE
        if not has_plausible_time:
            held = self._placement.held_sequence(record.key)
            known = self._first_seen.get(record.key, {})
            older = {sequence: seen for sequence, seen in known.items() if sequence <= held}
            self._first_seen[record.key] = older | {record.sequence: self._time}
        cutoff = self._cutoffs.pop(record.kind, None)
        if cutoff is not None and cutoff.valid_for:
            self._cutoffs[record.kind] = _Cutoff(cutoff.order, cutoff.valid_for - 1)

    def gone(self, record: Record) -> Out:
        """Forget when we first saw a version that we no longer hold, unless it is the catalog's newest.

        The time on disk is cleared once we have no current copy of the artifact.
        """
        key = record.key
        if self._catalog.get(key) != record:
            self._first_seen.get(key, {}).pop(record.sequence, None)
        if self._versions.visible(key) is not None:
            return []
        was_stored = self._persisted.pop(key, 0)
        return [flag_rows.store_first_seen(key, 0)] if was_stored else []

    def _born(self, record: Record) -> int:
        """Return the time from which a version ages, in Unix milliseconds.

        A version with neither a plausible publication time nor a first-seen time is noted as first seen now.
        """
        published = record.life.published_at
        seen = self._first_seen.get(record.key, {}).get(record.sequence)
        if seen is None:
            if 0 < published <= self._time + _TOLERANCE:
                return published
            seen = self._first_seen.setdefault(record.key, {})[record.sequence] = self._time
        return min(published or seen, seen)

    def _order(self, record: Record) -> _Order:
        """Return the sort key for eviction, the oldest first.

        It begins with the time by which the author orders its checkpoints, but no later than `_born`.
        """
        born = self._born(record)
        author_order = position(record)
        author_time = author_order[0]  # 0 if unknown; later than `born` if the author's clock is ahead
        return min(born, author_time or born), author_order, record.sequence, record.origin

    def persist(self) -> Out:
        """Store the first-seen times of the copies that `keep:` covers, and drop those that are outdated."""
        kinds = {rule.kind for rule in self._rules.settings.keep}
        if not kinds:
            return []
        out: Out = []
        for record in self._versions.all_visible():
            if record.kind in kinds and record.origin != self._name:
                seen = self._first_seen.get(record.key, {}).get(record.sequence, 0)
                if seen != self._persisted.get(record.key, 0):
                    self._persisted[record.key] = seen
                    out.append(flag_rows.store_first_seen(record.key, seen))
        return out

    # --- the rules ------------------------------------------------------------------------------------

    def _rules_of(self, kind: str) -> list[Keep]:
        return [rule for rule in self._rules.settings.keep if rule.kind == kind]

    def _is_exempt(self, record: Record) -> bool:
        return record.origin == self._name or self._flags.is_pinned(record.key)

    def _is_too_old(self, record: Record, rules: list[Keep]) -> bool:
        age = self._time - self._born(record)
        return any(rule.seconds is not None and age >= 1000 * rule.seconds for rule in rules)

    def beyond(self, rule: Keep, records: Iterable[Record]) -> list[tuple[Record, str]]:
        """Return those of `records` that a rule does not keep, oldest first, each with the reason."""
        counted = [record for record in records if record.kind == rule.kind and not self._is_exempt(record)]
        counted.sort(key=self._order)
        total = sum(record.size for record in counted)
        found = []
        newer_count = sum(map(counts_toward_newest, counted))
        for record in counted:
            newer_count -= counts_toward_newest(record)
            if rule.newest is not None and newer_count >= rule.newest:
                reason = f"this node keeps only the newest {rule.newest} {rule.kind}"
            elif rule.seconds is not None and self._is_too_old(record, [rule]):
                reason = f"this node keeps {rule.kind} for {seconds_text(rule.seconds)}"
            elif rule.bytes is not None and total > rule.bytes:
                reason = f"this node gives {bytes_text(rule.bytes)} to {rule.kind}"
            else:
                continue
            total -= record.size
            found.append((record, reason))
        return found

    def skip_if_evictable(self, record: Record) -> bool:
        """Skip a version that we lack, and return True, if `keep:` would evict it as soon as it arrived.

        The newest skipped version is noted, so that `recheck_skipped` can notice when there is room for it.
        """
        rules = self._rules_of(record.kind)
        if not rules or self._is_exempt(record):
            return False
        if self._rules.settings.collects and KINDS[record.kind].has_games and not record.is_jsonl:
            # `collect:` must read each database once, to merge it. Its eviction is remembered after that.
            return False
        if not self._time:
            return True  # The first scan of the catalog decides, a few seconds after the start.
        if self._is_too_old(record, rules):
            return True
        if record.kind not in self._cutoffs:
            self._cutoffs[record.kind] = self._cutoff(record.kind)
        cutoff = self._cutoffs[record.kind].order
        order = self._order(record)
        if cutoff is None or order > cutoff:
            return False
        self._skipped[record.kind] = max(order, self._skipped.get(record.kind, order))
        return True

    def recheck_skipped(self) -> bool:
        """Forget the skipped versions that `keep:` would now keep; return whether there were any.

        That happens when newer versions are gone. The caller then has the catalog scanned for downloads.
        """
        before = self._skipped
        self._skipped = {}
        for kind, order in before.items():
            cutoff = self._cutoff(kind).order
            if cutoff is not None and order <= cutoff:
                self._skipped[kind] = order
        return self._skipped != before

    def _cutoff(self, kind: str) -> _Cutoff:
        """Compute a kind's cutoff, from the versions that are here and those that we could download."""
        rules = self._rules_of(kind)
        records = list(self._catalog.records(kind))
        expected = {record.key: record for record in self._versions.all_visible() if record.kind == kind}
        expected |= {record.key: record for record in self._obtainable(records)}
        # A version that is too old must not set the cutoff. Age runs from the publication, while `_order`
        # follows the author's order, so the versions that sort before it may still be young enough to keep.
        young = [record for record in expected.values() if not self._is_too_old(record, rules)]
        evicted_by_rule = (self.beyond(rule, young) for rule in rules)
        newest_evicted = [evicted[-1][0] for evicted in evicted_by_rule if evicted]
        return _Cutoff(max(map(self._order, newest_evicted), default=None), len(records) // _STALE_SHARE)

    def _obtainable(self, records: list[Record]) -> Iterator[Record]:
        """Yield the valid records that this node wants, and that object storage or a living member has."""
        alive = frozenset(self._membership.alive())
        for record in records:
            if not self._rules.takes(record) or self._catalog.unlisted(record):
                continue
            in_bucket = self._placement.bucket.is_source_of(record.key)
            if in_bucket or not alive.isdisjoint(self._placement.sources(record)):
                yield record
