"""The table of claims, on a real core: each row lets its scenario happen, and nothing else is overridden."""

import re
from functools import partial

import pytest

from ringgossip.content.extracts import SOURCE_ORIGIN, extract_name
from ringgossip.content.record import EPOCH
from ringgossip.content.sidecars import bundle_metadata
from ringgossip.protocol.core import Cause
from ringgossip.protocol.peer import on_copies
from ringgossip.protocol.peer.verbs import gc
from ringgossip.protocol.replicas.deleted_games import extraction
from ringgossip.protocol.replicas.holdings.claims import TEXTS, Claim, public_name
from ringgossip.protocol.replicas.holdings.inventory import LEASE_SECONDS
from ringgossip.protocol.requests.answers import GcRequest
from tests.helpers.manual import table_rows
from tests.protocol.replicas.guarded_node import FUTURE, PAST, SERIES, Node

EVICTIONS = (Cause.KEEP, Cause.SURPLUS, Cause.NO_ROOM)
ENDS = (Cause.EXPIRED, Cause.GC, Cause.FORCED_GC)


@pytest.fixture
def node(monkeypatch):
    """A collector that wants nothing, so that whatever it holds is a backup copy."""
    monkeypatch.setattr(extraction, "MIN_BYTES", 1)
    return Node(want=(), collects=True)


# --- a copy with each claim -----------------------------------------------------------------------


def newest(node, **terms):
    return node.hold(**terms)


def followed(node, first, **terms):
    node.hold(first.name, first.kind, first.origin, **terms)
    return first


def history(node, **terms):
    return followed(node, node.hold(**terms), versions=2)


def predecessor(node, **terms):
    return followed(node, node.hold(**terms), keep=True)


def latest_predecessor(node, **terms):
    return followed(node, node.hold(**terms), keep=True, versions=2)


def previous(node, **terms):
    return followed(node, node.hold(**terms), undoable=True)


def only_one_left(node):
    first = node.hold()
    node.m.versions.on_copy_lost(node.hold())
    return first


def offloaded(node, **terms):
    return node.hold(offloaded=True, **terms)


def renamed(node, **terms):
    return node.withdraw(node.hold(versions=2, **terms), renamed=True)


def last_of_series(node):
    return node.count_out(node.hold(series=SERIES))


def set_aside(node):
    record = node.count_out(node.hold(series=SERIES), undoable=True)
    successor = node.hold("b", series=SERIES)
    node.m.expiry.schedule_sweep_for(record, 0.0)
    node.m.expiry.wake(1.0)
    node.m.versions.on_copy_lost(successor)
    return record


def sidecars(node):
    return node.count_out(
        node.hold("a.sidecars", series=SERIES, metadata=bundle_metadata(last_of_series(node)))
    )


def database(node, games=9, **terms):
    return node.hold("a.db", "games", metadata={"games_total": games}, **terms)


def uncompared(node, **terms):
    database(node, 9, **terms)
    node.guard.on_collector_read([successor := database(node, 8, **terms)])
    return successor


def retire(node, name):
    node.world.retire(name, 0)
    assert node.m.catalog.retired_certificates(name)


def revoked_games(node):
    record = database(node)
    node.hold("author/a.db", "games", "here")
    retire(node, "author")
    return record


def others_games(node):
    extract = node.hold(extract_name(database(node)), "games", "spot", {SOURCE_ORIGIN: "author"})
    retire(node, "spot")
    return extract


def pinned(node, record):
    node.m.flags.pin(record.key, True)
    return record


def pledged(node, record):
    node.guard.pledge(record, 10.0, 0.0)
    return record


def pulled(node, record):
    node.m.versions.retain(record)
    return record


def leased(node, record):
    node.m.versions.lease(record, 0.0)
    return record


def undelivered(node, record):
    node.m.demand.is_undelivered = lambda needed: needed.root == record.root
    return record


def earlier_arriving(node, record):
    node.m.versions.lease(record, 0.0, is_requested=False)
    node.m.versions.expect_predecessor(node.sign(record.name, record.kind))
    return record


def of(make, change):
    return lambda node: change(node, make(node))


WITH_CLAIM = {
    Claim.PINNED: of(newest, pinned),
    Claim.REVOKED_GAMES: revoked_games,
    Claim.OTHERS_GAMES: others_games,
    Claim.OFFLOADED: offloaded,
    Claim.RENAMED: renamed,
    Claim.LAST_OF_SERIES: last_of_series,
    Claim.SIDECARS: sidecars,
    Claim.PLEDGED: of(newest, pledged),
    Claim.PULLED: of(newest, pulled),
    Claim.LEASED: of(newest, leased),
    Claim.UNDELIVERED: of(newest, undelivered),
    Claim.UNCOLLECTED: database,
    Claim.UNCOMPARED: uncompared,
    Claim.EARLIER_ARRIVING: of(predecessor, earlier_arriving),
    Claim.SET_ASIDE: set_aside,
    Claim.UNDO: previous,
    Claim.LAST_VERSIONS: history,
    Claim.PREDECESSOR: predecessor,
    Claim.ONLY_ONE_LEFT: only_one_left,
    Claim.NEWEST: newest,
}


def test_every_claim_has_a_text():
    assert list(TEXTS) == list(~Claim.NONE)


@pytest.mark.parametrize("claim", list(~Claim.NONE), ids=lambda claim: claim.name)
def test_claim_stops_every_removal_that_the_manual_does_not_list_for_it(node, claim):
    [listed] = [
        row[2] for row in table_rows("expiry-eviction-and-drain.md") if row[0] == f"`{public_name(claim)}`"
    ]
    record = WITH_CLAIM[claim](node)
    obstacles = {cause: node.obstacle(record, cause, within=(record,)) for cause in Cause}
    stopped = {cause for cause, found in obstacles.items() if isinstance(found, Claim) and claim in found}
    assert set(Cause) - stopped == {Cause[name.upper()] for name in re.findall(r"`(\w+)`", listed)}


# --- the scenario of each row ---------------------------------------------------------------------


def expired(node, record):
    visible = node.m.versions.visible(record.key) or record
    node.withdraw(visible, expired=True)
    return record


def withdrawn_up_to(node):
    first = database(node)
    database(node, 1, since=first.sequence)
    return first


def outlived(node):
    first = node.hold(kind="games", **PAST)
    node.hold(kind="games", metadata={EPOCH: 2}, **FUTURE)
    return first


def outlasting(node):
    return followed(node, offloaded(node), **PAST)


def superseded(node, record):
    """Give a copy a successor that continues it, and that ends as it did."""
    end = node.m.catalog.get(record.key)
    successor = node.hold(record.name, record.kind, record.origin, metadata=record.metadata)
    if end.withdrawn:
        node.count_out(successor)
    return record


def fetched_to_read(node, **terms):
    first = node.know(offloaded=True)
    node.hold(**terms)
    node.m.versions.lease(first, 0.0)
    node.m.versions.on_version_completed(first, False, 0.0)
    node.m.versions._end_leases(LEASE_SECONDS)
    return first


def contained(node):
    first = database(node)
    database(node, 8)
    return first


def renamed_later(node, record):
    return node.withdraw(node.m.versions.visible(record.key), renamed=True) and record


def ours(make):
    return partial(make, by="here")


ANY_VERSION = (newest, history, predecessor, previous, only_one_left)
IN_PROGRESS = (pledged, pulled, leased, earlier_arriving)
SCENARIOS = {
    "ended artifact": (ENDS, [of(make, expired) for make in ANY_VERSION]),
    "earlier epoch": ([Cause.OUTLIVED], [outlived, of(outlived, pledged)]),
    "expiry despite promises": ([Cause.EXPIRED], [of(of(newest, expired), use) for use in (pledged, leased)]),
    "gc of deleted checkpoint": (
        [Cause.GC],
        [of(set_aside, lambda node, record: node.hold("c", series=SERIES) and record)],
    ),
    "force on what outlasts its name": (
        [Cause.FORCED_GC],
        [set_aside, outlasting, renamed, last_of_series, sidecars],
    ),
    "force on what is in use": (
        [Cause.FORCED_GC],
        [of(withdrawn_up_to, use) for use in (*IN_PROGRESS, undelivered)],
    ),
    "eviction": (EVICTIONS, [newest, history, predecessor, offloaded]),
    "eviction of what has ended": (
        [Cause.KEEP, Cause.NO_ROOM],
        [others_games, last_of_series, set_aside, renamed],
    ),
    "no extract is coming": ([Cause.KEEP, Cause.SURPLUS], [uncompared]),
    "deleted source": (
        [Cause.SOURCE_DELETED],
        [*map(ours, (newest, latest_predecessor, offloaded, renamed, uncompared)), of(ours(newest), pinned)],
    ),
    "rotation": ([Cause.ROTATED], [ours(newest), of(ours(newest), pulled)]),
    "promise passes on": (
        [Cause.SUPERSEDED],
        [of(of(database, use), superseded) for use in (pinned, pledged, undelivered)],
    ),
    "successor outlasts the name": (
        [Cause.SUPERSEDED],
        [of(make, superseded) for make in (sidecars, revoked_games, others_games)]
        + [of(of(partial(newest, versions=2), followed), renamed_later)]
        + [of(of(partial(newest, series=SERIES), followed), lambda node, record: node.count_out(record))],
    ),
    "offloaded version was read": ([Cause.SUPERSEDED], [fetched_to_read]),
    "redundant predecessor": ([Cause.REDUNDANT], [contained]),
    "step back is over": (
        [Cause.UNDO_OVER],
        [
            previous,
            of(partial(previous, versions=2), renamed_later),
            set_aside,
            partial(fetched_to_read, undoable=True),
        ],
    ),
}


@pytest.mark.parametrize(
    ("cause", "make"),
    [
        pytest.param(cause, make, id=f"{name}-{cause.name}-{number}")
        for name, (causes, makers) in SCENARIOS.items()
        for cause in causes
        for number, make in enumerate(makers)
    ],
)
def test_copy_goes_in_the_scenario_of_its_row(node, cause, make):
    record = make(node)
    node.copy_to("lasting", record)
    visible = node.m.versions.visible(record.key)
    assert node.obstacle(record, cause, "lasting", within=(visible,)) is None


# --- the readers of the table ---------------------------------------------------------------------


def run_gc(node, force=False):
    """Return why each copy stayed; empty for one that went. No other node answers."""
    node.m.tasks.now = 0.0
    task = gc.collect(node.m, GcRequest(False, force, frozenset()))
    try:
        while True:
            for removal in next(task).out:
                on_copies.remove(node.m, removal, 0.0)
    except StopIteration as done:
        return {row.record: row.obstacle for row in done.value}


def test_gc_advises_force_only_where_it_helps(node):
    pinned_copy, leased_copy = (node.withdraw(node.hold(name)) for name in "ab")
    pinned(node, leased(node, pinned_copy))
    leased(node, leased_copy)
    stayed = run_gc(node)
    assert [gc.FORCE in stayed[record] for record in (pinned_copy, leased_copy)] == [False, True]
    assert [record for record, why in run_gc(node, force=True).items() if not why] == [leased_copy]


def test_explain_names_the_claims_of_the_local_copy(node):
    record = pledged(node, pinned(node, node.hold()))
    answer = node.m.explainer.explain(record.key, "here", 0.0)
    assert answer.claims == ("pinned", "pledged", "newest")
    assert TEXTS[Claim.PINNED] in answer.sentence and "`gc --force`" in answer.sentence
    assert not node.m.explainer.explain(record.key, "lasting", 0.0).claims


def test_explain_names_older_versions_and_only_the_removals_that_they_stop(node):
    record = leased(node, previous(node))
    sentence = node.m.explainer.explain(record.key, "here", 0.0).sentence
    assert "Version 1 stays" in sentence and "Version 2 stays" not in sentence
    assert "`gc`" in sentence and "`gc --force`" not in sentence


def test_expired_copy_goes_soon_after_its_last_download(node):
    record = pulled(node, node.hold(**PAST))
    node.m.expiry.schedule_sweep_for(record, 0.0)
    assert not node.m.expiry.wake(1.0)
    node.m.versions.release(record)
    assert [removal.record for removal in node.m.expiry.wake(node.m.expiry.next_wakeup())] == [record]


def test_pledge_from_before_its_expiry_does_not_keep_a_checkpoint_that_is_set_aside(node):
    record = pledged(node, node.hold(series=SERIES))
    node.count_out(record, undoable=True)
    node.hold("b", series=SERIES)
    node.m.expiry.schedule_sweep_for(record, 0.0)
    node.m.expiry.wake(1.0)
    assert node.guard.claims(record, 1.0) == Claim.SET_ASIDE | Claim.NEWEST


def test_last_checkpoint_is_reported_unless_a_successor_is_listed(node):
    node.m.expiry.schedule_sweep_for(last_of_series(node), 0.0)
    node.m.expiry.wake(1.0)
    assert [found.code for found in node.m.expiry.problems(1.0)] == ["left_behind"]
    node.know("b", series=SERIES)
    assert not node.m.expiry.problems(1.0)


def test_history_follows_each_new_version(node):
    first = history(node)
    assert node.guard.claims(first, 0.0) == Claim.LAST_VERSIONS
    node.hold(versions=2)
    assert node.guard.claims(first, 0.0) == Claim.NONE
