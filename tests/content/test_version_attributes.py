"""The times and retention terms in a record."""

import msgpack
import pytest

from ringgossip.content.record import (
    MAX_RECORD_BYTES,
    NO_ATTRS,
    VersionAttributes,
    dropped_protections,
    make_record,
    unpack_record,
)
from ringgossip.errors import UsageError

TIMES = VersionAttributes(published_at=1_700_000_000_500, modified_ns=1_600_000_000 * 10**9)


def record(attrs, name="m.pth", metadata=None):
    return make_record(
        kind="models", origin="o" * 60, name=name, sequence=1, stamp=1, store=bytes(8), size=1,
        chunk_size=65536, root=bytes(32), metadata=metadata or {}, signer=bytes(16), cluster="c",
        sign=lambda _: bytes(64), attrs=attrs,
    )  # fmt: skip


def test_attributes_survive_the_wire_and_set_the_expiry():
    attrs = TIMES._replace(versions=5, lifetime=60)
    received = unpack_record(record(attrs).packed)
    assert (received.attrs, received.expires_at, received.withdrawn) == (attrs, 1_700_000_061, False)
    assert record(attrs._replace(pinned=True)).expires_at == 0


@pytest.mark.parametrize("field", [7, None, [1.5, 0, 1, 60], [1, 0, 0, 60], [1, -1, 1, 60], [1, 0, 1, True]])
def test_malformed_attributes_are_ignored_because_older_peers_admit_the_record(field):
    body = msgpack.packb([*msgpack.unpackb(record(NO_ATTRS).body), False, field])
    received = unpack_record(msgpack.packb([body, bytes(64)]))
    assert (received.attrs, received.expires_at) == (NO_ATTRS, 0)


def test_full_record_drops_its_times_but_never_its_terms():
    name = "d" * 100 + "/" + "n" * 150
    room = MAX_RECORD_BYTES - len(record(NO_ATTRS, name, {"note": "x" * 300}).packed)
    metadata = {"note": "x" * (300 + min(room, 200))}
    assert record(TIMES, name, metadata).attrs == NO_ATTRS
    with pytest.raises(UsageError, match="shorten them"):
        record(TIMES._replace(lifetime=60), name, metadata)


def test_full_record_drops_its_oldest_runs_first():
    attrs = TIMES
    for sequence in range(20):
        attrs = attrs.resumed(sequence)
    assert record(attrs).attrs == attrs and len(attrs.earlier_runs) == 128
    full = record(attrs, "d" * 100 + "/" + "n" * 150, {"note": "x" * 400}).attrs
    assert full.resumed_from == 19
    assert 0 < len(full.earlier_runs) < 128 and attrs.earlier_runs.startswith(full.earlier_runs)


PROTECTED = TIMES.resumed(5)._replace(
    undoable=True, has_offloaded_games=True, last_offloaded=3, deleted_games=70, deleted_since=2,
    went_back_from=4, went_back_at=TIMES.published_at, folder_length=9, parts=bytes(96), partners=bytes(120),
    anchor=2**50, series=2**50, position=2**40, lifetime_from=1,
)  # fmt: skip


def crowded(attrs, padding):
    return record(attrs, "d" * 100 + "/" + "n" * 150, {"note": "x" * padding}).attrs


def test_full_record_sheds_its_anchor_before_any_protection():
    signed = next(attrs for padding in range(500) if (attrs := crowded(PROTECTED, padding)) != PROTECTED)
    assert signed == PROTECTED._replace(anchor=0) and not dropped_protections(PROTECTED, signed)


def test_large_fields_do_not_take_small_protections_with_them():
    signed = crowded(PROTECTED, 380)
    assert not signed.parts and not signed.partners
    assert signed.undoable and signed.has_offloaded_games and signed.deleted_games == 70


@pytest.mark.parametrize(
    "field", [name for name, value in zip(VersionAttributes._fields, PROTECTED) if value]
)
def test_no_field_but_the_anchor_is_dropped_without_a_warning(field):
    wanted = TIMES._replace(**{field: getattr(PROTECTED, field)})
    for padding in range(250, 501):
        signed = crowded(wanted, padding)
        is_whole = signed._replace(anchor=0) == wanted._replace(anchor=0)
        assert is_whole == (not dropped_protections(wanted, signed)), padding


def test_malformed_runs_are_ignored():
    assert unpack_record(record(TIMES._replace(earlier_runs=b"odd")).packed).attrs == TIMES
