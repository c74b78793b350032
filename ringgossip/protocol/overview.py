"""An overview of the whole cluster: every node and its transfers, and a verdict in words.

`verdict` is the one source of that sentence: the page of the status port and `ringgossip top` show it.
It follows from what members said of themselves (`reports`), and from what membership believes of them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from ringgossip.protocol.membership.membership import Member, Membership
from ringgossip.protocol.reports import Reports
from ringgossip.results import MemberFacts
from ringgossip.units import bytes_text, estimate_text, names_text
from ringgossip.wire.messages import Report

_NAMED = 2  # nodes that lack something and get a clause of their own


@dataclass(frozen=True, slots=True)
class Amount:
    """So many artifacts of a kind, and their bytes."""

    kind: str
    count: int
    bytes: int


@dataclass(frozen=True, slots=True)
class Arrival:
    """An artifact on its way to a node; `givers` are some of those who serve it, none if nothing comes."""

    artifact: str
    to: str
    givers: tuple[str, ...]
    done: int
    total: int
    bytes_per_second: int
    seconds_left: float | None


@dataclass(frozen=True, slots=True)
class NodeView:
    """One member: what is believed of it, and what it said of itself, if it did (`reported`)."""

    name: str
    state: str  # alive, suspect, dead, left
    facts: MemberFacts = field(default=MemberFacts(()), repr=False)
    reported: bool = False
    silence: str = ""  # why it said nothing: old (its version), far (it was not asked); empty: it was asked
    held: tuple[Amount, ...] = ()
    lacked: tuple[Amount, ...] = ()
    arriving: tuple[Arrival, ...] = ()
    sending: int = 0  # bytes a second
    received_last_day: int = 0
    sent_last_day: int = 0
    trouble: str = ""

    @property
    def here(self) -> bool:
        """Whether it takes part: a suspect may only be slow."""
        return self.state in ("alive", "suspect")

    @property
    def receiving(self) -> int:
        """Bytes a second."""
        return sum(arrival.bytes_per_second for arrival in self.arriving)

    @property
    def givers(self) -> tuple[str, ...]:
        """Who sends something to it."""
        return tuple(dict.fromkeys(giver for arrival in self.arriving for giver in arrival.givers))

    @property
    def bytes_lacked(self) -> int:
        """What is still to come."""
        return sum(amount.bytes for amount in self.lacked)

    @property
    def seconds_left(self) -> float | None:
        """When it will have everything, as far as the rate of this moment tells; None: nothing moves."""
        return self.bytes_lacked / self.receiving if self.receiving else None


@dataclass(frozen=True, slots=True)
class Overview:
    """All members in the order of their names, and the sentence about them."""

    verdict: str
    mood: str  # good, moving, trouble: what the sentence comes to
    nodes: tuple[NodeView, ...] = field(repr=False)


def overview(membership: Membership, reports: Reports, now: float) -> Overview:
    """Return how the cluster is, as far as it is known here."""
    known = reports.known(now)
    nodes = tuple(
        sorted(
            (_node(member, known.get(member.peer), reports) for member in membership.members()),
            key=lambda node: node.name,
        )
    )  # fmt: skip
    return Overview(verdict(nodes), mood(nodes), nodes)


def _node(member: Member, report: Report | None, reports: Reports) -> NodeView:
    if report is None or member.state in ("dead", "left"):
        able, asked = reports.answers(member.peer), reports.was_asked(member.peer)
        silence = "old" if not able else "" if asked else "far"
        return NodeView(member.name, member.state, member.facts, silence=silence)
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
        report.trouble,
    )


def troubles(nodes: Sequence[NodeView]) -> list[tuple[str, str]]:
    """Return where somebody should act, and what to do: a node and a sentence each.

    That an ephemeral node goes is no trouble: it was expected.
    """
    lost = "lost; start it again, or `ringgossip retire` it if it is gone for good"
    return [
        *((node.name, lost) for node in nodes if node.state == "dead" and not node.facts.ephemeral),
        *((node.name, node.trouble) for node in nodes if node.here and node.trouble),
    ]


# --- in words ------------------------------------------------------------------------------------


def mood(nodes: Sequence[NodeView]) -> str:
    """Return what to think of it: `trouble` if somebody should act, `moving` while something is lacked."""
    if not any(node.here for node in nodes) or troubles(nodes):
        return "trouble"
    return "moving" if any(node.lacked for node in nodes) else "good"


def verdict(nodes: Sequence[NodeView]) -> str:
    """Say in one sentence who is there, who lacks what, and when it will be there."""
    here = [node for node in nodes if node.here]
    lacking = sorted((node for node in here if node.lacked), key=lambda node: -node.bytes_lacked)
    whole = sum(node.reported and not node.lacked for node in here)
    parts = [_count(len(here), whole), *_lacking(lacking)]
    mute = [node for node in here if not node.reported]
    silent, old, far = ([node.name for node in mute if node.silence == why] for why in ("", "old", "far"))
    lost = [node.name for node in nodes if node.state == "dead"]
    if silent:
        parts.append(f"{names_text(silent, 3)} {_verb(silent, 'does', 'do')} not answer")
    if old:
        parts.append(f"{names_text(old, 3)} cannot tell: an older version runs there")
    if far:
        parts.append(f"{len(far)} {_verb(far, 'was', 'were')} not asked, for want of a link")
    if lost:
        parts.append(f"{names_text(lost, 3)} {_verb(lost, 'is', 'are')} lost")
    return "; ".join(parts)


def _count(here: int, whole: int) -> str:
    if here == 0:
        return "no node is here: this peer has ended"
    if here == 1:
        return "1 node, which holds everything" if whole else "1 node"
    if whole == here:
        return f"{here} nodes, all hold everything"
    return f"{here} nodes, {whole or 'none'} {'holds' if whole == 1 else 'hold'} everything"


def _lacking(nodes: Sequence[NodeView]) -> list[str]:
    if len(nodes) <= _NAMED:
        return [f"{node.name} {_lacks(node)}" for node in nodes]
    total, times = sum(node.bytes_lacked for node in nodes), [node.seconds_left or 0.0 for node in nodes]
    standing = [node.name for node in nodes if node.bytes_lacked and not node.givers]
    lack = f"{len(nodes)} lack {bytes_text(total)}, most of it {nodes[0].name}"
    if not standing:
        return [f"{lack}, {_left(max(times))}" if any(times) else lack]
    others = f", the others have it in {_time(max(times))}" if any(times) else ""
    return [lack, f"nothing arrives at {names_text(standing, 3)}{others}"]


def _lacks(node: NodeView) -> str:
    """Return `lacks 14.0 MiB of games, arriving from gpu-3, 20 s left`."""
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
