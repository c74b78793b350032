"""Expiry on every node: unlist artifacts whose lifetime has ended, and remove their replicas.

The catalog unlists every record that expires by `catalog.expired_until`. This state machine advances that
horizon, but only while the cluster confirms our clock, and persists it so that a restart relists nothing.
Expired replicas are removed without pledges from other holders, since the author signed the expiry time. They
are removed only after the first catalog exchange since startup: a newer version may have been published while
this peer was down. What a mirror has ended is set aside first (`undo_copies.py`).

While no member has sent its clock, ours alone decides one thing, which deletes nothing: a version that it
calls expired is downloaded only on request (`Rules.is_overdue`).

Terms:

- A *series* is the checkpoints that replace each other, such as `step-100.pth` and `step-200.pth`.
- A *claim* is a reason to keep a copy, such as a pin. The *guard* checks each removal against the claims.
- A *mirror* is a shared folder whose deletions are replicated too.
- *Sidecars* are small files that accompany a model. They are published together as one *bundle*.
- A *sweep* is one pass over our copies that removes the expired ones.
- A copy that is *set aside* is no longer delivered, but stays on disk for `rollback`.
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
from ringgossip.protocol.replicas.history.undo_copies import UndoCopies
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.replicas.removal.last_checkpoint import LastCheckpoints
from ringgossip.protocol.timers import Deadlines

_SWEEP_DELAY: Final = 1.0  # seconds to wait, so that one sweep removes many expired replicas
_RESWEEP: Final = 5.0  # seconds until a copy that a peer was downloading is tried again
_OVERDUE: Final = 10.0  # seconds after which an expiry that waits for the clock is reported
_BATCH: Final = 200  # replicas removed per sweep, and expiries reported at once
_ENDS_UNNOTICED: Final = Claim.PULLED | Claim.EARLIER_ARRIVING  # No input reports their end, so we poll.


class Expiry:
    """The state machine for expiry by age and for the removal of expired replicas."""

    def __init__(
        self,
        context: Context,
        *,
        guard: Guard,
        last_checkpoints: LastCheckpoints,
        undo: UndoCopies,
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
        self._persisted = 0
        self._advance_at = NEVER
        self._sweep_at = NEVER
        self._sweep_after_exchange = True
        self._kept: list[Record] = []  # the expired checkpoints that the last sweep left
        self._versions = context.versions
        self._to_sweep: dict[ArtifactKey, None] = {}  # expired artifacts of which we may still hold a copy
        self._search_at = -NEVER  # when a sweep may next look for others among all our copies

    def restore(self, flags: flag_rows.FlagRows) -> None:
        """Restore the persisted horizon. Call this after the catalog has loaded its records."""
        self._persisted = flag_rows.expiry_horizon(flags)
        self._catalog.set_horizon(self._persisted)
        self._schedule_all()

    def _schedule_all(self) -> None:
        for record in self._catalog.records():
            if record.expires_at > self._catalog.expired_until:
                self._deadlines.set(("", record.key.hash), record.expires_at)

    def admitted(self, record: Record, now: float) -> Out:
        """Schedule a new record. Call this before asking whether it is listed: it may be expired already."""
        name = ("", record.key.hash)
        self._deadlines.cancel(name)
        if not record.expires_at:
            return []
        out = self._advance(now)
        if record.expires_at <= self._catalog.expired_until:
            return out + self._persist(record.expires_at)
        self._deadlines.set(name, record.expires_at)
        self._advance_at = min(self._advance_at, now + max(0.0, record.expires_at - self._clock.wall(now)))
        return out

    def check(self, record: Record, now: float) -> None:
        """Schedule a sweep if this artifact has expired, or may replace an expired checkpoint.

        A slow node keeps the expired `step-100` while it has no later one. When `step-200` arrives, it can
        go.
        """
        is_expired = self._is_expired(record.key)
        if is_expired:
            self._to_sweep[record.key] = None
        if is_expired or (self._kept and record.series):
            is_of_a_save = record.withdrawn and record.life.partners  # Its files end in one message.
            self._sweep_at = min(self._sweep_at, now + (_SWEEP_DELAY / 10 if is_of_a_save else _SWEEP_DELAY))

    def clock_changed(self, now: float) -> Out:
        """Advance the horizon after a reading of our clock or of another member's."""
        if self._sweep_after_exchange and self._caught_up():
            self._sweep_after_exchange = False
            self._sweep_at = now
        if self._deadlines.next() == NEVER and not self._catalog.expired_until:
            return []
        return self._advance(now)

    def _advance(self, now: float) -> Out:
        """Move the horizon to the confirmed time, and return `Expired` for each artifact that it passes.

        While the cluster does not confirm our clock, the horizon stays: a clock that is a year ahead would
        otherwise delete everything that has a lifetime.
        """
        catalog = self._catalog
        wall = self._clock.confirmed(now)
        self._advance_at = NEVER
        self._presume(self._clock.uncontested(now) if wall is None else 0.0, now)
        if wall is None:
            return []
        out: Out = []
        if wall < catalog.expired_until - MAX_SKEW:
            # The clocks were far ahead and have been corrected: what expired too early is listed again.
            catalog.set_horizon(int(wall))
            self._persisted = 0
            out += self._persist(catalog.expired_until)
            self._schedule_all()
            self._rules.members_changed(now)
        catalog.expired_until = max(catalog.expired_until, int(wall))
        while len(out) < _BATCH and (name := self._deadlines.pop_due(catalog.expired_until)) is not None:
            assert isinstance(name[1], bytes)
            record = catalog.with_key_hash(name[1])
            if record is not None:
                out += [*self._persist(record.expires_at), Expired(record)]
        # Wake 10 ms late, so that rounding cannot wake us just before the expiry time.
        self._advance_at = now + max(0.0, self._deadlines.next() - wall) + 0.01
        return out

    def _presume(self, until: float, now: float) -> None:
        """Set the Unix time up to which versions are presumed expired, and so are not downloaded.

        0 presumes nothing. If the time goes back, have the skipped downloads reconsidered.
        """
        before = self._rules.overdue_until
        self._rules.overdue_until = until
        if until < before and self._deadlines.next() <= before:
            self._rules.members_changed(now)

    def _persist(self, needed: int) -> Out:
        """Return the effect that stores the horizon, unless the stored one has reached `needed`."""
        if needed <= self._persisted:
            return []
        self._persisted = self._catalog.expired_until
        return [flag_rows.store_expiry_horizon(self._persisted)]

    def _is_expired(self, key: ArtifactKey) -> bool:
        newest = self._catalog.get(key)
        return newest is not None and self._catalog.unlisted(newest) is Unlisted.EXPIRED

    def problems(self, now: float) -> list[Problem]:
        """Return what stays although its lifetime has passed, and why."""
        return self._blocked_by_clock(now) + self._without_successor()

    def _without_successor(self) -> list[Problem]:
        """Return a warning about the expired checkpoints that stay here with no full successor in sight.

        Only this node can report them. Their author may have ended them for a successor that we have missed.
        Or they were pinned here while the user ended the whole run.
        """
        held = list(filter(self._inventory.holds, self._kept))
        kinds = dict.fromkeys(record.kind for record in held)
        listed = (record for kind in kinds for record in self._catalog.listed(kind))
        going_on = {record.series for record in listed}
        stuck = (
            record
            for record in held
            if (record.series not in going_on and not self._has_listed_successor(record))
            or self._last_checkpoints.has_thinner_successor(record)
        )
        if not (names := sorted({record.name for record in stuck})):
            return []
        text = f"deleted checkpoints stay here, as no later one has all their files: {names_text(names)}"
        remedy = "`ringgossip gc --force` deletes them, and all else that has ended; try it with --dry-run"
        return [problem("left_behind", text, remedy)]

    def _has_listed_successor(self, record: Record) -> bool:
        """Return whether the chain of a deleted checkpoint's successors leads to a listed artifact.

        The record that ends `step-100` names `step-200` as its successor, whose end names `step-300`. Of
        several successors we follow the first, which is the largest. A reused name can make the chain a
        cycle.
        """
        visited = set()
        newest = self._catalog.get(record.key)
        while newest is not None and newest.withdrawn and newest not in visited:
            visited.add(newest)
            successor = next(iter(partners_of(newest)), None)
            newest = None if successor is None else self._catalog.get(newest.key._replace(name=successor))
        return newest is not None and not self._catalog.unlisted(newest)

    def _blocked_by_clock(self, now: float) -> list[Problem]:
        """Return a warning if an expiry is overdue because our clock is not confirmed."""
        if self._clock.wall(now) < self._deadlines.next() + _OVERDUE or not (why := self._clock.doubt(now)):
            return []
        text = f"artifacts have passed their lifetime, but nothing can expire by age: {why}"
        return [problem("expiry_blocked", text, "they expire once an enrolled member confirms the clock")]

    def wake(self, now: float) -> Out:
        """Expire what is due, and remove replicas."""
        out = self._advance(now) if now >= self._advance_at else []
        if now >= self._sweep_at:
            for removal in self._sweep(now):
                out += self._undo.expire(removal, now)
        return out

    def _sweep(self, now: float) -> list[RemoveCopy]:
        """Return a batch of the expired replicas that the guard lets go, and schedule the next sweep."""
        removals: list[RemoveCopy] = []
        blocking = Claim.NONE
        self._kept = []
        # Oldest first: removing the visible version first would make its predecessor the only one.
        for record in sorted(self._expired_copies(now), key=lambda record: record.sequence):
            removal = RemoveCopy(record, Cause.EXPIRED, "it has expired")
            obstacle = self._guard.obstacle(removal, now)
            if obstacle is None:
                removals.append(removal)
            elif isinstance(obstacle, Claim) and Claim.SET_ASIDE not in obstacle:
                blocking |= obstacle
                if Claim.LAST_OF_SERIES in obstacle:
                    self._kept.append(record)
            if len(removals) > _BATCH:
                break
        self._sweep_at = now + self._until_next_sweep(len(removals), blocking)
        return removals[:_BATCH]

    def _expired_copies(self, now: float) -> list[Record]:
        """Return our copies of expired artifacts. Among many, visit only what `check` has noted."""
        if now >= self._search_at:
            self._search_at = now + rest_after(self._inventory.count())
            held = self._inventory.versions()
        else:
            held = [record for key in self._to_sweep for record in self._versions.claims(key)]
        expired = [record for record in held if self._is_expired(record.key)]
        self._to_sweep = dict.fromkeys(record.key for record in expired)
        return expired

    def _until_next_sweep(self, removable: int, blocking: Claim) -> float:
        """Return the seconds until the next sweep; `NEVER` if it can wait for an input.

        This sweep found `removable` copies, and the claims in `blocking` kept the others.
        """
        if removable > _BATCH:
            return _SWEEP_DELAY / 10
        # Sidecars may go after their file: it is removed in this sweep, or its download ends.
        sidecars_wait = Claim.SIDECARS in blocking and (removable or self._inventory.partial)
        if blocking & _ENDS_UNNOTICED or sidecars_wait:
            return _SWEEP_DELAY if removable else _RESWEEP
        return NEVER

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._advance_at, self._sweep_at)
