"""Publishing rights in node certificates."""

from pathlib import Path

import pytest

from ringgossip.errors import UsageError
from ringgossip.identity.authority import create_cluster, enroll
from ringgossip.identity.certificate import (
    MAX_CERTIFICATE_BYTES,
    NOTHING,
    NodeCertificate,
    allows,
    pack_rights,
    read_rights,
    unpack_rights,
)
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.files import single_pem


@pytest.mark.parametrize(
    ("text", "kind", "name", "allowed"),
    [
        ("games,npz", "npz", "a/b.npz", True),
        ("games,npz", "models", "best.pth", False),
        ("models:draft-*", "models", "draft-7.pth", True),
        ("models:draft-*", "models", "canonical.pth", False),
        ("models:draft-*", "npz", "draft-7.npz", False),
        ("models:draft-*, models:*_4p.pth", "models", "hex8_4p.pth", True),
        ("models:a*b*c", "models", "abc", True),
        ("models:a*b*c", "models", "axxbyyc/zc", True),
        ("models:ab*bc", "models", "abc", False),
        ("models:best.pth", "models", "best.pth", True),
        ("models:best.pth", "models", "xbest.pth", False),
        ("models:[ab].pth", "models", "a.pth", False),
        ("models:*", "models", "any thing", True),
        ("models:*-last", "models", "run-last/", True),
        ("models:last", "models", "first/", False),
        ("models:*.pth", "models", "best.pth.sidecars", True),
        ("models:*.pth", "models", "best.bin.sidecars", False),
        ("models:*.pth", "models", "best.pth.sidecars/", False),
    ],
)
def test_right_matches_a_kind_or_a_name_pattern(text: str, kind: str, name: str, allowed: bool) -> None:
    rights = read_rights([text])
    assert rights is not None
    assert allows(unpack_rights(pack_rights(rights)), kind, name) is allowed


def test_many_wildcards_cause_no_backtracking() -> None:
    rights = read_rights(["models:" + "a*" * 40 + "b"])
    assert not allows(rights, "models", "a" * 255)


def test_without_rights_everything_is_allowed_and_unknown_ones_allow_nothing() -> None:
    assert read_rights([]) is None and allows(None, "models", "best.pth")
    for packed in (b"", b"\xc1", b"\x90", b"\x01", b"\x91\x01", b"\x91\x91\x01"):
        assert unpack_rights(packed) == NOTHING
    assert not allows(NOTHING, "models", "best.pth")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("model", "did you mean 'models'"),
        ("models:", "allows no name"),
        ("Mo dels", "there is no kind"),
        ("models:" + "x" * 100, "at most 100 characters"),
        (",".join(f"models:{n}" for n in range(17)), "at most 16"),
    ],
)
def test_invalid_right_is_reported(text: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        read_rights([text])


def test_rights_are_stored_in_a_small_certificate(tmp_path: Path) -> None:
    create_cluster(tmp_path / "authority", "ringrift")

    def certificate(node: str, *may: str) -> NodeCertificate:
        folder = enroll(tmp_path / "authority", node, may=read_rights(may))
        assert Credentials.load(folder).certificate.may == read_rights(may)
        return NodeCertificate.parse(single_pem((folder / "node.crt").read_bytes()))

    assert certificate("trainer").may is None
    limited = certificate("selfplay", "games,npz", "models:draft-*")
    assert limited.may == ("games", "npz", "models:draft-*")
    assert len(limited.der) < 340 and limited.grant is None
    with pytest.raises(UsageError, match="fewer or shorter"):
        certificate("greedy", *[f"models:{n}" + "x" * 80 for n in range(10)])
    assert (
        len(certificate("busy", *[f"models:{n}" + "x" * 50 for n in range(10)]).der) < MAX_CERTIFICATE_BYTES
    )
