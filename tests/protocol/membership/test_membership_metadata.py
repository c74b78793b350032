"""`NodeMetadata`: encoding, limits and signature verification."""

from dataclasses import replace

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.errors import PeerMisbehaved, UsageError
from ringgossip.events import PeerProtocolError
from ringgossip.identity import Address
from ringgossip.protocol.core import Emit, NeedCertificate
from ringgossip.protocol.membership.node_metadata import (
    MAX_BOOT,
    MemberMetadata,
    fault_of,
    make_meta,
    read_meta,
)
from ringgossip.wire.messages import Gossip
from tests.helpers.facts import Saying
from tests.helpers.member_network import CLUSTER, FreeSigner, Lab, certificate, metadata_of

SIGNER = FreeSigner(certificate("carol"))
FACTS = MemberMetadata(
    (Address("203.0.113.7", 40123), Address("::1", 7946)),
    "training", True, "vast", "nfs-1", 0.75, True, 15.0, "1.0",
)  # fmt: skip


def test_metadata_round_trip() -> None:
    meta = make_meta(SIGNER, CLUSTER, FACTS, 17, b"n" * 8, 3)
    assert (meta.name, meta.peer, meta.boot, meta.version) == ("carol", SIGNER.certificate.peer_id, 17, 3)
    assert read_meta(bytes(meta.packed)).facts == FACTS
    assert fault_of(meta, SIGNER.certificate, SIGNER, CLUSTER) is None


def test_metadata_is_bound_to_one_member_and_cluster() -> None:
    meta = make_meta(SIGNER, CLUSTER, FACTS, 17, b"n" * 8, 3)
    assert "certificate" in (fault_of(meta, certificate("dave"), SIGNER, CLUSTER) or "")
    assert "signed" in (fault_of(meta, SIGNER.certificate, SIGNER, "other") or "")
    changed = read_meta(meta.packed.replace(b"training", b"selfplay"))
    assert "signed" in (fault_of(changed, SIGNER.certificate, SIGNER, CLUSTER) or "")


def test_unknown_fields_are_ignored_but_signed() -> None:
    meta = make_meta(SIGNER, CLUSTER, FACTS, 17, b"n" * 8, 3)
    body = msgpack.packb(
        [*msgpack.unpackb(meta.packed[64:]), ["a word", "kind:maps"], "a host", "a-zone", "more"]
    )
    newer = read_meta(SIGNER.sign(b"ringgossip card 1\0" + CLUSTER.encode() + b"\0" + body) + body)
    assert newer.facts == replace(
        FACTS, abilities=frozenset({"a word", "kind:maps"}), host="a host", zone="a-zone"
    )
    assert fault_of(newer, SIGNER.certificate, SIGNER, CLUSTER) is None


def test_metadata_without_abilities_keeps_the_original_format() -> None:
    def fields(facts: MemberMetadata) -> list[object]:
        meta = make_meta(SIGNER, CLUSTER, facts, 17, b"n" * 8, 3)
        assert meta.facts == facts
        return msgpack.unpackb(meta.packed[64:])

    able = replace(FACTS, abilities=frozenset({"b", "a"}), refuses=(("npz", "disk"), ("maps", "excluded")))
    assert len(fields(FACTS)) == 19
    assert fields(able)[16] == ["", "", "disk", "maps:excluded"]
    assert fields(able)[19:] == [["a", "b"]]
    assert fields(replace(FACTS, host="ip-10-0-0-7"))[19:] == [[], "ip-10-0-0-7"]


def test_oversized_or_invalid_metadata_is_a_usage_error() -> None:
    many = tuple(Address("h" * 250, port) for port in range(5))
    with pytest.raises(UsageError, match="at most 1200"):
        make_meta(SIGNER, CLUSTER, MemberMetadata(many), 1, b"n" * 8, 1)
    with pytest.raises(UsageError, match="refuse"):
        make_meta(SIGNER, CLUSTER, MemberMetadata((), disk_used=1.5), 1, b"n" * 8, 1)


@pytest.mark.parametrize(
    ("field", "value"),
    [(1, ""), (1, "a\nb"), (2, b"short"), (3, -1), (3, MAX_BOOT + 1), (3, True), (4, b""), (5, 2**32),
     (6, [["h", 70000]]), (6, [["", 1]]), (6, [["h"]]), (6, [["h", 1]] * 9), (7, "r" * 129), (8, 1), (9, 5),
     (11, 1.1), (11, float("nan")), (13, float("inf")), (13, -1.0), (13, 1)],
)  # fmt: skip
def test_invalid_field_is_refused(field: int, value: object) -> None:
    fields = msgpack.unpackb(make_meta(SIGNER, CLUSTER, FACTS, 17, b"n" * 8, 3).packed[64:])
    fields[field] = value
    with pytest.raises(PeerMisbehaved):
        read_meta(bytes(64) + msgpack.packb(fields))


@given(st.binary(max_size=1300))
def test_random_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(PeerMisbehaved):
        read_meta(data)


def test_requested_timeout_is_capped_at_a_minute() -> None:
    meta = make_meta(SIGNER, CLUSTER, MemberMetadata((), patience=900.0), 1, b"n" * 8, 1)
    assert meta.facts.patience == 60.0


def test_forged_metadata_is_ignored_and_reported_once() -> None:
    lab = Lab("bob", "carol")
    carol = metadata_of("carol", version=2)
    forged = carol.packed[:64] + carol.packed[64:].replace(b"selfplay", b"training")
    message = Gossip(b"", (forged,), ())
    [told] = lab.hear(message, lab.metas["bob"], 1.0)
    assert told == Emit(PeerProtocolError("bob", Saying("'carol' ... not signed")))
    assert lab.hear(message, lab.metas["bob"], 2.0) == []
    member = lab.machine.member(carol.peer)
    assert member is not None and member.facts.role == "selfplay"


def test_metadata_waits_for_its_certificate() -> None:
    lab = Lab("bob")
    dave = metadata_of("dave")
    assert lab.hear(Gossip(b"", (dave.packed,), ()), lab.metas["bob"], 1.0) == [
        NeedCertificate(dave.peer, lab.metas["bob"].peer)
    ]
    assert lab.machine.member(dave.peer) is None
    lab.machine.certificate_arrived(certificate("dave"), 1.5)
    assert lab.machine.member(dave.peer) is not None


def test_certificate_may_accompany_new_members_metadata() -> None:
    lab = Lab("bob")
    dave = metadata_of("dave")
    lab.hear(Gossip(b"", (dave.packed,), (certificate("dave").der,)), lab.metas["bob"], 1.0)
    assert lab.machine.member(dave.peer) is not None


def test_a_certificate_of_another_authority_is_refused() -> None:
    lab = Lab("bob")
    out = lab.hear(Gossip(b"", (metadata_of("dave").packed,), (b"forged dave 1",)), lab.metas["bob"], 1.0)
    assert any(isinstance(item, Emit) and isinstance(item.event, PeerProtocolError) for item in out)
    assert lab.machine.member(metadata_of("dave").peer) is None
