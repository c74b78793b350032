"""The simulator's HTML report is complete and readable. Some tests render it in a real browser."""

import base64
import re
from collections.abc import Iterator
from dataclasses import replace
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from ringgossip.events import PeerSuspected
from ringgossip.kinds import KINDS
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.checks.periodic import MemberChecks
from ringgossip.simulation.faults.builtin import Crash, Partition, Pause
from ringgossip.simulation.report import render, use_of_lines
from ringgossip.simulation.report.charts import lanes, matrix, number_text, short, ticks
from ringgossip.simulation.report.timeline import RunReport, Samples, collect, uses
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.browser import Browser, browsing
from tests.helpers.waiting import until


def a_run(seed: int, passed: bool = True) -> RunReport:
    everything = RuleSettings(want=tuple(KINDS))
    specs = [PeerSpec(f"peer-{number}", up=50e6, down=90e6, rules=everything) for number in range(5)]
    world = World(specs, seed=seed, carrier="pieces")
    world.start()
    world.plan([Crash(6.0, 3, 4.0), Pause(8.0, 2, 3.0)])
    samples = Samples()
    for step in range(40):
        if step == 20:
            world.publish(0, "models", "<best>.pth", size=4_000_000)
        world.run(0.25)
        samples.take(world)
    faults_stop_at = world.now
    assert world.settle(within=60) is not None
    samples.take(world)
    promise = {"name": "S1", "kind": "always", "passed": passed, "sentence": "only whole", "detail": ""}
    result = {"story": "a <story>", "seed": seed, "hash": world.run_hash, "passed": passed}
    result |= {"promises": [promise], "measures": {"settle_seconds": 1.5}}
    timeline = collect(world, samples, faults_stop_at)
    command = f"ringgossip simulate s --seed {seed}"
    return RunReport(result, timeline, command, flows={(0, 1): 4_000_000, (1, 2): 1_000_000})


@pytest.fixture(scope="module")
def page() -> str:
    return render([a_run(1), a_run(2, passed=False)])


def test_timeline_has_copies_suspicions_and_faults() -> None:
    timeline = a_run(1).timeline
    [published] = timeline.publications
    assert {name for _, name in published.copies} == {f"peer-{number}" for number in range(1, 5)}
    assert all(at >= published.at for at, _ in published.copies)
    assert {one.about for one in timeline.seen if one.what == "suspected"} >= {"peer-3"}
    assert sum(timeline.sent[-1]) >= 4 * 4_000_000
    assert len(timeline.faults) == 2


def test_later_version_counts_as_a_copy_of_the_earlier() -> None:
    world, samples = World(3, seed=1), Samples()
    world.start()
    world.run(2.0)
    world.plan([Partition(world.now, (2,), seconds=4.0)])
    for _ in range(2):
        world.publish(0, "models", "best.pth", size=1_000_000)
        world.run(2.0)
    world.run(10.0)
    first, second = collect(world, samples, world.now).publications
    assert {name for _, name in first.copies} == {name for _, name in second.copies} == {"peer-1", "peer-2"}
    late = {name: at for at, name in first.copies}["peer-2"]
    assert (late, "peer-2") in second.copies, "it never had the first"


def test_page_is_self_contained_and_well_formed(page: str) -> None:
    open_tags: list[str] = []

    class Reader(HTMLParser):
        def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            for name, value in attrs:
                assert name not in ("src", "href") or (value or "").startswith("data:"), (tag, name, value)
            if tag not in ("meta", "link", "br"):
                open_tags.append(tag)

        def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            pass

        def handle_endtag(self, tag: str) -> None:
            assert open_tags.pop() == tag

    Reader().feed(page)
    assert open_tags == []
    assert "<script" not in page and "<best>" not in page and "a &lt;story&gt;" in page


def test_the_page_shows_the_seed_that_failed_and_every_chart(page: str) -> None:
    assert "1 of 2 seeds broke a promise" in page and "--seed 2" in page
    for heading in ("Checks", "Convergence", "Time to copy", "Copies of each artifact", "Who held what",
                    "Membership", "Uplinks", "Downlinks", "Chunk sources", "Traffic between peers",
                    "Measures"):  # fmt: skip
        assert f"<h2>{heading}" in page


def test_link_usage_chart_is_scaled_to_its_peak() -> None:
    timeline = replace(a_run(1).timeline, uplinks=(1e10,) * 5)
    drawn, most = use_of_lines(timeline)
    assert 0.0 < most < 0.01 and 'fill-opacity="1.00"' in drawn
    whole, full = use_of_lines(replace(timeline, uplinks=(10.0,) * 5))
    assert full == 1.0 and 'fill-opacity="1.00"' in whole


def test_page_lists_publications_and_busiest_links() -> None:
    report = a_run(1)
    page = render([report])
    [published] = report.timeline.publications
    last = published.copies[-1][0] - published.at
    assert "models/peer-0/&lt;best&gt;.pth version 1</td>" in page and f"{last:.2f} s</td>" in page
    # The uplink is the slower end of every link here.
    share = 4_000_000 / 50e6 / report.timeline.seconds
    row = page[page.index("peer-0 to peer-1") :].partition("</tr>")[0]
    assert "4 MB" in row and "50 MB/s" in row and f"{share:.1%}" in row


def test_a_report_of_several_seeds_says_how_to_run_the_one_it_shows() -> None:
    report = replace(a_run(1), command="simulate s --seeds 1..2", alone="simulate s --seed 1")
    head = render([report, report]).partition("<h2>")[0]
    assert "simulate s --seeds 1..2<" in head and "simulate s --seed 1<" in head


def test_ticks_are_round_and_in_range() -> None:
    assert ticks(0.0, 10.0, 5) == [0.0, 2.0, 4.0, 6.0, 8.0, 10.0]
    assert ticks(0.0, 0.0) == [0.0]
    said = [number_text(value) for value in (0, 0.25, 5_678.4, 12_345, 2.5e6, 3e9)]
    assert said == ["0", "0.25", "5678", "12.3k", "2.5M", "3G"]


def test_a_long_name_keeps_the_number_at_its_end() -> None:
    assert short("selfplay-16", 11) == "selfplay-16"
    names = [short(f"selfplay-of-vast-{number}", 11) for number in (16, 17)]
    assert names == ["self…ast-16", "self…ast-17"]
    assert names[0] != names[1]


def test_matrix_opacity_follows_traffic_and_omits_idle_links() -> None:
    drawn = matrix(["a", "b", "c"], {(0, 1): 1.0, (2, 0): 0.2}, "x").partition("tight")[0]
    assert re.findall(r'fill-opacity="([\d.]+)" d="M[^M"]*"', drawn) == ["0.3", "1.0"]
    assert drawn.count("<path") == 2


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with browsing(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


@pytest.mark.release
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [1280, 400])
def test_page_renders_in_a_browser_without_errors(
    browser: Browser, page: str, tmp_path: Path, width: int, scheme: str
) -> None:
    file = tmp_path / "report.html"
    file.write_text(page)
    browser.look(width, scheme)
    browser.post("/url", {"url": file.as_uri()})
    until(lambda: browser.run("return document.readyState") == "complete", "the page to load")
    assert browser.post("/se/log", {"type": "browser"}) == []
    # Neither the page nor any chart's frame overflows horizontally.
    assert browser.run("return document.documentElement.scrollWidth") <= width
    beyond = "e => e.getBoundingClientRect().right > innerWidth || e.getBoundingClientRect().left < 0"
    beyond += " || (e.tagName == 'FIGURE' && e.scrollWidth > e.clientWidth)"
    assert browser.run(f"return [...document.body.querySelectorAll('*')].filter({beyond}).length") == 0
    shown = "s => s.getBoundingClientRect().width > 0"
    assert browser.run(f"return [...document.querySelectorAll('figure div svg')].filter({shown}).length") >= 9
    # Chart labels stay large enough to read.
    words = f"[...document.querySelectorAll('svg text')].filter({shown})"
    assert browser.run(f"return Math.min(...{words}.map(t => t.getBoundingClientRect().height))") >= 10
    colours = "const s = getComputedStyle(document.body); return [s.backgroundColor, s.color]"
    paper, ink = (
        sum(int(part) for part in colour.partition("(")[2].rstrip(")").split(",")[:3])
        for colour in browser.run(colours)
    )
    assert (paper > 600 and ink < 200) if scheme == "light" else (paper < 150 and ink > 600)
    assert len(base64.b64decode(browser.get("/screenshot"))) > 10_000


def promise(name: str, kind: str, passed: bool) -> dict[str, object]:
    return {"name": name, "kind": kind, "passed": passed, "sentence": "so it is", "detail": ""}


@pytest.mark.slow
def test_sometimes_promises_are_judged_across_seeds() -> None:
    reports = [a_run(1), a_run(2)]
    for report, times in zip(reports, (0, 3), strict=True):
        result: Any = report.result
        result["promises"] = [promise("PeerLost", "sometimes", times > 0)]
        result["seen"] = {"PeerLost": times}
    assert "3 times, in 1 of 2 seeds" in render(reports) and "Every promise held.<" in render(reports)
    one: Any = reports[1].result
    one["seen"] = {}
    assert "no seed ever saw PeerLost" in render(reports)
    assert "never seen" in render(reports[:1]) and "no seed ever" not in render(reports[:1])


def test_summary_shows_broken_promises_and_bound_ratio() -> None:
    report = a_run(1)
    result: Any = report.result
    result |= {"passed": False, "promises": [promise("S3", "always", False)], "crash": "KeyError: <x>"}
    result["measures"] = {"bound_ratio": 1.25}
    page = render([report])
    assert "Broken: S3, the protocol code crashed." in page and "KeyError: &lt;x&gt;" in page
    assert "times the theoretical minimum</dt><dd>1.25" in page


def test_suspicion_is_false_only_for_running_reachable_member() -> None:
    world = World(4, seed=1)
    members = MemberChecks(world, world.checks)
    world.start()
    world.run(3.0)
    world.plan([Crash(3.0, 2, 20.0), Partition(3.0, (1,), (), 4.0)])
    samples = Samples()
    samples.take(world)
    world.run(20.0)
    members.suspected(world.nodes[0], PeerSuspected("peer-3"))
    world.nodes[0].events.append((world.now, PeerSuspected("peer-3")))
    samples.take(world)
    seen = collect(world, samples, world.now, members.false_alarms).seen
    suspected = {one.about: one.false for one in seen if one.what == "suspected" and one.by == "peer-0"}
    assert suspected["peer-2"] is False and suspected["peer-3"] is True


@pytest.mark.parametrize("carrier", ["unlimited", "pieces", "fluid"])
def test_uplink_usage_never_exceeds_its_limit(carrier: str) -> None:
    limit = None if carrier == "unlimited" else 2e6
    world = World([PeerSpec(f"p-{i}", up=limit, rules=RuleSettings(want=tuple(KINDS))) for i in range(3)],
                  seed=1, carrier=carrier)  # fmt: skip
    world.start()
    world.run(3.0)
    samples = Samples()
    samples.take(world)
    world.publish(0, "models", "best.pth", size=8_000_000)
    for _ in range(80):
        world.run(0.25)
        samples.take(world)
    found = uses(collect(world, samples, world.now))
    assert 16e6 <= sum(use.total for use in found) < 24e6
    if limit is not None:
        # A piece in flight at sampling time counts as sent.
        assert limit * 0.8 < found[0].mean <= found[0].highest <= limit * 1.05
        assert max(found[0].course) <= limit * 1.05


def test_fault_labels_do_not_overlap() -> None:
    faults = [(f"fault{number}: x", float(number % 7), float(number % 7 + 1)) for number in range(30)]
    for drawn in lanes(faults, [("a", [])], 9.0, 10.0, "x").split('<div class="tight">'):
        taken: dict[str, list[tuple[float, float]]] = {}
        label = r'<text class="label" x="([\d.]+)" y="([\d.]+)" text-anchor="start">(fault\d+)'
        for x, y, word in re.findall(label, drawn):
            taken.setdefault(y, []).append((float(x), float(x) + 6 * len(word)))
        assert sum(map(len, taken.values())) == 30
        for spans in taken.values():
            assert all(end <= begin for (_, end), (begin, _) in pairwise(sorted(spans)))
