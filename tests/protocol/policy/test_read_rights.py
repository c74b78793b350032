"""Read rights and `exclude:` in simulated clusters: placement, and members that ignore their restrictions."""

from dataclasses import replace

import pytest

from ringgossip.config.bucket import Bucket
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import TransferStalled
from ringgossip.identity.readers import Reader
from ringgossip.protocol.core import LINK, Draft, Send
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.wire.messages import Busy, GetChunks, GetPages, Have
from tests.helpers.cores import KB, ask, core, drain, give_input, holders, rows, sync, told, world_of
from tests.helpers.facts import says

ALL = RuleSettings(want=("games", "models", "npz"), copies=0)
OWNER, HUB, RENTED = range(3)


def cluster(reads: tuple[str, ...] | None = ("models",), owner: RuleSettings = ALL) -> World:
    return world_of(
        PeerSpec("owner", rules=owner), PeerSpec("hub", rules=ALL), PeerSpec("rented", rules=ALL, reads=reads)
    )


def newest(world: World, kind: str, origin: str, name: str) -> Record:
    record = core(world, OWNER).query.record(ArtifactKey(kind, origin, name))
    assert record is not None
    return record


@pytest.mark.parametrize(
    ("reader", "key", "allowed"),
    [
        (Reader("r", ("models",)), "models/a/x", True),
        (Reader("r", ("models",)), "games/a/x", False),
        (Reader("r", ("models:prod-*",)), "models/a/prod-1/", True),
        (Reader("r", ("models:prod-*",)), "models/a/draft", False),
        (Reader("r", ()), "games/r/x", True),
        (Reader("r", None, ("models",)), "models/a/x", False),
        (Reader("r", None, ("models",)), "models/r/x", True),
        (Reader("r", None, ("models",)), "npz/a/x", True),
    ],
)
def test_what_a_reader_may_read(reader: Reader, key: str, allowed: bool) -> None:
    assert reader.may_read(*ArtifactKey.parse(key)) is allowed


def test_copies_go_only_to_nodes_that_may_read_them() -> None:
    rules = RuleSettings(want=(), copies=2)
    rented = [PeerSpec(f"rented-{n}", rules=rules, reads=("models", "npz:eval-*")) for n in range(4)]
    world = world_of(*(PeerSpec(name, rules=rules) for name in ("owner", "a", "b")), *rented)
    names = [f"{group}-{number}" for group in ("train", "eval") for number in range(6)]
    for name in names:
        world.publish(OWNER, "npz", name, size=10 * KB)
    world.run(15.0)  # less than a cycle of repair: the first choice must be right
    found = {name: holders(world, "npz", "owner", name) for name in names}
    assert all(found[name] == {"owner", "a", "b"} for name in names[:6])
    assert all(len(found[name]) == 3 for name in names[6:])
    assert any("rented" in holder for name in names[6:] for holder in found[name])

    key = ArtifactKey("npz", "owner", "train-0")
    assert core(world, OWNER).query.explain(key, "rented-0", world.now).code == "no_read_right"
    assert (
        "no_read_right"
        in rows(sync(world, OWNER, data_type="npz", targets=("rented-0",)))["train-0", "rented-0"]
    )
    world.leave(1)
    world.leave(2)
    world.run(5.0)
    offered = []
    core(world, 3).machines.offers._take = lambda record, *_: offered.append(record.name) or ("kind", [])
    drain(world, OWNER, seconds=10.0)
    assert not [name for name in offered if name.startswith("train")]


def test_node_gets_its_own_publication_back() -> None:
    world = cluster(reads=())
    world.publish(RENTED, "games", "own.db", size=300 * KB)
    world.run(10.0)
    world.crash(RENTED)
    world.wipe(RENTED)
    world.restart(RENTED)
    world.run(30.0)
    ask(world, RENTED, newest(world, "games", "rented", "own.db"))
    world.run(10.0)
    assert holders(world, "games", "rented", "own.db") == {"owner", "hub", "rented"}


def test_excluded_node_is_told_why_and_is_served_once_the_line_is_gone() -> None:
    owner = replace(ALL, exclude=(("rented", ("models",)), ("hub", ("models",))))
    world = cluster(reads=None, owner=owner)
    for kind in ("models", "npz"):
        world.publish(OWNER, kind, "x", size=3000 * KB)
    world.run(200.0)
    assert (holders(world, "models", "owner", "x"), len(holders(world, "npz", "owner", "x"))) == (
        {"owner"},
        3,
    )
    rented, record = core(world, RENTED).query, newest(world, "models", "owner", "x")
    assert says(
        core(world, RENTED).machines.explainer.why_not_here(record, world.now),
        "`exclude:` on owner ... models",
    )
    assert not world.nodes[RENTED].disk.reserved and len(told(world, RENTED, TransferStalled)) == 1
    give_input(world.nodes[OWNER], core(world, OWNER).change_rules, ALL)
    world.run(70.0)
    assert rented.holds(record)


@pytest.mark.parametrize("hub_has_it", [True, False])
def test_publishing_the_root_of_a_forbidden_artifact_yields_nothing(hub_has_it: bool) -> None:
    world = cluster()
    world.checks.after_step = lambda *_: None  # The promises assume that authors have what they publish.
    hub, rented = core(world, HUB), core(world, RENTED)
    if not hub_has_it:
        give_input(world.nodes[HUB], hub.change_rules, replace(ALL, want=("games",)))
    world.publish(OWNER, "npz", "secret", size=20_000 * KB)
    world.run(10.0)
    secret = newest(world, "npz", "owner", "secret")
    draft = Draft(99, "games", "mine", secret.size, secret.chunk_size, secret.root, {})
    give_input(world.nodes[RENTED], rented.publish, draft)
    world.run(120.0)
    claimed = newest(world, "games", "rented", "mine")
    assert not core(world, OWNER).query.holds(claimed) and not hub.query.holds(claimed)

    # Now the node keeps the hub waiting for the manifest, which it cannot produce.
    rented.machines.serving._heard_get_pages = lambda asker, get, _: [
        Send(asker.peer, Busy(get.request, 1.0), LINK)
    ]
    world.run(30.0)
    ask(world, HUB, secret)
    world.run(30.0)
    assert hub.query.holds(secret), "the false claim must not block the real artifact"


def test_requests_to_a_node_that_may_not_read_carry_no_hashes() -> None:
    world = cluster()
    world.publish(OWNER, "npz", "secret", size=20_000 * KB)
    world.run(10.0)
    hub, rented, requests = core(world, HUB), core(world, RENTED), {OWNER: [], RENTED: []}
    for index, seen in requests.items():
        serving = core(world, index).machines.serving

        def receive(message, *rest, seen=seen, plain=serving.receive):
            seen += [message] * isinstance(message, GetChunks | GetPages)
            return plain(message, *rest)

        serving.receive = receive
    # The node claims to have every chunk of whatever it is asked about.
    rented.machines.serving._have = lambda root, peer: [Send(peer, Have(root, 2, 0, b""), LINK)]
    hub.machines.transfer._search._holders = lambda record: [rented.me, core(world, OWNER).me]
    world.publish(OWNER, "npz", "secret", size=20_000 * KB, changed=0.9)
    world.run(20.0)
    assert any(request.bases for request in requests[OWNER])
    assert requests[RENTED] and not any(request.bases for request in requests[RENTED])


@pytest.mark.slow
def test_bucket_restores_what_a_restricted_node_published() -> None:
    rules = replace(ALL, bucket=Bucket(url="s3://bucket"))
    specs = [PeerSpec("owner", rules=replace(rules, want=())), PeerSpec("hub", rules=rules)]
    world = world_of(*specs, PeerSpec("rented", rules=ALL, reads=("models",)))
    world.publish(RENTED, "games", "own.db", size=300 * KB)
    world.run(30.0)
    record = newest(world, "games", "rented", "own.db")
    for index in (RENTED, HUB, OWNER):
        world.crash(index, machine=True)
        world.wipe(index)
    world.gone[RENTED] = None
    for index in (OWNER, HUB):
        world.restart(index)
    world.run(600.0)
    assert core(world, HUB).query.holds(record)
