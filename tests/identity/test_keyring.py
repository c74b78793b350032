"""The gossip key ring: several keys decrypt, one encrypts, and no key is ever printed."""

import pytest

from ringgossip.errors import UsageError
from ringgossip.identity.keyring import MAX_KEYS, KeyRing, key_id

OLD, NEW = bytes(32), bytes([1] * 32)


def test_a_key_is_changed_by_add_use_remove() -> None:
    ring = KeyRing([OLD])
    new = ring.add(NEW)
    assert ring.used == key_id(OLD)
    ring.use(new)
    assert ring.used == key_id(NEW)
    ring.remove(key_id(OLD))
    assert ring.ids() == [new]
    assert ring.get(key_id(OLD)) is None


def test_retired_key_decrypts_no_packet_but_is_kept_for_links() -> None:
    ring = KeyRing([OLD])
    ring.use(ring.add(NEW))
    assert ring.opens(key_id(OLD))
    ring.end_others()
    again = KeyRing.parse(ring.text())
    for one in (ring, again):
        assert (one.used, one.get(key_id(OLD))) == (key_id(NEW), OLD)
        assert [one.opens(name) for name in one.ids()] == [one.get(name) == NEW for name in one.ids()]
    # Retired keys are evicted to make room for new ones.
    for number in range(3, 20):
        ring.make_room(bytes([number] * 32))
        ring.use(ring.add(bytes([number] * 32)))
        ring.end_others()
    assert len(ring.ids()) == MAX_KEYS
    # An evicted key must not become valid again just because the credentials still contain it.
    credentials = KeyRing([OLD])
    credentials.take_over(ring)
    assert credentials.text() == ring.text()


def test_full_ring_makes_room_even_without_retired_keys() -> None:
    ring = KeyRing([bytes([number] * 32) for number in range(MAX_KEYS)])
    ring.make_room(b"n" * 32)
    ring.add(b"n" * 32)
    assert ring.ids() == [key_id(bytes([number] * 32)) for number in (0, *range(2, MAX_KEYS))] + [
        key_id(b"n" * 32)
    ]


def test_key_in_use_cannot_be_removed() -> None:
    ring = KeyRing([OLD, NEW])
    with pytest.raises(UsageError, match="is in use"):
        ring.remove(key_id(OLD))


def test_an_unknown_key_cannot_be_used() -> None:
    with pytest.raises(UsageError, match="add it first"):
        KeyRing([OLD]).use(key_id(NEW))


def test_a_ring_is_written_with_the_key_in_use_first() -> None:
    ring = KeyRing([OLD, NEW])
    ring.use(key_id(NEW))
    again = KeyRing.parse(ring.text())
    assert again.used == key_id(NEW)
    assert again.ids() == [key_id(NEW), key_id(OLD)]


def test_a_ring_is_bounded_and_never_empty() -> None:
    with pytest.raises(UsageError, match="at least one"):
        KeyRing.parse("\n")
    with pytest.raises(UsageError, match="at most"):
        KeyRing([bytes([n] * 32) for n in range(MAX_KEYS + 1)])


@pytest.mark.parametrize("text", ["zz", "00ff", "00" * 33])
def test_a_bad_line_is_refused_without_being_shown(text: str) -> None:
    with pytest.raises(UsageError) as caught:
        KeyRing.parse(text)
    assert text not in str(caught.value)


def test_keys_with_colliding_ids_are_refused() -> None:
    seen: dict[bytes, bytes] = {}
    number = 0
    while True:
        key = number.to_bytes(32, "big")
        if key_id(key) in seen:
            break
        seen[key_id(key)] = key
        number += 1
    other = seen[key_id(key)]
    with pytest.raises(UsageError, match="shares its id"):
        KeyRing([other, key])
    ring = KeyRing([b"u" * 32, other])
    ring.make_room(key)
    assert ring.get(ring.add(key)) == key
