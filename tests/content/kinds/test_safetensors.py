"""A safetensors file has exactly the size that its header states, or it is refused."""

import json
from pathlib import Path

import numpy as np
import pytest

from ringgossip.content.kinds import models
from ringgossip.errors import ArtifactRefused
from tests.helpers.facts import says


def saved(path: Path) -> Path:
    """Save a small file with the library itself."""
    numpy = pytest.importorskip("safetensors.numpy")
    tensors = {"weight": np.arange(1000.0), "bias": np.zeros(7, np.float32), "none": np.zeros((0, 3))}
    numpy.save_file(tensors, path, metadata={"note": json.dumps({"data_offsets": [0, 10**9]})})
    return path


def test_a_whole_file_is_accepted_without_a_note(tmp_path: Path) -> None:
    path = saved(tmp_path / "model.safetensors")
    assert models.inspect_source(path).warnings == ()
    assert models.check_arrival(path) is None


def test_a_file_without_tensors_is_whole(tmp_path: Path) -> None:
    path = tmp_path / "empty.safetensors"
    path.write_bytes((8).to_bytes(8, "little") + b"{}      ")
    assert models.inspect_source(path).warnings == ()


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda whole: whole[:-1], "its header needs"),
        (lambda whole: whole + b"0", "its header needs"),
        (lambda whole: whole[:100], "its header needs"),
        (lambda whole: whole[:9], "its header needs"),
    ],
)
def test_a_file_of_another_size_is_refused(tmp_path: Path, change, reason: str) -> None:
    path = saved(tmp_path / "model.safetensors")
    path.write_bytes(change(path.read_bytes()))
    with pytest.raises(ArtifactRefused, match=f"not a complete checkpoint: .*{reason}"):
        models.inspect_source(path)
    assert reason in str(models.check_arrival(path))


def test_tensorflow_shard_whose_ninth_byte_is_a_brace_is_accepted(tmp_path: Path) -> None:
    path = tmp_path / "model.ckpt-1000.data-00000-of-00001"
    path.write_bytes((1000).to_bytes(8, "little") + b'{"' + np.arange(1000.0).tobytes())
    models.inspect_source(path)
    assert models.check_arrival(path) is None


def test_the_name_alone_makes_no_safetensors_file(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    path.write_bytes(b"version https://git-lfs.github.com/spec/v1")
    assert says(models.inspect_source(path).warnings[0], "not a safetensors file ... unchecked")
