"""One cause gets a few lines in the log, and displaces no other."""

import trio

from ringgossip.cli.event_summary import EventSummary
from ringgossip.events import ArtifactLost, PeerLost, PeerRecovered, VersionLost
from ringgossip.runtime.event_listeners import EventBus


def lost(author, count):
    return [ArtifactLost(f"games/{author}/job-{n}/games.db", 1) for n in range(count)]


def test_events_are_counted_by_type_and_author():
    summary = EventSummary()
    assert sum(map(summary.passes, [*lost("a", 400), *lost("b", 3), VersionLost("games/a/x", 2, 1)])) == 9
    [line] = summary.take()
    assert line.level == "warning" and "394 more" in line.text


def test_group_is_logged_in_full_again_only_after_a_quiet_interval():
    summary = EventSummary()
    lines = [(sum(map(summary.passes, lost("a", count))), len(summary.take())) for count in (9, 9, 0, 2)]
    assert lines == [(5, 1), (0, 1), (0, 0), (2, 0)]


def test_recoveries_of_an_overloaded_cluster_get_one_line_a_minute():
    summary = EventSummary()
    logged, lines = 0, []
    for _ in range(32):
        logged += sum(summary.passes(PeerRecovered(name)) for name in "abc")
        lines += summary.take()
    assert (logged, len(lines)) == (5, 5)
    [last] = summary.take(is_last=True)
    assert "5 more" in last.text


def test_return_of_a_lost_member_is_logged_among_many_recoveries():
    summary = EventSummary()
    assert sum(summary.passes(PeerRecovered("a")) for _ in range(9)) == 5
    events = [PeerLost("b"), PeerRecovered("b"), PeerRecovered("b")]
    assert list(map(summary.passes, events)) == [True, True, False]


def test_flood_displaces_no_line_and_programs_get_every_event():
    async def flood():
        bus = EventBus()
        log, program = bus.add(selects=EventSummary().passes), bus.add()
        events = [PeerLost("a"), *lost("a", 3000)]
        for event in events:
            bus.emit(event)
            assert await anext(program) == event
        bus.close()
        assert [event async for event in log] == events[:6]

    trio.run(flood)
