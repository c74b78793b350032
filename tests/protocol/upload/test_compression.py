"""Chunk compression and deltas: when they are used, and that rate limits count bytes on the wire."""

from random import Random

from pytest import approx

from ringgossip.config.settings import Budget
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.manifest import Manifest, page_changes
from ringgossip.protocol.core import BeginPartial, LinkId, SendChunk, SendPages
from ringgossip.protocol.links.rate_limits import TokenBucket
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.settings import UploadSettings
from ringgossip.protocol.upload.compression import SLOW_LINE, Compression
from ringgossip.protocol.upload.serving import Out, Serving
from ringgossip.wire.messages import GetChunks, GetPages, Page
from tests.helpers.artifacts import Origin, manifest_of, peer
from tests.helpers.puller import Puller

A, B = peer(1), peer(2)
CHUNK = 65536
OLD = manifest_of(100)
NEW = Manifest(
    102 * CHUNK,
    CHUNK,
    manifest_of(100, "new").hashes[: 10 * HASH_BYTES] + OLD.hashes[10 * HASH_BYTES :] + bytes(64),
)
RECORD = Origin().record(NEW)


# --- upload ---------------------------------------------------------------------------------------


def serving(rate: float | None = None, **more) -> Serving:
    inventory = Inventory()
    inventory.add(RECORD)
    machine = Serving(
        settings=UploadSettings(), inventory=inventory, rng=Random(1), now=0.0, rate=rate, **more
    )
    machine.link_opened(A, 0.0)
    return machine


def granted(out: Out) -> list[SendChunk]:
    return [effect for effect in out if isinstance(effect, SendChunk)]


def ask(
    machine: Serving, request: int, indices: tuple[int, ...], compressed: bool, bases: bytes = b""
) -> Out:
    wanted = GetChunks(request, RECORD.root, indices, 2, compressed, bases)
    return machine.receive(wanted, A, LinkId(1), 0.0)


def test_chunks_are_compressed_only_on_request() -> None:
    bases = OLD.chunk_hash(0) + bytes(HASH_BYTES)
    machine = serving()
    first, *more = granted(ask(machine, request=1, indices=(0, 101), compressed=True, bases=bases))
    [second, *_] = more + granted(machine.chunk_sent(A, 1, 0, CHUNK, 0.1))
    assert (first.compress, first.base) == (True, OLD.chunk_hash(0))
    assert (second.compress, second.base) == (True, b"")
    assert not any(
        sent.compress for sent in granted(ask(serving(), request=1, indices=(0, 101), compressed=False))
    )


def test_send_limit_counts_compressed_bytes() -> None:
    """At a limit of one chunk per second and 10:1 compression, ten chunks are sent per second."""
    machine = serving(rate=float(CHUNK))
    waiting, now, left = granted(ask(machine, request=1, indices=tuple(range(60)), compressed=True)), 0.0, 0
    while now < 5.0:
        for chunk in waiting:
            left += 1
            waiting = waiting[1:] + granted(machine.chunk_sent(A, 1, chunk.index, CHUNK // 10, now))
        now = max(now + 0.001, min(machine.next_wakeup(), 5.0))
        waiting += granted(machine.wake(now))
    assert left == approx(50, abs=3)
    assert machine.chunk_bytes_not_sent == left * (CHUNK - CHUNK // 10)


def test_page_reply_uses_the_requesters_delta_bases() -> None:
    wanted = GetPages(7, RECORD.root, (0, 0), (0, 1), bytes(HASH_BYTES) + OLD.root)
    [effect] = serving().receive(wanted, A, LinkId(1), 0.0)
    assert effect == SendPages(A, 7, RECORD.root, ((0, 0), (0, 1)), (b"", OLD.root))


def tries(machine: Compression, share: float, count: int, has_base: bool = False) -> int:
    """Send `count` chunks in sequence and return how many were compressed."""
    done = 0
    for index in range(count):
        key = (A, 1, index)
        compress, _ = machine.grant(key, b"root", CHUNK, True, has_base)
        machine.left(key, int(share * CHUNK) if compress else CHUNK)
        done += compress
    return done


def test_incompressible_data_is_retried_rarely() -> None:
    machine = Compression()
    assert tries(machine, share=1.0, count=1000) == 6
    # Deltas and plain compression back off separately, because either can work where the other fails.
    assert tries(machine, share=0.02, count=100, has_base=True) == 100
    assert tries(machine, share=1.0, count=10) == 0


def test_one_incompressible_chunk_does_not_stop_compression() -> None:
    compression = Compression()
    for index, sent in enumerate((CHUNK // 50, CHUNK, CHUNK // 50)):
        compress, _ = compression.grant((A, 1, index), RECORD.root, CHUNK, True, True)
        assert compress
        compression.left((A, 1, index), sent)


def least_gain_of(machine: Serving) -> float:
    [chunk] = granted(ask(machine, request=99, indices=(0,), compressed=True))
    assert chunk.compress
    return chunk.least_gain


def test_small_gains_are_accepted_only_on_slow_or_metered_links() -> None:
    assert least_gain_of(serving()) == least_gain_of(serving(rate=2 * SLOW_LINE)) == approx(1 / 3)
    assert least_gain_of(serving(rate=SLOW_LINE / 2)) == 0
    assert least_gain_of(serving(budget=Budget(send_bytes_per_day=10**12))) == 0


def test_small_mode_is_for_slow_or_metered_links() -> None:
    def small_above(**more) -> float:
        [chunk] = granted(ask(serving(**more), request=1, indices=(0,), compressed=True))
        return chunk.small_above

    assert small_above() == small_above(rate=2 * SLOW_LINE) == 1
    assert 0 < small_above(rate=SLOW_LINE / 20) < small_above(rate=SLOW_LINE / 2) < 1
    assert small_above(budget=Budget(send_bytes_per_day=10**12)) == 0


def test_busy_trainer_finds_a_slow_link_and_asks_more_of_the_small_mode() -> None:
    def small_above(slack: float) -> float:
        machine = serving()
        machine._lag.slack = slack
        for request in range(1, 4):
            ask(machine, request=request, indices=(request,), compressed=False)
            machine.chunk_sent(A, request, request, CHUNK, 0.4 * request, 0.4)
        [chunk] = granted(ask(machine, request=4, indices=(0,), compressed=True))
        return chunk.small_above

    assert small_above(0.0) < small_above(0.5) < 1


def test_weights_are_tried_as_floats_on_any_link_and_games_on_none() -> None:
    def tries(record, **more) -> bool:
        machine = serving(**more)
        machine._inventory.add(record)
        [chunk] = granted(machine.receive(GetChunks(1, record.root, (0,), 2, True, b""), A, LinkId(1), 0.0))
        return chunk.tries_floats

    assert tries(Origin().record(manifest_of(4, "weights"), "net.pt", "models"))
    assert not tries(RECORD, rate=SLOW_LINE / 2)


def test_short_last_chunk_starts_no_cooldown() -> None:
    machine = Compression()
    machine.grant((B, 1, 9), RECORD.root, 2000, True, False)
    machine.left((B, 1, 9), 2000)
    assert machine.grant((B, 1, 0), RECORD.root, CHUNK, True, False) == (True, CHUNK)


def test_slow_link_is_detected_within_a_second() -> None:
    machine = serving()
    for request in range(1, 4):
        ask(machine, request=request, indices=(request,), compressed=False)
        machine.chunk_sent(A, request, request, CHUNK, 0.4 * request, 0.4)
    assert least_gain_of(machine) == 0


def test_deltas_resume_soon_after_a_fully_changed_layer() -> None:
    machine, together = Compression(), [(B, 1, index) for index in range(8)]
    for key in together:
        machine.grant(key, b"root", CHUNK, True, True)
    for key in together:
        machine.left(key, CHUNK)
    assert tries(machine, share=0.02, count=50, has_base=True) == 49
    assert tries(Compression(), share=1.0, count=100, has_base=True) <= 7, "if all is new, few are tried"


def test_gain_too_small_for_fast_link_is_still_used_on_slow_link() -> None:
    machine = Compression()
    machine.grant((B, 1, 0), b"root", CHUNK, True, False, 1 / 3)
    machine.left((B, 1, 0), CHUNK)
    assert tries(machine, share=0.8, count=10) == 10


# --- download -------------------------------------------------------------------------------------


def pulling() -> Puller:
    """Return a puller that has the old version and links to A and B."""
    puller = Puller()
    puller.bases[RECORD.root] = OLD
    puller.link(A, B)
    return puller


def test_changed_manifest_is_sent_as_delta() -> None:
    puller = pulling()
    puller.want(RECORD, A)
    [question] = puller.sent(GetPages)
    wanted = question.message
    assert isinstance(wanted, GetPages)
    assert wanted.bases == OLD.root
    changes = page_changes(OLD.page(0, 0), NEW.page(0, 0))
    assert len(changes) == 2 + 13 + 12 * HASH_BYTES
    puller.hear(A, Page(wanted.request, RECORD.root, 0, 0, changes, True))
    assert puller.pull.manifest == NEW


def test_invalid_page_delta_counts_as_invalid_page() -> None:
    puller = pulling()
    puller.want(RECORD, A, B)
    question = puller.sent(GetPages)[0]
    wanted, giver = question.message, question.to
    assert isinstance(wanted, GetPages)
    puller.hear(giver, Page(wanted.request, RECORD.root, 0, 0, b"\xff" * 500, True))  # type: ignore[arg-type]
    assert puller.sent(GetPages)[-1].to != giver


def have_manifest(puller: Puller) -> None:
    puller.manifests[RECORD.root] = NEW
    puller.elsewhere[RECORD.root] = ((1 << 100) - 1) ^ ((1 << 10) - 1)  # unchanged chunks


def test_request_names_the_bases_of_its_chunks() -> None:
    puller = pulling()
    have_manifest(puller)
    puller.want(RECORD, A)
    wanted = puller.sent(GetChunks)[0].message
    assert isinstance(wanted, GetChunks)
    hashes = [OLD.chunk_hash(index) if index < 100 else bytes(HASH_BYTES) for index in wanted.indices]
    assert wanted.compressed and wanted.bases == b"".join(hashes)


def test_receive_limit_counts_compressed_bytes() -> None:
    puller = pulling()
    have_manifest(puller)
    bucket = TokenBucket(100_000.0, 0.0)
    puller.transfer.scheduler.limit(RECORD.key, bucket)
    puller.want(RECORD, A)
    before = bucket._level
    for _, request, index in puller.asked():
        puller.see(puller.transfer.bodies.body_arrives(A, request, index, 100, 0.0))
        puller.see(puller.transfer.bodies.chunk_stored(A, request, RECORD.root, index, 100, 0.0))
    assert bucket._level - before > 0.9 * CHUNK
    assert puller.transfer.bodies.chunk_bytes_not_received == len(puller.asked()) * (CHUNK - 100)


def test_chunks_are_requested_without_delta_base_once_it_is_lost() -> None:
    puller = pulling()
    have_manifest(puller)
    puller.want(RECORD, A)
    _, request, index = puller.asked()[0]
    puller.see(puller.transfer.bodies.body_arrives(A, request, index, 100, 0.0))
    puller.log.clear()
    puller.see(puller.transfer.bodies.base_lost(A, request, RECORD.root, index, 0.1))
    again = puller.sent(GetChunks)[0].message
    assert isinstance(again, GetChunks)
    assert index in again.indices
    assert again.compressed
    assert again.bases == b""
    puller.check()


def test_partial_file_is_given_the_delta_base() -> None:
    puller = pulling()
    have_manifest(puller)
    puller.known[RECORD.root] = [A]
    puller.transfer.want(RECORD, 0.0)
    [begin] = puller.transfer.phases.reserved(RECORD.root, NEW, 0.0, OLD)
    assert begin == BeginPartial(RECORD, NEW, OLD.root)


def test_only_one_chunk_at_a_time_is_tried_after_a_failure() -> None:
    compression, receiver = Compression(), bytes(16)

    def tried(index: int) -> bool:
        return compression.grant((receiver, 1, index), bytes(32), CHUNK, True, True)[0]

    assert tried(0)
    compression.left((receiver, 1, 0), CHUNK)
    assert [index for index in range(1, 10) if tried(index)] == [2]
    compression.left((receiver, 1, 2), 10)
    assert tried(10) and tried(11)
