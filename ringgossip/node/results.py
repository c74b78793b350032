"""Convert the core's views into the frozen results and JSON that a peer returns to programs.

The command line, the control socket and HTTP all use these formats. Scripts rely on
them, so keys may be added but never renamed.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from itertools import islice
from typing import TYPE_CHECKING, Any

from ringgossip._base.batch_text import reword_batches
from ringgossip._base.node_labels import short_labels, with_labels
from ringgossip.config import PeerConfig
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.games.collecting.faults import printable
from ringgossip.games.rules.deleted_games.redundant_predecessors import FORKED
from ringgossip.identity.member import Member
from ringgossip.kind_names import all_kinds
from ringgossip.kinds import KINDS
from ringgossip.net.tcp import congestion_control
from ringgossip.problems import Problem, verdict
from ringgossip.protocol.interfaces.games import WhyKept
from ringgossip.protocol.links.breakers import BreakerView
from ringgossip.protocol.membership.node_metadata import kinds_of, unknown_kinds
from ringgossip.protocol.reachability import DialBackResults, datagram_size
from ringgossip.protocol.replicas.redundancy.repair import Shortage
from ringgossip.protocol.requests.answers import DrainReport, SyncReport, SyncRequest
from ringgossip.protocol.status.overview import Amount, Arrival, NodeView, problems_of
from ringgossip.protocol.status.views import ArtifactView, SearchResults
from ringgossip.results import Artifact, BreakerShape, DrainResult, SyncResult
from ringgossip.strategies import NEVER, Plan

if TYPE_CHECKING:
    from ringgossip.net.link import Link
    from ringgossip.protocol.peer import PeerCore

_MAX_ERRORS = 100
# Row limits of the cluster overview, which is rebuilt every second. Its summary still counts all nodes.
_MAX_NODES = 500
_MAX_TRANSFERS = 100
_MAX_PROBLEMS = 50
_MAX_WAITING = 100
_MAX_KEPT = 100  # kept predecessors that `status` names


def artifact_of(view: ArtifactView, path: str | None) -> Artifact:
    """Convert the core's view of an artifact into an `Artifact`."""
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


def breaker_to_json(named: tuple[str, BreakerView]) -> BreakerShape:
    """Convert a (peer name, circuit breaker view) pair into a `BreakerShape`."""
    name, view = named
    return BreakerShape(name, view.route, view.state, view.failures, round(view.seconds, 1), view.reason)


def link_to_json(link: "Link") -> dict[str, Any]:
    """Return a link as JSON. Rates are in bytes per second.

    `route` is the route by which we opened the link, and `failed` says why the routes tried before it failed.
    `connections` counts those that carry chunks; `loss` and `congestion` describe what this node sends.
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


def route_text(link: "Link | None") -> str:
    """Return a sentence that names the route of a link and why others failed; empty for a direct link."""
    if link is None or link.way is None or link.way.route.name == "direct":
        return ""
    why = "; ".join(f"{name}: {reason}" for name, reason in link.way.failed.items())
    return f"{link.certificate.name} is reached by {link.way.route.name}{f' ({why})' if why else ''}."


def plan_to_json(plan: Plan) -> dict[str, Any]:
    """Return a kind's replication plan as JSON: interval, gossip fanout, and number of immediate copies."""
    if plan.interval == NEVER:
        return {"plan": plan.name}
    return {
        "plan": plan.name,
        "interval_seconds": plan.interval,
        "told_at_once": "all" if plan.everyone else plan.fanout,
        "copies_at_once": plan.copies,
    }


def kinds_to_json(
    members: Iterable[Member], named: Sequence[str], uses_files: bool
) -> dict[str, dict[str, list[str]]]:
    """Return the kinds that are unknown here or at other members, each with the nodes concerned."""
    unknown_here: dict[str, list[str]] = {}
    unknown_at: dict[str, list[str]] = {}
    for member in members:
        if not member.is_live:
            continue
        for kind in kinds_of(member.facts.abilities):
            if kind not in all_kinds(named):
                unknown_here.setdefault(kind, []).append(member.name)
        for kind in unknown_kinds(member.facts.abilities, named):
            if (
                uses_files or kind in named or not KINDS[kind].appends
            ):  # A program may have its own kind `files`.
                unknown_at.setdefault(kind, []).append(member.name)
    return {"unknown_here": unknown_here, "unknown_at": unknown_at}


def forwarding_to_json(core: "PeerCore", connections: int) -> dict[str, Any]:
    """Return the relay status as JSON: relayed connections, bytes relayed today, and the limits."""
    bound = core.query.rule_settings().forward
    return {
        "enabled": bound.enabled,
        "connections": connections,
        "bytes_today": core.query.forwarded_today(),
        "bytes_per_day": bound.bytes_per_day,
        "bytes_per_second": bound.bytes_per_second,
    }


def queue_to_json(core: "PeerCore", now: float) -> dict[str, Any]:
    """Return the number of waiting downloads, and for the first ones the reason and next retry."""
    first = core.query.first_waiting_downloads(_MAX_WAITING, now)
    return {
        "waiting": core.query.waiting_download_count(),
        "first": [
            {
                "artifact": view.artifact,
                "version": view.sequence,
                "size": view.size,
                "reason": reword_batches(view.reason),
                "next_try_seconds": view.seconds,
            }
            for view in first
        ],
    }


def limits_to_json(core: "PeerCore", now: float) -> list[dict[str, Any]]:
    """Return the members and tokens that hit a rate limit or quota on this peer, most recent first."""
    name_of = core.query.name_of
    return [
        {
            "member": peer if isinstance(peer, str) else name_of(peer),
            "limit": limit,
            "times": times,
            "seconds_ago": now - last,
        }
        for peer, limit, times, last in core.query.latest_limits_hit()
    ]


def quotas_to_json(core: "PeerCore") -> list[dict[str, Any]]:
    """Return the origins and tokens whose new versions wait because of `quota:`."""
    return [
        {
            "name": full.account.name,
            "setting": full.account.setting,
            "limit": full.limit,
            "used": full.used,
            "origins": list(full.origins),
            "waiting": full.waiting,
        }
        for full in core.query.full_quotas()
    ]


def overview_to_json(core: "PeerCore", named: Sequence[str], now: float) -> dict[str, Any]:
    """Return the cluster status that the cluster page and `ringgossip top` show."""
    seen = core.query.overview(now)
    arriving = [arrival for node in seen.nodes for arrival in node.arriving]
    arriving.sort(key=lambda arrival: (arrival.seconds_left is None, arrival.seconds_left, arrival.artifact))
    long_gone = core.query.long_gone_members(now)
    nodes = sorted(seen.nodes, key=lambda node: (not node.here, node.name in long_gone))
    problems, listed = problems_of(seen.nodes), core.query.listed_amounts(now)
    labels = short_labels([{"name": node.name, "host": node.facts.host} for node in nodes])
    clauses = [with_labels(clause, labels) for clause in seen.clauses]
    return {
        "verdict": "; ".join(clauses),
        "clauses": clauses,
        "status": verdict(problems),
        "mood": seen.mood,
        "cluster": core.query.cluster,
        "node": core.name,
        **core.query.run(now, of_all=True),
        "unknown_kinds": kinds_to_json(core.query.members(), named, uses_files=False)["unknown_here"],
        "labels": labels,
        "trouble": _trouble_to_json(problems)[:_MAX_PROBLEMS],
        "problems": [
            _problem_to_json(found, names, labels) for found, names in islice(problems.items(), _MAX_PROBLEMS)
        ],
        "more_problems": max(0, len(problems) - _MAX_PROBLEMS),
        "nodes": [_node_to_json(node) | {"long_gone": node.name in long_gone} for node in nodes[:_MAX_NODES]],
        "more_nodes": max(0, len(nodes) - _MAX_NODES),
        "transfers": [_arrival_to_json(arrival) for arrival in arriving[:_MAX_TRANSFERS]],
        "more_transfers": max(0, len(arriving) - _MAX_TRANSFERS),
        "artifacts": _amounts_to_json(
            Amount(one.kind, one.count + one.sidecars, one.bytes + one.sidecar_bytes) for one in listed
        ),
        "kinds": [asdict(one) for one in listed],
        "last_day": [{"received": came, "sent": left} for came, left in core.query.last_day_hours()],
    }


def _problem_to_json(found: Problem, nodes: list[str], labels: Mapping[str, str]) -> dict[str, Any]:
    sentences = {"text": with_labels(found.text, labels), "remedy": with_labels(found.remedy, labels)}
    return found.to_json() | sentences | {"nodes": nodes}


def _trouble_to_json(problems: Mapping[Problem, list[str]]) -> list[dict[str, str]]:
    """Return the key `trouble`: a sentence for each node or token that may need an operator."""
    return [
        {"node": name, "text": one.message}
        for one, names in problems.items()
        if one.degrades
        for name in ([one.about] if one.about else names)
    ]


def _node_to_json(node: NodeView) -> dict[str, Any]:
    facts = node.facts
    return {
        "name": node.name,
        "state": node.state.value,
        "host": facts.host,
        "role": facts.role,
        "zone": facts.zone,
        "status": facts.state,
        "software": facts.software,
        "disk_used": None if facts.disk_used is None else round(facts.disk_used, 3),
        "disk_free": facts.disk_free,
        "reported": node.reported,
        "held": _amounts_to_json(node.held),
        "lacked": _amounts_to_json(node.lacked),
        "from": list(node.givers),
        "seconds_left": node.seconds_left,
        "receive_bytes_per_second": node.receiving,
        "send_bytes_per_second": node.sending,
        "received_last_day": node.received_last_day,
        "sent_last_day": node.sent_last_day,
        "figures": dict(node.figures),
    }


def _arrival_to_json(arrival: Arrival) -> dict[str, Any]:
    return {
        "artifact": arrival.artifact,
        "from": list(arrival.givers),
        "to": arrival.to,
        "done": arrival.done,
        "total": arrival.total,
        "bytes_per_second": arrival.bytes_per_second,
        "seconds_left": arrival.seconds_left,
    }


def _amounts_to_json(amounts: Iterable[Amount]) -> list[dict[str, Any]]:
    return [asdict(amount) for amount in amounts]


def found_to_json(core: "PeerCore", found: SearchResults) -> dict[str, Any]:
    """Return one page of search results. `count` and `bytes` cover all matches, not only this page."""
    artifacts = [
        artifact_of(view, None).as_dict() | _terms_to_json(core, view.record) for view in found.artifacts
    ]
    return {"artifacts": artifacts, "count": found.count, "bytes": found.bytes, "more": found.more}


def _terms_to_json(core: "PeerCore", record: Record) -> dict[str, Any]:
    return {
        "sidecars": core.query.sidecars(record)[0] is not None,
        "expires_at": record.expires_at or None,
        "pinned": record.attrs.pinned,
        "pinned_here": core.query.is_pinned(record.key),
        "keep_versions": record.attrs.versions,
        "older_versions": sum(
            one.sequence < record.sequence for one in core.query.claimed_versions(record.key)
        ),
    }


def copies_to_json(shortage: Shortage) -> dict[str, Any]:
    """Return the number of under-replicated artifacts, the age of the oldest, and the ten most at risk."""
    return {
        "below_copies": shortage.artifacts,
        "oldest_below_copies_seconds": shortage.oldest,
        "most_endangered": [asdict(short) for short in shortage.worst],
    }


def reach_to_json(heard: DialBackResults, wall_offset: float) -> dict[str, Any]:
    """Return a member's dial-back report as JSON. `wall_offset` converts core time to Unix time."""
    clock = None if heard.clock is None else round(heard.clock[0] - heard.clock[1] - wall_offset, 1)
    return {
        "member": heard.name,
        "addresses": dict(heard.addresses),
        "datagram": datagram_size(heard),
        "clock": clock,
    }


# --- results of `sync` and `drain` ----------------------------------------------------------------


def sync_result(report: SyncReport, request: SyncRequest) -> SyncResult:
    """Convert the core's sync report into a `SyncResult`."""
    bad = [row for row in report.rows if not row.good]
    errors = [*report.errors, *(f"{row.artifact} at {row.target}: {row.text}" for row in bad)]
    if len(errors) > _MAX_ERRORS:
        errors = [*errors[:_MAX_ERRORS], f"and {len(errors) - _MAX_ERRORS} more"]
    counts = Counter(row.outcome for row in report.rows)
    return SyncResult(
        report.success,
        "ringgossip",
        report.nodes,
        sum(row.size for row in report.moved),
        report.duration,
        tuple(map(reword_batches, errors)),
        {
            "message": reword_batches(_sentence(report, request, counts)),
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


def _sentence(report: SyncReport, request: SyncRequest, counts: Counter[str]) -> str:
    if report.errors:
        return report.errors[0]
    if not report.rows:
        return f"nothing to move: no artifact of {request.data_type} matches this request"
    if set(counts) == {"already_present"}:
        return "nothing to move: everything was already there"
    return ", ".join(f"{number} {outcome.replace('_', ' ')}" for outcome, number in sorted(counts.items()))


def drain_result(report: DrainReport, unpublished: list[str], folders: list[str]) -> DrainResult:
    """Convert the core's drain report into a `DrainResult`. No drain covers `folders`."""
    below = tuple(asdict(short) for short in report.below)
    is_complete, not_covered = not (below or unpublished), (*folders, *report.not_covered)
    return DrainResult(is_complete, report.copied, below, report.duration, tuple(unpublished), not_covered)


def folders_to_json(config: PeerConfig) -> list[dict[str, str]]:
    """Return the `folders` of `status`: what is shared, mirrored and delivered."""
    rows = [(share.use, share.kind, share.folder) for share in config.share]
    rows += [("deliver", rule.kind, rule.folder) for rule in config.deliver]
    return [
        {"use": use, "kind": kind, "folder": str(folder.absolute())}
        for use, kind, folder in dict.fromkeys(rows)
    ]


def kept_to_json(core: "PeerCore") -> dict[str, Any]:
    """Return the `kept` section of `status`: count, total size, and the largest with why they stay."""
    undo = WhyKept("`rollback` can bring it back, for a week or until room is short")
    thin = WhyKept(
        "the history keeps it for a week, but `rollback` needs its skipped files from another node"
    )
    copies = (record for record in core.query.undo_copies() if not is_bundle(record))
    undo_copies = [(record, thin if core.query.gaps_of(record) else undo) for record in copies]
    kept = sorted([*core.query.kept_predecessors(), *undo_copies], key=lambda row: -row[0].size)
    return {
        "count": len(kept),
        "bytes": sum(record.size for record, _ in kept),
        "versions": [
            {"artifact": f"{one.key.text}@{one.sequence}", "size": one.size, "reason": _why_kept(one, stays)}
            for one, stays in kept[:_MAX_KEPT]
        ],
    }


def _why_kept(record: Record, stays: WhyKept) -> str:
    if stays.reason:
        return stays.reason
    if not KINDS[record.kind].has_games:
        return FORKED
    if record.is_jsonl:
        return "no other version here begins with all its lines"
    if stays.witness == ("",):
        return "some of its rows are in no other version here"
    return f"game {printable(stays.witness[0])[:100]} is in no other version here"
