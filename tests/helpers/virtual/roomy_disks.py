"""A fixture for scenarios that must not depend on the free space of the test machine."""

import pytest

from ringgossip._base import disks


@pytest.fixture(autouse=True)
def roomy_disk(monkeypatch, tmp_path):
    usage = disks.usage(tmp_path)._replace(total=10**12, used=0, free=10**12)
    monkeypatch.setattr(disks, "usage", lambda _: usage)
