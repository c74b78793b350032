"""The import path of the checker's modules, and the folder in which a test runs commands."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))
pytest.register_assert_rewrite("sandbox", "stored")

from sandbox import Sandbox  # noqa: E402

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
