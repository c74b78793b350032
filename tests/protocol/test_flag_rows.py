"""The rows of the flags table are a stored format: released peers wrote them, and read them again."""

from ringgossip.content.record import ArtifactKey
from ringgossip.identity import Address, PeerId
from ringgossip.protocol import flag_rows
from ringgossip.protocol.flag_rows import MemberRow

KEY = ArtifactKey("models", "trainer", "best.pt")
PEER = PeerId(b"\xab" * 16)
ADDRESSES = (Address.parse("a.example:1"), Address.parse("b.example:2"))
ROWS = [
    (ArtifactKey("", "", ""), "stopped", 1),
    (ArtifactKey("", "", ""), "expired_until", 1234),
    (ArtifactKey("", "", "00ff"), "extension", 1),
    (ArtifactKey("ephemeral", "ab" * 16, "a.example:1 b.example:2"), "member", 20),
    (KEY, "for worker", 26),
    (KEY, "had 10", 2),
    (KEY, "first_seen", 5000),
    (KEY, "tries", 4),
]


def test_state_is_written_as_the_released_rows() -> None:
    effects = [
        flag_rows.store_expiry_horizon(1234),
        flag_rows.store_extension_order(b"\x00\xff", True),
        flag_rows.store_member(MemberRow.of(PEER, ADDRESSES, True), 20),
        flag_rows.store_offer("worker", KEY, 3, 2),
        flag_rows.store_removed(KEY, "10", 2),
        flag_rows.store_first_seen(KEY, 5000),
        flag_rows.store_failed_tries(KEY, 4),
    ]
    assert [(effect.key, effect.flag, effect.sequence) for effect in effects] == ROWS[1:]


def test_each_reader_finds_only_its_own_rows() -> None:
    assert flag_rows.expiry_horizon(ROWS) == 1234
    assert flag_rows.extension_orders(ROWS) == []  # The order is malformed.
    [(member, day)] = flag_rows.remembered_members(ROWS).items()
    assert (member.parse(), day) == ((PEER, ADDRESSES, True, False), 20)
    assert list(flag_rows.pending_offers(ROWS)) == [("worker", KEY, 3, 2)]
    assert flag_rows.removed_versions(ROWS) == {KEY: {"10": 2}}
    assert flag_rows.first_seen(ROWS) == {KEY: 5000}
    assert flag_rows.failed_tries(ROWS) == {KEY: 4}


def test_damaged_member_is_deleted_under_its_stored_key() -> None:
    key = ArtifactKey("odd", "not hex", "a.example:1")
    [member] = flag_rows.remembered_members([(key, "member", 20)])
    assert member.parse() is None
    assert flag_rows.store_member(member, 0).key == key
