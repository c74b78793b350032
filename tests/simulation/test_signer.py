"""The simulator's fake signer: it costs almost nothing and still rejects forgeries."""

import pytest

from ringgossip.errors import PeerMisbehaved
from ringgossip.simulation.signer import Authority

AUTHORITY = Authority("ringrift")
ALICE, BOB = AUTHORITY.enroll("alice"), AUTHORITY.enroll("bob")


def test_signature_binds_signer_and_data() -> None:
    signature = ALICE.sign(b"data")
    assert len(signature) == 64
    assert BOB.verify(ALICE.certificate, signature, b"data")
    assert not BOB.verify(ALICE.certificate, signature, b"other")
    assert not BOB.verify(BOB.certificate, signature, b"data")
    assert not BOB.verify(ALICE.certificate, bytes(64), b"data")


def test_a_certificate_is_read_only_if_our_authority_signed_it() -> None:
    assert BOB.read_certificate(ALICE.certificate.der) == ALICE.certificate
    stranger = Authority("ringrift", seed=1).enroll("alice")
    with pytest.raises(PeerMisbehaved):
        BOB.read_certificate(stranger.certificate.der)
    with pytest.raises(PeerMisbehaved):
        BOB.read_certificate(ALICE.certificate.der[:-1] + b"x")
    assert not BOB.verify(stranger.certificate, stranger.sign(b"data"), b"data")


def test_re_enrolled_name_has_new_key_and_higher_generation() -> None:
    again = AUTHORITY.enroll("alice", generation=2)
    assert again.certificate.generation == 2
    assert again.certificate.peer_id != ALICE.certificate.peer_id
    assert not BOB.verify(ALICE.certificate, again.sign(b"data"), b"data")
