"""Exchange status reports with the other members.

On request, a member reports what it holds, lacks and is transferring. Other nodes cannot derive this,
because requests and evictions are local. The cluster overview therefore polls all linked members, with one
short exchange each, and only while a user is viewing it. Two members behind NAT have no link to each other,
so a member linked to both relays their reports.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from heapq import nlargest
from itertools import islice
from typing import NamedTuple

from ringgossip._base.text import printable
from ringgossip.identity import PeerId
from ringgossip.problems import Problem, urgency
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, NEVER, Out, Send
from ringgossip.protocol.download.pull import Pull
from ringgossip.protocol.lateness import refused_for_room
from ringgossip.protocol.status.totals import LastDay, Total, listed_by_kind, sizes_by_kind, sums_by_kind
from ringgossip.wire.messages import (
    FOLDER_BYTES,
    MAX_PROBLEMS,
    MAX_READERS,
    PROBLEM_BYTES,
    Arriving,
    Message,
    Report,
    ReportWanted,
)

PACE = 25  # requests per second; with fifty members, each is polled every two seconds
REPORT_TIMEOUT = 5.0  # reply timeout in seconds; long enough for a busy machine
STALE = 15.0  # seconds after which a report is discarded
MAX_UNLINKED = 64  # max unlinked members to poll; the most that fit in one request
_HELPERS = 2  # linked members asked to relay a report, until one is known to have a link
_MAX_RELAYED_AGE = 1.0  # max age in seconds of a cached report that is relayed
_MAX_ARRIVING = 16
_MAX_GIVERS = 4


class Reader(NamedTuple):
    """One kind in one delivery folder. The fields with defaults describe the checkpoint that it shows."""

    kind: str
    folder: str
    saves_behind: int
    seconds_behind: int  # the age of the first save that it lacks
    history: tuple[int, ...]  # of `seconds_behind`, the newest last
    author: str = ""
    checkpoint: str = ""
    version: int = 0
    published_at: int = 0  # Unix milliseconds
    cost_bytes: int | None = None  # None unless it was downloaded since the peer's start


class Reports:
    """Polls members for status reports, and answers their polls."""

    def __init__(self, context: Context, counters: Mapping[str, int]) -> None:
        """`counters` are this peer's, which keep counting."""
        self._context = context
        self._me = context.me
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._transfer = context.transfer
        self._serving = context.serving
        self._counters = counters
        self.last_day = LastDay(context.started_at)
        self._problems: tuple[Problem, ...] = ()
        self._figures: tuple[tuple[str, int], ...] = ()
        self.readers: tuple[Reader, ...] = ()
        self._heard: dict[PeerId, tuple[float, Report]] = {}
        self._asked_at = self._reminded_at = -NEVER
        self._asked: dict[PeerId, bool] = {}  # polled member -> whether over a direct link
        self._awaited: dict[PeerId, None] = {}  # polled members that have not replied yet
        self._silent: dict[PeerId, None] = {}  # members that did not reply to the previous poll
        self._round = 0
        self._helper: dict[PeerId, PeerId] = {}  # unlinked member -> its relay
        # Relay requests in progress: member -> (since when, requesters).
        self._asking: dict[PeerId, tuple[float, dict[PeerId, None]]] = {}
        self._helped: dict[PeerId, float] = {}  # requester -> when we last relayed for it
        self._held = Total(context.versions.all_visible, sizes_by_kind)
        self.listed = Total(context.catalog.listed, listed_by_kind)
        self._own: tuple[float, Report] | None = None

    # --- polling ----------------------------------------------------------------------------------

    def poll(self, now: float) -> Out:
        """Poll all members for the overview, unless that was done very recently."""
        linked = self._dialing.peers()
        if self.awaited() and now < self._asked_at + REPORT_TIMEOUT:
            return self._remind(now)
        if now < self._asked_at + max(1.0, len(linked) / PACE) - 0.1:
            return []
        self._asked_at = self._reminded_at = now
        self._silent = self._awaited
        near = list(linked)
        wanted: dict[PeerId, list[bytes]] = {peer: [] for peer in near}
        far = self._far(linked) if near else []
        for peer in far:
            helper = self._helper.get(peer)
            turns = (near[(self._round + turn) % len(near)] for turn in range(_HELPERS))
            for asked in [helper] if helper in wanted else dict.fromkeys(turns):
                wanted[asked].append(_key(peer))
        self._round += 1
        self._helper = {peer: self._helper[peer] for peer in far if peer in self._helper}
        self._asked = dict.fromkeys(near, True) | dict.fromkeys(far, False)
        self._awaited = dict.fromkeys(self._asked)
        return [Send(peer, ReportWanted(b"".join(keys)), LINK) for peer, keys in wanted.items()]

    def _remind(self, now: float) -> Out:
        """Repeat unanswered requests: one may be lost when two links open at once and one is closed."""
        if now < self._reminded_at + 1.0:
            return []
        self._reminded_at = now
        late = [peer for peer in self._awaited if peer not in self._silent and self._dialing.linked(peer)]
        return [Send(peer, ReportWanted(), LINK) for peer in late]

    def _far(self, linked: Sequence[PeerId]) -> list[PeerId]:
        """Return the members that have no link to us."""
        near = dict.fromkeys([self._me, *linked])
        others = (peer for peer in self._membership.alive() if peer not in near)
        return list(islice(others, MAX_UNLINKED))

    def awaited(self) -> bool:
        """Return whether a reply is pending, ignoring members that missed the previous poll."""
        # A member whose link has closed since the poll will not reply.
        linked = self._dialing.linked
        return any(
            peer not in self._silent and (linked(peer) or not self._asked[peer]) for peer in self._awaited
        )

    def was_asked(self, peer: PeerId) -> bool:
        """Return whether the last poll included this member."""
        return peer in self._asked

    def has_listed(self, origin: str) -> bool:
        """Return whether any artifact of this node is listed."""
        catalog = self._catalog
        return not all(map(catalog.unlisted, catalog.authored(origin).values()))

    def known(self, now: float) -> dict[PeerId, Report]:
        """Return the recent reports of all members, including our own."""
        self._heard = {peer: entry for peer, entry in self._heard.items() if now < entry[0] + STALE}
        heard = {peer: report for peer, (_, report) in self._heard.items()}
        return {self._me: self.own(now), **heard}

    def receive(self, message: Message, sender: PeerId, now: float) -> Out:
        """Handle a report request or a report."""
        if isinstance(message, ReportWanted):
            return [Send(sender, self.own(now), LINK), *self._help(sender, message.others, now)]
        if not isinstance(message, Report):
            return []
        if message.of:
            far = next((peer for peer in self._asked if _key(peer) == message.of), None)
            if far is not None and not self._dialing.linked(far):
                self._helper[far] = sender
                self._note(far, replace(message, of=b""), now)
            return []
        self._note(sender, message, now)
        _, requesters = self._asking.pop(sender, (now, {}))
        return [
            self._passed(sender, message, requester)
            for requester in requesters
            if self._dialing.linked(requester)
        ]

    def _note(self, peer: PeerId, report: Report, now: float) -> None:
        self._heard[peer] = (now, report)
        self._awaited.pop(peer, None)

    # --- relaying ---------------------------------------------------------------------------------

    def _help(self, requester: PeerId, keys: bytes, now: float) -> Out:
        """Relay the reports of the linked members in `keys`; rate-limited per requester."""
        self._helped = {peer: at for peer, at in self._helped.items() if now < at + _MAX_RELAYED_AGE / 2}
        if not keys or requester in self._helped:
            return []
        self._helped[requester] = now
        linked = {_key(peer): peer for peer in self._dialing.peers() if peer != requester}
        out: Out = []
        for start in range(0, len(keys), 8):
            peer = linked.get(keys[start : start + 8])
            if peer is None:
                continue
            heard_at, report = self._heard.get(peer, (-NEVER, None))
            if report is not None and now < heard_at + _MAX_RELAYED_AGE:
                out.append(self._passed(peer, report, requester))
                continue
            since, requesters = self._asking.get(peer, (-NEVER, {}))
            if now >= since + _MAX_RELAYED_AGE:
                since = now
                out.append(Send(peer, ReportWanted(), LINK))
            self._asking[peer] = (since, {**requesters, requester: None})
        return out

    def _passed(self, peer: PeerId, report: Report, requester: PeerId) -> Send:
        return Send(requester, replace(report, of=_key(peer)), LINK)

    # --- our own report ---------------------------------------------------------------------------

    def own(self, now: float) -> Report:
        """Return this node's report, which is rebuilt at most twice per second."""
        if self._own is None or now >= self._own[0] + 0.5:
            self._own = (now, self._make(now))
        return self._own[1]

    def describe(self, found: Iterable[Problem], figures: Mapping[str, int]) -> None:
        """Set the problems and figures of our report. Only the worst problems fit."""
        worst = sorted(found, key=urgency)[:MAX_PROBLEMS]
        self._problems = tuple(Problem(*map(_cut, problem, PROBLEM_BYTES)) for problem in worst)
        self._figures, self._own = tuple(figures.items()), None

    def describe_readers(self, readers: Iterable[Reader]) -> None:
        """Set the rows of our report on our delivery folders."""
        self.readers = tuple(readers)
        self._own = None

    def count_traffic(self, now: float) -> None:
        """Add the traffic since the last call to the current hour."""
        received = self._counters.get("chunk_bytes_received", 0)
        sent = self._counters.get("chunk_bytes_sent", 0)
        self.last_day.note(received, sent, now)

    def _make(self, now: float) -> Report:
        self.count_traffic(now)
        hours = self.last_day.hours()
        pulls = nlargest(_MAX_ARRIVING, self._transfer.pulls(), key=lambda pull: pull.record.size)
        arriving = tuple(self._arriving(pull) for pull in pulls)
        lacked = list(self._transfer.progress.lacked())
        lacked += [(record, record.size) for record in refused_for_room(self._context)]
        return Report(
            self._held.at(now),
            sums_by_kind((record.kind, left) for record, left in lacked),
            arriving,
            round(sum(rate for _, _, rate in self._serving.uploads(now))),
            sum(received for received, _ in hours),
            sum(sent for _, sent in hours),
            "",
            problems=self._problems,
            figures=self._figures,
            readers=tuple(
                row._replace(folder=_cut(row.folder, FOLDER_BYTES), checkpoint=_cut(row.checkpoint, 1000))
                for row in self.readers[:MAX_READERS]
            ),
        )

    def _arriving(self, pull: Pull) -> Arriving:
        """Summarize one download. A stalled one shows no sources and a rate of 0."""
        givers = [] if pull.stall_reported else [peer for peer, chunks in pull.holders.items() if chunks]
        names = sorted(map(self._membership.name_of, givers))
        rate = 0 if pull.stall_reported else round(pull.meter.rate)
        return pull.record.key.text, pull.bytes_done(), pull.record.size, rate, tuple(names[:_MAX_GIVERS])


def _key(peer: PeerId) -> bytes:
    """Return the 8-byte prefix that identifies a peer in messages."""
    return peer[:8]


def _cut(text: str, size: int) -> str:
    """Truncate `text` to `size` bytes. A path may hold surrogates, which UTF-8 cannot encode."""
    return printable(text).encode()[:size].decode(errors="ignore")
