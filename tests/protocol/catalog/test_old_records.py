"""Records of expired and of lost artifacts add no work to an idle cluster, counted in function calls."""

import sys

import pytest

from ringgossip.content.record import VersionAttributes
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.kernel import EPOCH
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.artifacts import Origin, manifest_of
from tests.helpers.cores import RARE_PROBES, core

DAY = 86400
COUNT = 2000


def idle_calls(count: int, lifetime: int) -> int:
    """Return the calls that two peers with these records make in ten idle minutes."""
    world = World(
        [PeerSpec(name, "training", rules=RuleSettings(copies=1)) for name in "ab"],
        settings=RARE_PROBES,
        check=False,
    )
    gone = Origin("gone", world.authority)
    attrs = VersionAttributes(1000 * (EPOCH - 2 * DAY), lifetime=lifetime)
    for node in world.nodes:
        node.disk.put_certificate(gone.signer.certificate.der)
    for number in range(count):
        record = gone.record(
            manifest_of(1, str(number)), f"{number}.db", cluster=world.authority.cluster, attrs=attrs
        )
        for node in world.nodes:
            node.disk.put_record(record, ours=False)
    world.start()
    for node in world.nodes:
        node.follow_calendar()
    world.run(120.0)
    peer = core(world, 0)
    assert len(peer.machines.catalog) == count
    assert (
        len(list(peer.machines.catalog.listed()))
        == peer.machines.lost_versions.lost_count()
        == (0 if lifetime else count)
    )
    calls = 0

    def note(*_: object) -> None:
        nonlocal calls
        calls += 1

    sys.setprofile(note)
    try:
        world.run(600.0)
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("lifetime", [DAY, 0], ids=["expired", "lost"])
def test_idle_work_does_not_grow_with_old_records(lifetime: int) -> None:
    # A single pass over the records on one peer would add more than this.
    assert idle_calls(COUNT, lifetime) - idle_calls(COUNT // 10, lifetime) < COUNT
