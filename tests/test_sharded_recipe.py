"""The manual's check that the merged shards of torch.distributed.checkpoint are complete."""

import io
import re
import zipfile
from pathlib import Path

import pytest
from manual import TEXTS

from ringgossip.content.kinds import check_arrival, inspect_source
from ringgossip.errors import ArtifactRefused

[COMPLETE] = re.findall(r"```python\n(# complete.py.*?)```", TEXTS["pipelines.md"], re.DOTALL)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_checkpoint_with_a_missing_shard_is_passed_over(tmp_path: Path) -> None:
    torch, dcp = pytest.importorskip("torch"), pytest.importorskip("torch.distributed.checkpoint")
    recipe: dict = {}
    exec(COMPLETE, recipe)
    for step in ("step-01", "step-02"):
        writer = dcp.FileSystemWriter(tmp_path / step, single_file_per_rank=False)
        dcp.save({"a": torch.ones(8), "b": torch.ones(8)}, storage_writer=writer, no_dist=True)
    assert recipe["newest_complete"](tmp_path) == tmp_path / "step-02"
    max(tmp_path.glob("step-02/*.distcp")).unlink()
    assert recipe["newest_complete"](tmp_path) == tmp_path / "step-01"


@pytest.mark.parametrize("limit", [0, zipfile.ZIP_FILECOUNT_LIMIT], ids=["zip64, as torch writes", "zip"])
def test_shard_of_several_archives_travels_singly_unless_it_is_cut(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(zipfile, "ZIP_FILECOUNT_LIMIT", limit)
    content = b""
    for size in (10, 500, 30):
        with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
            archive.writestr("archive/data/0", bytes(size))
        content += buffer.getvalue()
    (shard := tmp_path / "__0_0.distcp").write_bytes(content)
    assert inspect_source("models", shard).warnings and check_arrival("models", shard) is None
    shard.write_bytes(content[:-5])
    with pytest.raises(ArtifactRefused):
        inspect_source("models", shard)
