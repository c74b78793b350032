"""Which encoding a sender picks for a chunk, and which cached bodies it passes on."""

import io
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest

from ringgossip.content import chunks
from ringgossip.net.buffers import BufferPool
from ringgossip.net.compressed_chunks import CompressedChunks
from ringgossip.net.outbox import Body, Outbox
from ringgossip.protocol.core import SendChunk
from ringgossip.weights import floats
from ringgossip.weights.floats import Mode
from tests.helpers.floats import mode_of, trained, versions

MIB = 2**20
ZSTD = SendChunk(bytes(16), 1, bytes(32), 0, MIB, compress=True, base=b"b" * 32)
FLOATS = replace(ZSTD, tries_floats=True, small_above=0.1)


@dataclass
class Older:
    base: bytes | None
    related: bool = True

    def find_chunk(self, hash_: bytes, root: bytes, index: int, related_only: bool = False):
        return None if self.base is None or (related_only and not self.related) else memoryview(self.base)

    def find_neighbour(self, hash_: bytes, root: bytes, index: int, distance: int) -> None:
        return None

    def keep_delta(self, *_) -> bool:
        return False


def sent(chunk: SendChunk, new: bytes, older: Older, cache: CompressedChunks | None = None) -> bytes:
    cache = cache or CompressedChunks()
    return cache.get(chunk) or cache.make(chunk, memoryview(new), older) or new


def test_cached_floats_also_go_to_other_links() -> None:
    (old, new), cache = versions(MIB), CompressedChunks()
    frame = sent(ZSTD, new, Older(old), cache)
    body = sent(FLOATS, new, Older(old), cache)
    assert chunks.looks_compressed(memoryview(frame)) and mode_of(body) is Mode.SMALL
    assert cache.get(ZSTD) == cache.get(FLOATS) == body


def test_floats_against_an_unrelated_base_are_not_cached() -> None:
    (old, new), cache = versions(MIB), CompressedChunks()
    assert mode_of(sent(FLOATS, new, Older(old, related=False), cache)) is Mode.SMALL
    assert mode_of(sent(replace(FLOATS, related_only=True), new, Older(old, False), cache)) is Mode.ALONE


@pytest.mark.parametrize("moved", [0, 8, 100_000])
@pytest.mark.parametrize("changes", [100, 30_000])
def test_sparse_update_is_never_larger_with_floats(changes: int, moved: int) -> None:
    old, draw = versions(MIB)[0], random.Random(0)
    new = bytearray(bytes(moved) + old)[:MIB]
    for at in draw.sample(range(0, MIB, 4), changes):
        new[at : at + 4] = draw.randbytes(4)
    cache = CompressedChunks()
    frame = sent(ZSTD, bytes(new), Older(old), cache)
    assert len(sent(FLOATS, bytes(new), Older(old))) <= len(frame) < MIB / 2
    assert len(sent(FLOATS, bytes(new), Older(None), cache)) <= len(frame), "a relay without the base"


@pytest.mark.parametrize("width", [2, 4])
def test_dense_update_is_not_first_made_as_a_frame(width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = versions(MIB, width, step=1e-4)
    monkeypatch.setattr("ringgossip.weights.encodings.compress", None)
    assert mode_of(sent(FLOATS, new, Older(old))) is Mode.SMALL


@pytest.mark.parametrize("width", [2, 4])
def test_moved_weights_beside_dense_ones_are_still_found(width: int) -> None:
    old, new = versions(MIB, width, step=1e-4)
    mixed = new[: MIB // 3] + old[MIB // 3 - 8192 : -8192]
    assert len(sent(FLOATS, mixed, Older(old))) < MIB / 3


@pytest.mark.parametrize("start", [b"RGF\x01", bytes.fromhex("28b52ffd")])
def test_cached_chunk_that_only_looks_encoded_is_sent_intact(start: bytes) -> None:
    content, cache = start + random.Random(0).randbytes(MIB - 4), CompressedChunks()
    cache.keep(ZSTD.root, 0, ZSTD.base, content)
    workers = SimpleNamespace(submit=lambda work, done, failed: done(work()))
    outbox = Outbox(None, workers, BufferPool(2 * MIB), lambda: None, cache)
    outbox.add(ZSTD)
    assert bytes(outbox.take().data) == content


def test_requests_at_one_moment_share_an_encoding() -> None:
    old, new = versions(MIB)
    reads = []

    class Reader(Older):
        def find_delta(self, *_) -> None:
            return None

        def read_pair(self, *_) -> None:
            return None

        def read_chunk(self, root: bytes, index: int, into: memoryview) -> memoryview:
            reads.append(index)
            return memoryview(new)

    outbox = Outbox(Reader(old), None, BufferPool(MIB), lambda: None, CompressedChunks())
    with ThreadPoolExecutor(8) as threads:
        bodies = set(threads.map(lambda _: bytes(outbox.read(Body(FLOATS, MIB), memoryview(b""))), range(8)))
    assert reads == [0] and list(map(mode_of, bodies)) == [Mode.SMALL]


@pytest.mark.parametrize(
    ("small_above", "has_base", "mode"),
    [(1.0, True, Mode.FAST), (0.0, True, Mode.SMALL), (0.0, False, Mode.FAST)],
)
def test_stored_delta_is_encoded_again_only_for_a_link_that_gains(small_above, has_base, mode) -> None:
    old, new = trained(0, MIB), trained(1, MIB)

    class Reader(Older):
        def find_delta(self, *_) -> bytes | None:
            return floats.encode_if_sparse(memoryview(new), old)

        def read_pair(self, root: bytes, index: int, base: bytes, into: memoryview) -> memoryview | None:
            into[:] = new
            return memoryview(old) if has_base else None

    outbox = Outbox(Reader(old), None, BufferPool(MIB), lambda: None, CompressedChunks())
    body = Body(replace(FLOATS, small_above=small_above), MIB)
    assert mode_of(bytes(outbox.read(body, memoryview(bytearray(MIB))))) is mode


def test_span_that_only_looks_encoded_is_not_taken_for_its_first_chunk() -> None:
    cache = CompressedChunks()
    cache.keep(ZSTD.root, 0, ZSTD.base, bytes.fromhex("28b52ffd") + bytes(ZSTD.length))
    assert cache.get(ZSTD) is None


@pytest.fixture(scope="module")
def checkpoints() -> list[dict]:
    """Return a network's weights after 100 AdamW steps, and after 100, 20 and 1 more at falling rates."""
    torch = pytest.importorskip("torch")
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # Several threads are many times slower on a busy machine.
    with torch.random.fork_rng():
        torch.manual_seed(0)
        layers = torch.nn.Linear(64, 512), torch.nn.Linear(512, 256), torch.nn.Linear(256, 8)
        network = torch.nn.Sequential(layers[0], torch.nn.ReLU(), layers[1], torch.nn.ReLU(), layers[2])
        optimizer, found = torch.optim.AdamW(network.parameters()), []
        for steps, rate in ((100, 1e-3), (100, 1e-3), (20, 1e-4), (1, 2e-5)):
            optimizer.param_groups[0]["lr"] = rate
            for batch in torch.randn(steps, 16, 64):
                torch.nn.functional.mse_loss(network(batch), batch[:, :8]).backward()
                optimizer.step()
                optimizer.zero_grad()
            found.append({name: tensor.clone() for name, tensor in network.state_dict().items()})
    torch.set_num_threads(threads)
    return found


def files(checkpoints: list[dict], dtype: str, form: str) -> Iterator[bytes]:
    torch = pytest.importorskip("torch")
    for checkpoint in checkpoints:
        tensors = {name: tensor.to(getattr(torch, dtype)) for name, tensor in checkpoint.items()}
        if form == "safetensors":
            yield pytest.importorskip("safetensors.torch").save(tensors)
        else:
            torch.save(tensors, file := io.BytesIO())
            yield file.getvalue()


@pytest.mark.parametrize("form", ["torch", "safetensors"])
@pytest.mark.parametrize(
    ("dtype", "limits"), [("float32", (0.85, 0.78, 0.65, 0.45)), ("bfloat16", (0.70, 0.53, 0.27, 0.04))]
)
@pytest.mark.slow
def test_share_of_a_checkpoint_that_is_sent(checkpoints: list[dict], dtype: str, limits: tuple, form: str):
    saved = list(files(checkpoints, dtype, form))
    shares = [len(sent(FLOATS, new, Older(old))) / len(new) for old, new in zip([None, *saved], saved)]
    assert all(share <= limit for share, limit in zip(shares, limits, strict=True)), shares
