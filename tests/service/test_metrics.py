"""The Prometheus output parses, and has the metric names that dashboards use."""

import ast
import re
from collections.abc import Mapping
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

import ringgossip
from ringgossip import events
from ringgossip.kinds import KINDS
from ringgossip.node.monitoring.tally import Tally
from ringgossip.service.pages import COUNTERS, PeerCollector, registry_of

MODEL = "models/gpu-1/m.pth"


def collector(node: str, counters: Mapping[str, int]) -> PeerCollector:
    tally = Tally(lambda: 5.0)
    for event in (
        events.ArtifactAnnounced(MODEL, 1, 5000),
        events.TransferStarted(MODEL, 1, 5000, 1),
        events.ArtifactCompleted(MODEL, 1, 5000, "/r"),
        events.CopyConfirmed(MODEL, 1, 'a"b\\c'),
        events.TransferStalled("games/gpu-2/g.db", 1, "x"),
    ):
        tally.hear(event)
    return PeerCollector(
        node, tally, lambda: counters, lambda: {"members_alive": ("Members alive", 3.0)}, lambda: {"games": 2}
    )


def samples(registry: CollectorRegistry) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(generate_latest(registry).decode())
        for sample in family.samples
    }


def labels(data_type: str, peer: str, direction: str) -> tuple[tuple[str, str], ...]:
    return (("data_type", data_type), ("direction", direction), ("peer", peer))


def test_the_five_names_of_the_dashboards_are_there() -> None:
    found = samples(registry_of(collector("n", {})))
    received = labels("models", "gpu-1", "receive")
    assert found[("sync_operations_total", received)] == 1
    assert found[("sync_bytes_transferred", received)] == 5000
    assert found[("sync_failures_total", labels("games", "gpu-2", "receive"))] == 1
    assert found[("sync_duration_seconds_count", labels("models", "", "receive"))] == 1
    assert found[("sync_queue_depth", labels("games", "", "receive"))] == 2


def test_special_characters_in_labels_are_escaped() -> None:
    found = samples(registry_of(collector("n", {})))
    assert found[("sync_operations_total", labels("models", 'a"b\\c', "send"))] == 1


@pytest.mark.linux
def test_peer_counters_and_process_metrics_are_exported() -> None:
    found = samples(registry_of(collector("n", {"chunk_bytes_sent": 7, "odd name_total": 1})))
    assert found[("ringgossip_chunk_bytes_sent_total", ())] == 7
    assert found[("ringgossip_odd_name_total", ())] == 1
    assert found[("ringgossip_members_alive", ())] == 3
    assert found[("ringgossip_events_total", (("event", "ArtifactCompleted"),))] == 1
    assert found[("process_resident_memory_bytes", ())] > 0


def test_every_series_is_there_before_anything_happened() -> None:
    quiet = PeerCollector("n", Tally(lambda: 5.0), dict, dict, dict)
    found = samples(registry_of(quiet))
    for kind in KINDS:
        for name in ("sync_operations_total", "sync_bytes_transferred", "sync_failures_total"):
            assert found[(name, labels(kind, "", "receive"))] == found[(name, labels(kind, "", "send"))] == 0
        assert found[("sync_duration_seconds_count", labels(kind, "", "receive"))] == 0
        assert found[("sync_queue_depth", labels(kind, "", "receive"))] == 0
    assert found[("ringgossip_received_bytes_total", ())] == 0
    assert found[("ringgossip_events_total", (("event", "PeerLost"),))] == 0
    assert ("ringgossip_events_total", (("event", "Signal"),)) not in found


def test_counters_are_also_exported_under_conventional_names() -> None:
    found = samples(registry_of(collector("n", {"chunk_bytes_received": 7, "datagram_bytes_sent": 3})))
    assert found[("ringgossip_received_bytes_total", ())] == 7
    assert found[("ringgossip_chunk_bytes_received_total", ())] == 7
    assert found[("ringgossip_sent_datagram_bytes_total", ())] == 3


@pytest.mark.slow
def test_every_counter_in_the_code_has_a_description() -> None:
    package = Path(ringgossip.__file__).parent
    calls = [
        node
        for path in package.rglob("*.py")
        if "simulation" not in path.parts
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.args
    ]
    counted = {
        call.args[0].value
        for call in calls
        if isinstance(call.func, ast.Attribute)
        and call.func.attr in ("count", "_count")
        and isinstance(call.args[0], ast.Constant)
        and isinstance(call.args[0].value, str)
        and re.fullmatch("[a-z_]{2,}", call.args[0].value)
    }
    assert len(counted) > 20
    assert counted | {"database_misses"} == set(COUNTERS)  # The snapshot helper counts that one.


def test_histogram_buckets_are_cumulative() -> None:
    found = samples(registry_of(collector("n", {})))
    buckets = [
        value
        for (name, told), value in found.items()
        if name == "sync_duration_seconds_bucket" and dict(told)["data_type"] == "models"
    ]
    assert buckets == sorted(buckets)
    assert buckets[-1] == 1


def test_two_peers_in_one_process_do_not_share_their_numbers() -> None:
    one, two = registry_of(collector("one", {"x": 1})), registry_of(collector("two", {"x": 2}))
    assert samples(one)[("ringgossip_x_total", ())] == 1
    assert samples(two)[("ringgossip_x_total", ())] == 2
