"""The `config` fixture: configurations for peers that run in the test's own process."""

import pytest

from ringgossip.config import PeerConfig
from ringgossip.config.settings import DiskRules
from ringgossip.identity import Address
from ringgossip.kinds import KINDS


@pytest.fixture
def config(nodes, tmp_path):
    def make(name: str, *seeds: Address, **more) -> PeerConfig:
        return PeerConfig(
            **{
                "cluster": "ringrift",
                "node": name,
                "data": tmp_path / "data" / name,
                "credentials": getattr(nodes, name),
                "listen": Address("127.0.0.1", 0),
                "seeds": seeds,
                "want": tuple(KINDS),
                "disk": DiskRules(stop_percent=100),
                **more,
            }
        )

    return make
