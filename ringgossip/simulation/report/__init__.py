"""Render an HTML report with SVG charts for one run, or for many seeds of one story."""

from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any

from ringgossip._base.text import printable_html as escape
from ringgossip.simulation.report.charts import Point, bars, columns, heat, lanes, lines, matrix, number_text
from ringgossip.simulation.report.timeline import RunReport, Timeline, uses
from ringgossip.simulation.stories.measures import percentile
from ringgossip.simulation.stories.story import MEASURES

STEPS = 120
MAX_PEERS = 60  # max rows in a heat map, to keep it readable
MAX_BARS = 20
MAX_ARTIFACTS = 24
MAX_LINKS = 10
_BINS = 36
_MARKS = {"suspected": "suspected", "lost": "lost", "left": "left", "recovered": "back", "restarted": "back"}


def quantile(values: Sequence[float], share: float) -> float:
    """Return the `share` quantile of `values` (nearest rank)."""
    return percentile(sorted(values), share)


def convergence(reports: Sequence[RunReport]) -> str:
    times = [report.timeline.copy_seconds() for report in reports]
    longest = max((one[-1] for one in times if one), default=0.0)
    if not longest:
        return ""
    at = [longest * step / STEPS for step in range(STEPS + 1)]
    curves = [[bisect_right(one, moment) / len(one) for moment in at] for one in times if one]

    def line(share: float) -> list[Point]:
        return [(at[step], quantile([curve[step] for curve in curves], share)) for step in range(STEPS + 1)]

    band = (line(0.1), line(0.9)) if len(curves) > 1 else None
    return lines([("median", "line", line(0.5))], band, 1.0, longest, "share of copies over time", True)


def histogram(reports: Sequence[RunReport]) -> str:
    values = sorted(value for report in reports for value in report.timeline.copy_seconds())
    if not values:
        return ""
    longest = values[-1] or 1.0
    counts = [0] * _BINS
    for value in values:
        counts[min(_BINS - 1, int(value / longest * _BINS))] += 1
    marks = [("median", quantile(values, 0.5)), ("90 %", quantile(values, 0.9))]
    return columns(counts, longest, marks, "copies by how long they took")


def copies(timeline: Timeline) -> str:
    series = []
    for one in timeline.publications[:MAX_ARTIFACTS]:
        points: list[Point] = [(one.at, 1.0)]
        for number, (at, _) in enumerate(one.copies):
            points += [(at, 1.0 + number), (at, 2.0 + number)]
        points.append((timeline.seconds, points[-1][1]))
        series.append((f"{one.artifact} version {one.sequence}", "thin", points))
    if not series:
        return ""
    top = max(points[-1][1] for _, _, points in series)
    return lines(series, None, top, timeline.seconds, "copies of each version over time")


def held(timeline: Timeline) -> str:
    if not timeline.publications:
        return ""
    names = timeline.peers[:MAX_PEERS]
    steps = 96
    row_of = {name: number for number, name in enumerate(names)}
    gained = [[0] * (steps + 1) for _ in names]
    asked = [0] * (steps + 1)
    for one in timeline.publications:
        step = min(steps, int(one.at / timeline.seconds * steps) + 1)
        asked[step] += 1
        for at, name in ((one.at, one.by), *one.copies):
            if name in row_of:
                gained[row_of[name]][min(steps, int(at / timeline.seconds * steps) + 1)] += 1
    published = list(accumulate(asked[:steps]))
    rows = [
        [round(min(1.0, has / total), 2) if total else 0.0 for has, total in zip(accumulate(row), published)]
        for row in gained
    ]
    return heat(names, rows, timeline.seconds, "share of the files that each peer holds, over time")


def membership(timeline: Timeline) -> str:
    about: dict[str, list[tuple[float, str, str]]] = {}
    for one in timeline.seen:
        style = "false" if one.false else _MARKS.get(one.what)
        if style is not None:
            hint = f"{one.about} {one.what}, says {one.by}, at {one.at:.2f} s"
            about.setdefault(one.about, []).append((one.at, style, hint))
    rows = [(name, about[name]) for name in timeline.peers if name in about][:MAX_PEERS]
    faults = [(bar.text, bar.begin, bar.end) for bar in timeline.faults[:200]]
    if not rows and not faults:
        return ""
    title = "faults and membership events"
    return lanes(faults, rows, timeline.faults_stop_at, timeline.seconds, title)


def use_of_lines(timeline: Timeline, down: bool = False) -> tuple[str, float]:
    """Return a heat map of uplink or downlink utilisation, and the utilisation that full colour stands for.

    An unlimited link is measured against the highest rate of any peer. Downlinks need one with a limit.
    """
    if down and all(limit is None for limit in timeline.downlinks):
        return "", 0.0
    found, line = uses(timeline, down)[:MAX_PEERS], "downlink" if down else "uplink"
    top = max((use.highest for use in found), default=0.0)
    if not top:
        return "", 0.0
    shares = [[min(1.0, rate / (use.limit or top)) for rate in use.course] for use in found]
    # Scale to the peak, because fast links may use only a few percent of their capacity.
    most = max(max(row) for row in shares) or 1.0
    rows = [[round(share / most, 2) for share in row] for row in shares]
    names, title = [use.peer for use in found], f"share of its {line} that each peer used, over time"
    return heat(names, rows, timeline.seconds, title), most


def busiest(timeline: Timeline) -> str:
    found = sorted(uses(timeline), key=lambda use: -use.mean / (use.limit or 1))[:MAX_BARS]
    rows: list[tuple[str, float, float | None, str]] = []
    for use in found:
        hint = f"{use.peer}: {use.total / 1e6:.1f} MB in total, peak {use.highest / 1e6:.2f} MB/s"
        rows.append((use.peer, use.mean / 1e6, None if use.limit is None else use.limit / 1e6, hint))
    return bars(rows, "mean sending rates while busy", " MB/s") if any(row[1] for row in rows) else ""


def sources(timeline: Timeline) -> str:
    if not timeline.sent:
        return ""
    total = sum(timeline.sent[-1]) or 1
    rows: list[tuple[str, float, float | None, str]] = [
        (name, amount / 1e6, None, f"{name} sent {amount / 1e6:.2f} MB, {amount / total:.1%} of all")
        for name, amount in zip(timeline.peers, timeline.sent[-1], strict=True)
        if amount
    ]
    rows.sort(key=lambda row: -row[1])
    return bars(rows[:MAX_BARS], "chunk bytes sent by each peer", " MB") if rows else ""


def between(report: RunReport) -> str:
    """Return a heat map of chunk bytes from each peer (row) to each other peer (column)."""
    names, flows = report.timeline.peers[:MAX_PEERS], report.flows
    top = max(flows.values(), default=0)
    cells = {pair: amount / top for pair, amount in flows.items() if amount and max(pair) < len(names)}
    return matrix(names, cells, "chunk bytes by sender and receiver") if cells else ""


def from_others(timeline: Timeline) -> float | None:
    """Return the fraction of chunk bytes that were sent by peers that published nothing."""
    if not timeline.sent or not sum(timeline.sent[-1]):
        return None
    origins = {one.by for one in timeline.publications}
    other = sum(
        amount for name, amount in zip(timeline.peers, timeline.sent[-1], strict=True) if name not in origins
    )
    return other / sum(timeline.sent[-1])


_MAX_FAILED_LISTED = 20  # max failed seeds listed
_KEYS = {
    "suspected": "suspected",
    "lost": "declared dead",
    "false": "false alarm: it was running and reachable",
    "left": "left",
    "back": "back",
}

_STYLE = """
:root { color-scheme: light dark; --ink: #1c2430; --paper: #fbfbf9; --faint: #d9dde3; --soft: #667080;
  --main: #2563a8; --band: #2563a833; --good: #1f7a45; --bad: #b3261e; --warn: #b26a00; --card: #ffffff; }
@media (prefers-color-scheme: dark) { :root { --ink: #e4e8ee; --paper: #14181d; --faint: #333b45;
  --soft: #98a2b0; --main: #6aa7ea; --band: #6aa7ea33; --good: #62c48d; --bad: #f2817a; --warn: #e6ad55;
  --card: #1b2027; } }
* { box-sizing: border-box; }
body { margin: 0 auto; padding: 16px; max-width: 800px; background: var(--paper); color: var(--ink);
  font: 16px/1.5 system-ui, sans-serif; }
h1 { font-size: 1.5rem; margin: 0 0 4px; } h2 { font-size: 1.1rem; margin: 28px 0 4px; }
p { margin: 4px 0 8px; } .soft, figcaption { color: var(--soft); font-size: 0.9rem; }
figure { margin: 0; padding: 8px; background: var(--card); border: 1px solid var(--faint);
  border-radius: 6px; overflow-x: auto; }
svg { display: block; width: 100%; height: auto; } .tight { display: none; max-width: 480px; margin: 0 auto; }
code { font-size: 0.85rem; overflow-wrap: anywhere; }
table { border-collapse: collapse; width: 100%; font-size: 0.9rem; }
td, th { text-align: left; padding: 4px 8px; border-bottom: 1px solid var(--faint); vertical-align: top; }
figure + figure { margin-top: 8px; }
td.number, th.number { text-align: right; white-space: nowrap; font-variant-numeric: tabular-nums; }
.pass { color: var(--good); font-weight: 600; } .fail { color: var(--bad); font-weight: 600; }
.label { font: 11px system-ui, sans-serif; fill: var(--soft); } .on { fill: var(--paper); }
.facts { display: flex; flex-wrap: wrap; gap: 4px 24px; margin: 12px 0 0; } .facts div { min-width: 96px; }
.facts dt { color: var(--soft); font-size: 0.8rem; } .facts dd { margin: 0; font-size: 1.15rem; }
.mark { stroke: var(--ink); stroke-dasharray: 3 3; }
@media (max-width: 760px) { .roomy { display: none; } .tight { display: block; } }
@media (max-width: 640px) { body { padding: 12px; } figure { padding: 6px; }
  .wide tr { display: block; padding: 4px 0; border-bottom: 1px solid var(--faint); }
  .wide td[data-word]::before { content: attr(data-word) " "; color: var(--soft); }
  .wide td, .wide th { display: inline-block; border: 0; padding: 1px 6px; } .wide td.said { display: block; }
  .wide tr.head { display: none; } }
.axis { stroke: var(--soft); } .grid { stroke: var(--faint); }
.limit { stroke: var(--bad); stroke-width: 1.5; }
.line { fill: none; stroke: var(--main); stroke-width: 2; } .thin { fill: none; stroke: var(--main);
  stroke-width: 1; stroke-opacity: 0.55; } .band { fill: var(--band); }
.bar, .held { fill: var(--main); } .fault { fill: var(--warn); }
.suspected { fill: var(--warn); } .false { fill: var(--bad); } .lost { fill: var(--ink); }
.left { fill: var(--soft); } .back { fill: var(--good); }
.key { display: inline-block; margin-right: 16px; } .key svg { display: inline; width: 9px; height: 9px; }
"""


def render(reports: Sequence[RunReport]) -> str:
    """Return the page for one or more runs of a story. Details show the first failed run, if any."""
    failed = [report for report in reports if not report.result["passed"]]
    shown = (failed or list(reports))[0]
    timeline, runs = shown.timeline, len(reports)
    of_shown = f" Showing seed {shown.result['seed']}." if runs > 1 else ""
    of_map = _some(MAX_PEERS, len(timeline.peers)) + of_shown
    of_bars = _some(MAX_BARS, len(timeline.peers)) + of_shown
    share = from_others(timeline)
    relayed = f" {share:.0%} came from peers that had published nothing." if share else ""
    up_map, up_share = use_of_lines(timeline)
    down_map, down_share = use_of_lines(timeline, down=True)
    sections = [
        _head(reports, shown, failed),
        _checks(reports, shown.result),
        _section(
            "Convergence",
            "Share of all copies that are complete, over the time since each file was published"
            + (f": median (line) and 10 to 90 % (band) of {runs} seeds." if runs > 1 else "."),
            convergence(reports),
        ),
        _section(
            "Time to copy",
            "Distribution of copy times" + (f", in all {runs} seeds." if runs > 1 else "."),
            histogram(reports),
        ),
        _section(
            "Copies of each artifact",
            "Each line shows how many peers hold one version of a file, or a later version."
            + _some(MAX_ARTIFACTS, len(timeline.publications), "versions") + of_shown,
            copies(timeline),
        ) + _published(timeline),
        _section(
            "Who held what, when",
            "One row per peer. Full colour: the peer holds everything published so far." + of_map,
            held(timeline),
        ),
        _membership(timeline, of_shown),
        _section(
            "Uplinks",
            "Each peer's sending rate, as a share of its uplink capacity (if unlimited, of the "
            f"highest rate of any peer); full colour: {_percent(up_share)}." + of_map,
            up_map,
        ),
        _section(
            "Downlinks",
            "Each peer's chunk traffic, as a share of its downlink capacity; a chunk counts on completion. "
            f"Full colour: {_percent(down_share)}." + of_map,
            down_map,
        ),
        _section(
            "Busiest uplinks",
            "Mean sending rate, excluding idle periods. The red mark is the uplink capacity." + of_bars,
            busiest(timeline),
        ),
        _section(
            "Chunk sources",
            "Chunk bytes that each peer uploaded." + relayed + of_bars,
            sources(timeline),
        ),
        _section(
            "Traffic between peers",
            "Chunk bytes per link. Rows are senders and columns receivers, in the same order; full colour: "
            "the busiest link." + of_map,
            between(shown),
        ) + _links(shown),
        _measures(reports),
    ]  # fmt: skip
    title = escape(f"{shown.result['story']}, seed {shown.result['seed']}")
    return (
        '<!doctype html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f'<link rel="icon" href="data:,"><title>{title}</title><style>{_STYLE}</style></head>'
        f"<body>{''.join(sections)}</body></html>\n"
    )


def _percent(share: float) -> str:
    return f"{share:.0%}" if share >= 0.1 else f"{share:.2%}"


def _some(shown: int, there: int, what: str = "peers") -> str:
    return f" {shown} of {there} {what} are shown." if there > shown else ""


def _head(reports: Sequence[RunReport], shown: RunReport, failed: Sequence[RunReport]) -> str:
    result = shown.result
    broken = [each["name"] for each in result["promises"] if _broken(each)]
    if "crash" in result:
        broken.append("the protocol code crashed")
    what = escape(", ".join(broken) or "a promise")
    never = _never(reports)
    if not failed and never:
        said = escape(", ".join(never))
        verdict = f'<span class="fail">Every promise held, and no seed ever saw {said}.</span>'
    elif not failed:
        verdict = '<span class="pass">Every promise held.</span>'
    elif len(reports) == 1:
        verdict = f'<span class="fail">Broken: {what}.</span>'
    else:
        numbers = ", ".join(str(report.result["seed"]) for report in failed[:_MAX_FAILED_LISTED])
        more = "" if len(failed) <= _MAX_FAILED_LISTED else ", ..."
        verdict = (
            f'<span class="fail">{len(failed)} of {len(reports)} seeds broke a promise: {numbers}{more}.'
            f"</span> The first of them broke {what}."
        )
    about = f"<p>{escape(shown.about)}</p>" if shown.about else ""
    crash = f'<p class="fail">{escape(str(result["crash"]))}</p>' if "crash" in result else ""
    seeds = f"seed {escape(str(result['seed']))}" + (f" shown of {len(reports)}" if len(reports) > 1 else "")
    alone = f"<br>this seed alone: <code>{escape(shown.alone)}</code>" if shown.alone else ""
    return (
        f"<h1>{escape(str(result['story']))}</h1>{about}<p>{verdict}</p>{crash}"
        f'<p class="soft">{seeds}, {len(shown.timeline.peers)} peers, '
        f"{shown.timeline.seconds:.0f} virtual seconds, run {escape(str(result['hash']))}<br>"
        f"<code>{escape(shown.command)}</code>{alone}</p>{_facts(result['measures'])}"
    )


_FACTS = (
    ("bound_ratio", "times the theoretical minimum", ""),
    ("copy_seconds_median", "median copy", " s"),
    ("copy_seconds_last", "slowest copy", " s"),
    ("settle_seconds", "settled after faults in", " s"),
    ("false_deaths", "false deaths", ""),
    ("deaths_across_walls", "deaths across a partition", ""),
    ("datagrams_per_peer_second", "datagrams per peer and second", ""),
)


def _facts(measures: Mapping[str, float]) -> str:
    """Return the headline figures as HTML."""
    said = [
        f"<div><dt>{words}</dt><dd>{escape(number_text(measures[name]))}{unit}</dd></div>"
        for name, words, unit in _FACTS
        if name in measures
    ]
    return f'<dl class="facts">{"".join(said)}</dl>' if said else ""


def _section(name: str, words: str, chart: str) -> str:
    if not chart:
        return ""
    return f'<h2>{escape(name)}</h2><p class="soft">{escape(words)}</p><figure>{chart}</figure>'


def _table(head: Sequence[str], rows: Sequence[Sequence[str]], numbers: Collection[int] = ()) -> str:
    """Return an HTML table. On narrow screens each row becomes a block of labelled values."""
    styles = [' class="number"' if column in numbers else "" for column in range(len(head))]
    words = [f"<th{style}>{escape(word)}</th>" for style, word in zip(styles, head, strict=True)]
    lines = [f'<tr class="head">{"".join(words)}</tr>']
    for row in rows:
        cells = []
        for word, style, above in zip(row, styles, head, strict=True):
            said = f' data-word="{escape(above)}"' if style and word else ""
            cells.append(f"<td{style}{said}>{escape(word)}</td>")
        lines.append(f"<tr>{''.join(cells)}</tr>")
    return f'<figure><table class="wide">{"".join(lines)}</table></figure>'


def published(timeline: Timeline) -> Iterator[tuple[str, ...]]:
    """Yield a row per version: when it was published, and its time to half and to all receivers."""
    for one in timeline.publications:
        took = [at - one.at for at, _ in one.copies]
        half, last = (f"{took[index]:.2f} s" if took else "" for index in ((len(took) - 1) // 2, -1))
        yield (
            f"{one.artifact} version {one.sequence}", f"{one.size / 1e6:.3g} MB", f"{one.at:.1f} s",
            str(len(took)), half, last,
        )  # fmt: skip


def _published(timeline: Timeline) -> str:
    rows = list(published(timeline))[:MAX_ARTIFACTS]
    head = ("version", "size", "published", "copies", "half after", "last after")
    return _table(head, rows, numbers=range(1, 6)) if rows else ""


def links(timeline: Timeline, flows: Mapping[tuple[int, int], int]) -> Iterator[tuple[str, ...]]:
    """Yield a row for each of the busiest links, with its utilisation."""
    for (source, target), amount in sorted(flows.items(), key=lambda flow: (-flow[1], flow[0]))[:MAX_LINKS]:
        ends = (timeline.uplinks[source], timeline.downlinks[target])
        limit = min((rate for rate in ends if rate is not None), default=None)
        could = "no limit" if limit is None else f"{limit / 1e6:.3g} MB/s"
        share = "" if limit is None else f"{amount / limit / timeline.seconds:.1%}"
        yield f"{timeline.peers[source]} to {timeline.peers[target]}", f"{amount / 1e6:.3g} MB", could, share


def _links(report: RunReport) -> str:
    rows = list(links(report.timeline, report.flows))
    head = ("the busiest links", "chunks", "could carry", "of what the run allowed")
    return _table(head, rows, numbers=range(1, 4)) if rows else ""


def _membership(timeline: Timeline, of_shown: str) -> str:
    chart = membership(timeline)
    if not chart:
        return '<h2>Membership</h2><p class="soft">No faults occurred and no peer was suspected.</p>'
    words = "Faults at the top. Below, one row per member shows what others reported about it." + of_shown
    dot = '<svg viewBox="0 0 8 8" aria-hidden="true"><circle class="{}" cx="4" cy="4" r="4"/></svg> {}'
    keys = "".join(f'<span class="key">{dot.format(style, said)}</span>' for style, said in _KEYS.items())
    return _section("Membership", words, f"<figcaption>{keys}</figcaption>{chart}")


def _never(reports: Sequence[RunReport]) -> list[str]:
    """Return the `sometimes` conditions that no seed reached; empty for a single run."""
    wanted = [each["name"] for each in reports[0].result["promises"] if each["kind"] == "sometimes"]
    if len(reports) == 1:
        return []
    return [name for name in wanted if not any(each.result.get("seen", {}).get(name) for each in reports)]


def _broken(promise: Mapping[str, Any]) -> bool:
    return promise["kind"] != "sometimes" and promise["passed"] is False


def _checks(reports: Sequence[RunReport], result: Mapping[str, Any]) -> str:
    runs = len(reports)
    rows = ['<tr class="head"><th>promise</th><th></th><th>after</th><th></th></tr>']
    for promise in result["promises"]:
        said = ": ".join(part for part in (promise["sentence"], promise["detail"]) if part)
        if promise["kind"] == "sometimes":
            # A single seed need not reach the condition, but a batch must.
            times = [report.result.get("seen", {}).get(promise["name"], 0) for report in reports]
            reached = sum(count > 0 for count in times)
            style = "pass" if reached else "fail" if runs > 1 else "soft"
            word = f'<span class="{style}">{"seen" if reached else "never seen"}</span>'
            said = f"{sum(times)} times" + (f", in {reached} of {runs} seeds" if runs > 1 else "")
        elif promise["passed"] is None:
            word = '<span class="soft">not checked</span>'
        elif _broken(promise):
            word = '<span class="fail">broken</span>'
        else:
            word = '<span class="pass">held</span>'
        after = f"{promise['seconds']:.1f} s" if promise.get("seconds") is not None else ""
        rows.append(
            f"<tr><td>{escape(promise['name'])}</td><td>{word}</td><td>{after}</td>"
            f'<td class="said">{escape(said)}</td></tr>'
        )
    words = f", in the seed shown of {runs}" if runs > 1 else ""
    return f'<h2>Checks{escape(words)}</h2><figure><table class="wide">{"".join(rows)}</table></figure>'


def _measures(reports: Sequence[RunReport]) -> str:
    """Return the table of measures; for several seeds, the median and the 10th to 90th percentile."""
    names = dict.fromkeys(name for report in reports for name in report.result["measures"])
    rows = []
    for name in names:
        values = [report.result["measures"][name] for report in reports if name in report.result["measures"]]
        said = number_text(quantile(values, 0.5))
        if len(values) > 1:
            low, high = (number_text(quantile(values, share)) for share in (0.1, 0.9))
            said += f" ({low} to {high})"
        rows.append(
            f'<tr><td>{escape(name.replace("_", " "))}</td><td class="number">{escape(said)}</td>'
            f'<td class="said soft">{escape(MEASURES.get(name, ""))}</td></tr>'
        )
    words = ": median, and 10 to 90 % of the seeds" if len(reports) > 1 else ""
    table = f'<figure><table class="wide">{"".join(rows)}</table></figure>'
    return f"<h2>Measures{words}</h2>{table}" if rows else ""
