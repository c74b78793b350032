"""The part of a folder that is left by `exclude`, and the thin copy from which it is delivered."""

from io import BytesIO
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from ringgossip.content.chunks import hash_stream
from ringgossip.content.folders import Entry, Listing
from ringgossip.content.manifest import Manifest
from ringgossip.folders.writing.parts import root_of_part
from ringgossip.storage.files.appending import Chunks

CHUNK = 4096
FILES = st.lists(
    st.tuples(st.sampled_from([0, 1, 3000, CHUNK, 7000, 3 * CHUNK]), st.booleans()), min_size=1, max_size=6
)


def stream_of(listing: Listing) -> bytes:
    data = [Random(entry.path).randbytes(entry.size) for entry in listing.entries] + [listing.packed]
    return b"".join(data[file][at : at + length] for file, at, length in listing.parts(0, listing.size))


def manifest_of(stream: bytes) -> Manifest:
    return Manifest(len(stream), CHUNK, hash_stream(BytesIO(stream), len(stream), CHUNK))


@given(FILES)
def test_root_of_a_part_is_that_of_its_own_stream_and_needs_no_skipped_chunk(files) -> None:
    whole = Listing((Entry(f"file{number}", size) for number, (size, _) in enumerate(files)), CHUNK)
    skipped = {number for number, (_, is_skipped) in enumerate(files) if is_skipped}
    gaps = whole.lacking(skipped).gaps
    stream = stream_of(whole)

    def read(index: int) -> memoryview:
        assert gaps is None or not gaps.chunks >> index & 1
        return memoryview(stream)[index * CHUNK : (index + 1) * CHUNK]

    part = whole.without(lambda path: int(path.removeprefix("file")) in skipped)
    assert (
        root_of_part(part, whole, Chunks(manifest_of(stream), read))
        == manifest_of(stream_of(part)).root.hex()
    )
