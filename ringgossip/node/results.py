"""What a peer returns to programs: frozen copies with the fields that scripts rely on, and their JSON.

The command line, the control socket and HTTP all speak these. Keys may be added; none is
renamed. Source: design section 9; field notes, section 1 (sync response).
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from itertools import starmap
from typing import TYPE_CHECKING, Any

from ringgossip.kinds import KINDS
from ringgossip.net.tcp import congestion_control
from ringgossip.protocol.breakers import BreakerView
from ringgossip.protocol.explaining import Explanation
from ringgossip.protocol.membership.node_metadata import kinds_of, unknown_kinds
from ringgossip.protocol.reachability import Heard, datagram_size
from ringgossip.protocol.reports import Amount, Arrival, NodeView, overview, troubles
from ringgossip.protocol.requests.answers import DrainReport, Short, SyncReport, SyncRequest
from ringgossip.protocol.views import ArtifactView, Found, TransferView, UploadView
from ringgossip.results import Artifact as Artifact
from ringgossip.results import BreakerShape as BreakerShape
from ringgossip.results import DrainResult as DrainResult
from ringgossip.results import Health as Health
from ringgossip.results import Member
from ringgossip.results import Receipt as Receipt
from ringgossip.results import SyncResult as SyncResult
from ringgossip.strategies import NEVER, Plan

if TYPE_CHECKING:
    from ringgossip.net.link import Link
    from ringgossip.protocol.peer import PeerCore

_MOST_ERRORS = 100
# Of an overview, which is made anew each second; its verdict counts everybody.
_MOST_NODES = 500
_MOST_TRANSFERS = 100
_MOST_TROUBLES = 50
_MOST_WAITING = 100


def artifact_of(view: ArtifactView, path: str | None) -> Artifact:
    """Return what is handed out of a view of the core."""
    record = view.record
    return Artifact(
        record.kind,
        record.origin,
        record.name,
        record.sequence,
        record.size,
        record.root.hex(),
        record.metadata,
        view.path or path,
        view.complete,
        view.holders,
        view.unlisted,
        view.via,
        view.newer_by,
    ).noted(lost=view.lost, fallback=view.fallback)


def breaker_shape(named: tuple[str, BreakerView]) -> BreakerShape:
    """Return what is handed out of a breaker."""
    name, view = named
    return BreakerShape(name, view.route, view.state, view.failures, round(view.seconds, 1), view.reason)


def link_shape(link: "Link") -> dict[str, Any]:
    """Return one link; rates in bytes a second.

    `route` is the way by which we opened it, and `failed` says why the ways before it did not lead there.
    `connections` are those that carry chunks; `loss` and `congestion` describe what this node sends.
    """
    return {
        "peer": link.certificate.name,
        "address": str(link.address),
        "dialled": link.dialled,
        "route": None if link.way is None else link.way.route.name,
        "failed": {} if link.way is None else dict(link.way.failed),
        "send_bytes_per_second": link.sending.rate,
        "receive_bytes_per_second": link.receiving.rate,
        "rtt_seconds": link.rtt.seconds or None,
        "connections": max(1, len(link.streams.connections)),
        "congestion": congestion_control(link.socket) or None,
        "no_bbr": link.bbr_problem or None,
        "loss": link.loss,
        "mtu_black_hole": link.behind_black_hole,
    }


def way_text(link: "Link | None") -> str:
    """Say by which way a node is reached, if that is not the plain one; empty otherwise."""
    if link is None or link.way is None or link.way.route.name == "direct":
        return ""
    why = "; ".join(f"{name}: {reason}" for name, reason in link.way.failed.items())
    return f"{link.certificate.name} is reached by {link.way.route.name}{f' ({why})' if why else ''}."


def plan_shape(plan: Plan) -> dict[str, Any]:
    """Return how one kind is spread: each so many seconds, to how many peers, how many copies are urgent."""
    if plan.interval == NEVER:
        return {"plan": plan.name}
    return {
        "plan": plan.name,
        "interval_seconds": plan.interval,
        "told_at_once": "all" if plan.everyone else plan.fanout,
        "copies_at_once": plan.copies,
    }


def kinds_shape(members: Iterable[Member]) -> dict[str, dict[str, list[str]]]:
    """Return where members differ in the kinds that they know: each such kind, with names of nodes."""
    unknown_here: dict[str, list[str]] = {}
    unknown_at: dict[str, list[str]] = {}
    for member in members:
        if member.state in ("dead", "left"):
            continue
        for kind in kinds_of(member.facts.abilities):
            if kind not in KINDS:
                unknown_here.setdefault(kind, []).append(member.name)
        for kind in unknown_kinds(member.facts.abilities):
            unknown_at.setdefault(kind, []).append(member.name)
    return {"unknown_here": unknown_here, "unknown_at": unknown_at}


def forwarding_shape(core: "PeerCore", connections: int) -> dict[str, Any]:
    """Return how far we connect others: how many pairs now, the bytes of today, and the bound."""
    bound = core.forwarding.settings
    return {
        "enabled": bound.enabled,
        "connections": connections,
        "bytes_today": core.forwarding.today,
        "bytes_per_day": bound.bytes_per_day,
        "bytes_per_second": bound.bytes_per_second,
    }


def queue_shape(core: "PeerCore", now: float) -> dict[str, Any]:
    """Return how much is wanted and does not come, and of the first why, and when it is tried next."""
    first = core.waiting.first(_MOST_WAITING, now)
    return {
        "waiting": core.waiting.count(),
        "first": [
            {
                "artifact": view.artifact,
                "version": view.sequence,
                "size": view.size,
                "reason": view.reason,
                "next_try_seconds": view.seconds,
            }
            for view in first
        ],
    }


def limits_shape(core: "PeerCore", now: float) -> list[dict[str, Any]]:
    """Return which member or token reached which limit on what it may cost this peer, the latest first."""
    name_of = core.membership.name_of
    return [
        {
            "member": peer if isinstance(peer, str) else name_of(peer),
            "limit": limit,
            "times": times,
            "seconds_ago": now - last,
        }
        for peer, limit, times, last in core.limits_hit.latest()
    ]


def overview_shape(core: "PeerCore", now: float) -> dict[str, Any]:
    """Return how the whole cluster is: what the page of the status port and `ringgossip top` show."""
    seen = overview(core.survivors.recent_members(now), core.reports, now)
    arriving = [arrival for node in seen.nodes for arrival in node.arriving]
    arriving.sort(key=lambda arrival: (arrival.seconds_left is None, arrival.seconds_left, arrival.artifact))
    nodes = sorted(seen.nodes, key=lambda node: node.state == "left")
    return {
        "verdict": seen.verdict,
        "mood": seen.mood,
        "cluster": core.catalog.cluster,
        "node": core.name,
        "trouble": [{"node": node, "text": text} for node, text in troubles(seen.nodes)[:_MOST_TROUBLES]],
        "nodes": [_node_shape(node) for node in nodes[:_MOST_NODES]],
        "more_nodes": max(0, len(nodes) - _MOST_NODES),
        "transfers": [_arrival_shape(arrival) for arrival in arriving[:_MOST_TRANSFERS]],
        "more_transfers": max(0, len(arriving) - _MOST_TRANSFERS),
        "artifacts": _amounts_shape(starmap(Amount, core.reports.listed.at(now))),
        "last_day": [{"received": came, "sent": left} for came, left in core.reports.last_day.hours()],
    }


def _node_shape(node: NodeView) -> dict[str, Any]:
    facts = node.facts
    return {
        "name": node.name,
        "state": node.state,
        "role": facts.role,
        "status": facts.state,
        "software": facts.software,
        "disk_used": None if facts.disk_used is None else round(facts.disk_used, 3),
        "disk_free": facts.disk_free,
        "reported": node.reported,
        "held": _amounts_shape(node.held),
        "lacked": _amounts_shape(node.lacked),
        "from": list(node.givers),
        "seconds_left": node.seconds_left,
        "receive_bytes_per_second": node.receiving,
        "send_bytes_per_second": node.sending,
        "received_last_day": node.received_last_day,
        "sent_last_day": node.sent_last_day,
    }


def _arrival_shape(arrival: Arrival) -> dict[str, Any]:
    return {
        "artifact": arrival.artifact,
        "from": list(arrival.givers),
        "to": arrival.to,
        "done": arrival.done,
        "total": arrival.total,
        "bytes_per_second": arrival.bytes_per_second,
        "seconds_left": arrival.seconds_left,
    }


def _amounts_shape(amounts: Iterable[Amount]) -> list[dict[str, Any]]:
    return [asdict(amount) for amount in amounts]


def found_shape(found: Found) -> dict[str, Any]:
    """Return a page of artifacts; `count` and `bytes` are of all that fit."""
    artifacts = [artifact_of(view, None).as_dict() for view in found.artifacts]
    return {"artifacts": artifacts, "count": found.count, "bytes": found.bytes, "more": found.more}


def copies_shape(below: Sequence[Short]) -> dict[str, Any]:
    """Return how many artifacts have too few copies, the age of the oldest, and the most endangered ones."""
    return {
        "below_copies": len(below),
        "oldest_below_copies_seconds": max((short.age for short in below), default=0.0),
        "most_endangered": [asdict(short) for short in below[:10]],
    }


def member_shape(member: Member, breakers: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Return one member; `boot` and `incarnation` tell restarts from refutations.

    `breakers`: of those routes to it that failed and have not worked since, how they are.
    """
    facts = member.facts
    return {
        "name": member.name,
        "state": member.state,
        "role": facts.role,
        "addresses": [str(address) for address in facts.addresses],
        "ephemeral": facts.ephemeral,
        "provider": facts.provider,
        "storage_group": facts.storage_group,
        "disk_used": facts.disk_used,
        "disk_free": facts.disk_free,
        "refuses": dict(facts.refuses),
        "wants": None if facts.wants is None else list(facts.wants),
        "status": facts.state,
        "training": facts.training,
        "software": facts.software,
        "id": member.peer.hex(),
        "boot": member.boot,
        "incarnation": member.incarnation,
        "patience": facts.patience,
        "abilities": sorted(facts.abilities),
        "host": facts.host,
        "breakers": dict(breakers or {}),
    }


def reach_shape(heard: Heard, wall_offset: float) -> dict[str, Any]:
    """Return what a member says of the way to us; `wall_offset` makes Unix seconds of the core's time."""
    clock = None if heard.clock is None else round(heard.clock[0] - heard.clock[1] - wall_offset, 1)
    return {
        "member": heard.name,
        "addresses": dict(heard.addresses),
        "datagram": datagram_size(heard),
        "clock": clock,
    }


def explanation_shape(answer: Explanation) -> dict[str, Any]:
    """Return why a node has, lacks or will get an artifact; `limit` is in bytes a second."""
    return {**asdict(answer), "holders": list(answer.holders)}


def transfer_shape(transfer: TransferView) -> dict[str, Any]:
    """Return one transfer; `from` are those who serve it, `done` and `total` are bytes."""
    return {
        "artifact": transfer.artifact,
        "sequence": transfer.sequence,
        "phase": transfer.phase,
        "from": list(transfer.sources),
        "done": transfer.done,
        "total": transfer.total,
        "bytes_per_second": transfer.bytes_per_second,
        "seconds": transfer.seconds,
        "received": transfer.received,
        "spared": transfer.spared,
        "seconds_left": transfer.seconds_left,
    }


def upload_shape(upload: UploadView) -> dict[str, Any]:
    """Return what one node is being sent."""
    return {**asdict(upload), "artifacts": list(upload.artifacts)}


# --- what `sync` and `drain` answer ---------------------------------------------------------


def sync_result(report: SyncReport, asked: SyncRequest) -> SyncResult:
    """Return what is handed out of a report."""
    bad = [row for row in report.rows if not row.good]
    errors = [*report.errors, *(f"{row.artifact} at {row.target}: {row.text}" for row in bad)]
    if len(errors) > _MOST_ERRORS:
        errors = [*errors[:_MOST_ERRORS], f"and {len(errors) - _MOST_ERRORS} more"]
    counts = Counter(row.outcome for row in report.rows)
    return SyncResult(
        report.success,
        "ringgossip",
        report.nodes,
        sum(row.size for row in report.moved),
        report.duration,
        tuple(errors),
        {
            "message": _sentence(report, asked, counts),
            "counts": dict(counts),
            "items": [
                {
                    "artifact": row.artifact,
                    "sequence": row.sequence,
                    "target": row.target,
                    "outcome": row.text,
                    "bytes": row.size,
                }
                for row in report.rows
            ],
        },
    )


def _sentence(report: SyncReport, asked: SyncRequest, counts: "Counter[str]") -> str:
    if report.errors:
        return report.errors[0]
    if not report.rows:
        return f"nothing to move: no artifact of {asked.data_type} is published that this asks for"
    if set(counts) == {"already_present"}:
        return "nothing to move: everything was already there"
    return ", ".join(f"{number} {outcome.replace('_', ' ')}" for outcome, number in sorted(counts.items()))


def drain_result(report: DrainReport) -> DrainResult:
    """Return what is handed out of a report."""
    below = tuple(asdict(short) for short in report.below)
    return DrainResult(not below, report.copied, below, report.duration)
