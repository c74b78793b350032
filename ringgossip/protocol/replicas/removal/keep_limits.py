"""Apply this node's `keep:` rules: which copies may be evicted, and which are not worth downloading.

A rule in node.yaml limits the replicas of one kind: to the `newest` N, to an age in `seconds`, or to a total
of `bytes`. Models count by the checkpoint (`keep_checkpoints.py`). Our own and pinned artifacts are exempt.
`eviction.py` carries out the evictions.

A node with `newest: 2` joins a cluster that has `step-1` to `step-500`. It should not download 498
checkpoints only to evict them. So each kind has two windows (`keep_window.py`): one over the copies that are
here, and one over those that would be here after all downloads. A version beyond the second is treated as
already evicted. It is downloaded only if a user requests it, if a `deliver:` folder needs it
(`delivery_needs.py`), or if a peer offers it for lack of copies. Its keepers still hold it (`eviction.py`).

Once a window overflows, this node announces that it has reached its limit. Until then it wants every version,
and other holders may rely on it as on a node without `keep:`.

`first_seen.py` says from when a version's age runs, and `redundancy/lost_versions.py` which one is current.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from ringgossip._base.passes import Survey, Worklist
from ringgossip.config.settings import Keep
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.successions import decision_in
from ringgossip.kinds import KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, LimitsReached, Out
from ringgossip.protocol.interfaces.retention import GrowthRules
from ringgossip.protocol.policy.census import wanted_kinds
from ringgossip.protocol.policy.receiving_rules import Refusal
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.removal.first_seen import CLOCK_TOLERANCE, FirstSeenTimes
from ringgossip.protocol.replicas.removal.keep_window import AnyWindow, Dated, Window

# A copy counts against `keep:` only if it has one of these claims. An old version that stays only for
# `rollback`, or until a peer has downloaded it, does not count.
_COUNTED_CLAIMS: Final = Claim.NEWEST | Claim.LAST_VERSIONS | Claim.PREDECESSOR


class _Windows(NamedTuple):
    """The windows of one kind."""

    held: AnyWindow  # the copies that are here
    expected: AnyWindow  # one version per artifact: what would be here after all downloads


class KeepRules:
    """The state machine that orders versions by age, and applies `keep:` to them."""

    def __init__(self, context: Context, growing: GrowthRules, checkpoint_window: type[AnyWindow]) -> None:
        self._checkpoint_window = checkpoint_window
        self._growing = growing
        self._name = context.name
        self._catalog = context.catalog
        self._timing = context.settings.replicas
        self._transfer = context.transfer
        self._clock = context.clock
        self._rules = context.rules  # the whole replication policy, which decides what to download
        self._wants = context.wants
        self._flags = context.flags
        self._versions = context.versions
        self._placement = context.placement
        self._wall_ms = 0  # Unix milliseconds at the last input; 0 before the first reading of the clock
        self._first_seen = FirstSeenTimes(context)
        self._windows: dict[str, _Windows] = {}  # by kind
        self._window_settings: object = None  # the settings for which the windows were built
        self._to_insert = Worklist[bytes]()  # key hashes that new windows still lack
        self._needs_rescan = False  # We may have skipped a download that the complete windows allow.
        self._kinds_at_limit: dict[str, None] = {}  # the kinds whose windows have overflowed
        self._exceeding: dict[Record, None] = {}  # copies that have left their window since `take_exceeding`
        # Versions that have left the `expected` window while they waited for download.
        self._downloads_beyond_limit = Worklist[Record]()
        # Caches the result of `_count_lacking`, which may have to scan many records.
        self._lacking_counts = Survey[dict[str, int]]()
        self._due = NEVER

    # --- age ----------------------------------------------------------------------------------------

    def restore(self, flags: flag_rows.FlagRows, held: Iterable[Record]) -> None:
        """Restore the persisted first-seen times."""
        self._first_seen.restore(flags, held)

    def tick(self, now: float) -> None:
        """Read the clock and the settings, and bring the windows up to date with them."""
        previous_time = self._wall_ms
        self._wall_ms = int(1000 * self._clock.wall(now))
        keep_rules = self._rules.settings.keep
        me = self._rules.myself()
        if not self._wall_ms:
            return  # The wall clock has not been read yet.
        if not keep_rules and not self._windows:
            return
        settings = (keep_rules, wanted_kinds(me), me.filters, self._rules.settings.deliver)
        has_clock_gone_back = self._wall_ms < previous_time - CLOCK_TOLERANCE
        if settings != self._window_settings or has_clock_gone_back:
            self._window_settings = settings
            self._rebuild(now)
        for kind, windows in self._windows.items():
            crossed_held = windows.held.advance(self._wall_ms)
            crossed_expected = windows.expected.advance(self._wall_ms)
            self._on_limit_crossed(kind, crossed_held, crossed_expected, now)

    def on_record_admitted(self, record: Record, now: float) -> None:
        """Handle another node's new record: note when we first saw it."""
        self.tick(now)
        self._first_seen.on_record_admitted(record, self._wall_ms)

    def on_record_archived(self, key: ArtifactKey) -> None:
        """Handle an ended artifact whose record has moved from memory to disk."""
        self._first_seen.on_record_archived(key)

    def on_copy_dropped(self, record: Record) -> Out:
        """Handle a version that we no longer hold."""
        return self._first_seen.on_copy_dropped(record)

    def _dated(self, record: Record) -> Dated:
        return Dated.of(record, self._first_seen.birth_time(record, self._wall_ms))

    def persist(self) -> Out:
        """Store the first-seen times that have changed."""
        return self._first_seen.persist()

    # --- the windows ----------------------------------------------------------------------------------

    def _keep_rules_of(self, kind: str) -> list[Keep]:
        return [rule for rule in self._rules.settings.keep if rule.kind == kind]

    def _new_window(self, kind: str) -> AnyWindow:
        window_class: type[AnyWindow] = self._checkpoint_window if KINDS[kind].has_checkpoints else Window
        return window_class(self._keep_rules_of(kind), self._wall_ms)

    def _is_exempt(self, key: ArtifactKey) -> bool:
        return self._flags.is_pinned(key) or (key.origin == self._name and not self._is_inherited(key))

    def _is_inherited(self, key: ArtifactKey) -> bool:
        """Return whether a name of ours has games that another machine has played."""
        newest = self._catalog.get(key) if KINDS[key.kind].rescues_games else None
        return newest is not None and (not self._versions.is_ours(newest) or decision_in(newest) is not None)

    def _rebuild(self, now: float) -> None:
        """Begin with empty windows, which are filled in batches."""
        if self._windows:
            self._needs_rescan = True  # The old windows may have excluded more.
        self._windows = {}
        self._kinds_at_limit = {}
        self._to_insert = Worklist()
        for kind in dict.fromkeys(rule.kind for rule in self._rules.settings.keep):
            self._windows[kind] = _Windows(self._new_window(kind), self._new_window(kind))
            self._to_insert.extend(self._catalog.key_hashes(kind))
        self._insert_next_batch(now)
        self._due = now

    def _insert_next_batch(self, now: float) -> None:
        for key_hash in self._to_insert.take(self._timing.scan_batch):
            record = self._catalog.in_memory(key_hash)
            if record is not None:
                self.on_artifact_changed(record.key, now)

    def on_artifact_changed(self, key: ArtifactKey, now: float) -> None:
        """Update the windows after a change of an artifact's record, rank, pin, or copies here.

        The rank matters because this node may no longer want an outranked version.

        Older versions kept next to a newer one (`name@sequence`) count like any other; otherwise one origin
        could fill every disk with them.
        """
        windows = self._windows.get(key.kind)
        if windows is None:
            return
        held: list[Dated] = []
        expected: list[Dated] = []
        if not self._is_exempt(key):
            claims_by_copy = self._versions.held_with_claims(key)
            held = [
                self._dated(record) for record, claims in claims_by_copy.items() if claims & _COUNTED_CLAIMS
            ]
            for version in held:
                version.counts &= not self._is_rotated_away(version.record)
            expected = self._expected_after_download(key, held)
        crossed_held = windows.held.put(key, held)
        crossed_expected = windows.expected.put(key, expected)
        self._on_limit_crossed(key.kind, crossed_held, crossed_expected, now)

    def _is_rotated_away(self, record: Record) -> bool:
        """Return whether a version is of an earlier file, for which its remainder counts toward `newest`."""
        visible = self._versions.visible(record.key) or record
        return visible.attrs.is_rotated and visible.attrs.began_at != record.attrs.began_at

    def _expected_after_download(self, key: ArtifactKey, held: list[Dated]) -> list[Dated]:
        """Return a list of the one version that would be visible after all downloads; empty if none would."""
        record = self._obtainable_version(key)
        if record is None:
            record = self._versions.visible(key)
        if record is None:
            return []
        for version in held:
            if version.record == record:
                return [version]  # Both windows share the object.
        return [self._dated(record)]

    def _obtainable_version(self, key: ArtifactKey) -> Record | None:
        """Return an artifact's newest record if this node wants it, and it is neither ended nor lost."""
        newest = self._catalog.in_memory(key.hash)
        if newest is None or self._catalog.unlisted(newest):
            return None
        if self._placement.current_version(newest) is None:
            return None  # It is lost.
        # `takes` checks our role, `want:`, filters and the rank. Unlike `our_verdict`, it ignores `keep:`,
        # so the windows do not depend on their own result.
        if not self._rules.takes(newest):
            return None
        return newest

    def _on_limit_crossed(self, kind: str, held: list[Record], expected: list[Record], now: float) -> None:
        """Act on the versions that have entered or left the two windows of a kind."""
        windows = self._windows[kind]
        for record in held:
            if record in windows.held.beyond:
                self._exceeding[record] = None
        for record in expected:
            if record not in windows.expected.beyond:
                # It fits again, as when newer versions have ended or are lost. Have the policy decide anew
                # whether to download it.
                self._rules.rescan_artifact(record, now)
            elif self._transfer.wanted(record.key) == record:
                self._downloads_beyond_limit.add(record)
                self._due = min(self._due, now)
        if kind not in self._kinds_at_limit and (windows.held.beyond or windows.expected.beyond):
            self._kinds_at_limit[kind] = None
            self._due = min(self._due, now)

    def wake(self, now: float) -> Out:
        """Fill new windows, announce the limits that are reached, and drop needless downloads."""
        if now < self._due:
            return []
        self._insert_next_batch(now)
        out = self._cancel_needless_downloads(now)
        if self._to_insert or self._downloads_beyond_limit:
            self._due = now + self._timing.scan_pause
        else:
            self._due = NEVER
        if self._needs_rescan and not self._to_insert:
            self._needs_rescan = False
            self._rules.rescan(now)  # The windows are complete: reconsider the downloads that we skipped.
        kinds = self._kinds_to_announce()
        if kinds != self._rules.limited_kinds:
            out.append(LimitsReached(kinds))
        return out

    def _kinds_to_announce(self) -> tuple[str, ...]:
        """Return the kinds whose limits we announce as reached."""
        kinds = set(self._kinds_at_limit)
        if self._to_insert:
            kinds.update(self._rules.limited_kinds)  # The new windows may yet overflow: take nothing back.
        return tuple(sorted(kinds))

    def _cancel_needless_downloads(self, now: float) -> Out:
        out: Out = []
        for record in self._downloads_beyond_limit.take(self._timing.scan_batch):
            if self._is_needless(record):
                # Cancel it only if it still waits. A download that has reserved its disk space continues.
                out += self._transfer.unwant(record.key, now, running=False)
        return out

    def _is_needless(self, record: Record) -> bool:
        """Return whether a waiting download is beyond `keep:` by now, and has enough copies without ours.

        A node with `newest: 2` joins, and receives the records of 500 databases in arbitrary order. It queues
        number 17, which is among the newest two that it knows so far. Once it learns of 499 and 500, that
        download is needless, unless 17 has fewer replicas than `copies` requires (`is_unplaced`).
        """
        if self._catalog.get(record.key) != record or self._placement.is_unplaced(record):
            return False
        # `our_verdict` is the final decision. Its refusal has the code "evicted" if `keep:` excludes the
        # version or we have evicted it before, and neither a user nor `deliver:` needs it.
        verdict = self._wants.our_verdict(record)
        return isinstance(verdict, Refusal) and verdict.code == "evicted"

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due

    # --- queries --------------------------------------------------------------------------------------

    def take_exceeding(self) -> list[Record]:
        """Return the copies that have come to exceed the rules since the last call."""
        exceeding = list(self._exceeding)
        self._exceeding = {}
        return exceeding

    def reason_to_evict(self, record: Record) -> str:
        """Return which limit a copy exceeds, for people; empty if the rules keep it."""
        windows = self._windows.get(record.kind)
        if windows is None or record not in windows.held.beyond:
            return ""
        return windows.held.reason(record)

    def exceeding(self) -> list[Record]:
        """Return the copies here that exceed the rules."""
        return [record for windows in self._windows.values() for record in windows.held.beyond]

    def count_exceeding(self) -> int:
        """Return how many copies here exceed the rules."""
        return sum(len(windows.held.beyond) for windows in self._windows.values())

    def skip_or_postpone(self, record: Record) -> bool:
        """Return whether to leave out the download of a version, for good or for now. There are three cases:

        - `keep:` would evict it as soon as it arrived.
        - It continues a growing file that was evicted, and is postponed until it fits (`growing_files.py`).
        - The windows are not filled yet. This call then arranges for the version to be reconsidered.
        """
        if not self._keep_rules_of(record.kind) or self._is_exempt(record.key):
            return False
        if self._growing.is_postponed(record):
            return True
        if self._rules.settings.collects and KINDS[record.kind].has_games and not record.is_jsonl:
            # `collect:` must read each database once, to merge it. Its eviction is remembered after that.
            return False
        if self._to_insert or record.kind not in self._windows:
            # We cannot tell until the windows are filled. `wake` then has the version reconsidered.
            self._needs_rescan = True
            return True
        window = self._windows[record.kind].expected
        return record in window.beyond or window.excludes(self._dated(record))

    def count_left_to_others(self, now: float) -> dict[str, int]:
        """Return for each kind how many artifacts this node lacks because of `keep:`.

        The result may be slightly stale: it is cached for a time that grows with the records to scan.
        """
        return self._lacking_counts.get(
            self._count_lacking,
            count=sum(len(windows.expected.beyond) for windows in self._windows.values()),
            now=now,
            situation=self._window_settings,  # A change of the settings invalidates the cache at once.
        )

    def _count_lacking(self) -> dict[str, int]:
        counts = {}
        for kind, windows in self._windows.items():
            beyond = windows.expected.beyond
            counts[kind] = sum(1 for record in beyond if self._versions.visible(record.key) is None)
        return counts
