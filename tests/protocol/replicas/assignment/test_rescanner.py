"""Rescans of the catalog after members have changed."""

from ringgossip.protocol.core import WantChanged
from ringgossip.protocol.settings import ProtocolSettings
from tests.helpers.cores import core, publish_with, quiet, world_of


def test_membership_churn_does_not_starve_the_catalog_scan() -> None:
    world = world_of(*quiet(2), settings=ProtocolSettings().with_values({"replicas.scan_batch": 4}))
    records = {publish_with(world, 0, "games", f"{number}.db") for number in range(30)}
    world.run(5.0)
    machines = core(world, 1).machines
    judged = set()
    now = world.now
    for _ in range(20):
        machines.rules.on_members_changed(now)
        now = machines.rescanner.next_wakeup()
        judged |= {
            notice.record for notice in machines.rescanner.wake(now) if isinstance(notice, WantChanged)
        }
    assert judged == records
