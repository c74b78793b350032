"""Build the cluster overview from the members' states and reports.

`clauses` gives the one-sentence summary that both the status page and `ringgossip top` show.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import starmap

from ringgossip import problems
from ringgossip._base.text import bytes_text, count_text, estimate_text, names_text
from ringgossip.identity.member import MemberMetadata, MemberState
from ringgossip.problems import NOTE, Problem, problem, urgency
from ringgossip.protocol.membership.membership import Member
from ringgossip.protocol.membership.node_metadata import JOINED
from ringgossip.protocol.status.reports import Reports
from ringgossip.wire.messages import Report

_NAMED = 2  # up to this many incomplete nodes get their own clause in the summary
_FIGURE = re.compile(r"(?<![\w/-])\d[\d:.,-]*|s\b")  # a number outside a name, or a plural's ending


@dataclass(frozen=True, slots=True)
class Amount:
    """The number and total size of the artifacts of one kind."""

    kind: str
    count: int
    bytes: int


@dataclass(frozen=True, slots=True)
class Arrival:
    """A download in progress at node `to`. `givers` lists some of its sources; empty if stalled."""

    artifact: str
    to: str
    givers: tuple[str, ...]
    done: int
    total: int
    bytes_per_second: int
    seconds_left: float | None


@dataclass(frozen=True, slots=True)
class NodeView:
    """One member's state, and its status report if it sent one (`reported`)."""

    name: str
    state: MemberState
    facts: MemberMetadata = field(default=MemberMetadata(()), repr=False)
    reported: bool = False
    # Why there is no report: `far` (not polled), or empty (no reply).
    silence: str = ""
    held: tuple[Amount, ...] = ()
    lacked: tuple[Amount, ...] = ()
    arriving: tuple[Arrival, ...] = ()
    sending: int = 0  # the node's upload rate in bytes per second
    received_last_day: int = 0
    sent_last_day: int = 0
    problems: tuple[Problem, ...] = ()
    figures: Mapping[str, int] = field(default_factory=dict)  # see `Report`

    @property
    def here(self) -> bool:
        """Whether the member is alive or suspect; a suspect may only be slow."""
        return self.state in (MemberState.ALIVE, MemberState.SUSPECT)

    @property
    def unpublished(self) -> int:
        """How many files in its shared folders no other node can know of yet."""
        return self.figures.get("unpublished", 0)

    @property
    def is_scanning(self) -> bool:
        """Whether it has yet to count those."""
        return bool(self.figures.get("scanning"))

    @property
    def receiving(self) -> int:
        """The download rate in bytes per second."""
        return sum(arrival.bytes_per_second for arrival in self.arriving)

    @property
    def givers(self) -> tuple[str, ...]:
        """The nodes that it is downloading from."""
        return tuple(dict.fromkeys(giver for arrival in self.arriving for giver in arrival.givers))

    @property
    def bytes_lacked(self) -> int:
        """The bytes that it still has to download."""
        return sum(amount.bytes for amount in self.lacked)

    @property
    def seconds_left(self) -> float | None:
        """The estimated time until it has everything at the current rate; None if that is 0."""
        return self.bytes_lacked / self.receiving if self.receiving else None


@dataclass(frozen=True, slots=True)
class Overview:
    """All members, sorted by name, and a one-sentence summary."""

    clauses: tuple[str, ...]  # of the verdict; one may have a file's name with a semicolon
    mood: str  # overall status: good, moving or trouble
    nodes: tuple[NodeView, ...] = field(repr=False)

    @property
    def verdict(self) -> str:
        return "; ".join(self.clauses)


def overview(
    members: Iterable[Member],
    reports: Reports,
    now: float,
    in_doubt: Collection[str] = (),
    long_gone: Collection[str] = (),
    *,
    is_waiting: bool = False,
) -> Overview:
    """Return the cluster overview as this node knows it.

    `in_doubt` names the nodes that published a file whose newest version may be on no living node.
    `is_waiting` says that such a version is still being looked for, or that its holder is expected back.
    """
    known = reports.known(now)
    nodes = tuple(
        _node(member, known.get(member.peer), reports, member.name in in_doubt, member.name in long_gone)
        for member in sorted(members, key=lambda member: member.name)
    )
    return Overview(tuple(clauses(nodes, lacks_holders=bool(in_doubt))), mood(nodes, is_waiting), nodes)


def _node(
    member: Member, report: Report | None, reports: Reports, has_lost: bool, is_long_gone: bool
) -> NodeView:
    if report is None or not member.is_live:
        silence = "" if reports.was_asked(member.peer) else "far"
        # Losing an ephemeral node is expected.
        is_lost = member.state is MemberState.DEAD and not member.facts.ephemeral
        found = (node_lost(reports.has_listed(member.name), has_lost, is_long_gone),) if is_lost else ()
        if is_lost and JOINED in member.facts.abilities and not has_lost:
            found = (Problem("node_lost", NOTE, "vanished", "no artifact was lost with it"),)
        return NodeView(member.name, member.state, member.facts, silence=silence, problems=found)
    arriving = tuple(
        Arrival(text, member.name, givers, done, total, rate, (total - done) / rate if rate else None)
        for text, done, total, rate, givers in report.arriving
    )
    return NodeView(
        member.name,
        member.state,
        member.facts,
        True,
        "",
        tuple(Amount(*amount) for amount in report.held),
        tuple(Amount(*amount) for amount in report.lacked),
        arriving,
        report.sending,
        report.received,
        report.sent,
        tuple(starmap(Problem, report.problems)),
        dict(report.figures),
    )


def node_lost(has_listed: bool, has_lost: bool = False, is_long_gone: bool = False) -> Problem:
    """Return the problem of a dead member. `has_listed`: it has artifacts, which retiring it would unlist."""
    remedy = "start it again"
    if has_lost:
        remedy = "start it again: it may have the only copy of its newest files"
    elif has_listed:
        remedy = "start it again if you can. What it published stays available from its other holders"
    elif is_long_gone:
        remedy = "start it again, or `ringgossip retire` it if it will never return"
    return problem("node_lost", "lost", remedy)


def problems_of(nodes: Sequence[NodeView]) -> dict[Problem, list[str]]:
    """Return the cluster's problems, the worst first, each with the nodes that have it."""
    found: dict[Problem, list[str]] = {}
    notes: dict[tuple[str, str], Problem] = {}
    for node in nodes:
        for reported in node.problems:
            first = reported
            if reported.severity == NOTE:  # Each node has its own count and deadline in the same note.
                first = notes.setdefault((reported.code, _FIGURE.sub("", reported.message)), reported)
            is_again = node.name in found.get(first, ())
            found.setdefault(reported if is_again else first, []).append(node.name)
    return {problem: found[problem] for problem in sorted(found, key=urgency)}


# --- the summary ----------------------------------------------------------------------------------


def mood(nodes: Sequence[NodeView], is_waiting: bool = False) -> str:
    """Return `trouble` if an operator must act, `moving` if data has yet to spread, or else `good`."""
    found = problems_of(nodes)
    if not any(node.here for node in nodes) or problems.verdict(found) != problems.HEALTHY:
        return "trouble"
    if any(problem.code == "artifacts_lost" and problem.severity != NOTE for problem in found):
        return "trouble"  # Every running node is healthy, but readers lack a newest version.
    is_spreading = any(node.lacked or node.figures.get("publishing") or node.is_scanning for node in nodes)
    return "moving" if is_spreading or is_waiting else "good"


def _unreported(nodes: Sequence[NodeView]) -> list[str]:
    """Say which of these nodes have sent no report, by cause."""

    def named(silence: str) -> list[str]:
        return [node.name for node in nodes if not node.reported and node.silence == silence]

    parts = []
    if silent := named(""):
        parts.append(f"{names_text(silent, 3)} {_verb(silent, 'does', 'do')} not answer")
    if far := named("far"):
        parts.append(f"{len(far)} {_verb(far, 'was', 'were')} not asked (no link)")
    return parts


def clauses(nodes: Sequence[NodeView], lacks_holders: bool = False) -> list[str]:
    """Summarize the worst error, which nodes are up, what they lack, and until when."""
    here = [node for node in nodes if node.here]
    lacking = sorted((node for node in here if node.lacked), key=lambda node: -node.bytes_lacked)
    whole = sum(node.reported and not node.lacked for node in here)
    unpublished = _unpublished(here)
    unheld = _unheld(nodes)
    count = _count(len(here), whole)
    if here and (unpublished or unheld or lacks_holders):
        count = count_text(len(here), "node", "nodes")
    parts = [count, *unheld, *unpublished, *_lacking(lacking), *_unreported(here)]
    lost = [node.name for node in nodes if node.state is MemberState.DEAD]
    errors = {problem: names for problem, names in problems_of(nodes).items() if problem.degrades}
    worst = next(iter(errors), None)
    if lost:
        parts.append(f"{names_text(lost, 3)} {_verb(lost, 'is', 'are')} lost")
    if worst is not None and lost and worst.code == "node_lost":
        parts.insert(0, f"{problems.verdict(errors)}: {parts.pop()}")
    elif worst is not None:
        where = "" if worst.about else f" on {names_text(errors[worst], 3)}"
        parts.insert(0, f"{problems.verdict(errors)}{where}: {worst.text}")
    return parts


def _count(here: int, whole: int) -> str:
    if here == 0:
        return "no node is here: this peer has ended"
    if here == 1:
        return "1 node, which holds everything" if whole else "1 node"
    if whole == here:
        return f"{here} nodes, all hold everything"
    return f"{here} nodes, {whole or 'none'} {'holds' if whole == 1 else 'hold'} everything"


def _unheld(nodes: Sequence[NodeView]) -> list[str]:
    """Name a file whose newest version is on no living node, and the node to start."""
    for found in problems_of(nodes):
        if found.code == "artifacts_lost":
            return [f"{found.text}: {found.remedy.partition(';')[0]}"]
    return []


def _unpublished(nodes: Sequence[NodeView]) -> list[str]:
    """Say which of these nodes have, or may have, files that they have not published."""
    behind = sorted((node for node in nodes if node.unpublished), key=lambda node: -node.unpublished)
    parts = []
    if behind:
        files = count_text(sum(node.unpublished for node in behind), "file is", "files are")
        parts.append(f"{files} unpublished on {names_text([node.name for node in behind], 3)}")
    if scanning := [node.name for node in nodes if node.is_scanning]:
        parts.append(f"{names_text(scanning, 3)} {_verb(scanning, 'is', 'are')} scanning for files")
    return parts


def _lacking(nodes: Sequence[NodeView]) -> list[str]:
    if len(nodes) <= _NAMED:
        return [f"{node.name} {_lacks(node)}" for node in nodes]
    total, times = sum(node.bytes_lacked for node in nodes), [node.seconds_left or 0.0 for node in nodes]
    stalled = [node.name for node in nodes if node.bytes_lacked and not node.givers]
    lack = f"{len(nodes)} lack {bytes_text(total)}, most of it {nodes[0].name}"
    if not stalled:
        return [f"{lack}, {_left(max(times))}" if any(times) else lack]
    others = f", the others have it in {_time(max(times))}" if any(times) else ""
    return [lack, f"nothing arrives at {names_text(stalled, 3)}{others}"]


def _lacks(node: NodeView) -> str:
    """Return a clause such as `lacks 14.0 MiB of games, arriving from gpu-3, 20 s left`."""
    kinds = names_text([amount.kind for amount in node.lacked])
    if not node.bytes_lacked:
        return f"checks {kinds} that arrived"
    lacks = f"lacks {bytes_text(node.bytes_lacked)} of {kinds}"
    if not node.givers:
        return f"{lacks}, nothing arrives"
    left = "" if node.seconds_left is None else f", {_left(node.seconds_left)}"
    return f"{lacks}, arriving from {names_text(node.givers, 2)}{left}"


def _left(seconds: float) -> str:
    return f"{_time(seconds)} left"


def _time(seconds: float) -> str:
    return estimate_text(seconds).removeprefix("about ")


def _verb(names: Sequence[str], one: str, many: str) -> str:
    return one if len(names) == 1 else many
