"""The table of claims, on a real core: each row lets its scenario happen, and nothing else is overridden.

A builder, such as `newest_version`, gives the node a copy and returns its record. Its `terms` are fields of
that record. A step, such as `pin`, then does something to the copy. `then` makes a builder from both.
"""

import re
from functools import partial

import pytest

from ringgossip.content.extracts import SOURCE_ORIGIN, extract_name
from ringgossip.content.record import EPOCH
from ringgossip.content.sidecars import bundle_metadata
from ringgossip.games.rules.deleted_games import extraction
from ringgossip.protocol.core import Cause
from ringgossip.protocol.peer import on_copies
from ringgossip.protocol.peer.verbs import gc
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


def then(build, *steps):
    """Return a builder that runs `build`, and applies each step to its copy."""

    def build_and_apply(node):
        record = build(node)
        for step in steps:
            step(node, record)
        return record

    return build_and_apply


def ours(build):
    """Return a builder of the same copy, with this node as its author."""
    return partial(build, by="here")


# --- steps ----------------------------------------------------------------------------------------


def pin(node, record):
    node.m.flags.pin(record.key, True)


def pledge(node, record):
    node.guard.pledge(record, 10.0, 0.0)


def start_sending(node, record):
    node.m.versions.retain(record)


def lease(node, record):
    node.m.versions.lease(record, 0.0)


def await_delivery(node, record):
    node.m.demand.is_undelivered = lambda needed: needed.root == record.root


def await_earlier_version(node, record):
    node.m.versions.lease(record, 0.0, is_requested=False)
    node.m.versions.expect_predecessor(node.sign(record.name, record.kind))


def add_next_version(node, record, **terms):
    node.hold(record.name, record.kind, record.origin, **terms)


def supersede(node, record):
    """Give a copy a successor that continues it, and that ends as it did."""
    newest = node.m.catalog.get(record.key)
    successor = node.hold(record.name, record.kind, record.origin, metadata=record.metadata)
    if newest.withdrawn:
        node.count_out(successor)


def expire_artifact(node, record):
    visible = node.m.versions.visible(record.key) or record
    node.withdraw(visible, expired=True)


def rename_artifact(node, record):
    node.withdraw(node.m.versions.visible(record.key), renamed=True)


def rotate_out_of_series(node, record):
    node.count_out(record)


def add_later_checkpoint(node, _record):
    node.hold("c", series=SERIES)


# --- builders -------------------------------------------------------------------------------------


def newest_version(node, **terms):
    return node.hold(**terms)


def older_of_two_kept_versions(node, **terms):
    """The author has `versions: 2`, and has published a second version."""
    first = node.hold(**terms)
    add_next_version(node, first, versions=2)
    return first


def predecessor(node, **terms):
    """The next version may lack some of this one's data."""
    first = node.hold(**terms)
    add_next_version(node, first, keep=True)
    return first


def predecessor_among_kept_versions(node, **terms):
    """Like `predecessor`, and `versions: 2` keeps it too."""
    first = node.hold(**terms)
    add_next_version(node, first, keep=True, versions=2)
    return first


def undoable_version(node, **terms):
    """A model was overwritten, and `rollback` can bring this version back."""
    first = node.hold(**terms)
    add_next_version(node, first, undoable=True)
    return first


def version_whose_successor_is_lost(node):
    first = node.hold()
    successor = node.hold()
    node.m.versions.on_copy_lost(successor)
    return first


def offloaded_version(node, **terms):
    return node.hold(offloaded=True, **terms)


def offloaded_version_whose_successor_has_expired(node):
    first = offloaded_version(node)
    add_next_version(node, first, **PAST)
    return first


def offloaded_version_that_was_read(node, **terms):
    """A program has fetched an older, offloaded version, and its lease has run out."""
    first = node.know(offloaded=True)
    node.hold(**terms)
    node.m.versions.lease(first, 0.0)
    node.m.versions.on_version_completed(first, False, 0.0)
    node.m.versions._end_leases(LEASE_SECONDS)
    return first


def renamed_version(node, **terms):
    """The author has `versions: 2`, and has renamed the file."""
    return node.withdraw(node.hold(versions=2, **terms), renamed=True)


def last_of_series(node):
    """The author has rotated this checkpoint out, and no later one is here."""
    return node.count_out(node.hold(series=SERIES))


def sidecars_of_last_checkpoint(node):
    """These sidecars were rotated out with their checkpoint, which stays as the last of its series."""
    checkpoint = last_of_series(node)
    sidecars = node.hold("a.sidecars", series=SERIES, metadata=bundle_metadata(checkpoint))
    return node.count_out(sidecars)


def checkpoint_set_aside(node):
    """A mirror has deleted this checkpoint. It was set aside beside a successor, which is lost since."""
    record = node.count_out(node.hold(series=SERIES), undoable=True)
    successor = node.hold("b", series=SERIES)
    node.m.expiry.schedule_sweep_for(record, 0.0)
    node.m.expiry.wake(1.0)
    node.m.versions.on_copy_lost(successor)
    return record


def uncollected_database(node, games=9, **terms):
    return node.hold("a.db", "games", metadata={"games_total": games}, **terms)


def uncompared_database(node, **terms):
    """A database has shrunk. The collector has read it, but nothing has compared it with its predecessor."""
    uncollected_database(node, games=9, **terms)
    successor = uncollected_database(node, games=8, **terms)
    node.guard.on_collector_read([successor])
    return successor


def database_before_it_shrank(node):
    first = uncollected_database(node, games=9)
    uncollected_database(node, games=8)
    return first


def withdrawn_older_database(node):
    """The author has withdrawn the versions up to this one, and a later one is listed."""
    first = uncollected_database(node, games=9)
    uncollected_database(node, games=1, since=first.sequence)
    return first


def expired_epoch(node):
    """A log of games was rotated. This earlier file has passed its lifetime, and the current one has not."""
    first = node.hold(kind="games", **PAST)
    node.hold(kind="games", metadata={EPOCH: 2}, **FUTURE)
    return first


def retire(node, name):
    node.world.retire(name, 0)
    assert node.m.catalog.retired_certificates(name)


def games_of_revoked_author(node):
    """`revoke` has retired the author of this database, and kept its games as ours."""
    record = uncollected_database(node)
    node.hold("author/a.db", "games", "here")
    retire(node, "author")
    return record


def extract_of_retired_node(node):
    """The retired node `spot` has extracted the deleted games of a database that is still listed."""
    database = uncollected_database(node)
    extract = node.hold(extract_name(database), "games", "spot", {SOURCE_ORIGIN: "author"})
    retire(node, "spot")
    return extract


# --- a copy with each claim -----------------------------------------------------------------------

WITH_CLAIM = {
    Claim.PINNED: then(newest_version, pin),
    Claim.REVOKED_GAMES: games_of_revoked_author,
    Claim.OTHERS_GAMES: extract_of_retired_node,
    Claim.OFFLOADED: offloaded_version,
    Claim.RENAMED: renamed_version,
    Claim.LAST_OF_SERIES: last_of_series,
    Claim.SIDECARS: sidecars_of_last_checkpoint,
    Claim.PLEDGED: then(newest_version, pledge),
    Claim.PULLED: then(newest_version, start_sending),
    Claim.LEASED: then(newest_version, lease),
    Claim.UNDELIVERED: then(newest_version, await_delivery),
    Claim.UNCOLLECTED: uncollected_database,
    Claim.UNCOMPARED: uncompared_database,
    Claim.EARLIER_ARRIVING: then(predecessor, await_earlier_version),
    Claim.SET_ASIDE: checkpoint_set_aside,
    Claim.UNDO: undoable_version,
    Claim.LAST_VERSIONS: older_of_two_kept_versions,
    Claim.PREDECESSOR: predecessor,
    Claim.ONLY_ONE_LEFT: version_whose_successor_is_lost,
    Claim.NEWEST: newest_version,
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

KEPT_VERSIONS = (newest_version, older_of_two_kept_versions, predecessor)
ANY_VERSION = (*KEPT_VERSIONS, undoable_version, version_whose_successor_is_lost)
USES = (pledge, start_sending, lease, await_earlier_version, await_delivery)
# By situation: the causes of a removal, and builders of the copies that each of those causes must remove.
SCENARIOS = {
    "artifact has ended": (ENDS, [then(build, expire_artifact) for build in ANY_VERSION]),
    "earlier epoch has expired": ([Cause.OUTLIVED], [expired_epoch, then(expired_epoch, pledge)]),
    "expiry despite promises": (
        [Cause.EXPIRED],
        [then(newest_version, expire_artifact, pledge), then(newest_version, expire_artifact, lease)],
    ),
    "gc of a deleted checkpoint": ([Cause.GC], [then(checkpoint_set_aside, add_later_checkpoint)]),
    "forced gc of what outlasts its name": (
        [Cause.FORCED_GC],
        [
            checkpoint_set_aside,
            offloaded_version_whose_successor_has_expired,
            renamed_version,
            last_of_series,
            sidecars_of_last_checkpoint,
        ],
    ),
    "forced gc of what is in use": ([Cause.FORCED_GC], [then(withdrawn_older_database, use) for use in USES]),
    "eviction of what is listed": (EVICTIONS, [*KEPT_VERSIONS, offloaded_version]),
    "eviction of what has ended": (
        [Cause.KEEP, Cause.NO_ROOM],
        [extract_of_retired_node, last_of_series, checkpoint_set_aside, renamed_version],
    ),
    "eviction when no extract is coming": ([Cause.KEEP, Cause.SURPLUS], [uncompared_database]),
    "user has deleted our file": (
        [Cause.SOURCE_DELETED],
        [
            ours(newest_version),
            ours(predecessor_among_kept_versions),
            ours(offloaded_version),
            ours(renamed_version),
            ours(uncompared_database),
            then(ours(newest_version), pin),
        ],
    ),
    "trainer has rotated our checkpoint": (
        [Cause.ROTATED],
        [ours(newest_version), then(ours(newest_version), start_sending)],
    ),
    "promise passes to the successor": (
        [Cause.SUPERSEDED],
        [then(uncollected_database, promise, supersede) for promise in (pin, pledge, await_delivery)],
    ),
    "successor outlasts the name": (
        [Cause.SUPERSEDED],
        [
            then(sidecars_of_last_checkpoint, supersede),
            then(games_of_revoked_author, supersede),
            then(extract_of_retired_node, supersede),
            then(partial(newest_version, versions=2), add_next_version, rename_artifact),
            then(partial(newest_version, series=SERIES), add_next_version, rotate_out_of_series),
        ],
    ),
    "offloaded version was read": ([Cause.SUPERSEDED], [offloaded_version_that_was_read]),
    "other versions have all its games": ([Cause.REDUNDANT], [database_before_it_shrank]),
    "time for a rollback is over": (
        [Cause.UNDO_OVER],
        [
            undoable_version,
            then(partial(undoable_version, versions=2), rename_artifact),
            checkpoint_set_aside,
            partial(offloaded_version_that_was_read, undoable=True),
        ],
    ),
}


@pytest.mark.parametrize(
    ("cause", "build"),
    [
        pytest.param(cause, build, id=f"{name}-{cause.name}-{number}")
        for name, (causes, builders) in SCENARIOS.items()
        for cause in causes
        for number, build in enumerate(builders)
    ],
)
def test_copy_goes_in_the_scenario_of_its_row(node, cause, build):
    record = build(node)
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
    lease(node, pinned_copy)
    pin(node, pinned_copy)
    lease(node, leased_copy)
    stayed = run_gc(node)
    assert [gc.FORCE in stayed[record] for record in (pinned_copy, leased_copy)] == [False, True]
    assert [record for record, why in run_gc(node, force=True).items() if not why] == [leased_copy]


def test_explain_names_the_claims_of_the_local_copy(node):
    record = node.hold()
    pin(node, record)
    pledge(node, record)
    answer = node.m.explainer.explain(record.key, "here", 0.0)
    assert answer.claims == ("pinned", "pledged", "newest")
    assert TEXTS[Claim.PINNED] in answer.sentence and "`gc --force`" in answer.sentence
    assert not node.m.explainer.explain(record.key, "lasting", 0.0).claims


def test_explain_names_older_versions_and_only_the_removals_that_they_stop(node):
    record = undoable_version(node)
    lease(node, record)
    sentence = node.m.explainer.explain(record.key, "here", 0.0).sentence
    assert "Version 1 stays" in sentence and "Version 2 stays" not in sentence
    assert "`gc`" in sentence and "`gc --force`" not in sentence


def test_expired_copy_goes_soon_after_its_last_download(node):
    record = node.hold(**PAST)
    start_sending(node, record)
    node.m.expiry.schedule_sweep_for(record, 0.0)
    assert not node.m.expiry.wake(1.0)
    node.m.versions.release(record)
    assert [removal.record for removal in node.m.expiry.wake(node.m.expiry.next_wakeup())] == [record]


def test_pledge_from_before_its_expiry_does_not_keep_a_checkpoint_that_is_set_aside(node):
    record = node.hold(series=SERIES)
    pledge(node, record)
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
    first = older_of_two_kept_versions(node)
    assert node.guard.claims(first, 0.0) == Claim.LAST_VERSIONS
    node.hold(versions=2)
    assert node.guard.claims(first, 0.0) == Claim.NONE
