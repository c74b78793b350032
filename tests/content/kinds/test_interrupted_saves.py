"""The remains of interrupted saves of torch, pickle and NumPy."""

import pickle
import zipfile
from io import BytesIO
from random import Random

import pytest

from tests.helpers.formats import is_truncated


class Pickler(pickle.Pickler):
    def persistent_id(self, value):
        return ("storage", float, str(value.start), "cpu", 1000) if isinstance(value, range) else None


def archive(members: dict[str, bytes]) -> bytes:
    with zipfile.ZipFile(result := BytesIO(), "w") as file:
        for name, content in (members | {"version": b"3\n"}).items():
            file.writestr(f"model/{name}", content)
    return result.getvalue()


@pytest.mark.parametrize("protocol", [2, 5])
@pytest.mark.parametrize("written", [0, 299, 300])
def test_torch_archive_needs_each_tensor_that_it_names(protocol, written):
    Pickler(index := BytesIO(), protocol).dump({str(1000 + key): range(key, key) for key in range(300)})
    members = {"data.pkl": index.getvalue()} | {f"data/{key}": b"w" for key in range(written)}
    assert is_truncated(archive(members)) == (written < 300)


def test_torch_archive_needs_an_index_but_other_zips_do_not():
    assert is_truncated(archive({})) and not is_truncated(archive({"weights.h5": b"w"}))


@pytest.mark.parametrize("protocol", [2, 3, 4, 5])
def test_pickle_needs_its_end_whatever_follows(protocol):
    whole = pickle.dumps({"weights": b"w" * 300, "type": float, "step": 10**30}, protocol)
    assert not is_truncated(whole) and not is_truncated(whole + b"tensors")
    prefixes = [whole[:length] for length in range(20, len(whole)) if whole[length - 1 : length] != b"."]
    assert all(is_truncated(prefix) and is_truncated(prefix.ljust(len(whole), b"\0")) for prefix in prefixes)


def test_safetensors_header_is_no_pickle():
    assert not is_truncated((0x280).to_bytes(8, "little") + b"{}".ljust(0x280))


def test_garbage_names_no_tensors():
    for seed in range(500):
        assert not is_truncated(archive({"data.pkl": Random(seed).randbytes(200)}))


def test_array_needs_the_size_that_its_header_states():
    header = b"{'descr': '<f4', 'fortran_order': False, 'shape': (10,)}\n"
    whole = b"\x93NUMPY\1\0" + len(header).to_bytes(2, "little") + header + bytes(40)
    assert is_truncated(whole[:-1]) and not is_truncated(whole) and not is_truncated(whole + whole)


def test_torch_file_without_a_zip_needs_each_storage_once():
    first = b"(U\7storageq\0ctorch\nFloatStorage\nq\1U\1aU\3cpuK\12Ntq\2Q"
    again = b"(h\0h\1U\1aU\3cpuK\12NtQ"
    head = b"".join(pickle.dumps(value, 2) for value in (0x1950A86A20F9469CFC6C, 1001, {}))
    index = b"\x80\2(" + first + again + again.replace(b"\1a", b"\1b") + b"l."
    whole = head + index + pickle.dumps(["a", "b"], 2) + bytes(2 * (8 + 40))
    assert is_truncated(whole[:-1]) and not is_truncated(whole)
