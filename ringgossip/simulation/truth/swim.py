"""Measure `Membership`: crash detection time, message load, and dissemination speed.

Detection and load are measured in a simulated cluster. A crash takes down the whole machine, so that no
connection reset reveals it. The paper's infection curve assumes that any two members can interact at any
moment, so that experiment uses `Contacts` instead.

Source: Das, Gupta, Motivala 2002, "SWIM: scalable weakly-consistent
infection-style process group membership protocol", sections 3.1, 4.1, 4.3, 5.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from math import ceil, e, exp, inf, log
from random import Random
from typing import Any

from ringgossip.events import PeerSuspected
from ringgossip.identity import Address
from ringgossip.protocol.core import NEVER, Effect, Notice, Send
from ringgossip.protocol.membership.member_table import SUSPECT, entry_of
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import MemberMetadata, read_meta
from ringgossip.protocol.settings import GossipSettings, MembershipSettings, ProtocolSettings
from ringgossip.simulation.kernel import derive
from ringgossip.simulation.members import MembersWorld
from ringgossip.simulation.net.network import Constant, Weather
from ringgossip.simulation.signer import Authority
from ringgossip.simulation.truth.running import Sample
from ringgossip.wire.messages import Gossip, Ping

_PERIOD = 1.0  # The length of one SWIM protocol period, in seconds.
_WARM_UP = 3  # Protocol periods to run before measuring.
_MAX_WAIT = 60.0  # periods to wait for a first detection
_JUST_BEFORE = 0.01

# Updates travel only on pings and acks: the interval is so long that separate gossip is never sent.
PIGGYBACK = GossipSettings(interval=1e9, fanout=0, forward=False)


def world_of(members: int, seed: str, settings: ProtocolSettings) -> MembersWorld:
    """Return a world whose members know each other but have no links, on a lossless network."""
    world = MembersWorld(
        members,
        seed=derive(0, seed),
        settings=settings,
        weather=Weather(latency=Constant(0.001)),
        seeds=(),
    )
    world.start()
    world.acquaint()
    return world


def _detection(setup: Mapping[str, Any], seed: str) -> dict[str, Sample]:
    """Crash one member and time its first failed probe, sent one period before the first suspicion."""
    in_step = bool(setup["in_step"])
    interval = setup.get("interval", _PERIOD)
    stagger = 0.0 if in_step else 1.0
    probing = MembershipSettings(probe_interval=interval, probe_stagger=stagger, worst_health=0)
    world = world_of(setup["n"], seed, ProtocolSettings(probing, PIGGYBACK))
    world.run(_WARM_UP * interval - _JUST_BEFORE if in_step else _WARM_UP * interval)
    crashed_at = world.now
    world.crash(0, machine=True)
    name = world.nodes[0].name

    def found() -> float:
        return min((when for node in world.nodes for when, event in node.events
                    if isinstance(event, PeerSuspected) and event.name == name), default=inf)  # fmt: skip

    world.run_until(lambda: found() < inf, _MAX_WAIT * interval, 0.5)
    periods = (found() - crashed_at) / _PERIOD - 1
    if in_step:
        return {"periods": float(ceil(periods))}
    return {"periods": periods, "share later than 1 period": float(periods > 1)}


def _load(setup: Mapping[str, Any], seed: str) -> dict[str, Sample]:
    """Count the datagrams sent and received per member and period in an idle cluster."""
    probing = MembershipSettings(probe_interval=setup.get("interval", _PERIOD))
    world = world_of(setup["n"], seed, ProtocolSettings(probing))
    world.run(_WARM_UP * _PERIOD)
    network = world.network
    sent_before, lost_before = sum(network.packets_sent), sum(network.fate.values())
    world.run(setup["periods"] * _PERIOD)
    sent = sum(network.packets_sent) - sent_before
    heard = sent - (sum(network.fate.values()) - lost_before)
    whole = setup["n"] * setup["periods"]
    return {"sent": sent / whole, "received": heard / whole}


def _round(setup: Mapping[str, Any], seed: str) -> dict[str, Sample]:
    """Return the longest gap, in periods, between two probes of one target by one member."""
    contacts = Contacts(setup["n"], ProtocolSettings(), Random(seed))
    last: dict[tuple[int, int], int] = {}
    longest = 0
    for period in range(setup["periods"]):
        for member in range(setup["n"]):
            for target in contacts.probe(member, float(period)):
                longest = max(longest, period - last.get((member, target), period))
                last[member, target] = period
    return {"longest wait": float(longest)}


def _infection(setup: Mapping[str, Any], seed: str) -> dict[str, Sample]:
    """Spread one update, and count infected members at given times after `first` members have it."""
    rng = Random(seed)
    count = setup["n"]
    gossip = replace(PIGGYBACK, retransmit=setup["told"])
    settings = ProtocolSettings(MembershipSettings(worst_health=0), gossip)
    contacts = Contacts(count, settings, rng)
    contacts.infect(0)
    moments = list(setup["moments"])
    began = 0.0 if setup["first"] == 1 else NEVER
    now = 0.0
    found: dict[str, Sample] = {}
    while moments:
        # Probes form a Poisson process with a total rate of `count` per period.
        now += contacts.wait() / count
        while moments and now >= began + moments[0]:
            found[_moment(moments.pop(0))] = float(contacts.infected)
        contacts.probe(int(rng.random() * count), now)
        if began == NEVER and contacts.infected >= setup["first"]:
            began = now
    return found


def _moment(periods: float) -> str:
    return f"know after {periods:g}"


_MEASURES: dict[str, Callable[[Mapping[str, Any], str], dict[str, Sample]]] = {
    "detection": _detection,
    "load": _load,
    "round": _round,
    "infection": _infection,
}


def run(setup: Mapping[str, Any], seed: str) -> dict[str, Sample]:
    """Run one experiment once."""
    return _MEASURES[setup["measure"]](setup, seed)


def theory(setup: Mapping[str, Any], means: Mapping[str, float]) -> dict[str, float]:
    """Return the values that the paper's formulas predict."""
    count = setup["n"]
    if setup["measure"] == "detection":
        if setup["in_step"]:
            return {"periods": 1 / (1 - (1 - 1 / (count - 1)) ** (count - 1))}
        return {"periods": 1.0, "share later than 1 period": 1 / e}
    if setup["measure"] == "infection":
        scale = count / setup["first"] - 1
        return {
            _moment(moment): count / (1 + scale * exp(-(2 - 1 / count) * moment))
            for moment in setup["moments"]
        }
    return {"longest wait": 2.0 * (count - 1) - 1} if setup["measure"] == "round" else {}


# --- members that meet in random pairs ------------------------------------------------------------
# Epidemic formulas assume no network and no clocks. Here the experiment picks which member probes next, and
# all resulting messages are delivered before anything else happens.

_BOOT = 1
_CLUSTER = "truth"


class Contacts:
    """Numbered `Membership` state machines whose messages are delivered instantly."""

    def __init__(self, count: int, settings: ProtocolSettings, rng: Random) -> None:
        authority = Authority(_CLUSTER)
        self._rng = rng
        self._addresses = [Address(f"10.0.{number >> 8}.{number & 255}", 7946) for number in range(count)]
        self._number = {address: number for number, address in enumerate(self._addresses)}
        signers = [authority.enroll(f"member-{number}") for number in range(count)]
        certificates = {signer.certificate.peer_id: signer.certificate for signer in signers}
        self._machines = [
            Membership(
                cluster=_CLUSTER,
                signer=signer,
                facts=MemberMetadata((address,)),
                seeds=(),
                boot=_BOOT,
                nonce=number.to_bytes(8, "big"),
                settings=settings.membership,
                gossip=settings.gossip,
                rng=Random(rng.getrandbits(64)),
                certificates=certificates.get,
            )
            for number, (signer, address) in enumerate(zip(signers, self._addresses))
        ]
        self._interval = settings.membership.probe_interval
        self._metas = tuple(read_meta(machine.own_meta) for machine in self._machines)
        for machine in self._machines:
            machine.start(0.0)
            machine.acquaint(self._metas)
        self._infected: dict[int, None] = {}
        self._source = -1
        # Each member's clock advances by one period per probe, whenever that probe happens.
        self._clocks = [0.0] * count

    @property
    def infected(self) -> int:
        """How many members have the update."""
        return len(self._infected)

    def wait(self) -> float:
        """Draw an exponential waiting time with a mean of one period."""
        return -log(1.0 - self._rng.random())

    def infect(self, number: int) -> None:
        """Start an update: send the member a suspicion, which it refutes with a higher incarnation."""
        self._source = number
        meta = self._metas[number]
        stranger = self._metas[number - 1]
        accusation = Gossip(entry_of(meta, 0, SUSPECT).pack(), (), ())
        nowhere = Address("192.0.2.1", 1)
        self._deliver(number, self._machines[number].receive(accusation, stranger.peer, nowhere, 0.0))

    def probe(self, number: int, now: float) -> list[int]:
        """Start a member's next period. Return the targets of all resulting pings, direct or indirect."""
        clock = self._clocks[number] = self._clocks[number] + self._interval
        return self._deliver(number, self._machines[number].wake(clock))

    def _deliver(self, number: int, effects: list[Effect | Notice]) -> list[int]:
        asked: list[int] = []
        queue = deque([(number, effects)])
        while queue:
            source, out = queue.popleft()
            self._check_infected(source)
            sender, address = self._machines[source].me, self._addresses[source]
            for effect in out:
                if not isinstance(effect, Send) or not isinstance(effect.to, Address):
                    continue
                target = self._number.get(effect.to)
                if target is None:
                    continue
                if isinstance(effect.message, Ping):
                    asked.append(target)
                answer = self._machines[target].receive(effect.message, sender, address, self._clocks[target])
                queue.append((target, answer))
        return asked

    def _check_infected(self, number: int) -> None:
        if self._source >= 0 and number not in self._infected:
            seen = self._machines[number].member(self._machines[self._source].me)
            if seen is not None and seen.incarnation > 0:
                self._infected[number] = None
