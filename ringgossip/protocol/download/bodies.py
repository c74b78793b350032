"""Incoming chunks: whether to accept each, and what follows once it is stored, or is not.

A chunk is accepted even after its request has been reassigned, as long as we still lack it. A span
(`content/chunk_spans.py`) is accepted if any of its chunks is.
"""

from ringgossip.content.chunk_spans import chunks_in_body
from ringgossip.events import BadChunk
from ringgossip.identity import PeerId
from ringgossip.protocol.core import AcceptBody, DiscardBody, Emit, Out
from ringgossip.protocol.download.lifecycle import Lifecycle
from ringgossip.protocol.download.phases import Phases
from ringgossip.protocol.download.pull import Phase, Pull
from ringgossip.protocol.download.request_scheduler import RequestScheduler
from ringgossip.protocol.download.slots import Slots
from ringgossip.protocol.download.source_availability import SourceAvailability
from ringgossip.protocol.download.sources import ChunkRequest, ChunkSource


def _expected_length(pending: ChunkRequest, index: int) -> int | None:
    """Return the length of a chunk that a request still awaits; None if it awaits no such chunk."""
    if pending.pages or index in pending.begun:
        return None
    return pending.waiting.get(index, pending.late.get(index))


class Bodies:
    """Handles the chunks that arrive, and accounts for their bytes."""

    def __init__(
        self,
        *,
        slots: Slots,
        availability: SourceAvailability,
        lifecycle: Lifecycle,
        phases: Phases,
        scheduler: RequestScheduler,
    ) -> None:
        self._slots = slots
        self._availability = availability
        self._lifecycle = lifecycle
        self._phases = phases
        self._scheduler = scheduler
        self.chunk_bytes_not_received = 0  # download bytes saved by compression and deltas

    def chunks_in(self, root: bytes, first: int, length: int) -> dict[int, int]:
        """Return the chunks of a body, each with its length on the wire."""
        pull = self._slots.by_root.get(root)
        if pull is None:
            return {first: length}
        size = pull.record.chunk_size
        *whole, last = chunks_in_body(first, length, pull.record.size, size)
        return {**dict.fromkeys(whole, size), last: length - size * len(whole)}

    def body_arrives(self, peer: PeerId, request: int, index: int, length: int, now: float) -> Out:
        """Return `AcceptBody` or `DiscardBody` for a chunk or a span whose first bytes have arrived."""
        source = self._scheduler.sources.get(peer)
        root = b"" if source is None else source.root_of(request, index)
        chunks = self.chunks_in(root, index, length)
        is_wanted = False
        out: Out = []
        for chunk, chunk_length in chunks.items():
            is_accepted, effects = self._chunk_arrives(peer, request, chunk, chunk_length, now)
            is_wanted |= is_accepted
            out += effects
        if not is_wanted:
            return [DiscardBody(peer, request, index, length), *out]
        manifest = self._slots.by_root[root].manifest
        assert manifest is not None
        hashes = b"".join(map(manifest.chunk_hash, chunks))
        span = tuple(chunks.values()) if len(chunks) > 1 else ()
        return [AcceptBody(peer, request, root, index, length, hashes, span), *out]

    def _chunk_arrives(
        self, peer: PeerId, request: int, index: int, length: int, now: float
    ) -> tuple[bool, Out]:
        """Return whether to accept one chunk of a body, and the effects of its arrival."""
        source = self._scheduler.sources.get(peer)
        pending = source.requests.get(request) if source is not None else None
        expected = None if pending is None else _expected_length(pending, index)
        if source is None or pending is None or expected is None:
            self._count_waste(source, pending, DiscardBody(peer, request, index, length), now)
            return False, []
        if length > expected:
            # A wrong length counts the same as a wrong hash.
            return False, self.chunk_bad(peer, request, pending.root, index, "wrong length", now)

        source.progressed(pending, now)
        if (request, index) in source.cancelled:  # It was refunded, but has come all the same.
            del source.cancelled[request, index]
            self._scheduler.charge(source, pending.root, expected, now)
        self._scheduler.refund(source, pending.root, expected - length)
        pull = self._slots.by_root.get(pending.root)
        if pull is None or not pull.verified or pull.manifest is None or index in pull.have:
            source.answered(pending, index)
            self._count_waste(source, pending, DiscardBody(peer, request, index, length), now)
            return False, []
        return True, self._scheduler.begins(source, pending, index, pull, now)

    def _count_waste(
        self, source: ChunkSource | None, pending: ChunkRequest | None, body: DiscardBody, now: float
    ) -> None:
        """Account for a chunk that we have already, or no longer request."""
        length = body.length
        if pending is not None and (pull := self._slots.by_root.get(pending.root)) is not None:
            pull.bytes_twice += length
        if source is not None and (body.request, body.index) in source.cancelled:
            root = source.cancelled.pop((body.request, body.index))
            self._scheduler.charge(source, root, length, now)
            if (pull := self._slots.by_root.get(root)) is not None:
                pull.bytes_wasted += length

    def chunk_stored(
        self, peer: PeerId, request: int, root: bytes, index: int, length: int, now: float
    ) -> Out:
        """Handle a verified and written chunk or span; `length` is its size on the wire."""
        pull = self._slots.by_root.get(root)
        source = self._scheduler.sources.get(peer)
        pending = source.requests.get(request) if source is not None else None
        out = self._scheduler.answered(source) if source is not None and pending is not None else []
        chunks = self.chunks_in(root, index, length)
        for chunk, chunk_length in chunks.items():
            was_accepted = len(chunks) == 1 or (pending is not None and chunk in pending.begun)
            # A duplicate inside a span was counted as waste when it arrived.
            if was_accepted or (pull is not None and pull.verified and chunk not in pull.have):
                out += self._note_stored(source, pending, pull, chunk, chunk_length, now)
        if pull is not None and pull.complete:
            return out + self._phases.proceed(pull, now)
        return out + self._scheduler.refill(source, now)

    def _note_stored(
        self,
        source: ChunkSource | None,
        pending: ChunkRequest | None,
        pull: Pull | None,
        index: int,
        length: int,
        now: float,
    ) -> Out:
        """Account for one stored chunk, and cancel the other requests for it."""
        whole = length if pull is None or index >= pull.count else pull.length(index)
        self.chunk_bytes_not_received += whole - length
        begun: float | None = None
        late = True  # also if its request was dropped and the chunk was reassigned
        if source is not None and pending is not None:
            begun = pending.begun.get(index)
            late = not source.answered(pending, index)
            source.received(whole, now)
            if source.withheld and pull is not None:
                source.withheld.pop(pull.record.kind, None)
        if pull is None:
            return []
        if begun is not None:
            pull.took(now - begun)
        if source is not None and pull.base is not None and whole == pull.record.chunk_size:
            source.shrank(pull.base.root, length / whole)
        twice = late or pull.asked.get(index, 0) > 1
        stored = pull.stored(index, whole, now)
        if pull.stripes is not None:
            self._scheduler.zones.received[pull.rank] += whole
        pull.bytes_spared += stored * (whole - length)
        if not stored:
            pull.bytes_twice += length
        return self._scheduler.cancel_others(pull.root, index) if stored and twice else []

    def chunk_bad(self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float) -> Out:
        """Handle a chunk that failed verification: it is not stored, and its sender is tried last."""
        out: Out = []
        self._scheduler.failed(peer, request, root, index)
        source = self._scheduler.sources.get(peer)
        if source is not None:
            source.lied(root, now)
        pull = self._slots.by_root.get(root)
        if pull is not None:
            pull.remove_from_holder(peer, (index,))
            out.append(Emit(BadChunk(self._availability.name_of(peer), pull.record.key.text, index)))
        return out + self._scheduler.fill(now)

    def chunk_unstored(
        self, peer: PeerId, request: int, root: bytes, index: int, reason: str, now: float
    ) -> Out:
        """Handle a chunk that could not be written to the local disk."""
        source = self._scheduler.sources.get(peer)
        if source is not None and request not in source.requests:
            return []  # Its download was stopped, and another of this content may have begun since.
        self._scheduler.failed(peer, request, root, index)
        pull = self._slots.by_root.get(root)
        # Ignore a duplicate chunk that arrives while the version is being finalised.
        return (
            []
            if pull is None or pull.phase is Phase.FINISHING
            else self._lifecycle.retry_later(pull, reason, now)
        )

    def base_lost(self, peer: PeerId, request: int, root: bytes, index: int, now: float) -> Out:
        """Handle an unreadable delta base: request the chunk again, and stop using deltas."""
        self._scheduler.failed(peer, request, root, index)
        pull = self._slots.by_root.get(root)
        if pull is not None:
            pull.base = None
        return self._scheduler.fill(now)
