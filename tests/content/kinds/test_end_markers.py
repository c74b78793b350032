"""Files that are truncated, in formats other than zips and pickles."""

import gzip
import json
import tarfile
from io import BytesIO
from random import Random

import msgpack
import pytest

from ringgossip.content.kinds.end_markers import lacks_end

WEIGHTS = Random(0).randbytes(20_000)


def is_truncated(content: bytes, suffix: str = "") -> bool:
    return lacks_end(BytesIO(content), len(content), suffix)


def tar() -> bytes:
    member = tarfile.TarInfo("weights")
    member.size = len(WEIGHTS)
    with tarfile.open(fileobj=(result := BytesIO()), mode="w") as archive:
        archive.addfile(member, BytesIO(WEIGHTS))
    return result.getvalue()


def hdf5(end: int, is_open: bool = False) -> bytes:
    return b"\x89HDF\r\n\x1a\n" + bytes([2, 8, 8, is_open]) + bytes(16) + end.to_bytes(8, "little") + WEIGHTS


WHOLE = {
    ".h5": hdf5(36 + len(WEIGHTS)),
    ".nemo": tar(),
    ".gz": gzip.compress(WEIGHTS),
    ".json": json.dumps({"weights": list(WEIGHTS)}, indent=1).encode() + b"\n",
    ".msgpack": msgpack.packb({"weights": WEIGHTS}),
}


@pytest.mark.parametrize("suffix", WHOLE)
def test_only_a_truncated_file_lacks_its_end(suffix):
    assert is_truncated(WHOLE[suffix][:8192], suffix) and not is_truncated(WHOLE[suffix], suffix)


def test_hdf5_that_was_not_closed_must_be_flushed():
    assert is_truncated(hdf5(2048, is_open=True)) and not is_truncated(hdf5(36 + len(WEIGHTS), is_open=True))


def test_json_lines_and_unknown_content_pass():
    assert not is_truncated(b'{"loss": 1}\n{"lo', ".json")
    assert not is_truncated(WHOLE[".gz"] + b"signature") and not is_truncated(b"\xc1", ".msgpack")
