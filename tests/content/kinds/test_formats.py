"""`judge` finds the truncated files of real libraries, and never calls a whole file truncated."""

import gzip
import io
import json
import pickle
import struct
import zipfile
from pathlib import Path
from random import Random

import msgpack
import numpy as np
import pytest

from ringgossip.content.kinds import Verdict, inspect_source
from ringgossip.content.kinds.formats import judge
from tests.helpers.formats import (
    WEIGHTS,
    WRITERS,
    is_truncated,
    verdict_of,
    write_gguf,
    write_hdf5,
    write_onnx,
    written,
)

EACH_FILE = pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] * name.endswith(".pt")) for name in WRITERS]
)
WITHOUT_SIGNATURE = (".json", ".msgpack")


def lengths(name: str, whole: bytes) -> list[int]:
    """Return where to cut a file: behind its signature, and before its padding."""
    first, last = (265, 512 + WEIGHTS.nbytes) if name.endswith(".tar") else (30, len(whole) - 1)
    everywhere = {*range(first, 600), *range(first, last, 61), *range(last - 200, last + 1)}
    return sorted(everywhere - {undetectable_length(name, whole)})


def undetectable_length(name: str, whole: bytes) -> int | None:
    match Path(name).suffix:
        case ".onnx":
            return whole.rindex(b"\x42\x02\x10")  # A message may end with its graph.
        case ".pkl":
            return whole.index(b".") + 1  # This byte looks like the end.
        case ".zip":
            return whole.index(b"PK\5\6") + 22  # The inner zip ends here.
    return None


@EACH_FILE
def test_whole_file_is_never_truncated(tmp_path, name):
    whole, suffix = written(tmp_path, name), Path(name).suffix
    expected = Verdict.UNKNOWN if suffix in (".json", ".pkl") else Verdict.WHOLE
    assert verdict_of(whole, suffix) is expected
    assert not is_truncated(whole)


@EACH_FILE
def test_file_is_truncated_wherever_it_is_cut(tmp_path, name):
    whole, suffix = written(tmp_path, name), Path(name).suffix
    assert [length for length in lengths(name, whole) if not is_truncated(whole[:length], suffix)] == []


@EACH_FILE
def test_truncated_file_is_found_under_any_name(tmp_path, name):
    whole = written(tmp_path, name)
    assert is_truncated(whole[: len(whole) // 2], ".best") != name.endswith(WITHOUT_SIGNATURE)


@EACH_FILE
def test_damage_raises_nothing(tmp_path, name):
    whole, random = written(tmp_path, name), Random(0)
    for _ in range(100):
        content = bytearray(whole)
        at = random.choice([random.randrange(4, 300), random.randrange(len(whole) - 300, len(whole))])
        content[at : at + 8] = random.choice([random.randbytes(8), b"\xff" * 8, bytes(8)])
        (tmp_path / name).write_bytes(content)
        with (tmp_path / name).open("rb") as file:
            verdict, flaw = judge(file, len(content), Path(name).suffix)
        assert bool(flaw) == (verdict is Verdict.TRUNCATED)


@pytest.mark.parametrize("suffix", [".parquet", ".onnx", ".gguf", ".pt", ".npy", ".tar"])
def test_empty_file_is_truncated_if_its_format_has_a_signature(suffix):
    assert is_truncated(b"", suffix)


@pytest.mark.parametrize("suffix", ["", ".txt", ".jsonl", ".json", ".bin", ".distcp"])
def test_other_empty_files_pass(suffix):
    assert not is_truncated(b"", suffix)


STATE = {
    "log": [{"loss": 0.5, "text": "a {b} [c]"}, {"loss": float("nan"), "done": True}],
    "best": {"step": [1]},
}


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("value", [STATE, [STATE, [STATE]], [1e-5, [0.25], 0.5], [None, [True], "ü"]])
def test_json_is_truncated_also_after_an_inner_bracket(value, indent, encoding):
    whole = json.dumps(value, indent=indent, ensure_ascii=False).encode(encoding)
    assert [length for length in range(13, len(whole)) if not is_truncated(whole[:length], ".json")] == []
    assert not is_truncated(whole, ".json")


LOOKALIKES = {
    "parents.csv": b"PARENT_ID,CHILD_ID\n1,2\n",
    "regions.tsv": b"PAR1\tchrX\t10001\t2781479\n",
    "notes.txt": b"GGUF is a format for models.\n",
    "spanish.txt": b"va a gustar mucho".rjust(268) + b"\n",
    "pointer.parquet": b"version https://git-lfs.github.com/spec/v1\n",
    "pointer.onnx": b"version https://git-lfs.github.com/spec/v1\n",
    "records": struct.pack("<Q", 99) + b'{"game": {"moves": [',
    "growing.json": b'{"loss": 1}\n{"lo',
    "long-lines.json": json.dumps({"text": "x" * 100_000}).encode() + b'\n{"te',
    "commented.json": b'{"lr": 1}\n// a comment\n',
    "commented-inside.json": b'{"lr": 1, /* a comment */ "betas": [0.9, 0.99]}',
    "diverged.json": b'{"loss": NaN, "name": "caf\xc3\xa9"}',
    "trace.json": b'[\n{"ph": "B"},\n{"ph": "E"},\n',
    "log.json": b"[2027-01-08 12:00] started\n[2027",
    "growing.pkl": pickle.dumps({"step": 1}) + pickle.dumps({"step": 2})[:-3],
    "growing.msgpack": msgpack.packb({"step": 1}) + msgpack.packb({"step": 2})[:-3],
    "other.msgpack": b"\xc1",
    "signed.gz": gzip.compress(b"rows") + b"signature",
    "version-1.gguf": b"GGUF" + struct.pack("<III", 1, 9, 9),
    "zeros.bin": bytes(4096),
}


@pytest.mark.parametrize("name", LOOKALIKES)
def test_file_that_only_resembles_a_truncated_one_passes(name):
    assert not is_truncated(LOOKALIKES[name], Path(name).suffix)


@pytest.mark.parametrize(
    "start", [b"", b"\x80\2", b"\x80\4", b"\x08\x08", b"\x08\x08\x12", b"PAR", struct.pack("<qc", 1000, b"{")]
)
def test_raw_tensors_pass_whatever_their_first_bytes(start):
    random = Random(0)
    assert not any(is_truncated(start + random.randbytes(300), ".bin") for _ in range(3000))


def test_zip_may_have_a_signature_after_its_end(tmp_path):
    assert not is_truncated(written(tmp_path, "arrays.npz") + b"signature")


def test_gzip_needs_the_end_of_its_last_member():
    members = [gzip.compress(Random(size).randbytes(size)) for size in range(16_340, 16_380)]
    for first in members:  # One of them ends at each offset near that of a read.
        assert verdict_of(first + members[0]) is Verdict.WHOLE and is_truncated(first + members[0][:-1])


def test_row_of_zips_needs_the_end_of_the_last(tmp_path):
    archive = written(tmp_path, "arrays.npz")
    assert not is_truncated(archive + archive) and is_truncated(archive + archive[:1000])


@pytest.mark.parametrize("array", [WEIGHTS, np.array([{"row": row} for row in range(300)])])
def test_npz_that_was_closed_after_an_interrupt_is_truncated(array):
    np.save(content := io.BytesIO(), array)
    with zipfile.ZipFile(result := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("whole.npy", content.getvalue())
        archive.writestr("last.npy", content.getvalue()[:1000])
    assert is_truncated(result.getvalue())


def test_gguf_needs_its_last_tensor_in_every_type(tmp_path):
    gguf, path = pytest.importorskip("gguf"), tmp_path / "model.gguf"
    unknown = []
    for last_type, (_, block_bytes) in gguf.GGML_QUANT_SIZES.items():
        write_gguf(path, np.ones((32, block_bytes), np.uint8), last_type)
        whole = path.read_bytes()
        assert not is_truncated(whole) and is_truncated(whole[: -32 * block_bytes])
        if not is_truncated(whole[:-1]):
            unknown.append(last_type.value)
    assert all(number == 9 or number > 41 for number in unknown)


def test_gguf_of_a_later_type_passes(tmp_path):
    whole = written(tmp_path, "model.gguf")
    shape = b"last" + struct.pack("<IQQ", 2, 256, 16)
    later = whole.replace(shape + struct.pack("<I", 0), shape + struct.pack("<I", 999))
    assert verdict_of(later[: -WEIGHTS.nbytes + 32]) is Verdict.UNKNOWN


def gguf_with(tensor_type: int, row_bytes: int, rows: list[int], extra_bytes: int = 0) -> bytes:
    """Return a GGUF file with a tensor for each of these counts of rows, which have 256 elements."""
    table = data = b""
    for count in rows:
        data += bytes(-len(data) % 32)
        table += struct.pack("<Q1sIQQIQ", 1, b"t", 2, 256, count, tensor_type, len(data))
        data += b"\1" * (count * row_bytes + extra_bytes)
    head = b"GGUF" + struct.pack("<IQQ", 3, len(rows), 0) + table
    return head + bytes(-len(head) % 32) + data


@pytest.mark.parametrize(("tensor_type", "row_bytes"), [(40, 144), (41, 36)], ids=["NVFP4", "Q1_0"])
def test_gguf_needs_the_last_byte_of_a_recent_type(tensor_type, row_bytes):
    whole = gguf_with(tensor_type, row_bytes, [512])
    assert verdict_of(whole) is Verdict.WHOLE and is_truncated(whole[:-1])


@pytest.mark.parametrize("tensor_type", [999, 40], ids=["unknown", "of a fork"])
@pytest.mark.parametrize("extra_bytes", [0, 32])
def test_gguf_shows_the_size_of_another_type_by_its_other_tensors(tensor_type, extra_bytes):
    whole = gguf_with(tensor_type, 50, [511, 4096], extra_bytes)
    assert verdict_of(whole) is Verdict.UNKNOWN
    assert is_truncated(whole[: -50 * 4096 // 40])


def test_each_part_of_a_split_gguf_is_whole(tmp_path):
    write_gguf(tmp_path / "model.gguf", split_max_tensors=1, small_first_shard=True)
    assert [verdict_of(part.read_bytes()) for part in tmp_path.iterdir()] == [Verdict.WHOLE] * 3


def test_gguf_whose_header_is_still_zeros_is_truncated():
    assert is_truncated(bytes(4096) + WEIGHTS.tobytes(), ".gguf")


def test_onnx_with_external_data_is_whole(tmp_path):
    write_onnx(tmp_path / "model.onnx", save_as_external_data=True, location="model.onnx.data")
    assert verdict_of((tmp_path / "model.onnx").read_bytes(), ".onnx") is Verdict.WHOLE
    assert verdict_of((tmp_path / "model.onnx.data").read_bytes(), ".data") is Verdict.UNKNOWN


@pytest.mark.parametrize("libver", ["earliest", "latest"])
def test_members_of_an_hdf5_family_pass(tmp_path, libver):
    write_hdf5(tmp_path / "part-%d.h5", driver="family", memb_size=8192, libver=libver)
    assert not is_truncated((tmp_path / "part-0.h5").read_bytes(), ".h5")


def test_hdf5_that_is_open_must_be_flushed(tmp_path):
    with pytest.importorskip("h5py").File(path := tmp_path / "model.h5", "w", libver="latest") as file:
        file["weights"] = np.ones(1 << 20)
        assert is_truncated(path.read_bytes())
        file.flush()
        assert not is_truncated(path.read_bytes())


class CountingFile(io.BufferedReader):
    bytes_read = 0

    def read(self, length=-1):
        data = super().read(length)
        self.bytes_read += len(data)
        return data


@pytest.mark.parametrize("name", [name for name in WRITERS if not name.endswith((".pt", ".json"))])
def test_little_of_a_large_file_is_read(tmp_path, name):
    whole = written(tmp_path, name)
    with (tmp_path / name).open("r+b") as file:
        file.truncate(len(whole) // 2)
        file.truncate(10**10)
    with CountingFile(io.FileIO(tmp_path / name)) as file:
        judge(file, 10**10, Path(name).suffix)
    assert file.bytes_read < 1 << 20


def test_publish_accepts_a_truncated_model_with_a_note(tmp_path):
    whole = written(tmp_path, "model.gguf")
    assert inspect_source("models", tmp_path / "model.gguf").warnings == ()
    (tmp_path / "model.gguf").write_bytes(whole[:-1])
    assert "truncated GGUF" in inspect_source("models", tmp_path / "model.gguf").warnings[0]


@pytest.mark.parametrize(
    ("name", "is_refused"),
    [
        ("train.gz.aa", False),
        ("train.gz.001", False),
        ("train.gz", True),
        ("step-001", True),
        ("a.gz.1", True),
    ],
)
def test_first_part_of_a_split_file_is_not_truncated(name, is_refused):
    part = gzip.compress(bytes(range(256)) * 100)[:-20]
    assert bool(judge(io.BytesIO(part), len(part), name).flaw) is is_refused


def test_flushed_gzip_log_is_not_truncated():
    with gzip.open(file := io.BytesIO(), "wb") as log:
        log.write(b'{"loss": 1}\n')
        log.flush()
        assert not judge(io.BytesIO(file.getvalue()), file.tell(), "log.jsonl.gz").flaw
