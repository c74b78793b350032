"""Circuit breakers: they open after repeated failures, always allow a retry, and affect only one route."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.content.record import ArtifactKey
from ringgossip.events import BreakerClosed, BreakerOpened, signal
from ringgossip.identity import Address
from ringgossip.protocol.core import (
    BY_ASKING,
    BY_BULK,
    BY_DIALLING,
    NEVER,
    Dial,
    Emit,
    NeedLink,
    RouteFailed,
    RouteWorked,
)
from ringgossip.protocol.links.breakers import Breakers
from ringgossip.protocol.links.connections import Dialing
from ringgossip.protocol.settings import BreakerSettings, LinkSettings, RuleSettings
from ringgossip.simulation.faults.builtin import Partition
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.artifacts import PeerId, manifest_of, peer
from tests.helpers.cores import core, holders, told
from tests.helpers.facts import says
from tests.helpers.puller import Puller

BOB, CAROL = peer(1), peer(2)
FORTY = manifest_of(40)


def breakers(**settings: float) -> Breakers:
    return Breakers(BreakerSettings(**settings), Random(1), lambda peer: peer.hex()[:2])  # type: ignore[arg-type]


def fail(
    machine: Breakers, times: int, now: float, route: str = BY_DIALLING, whom: PeerId = BOB
) -> list[object]:
    return [effect for _ in range(times) for effect in machine.failed(whom, route, "refused", now)]


def state(machine: Breakers, now: float, route: str = BY_DIALLING) -> str:
    found = [view.state for view in machine.views(now) if view.route == route]
    return found[0] if found else "closed"


def test_five_consecutive_failures_open_breaker_for_about_a_minute() -> None:
    machine = breakers()
    assert fail(machine, times=4, now=0.0) == []
    assert machine.held_until(BOB, BY_DIALLING, 0.0) == -NEVER
    (told,) = fail(machine, times=1, now=1.0)
    assert isinstance(told, Emit) and isinstance(told.event, BreakerOpened)
    assert told.event.route == BY_DIALLING and told.event.reason == "refused"
    assert 54.0 <= told.event.seconds <= 66.0
    assert machine.held_until(BOB, BY_DIALLING, 2.0) == pytest.approx(1.0 + told.event.seconds)


def test_success_resets_the_failure_count() -> None:
    machine = breakers()
    for _ in range(10):
        assert fail(machine, times=4, now=0.0) == []
        assert machine.worked(BOB, BY_DIALLING) == []
    assert machine.views(0.0) == ()


def test_failed_trial_doubles_backoff_up_to_ten_minutes() -> None:
    machine = breakers()
    now, lengths = 0.0, []
    fail(machine, times=5, now=now)
    for _ in range(7):
        until = machine.held_until(BOB, BY_DIALLING, now)
        lengths.append(until - now)
        now = until
        assert state(machine, now) == "half_open"
        assert fail(machine, times=1, now=now) == [], "it was told once that it opened"
        assert state(machine, now) == "open"
    for length, expected in zip(lengths, (60, 120, 240, 480, 600, 600, 600), strict=True):
        assert 0.9 * expected <= length <= 1.1 * expected
    assert len(set(lengths)) == len(lengths), "jitter"


def test_success_closes_breaker_and_resets_backoff() -> None:
    machine = breakers()
    fail(machine, times=5, now=0.0)
    fail(machine, times=1, now=100.0)
    assert machine.worked(BOB, BY_DIALLING) == [Emit(BreakerClosed("01", BY_DIALLING))]
    assert machine.held_until(BOB, BY_DIALLING, 100.0) == -NEVER
    fail(machine, times=5, now=200.0)
    assert machine.held_until(BOB, BY_DIALLING, 200.0) <= 266.0


def test_half_open_breaker_allows_one_trial_at_a_time() -> None:
    machine = breakers()
    fail(machine, times=5, now=0.0)
    now = machine.held_until(BOB, BY_DIALLING, 0.0)
    assert machine.held_until(BOB, BY_DIALLING, now) <= now
    machine.tried(BOB, BY_DIALLING, now)
    assert machine.held_until(BOB, BY_DIALLING, now + 1) > now + 1, "a second one waits"
    machine.end_trial_undecided(BOB, BY_DIALLING)
    assert machine.held_until(BOB, BY_DIALLING, now + 1) <= now + 1, "nothing was proven: try again"
    machine.tried(BOB, BY_DIALLING, now + 1)
    late = now + 2 + BreakerSettings().trial
    assert machine.held_until(BOB, BY_DIALLING, late) <= late, "a trial that nobody answers for is over"


def test_reachable_peer_gets_an_immediate_trial() -> None:
    machine = breakers()
    fail(machine, times=5, now=0.0)
    fail(machine, times=5, now=0.0, route=BY_ASKING)
    assert machine.allow_immediate_trial(CAROL, 1.0) is False
    assert machine.allow_immediate_trial(BOB, 1.0) is True
    assert state(machine, 1.0) == state(machine, 1.0, BY_ASKING) == "half_open"
    assert machine.next_wakeup() == 1.0
    assert machine.wake(1.0) == [NeedLink(BOB)]


def test_reachability_does_not_reset_a_closed_breaker() -> None:
    machine = breakers()
    fail(machine, times=4, now=0.0)
    assert machine.allow_immediate_trial(BOB, 0.0) is False
    assert len(fail(machine, times=1, now=0.0)) == 1


def test_routes_and_peers_are_independent() -> None:
    machine = breakers()
    fail(machine, times=5, now=0.0)
    assert machine.held_until(BOB, BY_ASKING, 0.0) == -NEVER
    assert machine.held_until(CAROL, BY_DIALLING, 0.0) == -NEVER
    fail(machine, times=4, now=0.0, route=BY_ASKING)
    assert state(machine, 0.0, BY_ASKING) == "closed"


def test_link_is_retried_after_backoff_even_if_unneeded() -> None:
    machine = breakers()
    fail(machine, times=5, now=0.0)
    due = machine.next_wakeup()
    assert machine.wake(due - 0.01) == []
    assert machine.wake(due) == [NeedLink(BOB)]


def test_unused_breaker_is_removed() -> None:
    machine = breakers()
    fail(machine, times=5, now=0.0, route=BY_ASKING)
    for _ in range(3):
        machine.wake(machine.next_wakeup())
    assert machine.views(10_000.0) == ()
    assert machine.next_wakeup() == NEVER


def test_a_dead_member_has_no_breaker() -> None:
    machine = breakers()
    fail(machine, times=5, now=0.0)
    machine.forget(BOB)
    assert machine.views(0.0) == ()


class Asking:
    """A `Puller` whose requests go through circuit breakers, as in a full peer."""

    def __init__(self) -> None:
        self.machine = breakers()
        self.puller = Puller(1, self.machine)
        self.record = self.puller.origin.record(FORTY)
        self.puller.manifests[self.record.root] = FORTY
        self.puller.link(BOB)
        self.puller.want(self.record, BOB)

    def heed(self) -> None:
        """Pass the transfer's route successes and failures to the breakers."""
        for effect in self.puller.log:
            if isinstance(effect, RouteFailed):
                self.machine.failed(effect.peer, effect.route, effect.reason, self.puller.now)
            elif isinstance(effect, RouteWorked):
                self.machine.worked(effect.peer, effect.route)
        self.puller.log.clear()
        self.puller.see(self.puller.transfer.wake(self.puller.now))

    def break_link(self) -> None:
        self.puller.see(self.puller.transfer.link_broken(BOB, self.puller.now))
        self.heed()
        self.puller.link(BOB)


def test_links_that_break_without_data_open_the_request_breaker() -> None:
    asking = Asking()
    puller = asking.puller
    for _ in range(5):
        puller.wake(puller.now + 1.0)
        assert puller.asked(), "until then every new link is used"
        asking.break_link()
    assert state(asking.machine, puller.now, BY_ASKING) == "open"
    assert puller.asked() == []
    due = asking.machine.held_until(BOB, BY_ASKING, puller.now)
    puller.wake(due - 0.1)
    assert puller.asked() == []
    puller.wake(due)
    assert len({request for _, request, _ in puller.asked()}) == 1, "one trial"
    _, request, index = puller.asked()[0]
    puller.deliver(BOB, request, index)
    assert state(asking.machine, puller.now, BY_ASKING) == "half_open"
    asking.heed()
    assert state(asking.machine, puller.now, BY_ASKING) == "closed"
    assert len({request for _, request, _ in puller.asked()}) > 1, "and all the rest"


def test_link_that_delivered_data_before_breaking_is_not_a_failure() -> None:
    asking = Asking()
    for _ in range(20):
        _, request, index = asking.puller.asked()[0]
        asking.puller.deliver(BOB, request, index)
        asking.break_link()
    assert asking.machine.views(0.0) == ()


def test_silent_holder_opens_breaker_and_late_reply_closes_it() -> None:
    asking = Asking()
    puller = asking.puller
    _, request, index = puller.asked()[0]
    for _ in range(5):
        puller.wake(puller.now + 10.0)
        asking.heed()
    assert state(asking.machine, puller.now, BY_ASKING) == "open"
    assert puller.deliver(BOB, request, index)
    asking.heed()
    assert state(asking.machine, puller.now, BY_ASKING) == "closed"


def test_slow_holder_does_not_open_breaker() -> None:
    asking = Asking()
    for _ in range(20):
        asking.puller.transfer.heard(BOB, asking.puller.now + 5.0)
        asking.puller.wake(asking.puller.now + 10.0)
        asking.heed()
    assert asking.machine.views(0.0) == ()


@pytest.mark.parametrize("about", ["n0", "n1"])
def test_node_recovered_signal_bypasses_the_breaker(about: str) -> None:
    world = World([PeerSpec("n0"), PeerSpec("n1"), PeerSpec("n2")], seed=1)
    world.plan([Partition(1.0, (0,), (1,), seconds=500.0)])
    world.start()
    assert world.run_until(lambda: bool(told(world, 1, BreakerOpened)), 120.0) is not None
    n0 = core(world, 0).me
    assert core(world, 1).machines.breakers.open_for(n0, world.now) is not None
    out = core(world, 1).signal(signal("NODE_RECOVERED", {"node_id": about}), world.now)
    assert core(world, 1).machines.breakers.open_for(n0, world.now) is None
    out += core(world, 1).wake(world.now)
    assert any(isinstance(effect, Dial) and effect.peer == n0 for effect in out), "it is dialled at once"


def test_one_sided_partition_opens_breaker_and_healing_closes_it() -> None:
    takes_nothing = RuleSettings(want=(), copies=1)
    world = World([PeerSpec("n0"), PeerSpec("n1"), PeerSpec("n2", rules=takes_nothing)], seed=1)
    world.plan([Partition(1.0, (0,), (1,), seconds=110.0)])
    world.start()
    world.run(3.0)
    world.publish(0, "models", "best.pth", size=2_000_000)
    assert world.run_until(lambda: bool(told(world, 1, BreakerOpened)), 95.0) is not None
    key = ArtifactKey("models", "n0", "best.pth")
    assert [event.route for event in told(world, 1, BreakerOpened)] == [BY_DIALLING]
    assert {member.name: member.state for member in core(world, 1).machines.membership.members()}[
        "n0"
    ] == "alive"
    answer = core(world, 1).query.explain(key, "n1", world.now)
    assert (answer.code, answer.hindrance) == ("role", "breaker")
    assert says(answer.sentence, "n0, the only node ... timed out ... again")
    assert "holders_unreachable" in [one.code for one in core(world, 1).query.problems(world.now)]
    world.run(115.0 - world.now)
    assert "n1" in holders(world, "models", "n0", "best.pth")
    assert len(told(world, 1, BreakerClosed)) == 1
    assert "holders_unreachable" not in [one.code for one in core(world, 1).query.problems(world.now)]
    assert core(world, 1).query.explain(key, "n1", world.now).hindrance == ""


@given(
    st.lists(
        st.tuples(st.sampled_from(["fail", "work", "back", "try", "wait"]), st.floats(0, 400)), max_size=60
    )
)
def test_trial_is_always_allowed_within_eleven_minutes(
    steps: list[tuple[str, float]],
) -> None:
    machine, now = breakers(), 0.0
    for step, pause in steps:
        now += pause
        if step == "fail":
            machine.failed(BOB, BY_DIALLING, "refused", now)
        elif step == "work":
            machine.worked(BOB, BY_DIALLING)
        elif step == "back":
            machine.allow_immediate_trial(BOB, now)
        elif step == "try":
            machine.tried(BOB, BY_DIALLING, now)
        else:
            machine.wake(now)
        assert machine.held_until(BOB, BY_DIALLING, now) <= now + 660.0


def test_open_breaker_delays_dialing_until_the_trial() -> None:
    machine = breakers()
    dialing = Dialing(
        settings=LinkSettings(),
        me=CAROL,
        rng=Random(1),
        addresses=lambda whom: (Address("127.0.0.1", 1),),
        held_until=lambda whom, now: machine.held_until(whom, BY_DIALLING, now),
        tried=lambda whom, now: machine.tried(whom, BY_DIALLING, now),
    )
    fail(machine, times=5, now=0.0)
    until = machine.held_until(BOB, BY_DIALLING, 0.0)
    assert dialing.need(BOB, 1.0) == []
    assert dialing.need(BOB, until - 1.0) == []
    assert dialing.next_wakeup() == until
    assert dialing.wake(until) == [Dial(Address("127.0.0.1", 1), BOB)]


def test_open_bulk_breaker_does_not_block_requests() -> None:
    machine = breakers(failures=1)
    machine.failed(BOB, BY_BULK, "reset", 0.0)
    assert machine.open_for(BOB, 1.0) is None
    machine.failed(BOB, BY_DIALLING, "timed out", 0.0)
    found = machine.open_for(BOB, 1.0)
    assert found is not None and found.reason == "timed out"


def test_urgent_caller_may_retry_before_the_backoff_ends() -> None:
    machine = breakers()
    fail(machine, times=5, now=0.0)
    until = machine.held_until(BOB, BY_DIALLING, 1.0)
    assert until > 50.0 and machine.held_until(BOB, BY_DIALLING, 1.0, 40.0) == 40.0
    fail(machine, times=1, now=45.0)  # A failed early retry does not extend the backoff for other callers.
    assert machine.held_until(BOB, BY_DIALLING, 46.0) == until
    assert machine.held_until(BOB, BY_DIALLING, 46.0, 40.0) == min(until, 85.0)
