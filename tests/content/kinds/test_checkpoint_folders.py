"""A folder with a missing shard or a torn zip is refused; what torch really writes is accepted."""

import os
import pickle
import zipfile
from pathlib import Path
from typing import Any

import pytest

from ringgossip.content.kinds import Inspection, distcp
from ringgossip.content.kinds.folders import check_arrived_folder, inspect_folder
from ringgossip.errors import ArtifactRefused
from ringgossip.storage.files.folders import list_folder


def inspect(top: Path, kind: str = "models") -> Inspection:
    return inspect_folder(kind, top, list_folder(top, 2**20)[0])


def sharded(top: Path, protocol: int = 4, extra: object = None) -> Path:
    """Write two shards of 300 bytes each, and metadata laid out as torch's."""
    top.mkdir(exist_ok=True)
    shards = [f"__{rank}_0.distcp" for rank in (0, 1)]
    items = [{"relative_path": name, "offset": at, "length": 100} for at in (0, 200, 100) for name in shards]
    (top / ".metadata").write_bytes(pickle.dumps({"extra": extra, "storage_data": items}, protocol))
    for name in shards:
        (top / name).write_bytes(bytes(300))
    return top


@pytest.mark.parametrize("protocol", [2, 4, 5])
@pytest.mark.parametrize(("size", "reason"), [(None, "is missing"), (0, "is empty"), (299, "has 299 of 300")])
def test_incomplete_shard_is_named(tmp_path: Path, protocol: int, size: int | None, reason: str) -> None:
    shard = sharded(tmp_path / "optimizer", protocol) / "__1_0.distcp"
    assert inspect(tmp_path).warnings == ()
    shard.unlink() if size is None else os.truncate(shard, size)
    with pytest.raises(ArtifactRefused, match=rf"optimizer/\.metadata names '__1_0\.distcp', which {reason}"):
        inspect(tmp_path)
    # An older peer may have published it, and then its copies are better than none.
    assert check_arrived_folder("models", tmp_path, list_folder(tmp_path, 2**20)[0]) is None


def test_every_truncation_of_the_metadata_is_refused(tmp_path: Path) -> None:
    metadata = sharded(tmp_path) / ".metadata"
    for size in reversed(range(metadata.stat().st_size)):
        os.truncate(metadata, size)
        with pytest.raises(ArtifactRefused, match=r"\.metadata is truncated"):
            inspect(tmp_path)


def test_metadata_is_never_unpickled(tmp_path: Path) -> None:
    class Trap:
        def __reduce__(self) -> Any:
            return os.mkdir, (str(tmp_path / "unpickled"),)

    assert inspect(sharded(tmp_path, extra=Trap())).warnings == ()
    assert not (tmp_path / "unpickled").exists()


def test_oversized_metadata_is_accepted_with_a_note(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(distcp, "MAX_METADATA_BYTES", 10)
    [warning] = inspect(sharded(tmp_path)).warnings
    assert "unchecked" in warning


@pytest.mark.parametrize("content", [b"", b"\x80?", b"text"])
def test_metadata_of_another_program_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / ".metadata").write_bytes(content)
    assert inspect(tmp_path).warnings == ()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_folder_written_by_torch_is_checked(tmp_path: Path) -> None:
    torch = pytest.importorskip("torch")
    checkpoint = pytest.importorskip("torch.distributed.checkpoint")
    state = {"a": torch.ones(3), "b": torch.ones(100_000), "__9_0.distcp": 1, "relative_path": 2}
    checkpoint.save(state, storage_writer=checkpoint.FileSystemWriter(tmp_path, thread_count=4), no_dist=True)
    assert (tmp_path / "__0_3.distcp").stat().st_size == 0  # of an idle thread
    assert inspect(tmp_path).warnings == ()
    (tmp_path / ".metadata").rename(tmp_path / "__0.metadata")  # as with `use_collectives=False`
    assert inspect(tmp_path).warnings == ()
    shard = tmp_path / "__0_0.distcp"
    os.truncate(shard, shard.stat().st_size - 1)
    with pytest.raises(ArtifactRefused, match=r"'__0_0\.distcp', which has"):
        inspect(tmp_path)


@pytest.mark.parametrize("kind", ["models", "npz"])
@pytest.mark.parametrize("name", ["model.keras", "checkpoint.pth.tar", "sub/policy.zip", "weights"])
def test_zip_is_checked_whatever_its_name(tmp_path: Path, kind: str, name: str) -> None:
    path = tmp_path / name
    path.parent.mkdir(exist_ok=True)
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("weights", bytes(1000))
    assert inspect(tmp_path, kind).warnings == ()
    os.truncate(path, 500)
    with pytest.raises(ArtifactRefused, match=f"{name} is not a complete zip"):
        inspect(tmp_path, kind)


def test_folder_of_small_files_states_the_blocks_that_it_takes(tmp_path: Path) -> None:
    (tmp_path / "a/b").mkdir(parents=True)
    for number in range(20):
        (tmp_path / f"a/b/{number}.json").write_text("{}")
    assert inspect(tmp_path, "npz").facts == {"disk_bytes": (20 + 2) * 4096}
    (tmp_path / "large").write_bytes(bytes(2**21))
    assert inspect(tmp_path, "npz").facts == {}
