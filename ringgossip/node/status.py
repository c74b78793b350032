"""What a running peer reports about itself: the JSON of `status`, and the inputs of its health check."""

import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import trio

from ringgossip._base.log import log
from ringgossip.config import PeerConfig
from ringgossip.events import (
    ArtifactCompleted,
    ArtifactRejected,
    Event,
    StorageTrouble,
    TransferStalled,
)
from ringgossip.identity.member import Member as MemberState
from ringgossip.kinds import KINDS
from ringgossip.node.collecting import Collector
from ringgossip.node.delivery.deliveries import Deliveries
from ringgossip.node.disk_forecast import DiskForecast
from ringgossip.node.engine import Engine
from ringgossip.node.event_listeners import Listener
from ringgossip.node.membership_problems import membership_problems
from ringgossip.node.results import (
    breaker_to_json,
    copies_to_json,
    forwarding_to_json,
    kept_to_json,
    kinds_to_json,
    limits_to_json,
    link_to_json,
    plan_to_json,
    queue_to_json,
    quotas_to_json,
)
from ringgossip.node.sharing.shares import Shares
from ringgossip.protocol.core import BY_BULK
from ringgossip.protocol.policy.eligibility import DiskUse
from ringgossip.protocol.policy.quotas import FullAccount
from ringgossip.protocol.views import TransferView, UploadView
from ringgossip.results import (
    BreakerShape,
    Health,
)


@dataclass(slots=True)
class _Outcomes:
    """Download statistics for `status`. Times are on trio's clock."""

    completed: int = 0
    failures: int = 0
    last_completed: float | None = None
    missing_since: float | None = None
    last_trouble: str | None = None

    def note(self, event: Event, now: float) -> None:
        """Count an event."""
        match event:
            case ArtifactCompleted():
                self.completed += 1
                self.last_completed = now
            case ArtifactRejected() | TransferStalled():
                self.failures += 1
            case StorageTrouble():
                self.last_trouble = event.reason

    def missing_seconds(self, missing: int, now: float) -> float:
        """Record the number of `missing` artifacts; return for how long it has been above zero."""
        if not missing:
            self.missing_since = None
        elif self.missing_since is None:
            self.missing_since = now
        return 0.0 if self.missing_since is None else now - self.missing_since


class Monitor:
    """Reads the state of the core and of the drivers. It does no I/O."""

    def __init__(self, engine: Engine, shares: Shares, deliveries: Deliveries, collector: Collector) -> None:
        self._engine = engine
        self._shares = shares
        self._collector = collector
        self.skipped = shares.skipped
        self.deliveries = deliveries
        self.forecast = DiskForecast()
        self._outcomes = _Outcomes()
        self._warnings: list[str] = []
        # The health check; `service/host.py` installs it.
        self.judge: Callable[[], Health] | None = None
        engine.events.subscribe(self._count)

    def _count(self, event: Event) -> None:
        now = trio.current_time()
        self._outcomes.note(event, now)
        self._outcomes.missing_seconds(self.missing, now)

    @property
    def config(self) -> PeerConfig:
        """The configuration currently in effect."""
        return self._engine.config

    @property
    def name(self) -> str:
        """This node's name."""
        return self._engine.core.name

    @property
    def closed(self) -> bool:
        """Whether the peer was closed or has stopped."""
        return self._engine.closed

    def status(self) -> dict[str, Any]:
        """Return what `ringgossip status --json` prints. Does no I/O."""
        engine, core, now = self._engine, self._engine.core, trio.current_time()
        health = self.health_check()
        members = self.recent_members()
        outcomes = self._outcomes
        counters = {
            "chunk_bytes_received": 0,
            "chunk_bytes_sent": 0,
            "datagram_bytes_sent": 0,
            "datagram_bytes_received": 0,
            "strangers_refused": 0,
            **engine.counters,
        }
        return {
            "healthy": health.healthy,
            "verdict": health.message,
            "status": health.status,
            "node": self.name,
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
                "plans": {kind: plan_to_json(core.query.plan(kind)) for kind in KINDS},
                "artifacts": core.query.listed_here()[0],
                "held": len(core.query.held()),
                "missing": self.missing,
                "lost": core.query.lost(),
                "transfers": len(core.query.pulls()),
                "completed": outcomes.completed,
                "failures": outcomes.failures,
                "last_completed_seconds_ago": (
                    None if outcomes.last_completed is None else now - outcomes.last_completed
                ),
                "budget": self.budget_spent() or None,
                **copies_to_json(core.query.below_copies(now)),
                "missing_seconds": outcomes.missing_seconds(self.missing, now),
            },
            "members": {
                state: sum(member.state == state for member in members)
                for state in ("alive", "suspect", "dead", "left")
            },
            "kinds": kinds_to_json(members, any(core.query.records("files"))),
            "links": [link_to_json(link) for link in engine.links.all()],
            "breakers": [dict(breaker) for breaker in self.breakers()],
            "queue": queue_to_json(core, now),
            "forwarding": forwarding_to_json(core, 0 if self._engine.closed else engine.links.bridges.built),
            "limits": limits_to_json(core, now),
            "quotas": quotas_to_json(core),
            "checking": dict(zip(("copies", "bytes"), self.checking, strict=True)),
            "memory": {"receiving_bytes": engine.receiving.used, "sending_bytes": engine.sending.used},
            "shared": self.skipped.shape(),
            "delivered": self.deliveries.to_json(),
            "collected": self._collector.shape(),
            "kept": kept_to_json(core),
            "bucket": engine.bucket.to_json(),
            "disk": self.forecast.to_json(self.config.disk),
            # Peers whose chunks go over TLS because the bulk connection failed, each with the reason.
            "chunks_over_tls": {
                breaker.peer: breaker.reason for breaker in self.breakers() if breaker.route == BY_BULK
            },
            "pinned": [key.text for key in core.query.pins()],
            "trouble": outcomes.last_trouble,
            "warnings": [
                *self._warnings,
                *self._shares.warnings(),
                *(text for text in self.membership_problems() if text != health.message),
                *self.deliveries.warnings(),
                *core.query.rule_problems(now),
                *self.forecast.warnings(self.config.disk),
            ],
            "awaits_seeds": self.other_seeds > 0 and len(core.query.members()) == 1,
            "certificate_ends": self.certificate_ends,
            "faults": {"count": engine.faults.count, "last": engine.faults.last},
            "counters": counters,
        }

    def health_check(self) -> Health:
        """Return this peer's health. Does no I/O."""
        if self.judge is not None:
            return self.judge()
        status, message = ("stopped", "closed") if self._engine.closed else ("healthy", "all is well")
        return Health(not self._engine.closed, status, message, time.time(), {})

    def report_problem(self) -> None:
        """Update the problem that this peer reports to members that query its status."""
        health, skipped = self.health_check(), len(self.skipped.files())
        text = "" if health.status == "healthy" else health.message
        if skipped and not text:
            files = "1 shared file is" if skipped == 1 else f"{skipped} shared files are"
            text = f"{files} not published: run `ringgossip status` on that node for the reasons"
        self._engine.core.report_problem(text)

    @property
    def is_asked(self) -> bool:
        """Whether another member has recently queried this peer's status."""
        return self._engine.core.query.is_watched(trio.current_time())

    def warn(self, text: str) -> None:
        """Log a warning about a problem that does not stop the peer, and list it in `status`."""
        self._warnings.append(text)
        log.warning("%s", text)

    @asynccontextmanager
    async def listen(self, *, opening: bool = False) -> AsyncIterator[Listener]:
        """Iterate over future events. A slow listener loses the oldest ones and gets an `EventsMissed`.

        With `opening`, also yield the events emitted during startup, if the peer has only just started.
        """
        listener = self._engine.events.add(opening)
        try:
            yield listener
        finally:
            self._engine.events.remove(listener)

    @property
    def listed_here(self) -> tuple[int, int]:
        """The number of listed artifacts, and of those whose newest version is readable locally."""
        return self._engine.core.query.listed_here()

    @property
    def counters(self) -> dict[str, int]:
        """All counters, since startup."""
        return self._engine.counters

    @property
    def checking(self) -> tuple[int, int]:
        """The number and total bytes of copies in a moved or restored data folder that await verification."""
        return self._engine.store.unsure()

    @property
    def other_seeds(self) -> int:
        """The number of seeds other than this peer."""
        return self._engine.core.query.seeds()

    @property
    def missing(self) -> int:
        """The number of wanted artifacts with no complete local copy."""
        return self._engine.core.query.missing()

    @property
    def lost(self) -> int:
        """The number of listed artifacts that no live member holds."""
        return self._engine.core.query.lost()

    def recent_members(self) -> list[MemberState]:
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
        return tuple(map(breaker_to_json, self._engine.core.query.breakers(trio.current_time())))

    @property
    def disk_use(self) -> DiskUse | None:
        """The usage of the disk that holds `data:`, as last measured."""
        return self._engine.core.query.disk()

    @property
    def certificate_ends(self) -> int:
        """When our certificate expires, in Unix seconds."""
        ours = self._engine.core.query.certificate(self._engine.core.me)
        assert ours is not None
        return self._engine.core.query.extended(ours).not_after

    @property
    def is_token_node(self) -> bool:
        """Whether this node joined with a token."""
        ours = self._engine.core.query.certificate(self._engine.core.me)
        return ours is not None and ours.grant is not None

    @property
    def missing_copies(self) -> list[float]:
        """The age in seconds of each shortage of copies, except where the cluster is too small for more."""
        return self._engine.core.query.missing_copies(trio.current_time())

    def budget_spent(self) -> str:
        """Return a message that says until when the send budget is exhausted; empty if it is not."""
        return self._engine.core.query.budget_spent_until()

    def membership_problems(self) -> list[str]:
        """Return the problems with this node's address and with the tokens in use, each with its remedy."""
        return membership_problems(self._engine.core, time.time(), trio.current_time())

    def collecting_problem(self) -> str:
        """Return why games are not being collected; empty if they are, or if this peer does not collect."""
        return self._collector.problem()

    def bucket_problem(self) -> str:
        """Return what is wrong with the bucket; empty if nothing is."""
        return self._engine.bucket.problem()

    def held_back(self) -> tuple[str, str] | None:
        """Return (artifact, advice) for a download whose holders are all blocked by circuit breakers."""
        return self._engine.core.query.held_back(trio.current_time())

    def full_quotas(self) -> list[FullAccount]:
        """Return the origins and tokens whose new versions wait because of `quota:`."""
        return self._engine.core.query.full_quotas()

    def blocked(self) -> str:
        """Return why the download queue is blocked; empty if it is not."""
        return self._engine.core.query.blocked()

    def only_here(self) -> tuple[int, str, float] | None:
        """Summarise our own artifacts that no other node has held for a long time; None if there are none.

        The result is (count, the oldest such artifact, its age in seconds).
        """
        found = self._engine.core.query.only_here(trio.current_time())
        return (len(found), found[0][0].key.text, found[0][1]) if found else None

    def flowing(self) -> list[str]:
        """Return the artifacts whose chunks are arriving now."""
        return self._engine.core.query.flowing()

    def below_copies(self) -> tuple[int, float]:
        """Return the number of under-replicated artifacts, and the age in seconds of the oldest gap."""
        below = self._engine.core.query.below_copies(trio.current_time())
        return len(below), max((short.age for short in below), default=0.0)
