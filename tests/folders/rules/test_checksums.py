"""When the check of a delivered file makes the planner check `NAME.sha256` again."""

from types import SimpleNamespace

import pytest

from ringgossip.folders.rules.delivery.sidecars import SidecarDeliveries
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot
from tests.helpers.artifacts import Origin, manifest_of


@pytest.mark.parametrize(
    ("kind", "sequence", "expected"), [("models", 2, ["best.sha256"]), ("models", 1, []), ("files", 2, [])]
)
def test_checksum_is_checked_again_only_if_its_model_was_replaced(kind, sequence, expected):
    checksum = Origin().record(manifest_of(1), "best.sha256", kind)
    key = checksum.key._replace(name="best")
    marked = []
    folder = SimpleNamespace(
        query=SimpleNamespace(record={checksum.key: checksum}.get),
        entries=SimpleNamespace(sidecars=lambda path: []),
        entry=lambda slot: DeliveredPath(key, sequence),
        mark=marked.append,
    )
    SidecarDeliveries(folder).mark_checksums(Slot.of(key), before=DeliveredPath(key, 1))
    assert [slot.name for slot in marked] == expected
