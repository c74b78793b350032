"""Secrets on a volume that ignores chmod and shows every file as 0666."""

import errno
import os

import pytest

from ringgossip.errors import CredentialsError
from ringgossip.identity import files


def test_secrets_are_used_with_one_warning(tmp_path, monkeypatch, caplog):
    def refuse(descriptor, mode):
        real(descriptor, 0o666)
        raise OSError(errno.EPERM, "no modes here")

    real = os.fchmod
    monkeypatch.setattr(os, "fchmod", refuse)
    files._warn_of_open_volume.cache_clear()
    for name in ("node.key", "gossip.keys"):
        files.write_atomic(tmp_path / name, b"secret", files.PRIVATE)
        assert files.read_file(tmp_path / name, secret=True, remedy="") == b"secret"
    assert caplog.text.count("ignores chmod") == 1
    assert sorted(path.name for path in tmp_path.iterdir()) == ["gossip.keys", "node.key"]

    monkeypatch.undo()
    with pytest.raises(CredentialsError, match="run `chmod 600"):
        files.read_file(tmp_path / "node.key", secret=True, remedy="")
