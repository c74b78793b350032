"""Which copy a holder pledges, so that another node may remove its own, as tables."""

from dataclasses import dataclass

from ringgossip.content.record import EPOCH
from ringgossip.content.saves import SavedFile, pack_save
from ringgossip.protocol.core import SendPledges
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.wire.messages import PledgeWanted
from tests.protocol.replicas.removal.holder_among_peers import Holder, rows


def pledged_for(node, record, **terms):
    """Return the copy that the node pledges for a trainer's version; None if it refuses."""
    request = PledgeWanted(entry_of(record), **terms)
    [answer] = node.m.eviction.receive(request, node.cores["trainer"].me, now=0.0)
    if not isinstance(answer, SendPledges):
        return None
    [(_entry, held)] = answer.copies
    return held


# --- another version of a database ------------------------------------------------------------------


@dataclass(kw_only=True)
class Database:
    """A trainer requests a pledge for its version of a database, which has 100 games."""

    we_hold: str | None  # "earlier" or "later": a version other than the trainer's
    our_games: int = 200
    recreated: bool = False  # Our version is the first of a new file.
    sends_record: bool = False  # It wants this very version, or one that we find to continue its record.
    is_pledged: bool


DATABASES = {
    "a later state of the file stands in": Database(we_hold="later", is_pledged=True),
    "a new file of that name does not": Database(we_hold="later", recreated=True, is_pledged=False),
    "a node without a copy refuses": Database(we_hold=None, is_pledged=False),
    "a version that continues the trainer's record stands in": Database(
        we_hold="later", sends_record=True, is_pledged=True
    ),
    "one from after a clean-up does not": Database(
        we_hold="later", our_games=10, sends_record=True, is_pledged=False
    ),
    "a node that lags behind refuses": Database(
        we_hold="earlier", our_games=10, sends_record=True, is_pledged=False
    ),
}


@rows(DATABASES)
def test_another_version_is_pledged_only_if_it_has_the_requesters_games(row):
    node = Holder("trainer")
    metadata = {"games_total": row.our_games}
    ours = None
    if row.we_hold == "earlier":
        ours = node.hold(kind="games", metadata=metadata)
    theirs = node.know(kind="games", metadata={"games_total": 100})
    if row.recreated:
        metadata[EPOCH] = theirs.sequence + 1
    if row.we_hold == "later":
        ours = node.hold(kind="games", metadata=metadata)
    terms = {"exact": True, "records": (theirs.packed,)} if row.sends_record else {}
    assert pledged_for(node, theirs, **terms) == (ours if row.is_pledged else None)


# --- an overwritten model ---------------------------------------------------------------------------


@dataclass(kw_only=True)
class Overwritten:
    """An author saved `model` and `optimizer` twice. We have both models, and are asked for the first."""

    lost: str | None  # the file whose newest version no living node holds
    is_pledged: bool


OVERWRITTEN = {
    "the first model stays if only it fits the surviving optimizer": Overwritten(
        lost="optimizer", is_pledged=True
    ),
    "it may go at any time if the second save is whole": Overwritten(lost=None, is_pledged=False),
    "the loss of a file outside the save changes nothing": Overwritten(lost="unrelated", is_pledged=False),
}


@rows(OVERWRITTEN)
def test_overwritten_model_is_pledged_only_as_part_of_the_last_whole_save(row):
    node = Holder("trainer")

    def save(content):
        files = [SavedFile(name, (name + content).encode().ljust(32), 1) for name in ("model", "optimizer")]
        partners = pack_save(files)
        model, optimizer = files
        node.know(optimizer.name, root=optimizer.root, partners=partners[optimizer.name])
        return node.hold(model.name, root=model.root, partners=partners[model.name], undoable=True)

    first_model = save("first")
    save("second")
    if row.lost:
        node.m.placement.fallbacks[first_model.key._replace(name=row.lost)] = None
    assert pledged_for(node, first_model, exact=True) == (first_model if row.is_pledged else None)


# --- promise or confirmation ------------------------------------------------------------------------


@dataclass(kw_only=True)
class Promise:
    """We grant a request for our replica of a database."""

    binding: bool
    may_update_in_place: bool


PROMISES = {
    "a promise for an eviction freezes the replica": Promise(binding=True, may_update_in_place=False),
    "a confirmation for a needless backup copy does not": Promise(binding=False, may_update_in_place=True),
}


@rows(PROMISES)
def test_only_a_binding_pledge_holds_up_the_next_version(row):
    node = Holder("trainer")
    replica = node.hold(kind="games")
    assert pledged_for(node, replica, binding=row.binding) == replica
    obstacle = node.guard.overwrite_obstacle(replica.key, now=0.0)
    assert (not obstacle) == row.may_update_in_place


# --- a copy that was hashed for `offload` -----------------------------------------------------------


@dataclass(kw_only=True)
class Hashed:
    """An author offloads a file, and has had us hash our copy. The copy was intact."""

    removed_meanwhile: bool = False
    superseded_meanwhile: bool = False
    is_pledged: bool


HASHED = {
    "a copy that stays is pledged": Hashed(is_pledged=True),
    "one that was removed meanwhile is not": Hashed(removed_meanwhile=True, is_pledged=False),
    "one that is about to be dropped is not": Hashed(superseded_meanwhile=True, is_pledged=False),
}


@rows(HASHED)
def test_hashed_copy_is_pledged_only_if_it_stays(row):
    node = Holder()
    model = node.hold()
    if row.removed_meanwhile:
        node.m.versions.on_copy_lost(model)
    if row.superseded_meanwhile:
        node.hold()
    assert node.m.eviction.pledge_verified_copy(model, now=0.0) == row.is_pledged
