"""The pages of the status port: health, status, Prometheus metrics and the cluster page.

`pages_of` holds the routing table. `service/http.py` has the server and its access checks.
"""

import base64
import hashlib
import json
import os
import re
import resource
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib.resources import files
from itertools import accumulate
from typing import Any

import trio
from prometheus_client import CollectorRegistry, GCCollector, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from ringgossip import __version__
from ringgossip.events import EVENTS
from ringgossip.kinds import KINDS
from ringgossip.node.monitoring.tally import BUCKETS, RECEIVED, SENT, Durations, Tally
from ringgossip.node.peer import Peer
from ringgossip.service.http import Feed, Page, Pages, Query, json_page

# --- metrics ----------------------------------------------------------------------------------
# Prometheus metrics, collected at scrape time from a per-peer registry.
#
# The five `sync_*` names match existing dashboards of the rsync daemon that ringgossip replaces.
# `sync_bytes_transferred` is a gauge only to keep its name: promtool requires counters to end in `_total`.
# Every peer counter is exported as `ringgossip_*_total`, and the most used ones also under Prometheus' naming
# convention, with the unit last.
#
# Except for those of the run, every series exists from startup, so that `rate()` sees its first increment and
# alerts never refer to a missing series. This module is imported only if `status:` is set.

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_LABELS = ("data_type", "peer", "direction")

# Counter name -> help text.
COUNTERS = {
    "bytes_resent": "Chunk bytes resent because a bulk connection broke or fell behind",
    "bytes_sent_to_other_zones": "Bytes of chunks sent to nodes in other zones",
    "artifacts_completed": "Artifacts that were received whole and became visible",
    "bad_chunks": "Chunks that arrived damaged and were thrown away",
    "database_misses": "Times that a WAL vanished unread, so that its whole database had to be read",
    "bridges_built": "Connections between other nodes that this node relayed",
    "bridges_failed": "Connections between other nodes that this node failed to relay",
    "https_bytes_sent": "Bytes of files served over HTTPS",
    "https_refused": "HTTPS requests without a valid certificate or token",
    "bytes_forwarded": "Bytes relayed between other nodes",
    "certificates_not_restored": "Certificates on our disk that are no longer accepted",
    "chunk_bytes_not_received": "Download bytes saved by deltas or compression",
    "chunk_bytes_not_sent": "Upload bytes saved by compression",
    "chunk_bytes_received": "Bytes of chunks received",
    "chunk_bytes_sent": "Bytes of chunks sent",
    "clock_jumps": "Times that the wall clock was set, or the machine was restored",
    "connections_turned_away": "Connections refused because too many came from one source",
    "damaged_copies": "Stored copies that were found damaged",
    "datagram_bytes_received": "Bytes of datagrams received",
    "datagram_bytes_sent": "Bytes of datagrams sent",
    "datagrams_received": "Datagrams received",
    "datagrams_sent": "Datagrams sent",
    "datagrams_too_long": "Datagrams that were too long to be sent",
    "datagrams_unsent": "Datagrams that the operating system refused to send",
    "datagrams_with_ended_keys": "Datagrams encrypted with a retired gossip key",
    "lanes_broken": "Bulk connections that broke with chunks in flight",
    "lanes_not_opened": "Bulk connections that could not be opened",
    "links_not_accepted": "Connections not accepted for lack of descriptors or memory",
    "mtu_black_holes": "Links reopened with small packets because large ones were dropped",
    "protocol_errors": "Messages of members that broke the protocol",
    "records_admitted": "Records of artifacts that were verified and listed",
    "records_of_unknown_kinds": "Records of kinds that this version does not know",
    "scrub_rounds": "Completed scrubs of all stored copies",
    "scrubbed_bytes": "Bytes of stored copies reread by scrubbing",
    "strangers_refused": "Connections and datagrams from unauthenticated peers",
    "unknown_messages": "Messages that this version does not know",
}

# Aliases that follow Prometheus' naming convention: alias -> counter name.
CONVENTIONAL = {
    "received_bytes": "chunk_bytes_received",
    "sent_bytes": "chunk_bytes_sent",
    "received_datagram_bytes": "datagram_bytes_received",
    "sent_datagram_bytes": "datagram_bytes_sent",
}

# Table of the run -> (its keys that become labels, and those that become gauges, with name and help text).
# A checkpoint's name is no label, because each save would then begin a series.
_RUN_GAUGES = {
    "checkpoints": (
        {"kind": "kind", "node": "author"},
        {
            "age_seconds": ("checkpoint_age_seconds", "Age of the newest checkpoint"),
            "size": ("checkpoint_size_bytes", "Size of the newest checkpoint"),
            "cost_bytes": ("checkpoint_cost_bytes", "Bytes that a reader received for its checkpoint"),
        },
    ),
    "readers": (
        {"kind": "kind", "node": "reader", "folder": "folder"},
        {
            "age_seconds": ("reader_checkpoint_age_seconds", "Age of the checkpoint that a folder shows"),
            "saves_behind": ("reader_behind_saves", "Saves after the checkpoint that a folder shows"),
            "seconds_behind": ("reader_behind_seconds", "Age of the first save that a folder lacks"),
        },
    ),
    "queues": (
        {"kind": "kind"},
        {
            "waiting": ("queue_items", "Items of a queue that are not done"),
            "oldest_seconds": ("queue_oldest_seconds", "Age of the oldest item that is not done"),
        },
    ),
    "workers": (
        {"kind": "kind", "node": "worker"},
        {"items_per_second": ("queue_items_per_second", "Items that a worker adds, over the last minute")},
    ),
}
_NO_LETTER = re.compile(r"[^a-z0-9_]")


class PeerCollector(Collector):
    """Exports one peer's statistics as metrics. `gauges` returns name -> (help text, value)."""

    def __init__(
        self,
        node: str,
        tally: Tally,
        counters: Callable[[], Mapping[str, int]],
        gauges: Callable[[], Mapping[str, tuple[str, float]]],
        queue: Callable[[], Mapping[str, int]],
    ) -> None:
        self._node = node
        self._tally = tally
        self._counters = counters
        self._gauges = gauges
        self._queue = queue
        self.run: Mapping[str, Sequence[Mapping[str, Any]]] = {}  # as of this scrape

    def collect(self) -> Iterable[Metric]:
        """Yield the current value of every metric."""
        yield InfoMetricFamily(
            "ringgossip", "Node name and version", value={"node": self._node, "version": __version__}
        )
        yield from self._sync()
        yield from self._run()
        counted = {**dict.fromkeys(COUNTERS, 0), **self._counters()}
        for name, value in sorted(counted.items()):
            safe = _NO_LETTER.sub("_", name.lower()).removesuffix("_total")
            meaning = COUNTERS.get(name, f"Counted by the peer: {safe}")
            yield CounterMetricFamily(f"ringgossip_{safe}", meaning, value=value)
        for name, source in CONVENTIONAL.items():
            yield CounterMetricFamily(f"ringgossip_{name}", COUNTERS[source], value=counted[source])
        for name, (meaning, number) in sorted(self._gauges().items()):
            yield GaugeMetricFamily(f"ringgossip_{name}", meaning, value=number)
        events = CounterMetricFamily("ringgossip_events", "Events emitted, by type", labels=("event",))
        none = dict.fromkeys(EVENTS, 0)
        for event, count in sorted({**none, **self._tally.events}.items()):
            events.add_metric((event,), count)
        yield events

    def _run(self) -> Iterable[Metric]:
        tables = dict(self.run)
        queues = tables.get("queues", ())
        tables["workers"] = [
            {**worker, "kind": queue["kind"]} for queue in queues for worker in queue["workers"]
        ]
        for table, (labels, gauges) in _RUN_GAUGES.items():
            for key, (name, meaning) in gauges.items():
                family = GaugeMetricFamily(f"ringgossip_{name}", meaning, labels=list(labels.values()))
                for row in tables.get(table, ()):
                    if row[key] is not None:
                        family.add_metric([row[label] for label in labels], row[key])
                yield family

    def _sync(self) -> Iterable[Metric]:
        tally = self._tally
        none = {(kind, "", direction): 0 for kind in KINDS for direction in (RECEIVED, SENT)}
        operations = CounterMetricFamily(
            "sync_operations", "Artifacts received (by origin) or confirmed (by holder)", labels=_LABELS
        )
        moved = GaugeMetricFamily(
            "sync_bytes_transferred", "Bytes of those artifacts since the peer started", labels=_LABELS
        )
        failures = CounterMetricFamily(
            "sync_failures", "Transfers that stalled, were rejected or got bad chunks", labels=_LABELS
        )
        for family, numbers in (
            (operations, tally.operations),
            (moved, tally.bytes),
            (failures, tally.failures),
        ):
            for labels, number in sorted({**none, **numbers}.items()):
                family.add_metric(labels, number)
            yield family
        lasted = HistogramMetricFamily("sync_duration_seconds", "Duration of downloads", labels=_LABELS)
        for kind, durations in sorted({**{kind: Durations() for kind in KINDS}, **tally.durations}.items()):
            buckets = list(zip((*map(str, BUCKETS), "+Inf"), accumulate(durations.counts), strict=True))
            lasted.add_metric((kind, "", RECEIVED), buckets, durations.total)
        yield lasted
        waiting = GaugeMetricFamily(
            "sync_queue_depth", "Artifacts wanted here and not complete", labels=_LABELS
        )
        for kind, count in sorted({**dict.fromkeys(KINDS, 0), **self._queue()}.items()):
            waiting.add_metric((kind, "", RECEIVED), count)
        yield waiting


def registry_of(collector: PeerCollector) -> CollectorRegistry:
    """Return a Prometheus registry for one peer, since a process may run several peers."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(collector)
    ProcessCollector(registry=registry)
    GCCollector(registry=registry)
    return registry


def process_facts() -> dict[str, Any]:
    """Return this process's CPU seconds, resident bytes and number of open file descriptors."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    try:
        with open("/proc/self/statm", encoding="ascii") as file:  # noqa: PTH123
            resident = int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        descriptors = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
    except OSError:
        # Without /proc, use the peak RSS instead. macOS reports it in bytes, other systems in KiB.
        resident = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
        descriptors = len(os.listdir("/dev/fd"))  # noqa: PTH208
    return {
        "cpu_seconds": round(usage.ru_utime + usage.ru_stime, 3),
        "resident_bytes": resident,
        "descriptors": descriptors,
    }


# --- the pages --------------------------------------------------------------------------------


def pages_of(peer: Peer) -> Pages:
    """Return the page handlers by path. Each builds its page on request, from memory."""

    def counters() -> Mapping[str, int]:
        # Use the counters from `status`, which start at 0 as `rate()` requires.
        counted: Mapping[str, int] = peer.status()["counters"]
        return counted

    def queue() -> Mapping[str, int]:
        return Counter(transfer.artifact.partition("/")[0] for transfer in peer.transfers())

    collector = PeerCollector(peer.name, peer.monitor.tally, counters, peer.monitor.gauges, queue)
    registry = registry_of(collector)
    cluster = ClusterPage(peer)

    async def health(query: Query) -> Page:
        judged = peer.health_check()
        return json_page(judged.as_dict(), 200 if judged.healthy else 503)

    async def status(query: Query) -> Page:
        whole: Mapping[str, Any] = {**peer.status(), **await peer.training_run(), "process": process_facts()}
        return json_page(whole)

    async def metrics(query: Query) -> Page:
        collector.run = await peer.training_run()
        return Page(200, CONTENT_TYPE, generate_latest(registry))

    return {
        "/": cluster.page,
        "/health": health,
        "/status": status,
        "/metrics": metrics,
        "/cluster": cluster.now,
        "/cluster/live": cluster.live,
        "/cluster/artifacts": cluster.artifacts,
    }


# --- the cluster page -----------------------------------------------------------------------------
# `cluster.html` is self-contained. It renders the updates that `/cluster/live` sends every second, and the
# search results of `/cluster/artifacts`. It treats user-chosen names as plain text, and its Content Security
# Policy blocks all other scripts and styles.

_CACHE_SECONDS = 0.9  # all viewers within this time share one cached cluster status
_MAX_PARAMETER = 600  # characters per query parameter


class ClusterPage:
    """Serves the cluster page, and its data as JSON."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        text = files("ringgossip.service").joinpath("cluster.html").read_text(encoding="utf-8")
        self._page = Page(200, "text/html; charset=utf-8", text.encode(), policy(text))
        self._made = trio.Lock()
        self._line = b""
        self._made_at = -_CACHE_SECONDS

    async def page(self, query: Query) -> Page:
        """Return the static HTML page."""
        return self._page

    async def now(self, query: Query) -> Page:
        """Return the cluster status as JSON."""
        return Page(200, "application/json", await self._latest() + b"\n")

    async def live(self, query: Query) -> Feed:
        """Stream the cluster status as server-sent events."""
        return Feed(self._latest)

    async def artifacts(self, query: Query) -> Page:
        """Return a page of artifacts, selected by the parameters of `search`."""
        params = {name: query.get(name, "")[:_MAX_PARAMETER] for name in ("kind", "text", "node", "after")}
        lacking, files, only = (query.get(name, "") == "yes" for name in ("lacking", "files", "only"))
        return json_page(await self._peer.search(**params, lacking=lacking, files=files, only=only))

    async def _latest(self) -> bytes:
        async with self._made:
            if trio.current_time() >= self._made_at + _CACHE_SECONDS:
                self._line = json.dumps(await self._peer.cluster()).encode()
                self._made_at = trio.current_time()
            return self._line


def policy(text: str) -> tuple[tuple[str, str], ...]:
    """Return Content Security Policy headers that allow only the inline script and style in `text`."""

    def own(tag: str) -> str:
        parts = re.findall(f"<{tag}>(.*?)</{tag}>", text, re.DOTALL)
        hashes = (base64.b64encode(hashlib.sha256(part.encode()).digest()).decode() for part in parts)
        return " ".join(f"'sha256-{one}'" for one in hashes)

    rules = (
        "default-src 'none'",
        f"script-src {own('script')}",
        f"style-src {own('style')}",
        "connect-src 'self'",
        "img-src data:",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
    )
    return ("content-security-policy", "; ".join(rules)), ("referrer-policy", "no-referrer")
