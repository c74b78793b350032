"""Execute `sync` requests, with one outcome per (artifact, target), and react to signals."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.user_metadata import parse_config_key
from ringgossip.errors import UsageError
from ringgossip.events import (
    ArtifactRejected,
    DataSyncCompleted,
    DataSyncFailed,
    DataSyncStarted,
    Event,
    NodeRecovered,
    OrphanGamesDetected,
    OrphanGamesRegistered,
    Signal,
    TrainingCompleted,
    TrainingStarted,
    TransferStalled,
)
from ringgossip.filters import conditions_text, meets
from ringgossip.identity import PeerId
from ringgossip.kind_names import all_kinds
from ringgossip.protocol.catalog.anti_entropy import AntiEntropy
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, NEVER, Emit, NeedLink, Out, Send, SyncAnswered
from ringgossip.protocol.interfaces.live import BatchRules
from ringgossip.protocol.links.rate_limits import TokenBucket
from ringgossip.protocol.policy.census import wanted_kinds
from ringgossip.protocol.replicas.holdings.replica_map import entries_of, entry_of, key_hash_of, version_of
from ringgossip.protocol.requests.answers import (
    FAILED,
    MOVED,
    NO_HOLDER,
    PRESENT,
    REFUSED,
    TIMED_OUT,
    SyncProgress,
    SyncReport,
    SyncRequest,
    SyncRow,
)
from ringgossip.protocol.requests.offers import Fetching, PendingOffers, send_offers
from ringgossip.wire.messages import RecordsWanted, SyncDone, SyncWanted

# --- syncs ------------------------------------------------------------------------------------
# Each version that a target lacks is offered to it over a link. The target applies its own rules, pulls from
# any holder, and announces its copy as usual. Only that announcement marks a row as `moved`, so a sync cannot
# report success for data that never arrived. A request with a source node first asks that node what it holds.

ORPHANS = "orphan_games_recovery"

_LISTING_TIMEOUT = 5.0  # seconds to wait for a source's list before falling back to its own publications
_MAX_ROWS = 200_000  # max (artifact, target) pairs in all running syncs together


@dataclass(slots=True, eq=False)
class TargetState:
    """One artifact at one target; `outcome` is empty while it is in progress."""

    record: Record
    target: PeerId
    outcome: str = ""
    detail: str = ""
    last_error: str = ""  # the latest transfer problem
    accepted: bool = False  # the target accepted the offer and persists it


@dataclass(slots=True, eq=False)
class Request:
    """A `sync` in progress."""

    ticket: int
    asked: SyncRequest
    began: float
    deadline: float
    limit: TokenBucket | None  # rate limit for the downloads that this sync starts on this node
    rows: list[TargetState] = field(default_factory=list)
    open: int = 0
    matched: int = 0  # versions that passed the filters
    errors: list[str] = field(default_factory=list)
    # Unanswered requests for the source node's list of versions: request number -> kind.
    listing: dict[int, str] = field(default_factory=dict)
    list_until: float = -NEVER
    awaited: dict[bytes, int] = field(default_factory=dict)  # key hash -> sequence of requested records
    awaits_batch: bool = False  # Its rows are made once we know the newest routine versions.

    @property
    def priority(self) -> int:
        """The priority as an index into `PRIORITIES`."""
        return PRIORITIES.index(self.asked.priority)


def events_of(node: str, asked: SyncRequest, report: SyncReport) -> Out:
    """Return the events to emit for a finished sync."""
    moved = report.moved
    size = sum(row.size for row in moved)
    source = asked.source_node or node
    common = (
        asked.sync_type,
        asked.data_type,
        report.nodes,
        node,
        source,
        asked.config_key,
    )
    if not report.success:
        bad = next((row for row in report.rows if not row.good), None)
        error = report.errors[0] if report.errors or bad is None else f"{bad.artifact}: {bad.text}"
        target = "" if bad is None else bad.target
        return [Emit(DataSyncFailed(*common, target, report.duration, len(moved), size, error))]
    target = report.nodes[0] if len(report.nodes) == 1 else ""
    out: Out = [Emit(DataSyncCompleted(*common, target, report.duration, len(moved), size))]
    if asked.reason == ORPHANS:
        # Artifacts that were already present count as rescued too.
        safe = len({row.artifact for row in report.rows if row.good})
        out.append(Emit(OrphanGamesRegistered(source, asked.config_key, safe, size)))
    return out


def outcome_of(code: str) -> tuple[str, str]:
    """Convert a target's answer to (outcome, detail); both are empty while it is pulling."""
    if not code:
        return "", ""
    if code == "present":
        return PRESENT, ""
    if code.startswith("failed:"):
        return FAILED, code.removeprefix("failed:").strip()
    return REFUSED, code


def kinds_of(asked: SyncRequest, ours: Iterable[str]) -> tuple[str, ...]:
    """Return the kinds that a request covers, given those of this peer."""
    return all_kinds(ours) if asked.data_type == "all" else (asked.data_type,)


def _no_match(asked: SyncRequest) -> str:
    """Return the error for a sync whose filters match nothing, which usually means a misspelt value."""
    what = "no artifact" if asked.data_type == "all" else f"no artifact of {asked.data_type}"
    where = "" if asked.source_node is None else f" on {asked.source_node}"
    conditions = conditions_text(asked.conditions)
    return f"{what}{where} matches {conditions}: `ringgossip artifacts --json` shows their metadata"


class Requests:
    """The state machine that executes `sync` requests."""

    def __init__(
        self, context: Context, *, fetching: Fetching, pending_offers: PendingOffers, batches: BatchRules
    ) -> None:
        self._batches = batches
        self._me = context.membership.me
        self._name = context.name
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._placement = context.placement
        self._rules = context.rules
        self._fetching = fetching
        self._pending_offers = pending_offers
        self._requests: dict[int, Request] = {}
        self._waiting: dict[tuple[bytes, PeerId], list[tuple[Request, TargetState]]] = {}
        self._number = 0
        self._rows = 0

    # --- starting a sync --------------------------------------------------------------------------

    def sync(self, ticket: int, asked: SyncRequest, now: float) -> Out:
        """Start a sync. `SyncAnswered` with this ticket follows when all rows finish or it times out."""
        if asked.only_wanted and not self._is_selective():
            asked = replace(asked, only_wanted=False)
        limit = None if asked.bandwidth_limit is None else TokenBucket(asked.bandwidth_limit, now)
        request = Request(ticket, asked, now, now + asked.timeout, limit)
        self._requests[ticket] = request
        targets = (self._name,) if asked.source_node else asked.targets or ("all",)
        out: Out = [
            Emit(
                DataSyncStarted(
                    asked.sync_type,
                    asked.data_type,
                    targets,
                    self._name,
                    asked.source_node or self._name,
                    asked.config_key,
                )
            )
        ]
        if asked.source_node is None:
            out += self._batches.follow(self._listed(asked), now)
            request.awaits_batch = True
            out += self._begin_if_informed(request, now)
        else:
            out += self._ask_source(request, now)
        return out + self._close_if_done(request, now)

    def _is_selective(self) -> bool:
        """Return whether the user has said what belongs on this node.

        A node with `want: []` gets data only on request, and a role alone is just a default.
        """
        settings, me = self._rules.settings, self._rules.myself()
        has_rules = settings.want is not None or bool(settings.want_filters or settings.keep)
        return has_rules and bool(wanted_kinds(me) or me.filters)  # `deliver:` makes filters.

    def _listed(self, asked: SyncRequest) -> list[Record]:
        return [
            record for kind in kinds_of(asked, self._catalog.kinds) for record in self._catalog.listed(kind)
        ]

    def _begin_if_informed(self, request: Request, now: float) -> Out:
        if not request.awaits_batch or now < min(self._batches.awaited_until(), request.deadline):
            return []
        request.awaits_batch = False
        return self._add(request, self._listed(request.asked), self._targets(request), now)

    def _ask_source(self, request: Request, now: float) -> Out:
        name = request.asked.source_node
        assert name is not None
        source = self._membership.peer_named(name)
        if source is None:
            request.errors.append(f"no node {name} is known: `ringgossip members` names them")
            return []
        if source == self._me:
            request.errors.append(f"{name} is this node: name another node as the source")
            return []
        if source not in self._membership.alive():
            return self._begin_pull(request, now)
        request.list_until = min(now + _LISTING_TIMEOUT, request.deadline)
        out: Out = []
        for kind in kinds_of(request.asked, self._catalog.kinds):
            self._number = self._number % (2**32 - 1) + 1
            request.listing[self._number] = kind
            out.append(Send(source, SyncWanted(self._number, kind), LINK))
        return out if self._dialing.linked(source) else [NeedLink(source)]

    def list_heard(self, sender: PeerId, message: SyncDone, now: float) -> Out:
        """Handle a page of the source node's list of versions."""
        request = next((found for found in self._requests.values() if message.request in found.listing), None)
        if request is None or self._membership.peer_named(request.asked.source_node or "") != sender:
            return []
        kind = request.listing[message.request]
        if message.last:
            del request.listing[message.request]
        records, unknown = [], []
        for entry in entries_of(message.entries):
            record = self._catalog.with_key_hash(key_hash_of(entry))
            if record is not None and record.sequence >= version_of(entry)[0]:
                records += [] if self._catalog.unlisted(record) else [record]
            elif len(request.awaited) < _MAX_ROWS - self._rows:
                request.awaited[key_hash_of(entry)] = version_of(entry)[0]
                unknown.append(key_hash_of(entry))
        out: Out = []
        if unknown:
            out.append(Send(sender, RecordsWanted(kind, b"".join(unknown)), LINK))
        if not request.listing:
            request.list_until = NEVER
        out += self._add(request, records, (self._me,), now)
        return out + self._close_if_done(request, now)

    def _begin_pull(self, request: Request, now: float) -> Out:
        """Without a complete list from the source, pull its own publications from any holder."""
        request.listing.clear()
        request.list_until = NEVER
        known = {row.record.key for row in request.rows}
        records = [
            record
            for record in self._listed(request.asked)
            if record.origin == request.asked.source_node and record.key not in known
        ]
        return self._add(request, records, (self._me,), now)

    # --- rows ------------------------------------------------------------------------------------

    def _targets(self, request: Request) -> tuple[PeerId, ...]:
        asked = request.asked
        excluded = set(asked.exclude_nodes)
        if asked.everywhere:
            found = [
                peer for peer in self._membership.alive() if self._membership.name_of(peer) not in excluded
            ]
        else:
            found = []
            for name in dict.fromkeys(asked.targets or ()):
                peer = self._membership.peer_named(name)
                if name in excluded:
                    continue
                if peer is None:
                    request.errors.append(f"no node {name} is known: `ringgossip members` names them")
                else:
                    found.append(peer)
        if asked.prefer_ephemeral:
            found.sort(key=lambda peer: not self._is_ephemeral(peer))
        return tuple(found)

    def _add(self, request: Request, records: list[Record], targets: tuple[PeerId, ...], now: float) -> Out:
        asked = request.asked
        if conditions := asked.conditions:
            records = [record for record in records if meets(record.name, record.metadata, conditions)]
        request.matched += len(records)
        chosen = [self._placement.current_version(record) or record for record in records]
        if asked.only_wanted:
            chosen = list(filter(self._fetching.is_wanted_anyway, chosen))
        if asked.prefer_ephemeral:
            chosen.sort(key=lambda record: not self._is_ephemeral(self._membership.peer_named(record.origin)))
        out: Out = []
        offers: dict[PeerId, list[TargetState]] = {}
        for record in chosen:
            holders = self._placement.holders(record)
            for target in targets:
                # A node that the rules refuse is skipped for "all", but reported if it was named.
                code = "" if target in holders else self._fetching.refusal(target, record)
                if code and asked.everywhere and asked.source_node is None:
                    continue
                if self._rows >= _MAX_ROWS:
                    request.errors.append("the sync is too large: limit it to a kind, a board or targets")
                    return out
                row = TargetState(record, target)
                request.rows.append(row)
                self._rows += 1
                if target in holders and (not asked.require_confirmation or target == self._me):
                    row.outcome = PRESENT
                elif code:
                    row.outcome = REFUSED
                    row.detail = code
                else:
                    out += self._begin_row(request, row, now)
                if not row.outcome and target != self._me:
                    offers.setdefault(target, []).append(row)
        for target, rows in offers.items():
            out += self._offer(request, target, rows)
        return out

    def _begin_row(self, request: Request, row: TargetState, now: float) -> Out:
        """Open a row whose target takes the version, or give it the outcome that says why it cannot move."""
        reachable = self._membership.alive()
        if row.target not in reachable:
            row.outcome = FAILED
            row.detail = f"{self._membership.name_of(row.target)} is not reachable"
            return self._keep(row.record, row.target, request.priority)
        if not any(source in reachable for source in self._sources(row.record)):
            row.outcome = NO_HOLDER
            return self._request_without_holder(request, row, now)
        if row.target == self._me:
            return self._pull_here(request, row, now)
        self._open(request, row)
        return []

    def _request_without_holder(self, request: Request, row: TargetState, now: float) -> Out:
        """Keep a local request for a version with no live holder, so it is pulled when one appears."""
        if row.target != self._me:
            return []
        return self._fetch(request, row.record, now)[1]

    def _pull_here(self, request: Request, row: TargetState, now: float) -> Out:
        self._open(request, row)
        code, out = self._fetch(request, row.record, now)
        if code:
            self._close(request, row, *outcome_of(code))
        return out

    def _fetch(self, request: Request, record: Record, now: float) -> tuple[str, Out]:
        if request.asked.only_wanted:
            return self._fetching.hurry(record, request.priority, now)
        return self._fetching.fetch_whole(record, request.priority, request.limit, now)

    def _offer(self, request: Request, target: PeerId, rows: list[TargetState]) -> Out:
        # Persist before sending, so that a crash before the answer loses nothing.
        kept = [self._keep(row.record, target, request.priority) for row in rows]
        out = [effect for effects in kept for effect in effects]
        if not self._dialing.linked(target):
            return [*out, NeedLink(target)]
        limit = request.asked.bandwidth_limit
        rate = 0 if limit is None else max(1, int(limit))
        return out + send_offers(target, [entry_of(row.record) for row in rows], request.priority, rate)

    def _is_ephemeral(self, peer: PeerId | None) -> bool:
        """Return whether a node is marked as ephemeral."""
        member = None if peer is None else self._membership.member(peer)
        return member is not None and member.facts.ephemeral

    def _sources(self, record: Record) -> list[PeerId]:
        """Return the peers that may serve a version: its holders and its origin."""
        return [*self._placement.holders(record), *self._placement.sources(record)]

    def _keep(self, record: Record, target: PeerId, priority: int) -> Out:
        """Persist an offer, to be sent when there is a link to the target, even after a restart."""
        return self._pending_offers.keep(record, self._membership.name_of(target), priority)

    def _open(self, request: Request, row: TargetState) -> None:
        request.open += 1
        self._waiting.setdefault((row.record.key.hash, row.target), []).append((request, row))

    def _close(self, request: Request, row: TargetState, outcome: str, detail: str = "") -> None:
        if row.outcome:
            return
        row.outcome, row.detail = outcome, detail
        request.open -= 1
        slot = (row.record.key.hash, row.target)
        left = [pair for pair in self._waiting[slot] if pair[1] is not row]
        if left:
            self._waiting[slot] = left
        else:
            del self._waiting[slot]

    # --- inputs -----------------------------------------------------------------------------------

    def link_opened(self, peer: PeerId, now: float) -> Out:
        """Send, or resend, the unanswered list requests and offers for this peer."""
        out: Out = []
        for request in list(self._requests.values()):
            if request.listing and self._membership.peer_named(request.asked.source_node or "") == peer:
                out += [Send(peer, SyncWanted(*item), LINK) for item in request.listing.items()]
            rows = [row for row in request.rows if row.target == peer and not row.outcome]
            if rows:
                out += self._offer(request, peer, rows)
        return out

    def on_offer_answered(self, peer: PeerId, entries: bytes, code: str, now: float) -> Out:
        """Handle a target's answer to an offer."""
        outcome, detail = outcome_of(code)
        touched: dict[Request, None] = {}
        for entry in entries_of(entries):
            for request, row in list(self._waiting.get((key_hash_of(entry), peer), ())):
                if not outcome:
                    row.accepted = True
                    continue
                self._close(request, row, outcome, detail)
                touched[request] = None
        return [effect for request in touched for effect in self._close_if_done(request, now)]

    def on_copy_confirmed(self, peer: PeerId, key_hash: bytes, sequence: int, now: float) -> Out:
        """Mark rows as moved, because `peer` (possibly this node) has a verified copy of the version."""
        touched: dict[Request, None] = {}
        for request, row in list(self._waiting.get((key_hash, peer), ())):
            if sequence >= row.record.sequence:
                self._close(request, row, MOVED)
                touched[request] = None
        return [effect for request in touched for effect in self._close_if_done(request, now)]

    def on_artifact_ended(self, key_hash: bytes, code: str, now: float) -> Out:
        """Close all rows of an artifact that is no longer listed."""
        touched: dict[Request, None] = {}
        for slot in [slot for slot in self._waiting if slot[0] == key_hash]:
            for request, row in list(self._waiting[slot]):
                self._close(request, row, *outcome_of(code))
                touched[request] = None
        return [effect for request in touched for effect in self._close_if_done(request, now)]

    def on_record_admitted(self, record: Record, now: float) -> Out:
        """Handle the arrival of a record that a source node listed and that we lacked."""
        out: Out = []
        key_hash = record.key.hash
        for request in list(self._requests.values()):
            if request.awaited.get(key_hash, NEVER) <= record.sequence:
                del request.awaited[key_hash]
                out += self._add(request, [record], (self._me,), now)
                out += self._close_if_done(request, now)
        return out

    def observe(self, event: Event, now: float) -> Out:
        """Update the rows of a local transfer that stalled or was rejected."""
        if not isinstance(event, ArtifactRejected | TransferStalled) or not self._waiting:
            return []
        touched: dict[Request, None] = {}
        slot = (ArtifactKey.of_text(event.artifact).hash, self._me)
        for request, row in list(self._waiting.get(slot, ())):
            row.last_error = event.reason
            if isinstance(event, ArtifactRejected):
                self._close(request, row, FAILED, event.reason)
                touched[request] = None
        return [effect for request in touched for effect in self._close_if_done(request, now)]

    # --- timeouts and completion ------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Time out source listings and requests."""
        out: Out = []
        for request in list(self._requests.values()):
            out += self._begin_if_informed(request, now)
            if request.listing and now >= request.list_until:
                out += self._begin_pull(request, now)
            if now >= request.deadline:
                out += self._give_up(request)
            out += self._close_if_done(request, now)
        return out

    def _give_up(self, request: Request) -> Out:
        reachable = self._membership.alive()
        out: Out = []
        for row in request.rows:
            if row.outcome:
                continue
            if row.target != self._me and not row.accepted:
                out += self._keep(row.record, row.target, request.priority)
            if not any(source in reachable for source in self._sources(row.record)):
                self._close(request, row, NO_HOLDER)
            elif row.last_error:
                self._close(request, row, FAILED, row.last_error)
            else:
                self._close(request, row, TIMED_OUT)
        if request.awaited:
            source = request.asked.source_node
            request.errors.append(f"{len(request.awaited)} records of {source} did not arrive in time")
            request.awaited.clear()
        request.listing.clear()
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        due = NEVER
        for request in self._requests.values():
            due = min(due, request.deadline, request.list_until if request.listing else NEVER)
            if request.awaits_batch:
                due = min(due, max(request.began, self._batches.awaited_until()))
        return due

    def _close_if_done(self, request: Request, now: float) -> Out:
        is_waiting = request.open or request.listing or request.awaited or request.awaits_batch
        if is_waiting or request.ticket not in self._requests:
            return []
        del self._requests[request.ticket]
        self._rows -= len(request.rows)
        asked = request.asked
        # A sync that a signal started has no caller to correct the filter; its event reports 0 files.
        if asked.conditions and not request.matched and not request.errors and request.ticket >= 0:
            request.errors.append(_no_match(asked))
        rows = tuple(
            SyncRow(
                row.record.key.text,
                row.record.sequence,
                self._membership.name_of(row.target),
                row.outcome,
                row.detail,
                row.record.size,
            )
            for row in request.rows
        )
        report = SyncReport(rows, tuple(request.errors), now - request.began)
        return [SyncAnswered(request.ticket, report), *events_of(self._name, asked, report)]

    def cancel(self, ticket: int) -> None:
        """Stop tracking a request. The transfers and offers that it started continue."""
        request = self._requests.pop(ticket, None)
        if request is not None:
            for row in request.rows:
                self._close(request, row, TIMED_OUT)
            self._rows -= len(request.rows)

    def progress(self, ticket: int, arrived: Callable[[PeerId, Record], int]) -> SyncProgress | None:
        """Return a request's progress, or None if it has ended. `arrived` gives a row's bytes so far."""
        request = self._requests.get(ticket)
        if request is None:
            return None
        moved = sum(row.record.size for row in request.rows if row.outcome == MOVED)
        open_ = [row for row in request.rows if not row.outcome]
        left = sum(row.record.size for row in open_)
        coming = sum(arrived(row.target, row.record) for row in open_)
        return SyncProgress(moved + coming, moved + left)


# --- signals ----------------------------------------------------------------------------------
# Applications send signals about their nodes: training started or completed, a node recovered, or orphaned
# games were found.


class Signals:
    """The state machine that reacts to signals."""

    def __init__(self, context: Context, anti_entropy: AntiEntropy, requests: Requests) -> None:
        self._name = context.name
        self._membership = context.membership
        self._rules = context.rules
        self._anti_entropy = anti_entropy
        self._transfer = context.transfer
        self._requests = requests
        self._own_tickets = 0  # last ticket of a sync that this node started itself; these are negative

    def on_signal(self, signal: Signal, now: float) -> Out:
        """React to a signal about this node or another one."""
        ours = signal.node_id == self._name
        match signal:
            case TrainingStarted() if ours:
                return self._train(True, now)
            case TrainingCompleted() if ours:
                return self._train(False, now)
            case NodeRecovered() if ours:
                return self._catch_up(now)
            case OrphanGamesDetected() if not ours:
                return self._rescue(signal, now)
        return []

    def _train(self, training: bool, now: float) -> Out:
        """Advertise whether a training run is in progress here, which raises this node's weight."""
        before = self._rules.facts()
        self._rules.change_metadata(replace(before, training=training))
        facts = self._rules.facts()
        if facts == before:
            return []
        self._rules.on_members_changed(now)
        return self._membership.change_metadata(facts, now)

    def _catch_up(self, now: float) -> Out:
        """After a recovery, compare catalogs and pull immediately, skipping any backoff."""
        out = self._anti_entropy.expedite(now)
        self._rules.rescan(now)
        return out + self._transfer.retry(now)

    def _rescue(self, signal: OrphanGamesDetected, now: float) -> Out:
        """Pull the games that exist only on another node."""
        board: str | None = None  # an unparsable config key means all games of that node
        players: int | None = None
        with suppress(UsageError):
            board, players = parse_config_key(signal.config_key)
        asked = SyncRequest(
            data_type=signal.KIND, priority="critical", source_node=signal.node_id, reason=ORPHANS,
            sync_type="priority", board_type=board, num_players=players,
        )  # fmt: skip
        self._own_tickets -= 1
        return self._requests.sync(self._own_tickets, asked, now)
