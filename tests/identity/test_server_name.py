"""The TLS server name (SNI) proves cluster membership, for enrolled nodes and token nodes alike."""

import itertools
import time
from pathlib import Path

from ringgossip.identity.authority import create_cluster, enroll
from ringgossip.identity.credentials import Credentials, is_known, server_name
from ringgossip.identity.tokens import join, make_token

MONTH = 30 * 86400
NOW = time.time()


def knows(one: Credentials, other: Credentials, wall: float = NOW) -> bool:
    """Return whether `other` accepts the server name that `one` computes at time `wall`."""
    return is_known(server_name(one.name_key, wall), other.name_key, NOW)


def test_server_name_is_accepted_only_within_the_cluster(tmp_path: Path) -> None:
    create_cluster(tmp_path / "authority", "ringrift")
    create_cluster(tmp_path / "elsewhere", "ringrift")
    for name in ("one", "two"):
        join(make_token(tmp_path / "authority", seeds=("10.0.0.1:7946",)), tmp_path / name)
    enroll(tmp_path / "authority", "alice", tmp_path / "alice")
    members = [Credentials.load(tmp_path / name) for name in ("one", "two", "alice")]
    stranger = Credentials.load(enroll(tmp_path / "elsewhere", "mallory", tmp_path / "mallory"))
    for one, other in itertools.product(members, repeat=2):
        assert knows(one, other)
        assert knows(one, other, NOW + 0.9 * MONTH) and knows(one, other, NOW - 0.9 * MONTH)
        assert not knows(one, other, NOW + 3 * MONTH) and not knows(one, other, NOW - 3 * MONTH)
    for member in members:
        assert not knows(stranger, member) and not knows(member, stranger)
        assert not is_known(None, member.name_key, NOW) and not is_known("", member.name_key, NOW)


def test_a_clock_that_begins_in_1970_breaks_no_handshake() -> None:
    key = bytes(32)
    assert is_known(server_name(key, 0.0), key, 0.0)
    assert not is_known(server_name(key, NOW), key, 0.0)


def test_server_name_is_a_valid_dns_label() -> None:
    name = server_name(bytes(32), NOW)
    assert len(name) <= 63 and name.isalnum()
