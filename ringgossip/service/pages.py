"""The pages of the status port, one line of a table each.

How they are served, and to whom, is the subject of `service/http.py`.
"""

import base64
import hashlib
import json
import re
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

import trio

from ringgossip.node.peer import Peer
from ringgossip.service.http import Feed, Page, Pages, Query, json_page
from ringgossip.service.metrics import CONTENT_TYPE, Metrics, PeerCollector, process_facts
from ringgossip.service.monitoring import Watch


def pages_of(peer: Peer, watch: Watch) -> Pages:
    """Return the pages of this peer by their path; each is made when it is asked for, from memory."""

    def counters() -> Mapping[str, int]:
        # Those of the status page: they begin at 0, as rates want it.
        counted: Mapping[str, int] = peer.status()["counters"]
        return counted

    prometheus = Metrics(PeerCollector(peer.name, watch.tally, counters, watch.gauges, watch.queue))
    cluster = ClusterPage(peer)

    async def health(query: Query) -> Page:
        judged = peer.health_check()
        return json_page(judged.as_dict(), 200 if judged.healthy else 503)

    async def status(query: Query) -> Page:
        whole: Mapping[str, Any] = {**peer.status(), "process": process_facts()}
        return json_page(whole)

    async def metrics(query: Query) -> Page:
        return Page(200, CONTENT_TYPE, prometheus.text())

    return {
        "/": cluster.page,
        "/health": health,
        "/status": status,
        "/metrics": metrics,
        "/cluster": cluster.now,
        "/cluster/live": cluster.live,
        "/cluster/artifacts": cluster.artifacts,
    }


# --- the page about the whole cluster -------------------------------------------------------------
#
# `cluster.html` is one file without outside resources. It only shows what `/cluster/live`
# tells each second, and what `/cluster/artifacts` finds. Names that users chose are text
# to it, and its policy lets no other script or style run.

_FRESH = 0.9  # seconds: whoever looks in one second sees the same, made once
_LONGEST = 600  # letters of a question


class ClusterPage:
    """Answers browsers, and programs that want the same as JSON."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        text = files("ringgossip.service").joinpath("cluster.html").read_text(encoding="utf-8")
        self._page = Page(200, "text/html; charset=utf-8", text.encode(), policy(text))
        self._made = trio.Lock()
        self._line = b""
        self._made_at = -_FRESH

    async def page(self, query: Query) -> Page:
        """Return the page itself, the same for every peer."""
        return self._page

    async def now(self, query: Query) -> Page:
        """Return how the cluster is."""
        return Page(200, "application/json", await self._latest() + b"\n")

    async def live(self, query: Query) -> Feed:
        """Go on telling how the cluster is."""
        return Feed(self._latest)

    async def artifacts(self, query: Query) -> Page:
        """Return a page of artifacts: `kind`, `text`, `node`, `lacking`, `after` say which."""
        asked = {name: query.get(name, "")[:_LONGEST] for name in ("kind", "text", "node", "after")}
        return json_page(await self._peer.search(**asked, lacking=query.get("lacking", "") == "yes"))

    async def _latest(self) -> bytes:
        async with self._made:
            if trio.current_time() >= self._made_at + _FRESH:
                self._line = json.dumps(await self._peer.cluster()).encode()
                self._made_at = trio.current_time()
            return self._line


def policy(text: str) -> tuple[tuple[str, str], ...]:
    """Return headers that let a page run its own script and style, and nothing that came with data."""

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
