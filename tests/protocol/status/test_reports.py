"""Status reports: a member can query all others for their holdings, missing artifacts and transfers."""

from ringgossip.kinds import KINDS
from ringgossip.problems import problem
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.status.reports import REPORT_TIMEOUT, STALE
from ringgossip.protocol.status.totals import HOURS, LastDay
from ringgossip.simulation.faults.builtin import Pause
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.wire.messages import Report
from tests.helpers.cores import core, give_input, world_of

EVERYTHING = RuleSettings(want=tuple(KINDS))


def poll(world: World, requester: int = 0) -> dict[str, Report]:
    """Request reports from all members and return those that the requester has afterwards."""
    node = world.nodes[requester]
    give_input(node, core(world, requester).poll_reports)
    world.run(0.5)
    known = core(world, requester).machines.reports.known(world.now)
    return {
        core(world, requester).machines.membership.name_of(peer): report for peer, report in known.items()
    }


def test_reports_list_holdings_and_transfers() -> None:
    world = world_of(*[PeerSpec(f"p{n}", rules=EVERYTHING, up=1e6, down=1e6) for n in range(3)])
    world.publish(1, "models", "a.pth", size=8_000_000)
    world.run(3.0)
    found = poll(world)
    assert set(found) == {"p0", "p1", "p2"}
    assert found["p1"].held == (("models", 1, 8_000_000),) and found["p1"].lacked == ()
    assert found["p1"].sending > 100_000 and found["p1"].sent > 0
    for name in ("p0", "p2"):
        [(kind, count, left)] = found[name].lacked
        [(artifact, done, total, rate, givers)] = found[name].arriving
        assert (kind, count, artifact, total) == ("models", 1, "models/p1/a.pth", 8_000_000)
        assert 0 < done < total and abs(total - done - left) < 2_000_000 and rate > 0 and "p1" in givers
    assert world.run_until(lambda: not any(report.lacked for report in poll(world).values()), 60.0)
    assert found["p1"].held == poll(world)["p2"].held


def test_reports_are_sent_only_on_request() -> None:
    world = world_of(*[PeerSpec(f"p{n}") for n in range(3)])
    poll(world, 1)
    assert [len(core(world, n).machines.reports.known(world.now)) for n in range(3)] == [1, 3, 1]


def test_replies_are_awaited_except_from_silent_members() -> None:
    world = world_of(*[PeerSpec(f"p{n}") for n in range(3)])
    reports, node = core(world, 0).machines.reports, world.nodes[0]

    def ask(seconds: float = 1.5) -> bool:
        give_input(node, core(world, 0).poll_reports)
        waits = reports.awaited()
        world.run(seconds)
        return waits

    assert ask() and not reports.awaited()
    world.plan([Pause(world.now, 2, 30.0)])
    assert ask(REPORT_TIMEOUT) and reports.awaited(), "it says nothing"
    assert ask() and not reports.awaited(), "the other has answered, and this one is known to be silent"


def test_crashed_member_is_not_awaited() -> None:
    world = world_of(*[PeerSpec(f"p{n}") for n in range(3)])
    assert core(world, 0).machines.reports.poll(world.now), "and nobody sends it"
    world.crash(2)
    world.run(1.1)
    poll(world)
    assert not core(world, 0).machines.reports.awaited()


def test_lost_request_is_repeated() -> None:
    world = world_of(*[PeerSpec(f"p{n}") for n in range(2)])
    reports = core(world, 0).machines.reports
    assert reports.poll(world.now), "and nobody sends it"
    world.run(1.1)
    poll(world)
    assert not reports.awaited() and len(reports.known(world.now)) == 2


def test_reports_between_nat_peers_are_relayed() -> None:
    closed = [PeerSpec(name, accepts=False, rules=EVERYTHING) for name in ("left", "right")]
    world = World([PeerSpec("open"), PeerSpec("also", rules=EVERYTHING), *closed], seed=1, wire="real")
    world.start()
    world.run(15.0)
    left, right = core(world, 2), core(world, 3)
    assert not left.machines.dialing.linked(right.me)
    world.publish(0, "models", "a.pth", size=100_000)
    world.run(10.0)
    for requester in (2, 3):
        found = poll(world, requester)
        assert set(found) == {"open", "also", "left", "right"}
        assert all(report.held == (("models", 1, 100_000),) for report in found.values())
        assert not any(report.of for report in found.values())
    # The working relay is remembered for later requests, and no reply is still awaited.
    assert set(left.machines.reports._helper) == {right.me} and not left.machines.reports.awaited()


FULL = problem("disk_error", "the disk: full", "free space")
STRAY = problem("not_published", "notes.txt", "move it")


def test_problems_are_reported_worst_first_and_truncated() -> None:
    world = world_of(*[PeerSpec(f"p{n}") for n in range(3)])
    core(world, 1).report([STRAY, FULL], {"pinned": 2})
    core(world, 2).report([STRAY._replace(text="\udcff" + "\u00fc" * 1000)] * 100, {})
    found = poll(world)
    assert (found["p1"].problems, found["p1"].figures) == ((FULL, STRAY), (("pinned", 2),))
    assert [len(text.encode()) for _, _, text, *_ in found["p2"].problems] == [500] * 12
    core(world, 1).report([], {})
    world.run(2.0)
    assert poll(world)["p1"].problems == ()


def test_stale_report_is_dropped() -> None:
    world = world_of(*[PeerSpec(f"p{n}") for n in range(3)])
    assert set(poll(world)) == {"p0", "p1", "p2"}
    world.crash(2)
    world.run(STALE + 1.0)
    assert set(poll(world)) == {"p0", "p1"}


def test_the_last_day_is_kept_by_the_hour() -> None:
    day = LastDay(0.0)
    day.note(5, 1, 10.0)
    day.note(7, 1, 3599.0)
    day.note(8, 4, 3601.0)
    assert day.hours() == [(7, 1), (1, 3)]
    day.note(8, 4, 3600.0 * (HOURS + 0.5))
    assert len(day.hours()) == HOURS and day.hours()[0] == (1, 3)
    day.note(9, 4, 3600.0 * 100)
    assert day.hours() == [(0, 0)] * (HOURS - 1) + [(1, 0)]
