"""The drain: copy this node's data to nodes that stay, so that its machine may be destroyed.

A rented machine is about to be returned, and has the only copy of its latest games. It drains like this:

1. The node advertises that it is leaving, so that no other node relies on its copies (`set_leaving`).
2. It lists the versions to secure: those that it holds now, and those that it publishes during the drain
   (`drain_coverage.py`). Each is an item of the running drain (`drain_state.py`).
3. It requests pledges from their holders, and relies only on those and the bucket (`drain_counting.py`).
4. If a version has too few holders, the node invites other peers to download it (`drain_offers.py`).
5. When nothing is left to wait for, or the time is up, it reports the versions that still lack copies.

With `dedupe`, a shared file is unpublished because it equals another author's version, its original. The
drain asks for pledges of that version as if it were ours (`rely_on`). With too few, the file is published.

Every stop of the peer runs a drain too (`is_stop`), by default a brief one (`is_brief`): one copy is
enough, and our own versions are sent first.
"""

from collections.abc import Callable, Iterable
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import DrainCompleted
from ringgossip.identity import PeerId
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, DrainAnswered, Emit, Out
from ringgossip.protocol.policy.weights import quality_of
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.replica_map import (
    entries_of,
    entry_of,
    key_hash_of,
)
from ringgossip.protocol.replicas.holdings.unsent_versions import UnsentVersions
from ringgossip.protocol.replicas.redundancy.drain_across_zones import ZoneHandover
from ringgossip.protocol.replicas.redundancy.drain_counting import DrainCounting
from ringgossip.protocol.replicas.redundancy.drain_coverage import DrainCoverage
from ringgossip.protocol.replicas.redundancy.drain_offers import DrainOffers
from ringgossip.protocol.replicas.redundancy.drain_state import TICK, DrainItem, DrainRun, OfferState, by_risk
from ringgossip.protocol.replicas.redundancy.repair import Repair
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.requests.answers import DrainReport, UnderReplicated
from ringgossip.wire.messages import Pledged

_BATCH: Final = 1000  # artifacts counted per input


class Drain:
    """The state machine that drains this node, and keeps it leaving afterwards."""

    def __init__(
        self,
        context: Context,
        *,
        guard: Guard,
        older_versions: OlderVersionLookup,
        repair: Repair,
        unsent: UnsentVersions,
        is_uploading: Callable[[], bool],
    ) -> None:
        self._context = context
        self._settings = context.settings.replicas
        self._rules = context.rules
        self._placement = context.placement
        self._guard = guard
        self._is_uploading = is_uploading  # to the bucket; a drain waits for that too
        self._coverage = DrainCoverage(context, guard=guard, older_versions=older_versions, repair=repair)
        self._offers = DrainOffers(context)
        self._counting = DrainCounting(context, coverage=self._coverage, offers=self._offers, unsent=unsent)
        self._zone_handover = ZoneHandover(context)
        self._run: DrainRun | None = None
        self._leaving_until = NEVER

    # --- inputs -----------------------------------------------------------------------------------

    def begin(
        self, ticket: int, seconds: float, now: float, awaits_more: bool, is_stop: bool, is_brief: bool
    ) -> Out:
        """Start copying our holdings to other peers; `DrainAnswered` follows when done or after `seconds`.

        Call `set_leaving` first. A caller that still has files to publish passes `awaits_more`, which keeps
        the drain open. After publishing, it calls again with the same `ticket` and `awaits_more=False`.
        """
        self._placement.draining = True
        if self._run is None:
            self._run = DrainRun(began=now)
        run = self._run
        is_new_request = ticket not in run.deadlines
        if is_new_request:
            if not is_brief:
                run.is_brief = False
            if is_stop:
                run.is_stop = True
            self._coverage.cover_holdings(run, now, is_stop=is_stop)
        run.deadlines[ticket] = now + seconds
        run.awaits_more[ticket] = awaits_more
        run.tick_at = now
        if not run.is_brief:
            self._zone_handover.begin()
        return self.wake(now)

    def on_version_published(self, key: ArtifactKey, now: float) -> None:
        """Cover a new version of ours."""
        run = self._run
        if run is None:
            return
        self._coverage.cover(run, key, now)
        if run.is_brief:  # The new version must not wait behind the copies that we hold for others.
            run.window = {item: None for item in run.window if item.is_own}

    def rely_on(self, originals: Iterable[Record], now: float) -> None:
        """Request pledges for other authors' versions that equal unpublished files of ours."""
        run = self._run
        if run is None:
            return
        for record in originals:
            if record in run.originals:
                continue
            is_exact = self._placement.is_irreplaceable(record)
            item = DrainItem(record, since=now, is_exact=is_exact, is_own=True, is_original=True)
            run.items.setdefault(record.key.hash, []).append(item)
            run.originals[record] = None  # undecided
            run.pending[item] = None
            self.schedule_recount(record.key.hash, now)

    def is_original_confirmed(self, original: Record) -> bool | None:
        """Return whether a version given to `rely_on` has enough copies; None until the drain knows."""
        if self._run is None:
            return None
        return self._run.originals.get(original)

    def schedule_recount(self, key_hash: bytes, now: float) -> None:
        """Count an artifact again, because a peer or the bucket has a new copy."""
        if self._run is not None:
            self._run.recount_now(key_hash, now)

    def on_pledge_answered(self, message: Pledged, sender: PeerId, now: float) -> None:
        """Record whether a holder has granted the pledges that we requested, and count those items again."""
        if self._run is None:
            return
        for entry in entries_of(message.entries):
            key_hash = key_hash_of(entry)
            for item in self._run.items.get(key_hash, ()):
                request = item.asked.get(sender)
                if request is not None and request.entry == entry:
                    item.answers[sender] = message.granted
                    self.schedule_recount(key_hash, now)

    def on_offer_answered(self, entry: bytes, peer: PeerId, code: str, now: float) -> Out:
        """Handle the answer to our offer of the version that `entry` names.

        An empty `code` accepts, "present" says that the peer has the data already, and any other declines.
        """
        run = self._run
        is_accepted = not code
        if run is None or is_accepted:
            return []
        out: Out = []
        for item in run.items.get(key_hash_of(entry), ()):
            if entry_of(item.record) != entry:
                continue
            if code == "present":
                self._on_data_present(item, peer, now)
            else:
                out += self._on_offer_declined(run, item, peer, code)
        return out

    def _on_data_present(self, item: DrainItem, peer: PeerId, now: float) -> None:
        """Count the answer "present" to an `EarlierOffer` as a pledge.

        The peer has the data in other versions, and would have declined if it were leaving.
        """
        got_only_an_offer = peer in item.offers and peer not in item.asked
        if got_only_an_offer and item.is_older_version(self._context.catalog):
            item.answers[peer] = True
            self.schedule_recount(item.record.key.hash, now)

    def _on_offer_declined(self, run: DrainRun, item: DrainItem, peer: PeerId, code: str) -> Out:
        """Note a refusal. After a peer's first one in this round, the next peer gets an offer at once."""
        self._zone_handover.on_offer_declined(item.record.key, peer)
        if code in ("disk", "quota"):
            item.without_room[peer] = None
        is_first_refusal = item.offers.get(peer) is OfferState.SENT
        if is_first_refusal and item in run.window:
            item.offers[peer] = OfferState.DECLINED
            return self._offers.offer(item)
        return []

    def set_leaving(self, is_leaving: bool, now: float, *, will_return: bool = False) -> Out:
        """Set whether this node is leaving, and advertise it.

        A leaving node refuses all pledges. So if A and B drain at once, they cannot both rely on each other.
        If B pledged a copy to A before it began to leave, B's own drain covers that copy.

        With `will_return`, as for a reboot, the other nodes wait a while before they replace our copies.
        """
        rules = self._rules
        old_metadata = rules.facts()
        rules.is_leaving = is_leaving
        self._leaving_until = NEVER
        if not is_leaving:
            rules.is_drained = False
        elif not will_return:
            rules.is_drained = True  # A later stop with `will_return` does not undo this.
        if rules.facts() == old_metadata:
            return []
        return self._context.membership.change_metadata(rules.facts(), now)

    def problems(self, now: float) -> list[Problem]:
        """Return a note while this node is leaving."""
        if not self._rules.is_leaving:
            return []
        minutes = min(self._leaving_until - now, self._settings.leaving) / 60
        text = f"this node is leaving: after a drain, no node relies on its copies for {minutes:.0f} min"
        return [problem("leaving", text, "restart the peer if it stays")]

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Advance the running drain. After a drain, stop leaving when that time is over."""
        if self._run is not None:
            return self._advance(self._run, now)
        if now >= self._leaving_until:
            return self.set_leaving(is_leaving=False, now=now)
        return []

    def _advance(self, run: DrainRun, now: float) -> Out:
        """Count, ask and offer what is due, and answer the requests that are done."""
        self._counting.forget_departed(run, now)
        self._count_due_items(run, now)
        out = self._counting.send_pledge_requests(run)

        is_tick_due = now >= run.tick_at
        is_any_answer_due = now >= min(run.deadlines.values())
        if is_tick_due or is_any_answer_due or not run.pending:
            self._coverage.cover_unconfirmed(run, now)
        if is_tick_due:
            out += self._advance_zone_handover(run, now)
            run.tick_at = now + TICK

        is_time_up = now >= max(run.deadlines.values())
        if is_time_up or not self._is_busy(run):
            return self._end(run, now)
        out += self._answer_due_tickets(run, now)
        recount_at = max(run.recount.next(), now + self._settings.scan_pause)
        run.wake_at = min(run.tick_at, recount_at, *run.deadlines.values())
        out += self._offers.offer_window(run, now)
        return out

    def _count_due_items(self, run: DrainRun, now: float) -> None:
        """Count the items of at most `_BATCH` artifacts whose count is due."""
        for _ in range(_BATCH):
            key_hash = run.pop_due_recount(now)
            if key_hash is None:
                return
            for item in run.items[key_hash]:
                if item.is_original:
                    self._counting.count_original(run, item, now)
                else:
                    self._counting.count_item(run, item, now)

    def _advance_zone_handover(self, run: DrainRun, now: float) -> Out:
        """Offer our copies that are the last outside their author's zone, and note those handed over."""
        offers, handed_over = self._zone_handover.advance(now)
        for key in handed_over:
            record = self._context.versions.visible(key)
            if record is not None:
                run.copied.add(record)
        return offers

    def _answer_due_tickets(self, run: DrainRun, now: float) -> Out:
        """Give the callers whose time is up the result so far. The drain goes on for the others."""
        out: Out = []
        for ticket, deadline in list(run.deadlines.items()):
            if now >= deadline:
                del run.deadlines[ticket]
                out.append(DrainAnswered(ticket, self._report(run, now)))
        return out

    def _is_busy(self, run: DrainRun) -> bool:
        """Return whether there is anything to wait for: a copy, a publication, or an upload to the bucket."""
        if run.pending or self._zone_handover.is_pending:
            return True
        if any(run.awaits_more[ticket] for ticket in run.deadlines):
            return True
        return not run.is_brief and self._is_uploading()

    def _report(self, run: DrainRun, now: float) -> DrainReport:
        """Return the result so far: what was copied, what lacks copies, and what is exempt but only here."""
        reportable = (item for item in run.lacking_copies if not self._coverage.is_earlier_reference(item))
        short = by_risk(run, reportable)
        short.sort(key=lambda item: item.confirmed_copies)
        below = tuple(self._describe(item, now) for item in short)
        not_covered = tuple(
            f"{record.key.text}@{record.sequence}"
            for record in self._context.inventory.whole_versions()
            if self._coverage.is_exempt(record) and not self._guard.other_holders(record)
        )
        return DrainReport(len(run.copied), below, now - run.began, not_covered)

    def _describe(self, item: DrainItem, now: float) -> UnderReplicated:
        """Return the report's row for a version that lacks copies."""
        record = item.record
        name = record.key.text
        if item.is_older_version(self._context.catalog):
            name += f"@{record.sequence}"
        return UnderReplicated(
            artifact=name,
            sequence=record.sequence,
            copies=item.confirmed_copies,
            wanted=self._coverage.target_copies(record),
            quality=quality_of(record),
            age=now - item.since,
        )

    def _end(self, run: DrainRun, now: float) -> Out:
        """Finish the drain, and answer all open requests. The node stays leaving for `settings.leaving`."""
        report = self._report(run, now)
        self._run = None
        self._leaving_until = now + self._settings.leaving
        self._placement.draining = False
        self._placement.short_in_drain = {}
        self._zone_handover.end()
        out: Out = []
        out += self._context.serving.give_first([], now)  # The window's uploads lose their priority.
        out += [DrainAnswered(ticket, report) for ticket in run.deadlines]
        if not run.is_brief:
            lacking_copies = tuple(short.artifact for short in report.below)
            out.append(Emit(DrainCompleted(report.copied, lacking_copies)))
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if self._run is None:
            return self._leaving_until
        return self._run.wake_at
