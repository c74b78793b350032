"""The manual's check that the merged shards of torch.distributed.checkpoint are complete."""

import re
from pathlib import Path

import pytest
from manual import TEXTS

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
