"""What the tokens of `start` and `token` allow if the user names no rights."""

import pytest

from ringgossip.cli import main
from ringgossip.cli.start import _default_may
from ringgossip.config import load_config
from ringgossip.identity.authority import create_cluster
from ringgossip.identity.tokens import make_token, read_token


@pytest.mark.parametrize(
    ("shared", "delivered", "may"),
    [
        (["models"], ["games"], {"games", "npz"}),
        (["npz", "dataset"], ["rollouts"], {"games", "rollouts"}),
        (["games"], ["games"], {"games", "npz"}),
    ],
)
def test_first_token_may_not_publish_what_the_first_machine_only_sends(tmp_path, shared, delivered, may):
    share = [{"kind": kind, "folder": f"out/{kind}"} for kind in shared]
    deliver = [{"kind": kind, "folder": f"in/{kind}"} for kind in delivered]
    (path := tmp_path / "node.yaml").write_text(
        f"cluster: c\nnode: a\ndata: d\nshare: {share}\ndeliver: {deliver}"
    )
    assert set(_default_may(load_config(path, {}))) == may


def test_later_token_has_the_rights_of_the_first(tmp_path):
    create_cluster(tmp_path / "authority", "c")
    first = make_token(tmp_path / "authority", seeds=("127.0.0.1:1",), may=("rollouts",), reads=("models",))
    (tmp_path / "join.token").write_text(first.text())
    words = ["token", str(tmp_path / "authority"), "--names", "spot-*", "--seeds", "127.0.0.1:1"]
    assert main([*words, "-o", str(tmp_path / "spot.token")]) == 0
    grant = read_token((tmp_path / "spot.token").read_text().strip()).grant
    assert (grant.may, grant.reads) == (("rollouts",), ("models",))
