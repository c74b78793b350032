"""Backup copies: those that this node holds only for others, because it was chosen or offered them.

The machine's own work comes first.

- A backup copy is taken only if the disk stays within the limits of `disk:` afterwards.
- A node that has just started first learns what the others hold, so that it takes nothing that has enough.
- A first copy that has become needless, because a holder has returned, is cancelled and deleted.
- A *surplus* copy is one for which this node is no longer chosen. The choice prefers the holders of the
  latest versions (`policy/wanting.py`), so the most outdated copy is the one that goes.
- When the disk passes its limits, or a wanted file does not fit, backup copies go, the largest first. Spares
  count as free space here, because the store gives those up earlier. Copies of what has ended go before the
  others, and also to make room for other backup copies. The predecessors of our own databases go likewise.

This module only proposes removals. `retention.py` collects the pledges, and `guard.py` decides.

Terms:

- A *pledge* is a holder's promise to keep its copy for ten minutes, so that another node can remove its own.
- A *predecessor* is an older version that is kept because later ones may lack some of its data.
- An artifact has *ended*, or is *unlisted*, once it has expired, was withdrawn, or its author was retired.
- The *visible* version of an artifact is the newest complete one on this node.
- The *chosen* holders of an artifact (`Rules.pullers`) are those that the placement rules select.
- A *spare* is an old or partial file that the store keeps in order to build the next version cheaply.
"""

from itertools import islice
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.text import bytes_text, count_text
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, Out, RemoveCopy, WantChanged
from ringgossip.protocol.policy.eligibility import YES, No, Verdict
from ringgossip.protocol.replicas.claims import Claim
from ringgossip.protocol.replicas.guard import Guard
from ringgossip.protocol.replicas.retention import Retention

_LEARNING: Final = 30.0  # seconds after the start to wait for the holdings of members that have no link
_LEARNING_POLL: Final = 1.0
_SETTLE: Final = 10.0  # seconds from a change of the holders until we check for a surplus
_BATCH: Final = 200  # removals proposed at once
_MAX_RELEASED: Final = 10_000
# A surplus copy that comes back stays this long: its author may have a higher `copies` than we do.
_COOLDOWN: Final = 86400.0


class Backups:
    """The state machine that admits backup copies, and proposes their removal."""

    def __init__(self, context: Context, *, guard: Guard, retention: Retention) -> None:
        self._context = context
        self._rules = context.rules
        self._versions = context.versions
        self._guard = guard
        self._retention = retention
        self._learn_at = context.started_at + context.settings.replicas.first_choice  # NEVER once we know
        self._learn_until = context.started_at + _LEARNING
        self._unmeasured = 0  # bytes stored since the last reading of the disk
        self._refused: dict[str, int] = {}  # kind -> the fewest bytes for which we had no room
        self._to_check: dict[ArtifactKey, None] = {}  # artifacts whose holders have changed
        self._check_at = NEVER
        self._released: dict[ArtifactKey, float] = {}  # when each went as a surplus
        self._stuck: list[Record] = []  # The disk needs their room, but they have too few other holders.

    # --- taking a copy ----------------------------------------------------------------------------

    def may_volunteer(self, record: Record) -> Verdict:
        """Decide whether to download, without an offer, a backup copy for which we are chosen.

        Just after our start we may be chosen only because some holders have yet to report. So until they
        have, we begin no copy of an artifact that has a holder besides its author. Otherwise `ask_for_room`
        decides.
        """
        if self._learn_at != NEVER and self._versions.visible(record.key) is None:
            holders = self._context.replica_map.latest_held(record.key.hash)
            if any(peer != record.signer for peer in holders):
                return No("not_wanted", f"{self._context.name} is still learning which copies exist")
        return self.ask_for_room(record)

    def ask_for_room(self, record: Record) -> Verdict:
        """Decide whether the disk stays within its limits with a backup copy of this version.

        Running downloads count as stored, and so does a wanted model that has found no room. A refusal is
        noted, so that `disk_measured` has it reconsidered when there is room.
        """
        growth = self._growth(record)
        if not growth or self._versions.is_leased(record):
            return YES
        running = (pull.record for pull in self._context.transfer.pulls() if pull.record.key != record.key)
        promised = self._unmeasured + sum(map(self._growth, running)) + self._needed_for_own_work()
        if self._rules.fits(record.kind, promised + growth):
            return YES
        self._refused[record.kind] = min(growth, self._refused.get(record.kind, growth))
        name = self._context.name
        return No(
            "disk", f"a backup copy of {bytes_text(record.size)} would leave {name} too little disk space"
        )

    def is_needless(self, record: Record) -> bool:
        """Return whether we would make a backup copy of an artifact whose holders are complete without us."""
        rules, placement = self._rules, self._context.placement
        if not rules.is_backup_copy(record) or self._context.me in rules.pullers(record):
            return False
        others = placement.staying(peer for peer, _ in placement.incumbents(record) if peer != record.signer)
        copies = len({holder.place for holder in others}) + len(rules.awaited(record))
        is_held = bool(placement.staying(placement.confirmed(record)))  # A drain may be handing it to us.
        return is_held and copies >= max(1, rules.settings.copies_of(record.kind))

    def _growth(self, record: Record) -> int:
        """Return how much more space the artifact takes once this version is complete."""
        return max(0, record.size - sum(held.size for held in self._versions.replaced_by(record)))

    def _needed_for_own_work(self) -> int:
        """Return the size of the largest wanted model whose download has failed on our disk."""
        failed = (record for _, record, _ in self._context.transfer.progress.refused())
        wanted = (
            record
            for record in failed
            if KINDS[record.kind].essential and not self._rules.is_backup_copy(record)
        )
        return max((record.size for record in wanted), default=0)

    # --- inputs -----------------------------------------------------------------------------------

    def downloaded(self, record: Record, now: float) -> None:
        """Handle a complete download. Call this before it becomes visible."""
        self._unmeasured += self._growth(record)
        self.holders_changed(record, now)

    def holders_changed(self, record: Record, now: float) -> None:
        """Schedule a check of whether we are chosen for an artifact."""
        if record.key not in self._to_check and self._rules.is_backup_copy(record):
            self._to_check[record.key] = None
            self._check_at = min(self._check_at, now + _SETTLE)

    def member_up(self, peer: PeerId, now: float, *, was_awaited: bool) -> None:
        """Stop making the copies that were to replace those of a member that has returned."""
        context = self._context
        if was_awaited and not context.replica_map.knows_holdings(peer):
            # We started during its absence. Until it lists its copies, they would seem to be missing.
            self._learn_at, self._learn_until = min(self._learn_at, now + _LEARNING_POLL), now + _LEARNING
        for key in self._rules.asked():
            if self._versions.visible(key) or not context.replica_map.has_any_version(peer, key.hash):
                continue
            if (newest := context.catalog.get(key)) is not None and self.is_needless(newest):
                self._rules.forget(key)  # Another node's repair or stop has requested it.
                self._rules.rescan(now)

    def removed(self, removal: RemoveCopy, now: float) -> None:
        """Note when a visible version went as a surplus: if it comes back, it stays for `_COOLDOWN`."""
        if removal.cause is Cause.SURPLUS:
            put_newest(self._released, removal.record.key, now, _MAX_RELEASED)

    def disk_measured(self, now: float) -> Out:
        """Give up copies if the disk is short of space, and reconsider refused ones if it has room."""
        self._unmeasured = 0
        needed = self._needed_for_own_work()
        if any(self._rules.fits(kind, needed + size) for kind, size in self._refused.items()):
            self._refused.clear()
            self._rules.rescan(now)
        return self._make_room(needed, now)

    # --- giving copies up -------------------------------------------------------------------------

    def _make_room(self, needed: int, now: float) -> Out:
        """Propose removals of backup copies until `needed` more bytes would fit within the disk's limits.

        Ended artifacts go first, then the largest. Copies that are in the way but have too few other holders
        are noted for `problems`.
        """
        self._stuck = []
        for_listed = min(self._refused.values(), default=0)  # Only what has ended makes way for that.
        if all(self._rules.fits(kind, needed + for_listed) for kind in KINDS):
            return []
        held = filter(self._guard.is_held_for_others, self._context.inventory.versions())
        out: Out = []
        proposed = 0
        has_ended = self._context.catalog.is_unlisted
        candidates = filter(self._goes_alone, held)
        for record in sorted(candidates, key=lambda record: (not has_ended(record.key), -record.size)):
            room = needed + for_listed if has_ended(record.key) else needed
            if proposed == _BATCH or self._rules.fits(record.kind, room):
                continue
            removal = RemoveCopy(record, Cause.NO_ROOM, "this machine needs the room of its backup copies")
            if self._retention.lacks_holders(removal, now):
                if self._rules.is_backup_copy(record) and not self._rules.fits(record.kind, needed):
                    self._stuck.append(record)
            elif requests := self._retention.release(removal, now):
                out += requests
                needed -= record.size
                proposed += 1
        return out

    def _goes_alone(self, record: Record) -> bool:
        """Return whether a version can be proposed for removal now, without taking a kept one along.

        Under `versions: 3`, removing the newest version would also drop the two before it, with no pledges
        for those. So they are proposed first, and the newest last.
        """
        claims = self._versions.claims_on(record)
        if Claim.NEWEST not in claims:
            return bool(claims & (Claim.HISTORY | Claim.PREDECESSOR))
        older = self._versions.claims(record.key).values()
        dependent = (other for other in older if not other & (Claim.NEWEST | Claim.PREDECESSOR))
        return not any(other & (Claim.HISTORY | Claim.LEASED) for other in dependent)

    def _check(self, key: ArtifactKey, now: float) -> Out:
        """Download an artifact if we have become one of its holders, or propose our copy as a surplus."""
        newest = self._context.catalog.get(key)
        if newest is None or self._context.catalog.unlisted(newest) or not self._rules.is_backup_copy(newest):
            return []
        held = self._versions.held(key)
        if self._context.me in self._rules.pullers(newest):
            return [WantChanged(newest, True, "")] if not held and self._rules.wants_now(newest, now) else []
        if not held:
            is_begun = self._context.transfer.wanted(key) is not None and not self._rules.is_asked(newest)
            return [WantChanged(newest, False, "not_wanted")] if is_begun and self.is_needless(newest) else []
        if not self._rules.settings.copies_of(key.kind):
            return []  # No node is ever chosen, so this copy has another reason.
        if now < self._released.get(key, -NEVER) + _COOLDOWN:
            return []
        out: Out = []
        for record in filter(self._goes_alone, held):
            removal = RemoveCopy(record, Cause.SURPLUS, "it has enough copies without this one")
            if not self._retention.lacks_holders(removal, now):
                out += self._retention.release(removal, now)
                self._to_check[key] = None  # A holder may refuse.
        return out

    def problems(self) -> list[Problem]:
        """Return a warning while the disk needs the room of copies that cannot go."""
        stuck = list(filter(self._context.inventory.holds, self._stuck))
        if not stuck:
            return []
        copies = count_text(len(stuck), "backup copy", "backup copies")
        size = bytes_text(sum(record.size for record in stuck))
        text = (
            f"the disk is short of space, but keeps {copies} ({size}), such as {stuck[0].key.text}: "
            "no running lasting node that wants the data has it"
        )
        remedy = "start such a node, or end the data with `retire` or `withdraw` and run `gc --force` here"
        return [problem("backups_blocked", text, remedy)]

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """End the first wait for the others' holdings, and check the artifacts whose holders changed."""
        if now >= self._learn_at:
            self._learn(now)
        if now < self._check_at:
            return []
        out: Out = []
        for key in list(islice(self._to_check, _BATCH)):
            del self._to_check[key]
            out += self._check(key, now)
        # Jitter: two nodes that always asked at the same moment would always refuse each other.
        self._check_at = now + _SETTLE * (0.5 + self._context.rng.random()) if self._to_check else NEVER
        return out

    def _learn(self, now: float) -> None:
        """End the wait for the other members' holdings once all are known, or the time is up."""
        context = self._context
        others = [peer for peer in context.membership.alive() if peer != context.me]
        is_informed = bool(others) and all(map(context.replica_map.knows_holdings, others))
        if is_informed or now >= self._learn_until:
            self._learn_at = NEVER
            self._rules.rescan(now)
        else:
            self._learn_at = now + _LEARNING_POLL

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._learn_at, self._check_at)
