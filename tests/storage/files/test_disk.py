"""The store's low-level file helpers."""

import errno
import os
from pathlib import Path

import pytest

from ringgossip.storage.files.disk import copy_range

MIB = 1 << 20


@pytest.mark.parametrize(
    "error", [errno.EXDEV, errno.ENOSYS, None], ids=["two disks", "old kernel", "no call"]
)
def test_copy_range_falls_back_without_copy_file_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int | None
) -> None:
    content = os.urandom(2 * MIB + 5)
    source, target = tmp_path / "source", tmp_path / "target"
    source.write_bytes(content)
    target.write_bytes(b"start")
    if error is None:
        monkeypatch.delattr(os, "copy_file_range", raising=False)
    else:

        def refused(*_: int) -> int:
            raise OSError(error, os.strerror(error))

        monkeypatch.setattr(os, "copy_file_range", refused, raising=False)
    with source.open("rb") as reading, target.open("r+b") as writing:
        copy_range(reading.fileno(), 3, 10 * MIB, writing.fileno(), 5)
    assert target.read_bytes() == b"start" + content[3:]
