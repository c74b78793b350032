"""What is published before the catalog is known is judged again once it is."""

import pytest

from ringgossip.content.record import ArtifactKey, VersionAttributes
from ringgossip.events import OriginEquivocated
from ringgossip.protocol.core import Draft
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import KB, core, give_input, long_world_of, publish_with, told

TAKES = RuleSettings(want=("models",), copies=1)


@pytest.mark.parametrize("is_leftover", [False, True])
@pytest.mark.parametrize("versions", [1, 3])
@pytest.mark.parametrize("late", ["a", "z"])  # The smaller name wins a tie of stamps.
def test_last_deliberate_publication_counts(is_leftover, versions, late):
    world = long_world_of(PeerSpec("m", rules=TAKES), PeerSpec(late, rules=TAKES))
    world.crash(1)
    for _ in range(versions):
        publish_with(world, 0, "models", "best")
    world.crash(0)
    world.restart(1)
    world.run(20.0)
    attrs = VersionAttributes(modified_ns=1, preexisting=is_leftover)
    world.run(20.0)
    publish_with(world, 1, "models", "best", attrs=attrs)
    world.restart(0)
    world.run(120.0)
    assert {core(world, i).query.latest("models", "best").origin for i in (0, 1)} == {
        "m" if is_leftover else late
    }


@pytest.mark.parametrize("seed", [1, 2, 3])  # Either record may win the tie of sequences.
def test_leftover_of_a_new_data_folder_gives_way_to_the_earlier_version(seed):
    world = long_world_of(PeerSpec("n0", rules=TAKES), PeerSpec("n1", rules=TAKES), seed=seed)
    trained = publish_with(world, 0, "models", "best", attrs=VersionAttributes(modified_ns=2 * 10**9))
    world.crash(0), world.crash(1)
    world.wipe(0)
    world.restart(0)
    world.run(20.0)
    publish_with(
        world, 0, "models", "best", attrs=VersionAttributes(modified_ns=1, preexisting=True), revive=False
    )
    world.restart(1)
    world.run(120.0)
    query = core(world, 1).query
    assert query.latest("models", "best").root == query.visible(trained.key).root == trained.root


def test_leftover_gives_way_also_if_the_first_exchange_was_with_another_newcomer():
    world = long_world_of(*(PeerSpec(name, rules=TAKES) for name in ("new", "other", "trainer")))
    world.crash(0), world.crash(1)
    world.run(90.0)
    publish_with(world, 2, "models", "best")
    world.crash(2)
    world.restart(0), world.restart(1)
    world.run(30.0)
    publish_with(world, 0, "models", "best", attrs=VersionAttributes(modified_ns=1, preexisting=True))
    world.restart(2)
    world.run(120.0)
    assert {core(world, i).query.latest("models", "best").origin for i in range(3)} == {"trainer"}


@pytest.mark.slow
@pytest.mark.parametrize("end", ["withdrawn", "expired", ""])
@pytest.mark.parametrize("since", ["nothing", "changed", "published", "pinned"])
def test_unchanged_file_of_a_replaced_author_ends_again(end, since):
    world = long_world_of(PeerSpec("n0", rules=TAKES), PeerSpec("n1", rules=TAKES))
    keys = [ArtifactKey("models", "n0", f"m{n}") for n in range(6)]  # Either record may win a tie.

    def contents():
        return [world.next_content(0, "models", key.name, KB, None, 1.0, None) for key in keys]

    def publish(manifests, is_scan):
        attrs = VersionAttributes(modified_ns=1, preexisting=is_scan, lifetime=300 * (end == "expired"))
        for key, one in zip(keys, manifests, strict=True):
            content = (one.size, one.chunk_size, one.root, {})
            draft = Draft(world.new_number(), "models", key.name, *content, revive=not is_scan, attrs=attrs)
            world.submit(0, draft, one)
        world.run(4.0)

    files = contents()
    publish(files, is_scan=False)
    for key in keys if end == "withdrawn" else ():
        give_input(world.nodes[0], core(world, 0).withdraw, ticket=0, key=key)
    world.run(330.0 if end == "expired" else 4.0)
    world.crash(0), world.crash(1)
    world.wipe(0)
    world.restart(0)
    world.run(20.0)
    publish(files, is_scan=True)
    if since in ("changed", "published"):
        publish(contents() if since == "changed" else files, is_scan=False)
    for key in keys if since == "pinned" else ():
        give_input(world.nodes[0], core(world, 0).pin, ticket=0, key=key, pinned=True)
    world.run(4.0)
    world.restart(1)
    world.run(90.0)
    for index in (0, 1):
        query = core(world, index).query
        assert {query.unlisted(query.record(key)) for key in keys} == {end if since == "nothing" else ""}
        assert since == "changed" or not told(world, index, OriginEquivocated)
