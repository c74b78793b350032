"""Files as the real libraries write them. A test is skipped if its library is missing."""

import base64
import gzip
import json
import pickle
import tarfile
import zipfile
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest

from ringgossip.content.kinds import Verdict
from ringgossip.content.kinds.formats import judge

WEIGHTS = np.random.default_rng(0).random((16, 256), np.float32)


def verdict_of(content: bytes, suffix: str = "") -> Verdict:
    return judge(BytesIO(content), len(content), suffix).verdict


def is_truncated(content: bytes, suffix: str = "") -> bool:
    return verdict_of(content, suffix) is Verdict.TRUNCATED


def write_gguf(
    path: Path, last: Any = WEIGHTS, last_type: Any = None, alignment: int = 32, **how: Any
) -> None:
    writer = pytest.importorskip("gguf").GGUFWriter(path, "llama", **how)
    writer.add_custom_alignment(alignment)
    writer.add_token_list(["a", "", "token"])
    writer.add_array("nested", [[1, 2], [3]])
    writer.add_tensor("first", WEIGHTS[0, :3])
    writer.add_tensor("last", last, raw_dtype=last_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def write_onnx(path: Path, **how: Any) -> None:
    onnx = pytest.importorskip("onnx")
    node = onnx.helper.make_node("Identity", ["w"], ["y"])
    graph = onnx.helper.make_graph([node], "main", [], [], [onnx.numpy_helper.from_array(WEIGHTS, "w")])
    onnx.save(onnx.helper.make_model(graph, producer_name="pytorch"), path, **how)


def write_parquet(path: Path, **how: Any) -> None:
    table = pytest.importorskip("pyarrow").table({"x": WEIGHTS.ravel()})
    pytest.importorskip("pyarrow.parquet").write_table(table, path, row_group_size=2000, **how)


def write_encrypted_parquet(path: Path, plaintext_footer: bool = False) -> None:
    encryption = pytest.importorskip("pyarrow.parquet.encryption")

    class Keys(encryption.KmsClient):
        def wrap_key(self, key: bytes, master: str) -> bytes:
            return base64.b64encode(key)

    settings = encryption.EncryptionConfiguration(
        footer_key="footer", column_keys={"column": ["x"]}, plaintext_footer=plaintext_footer
    )
    factory = encryption.CryptoFactory(lambda _: Keys())
    properties = factory.file_encryption_properties(encryption.KmsConnectionConfig(), settings)
    write_parquet(path, encryption_properties=properties)


def write_hdf5(path: Path, **how: Any) -> None:
    with pytest.importorskip("h5py").File(path, "w", **how) as file:
        file["weights"] = WEIGHTS


def write_torch(path: Path, **how: Any) -> None:
    torch = pytest.importorskip("torch")
    torch.save({"weights": torch.from_numpy(WEIGHTS)}, path, **how)


def write_tar(path: Path) -> None:
    member = tarfile.TarInfo("weights")
    member.size = WEIGHTS.nbytes
    with tarfile.open(path, "w") as archive:
        archive.addfile(member, BytesIO(WEIGHTS.tobytes()))


def write_zip_of_zips(path: Path) -> None:
    np.savez(inner := BytesIO(), WEIGHTS[0])
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("inner.npz", inner.getvalue())
        archive.writestr("weights", WEIGHTS.tobytes())


def write_safetensors(path: Path, **how: Any) -> None:
    pytest.importorskip("safetensors.numpy").save_file({"weights": WEIGHTS}, path, **how)


WRITERS: dict[str, Callable[[Path], object]] = {
    "model.gguf": write_gguf,
    "aligned.gguf": lambda path: write_gguf(path, alignment=4096),
    "big-endian.gguf": lambda path: write_gguf(path, endianess=pytest.importorskip("gguf").GGUFEndian.BIG),
    "model.onnx": write_onnx,
    "table.parquet": write_parquet,
    "encrypted.parquet": write_encrypted_parquet,
    "signed.parquet": lambda path: write_encrypted_parquet(path, plaintext_footer=True),
    "model.safetensors": write_safetensors,
    "metadata.safetensors": lambda path: write_safetensors(path, metadata={"format": "pt"}),
    "model.pt": write_torch,
    "legacy.pt": lambda path: write_torch(path, _use_new_zipfile_serialization=False),
    "legacy-4.pt": lambda path: write_torch(path, _use_new_zipfile_serialization=False, pickle_protocol=4),
    "model.h5": write_hdf5,
    "latest.h5": lambda path: write_hdf5(path, libver="latest"),
    "array.npy": lambda path: np.save(path, WEIGHTS),
    "objects.npy": lambda path: np.save(path, np.array([{"row": row} for row in range(300)])),
    "arrays.npz": lambda path: np.savez_compressed(path, WEIGHTS, WEIGHTS),
    "data.zip": write_zip_of_zips,
    "shard.tar": write_tar,
    "rows.gz": lambda path: path.write_bytes(gzip.compress(WEIGHTS.tobytes())),
    "model.pkl": lambda path: path.write_bytes(pickle.dumps({"weights": b"w" * 9000})),
    "model.json": lambda path: path.write_text(json.dumps({"weights": WEIGHTS[0].tolist()}, indent=1)),
    "model.msgpack": lambda path: path.write_bytes(msgpack.packb({"weights": WEIGHTS.tobytes()})),
}


def written(folder: Path, name: str) -> bytes:
    """Write one of `WRITERS` into a folder, and return its bytes."""
    WRITERS[name](folder / name)
    return (folder / name).read_bytes()
