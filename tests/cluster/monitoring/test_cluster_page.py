"""The cluster page shows live state in a real browser."""

import json
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ringgossip._base.text import bytes_text, estimate_text, printable, rate_text
from ringgossip.protocol.status.views import PAGE
from tests.helpers.browser import Browser, browsing
from tests.helpers.cluster import Cluster, free_port
from tests.helpers.waiting import until

MB = 1_000_000
# An HTML injection and a right-to-left override.
NASTY = "<img src=x onerror=alert(1)>\u202egpj.pth"


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with browsing(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


def open_page(browser: Browser, address: str) -> None:
    # Discard console errors from the previous test's page, whose peer is gone.
    browser.post("/url", {"url": "about:blank"})
    browser.complaints()
    browser.post("/url", {"url": f"http://{address}/"})
    until(lambda: text(browser, "link") == "live", "the page to be live")


def text(browser: Browser, element: str) -> str:
    return str(browser.run(f"return document.getElementById('{element}').innerText"))


def says(browser: Browser, element: str, *parts: str) -> str:
    """Wait until an element has all of these in its text; return it."""

    def whole() -> str:
        said = text(browser, element)
        return said if all(part in said for part in parts) else ""

    return until(whole, f"#{element} to say {parts}")


def press(browser: Browser, key: str) -> None:
    keys = {"type": "keyDown", "key": key, "code": key, "windowsVirtualKeyCode": {"Tab": 9, "Enter": 13}[key]}
    browser.devtools("Input.dispatchKeyEvent", keys | ({"text": "\r"} if key == "Enter" else {}))
    browser.devtools("Input.dispatchKeyEvent", keys | {"type": "keyUp"})


def test_download_without_a_rate_is_stalled_only_without_a_source(browser: Browser, cluster: Cluster) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    cluster.node("watcher", status=address).start()
    open_page(browser, address)
    shown = browser.run("return [['giver'], []].map(from => pace({from, bytes_per_second: 0}))")
    assert shown == ["waiting", "stalled"]


def test_page_describes_a_batch_instead_of_showing_its_key(browser: Browser, cluster: Cluster) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    cluster.node("watcher", status=address).start()
    open_page(browser, address)
    shown = browser.run("""
        const name = "outbox.ringgossip/w/3", artifact = `rollouts/w/${name}`;
        const transfer = {artifact, from: ["w"], to: "t", done: 1, total: 2, bytes_per_second: 1};
        showTransfers({transfers: [transfer], nodes: []});
        const batch = {kind: "rollouts", origin: "w", name, sequence: 1, size: 2, holders: ["w"]};
        showFound({artifacts: [batch], count: 1, bytes: 2});
        return ["transfers", "artifacts"].map(id => byId(id).querySelector("tbody th").textContent);
    """)
    assert shown == ["a batch of rollouts from w"] * 2


def test_page_shows_an_artifact_arrive_and_a_peer_die(
    browser: Browser, cluster: Cluster, tmp_path: Path
) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    watcher = cluster.node("watcher", status=address)
    giver = cluster.node("giver")
    slow = cluster.node("slow", bandwidth={"receive_bytes_per_second": MB // 2})
    for node in (watcher, giver, slow):
        node.start(wait=False)
    for node in (watcher, giver, slow):
        node.ready()
    cluster.meet(watcher, giver, slow)
    open_page(browser, address)
    says(browser, "verdict", "3 nodes, all hold everything")
    says(browser, "transfers", "No transfers in progress.")

    file = tmp_path / "best.pth"
    file.write_bytes(os.urandom(6 * MB))
    giver.client.publish("models", file, name=NASTY)
    # Nodes report their downloads, so the page also shows those of other nodes.
    says(browser, "verdict", "3 nodes, ", "slow lacks ", " of models, arriving from ", " left")
    shown = "models/giver/" + NASTY.replace("\u202e", "\\u202e")
    moving = says(browser, "transfers", shown, "\u2192 slow", "MB/s")
    assert re.search(r"\d+ % of 5\.7 MiB", moving)
    says(browser, "verdict", "3 nodes, all hold everything")
    assert watcher.client.cluster()["verdict"] == "3 nodes, all hold everything"
    says(browser, "artifacts", shown, "giver, slow, watcher")
    assert browser.run("return document.images.length") == 0

    slow.kill()
    says(browser, "verdict", "2 nodes, all hold everything", "slow is lost")
    says(browser, "trouble", "fatal", "slow", "start it again")

    # Keyboard only: move from the first column header to the second, and sort by it.
    browser.run("document.querySelector('[data-sort=Node]').focus()")
    press(browser, "Tab")
    press(browser, "Enter")
    sorted_by = "return document.querySelector('[aria-sort]').innerText.trim()"
    assert str(browser.run(sorted_by)).startswith("State")
    assert browser.run("return document.activeElement.dataset.sort") == "State"
    # A row keeps the focus when sorting moves it.
    browser.run("document.querySelector('[data-node=watcher]').focus()")
    for _ in range(2):  # ascending, then descending
        browser.run("document.querySelector('[data-sort=Node]').click()")
    first = "return document.querySelector('#nodes tbody button').dataset.node"
    assert browser.run(first) == browser.run("return document.activeElement.dataset.node") == "watcher"
    for width in (1280, 400):
        for scheme in ("light", "dark"):
            browser.look(width, scheme)
            assert browser.run("return document.documentElement.scrollWidth") <= width
    assert browser.complaints() == []


@pytest.mark.parametrize(
    "reason",
    [
        pytest.param("Date.now = () => 60000", id="a minute passes"),
        pytest.param(
            "for (const count of [1, 2]) { seen.nodes[0].held = [{kind: 'models', count}]; findAgain(seen); }"
            "find()",
            id="a change came while a refresh was pending",
        ),
    ],
)
def test_list_of_artifacts_is_refreshed_while_the_feed_is_silent(
    browser: Browser, cluster: Cluster, reason: str
) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    cluster.node("alone", status=address).start()
    open_page(browser, address)
    browser.run("live.onmessage = null")  # Messages also refresh the list.
    browser.run("Date.now = () => 0; find(); findAgain(seen); find()")  # Now no refresh is pending or due.
    browser.run(f"{reason}; window.askedBefore = asking")
    until(lambda: browser.run("return asking > askedBefore"), "another request for the list")


def test_page_shows_sidecars_with_their_file_and_a_stray_file_as_a_warning(
    browser: Browser, cluster: Cluster, tmp_path: Path
) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    for name in ("out/best.bin", "out/best.bin.sha256", "games/notes.txt", "bucket/"):
        (tmp_path / name.partition("/")[0]).mkdir(exist_ok=True)
        if not name.endswith("/"):
            (tmp_path / name).write_text("text")
    models = {
        "kind": "models",
        "folder": str(tmp_path / "out"),
        "settle_seconds": 0.1,
        "sidecars": [".sha256"],
    }
    node = cluster.node(
        "alone",
        status=address,
        share=[models, {"kind": "games", "folder": str(tmp_path / "games"), "settle_seconds": 0.1}],
        deliver=[{"kind": "models", "folder": str(tmp_path / "in")}],
        retention=[{"kind": "models", "versions": 3, "seconds": 86400}],
        bucket={"url": (tmp_path / "bucket").as_uri()},
    ).start()
    until(lambda: len(node.client.artifacts("models")) == 2, "the file and its bundle")
    open_page(browser, address)
    assert ".sidecars" not in says(browser, "artifacts", "best.bin", "+ sidecars", "expires in", "keeps 3")
    says(browser, "storage", (tmp_path / "bucket").as_uri(), "written by alone")
    says(browser, "nodes", "Delivered")
    says(browser, "trouble", "warning", "notes.txt")
    until(lambda: browser.run("return document.getElementById('verdict').className") == "good")
    node.client.pin("models/alone/best.bin")
    says(browser, "artifacts", "pinned")
    assert browser.complaints() == []


def test_page_formats_like_the_cli_and_reconnects(browser: Browser, cluster: Cluster) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    alone = cluster.node("alone", status=address).start()
    open_page(browser, address)

    def on_page(function: str, numbers: list[Any]) -> Any:
        return browser.run(f"return {numbers}.map({function})")

    sizes = [0, 1023, 1024, 1536, 2**20 - 1, 5 * 2**30, 3 * 2**50]
    assert on_page("size", sizes) == [bytes_text(size) for size in sizes]
    assert on_page("rate", [123_456_789]) == [rate_text(123_456_789)]
    times = [0.2, 59.4, 60.2, 185, 3599.7, 7380, 47 * 3600, 49 * 3600]
    assert on_page("left", times) == [estimate_text(time).removeprefix("about ") for time in times]
    odd = "a b\u202e\n\x1b\U000e0001"
    assert browser.run("return printable('a b\\u202e\\n\\x1b\\u{e0001}')") == printable(odd)
    assert browser.complaints() == []
    others = [
        {"name": "node-1", "host": "apple", "state": "dead"},
        {"name": "node-2", "host": "pear", "state": "alive"},
        {"name": "node-3", "host": "old", "state": "left", "long_gone": True},
    ]
    shown = browser.run(
        "seen.labels = {'node-1': 'apple', 'node-2': 'pear'};"
        f"showNodes({{...seen, nodes: {json.dumps(others)}.map(each => ({{...seen.nodes[0], ...each}}))}});"
        "return [...document.querySelectorAll('#nodes tbody button, #gone')].map(each => each.innerText)"
    )
    assert shown == ["pear", "apple", "Gone for over an hour: old (node-3)"]
    alone.kill()
    says(browser, "verdict", "No connection", "Last update at")
    assert "No connection since" in browser.run("return document.title")
    alone.start()
    says(browser, "verdict", "1 node")


@pytest.mark.release
def test_frozen_peer_makes_the_page_stale_wherever_it_is_scrolled(browser: Browser, cluster: Cluster) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    alone = cluster.node("alone", status=address).start()
    open_page(browser, address)
    browser.run("document.getElementById('volume').style.height = '300vh'; scrollTo(0, 2000)")
    alone.send(signal.SIGSTOP)
    says(browser, "verdict", "No connection", "Last update at")
    assert browser.run("return [scrollY > 0, byId('verdict').getBoundingClientRect().top]") == [True, 0]
    alone.send(signal.SIGCONT)
    says(browser, "link", "live")


@pytest.mark.release
def test_feed_that_reaches_its_time_limit_is_no_lost_connection(browser: Browser, cluster: Cluster) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    cluster.node("alone", status=address).start(
        constants={"ringgossip.service.http._CONNECTION_SECONDS": 1.0}
    )
    open_page(browser, address)
    browser.run(
        "window.feeds = new Set(); window.states = new Set();"
        "setInterval(() => { feeds.add(live); states.add(byId('link').innerText); }, 5)"
    )
    until(lambda: browser.run("return feeds.size") > 3, "three further feeds")
    assert browser.run("return [...states]") == ["live"]


@pytest.mark.release
def test_operator_finds_a_file(browser: Browser, cluster: Cluster, tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    (games := tmp_path / "games").mkdir()
    (games / "a; `b`.db").write_text("no database")
    (file := tmp_path / "part").write_text("weights")
    share = [{"kind": "games", "folder": str(games), "settle_seconds": 0.1}]
    watcher = cluster.node("watcher", status=address, share=share, want=[], copies=0).start()
    other = cluster.node(
        "other", deliver=[{"kind": "rollouts", "folder": str(tmp_path / "in")}], copies=0
    ).start()
    cluster.meet(watcher, other)
    for number in range(PAGE + 1):
        watcher.client.publish("models", file, name=f"part-{number:02}.bin")
    open_page(browser, address)
    says(browser, "trouble", "a; `b`.db")

    says(browser, "artifacts", "part-00.bin", "Next")
    browser.run("for (const _ of 'ab') document.querySelector('[data-turn=next]').click()")
    says(browser, "artifacts", "part-50.bin")
    browser.run("for (const _ of 'ab') document.querySelector('[data-turn=back]').click()")
    says(browser, "artifacts", "part-00.bin")

    browser.run("byId('text').value = 'part-07 '; byId('filter').dispatchEvent(new Event('input'))")
    until(lambda: text(browser, "found") == "1, 7 B", "the search")
    browser.post("/refresh", {})
    assert "part-00" not in says(browser, "artifacts", "part-07.bin")
    says(browser, "hints", "does not use the name rollouts", "Search on other")

    browser.look(375, "light")
    hidden = """return [...document.querySelectorAll('button')].filter(button => {
        button.focus();
        const {x, y, height} = button.getBoundingClientRect();
        return !button.disabled && document.elementFromPoint(x + 4, y + height / 2) !== button;
    }).length"""
    assert browser.run(hidden) == 0

    file.write_text("other weights")
    other.client.publish("models", file, name="last.bin")
    until(lambda: watcher.client.artifacts("models", name="last.bin"), "the record")
    other.kill()
    says(browser, "nodes", "dead")
    browser.run("document.querySelector('[data-node=other]').click()")
    says(browser, "hints", "other has stopped", "1 artifact is on no other node")
    says(browser, "artifacts", "last.bin")
