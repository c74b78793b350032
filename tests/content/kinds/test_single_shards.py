"""The shards of torch.distributed.checkpoint, which travel singly in a job on several machines."""

import io
import zipfile

import pytest

from ringgossip.content.kinds import check_arrival, inspect_source
from ringgossip.errors import ArtifactRefused


@pytest.mark.parametrize("limit", [0, zipfile.ZIP_FILECOUNT_LIMIT], ids=["zip64, as torch writes", "zip"])
def test_shard_of_several_archives_travels_singly_unless_it_is_truncated(tmp_path, monkeypatch, limit):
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
