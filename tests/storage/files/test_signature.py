"""Which fields each comparison of stat signatures takes into account."""

import pytest

from ringgossip.storage.files.disk import Signature

FILE = Signature(size=10, mtime=20, ctime=30, inode=40)


@pytest.mark.parametrize("field", Signature._fields)
def test_each_comparison_uses_its_own_fields(field: str) -> None:
    changed = FILE._replace(**{field: 99})
    assert changed.same_file(FILE) == (field == "ctime")
    assert (changed.without_ctime() == FILE.without_ctime()) == (field == "ctime")
    assert changed.has_grown_from(FILE) == (field == "size")
    assert changed._replace(size=50).has_grown_from(FILE) == (field != "inode")
    assert FILE.with_wal(changed).same_file(FILE.with_wal(FILE)) == (field == "ctime")
    assert changed.with_wal(FILE) != FILE.with_wal(FILE)


def test_identity_has_the_order_that_sidecar_bundles_store() -> None:
    assert FILE.identity() == (10, 20, 40)
