"""`ringgossip demo`: run five real peers and a database writer locally, kill one peer, check the result."""

import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.text import bytes_text, rate_text
from ringgossip.cli.options import Seconds, json_option, unused_data_option
from ringgossip.cli.output import emit, note
from ringgossip.errors import RinggossipError, UsageError

if TYPE_CHECKING:
    from rich.table import Table

    from ringgossip.cli.demo.cluster import Node


@click.command("demo")
@click.option(
    "--peers", type=click.IntRange(3, 20), default=5, show_default=True, help="How many peers to run."
)
@click.option("--seconds", type=Seconds(1, 600), default=15.0, show_default=True,
              help="Publish the live database for at least S seconds.")  # fmt: skip
@click.option("--keep", metavar="DIR", type=click.Path(path_type=Path),
              help="Work in this new folder and keep it, with logs, configurations and copies.")  # fmt: skip
@click.option("--stay", is_flag=True,
              help="Keep the cluster and its web page running after the checks, until Ctrl-C.")  # fmt: skip
@json_option
@unused_data_option
def demo_command(peers: int, seconds: float, keep: Path | None, stay: bool, as_json: bool) -> int:
    """Run five peers and a database writer on this machine, and check the replicas.

    Starts real processes on 127.0.0.1, kills one of them in the middle of a transfer, and checks every copy.
    Exit code 0 only if all checks passed.
    """
    from ringgossip.cli.demo.cluster import Cluster
    from ringgossip.cli.demo.story import Story

    began = time.monotonic()
    with _stoppable(), _folder(keep) as folder, Cluster(folder, peers, temporary=keep is None) as cluster:
        with _screen(cluster.nodes) as say:
            story = Story(cluster, seconds, say, stays=stay)
            result = story.play()
        result["seconds"] = round(time.monotonic() - began, 2)
        # The user may press Ctrl-C as soon as the summary is printed.
        with suppress(KeyboardInterrupt):
            emit(result, as_json, lambda: _verdict(result, keep, stay))
            if stay:
                sys.stdout.flush()
                story.go_on()
    return 0 if result["passed"] else 1


def _verdict(result: dict[str, Any], keep: Path | None, stay: bool) -> str:
    lines = [""]
    for check in result["checks"]:
        lines.append(f"  {'ok' if check['passed'] else 'FAILED':6}  {check['name']}: {check['detail']}")
    lines += [
        "",
        f"  {result['bytes_moved'] / 1e6:.0f} MB were sent; a 40 MB checkpoint was on "
        f"{result['peers'] - 1} other peers {result['checkpoint_seconds']:.2f} s after publish "
        f"({result['checkpoint_megabytes_per_second']:.0f} MB/s).",
        f"  {result['seconds']:.0f} s in total." + (f" Everything is in {keep}." if keep else ""),
        "",
        "All checks passed." if result["passed"] else "This failed: see FAILED above.",
        f"The cluster keeps running, and {result['page']} shows it live. Ctrl-C ends it."
        if stay
        else f"{result['page']} showed all this live: `ringgossip demo --stay` keeps that page open.",
    ]
    return "\n".join(lines)


@contextmanager
def _folder(keep: Path | None) -> Iterator[Path]:
    """Yield a new working folder: `keep`, or a temporary one that is removed afterwards."""
    if keep is not None:
        if keep.exists() and (not keep.is_dir() or any(keep.iterdir())):
            raise UsageError(f"{keep} already exists: give --keep a new folder")
        keep.mkdir(parents=True, exist_ok=True)
        yield keep.absolute()
        return
    with tempfile.TemporaryDirectory(prefix="ringgossip-demo-", ignore_cleanup_errors=True) as folder:
        yield Path(folder)


@contextmanager
def _stoppable() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, so that processes and files are cleaned up."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def _screen(nodes: "Sequence[Node]") -> Iterator[Callable[[str], None]]:
    """Yield a function that prints a progress line. On a terminal, a live table of peers is shown below."""
    began = time.monotonic()

    def line(text: str) -> str:
        return f"[{time.monotonic() - began:5.1f} s] {text}"

    if not sys.stderr.isatty():
        yield lambda text: note(line(text))
        return
    from rich.console import Console
    from rich.live import Live

    console = Console(stderr=True)
    with Live(console=console, get_renderable=lambda: _table(nodes), transient=True):
        yield lambda text: console.print(line(text), markup=False, highlight=False)


def _table(nodes: "Sequence[Node]") -> "Table":
    from rich.table import Table

    table = Table("peer", "state", "members", "complete", "received", "downloading")
    for node in nodes:
        table.add_row(node.name, *_row(node))
    return table


def _row(node: "Node") -> tuple[str, ...]:
    """Return the table cells for one peer, from its own status."""
    if not node.running:
        return ("not running",)
    try:
        status, transfers = node.client.status(), node.client.transfers()
    except RinggossipError:
        return ("starting",)
    pulling = ", ".join(
        f"{entry['artifact'].rpartition('/')[2]} {100 * entry['done'] // max(1, entry['total'])} % "
        f"at {rate_text(entry['bytes_per_second'])}"
        for entry in transfers
    )
    sync, received = status["sync"], status["counters"]["chunk_bytes_received"]
    whole = f"{sync['artifacts'] - sync['missing']} of {sync['artifacts']}"
    return status["status"], str(status["members"]["alive"]), whole, bytes_text(received), pulling
