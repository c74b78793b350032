"""What a running peer reports about itself: the JSON of `status`, its problems and its health."""

import math
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import trio

from ringgossip._base.clock import wall_time
from ringgossip._base.log import log
from ringgossip._base.passes import Survey
from ringgossip._base.polling import Poll
from ringgossip.checkpoints.workers.readers import Readers
from ringgossip.config import PeerConfig
from ringgossip.content.record import ArtifactKey
from ringgossip.content.sidecars import is_bundle, subject_of
from ringgossip.events import ArtifactCompleted, Event, StorageTrouble
from ringgossip.games.collector import Collector
from ringgossip.identity.member import Member, MemberState
from ringgossip.kind_names import all_kinds
from ringgossip.live.overlay_watch import OverlayWatch
from ringgossip.node.deliveries import Deliveries
from ringgossip.node.first_contact import FirstContact
from ringgossip.node.gone_nodes import GoneNodes
from ringgossip.node.housekeeping import deleted_games_of_written_replicas, expiry, written_replicas
from ringgossip.node.item_paths import ItemPaths
from ringgossip.node.monitoring.artifact_counts import ArtifactCounts
from ringgossip.node.monitoring.disk_forecast import DiskForecast, with_disk_advice
from ringgossip.node.monitoring.file_names import FileNames
from ringgossip.node.monitoring.gauges import gauges_of
from ringgossip.node.monitoring.health import Facts, Watch, health_of, problems_in, summary_of
from ringgossip.node.monitoring.lag import NodeLag
from ringgossip.node.monitoring.lost_artifacts import lost_artifacts
from ringgossip.node.monitoring.membership_problems import membership_problems
from ringgossip.node.monitoring.named_kinds import NamedKinds
from ringgossip.node.monitoring.single_relay import relay_problems
from ringgossip.node.monitoring.stalled_folders import StalledFolders
from ringgossip.node.results import (
    breaker_to_json,
    copies_to_json,
    folders_to_json,
    forwarding_to_json,
    kept_to_json,
    kinds_to_json,
    limits_to_json,
    link_to_json,
    plan_to_json,
    queue_to_json,
    quotas_to_json,
)
from ringgossip.node.shares import Shares
from ringgossip.node.unsent import UnsentData
from ringgossip.problems import HEALTHY, NOTE, Problem, problem
from ringgossip.protocol.core import BY_BULK
from ringgossip.protocol.status.views import TransferView, UploadView
from ringgossip.queues import queues_to_json
from ringgossip.results import BreakerShape, Health
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.event_listeners import EventQueue, Selects
from ringgossip.storage.upkeep.usage import StoredBytes

_REPORT_INTERVAL = 5.0
_REPORT_SHARE = 0.002  # of one core; a peer with very many artifacts reports less often


class Monitor:
    """Reads the state of the core and of the drivers. It does no I/O."""

    def __init__(self, engine: Engine, shares: Shares, deliveries: Deliveries, collector: Collector) -> None:
        self._engine = engine
        self._shares = shares
        self._collector = collector
        self.skipped = shares.skipped
        self.deliveries = deliveries
        self.item_paths = ItemPaths(engine, shares, deliveries)
        self.first_contact = FirstContact(engine)
        self.unsent = UnsentData(engine, shares)
        self.lag = NodeLag(engine, self.unsent)
        self.readers = Readers(engine, deliveries.getting, lambda: bool(deliveries))
        self.gone = GoneNodes(engine)
        self.forecast = DiskForecast()
        self.overlays = OverlayWatch(engine)
        self.stalled_folders = StalledFolders(engine.pools)
        self._counts = ArtifactCounts(engine)
        self._file_names = FileNames(engine)
        self._named_kinds = NamedKinds(engine)
        self._stored = Survey[StoredBytes]()
        self._missing_since: float | None = None
        self._last_storage_error: str | None = None
        self._fixed: list[Problem] = []  # found at startup
        self._watch = Watch(engine)
        self.tally = self._watch.tally
        engine.events.subscribe(self._count)

    def _count(self, event: Event) -> None:
        self.tally.hear(event)
        if isinstance(event, StorageTrouble):
            self._last_storage_error = event.reason
        self._missing_seconds(trio.current_time())

    def _missing_seconds(self, now: float) -> float:
        """Note whether artifacts are `missing`; return for how long some have been."""
        if not self.missing:
            self._missing_since = None
        elif self._missing_since is None:
            self._missing_since = now
        return 0.0 if self._missing_since is None else now - self._missing_since

    @property
    def config(self) -> PeerConfig:
        """The configuration currently in effect."""
        return self._engine.config

    def status(self) -> dict[str, Any]:
        """Return what `ringgossip status --json` prints. Does no I/O."""
        engine, core, now = self._engine, self._engine.core, trio.current_time()
        health = self.health_check()
        problems = [Problem.read(one) for one in health.problems]
        members = self.recent_members()
        states = Counter(member.state for member in core.query.shown_members(trio.current_time()))
        tally = self.tally
        self.readers.refresh()
        held = core.query.inventory_count()
        add_up = partial(engine.store.stored, core.query.is_backup_copy)
        # The sizes are added up again early if their total has changed by about a tenth.
        scale = round(10 * math.log1p(core.query.bytes_by_kind().total()))
        stored = self._stored.get(add_up, count=held, now=now, situation=scale)
        counters = {
            "chunk_bytes_received": 0,
            "chunk_bytes_sent": 0,
            "datagram_bytes_sent": 0,
            "datagram_bytes_received": 0,
            "strangers_refused": 0,
            "database_misses": engine.store.snapshots.misses,
            **engine.counters,
        }
        return {
            "healthy": health.healthy,
            "verdict": health.message,
            "status": health.status,
            "problems": health["problems"],
            "node": core.name,
            "cluster": self.config.cluster,
            "role": self.config.role,
            "address": str(engine.ports.address),
            "https": None if engine.web is None else str(engine.web.address),
            "pid": os.getpid(),
            "uptime_seconds": now - engine.started_at,
            "gossip_key": engine.gossip_key,
            "sync": {
                "strategy": self.config.strategy,
                "interval_seconds": self.config.interval_seconds,
                "plans": {
                    kind: plan_to_json(core.query.push_plan(kind)) for kind in all_kinds(engine.named_kinds)
                },
                "artifacts": health.details["artifacts"],
                "held": held,
                "missing": self.missing,
                "lost": core.query.lost_count(),
                "transfers": len(core.query.pulls()),
                "completed": tally.events["ArtifactCompleted"],
                "failures": tally.events["ArtifactRejected"] + tally.events["TransferStalled"],
                "last_completed_seconds_ago": (
                    None if tally.last_completed is None else now - tally.last_completed
                ),
                "budget": self.budget_spent() or None,
                **copies_to_json(core.query.shortage(now)),
                "lag_seconds": self.lag.seconds(),
                "unpublished": self.unsent.unpublished(),
                "missing_seconds": self._missing_seconds(now),
            },
            "members": {state.value: states[state] for state in MemberState},
            "kinds": kinds_to_json(members, engine.named_kinds, any(core.query.records("files"))),
            "links": [link_to_json(link) for link in engine.links.all()],
            "breakers": [dict(breaker) for breaker in self.breakers()],
            "queue": queue_to_json(core, now),
            "forwarding": forwarding_to_json(core, 0 if self._engine.closed else engine.links.relays.built),
            "limits": limits_to_json(core, now),
            "quotas": quotas_to_json(core),
            "checking": dict(zip(("copies", "bytes"), engine.store.unsure(), strict=True)),
            "memory": {"receiving_bytes": engine.receiving.used, "sending_bytes": engine.sending.used},
            "folders": folders_to_json(self.config),
            "shared": self.skipped.shape(),
            "saves": self._shares.saves_to_json(now),
            **core.query.run(now, of_all=False),
            "queues": queues_to_json(engine.queues, now),
            "delivered": self.deliveries.to_json(),
            "collected": self._collector.shape(),
            "stored": stored._asdict(),
            "kept": kept_to_json(core),
            "bucket": engine.bucket.to_json(),
            "disk": self.forecast.to_json(self.config.disk) | {"history_bytes": core.query.history_bytes()},
            # Peers whose chunks go over TLS because the bulk connection failed, each with the reason.
            "chunks_over_tls": {
                breaker.peer: breaker.reason for breaker in self.breakers() if breaker.route == BY_BULK
            },
            "pinned": [key.text for key in core.query.pins()],
            "trouble": self._last_storage_error,
            # The problems as sentences, without the one that is the verdict.
            "warnings": [one.message for one in problems[health.status != HEALTHY :] if one.severity != NOTE],
            "awaits_seeds": self.other_seeds > 0 and len(core.query.members()) == 1,
            "certificate_ends": self.certificate_ends,
            "faults": {"count": engine.faults.count, "last": engine.faults.last},
            "zone": self.config.zone,
            "bytes_sent_to_other_zones": counters.get("bytes_sent_to_other_zones", 0),
            "counters": counters,
        }

    def health_check(self) -> Health:
        """Return this peer's health. Does no I/O."""
        facts, (listed, here) = self._watch.facts(), self.listed_here
        details = {
            "members_alive": facts.members_alive,
            "members_lost": list(facts.members_lost),
            "artifacts": listed,
            "missing": facts.missing,
            "lost": self._engine.core.query.lost_count(),
            "recent_successes": facts.succeeded,
            "recent_failures": facts.failed,
            "recent_bad": facts.rejected,
            "disk": None if facts.storage is None else facts.storage[0],
        }
        summary = summary_of(facts, listed, here, self.unsent.unpublished(), self.unsent.is_scanning())
        return health_of(self.problems(facts), summary, details)

    def problems(self, facts: Facts) -> list[Problem]:
        """Return the one list that every view shows: the problems of all subsystems."""
        engine, core, now, wall = self._engine, self._engine.core, trio.current_time(), wall_time()
        found = [
            *(
                old
                for old in self._fixed
                if old.code != "disk_size_unknown" or not self.config.disk.size_bytes
            ),
            *(with_disk_advice(found, engine) for found in problems_in(facts)),
            *self.first_contact.problems(),
            *core.query.problems(now),
            *membership_problems(core, wall, now),
            *relay_problems(engine.links),
            *engine.bucket.problems(),
            *self._collector.problems(),
            *self.stalled_folders.problems(),
            *self._shares.problems(),
            *self.lag.problems(),
            *self.gone.problems,
            *self._counts.problems(),
            *self._file_names.problems(),
            *self._named_kinds.problems(),
            *self.deliveries.problems(),
            *self.overlays.problems(),
            *written_replicas(engine),
            *deleted_games_of_written_replicas(engine),
            *self.forecast.problems(self.config.disk, {rule.kind for rule in self.config.keep}),
        ]
        if engine.closed:
            found.append(problem("stopped", "stopped: it was closed", "start it again"))
        ours, left = engine.certificate, self.certificate_ends - wall
        # While its token is valid, a token node shares `token_ends` with all other members.
        if (ours.grant is None or left <= 0) and (ending := expiry(ours, left, self.config.credentials)):
            found.append(ending)
        if spent := self.budget_spent():
            text = f"{spent}: only critical artifacts are uploaded"
            found.append(problem("budget_spent", text, "wait, or raise `budget:` and send SIGHUP"))
        found += lost_artifacts(core.query, now)
        return [self._with_items(self.gone.with_advice(raw)) for raw in found]

    def _with_items(self, found: Problem) -> Problem:
        """Return a problem that names items instead of the keys of their batches."""
        reword = self.item_paths.reword
        return found._replace(text=reword(found.text), remedy=reword(found.remedy))

    def report(self) -> None:
        """Give the core the problems and figures that other members show for this node."""
        core, delivered = self._engine.core, self.deliveries.to_json()
        kept = [
            record
            for record in (*core.query.kept_older_versions(), *core.query.undo_copies())
            if not is_bundle(record)
        ]
        figures = {
            "delivered": delivered["count"],
            "not_delivered": delivered["blocked"],
            "pinned": sum(subject_of(key.name) == key.name for key in core.query.pins()),
            "kept": len(kept),
            "kept_bytes": sum(record.size for record in kept),
            "history_bytes": core.query.history_bytes(),
            "lag_seconds": int(self.lag.seconds()),
            "unpublished": self.unsent.unpublished(),
            "publishing": int(self.unsent.has_queue()),
            "scanning": int(self.unsent.is_scanning()),
            "bucket_waiting": core.query.bucket_view(trio.current_time()).waiting,
            "bytes_sent_to_other_zones": self._engine.counters.get("bytes_sent_to_other_zones", 0),
        }
        core.report(self.problems(self._watch.facts()), figures)
        self.readers.refresh()

    async def run(self) -> None:
        """Keep our report current, so that a member's first request gets the truth, and drop stale labels."""
        poll = Poll(_REPORT_INTERVAL, max_factor=2)
        while True:
            began = time.thread_time()
            self.lag.sample()
            self.report()
            self.tally.forget_all_but({member.name for member in self.recent_members()})
            if (pause := (time.thread_time() - began) / _REPORT_SHARE) > _REPORT_INTERVAL:
                await trio.sleep(pause - _REPORT_INTERVAL)
            await poll.wait(has_work=self.lag.seconds() > 0)

    def gauges(self) -> Mapping[str, tuple[str, float]]:
        """Return the gauges of `/metrics`, as name -> (help text, value)."""
        return gauges_of(self._engine, self.health_check(), len(self.skipped.files()), self.lag.seconds())

    def warn(self, found: Problem) -> None:
        """Log a problem that lasts until the peer is restarted, and list it."""
        self._fixed.append(found)
        log.warning("%s", found.message)

    @asynccontextmanager
    async def listen(self, *, opening: bool = False) -> AsyncIterator[EventQueue]:
        """Iterate over future events. A slow listener loses the oldest ones and gets an `EventsMissed`.

        With `opening`, also yield the events emitted during startup, if the peer has only just started.
        """
        async with self.listen_for_log(opening=opening) as listener:
            listener.on_taken = self._disclose_path
            yield listener

    def _disclose_path(self, event: Event) -> None:
        if isinstance(event, ArtifactCompleted):
            self._engine.store.disclose(ArtifactKey(*event.artifact.split("/", 2)))

    @asynccontextmanager
    async def listen_for_log(
        self, *, opening: bool = True, selects: Selects | None = None
    ) -> AsyncIterator[EventQueue]:
        """Like `listen`, for the peer's own log: the paths in these events do not count as handed out."""
        listener = self._engine.events.add(opening, selects)
        try:
            yield listener
        finally:
            self._engine.events.remove(listener)

    @property
    def listed_here(self) -> tuple[int, int]:
        """The number of listed artifacts, and of those whose newest version is readable locally."""
        return self._counts.listed_here()

    @property
    def other_seeds(self) -> int:
        """The number of seeds other than this peer."""
        return self._engine.core.query.seeds()

    @property
    def has_dialled_in_vain(self) -> bool:
        """Whether every seed and every remembered member has failed to answer."""
        return self._engine.core.query.join_failed()

    @property
    def missing(self) -> int:
        """The number of wanted artifacts with no complete local copy."""
        return self._engine.core.query.missing_version_count()

    def recent_members(self) -> list[Member]:
        """Return `members`, without ephemeral ones that have been gone for an hour."""
        return self._engine.core.query.recent_members(trio.current_time())

    def transfers(self) -> list[TransferView]:
        """Return the downloads in progress."""
        return self._engine.core.query.transfers()

    def uploads(self) -> list[UploadView]:
        """Return the uploads in progress."""
        return self._engine.core.query.uploads(trio.current_time())

    def breakers(self) -> tuple[BreakerShape, ...]:
        """Return every route to a peer that failed and has not worked since."""
        return tuple(map(breaker_to_json, self._engine.core.query.breaker_views(trio.current_time())))

    @property
    def certificate_ends(self) -> int:
        """When our certificate expires, in Unix seconds."""
        return self._engine.core.query.extended(self._engine.certificate).not_after

    def budget_spent(self) -> str:
        """Return a message that says until when the send budget is exhausted; empty if it is not."""
        return self._engine.core.query.budget_spent_until()
