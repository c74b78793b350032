"""What the downloads have done and wait for, for status, reports and error messages."""

from collections.abc import Iterator

from ringgossip._base.text import bytes_text, estimate_text, names_text
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import files_text
from ringgossip.protocol.download.backlog import DownloadBacklog
from ringgossip.protocol.download.pull import Phase, Pull
from ringgossip.protocol.download.slots import Slots
from ringgossip.protocol.download.source_availability import NO_HOLDER, SourceAvailability

_DISK = "this node's disk"


class DownloadProgress:
    """Read-only questions about active and waiting downloads."""

    def __init__(self, *, slots: Slots, availability: SourceAvailability, backlog: DownloadBacklog) -> None:
        self._slots = slots
        self._availability = availability
        self._backlog = backlog

    def flowing(self) -> list[str]:
        """Return the artifacts that are receiving chunks, whose earlier errors are therefore obsolete."""
        return [
            pull.record.key.text
            for pull in self._slots.by_key.values()
            if pull.phase is Phase.PULLING and pull.bytes_received and not pull.stall_reported
        ]

    def missing(self) -> int:
        """Return how many wanted versions are not complete here."""
        return len(self._slots.by_key) + self.waiting()

    def waiting(self) -> int:
        """Return how many wanted versions have no download slot."""
        return len(self._backlog.queue) + len(self._backlog.backoff) + len(self._backlog.unserved)

    def blocked(self) -> tuple[int, Pull] | None:
        """Return how many versions are queued while every slot is stalled, and the oldest of those pulls."""
        if (
            self._backlog.queue
            and self._slots.by_key
            and all(pull.stall_reported for pull in self._slots.by_key.values())
        ):
            return len(self._backlog.queue), next(iter(self._slots.by_key.values()))
        return None

    def refused(self) -> list[tuple[float, Record, str]]:
        """Return (retry time, version, reason) for each version that failed on the local disk."""
        return list(self._backlog.backoff.waiting.values())

    def lacked(self) -> Iterator[tuple[Record, int]]:
        """Yield every wanted version that is incomplete, with its remaining bytes."""
        for pull in self._slots.by_key.values():
            yield pull.record, pull.record.size - pull.bytes_done()
        for record in (
            *self._backlog.queue.records(),
            *(record for _, record, _ in self.refused()),
            *self._backlog.quotas.waiting_records(),
        ):
            yield record, record.size
        for parked in self._backlog.unserved:
            yield parked.record, parked.record.size

    def bytes_done(self, key: ArtifactKey) -> int:
        """Return the bytes stored so far of this artifact's active download."""
        pull = self._slots.by_key.get(key)
        return 0 if pull is None else pull.bytes_done()

    def progress_of(self, key: ArtifactKey, now: float) -> str:
        """Describe a wanted artifact's progress and estimated time; empty if it is not wanted."""
        pull = self._slots.by_key.get(key)
        if pull is not None:
            return self._progress_of_pull(pull)
        parked = self._backlog.unserved.get(key)
        if parked is not None:
            return f"It waits for a source: {parked.refusals or self.why_unserved(parked.record)}."
        record = self._backlog.queue.get(key)
        if record is None:
            refusal = self._backlog.backoff.waiting.get(key)
            if refusal is None:
                return ""
            due, _, reason = refusal
            again = f"it is tried again in {max(0.0, due - now):.0f} s"
            return f"It could not be stored here ({reason}); {again}."
        if key in self._backlog.turns:
            return "It comes after another checkpoint of its series: the newest goes first."
        if (importer := self._backlog.deferrals.importer_of(key)) is not None:
            return f"It comes from {self._availability.name_of(importer)}, which fetches it for this zone."
        pulls = [pull for pull in self._slots.by_key.values() if not pull.stall_reported]
        before = [*(pull.record for pull in pulls), *self._backlog.queue.before(key)]
        size = record.size + sum(ahead.size for ahead in before) - sum(pull.bytes_done() for pull in pulls)
        turn = f"after {files_text(ahead.kind for ahead in before)}" if before else "next"
        if self.awaits_disk(key):
            return f"It comes {turn}, and the running downloads wait for {_DISK}."
        return f"It comes {turn}{_time_left(size, sum(pull.meter.rate for pull in pulls))}."

    def _progress_of_pull(self, pull: Pull) -> str:
        if pull.awaits_disk:
            return f"It waits for {_DISK}."
        size, stored = pull.record.size, pull.bytes_done()
        done = f"{bytes_text(stored)} of {bytes_text(size)} ({100 * stored // max(size, 1)} %) are here"
        if pull.from_bucket:
            names = "the bucket"
        elif pull.holders:
            names = names_text(sorted(map(self._availability.name_of, pull.holders)))
        elif (cause := self.why_unserved(pull.record)) != NO_HOLDER:
            return f"{done}, but {cause}."
        else:
            return f"{done}, but no peer that has the rest is reachable."
        refused = f" But {self.refusals(pull)}." if self.refusals(pull) else ""
        return f"It is coming from {names}{_time_left(size - stored, pull.meter.rate)}: {done}.{refused}"

    def awaits_disk(self, key: ArtifactKey) -> bool:
        """Return whether an artifact's download waits for our disk, or for the slots of others that do."""
        if (pull := self._slots.by_key.get(key)) is not None:
            return pull.awaits_disk
        if key not in self._backlog.queue or self._backlog.queue.is_deferred(key):
            return False
        pulls = self._slots.by_key.values()
        return 2 * sum(pull.awaits_disk for pull in pulls) > len(pulls)

    def why_unserved(self, record: Record) -> str:
        """Describe why no peer offers a version."""
        return self._availability.why_unserved(record)

    def refusals(self, pull: Pull) -> str:
        """Describe which holders are refusing to serve, and their reasons."""
        return self._availability.refusals(pull.holders, pull.record)


def _time_left(size: int, rate: float) -> str:
    """Describe how long `size` bytes take at this rate; empty if the rate is 0."""
    return f", in {estimate_text(size / rate)}" if rate > 0 else ""
