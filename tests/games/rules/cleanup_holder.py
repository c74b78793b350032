"""A holder of a database whose author deletes games."""

from ringgossip._base.disk_use import DiskUse
from tests.protocol.replicas.guarded_node import Node

ROOMY = DiskUse(used=0, free=10**12)


class Holder(Node):
    """A node that follows a database in which each new game replaces another."""

    def __init__(self, games=1000, disk=ROOMY):
        super().__init__()
        self.m.rules.disk = disk
        self.window = [1] * games  # for each game, the version that added it
        self.first = self.last = self.hold("a.db", "games", metadata={"games_total": games})

    def roll(self, position=0):
        before = self.last
        since = max(before.attrs.deleted_since, self.window.pop(position))
        self.window.append(before.sequence + 1)
        self.last = self.know(
            "a.db", "games", metadata=before.metadata, deleted_games=before.sequence, deleted_since=since
        )
        return self.last

    def receive(self, record):
        keeps = self.m.hidden_deletions.finalise_download(record).keep_predecessor
        assert keeps == self.m.versions.keeps_visible_as_predecessor(record)
        self.m.versions.on_version_completed(record, keeps, 0.0)
        return keeps

    def begin(self, now=0.0, reserved=10**12):
        return self.m.extraction.begin(lambda _: True, reserved, now)

    def kept(self):
        return [record.sequence for record in self.m.versions.predecessors()]

    def warns(self):
        return "deleted_games_not_kept" in [found.code for found in self.cores["here"].query.problems(0.0)]
