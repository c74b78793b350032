"""What the guard allows besides a removal, as tables: overlays, updates in place, stand-ins and offloads."""

from dataclasses import dataclass

from tests.helpers.facts import says
from tests.protocol.replicas.removal.holder_among_peers import Holder, rows

# --- a snapshot that depends on the user's live file ------------------------------------------------


@dataclass(kw_only=True)
class Snapshot:
    """Our snapshot of our own database, which a trainer holds too."""

    games_deleted_since: bool = False
    may_be_overlay: bool


SNAPSHOTS = {
    "the newest snapshot may depend on the live file": Snapshot(may_be_overlay=True),
    "one from before a clean-up needs a file of its own": Snapshot(
        games_deleted_since=True, may_be_overlay=False
    ),
}


@rows(SNAPSHOTS)
def test_only_the_newest_snapshot_may_be_an_overlay(row):
    node = Holder("trainer")
    snapshot = node.hold(kind="games", by="here", metadata={"games_total": 100})
    node.copy_to("trainer", snapshot)
    if row.games_deleted_since:
        node.hold(kind="games", by="here", metadata={"games_total": 10})
    assert node.guard.may_be_overlay(snapshot, uploads=False, now=0.0) == row.may_be_overlay


# --- an update in place -----------------------------------------------------------------------------


@dataclass(kw_only=True)
class Update:
    """A full disk can take the next version of a database only by overwriting its replica."""

    pinned_by_author: bool = False
    pinned_here: bool = False
    pledged: bool = False
    advice: str


UPDATES = {
    "the author's pin holds on every replica": Update(pinned_by_author=True, advice="unpin"),
    "waiting does not end a pin here": Update(pinned_here=True, advice="unpin"),
    "waiting ends a pledge": Update(pledged=True, advice="wait"),
}


@rows(UPDATES)
def test_promised_replica_is_not_overwritten_and_the_user_gets_the_remedy(row):
    node = Holder()
    replica = node.hold(kind="games", pinned=row.pinned_by_author)
    node.m.flags.pin(replica.key, row.pinned_here)
    if row.pledged:
        node.guard.pledge(replica, until=600.0, now=0.0)
    assert says(node.guard.overwrite_obstacle(replica.key, now=0.0), row.advice)


# --- whether a later version elsewhere stands in for ours -------------------------------------------


@dataclass(kw_only=True)
class LaterVersion:
    """We hold a version, and a trainer holds only the next one."""

    kind: str
    kept_beside_next: bool = False  # We hold the next one too, and `versions: 2` keeps both.
    hidden_deletion: bool = False  # The next one lacks some games, although their count has not fallen.
    stands_in: bool


LATER_VERSIONS = {
    "the next model stands in for the newest here": LaterVersion(kind="models", stands_in=True),
    "it does not for a model that `versions` keeps": LaterVersion(
        kind="models", kept_beside_next=True, stands_in=False
    ),
    "a database that has grown stands in": LaterVersion(kind="games", stands_in=True),
    "one whose new games hide a deletion does not": LaterVersion(
        kind="games", hidden_deletion=True, stands_in=False
    ),
}


@rows(LATER_VERSIONS)
def test_later_version_counts_as_a_copy_only_if_it_replaces_ours(row):
    node = Holder("trainer")
    ours = node.hold(kind=row.kind)
    if row.kept_beside_next:
        later = node.hold(kind=row.kind, versions=2)
    else:
        later = node.know(kind=row.kind)
    if row.hidden_deletion:
        node.m.versions.keep_when_superseded(ours)
    node.copy_to("trainer", later)
    assert bool(node.guard.other_holders(ours)) == row.stands_in


# --- deleted games that need copies -----------------------------------------------------------------


@dataclass(kw_only=True)
class CleanUp:
    """We hold a database from before a clean-up, and the version after it."""

    withdrawn: bool = False
    author_retired: bool = False
    needs_copies: bool


CLEAN_UPS = {
    "the deleted games of a listed database need copies": CleanUp(needs_copies=True),
    "those of a withdrawn database do not": CleanUp(withdrawn=True, needs_copies=False),
    "those of a retired author do not": CleanUp(author_retired=True, needs_copies=False),
}


@rows(CLEAN_UPS)
def test_deleted_games_are_irreplaceable_until_their_database_ends(row):
    node = Holder()
    before = node.hold(kind="games", metadata={"games_total": 100})
    after = node.hold(kind="games", metadata={"games_total": 10})
    if row.withdrawn:
        node.withdraw(after)
    if row.author_retired:
        node.retire("author")
    irreplaceable = [held for held, _newest in node.guard.irreplaceable_copies()]
    assert irreplaceable == ([before] if row.needs_copies else [])


# --- the user's file --------------------------------------------------------------------------------


@dataclass(kw_only=True)
class Offload:
    """The user has published two models under one name, and offloads the file of the second."""

    rolled_back: bool = False  # `rollback` has published the first again, and left the file as it was.
    file_stays: bool


OFFLOADS = {
    "a file with the published content is deleted": Offload(file_stays=False),
    "after a rollback no node would keep the file's content": Offload(rolled_back=True, file_stays=True),
}


@rows(OFFLOADS)
def test_offload_deletes_only_a_file_whose_content_is_published(row):
    node = Holder()
    first = node.hold(by="here")
    second = node.hold(by="here")
    if row.rolled_back:
        node.know(by="here", root=first.root)
    obstacle = node.guard.offload_obstacle(second.key, may_expire=False, root=second.root)
    assert bool(obstacle) == row.file_stays
