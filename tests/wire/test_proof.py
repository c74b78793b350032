"""The link handshake in which both ends prove that they share a gossip key."""

import pytest

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity.keyring import KeyRing
from ringgossip.wire.messages import DialMe, KeyProven, KeysOffered, KeysUnknown
from ringgossip.wire.proof import KeyHandshake, NoSharedKey

OLD, NEW, OTHER = (bytes([n]) * 32 for n in (1, 2, 3))
ALICE, BOB, CAROL = b"certificate of alice", b"certificate of bob", b"certificate of carol"


def dialler(*keys: bytes, cluster: str = "c") -> KeyHandshake:
    return KeyHandshake(cluster, KeyRing(keys), ALICE, BOB, b"a" * 32)


def acceptor(*keys: bytes, them: bytes = ALICE, nonce: bytes = b"b" * 32) -> KeyHandshake:
    return KeyHandshake("c", KeyRing(keys), BOB, them, nonce)


def talk(alice: KeyHandshake, bob: KeyHandshake) -> bytes:
    """Run the whole handshake and return the id of the verified key."""
    proof = bob.prove(alice.offer())
    bob.check(alice.answer(proof))
    return proof.key


@pytest.mark.parametrize(
    ("ours", "theirs", "used"),
    [
        ([OLD], [OLD], OLD),
        ([OLD], [OLD, NEW], OLD),
        ([OLD, NEW], [NEW, OLD], NEW),
        ([NEW, OLD], [OLD, NEW], OLD),
        ([NEW, OLD], [NEW], NEW),
        ([NEW], [OLD, NEW], NEW),
    ],
)
def test_every_key_rotation_step_finds_a_shared_key(ours, theirs, used) -> None:
    assert talk(dialler(*ours), acceptor(*theirs)) == KeyRing([used]).used


def test_no_shared_key_fails_on_both_sides() -> None:
    alice, bob = dialler(NEW), acceptor(OLD, OTHER)
    with pytest.raises(NoSharedKey):
        bob.prove(alice.offer())
    with pytest.raises(NoSharedKey):
        alice.answer(KeysUnknown())


def test_key_id_without_valid_proof_is_refused() -> None:
    alice, bob = dialler(OLD), acceptor(OTHER)
    named = KeysOffered(b"m" * 32, KeyRing([OTHER]).used)
    proof = bob.prove(named)
    with pytest.raises(NoSharedKey):
        bob.check(KeyProven(b"m" * 32, proof.key, b"x" * 32))
    with pytest.raises(NoSharedKey):
        alice.answer(KeyProven(b"m" * 32, KeyRing([OLD]).used, b"x" * 32))


def test_proof_is_bound_to_link_direction_peers_and_cluster() -> None:
    alice, bob = dialler(OLD), acceptor(OLD)
    good = alice.answer(bob.prove(alice.offer()))
    bob.check(good)
    again = acceptor(OLD, nonce=b"z" * 32)  # another link between the same peers
    again.prove(alice.offer())
    other = acceptor(OLD, them=CAROL)  # carol replays alice's proof
    other.prove(alice.offer())
    for talk_ in (again, other, acceptor(OLD)):
        with pytest.raises(NoSharedKey):
            talk_.check(good)
    # Reflecting the acceptor's own proof back to it fails.
    mirrored = acceptor(OLD)
    with pytest.raises(NoSharedKey):
        mirrored.check(mirrored.prove(alice.offer()))
    with pytest.raises(NoSharedKey):
        dialler(OLD, cluster="d").answer(acceptor(OLD).prove(dialler(OLD, cluster="d").offer()))


def test_unexpected_message_aborts_the_handshake() -> None:
    for step in (dialler(OLD).answer, acceptor(OLD).prove, acceptor(OLD).check):
        with pytest.raises(PeerMisbehaved):
            step(DialMe())
