"""One peer's core, for tests of which copies it may remove."""

from itertools import count

from ringgossip.content.record import VersionAttributes, make_record
from ringgossip.protocol.core import RemoveCopy
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from ringgossip.wire.messages import Holding
from tests.helpers.cores import core, world_of

SERIES = 7
PAST = {"published_at": 1000, "lifetime": 1}
FUTURE = {"published_at": 10**13, "lifetime": 1}


class Node:
    """The node `here`. Beside it are `author`, `lasting` and `spot`; the simulation stands still."""

    def __init__(self, zone="", **rules):
        home = zone and "home"
        here = PeerSpec("here", zone=zone, role="backbone", rules=RuleSettings(copies=1, **rules))
        others = [
            PeerSpec(name, zone=home, ephemeral=name == "spot") for name in ("author", "lasting", "spot")
        ]
        self.world = world = world_of(here, *others)
        self.cores = {node.name: core(world, node.index) for node in world.nodes}
        self.own_store = world.nodes[0].disk.store
        self.m = self.cores["here"].machines
        self.m.catalog.set_horizon(100)
        self.guard = self.m.guard
        self.serial = count(1)

    def sign(self, name="a", kind="models", by="author", metadata=(), withdrawn=False, root=b"", **attrs):
        """Return the next record of a name. Its content is new, unless it is a withdrawal."""
        known = next(iter(self.m.catalog.named(kind, name)), None)
        serial = next(self.serial)
        return make_record(
            kind=kind, origin=by, name=name, sequence=known.sequence + 1 if known else 1, stamp=serial,
            store=self.own_store if by == "here" else b"another!", size=1, chunk_size=2**20,
            root=known.root if withdrawn else root or serial.to_bytes(32, "little"),
            metadata=dict(metadata),
            signer=self.cores[by].me, cluster="", sign=lambda _: bytes(64), withdrawn=withdrawn,
            attrs=VersionAttributes(**{"published_at": serial} | attrs),
        )  # fmt: skip

    def know(self, *name, **terms):
        self.m.catalog.admit(record := self.sign(*name, **terms))
        return record

    def hold(self, *name, keep=False, **terms):
        record = self.know(*name, **terms)
        self.m.versions.on_version_completed(
            record, keep or self.m.versions.keeps_visible_as_predecessor(record), 0.0
        )
        return record

    def withdraw(self, record, **attrs):
        self.know(record.name, record.kind, record.origin, record.metadata, withdrawn=True, **attrs)
        return record

    def count_out(self, record, **attrs):
        return self.withdraw(record, expired=True, series=SERIES, **attrs)

    def copy_to(self, name, record):
        self.m.replica_map.apply_announcement(Holding(entry_of(record), b""), self.cores[name].me)

    def obstacle(self, record, cause, *pledged, within=()):
        holders = tuple(self.cores[name].me for name in pledged)
        return self.guard.obstacle(RemoveCopy(record, cause, "", holders, within), 0.0)
