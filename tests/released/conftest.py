"""The folder in which a test runs commands."""

import os
from collections.abc import Iterator

import pytest

pytest.register_assert_rewrite("tests.released.sandbox", "tests.released.stored")

from tests.released.sandbox import Sandbox  # noqa: E402

# These would configure a peer, or lead it off this machine.
_FOREIGN = (
    "RINGGOSSIP_",
    "RINGRIFT_",
    "VAST_",
    "RUNPOD_",
    "PUBLIC_IPADDR",
    "ALL_PROXY",
    "NOTIFY_SOCKET",
    "AWS_",
)


@pytest.fixture
def sandbox(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sandbox]:
    for name in list(os.environ):
        if name.upper().startswith(_FOREIGN):
            monkeypatch.delenv(name)
    made = Sandbox(tmp_path_factory.mktemp("released"))
    yield made
    made.close()
