"""Which chunks of a save get their frames while it is hashed."""

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.weights import floats
from ringgossip.weights.frame_files import FrameFiles
from ringgossip.weights.save_encoder import SaveEncoder
from tests.helpers.floats import trained, versions

CHUNK = 1 << 16
ROOT = b"r" * 32
OLD, SPARSE = trained(0, CHUNK), trained(1, CHUNK)
DENSE = versions(CHUNK, 2, step=1e-3)[1]


def encode(folder, chunks, base_count):
    """Return the frame of each chunk, and the chunks of the base that were read."""
    frames, reads = FrameFiles(folder), []
    base = Manifest(base_count * CHUNK, CHUNK, hash_bytes(OLD) * base_count)
    encoder = SaveEncoder(base, lambda index: reads.append(index) or memoryview(OLD), frames)
    for index, chunk in enumerate(chunks):
        encoder.add(index, memoryview(chunk), hash_bytes(chunk))
    assert not frames.has(ROOT, 0, hash_bytes(OLD))
    encoder.finish(ROOT)
    return [frames.get(ROOT, index, hash_bytes(OLD)) for index in range(len(chunks))], reads


def test_only_a_chunk_with_few_changes_gets_a_frame(tmp_path):
    (frame, *others), reads = encode(tmp_path / "frames", [SPARSE, OLD, DENSE, SPARSE], base_count=3)
    assert floats.decode(memoryview(frame), CHUNK, lambda _: OLD) == SPARSE
    assert (others, reads) == ([None, None, None], [0, 2])


def test_base_of_an_optimizer_is_hardly_read_and_the_model_behind_it_is_encoded(tmp_path):
    frames, reads = encode(tmp_path / "frames", [DENSE] * 500 + [SPARSE] * 100, base_count=600)
    assert len([index for index in reads if index < 500]) < 20
    assert all(frames[564:])
