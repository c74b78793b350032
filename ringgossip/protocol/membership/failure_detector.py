"""The failure detector: probe one member a period, and suspect it before it is declared dead.

A probe goes directly, then through others and by link. Whoever is asked to
probe for another says "not yet" (nack) at 80 % of the timeout: early enough to
arrive before the asker gives up and blames itself.
Behind NAT most members are of no help: two that accept no connection are reached
only by those who accept both, and these are the ones that we have links to.

A member that misses answers may itself be the one in trouble: its local health
rises, its probes become slower and its patience longer, until probes succeed again.
Source: SWIM (Das et al. 2002), sections 3.1, 4.2, 4.3; Lifeguard (Dadgar et al.
2018), sections IV-A (local health aware probe) and IV-B (local health aware suspicion).
"""

from math import log, log10

from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import DATAGRAM, LINK, NEVER, Draw, LinkId, NeedLink, Out, Send
from ringgossip.protocol.membership.gossip import Broadcaster
from ringgossip.protocol.membership.member_table import MemberTable, Standing, draw_below
from ringgossip.protocol.membership.routes import Routes
from ringgossip.protocol.settings import MembershipSettings
from ringgossip.protocol.timers import Deadlines, Lag
from ringgossip.wire.messages import Nack, PingRequest, Vouch

_MAX_RELAYS = 256
_MAX_URGENT = 16
_URGENT_GAP = 0.1  # seconds between a probe that is done and one that cannot wait


class LocalHealth:
    """A score from 0 (well) to `worst`; times are multiplied by `score + 1`."""

    __slots__ = ("_worst", "lag", "score")

    def __init__(self, worst: int = 8) -> None:
        """A `worst` of 0 switches local health off."""
        self._worst = worst
        self.score = 0
        self.lag = Lag()

    def note(self, change: int) -> None:
        """Add to the score: +1 a failed probe, a missing nack, a refutation; -1 a probe that succeeded."""
        if self.score or change > 0:  # a peer that is well has nothing to win
            self.score = min(self._worst, max(0, self.score + change))

    def scale(self, seconds: float) -> float:
        """Return a length of time as it counts for a peer of this health."""
        return seconds * (self.score + 1)


def suspicion_span(settings: MembershipSettings, members: int, patience: float) -> tuple[float, float]:
    """Return the shortest and the longest time for one of `members` that asks for `patience` seconds."""
    interval = settings.probe_interval
    shortest = settings.suspicion_alpha * max(1.0, log10(max(1, members))) * interval
    # One interval more, in which whoever was away so long hears of it and answers.
    least = patience + interval if patience > 0 else 0.0
    return max(shortest, least), max(settings.suspicion_beta * shortest, least)


class Suspicion:
    """One member that did not answer, and who says so."""

    __slots__ = ("_accusers", "_longest", "_needed", "_shortest", "started")

    def __init__(self, accuser: bytes, started: float, shortest: float, longest: float, needed: int) -> None:
        """`needed` is how many further accusers make the shortest time enough; 0: nobody else can confirm."""
        self._accusers = [accuser]
        self.started = started
        self._shortest = shortest
        self._longest = longest
        self._needed = needed

    def confirm(self, accuser: bytes) -> bool:
        """Count one more accuser; return whether it was news: another one, and still needed."""
        if accuser in self._accusers or len(self._accusers) > self._needed:
            return False
        self._accusers.append(accuser)
        return True

    @property
    def deadline(self) -> float:
        """When this suspicion is believed."""
        return self.started + self.allowed(len(self._accusers) - 1)

    def allowed(self, confirmations: int) -> float:
        """Return how many seconds a suspect has in all.

        Falls from `longest` to `shortest` as independent peers confirm, with the
        logarithm of their number.

        Source: Lifeguard (Dadgar et al. 2018), section IV-B.
        """
        if self._needed < 1:
            return self._shortest
        share = log(confirmations + 1) / log(self._needed + 1)
        return max(self._shortest, self._longest - (self._longest - self._shortest) * share)

    def postpone(self, seconds: float) -> None:
        """Give the suspect more time, because we ourselves were not there to hear it."""
        self.started += seconds


class _Probe:
    """One question under way."""

    __slots__ = ("asked", "boot", "direct", "key", "nacks", "number", "timeout_at")

    def __init__(self, key: bytes, boot: int, number: int, timeout_at: float) -> None:
        self.key = key
        self.boot = boot  # which of its lives is asked
        self.number = number
        self.timeout_at = timeout_at  # when to ask others, again if only they reach it; `NEVER`: done
        self.asked = 0  # how many helpers
        self.nacks = 0
        self.direct = True  # a failure says something about us too


class Prober:
    """Asks, and asks for others."""

    __slots__ = (
        "_broadcaster",
        "_deadlines",
        "_health",
        "_member_table",
        "_number",
        "_period_ends",
        "_probe",
        "_relays",
        "_rng",
        "_routes",
        "_settings",
        "_started",
        "_urgent",
        "due",
    )  # fmt: skip

    def __init__(
        self,
        settings: MembershipSettings,
        member_table: MemberTable,
        routes: Routes,
        broadcaster: Broadcaster,
        health: LocalHealth,
        deadlines: Deadlines,
        rng: Draw,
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
        self._number = rng.getrandbits(31)
        self._relays: dict[int, tuple[PeerId, Address | LinkId, int, bytes]] = {}
        self.due = NEVER  # when to be woken

    def start(self, now: float) -> None:
        """Begin at a random point of the period, so that members do not probe in step."""
        settings = self._settings
        self.due = self._period_ends = (
            now + settings.probe_interval * settings.probe_stagger * self._rng.random()
        )

    def stop(self) -> None:
        """Ask nothing more."""
        self.due = NEVER
        self._probe = None

    def next_number(self) -> int:
        """Return the number of the next question."""
        self._number = (self._number + 1) & 0xFFFFFFFF
        return self._number

    # --- our own probe --------------------------------------------------------------------

    def hurry(self, key: bytes, now: float) -> None:
        """Probe this member next, and at once if no other probe is under way."""
        if key not in self._urgent and len(self._urgent) < _MAX_URGENT:
            self._urgent.append(key)
        if self._probe is None and self.due < NEVER:
            at = max(now, self._started + _URGENT_GAP)
            self.due = self._period_ends = min(self._period_ends, at)

    def silent(self, now: float) -> Standing | None:
        """At the end of a period, return the member that did not answer in all of it."""
        probe = self._probe
        if probe is None or now < self._period_ends:
            return None
        self._probe = None
        stalled_after = self._settings.stalled_after
        if now - self.due > stalled_after or (probe.timeout_at < NEVER and stalled_after < NEVER):
            self._health.note(1)  # we were not there ourselves
            return None
        return self._give_up(probe)

    def wake(self, now: float) -> Out:
        """Go on: ask others, or begin the next period."""
        if now >= self._period_ends:
            return self._begin(now)
        probe = self._probe
        if probe is not None and now >= probe.timeout_at:
            self.due = self._period_ends
            return self._ask_others(probe, now)
        return []

    def _begin(self, now: float) -> Out:
        # A peer that lags would read an answer too late, and its false suspicion makes work for everybody.
        settings, health = self._settings, self._health
        slower = 1 + max(health.score, health.lag.slack / settings.probe_timeout)
        self._started = now
        self._period_ends = now + settings.probe_interval * slower
        key = (self._pop_urgent() if self._urgent else None) or self._member_table.next_target(self._rng)
        if key is None:
            self.due = self._period_ends
            return []
        standing = self._member_table.by_key[key]
        number = self.next_number()
        self.due = now + settings.probe_timeout * slower
        probe = self._probe = _Probe(key, standing.card.boot, number, self.due)
        sends: Out = [*self._routes.probe(standing, self._broadcaster.ping(number, standing))]
        if not sends or self._routes.is_indirect(key):
            # Others at once, and once more at the timeout: half a period is still left then.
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
        """The direct way was silent: try the link, other addresses, and other members."""
        probe.timeout_at = NEVER
        standing = self._member_table.by_key.get(probe.key)
        if standing is None:
            return []
        ping = self._broadcaster.ping(probe.number, standing)
        out: Out = []
        if probe.key in self._routes.linked:
            out.append(Send(standing.card.peer, ping, LINK))
        else:
            out.append(NeedLink(standing.card.peer))
        out += [Send(address, ping, DATAGRAM) for address in self._routes.datagram_addresses(standing)[1:3]]
        request = PingRequest(probe.number, probe.key)
        for place, key in enumerate(self._helpers(probe.key)):
            # The first by its link: a member behind NAT gets a datagram only if it sent us one lately.
            sends = self._routes.ask(self._member_table.by_key[key], request, place == 0, now)
            probe.asked += bool(sends)
            out += sends
        return out

    def _helpers(self, target: bytes) -> list[bytes]:
        """Who may reach both it and us: who vouched or told of it, those with links to us, anybody."""
        member_table, routes, count = self._member_table, self._routes, self._settings.indirect_probes
        last = routes.voucher(target)
        chosen = [last] if last is not None and member_table.is_target(last) else []
        near = [key for key in routes.linked if key not in (target, last) and member_table.is_target(key)]
        while near and len(chosen) < count:
            chosen.append(near.pop(draw_below(self._rng, len(near))))
        if len(chosen) < count:
            drawn = member_table.sample(self._rng, count, but=target)
            chosen += [key for key in drawn if key not in chosen][: count - len(chosen)]
        return chosen[:count]

    def link_opened(self, key: bytes) -> Out:
        """A link to a member opened: if it is being probed, ask there too."""
        probe = self._probe
        standing = self._member_table.by_key.get(key)
        if probe is None or probe.key != key or probe.timeout_at < NEVER or standing is None:
            return []
        return [Send(standing.card.peer, self._broadcaster.ping(probe.number, standing), LINK)]

    def _give_up(self, probe: _Probe) -> Standing | None:
        standing = self._member_table.by_key.get(probe.key)
        if standing is not None and standing.card.boot != probe.boot:
            return None  # It has restarted: the life that we asked could not answer.
        if probe.direct:
            self._health.note(max(0, probe.asked - probe.nacks) if probe.asked else 1)
        if standing is None or not self._member_table.is_target(probe.key):
            return None
        self._routes.missed(standing)
        return standing

    def acked(self, number: int, sender: PeerId) -> bool:
        """An answer came; return whether it answers the probe under way."""
        probe = self._probe
        if probe is None or probe.number != number or probe.key != sender[:8]:
            return False
        self._succeed()
        return True

    def vouched(self, number: int) -> bytes | None:
        """A helper heard from the target; return whom it vouches for, if that was asked."""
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
        """A helper is there, the target not yet."""
        if self._probe is not None and self._probe.number == number:
            self._probe.nacks += 1

    # --- probes for others ----------------------------------------------------------------

    def help(self, request: PingRequest, asker: PeerId, source: Address | LinkId, now: float) -> Out:
        """Probe a member for somebody else."""
        standing = self._member_table.by_key.get(request.target)
        muted = request.target in self._member_table.muted
        if standing is None or muted or len(self._relays) >= _MAX_RELAYS:
            return [_reply(asker, source, Nack(request.number))]
        number = self.next_number()
        self._relays[number] = (asker, source, request.number, request.target)
        self._deadlines.set(("nack", number), now + self._settings.probe_timeout * self._settings.nack_after)
        ping = self._broadcaster.ping(number, standing)
        out: Out = [*self._routes.send(standing, ping)]
        if request.target in self._routes.linked:
            out.append(Send(standing.card.peer, ping, LINK))
        return out

    def relay_ack(self, number: int, key: bytes, pulse: bytes) -> Out:
        """The target answered: tell whoever asked."""
        relay = self._relays.get(number)
        if relay is None or relay[3] != key:
            return []
        del self._relays[number]
        self._deadlines.cancel(("nack", number))
        self._deadlines.cancel(("relay", number))
        asker, source, theirs, _ = relay
        return [_reply(asker, source, Vouch(theirs, pulse))]

    def nack_due(self, number: int, now: float) -> Out:
        """Say "not yet"; the target may still answer for a while."""
        asker, source, theirs, _ = self._relays[number]
        self._deadlines.set(("relay", number), now + self._settings.probe_interval)
        return [_reply(asker, source, Nack(theirs))]

    def relay_over(self, number: int) -> None:
        """It did not."""
        self._relays.pop(number, None)


def _reply(to: PeerId, source: Address | LinkId, message: Nack | Vouch) -> Send:
    return Send(source, message, DATAGRAM) if isinstance(source, Address) else Send(to, message, LINK)
