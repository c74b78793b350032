"""Fixtures for the service tests: credentials for two nodes, and a `PeerConfig` factory."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ringgossip.config import PeerConfig
from ringgossip.config.settings import DiskRules
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from tests.helpers.peers import CLUSTER, make_cluster


@pytest.fixture(scope="session")
def enrolled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("doors")
    make_cluster(folder, "alice", "bob")
    return folder


@pytest.fixture
def config(enrolled: Path, tmp_path: Path) -> Callable[..., PeerConfig]:
    def make(node: str = "alice", **more: Any) -> PeerConfig:
        usual = {"want": tuple(KINDS), "credentials": enrolled / node, "disk": DiskRules(stop_percent=100)}
        return PeerConfig(
            cluster=CLUSTER,
            node=node,
            data=tmp_path / node,
            listen=Address("127.0.0.1", 0),
            **usual | more,
        )

    return make
