"""Expiry on every node: unlist artifacts whose lifetime has ended, and remove their replicas.

The catalog unlists every record that expires by `catalog.expired_until`. This state machine advances that
horizon, but only while the cluster confirms our clock, and persists it so that a restart relists nothing.
Expired replicas are removed without pledges from other holders, since the author signed the expiry time. They
are removed only after the first catalog exchange since startup: a newer version may have been published while
this peer was down. What a mirror has ended is set aside first (`undo_copies.py`).

While no member has sent its clock, ours alone decides one thing, which deletes nothing: a version that it
calls expired is downloaded only on request (`Rules.has_unconfirmed_expiry`).

A *sweep* is one pass over our copies that removes the expired ones.
"""

from collections.abc import Callable
from typing import Final

from ringgossip._base.passes import rest_after
from ringgossip._base.text import names_text
from ringgossip.content.catalog import Unlisted
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import partners_of
from ringgossip.problems import Problem, problem
from ringgossip.protocol import flag_rows
from ringgossip.protocol.cluster_clock import MAX_SKEW
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, Expired, Out, RemoveCopy
from ringgossip.protocol.interfaces.retention import LastCheckpointRules, UndoRules
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.timers import Deadlines

_SWEEP_DELAY: Final = 1.0  # seconds to wait, so that one sweep removes many expired replicas
_SHORT_SWEEP_DELAY: Final = _SWEEP_DELAY / 10  # when the replicas to remove are all known already
_WAKE_MARGIN: Final = 0.01  # seconds to wake late, so that rounding cannot wake us just before an expiry
_RETRY_DELAY: Final = 5.0  # seconds until a copy that a peer was downloading is tried again
_OVERDUE: Final = 10.0  # seconds after which an expiry that waits for the clock is reported
_PRESUME_NOTHING: Final = 0.0  # a Unix time by which no version has expired
_AT_ONCE: Final = -NEVER  # a deadline that has always passed
_BATCH: Final = 200  # replicas removed per sweep, and expiries reported at once
_POLLED_CLAIMS: Final = Claim.PULLED | Claim.EARLIER_ARRIVING  # No input reports their end, so we poll.


def _timer_of(record: Record) -> tuple[str, bytes]:
    """Return the name of an artifact's expiry in `Deadlines`. There is one sort, so its label is empty."""
    return "", record.key.hash


class Expiry:
    """The state machine for expiry by age and for the removal of expired replicas."""

    def __init__(
        self,
        context: Context,
        *,
        guard: Guard,
        last_checkpoints: LastCheckpointRules,
        undo: UndoRules,
        caught_up: Callable[[], bool],
    ) -> None:
        self._catalog = context.catalog
        self._clock = context.clock
        self._inventory = context.inventory
        self._guard = guard
        self._last_checkpoints = last_checkpoints
        self._undo = undo
        self._rules = context.rules
        self._caught_up = caught_up
        self._deadlines = Deadlines()  # each artifact's expiry time in Unix seconds, by key hash
        self._persisted_horizon = 0
        self._advance_at = NEVER
        self._sweep_at = NEVER
        self._sweep_after_exchange = True
        self._last_of_series: list[Record] = []  # the expired checkpoints that the last sweep left
        self._versions = context.versions
        self._to_sweep: dict[ArtifactKey, None] = {}  # expired artifacts of which we may still hold a copy
        self._full_scan_at = _AT_ONCE  # when a sweep may next look for others among all our copies

    def restore(self, flags: flag_rows.FlagRows) -> None:
        """Restore the persisted horizon. Call this after the catalog has loaded its records."""
        self._persisted_horizon = flag_rows.expiry_horizon(flags)
        self._catalog.set_horizon(self._persisted_horizon)
        self._schedule_all()

    def _schedule_all(self) -> None:
        for record in self._catalog.records():
            if record.expires_at > self._catalog.expired_until:
                self._deadlines.set(_timer_of(record), record.expires_at)

    def on_record_admitted(self, record: Record, now: float) -> Out:
        """Schedule a new record. Call this before asking whether it is listed: it may be expired already."""
        timer = _timer_of(record)
        self._deadlines.cancel(timer)
        if not record.expires_at:
            return []
        out = self._advance_horizon(now)
        if record.expires_at <= self._catalog.expired_until:
            return out + self._persist_horizon(record.expires_at)
        self._deadlines.set(timer, record.expires_at)
        seconds_left = max(0.0, record.expires_at - self._clock.wall(now))
        self._advance_at = min(self._advance_at, now + seconds_left)
        return out

    def schedule_sweep_for(self, record: Record, now: float) -> None:
        """Schedule a sweep if this artifact has expired, or may replace an expired checkpoint.

        A slow node keeps the expired `step-100` while it has no later one. When `step-200` arrives, it can
        go.
        """
        if self._is_expired(record.key):
            self._to_sweep[record.key] = None
        elif not self._last_of_series or not record.series:
            return  # No expired checkpoint waits for a successor, or this is no checkpoint.
        if record.withdrawn and record.attrs.partners:
            delay = _SHORT_SWEEP_DELAY  # All files of a save end in one message.
        else:
            delay = _SWEEP_DELAY
        self._sweep_at = min(self._sweep_at, now + delay)

    def on_clock_changed(self, now: float) -> Out:
        """Advance the horizon after a reading of our clock or of another member's."""
        if self._sweep_after_exchange and self._caught_up():
            self._sweep_after_exchange = False
            self._sweep_at = now
        if self._deadlines.next() == NEVER and not self._catalog.expired_until:
            return []  # Nothing is due to expire, and there is no horizon to correct.
        return self._advance_horizon(now)

    def _advance_horizon(self, now: float) -> Out:
        """Move the horizon to the confirmed time, and return `Expired` for each artifact that it passes.

        While the cluster does not confirm our clock, the horizon stays: a clock that is a year ahead would
        otherwise delete everything that has a lifetime.
        """
        catalog = self._catalog
        wall = self._clock.confirmed(now)
        self._advance_at = NEVER
        if wall is None:
            own_time_if_alone = self._clock.uncontested(now)  # `_PRESUME_NOTHING` if members sent clocks
            self._presume_expired(until=own_time_if_alone, now=now)
            return []
        self._presume_expired(until=_PRESUME_NOTHING, now=now)
        out: Out = []
        if wall < catalog.expired_until - MAX_SKEW:
            out += self._rewind_horizon(wall, now)
        catalog.expired_until = max(catalog.expired_until, int(wall))
        while len(out) < _BATCH:
            timer = self._deadlines.pop_due(catalog.expired_until)
            if timer is None:
                break
            _, key_hash = timer
            assert isinstance(key_hash, bytes)
            record = catalog.with_key_hash(key_hash)
            if record is not None:
                out += self._persist_horizon(record.expires_at)
                out.append(Expired(record))
        until_next_expiry = max(0.0, self._deadlines.next() - wall)
        self._advance_at = now + until_next_expiry + _WAKE_MARGIN
        return out

    def _rewind_horizon(self, wall: float, now: float) -> Out:
        """List again what expired too early, because the clocks were far ahead and have been corrected."""
        self._catalog.set_horizon(int(wall))
        self._persisted_horizon = 0  # The lower horizon must replace the stored one.
        out = self._persist_horizon(self._catalog.expired_until)
        self._schedule_all()
        self._rules.on_members_changed(now)  # Decide again which records we want.
        return out

    def _presume_expired(self, until: float, now: float) -> None:
        """Set the Unix time up to which versions are presumed expired, and so are not downloaded.

        If the time goes back, have the skipped downloads reconsidered.
        """
        before = self._rules.overdue_until
        self._rules.overdue_until = until
        if until < before and self._deadlines.next() <= before:
            self._rules.on_members_changed(now)

    def _persist_horizon(self, needed: int) -> Out:
        """Return the effect that stores the horizon, unless the stored one has reached `needed`."""
        if needed <= self._persisted_horizon:
            return []
        self._persisted_horizon = self._catalog.expired_until
        return [flag_rows.store_expiry_horizon(self._persisted_horizon)]

    def _is_expired(self, key: ArtifactKey) -> bool:
        newest = self._catalog.get(key)
        return newest is not None and self._catalog.unlisted(newest) is Unlisted.EXPIRED

    def problems(self, now: float) -> list[Problem]:
        """Return what stays although its lifetime has passed, and why."""
        return self._clock_problems(now) + self._left_behind_problems()

    def _left_behind_problems(self) -> list[Problem]:
        """Return a warning about the expired checkpoints that stay here with no full successor in sight.

        Only this node can report them. Their author may have ended them for a successor that we have missed.
        Or they were pinned here while the user ended the whole run.
        """
        held = [record for record in self._last_of_series if self._inventory.holds(record)]
        listed_series: set[int] = set()
        for kind in dict.fromkeys(record.kind for record in held):
            listed_series.update(record.series for record in self._catalog.listed(kind))
        names = sorted({record.name for record in held if self._is_left_behind(record, listed_series)})
        if not names:
            return []
        text = f"deleted checkpoints stay here, as no later one has all their files: {names_text(names)}"
        remedy = "`ringgossip gc --force` deletes them, and all else that has ended; try it with --dry-run"
        return [problem("left_behind", text, remedy)]

    def _is_left_behind(self, record: Record, listed_series: set[int]) -> bool:
        """Return whether an expired checkpoint has no successor, or one that lacks some of its files."""
        has_successor = record.series in listed_series or self._has_listed_successor(record)
        if not has_successor:
            return True
        return self._last_checkpoints.has_thinner_successor(record)

    def _has_listed_successor(self, record: Record) -> bool:
        """Return whether the chain of a deleted checkpoint's successors leads to a listed artifact.

        The tombstone of `step-100` names `step-200`, whose tombstone names `step-300`. Of several successors
        we follow the first, which is the largest. A reused name can make the chain a cycle.
        """
        visited = set()
        newest = self._catalog.get(record.key)
        while newest is not None and newest.withdrawn and newest not in visited:
            visited.add(newest)
            successor = next(iter(partners_of(newest)), None)
            if successor is None:
                return False
            newest = self._catalog.get(newest.key._replace(name=successor))
        return newest is not None and not self._catalog.unlisted(newest)

    def _clock_problems(self, now: float) -> list[Problem]:
        """Return a warning if an expiry is overdue because our clock is not confirmed."""
        if self._clock.wall(now) < self._deadlines.next() + _OVERDUE:
            return []
        doubt = self._clock.doubt(now)
        if not doubt:
            return []
        text = f"artifacts have passed their lifetime, but nothing can expire by age: {doubt}"
        return [problem("expiry_blocked", text, "they expire once an enrolled member confirms the clock")]

    def wake(self, now: float) -> Out:
        """Expire what is due, and remove replicas."""
        out: Out = []
        if now >= self._advance_at:
            out += self._advance_horizon(now)
        if now >= self._sweep_at:
            for removal in self._sweep(now):
                out += self._undo.remove_or_set_aside(removal, now)
        return out

    def _sweep(self, now: float) -> list[RemoveCopy]:
        """Return a batch of the expired replicas that the guard lets go, and schedule the next sweep."""
        removals: list[RemoveCopy] = []
        blocking = Claim.NONE
        self._last_of_series = []
        # Oldest first: removing the visible version first would make its predecessor the only one.
        for record in sorted(self._expired_copies(now), key=lambda record: record.sequence):
            removal = RemoveCopy(record, Cause.EXPIRED, "it has expired")
            obstacle = self._guard.obstacle(removal, now)
            if obstacle is None:
                removals.append(removal)
            elif isinstance(obstacle, Claim) and Claim.SET_ASIDE not in obstacle:
                # A copy that is set aside needs no further sweep: `UndoRules` removes it.
                blocking |= obstacle
                if Claim.LAST_OF_SERIES in obstacle:
                    self._last_of_series.append(record)
            if len(removals) > _BATCH:
                break  # The one beyond the batch shows that another sweep is needed.
        self._sweep_at = now + self._until_next_sweep(len(removals), blocking)
        return removals[:_BATCH]

    def _expired_copies(self, now: float) -> list[Record]:
        """Return our copies of expired artifacts.

        The more copies we hold, the rarer is a scan of them all. In between, only `_to_sweep` is visited.
        """
        if now >= self._full_scan_at:
            self._full_scan_at = now + rest_after(self._inventory.count())
            held = self._inventory.versions()
        else:
            held = [record for key in self._to_sweep for record in self._versions.held_with_claims(key)]
        expired = [record for record in held if self._is_expired(record.key)]
        self._to_sweep = dict.fromkeys(record.key for record in expired)
        return expired

    def _until_next_sweep(self, removable: int, blocking: Claim) -> float:
        """Return the seconds until the next sweep; `NEVER` if it can wait for an input.

        This sweep found `removable` copies, and the claims in `blocking` kept the others.
        """
        if removable > _BATCH:
            return _SHORT_SWEEP_DELAY
        if blocking & _POLLED_CLAIMS:
            return _SWEEP_DELAY if removable else _RETRY_DELAY
        if Claim.SIDECARS in blocking:  # Sidecars can go only after their file.
            if removable:
                return _SWEEP_DELAY  # This sweep may remove that file.
            if self._inventory.partial:
                return _RETRY_DELAY  # That file's download may end.
        return NEVER

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._advance_at, self._sweep_at)
