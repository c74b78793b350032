"""Secrets on a volume that ignores chmod and shows every file as 0666."""

import errno
import os

import pytest
import trio

from ringgossip.config import load_config
from ringgossip.errors import CredentialsError
from ringgossip.identity import files
from ringgossip.identity.authority import create_cluster
from ringgossip.identity.tokens import make_token
from ringgossip.node.joining import Joining
from ringgossip.service.host import open_peer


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


@pytest.mark.trio
async def test_token_node_starts_where_chmod_is_refused(tmp_path, monkeypatch):
    def refuse(*arguments, **more):
        raise OSError(errno.EPERM, "no modes here")

    monkeypatch.setattr(os, "chmod", refuse)
    monkeypatch.setattr(os, "fchmod", refuse)
    monkeypatch.setenv("RINGGOSSIP_LISTEN", "127.0.0.1:0")
    create_cluster(tmp_path / "authority", "ringrift")
    token = make_token(tmp_path / "authority", seeds=("127.0.0.1:9",))
    async with open_peer(Joining(token.text(), None, tmp_path / "data").load(load_config)) as peer:
        members = await trio.to_thread.run_sync(peer.blocking().members)
    assert [member.name for member in members] == [peer.name]
