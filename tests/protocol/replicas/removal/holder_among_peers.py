"""One peer's core in a cluster of the test's choice, for the tables on removals."""

from itertools import count

import pytest

from ringgossip.config.settings import Keep
from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.core import LimitsReached, Send
from ringgossip.protocol.policy.rendezvous_hashing import rendezvous
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from ringgossip.wire.messages import Holding, Pledged, PledgeWanted
from tests.helpers.cores import act, core, world_of
from tests.protocol.replicas.guarded_node import Node

# Their names say what they are. A trainer wants every kind, and a backup holder none.
PEERS = {
    "author": {"rules": RuleSettings(want=())},
    "trainer": {"role": "training"},
    "second-trainer": {"role": "training"},
    "token-trainer": {"role": "training", "joined": True},
    "spot-trainer": {"role": "training", "ephemeral": True},
    "backup-holder": {"rules": RuleSettings(want=())},
}


class Holder(Node):
    """The node `here`, beside `author` and those of `PEERS` that are named. The simulation stands still."""

    def __init__(self, *peers, copies=1, **rules):
        names = list(dict.fromkeys(["here", "author", *peers]))
        specs = [PeerSpec("here", role="training", rules=RuleSettings(copies=copies, **rules))]
        specs += [PeerSpec(name, **PEERS[name]) for name in names[1:]]
        self.world = world_of(*specs)
        self.cores = {name: core(self.world, index) for index, name in enumerate(names)}
        self.names = {self.cores[name].me: name for name in names}
        self.own_store = self.world.nodes[0].disk.store
        self.m = self.cores["here"].machines
        self.m.catalog.set_horizon(100)
        self.guard = self.m.guard
        self.serial = count(1)

    def retire(self, name):
        self.world.retire(name, by=0)

    def lose_copy_on(self, name, record):
        self.m.replica_map.apply_announcement(Holding(b"", entry_of(record)), self.cores[name].me)

    def unlink(self, name):
        self.m.dialing.hang_up(self.cores[name].me, "")

    def outrank(self, record, *authors):
        """Let these authors publish the name of a version in turn; return their versions."""
        later = [self.know(record.name, record.kind, by=author) for author in authors]
        self.m.rules.ranking.on_artifact_changed(record, 0.0)
        return later


class LimitedHolder(Holder):
    """A node with `keep: newest: 1` that holds two files, `old` and `new`.

    `holders`, which include "here", hold `old`, and rank in this order as its keepers. List ephemeral and
    token nodes after a lasting, enrolled one. They and the `other_trainers`, which lack `old`, have all
    reached a limit of their `keep:`.
    """

    def __init__(self, holders, *, other_trainers=(), kind="models", copies=1):
        trainers = [*holders, *other_trainers]
        super().__init__(*trainers, copies=copies, keep=(Keep(kind=kind, newest=1),))
        for index, name in enumerate(self.cores):
            if name in trainers:
                act(self.world, index, lambda m, now: [LimitsReached((kind,))])
        self.world.run(4.0)
        self.now = self.world.nodes[0].clock()
        self.old = self._receive(self._name_with_ranking(kind, holders), kind)
        self.new = self._receive("new", kind)
        for name in holders:
            if name != "here":
                self.copy_to(name, self.old)

    def _name_with_ranking(self, kind, holders):
        """Return a file name for which the rendezvous hash puts the holders in this order."""

        def has_ranking(name):
            key = ArtifactKey(kind, "author", name)
            scores = [rendezvous(key.hash, self.cores[holder].me, 1.0) for holder in holders]
            return scores == sorted(scores, reverse=True)

        return next(filter(has_ranking, (f"old-{number}" for number in count())))

    def _receive(self, name, kind):
        record = self.hold(name, kind)
        self.m.keep.on_artifact_changed(record.key, self.now)
        return record

    def wait(self, seconds):
        """Let time pass; return the holders that the node asks for pledges at the end of it."""
        self.now += seconds
        sent = [effect for effect in self.m.eviction.wake(self.now) if isinstance(effect, Send)]
        return {self.names[send.to] for send in sent if isinstance(send.message, PledgeWanted)}

    def scan(self, after_seconds=3.0):
        """Like `wait`, and end with a scan. That takes at least three seconds."""
        self.m.eviction.on_pin_changed(self.now)
        return self.wait(after_seconds)

    def evicts_on_pledge_of(self, name):
        pledge = Pledged(entry_of(self.old), granted=True)
        removals = self.m.eviction.receive(pledge, self.cores[name].me, self.now)
        return [removal.record for removal in removals] == [self.old]


def rows(table):
    """Run a test for each row of a table, which maps the name of a scenario to its description."""
    return pytest.mark.parametrize("row", table.values(), ids=table)
