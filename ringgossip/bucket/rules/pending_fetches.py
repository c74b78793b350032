"""The state that downloads and `Fetches` share: what comes from the bucket, and what might have to."""

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.replicas.holdings.bucket_holder import BucketHolder
from ringgossip.protocol.timers import Deadlines


class PendingFetches:
    """The running fetches, and the artifacts that await a decision. Implements `BucketSource`."""

    def __init__(self, contents: BucketHolder) -> None:
        self._contents = contents
        self.running: dict[ArtifactKey, Record] = {}
        self.deadlines = Deadlines()  # by key hash

    def serves(self, record: Record) -> bool:
        """Return whether a live member can fetch this very version from the bucket."""
        return self._contents.serves(record)

    def is_fetching(self, record: Record) -> bool:
        """Return whether the download of this version comes from the bucket."""
        return bool(self.running) and self.running.get(record.key) == record

    def check(self, key: ArtifactKey, now: float) -> None:
        """Check an artifact soon, if the bucket has it: its download waits, or has ended."""
        if self._contents.newest and (key.hash in self._contents.newest or key in self.running):
            self.deadlines.set(("", key.hash), now)
