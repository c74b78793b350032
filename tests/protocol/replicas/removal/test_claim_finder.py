"""Where each claim ends, as tables. A claim that reached further would keep a copy that has to go."""

from dataclasses import dataclass

from ringgossip.content.extracts import SOURCE_ORIGIN, extract_name
from ringgossip.content.sidecars import bundle_metadata
from ringgossip.protocol.replicas.holdings.claims import Claim
from tests.protocol.replicas.guarded_node import PAST, SERIES
from tests.protocol.replicas.removal.holder_among_peers import Holder, rows


def has_claim(node, record, claim):
    return claim in node.guard.claims(record, now=0.0)


# --- an old version of a deleted file ---------------------------------------------------------------


@dataclass(kw_only=True)
class DeletedFile:
    """A file was overwritten in a mirror, and then deleted there. We still hold its first version."""

    requested: bool
    is_set_aside: bool


DELETED_FILES = {
    "a version that `rollback` has just fetched is set aside": DeletedFile(requested=True, is_set_aside=True),
    "one that no user has requested is not": DeletedFile(requested=False, is_set_aside=False),
}


@rows(DELETED_FILES)
def test_old_version_of_a_deleted_file_is_set_aside_only_on_request(row):
    node = Holder()
    first = node.hold()
    node.withdraw(node.hold(), expired=True, undoable=True)
    if row.requested:
        node.m.versions.lease(first, now=0.0)
    assert has_claim(node, first, Claim.SET_ASIDE) == row.is_set_aside


# --- a revoked node's games -------------------------------------------------------------------------


@dataclass(kw_only=True)
class Republished:
    """We hold the author's file `a`, and have published a file of our own as `author/a`."""

    kind: str
    author_retired: bool
    is_kept: bool


REPUBLISHED = {
    "`revoke` keeps the games that it published again": Republished(
        kind="games", author_retired=True, is_kept=True
    ),
    "a folder named after a member keeps none of its games": Republished(
        kind="games", author_retired=False, is_kept=False
    ),
    "a folder named after a retired node keeps none of its models": Republished(
        kind="models", author_retired=True, is_kept=False
    ),
}


@rows(REPUBLISHED)
def test_our_file_keeps_only_a_revoked_nodes_games(row):
    node = Holder()
    theirs = node.hold("a", row.kind)
    node.hold("author/a", row.kind, by="here")
    if row.author_retired:
        node.retire("author")
    assert has_claim(node, theirs, Claim.REVOKED_GAMES) == row.is_kept


# --- a retired node's extract -----------------------------------------------------------------------


@dataclass(kw_only=True)
class Extract:
    """A trainer made an extract of the games that were deleted from a listed database, and was retired."""

    withdrawn_before: bool
    is_kept: bool


EXTRACTS = {
    "the deleted games outlast the trainer": Extract(withdrawn_before=False, is_kept=True),
    "its retirement does not undo a withdrawal": Extract(withdrawn_before=True, is_kept=False),
}


@rows(EXTRACTS)
def test_retired_nodes_extract_stays_unless_it_was_withdrawn(row):
    node = Holder("trainer")
    database = node.know(kind="games")
    extract = node.hold(extract_name(database), "games", by="trainer", metadata={SOURCE_ORIGIN: "author"})
    if row.withdrawn_before:
        node.withdraw(extract)
    node.retire("trainer")
    assert has_claim(node, extract, Claim.OTHERS_GAMES) == row.is_kept


# --- a renamed file ---------------------------------------------------------------------------------


@dataclass(kw_only=True)
class Renamed:
    """We hold a model under the name that it had before its author renamed it."""

    versions: int
    is_kept: bool


RENAMED = {
    "`versions` keeps the history under the old name": Renamed(versions=2, is_kept=True),
    "without it, nothing stays under the old name": Renamed(versions=1, is_kept=False),
}


@rows(RENAMED)
def test_renamed_file_stays_only_as_history(row):
    node = Holder()
    model = node.withdraw(node.hold(versions=row.versions), renamed=True)
    assert has_claim(node, model, Claim.RENAMED) == row.is_kept


# --- sidecars ---------------------------------------------------------------------------------------


@dataclass(kw_only=True)
class Sidecars:
    """We hold a checkpoint and its sidecars."""

    rotated_out: bool = False  # Later checkpoints have made the sidecars expire.
    too_old: bool = False
    withdrawn: bool = False
    stay_with_checkpoint: bool


SIDECARS = {
    "rotated sidecars stay": Sidecars(rotated_out=True, stay_with_checkpoint=True),
    "sidecars whose lifetime has passed go": Sidecars(too_old=True, stay_with_checkpoint=False),
    "withdrawn sidecars go": Sidecars(withdrawn=True, stay_with_checkpoint=False),
}


@rows(SIDECARS)
def test_checkpoint_keeps_only_sidecars_that_were_rotated_out(row):
    node = Holder()
    checkpoint = node.hold("a", series=SERIES)
    lifetime = PAST if row.too_old else {}
    bundle = node.hold("a.sidecars", series=SERIES, metadata=bundle_metadata(checkpoint), **lifetime)
    if row.rotated_out:
        node.count_out(bundle)
    if row.withdrawn:
        node.withdraw(bundle)
    assert has_claim(node, bundle, Claim.SIDECARS) == row.stay_with_checkpoint


# --- the collector ----------------------------------------------------------------------------------


@dataclass(kw_only=True)
class Unread:
    """We merge all games with `collect:`, and hold a database that the collector has not read."""

    withdrawn: bool
    awaits_collector: bool


UNREAD = {
    "a listed database waits for the collector": Unread(withdrawn=False, awaits_collector=True),
    "a withdrawn one does not, as it will never be read": Unread(withdrawn=True, awaits_collector=False),
}


@rows(UNREAD)
def test_only_a_listed_database_waits_for_the_collector(row):
    node = Holder(collects=True)
    database = node.hold(kind="games")
    if row.withdrawn:
        node.withdraw(database)
    assert has_claim(node, database, Claim.UNCOLLECTED) == row.awaits_collector
