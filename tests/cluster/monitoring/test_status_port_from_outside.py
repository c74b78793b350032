"""What another machine can read from a status port that is bound as the Kubernetes manifest binds it."""

import subprocess
import sys
from contextlib import ExitStack
from importlib.resources import files
from pathlib import Path

import pytest

from tests.helpers.netns import Lan, missing
from tests.helpers.peers import PeerProcess, make_cluster, write_config

pytestmark = [pytest.mark.linux, pytest.mark.skipif(bool(WHY_NOT := missing()), reason=WHY_NOT)]

PAGES = ["/", "/health", "/status", "/metrics", "/cluster", "/cluster/live", "/cluster/artifacts"]
GET = """
import http.client, sys
for page in sys.argv[2:]:
    connection = http.client.HTTPConnection(sys.argv[1], 8790, timeout=60)
    connection.request("GET", page)
    if connection.getresponse().status == 200:
        print(page)
"""


def test_other_machines_get_only_health_and_metrics(tmp_path: Path) -> None:
    assert '"0.0.0.0:8790"' in files("ringgossip").joinpath("kit/kubernetes.yaml").read_text()
    make_cluster(tmp_path, "pod")
    with ExitStack() as stack:
        lan = Lan("pod", "other")
        stack.callback(lan.close)
        peer = PeerProcess(write_config(tmp_path, "pod", status="0.0.0.0:8790"), within=lan.within("pod"))
        stack.callback(peer.kill)
        peer.ready()

        def served(machine: str, host: str) -> list[str]:
            command = [*lan.within(machine), sys.executable, "-c", GET, host, *PAGES]
            return subprocess.check_output(command, text=True).split()

        assert served("other", lan.address["pod"]) == ["/health", "/metrics"]
        assert served("pod", lan.address["pod"]) == served("pod", "127.0.0.1") == PAGES
        assert peer.client.status()["problems"] == []
