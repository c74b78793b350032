"""Every format that real torch saves can be published and loaded from a replica."""

import struct
import zipfile
from pathlib import Path
from typing import Any

import pytest

from ringgossip.cli.demo.data import write_checkpoint
from ringgossip.content.kinds import models
from ringgossip.errors import ArtifactRefused
from tests.helpers.cluster import Cluster


@pytest.fixture(scope="module")
def torch() -> Any:
    # Not at the top: every worker collects every file, and torch takes seconds to import.
    return pytest.importorskip("torch")


def saved(torch: Any, way: str, path: Path) -> Path:
    """Save a small model in the format `way`."""
    module = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4))
    if way == "state_dict":
        torch.save(module.state_dict(), path)
    elif way == "module":
        torch.save(module, path)
    elif way == "no_crc32":
        from torch.utils.serialization import config

        with config.patch("save.compute_crc32", False):
            torch.save(module.state_dict(), path)
    elif way == "skip_data":
        with torch.serialization.skip_data():
            torch.save({"weight": torch.ones(5)}, path)
    elif way == "legacy":
        torch.save(module.state_dict(), path, _use_new_zipfile_serialization=False)
    else:
        path = path.with_suffix(".pt2")
        torch.export.save(torch.export.export(module.eval(), (torch.ones(2, 3),)), path)
    return path


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("way", "said"),
    [
        ("state_dict", ""),
        ("module", ""),
        ("export", ""),
        ("no_crc32", "13 of its 13 members have no checksum"),
        ("skip_data", "1 of its 7 members have no checksum"),
        ("legacy", ""),
    ],
)
def test_what_torch_saves_is_accepted(torch: Any, tmp_path: Path, way: str, said: str) -> None:
    path = saved(torch, way, tmp_path / "model.pth")
    warnings = models.inspect_source(path).warnings
    assert said in "".join(warnings) and len(warnings) == bool(said)
    assert models.check_arrival(path) is None


@pytest.mark.parametrize("lost", [1, 22, 98, 2_000])
def test_truncated_checkpoint_is_refused(torch: Any, tmp_path: Path, lost: int) -> None:
    path = saved(torch, "state_dict", tmp_path / "model.pth")
    path.write_bytes(path.read_bytes()[:-lost])
    with pytest.raises(ArtifactRefused, match="truncated or still being written"):
        models.inspect_source(path)
    assert models.check_arrival(path)


def test_the_checkpoint_of_the_demo_is_laid_out_as_torch_does(torch: Any, tmp_path: Path) -> None:
    ours, real = tmp_path / "ours" / "model.pth", tmp_path / "real" / "model.pth"
    for path in (ours, real):
        path.parent.mkdir()
    write_checkpoint(ours, 9_000_000)
    weights = torch.load(ours, weights_only=True)
    assert [(name, len(tensor)) for name, tensor in weights.items()] == [
        ("layers.0.weight", 1_125_000),
        ("layers.1.weight", 1_125_000),
    ]
    torch.save(weights, real)
    assert layout(ours) == layout(real)


def layout(path: Path) -> list[Any]:
    """Return a zip's member headers and end records, without fields that depend on the pickle's length."""
    content = path.read_bytes()
    with zipfile.ZipFile(path) as archive:
        members = []
        for info in archive.infolist():
            local = struct.unpack_from("<4s5H3L2H", content, info.header_offset)
            data = info.header_offset + 30 + local[9] + local[10]
            size = None if info.filename.endswith(".pkl") else info.file_size
            sums = "serialization_id" in info.filename or size is None or info.CRC
            descriptor = content[data + info.file_size :][:4]
            facts = (info.flag_bits, info.create_version, info.extract_version, info.date_time, info.extra)
            members.append((info.filename, size, sums, data % 64, local[:9], descriptor, *facts))
    end = content[-98:]
    return [members, end[:40], end[56:60], end[76:80]]


def test_checkpoints_arrive_and_are_loaded_from_the_replica(
    torch: Any, cluster: Cluster, tmp_path: Path
) -> None:
    publisher, receiver = cluster.start(2)
    for name, numbers in (("tiny.pth", 10), ("large.pth", 50_000_000)):
        weights = {"weight": torch.arange(numbers, dtype=torch.float32)}
        torch.save(weights, tmp_path / name)
        artifact = publisher.client.publish("models", tmp_path / name, copies=1, timeout=60).artifact
        replica = receiver.catalog()[artifact.text].path
        loaded = torch.load(replica, mmap=True)
        assert torch.equal(loaded["weight"], weights["weight"])
