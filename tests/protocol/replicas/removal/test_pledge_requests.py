"""Which holders a node asks for pledges before it removes a copy, and when it removes it, as tables."""

from dataclasses import dataclass
from pathlib import Path

from ringgossip.config.settings import PRIORITIES, DeliverRule
from ringgossip.filters import Filter
from ringgossip.protocol.core import LINK, Cause, NeedLink, RemoveCopy, Send
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.wire.messages import Offer, PledgeWanted
from tests.protocol.replicas.removal.holder_among_peers import Holder, LimitedHolder, rows

# --- one scan of `keep:` ----------------------------------------------------------------------------


@dataclass(kw_only=True)
class Scan:
    """An old file exceeds our `keep:`. See `LimitedHolder`."""

    holders: tuple[str, ...] = ("trainer", "second-trainer", "here")
    other_trainers: tuple[str, ...] = ()
    kind: str = "models"
    copies: int = 1
    newer_file_lost: bool = False
    still_grows: bool = False  # A delivered folder has just needed its next version.
    times_brought_back: int = 0  # by other nodes' repair, after we had evicted it
    asks: tuple[str, ...]


SCANS = {
    "the best keeper is asked, and no other": Scan(asks=("trainer",)),
    "a file that fits the limit again stays": Scan(newer_file_lost=True, asks=()),
    "games are evicted like models": Scan(kind="games", asks=("trainer",)),
    "a database that still grows stays": Scan(kind="games", still_grows=True, asks=()),
    "a file that repair brought back once is evicted again": Scan(times_brought_back=1, asks=("trainer",)),
    "after the second time it stays": Scan(times_brought_back=2, asks=()),
    "a keeper tries to pass its old models on": Scan(holders=("here", "trainer"), asks=("trainer",)),
    "it keeps its old games": Scan(kind="games", holders=("here", "trainer"), asks=()),
    "it binds no holder if their pledges would be too few": Scan(
        copies=2, holders=("here", "trainer"), other_trainers=("second-trainer",), asks=()
    ),
    "it leaves its old files to no token node": Scan(holders=("here", "token-trainer"), asks=()),
}


@rows(SCANS)
def test_scan_asks_for_pledges_only_if_the_copy_may_go(row):
    node = LimitedHolder(row.holders, other_trainers=row.other_trainers, kind=row.kind, copies=row.copies)
    if row.newer_file_lost:
        node.m.versions.on_copy_lost(node.new)
        node.m.keep.on_artifact_changed(node.new.key, node.now)
    if row.still_grows:
        node.m.growing.on_version_awaited(node.know(node.old.name, row.kind), node.now)
    for _ in range(row.times_brought_back):
        node.m.flags.mark_evicted(node.old)
        offer = Offer(entry_of(node.old), PRIORITIES.index("normal"), asked=False, rate=0, backup=True)
        node.m.rebalancing.try_accept(node.old, offer, node.now)
    assert node.scan() == set(row.asks)


# --- the next scan ----------------------------------------------------------------------------------


@dataclass(kw_only=True)
class Unanswered:
    """We have asked `second-trainer`, the best keeper of an old file. It has ten seconds to answer."""

    silent_seconds: float  # until the next scan
    better_keeper_appears: bool = False  # `trainer` gets a copy meanwhile.
    then_asks: tuple[str, ...]


UNANSWERED = {
    "a keeper is not asked twice while it has time": Unanswered(silent_seconds=5.0, then_asks=()),
    "no second holder is bound while it has time": Unanswered(
        silent_seconds=5.0, better_keeper_appears=True, then_asks=()
    ),
    "a silent keeper blocks nothing, as all are asked next": Unanswered(
        silent_seconds=15.0, then_asks=("second-trainer", "token-trainer")
    ),
}


@rows(UNANSWERED)
def test_other_holders_are_asked_only_after_the_keepers_timeout(row):
    node = LimitedHolder(("trainer", "second-trainer", "token-trainer", "here"))
    node.lose_copy_on("trainer", node.old)
    assert node.scan() == {"second-trainer"}
    if row.better_keeper_appears:
        node.copy_to("trainer", node.old)
    assert node.scan(after_seconds=row.silent_seconds) == set(row.then_asks)


# --- a pledge arrives -------------------------------------------------------------------------------


@dataclass(kw_only=True)
class Answer:
    """We have asked a trainer and a token node to take our old files. They have ten seconds to answer."""

    pledged_by: str
    after_seconds: float = 1.0
    evicts: bool


ANSWERS = {
    "a pledge in time completes the eviction": Answer(pledged_by="trainer", after_seconds=9.0, evicts=True),
    "a late one does not": Answer(pledged_by="trainer", after_seconds=11.0, evicts=False),
    "a token node that answers first does not get the last replica": Answer(
        pledged_by="token-trainer", evicts=False
    ),
}


@rows(ANSWERS)
def test_copy_is_evicted_on_an_enrolled_keepers_timely_pledge(row):
    node = LimitedHolder(("here", "trainer", "token-trainer"))
    assert node.scan() == {"trainer", "token-trainer"}
    node.wait(row.after_seconds)
    assert node.evicts_on_pledge_of(row.pledged_by) == row.evicts


# --- removals for other causes ----------------------------------------------------------------------


@dataclass(kw_only=True)
class Release:
    """A command or a rule wants to remove our copy of a model, which a trainer holds too."""

    cause: Cause
    withdrawn: bool = False
    pinned_here: bool = False
    outranked: bool = False  # We deliver its name, and other authors have saved that since.
    is_linked: bool = True  # to the trainer
    is_repeated: bool = False  # The caller has just tried the same.
    request: str  # to the trainer: "promise", "confirmation", "link" or "none"


RELEASES = {
    "`gc` needs a holder's promise": Release(cause=Cause.GC, withdrawn=True, request="promise"),
    "`gc` does not repeat its request while it waits": Release(
        cause=Cause.GC, withdrawn=True, is_repeated=True, request="none"
    ),
    "`gc` connects to a holder": Release(cause=Cause.GC, withdrawn=True, is_linked=False, request="link"),
    "no link is opened for a copy that is pinned anyway": Release(
        cause=Cause.NO_ROOM, pinned_here=True, is_linked=False, request="none"
    ),
    "a full disk connects to a holder": Release(cause=Cause.NO_ROOM, is_linked=False, request="link"),
    "a needless backup copy is worth no link": Release(cause=Cause.SURPLUS, is_linked=False, request="none"),
    "a needless backup copy binds no holder": Release(cause=Cause.SURPLUS, request="confirmation"),
    "an outranked copy needs a promise, as all readers drop theirs at once": Release(
        cause=Cause.SURPLUS, outranked=True, request="promise"
    ),
}


@rows(RELEASES)
def test_removal_demands_no_more_of_a_holder_than_its_cause_needs(row):
    deliver = DeliverRule(kind="models", folder=Path("models"), match=("best.pth",))
    later_authors = ("backup-holder", "spot-trainer")
    node = Holder(
        "trainer", *later_authors, want=(), want_filters=(Filter("models", "best.pth"),), deliver=(deliver,)
    )
    model = node.hold("best.pth" if row.outranked else "other.pth")
    if row.outranked:
        _runner_up, winner = node.outrank(model, *later_authors)
        node.m.versions.on_version_completed(winner, keep=False, now=0.0)
    if row.withdrawn:
        node.withdraw(model)
    node.m.flags.pin(model.key, row.pinned_here)
    node.copy_to("trainer", model)
    if not row.is_linked:
        node.unlink("trainer")
    removal = RemoveCopy(model, row.cause, "")
    if row.is_repeated:
        node.m.eviction.release(removal, now=0.0)

    trainer = node.cores["trainer"].me
    expected = {
        "promise": [Send(trainer, PledgeWanted(entry_of(model), binding=True), LINK)],
        "confirmation": [Send(trainer, PledgeWanted(entry_of(model), binding=False), LINK)],
        "link": [NeedLink(trainer)],
        "none": [],
    }
    assert node.m.eviction.release(removal, now=1.0) == expected[row.request]
