"""Failure detector: probe one member per period, and suspect it before declaring it dead.

A probe starts as a direct ping. On timeout it is retried over the link and through helpers (indirect probes).
A helper that has no ack yet sends a nack at 80 % of the timeout, early enough to arrive before the requester
gives up and lowers its own health.

Helpers that we have links to are preferred. Two members behind NAT can both be reached only by members that
accept connections from both, and those are the members they have links to.

Missed acks may be this node's own fault. They raise its local health score, which lengthens its probe
interval and timeout until probes succeed again.

Source: SWIM (Das et al. 2002), sections 3.1, 4.2, 4.3; Lifeguard (Dadgar et al.
2018), sections IV-A (local health aware probe) and IV-B (local health aware suspicion).
"""

from dataclasses import dataclass
from math import log, log10

from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import DATAGRAM, LINK, NEVER, LinkId, NeedLink, Out, RandomSource, Send
from ringgossip.protocol.lag import Lag
from ringgossip.protocol.membership.gossip import Broadcaster
from ringgossip.protocol.membership.member_table import MemberEntry, MemberTable, draw_below
from ringgossip.protocol.membership.routes import Routes, answer
from ringgossip.protocol.settings import MembershipSettings
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import IndirectAck, Nack, PingRequest

_MAX_RELAYS = 256
_MAX_URGENT = 16
_URGENT_GAP = 0.1  # minimum seconds between the start of one probe and an urgent one


class LocalHealth:
    """Lifeguard's local health score, from 0 (healthy) to `worst`. Timeouts scale by `score + 1`."""

    __slots__ = ("_worst", "lag", "score")

    def __init__(self, worst: int = 8) -> None:
        """A `worst` of 0 disables local health."""
        self._worst = worst
        self.score = 0
        self.lag = Lag()

    def note(self, change: int) -> None:
        """Adjust the score: +1 for a failed probe, missing nack or refutation; -1 for a successful probe."""
        if self.score or change > 0:
            self.score = min(self._worst, max(0, self.score + change))


def suspicion_span(settings: MembershipSettings, members: int, patience: float) -> tuple[float, float]:
    """Return the minimum and maximum suspicion timeout in a cluster of `members`.

    `patience` is the minimum timeout, in seconds, that the suspect requests in its metadata.
    """
    interval = settings.probe_interval
    shortest = settings.suspicion_alpha * max(1.0, log10(max(1, members))) * interval
    # Add one interval, so that a member that was stalled for that long still has time to refute.
    least = patience + interval if patience > 0 else 0.0
    return max(shortest, least), max(settings.suspicion_beta * shortest, least)


class Suspicion:
    """The suspicion timer of one member, and the peers that have accused it."""

    __slots__ = ("_accusers", "_longest", "_needed", "_shortest", "started")

    def __init__(self, accuser: bytes, started: float, shortest: float, longest: float, needed: int) -> None:
        """`needed` confirmations shrink the timeout to `shortest`; 0 means that no peer can confirm."""
        self._accusers = [accuser]
        self.started = started
        self._shortest = shortest
        self._longest = longest
        self._needed = needed

    def confirm(self, accuser: bytes) -> bool:
        """Record a confirmation; return False if it is a duplicate or no more are needed."""
        if accuser in self._accusers or len(self._accusers) > self._needed:
            return False
        self._accusers.append(accuser)
        return True

    @property
    def deadline(self) -> float:
        """The time at which the suspect is declared dead."""
        return self.started + self.allowed(len(self._accusers) - 1)

    def allowed(self, confirmations: int) -> float:
        """Return the total suspicion timeout, in seconds, after `confirmations` confirmations.

        It falls logarithmically from `longest` to `shortest` as independent peers confirm.

        Source: Lifeguard (Dadgar et al. 2018), section IV-B.
        """
        if self._needed < 1:
            return self._shortest
        share = log(confirmations + 1) / log(self._needed + 1)
        return max(self._shortest, self._longest - (self._longest - self._shortest) * share)

    def postpone(self, seconds: float) -> None:
        """Extend the timeout because this node was stalled and could not receive a refutation."""
        self.started += seconds


@dataclass(slots=True)
class _Probe:
    """A probe in flight."""

    key: bytes
    boot: int  # the target's boot number when the probe started
    number: int
    timeout_at: float  # when to send (or repeat) the indirect probes; `NEVER` once sent
    asked: int = 0  # number of members asked to probe the target indirectly
    nacks: int = 0
    direct: bool = True  # whether a failure counts against our local health


class Prober:
    """Runs this node's probes, and indirect probes on behalf of other members."""

    def __init__(
        self,
        *,
        settings: MembershipSettings,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        health: LocalHealth,
        deadlines: Deadlines,
        rng: RandomSource,
    ) -> None:
        self._settings = settings
        self._member_table = member_table
        self._routes = routes
        self._broadcaster = broadcaster
        self._health = health
        self._deadlines = deadlines
        self._rng = rng
        self._probe: _Probe | None = None
        self._started = -NEVER
        self._period_ends = NEVER
        self._urgent: list[bytes] = []
        self._number = self._rng.getrandbits(31)
        self._relays: dict[int, tuple[PeerId, Address | LinkId, int, bytes]] = {}
        self.due = NEVER  # next wakeup

    def start(self, now: float) -> None:
        """Start at a random point of the period, so that members do not probe in lockstep."""
        settings = self._settings
        self.due = self._period_ends = (
            now + settings.probe_interval * settings.probe_stagger * self._rng.random()
        )

    def next_number(self) -> int:
        """Return the next ping sequence number."""
        self._number = (self._number + 1) & 0xFFFFFFFF
        return self._number

    # --- our own probes ---------------------------------------------------------------------------

    def expedite(self, key: bytes, now: float) -> None:
        """Probe this member next, without waiting for the period to end if no probe is in flight."""
        if key not in self._urgent and len(self._urgent) < _MAX_URGENT:
            self._urgent.append(key)
        if self._probe is None and self.due < NEVER:
            at = max(now, self._started + _URGENT_GAP)
            self.due = self._period_ends = min(self._period_ends, at)

    def silent(self, now: float) -> MemberEntry | None:
        """If the period has ended and its probe got no ack, return the member to suspect."""
        probe = self._probe
        if probe is None or now < self._period_ends:
            return None
        self._probe = None
        stalled_after = self._settings.stalled_after
        if now - self.due > stalled_after or (probe.timeout_at < NEVER and stalled_after < NEVER):
            self._health.note(1)  # this node was stalled, so the target is not to blame
            return None
        return self._give_up(probe)

    def wake(self, now: float) -> Out:
        """Send the indirect probes or start the next period, whichever is due."""
        if now >= self._period_ends:
            return self._begin(now)
        probe = self._probe
        if probe is not None and now >= probe.timeout_at:
            self.due = self._period_ends
            return self._ask_others(probe, now)
        return []

    def _begin(self, now: float) -> Out:
        settings, health = self._settings, self._health
        # A lagging node reads acks late. The score alone rises only after it has suspected healthy members.
        slower = 1 + max(health.score, health.lag.allowance / settings.probe_timeout)
        self._started = now
        self._period_ends = now + settings.probe_interval * slower
        key = (self._pop_urgent() if self._urgent else None) or self._member_table.next_target(self._rng)
        if key is None:
            self.due = self._period_ends
            return []
        entry = self._member_table.by_key[key]
        number = self.next_number()
        self.due = now + settings.probe_timeout * slower
        probe = self._probe = _Probe(key, entry.meta.boot, number, self.due)
        sends: Out = [*self._routes.probe(entry, self._broadcaster.ping(number, entry))]
        if not sends or self._routes.is_indirect(key):
            # No direct route: probe indirectly now, and again at the timeout, when half a period remains.
            probe.direct = False
            again, sends = probe.timeout_at, [*sends, *self._ask_others(probe, now)]
            probe.timeout_at = again
        return sends

    def _pop_urgent(self) -> bytes | None:
        while self._urgent:
            key = self._urgent.pop(0)
            if self._member_table.is_target(key):
                return key
        return None

    def _ask_others(self, probe: _Probe, now: float) -> Out:
        """Retry a probe over the link, at the target's other addresses, and through helpers."""
        probe.timeout_at = NEVER
        entry = self._member_table.by_key.get(probe.key)
        if entry is None:
            return []
        ping = self._broadcaster.ping(probe.number, entry)
        out: Out = []
        if probe.key in self._routes.linked:
            out.append(Send(entry.meta.peer, ping, LINK))
        else:
            out.append(NeedLink(entry.meta.peer))
        out += [Send(address, ping, DATAGRAM) for address in self._routes.datagram_addresses(entry)[1:3]]
        request = PingRequest(probe.number, probe.key)
        for index, key in enumerate(self._helpers(probe.key)):
            # Use the link for the first helper: a member behind NAT receives our datagrams only if it
            # recently sent us one.
            sends = self._routes.ask(self._member_table.by_key[key], request, index == 0, now)
            probe.asked += bool(sends)
            out += sends
        return out

    def _helpers(self, target: bytes) -> list[bytes]:
        """Choose the helpers for an indirect probe of `target`.

        In order of preference: the member that last reached or introduced the target, members that we
        have links to, then random members.
        """
        member_table, routes, count = self._member_table, self._routes, self._settings.indirect_probes
        last = routes.helper(target)
        chosen = [last] if last is not None and member_table.is_target(last) else []
        near = [key for key in routes.linked if key not in (target, last) and member_table.is_target(key)]
        while near and len(chosen) < count:
            chosen.append(near.pop(draw_below(self._rng, len(near))))
        if len(chosen) < count:
            drawn = member_table.sample(self._rng, count, but=target)
            chosen += [key for key in drawn if key not in chosen][: count - len(chosen)]
        return chosen[:count]

    def link_opened(self, key: bytes) -> Out:
        """Ping over a newly opened link if this member's direct probe has timed out."""
        probe = self._probe
        entry = self._member_table.by_key.get(key)
        if probe is None or probe.key != key or probe.timeout_at < NEVER or entry is None:
            return []
        return [Send(entry.meta.peer, self._broadcaster.ping(probe.number, entry), LINK)]

    def _give_up(self, probe: _Probe) -> MemberEntry | None:
        entry = self._member_table.by_key.get(probe.key)
        if entry is not None and entry.meta.boot != probe.boot:
            return None  # The target restarted, so the process that we pinged could not answer.
        if probe.direct:
            self._health.note(max(0, probe.asked - probe.nacks) if probe.asked else 1)
        if entry is None or not self._member_table.is_target(probe.key):
            return None
        self._routes.missed(entry)
        return entry

    def acked(self, number: int, sender: PeerId) -> bool:
        """Handle an ack; return whether it completes the probe in flight."""
        probe = self._probe
        if probe is None or probe.number != number or probe.key != sender[:8]:
            return False
        self._succeed()
        return True

    def acked_indirectly(self, number: int) -> bytes | None:
        """Handle an indirect ack; return the target's key if it completes the probe in flight."""
        probe = self._probe
        if probe is None or probe.number != number:
            return None
        self._succeed()
        return probe.key

    def _succeed(self) -> None:
        self._probe = None
        if self._health.score:
            self._health.note(-1)
        self.due = self._period_ends

    def hear_nack(self, number: int) -> None:
        """Count a nack: the helper is reachable, but the target has not answered it yet."""
        if self._probe is not None and self._probe.number == number:
            self._probe.nacks += 1

    # --- indirect probes for other members --------------------------------------------------------

    def help(self, request: PingRequest, requester: PeerId, source: Address | LinkId, now: float) -> Out:
        """Ping a member on behalf of `requester`."""
        entry = self._member_table.by_key.get(request.target)
        muted = request.target in self._member_table.muted
        if entry is None or muted or len(self._relays) >= _MAX_RELAYS:
            return [answer(requester, source, Nack(request.number))]
        number = self.next_number()
        self._relays[number] = (requester, source, request.number, request.target)
        self._deadlines.set(("nack", number), now + self._settings.probe_timeout * self._settings.nack_after)
        ping = self._broadcaster.ping(number, entry)
        out: Out = [*self._routes.send(entry, ping)]
        if request.target in self._routes.linked:
            out.append(Send(entry.meta.peer, ping, LINK))
        return out

    def relay_ack(self, number: int, key: bytes, pulse: bytes) -> Out:
        """Forward the target's ack to the member that requested the indirect probe."""
        relay = self._relays.get(number)
        if relay is None or relay[3] != key:
            return []
        del self._relays[number]
        self._deadlines.cancel(("nack", number))
        self._deadlines.cancel(("relay", number))
        requester, source, theirs, _ = relay
        return [answer(requester, source, IndirectAck(theirs, pulse))]

    def nack_due(self, number: int, now: float) -> Out:
        """Send the requester a nack, and wait one more probe interval for the target's ack."""
        requester, source, theirs, _ = self._relays[number]
        self._deadlines.set(("relay", number), now + self._settings.probe_interval)
        return [answer(requester, source, Nack(theirs))]

    def relay_over(self, number: int) -> None:
        """Drop an indirect probe that got no ack."""
        self._relays.pop(number, None)
