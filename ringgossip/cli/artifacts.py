"""The commands on artifacts: artifacts, publish, withdraw, sync, drain and explain."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.text import (
    bytes_text,
    count_text,
    names_text,
    nodes_text,
    printable,
    rate_text,
    seconds_text,
)
from ringgossip.cli.members import node_named
from ringgossip.cli.options import KINDS_HELP, Seconds, data_option, duration, json_option, local_client
from ringgossip.cli.output import Bar, count_only, emit, note, table
from ringgossip.kind_names import is_named_kind

if TYPE_CHECKING:
    from ringgossip.results import Artifact, CommitReceipt, Receipt

# --- metadata ---------------------------------------------------------------------------------


copies_option = partial(click.option, "--copies", metavar="K", type=int, default=0, show_default=True)
timeout_option = click.option(
    "--timeout", metavar="S", type=Seconds(), default=60.0, show_default=True, help="Such as 90 or 5m."
)


def _meta_option(meaning: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    return click.option(
        "--meta",
        "metadata",
        metavar="KEY=VALUE",
        multiple=True,
        callback=_read_meta,
        help=f"{meaning} Repeatable.",
    )


def _read_meta(
    context: click.Context, option: click.Parameter, words: tuple[str, ...]
) -> dict[str, Any] | None:
    found: dict[str, Any] = {}
    for word in words:
        key, equals, text = word.partition("=")
        if not key or not equals:
            raise click.BadParameter(f"{word!r} is not written as KEY=VALUE")
        if key in found:
            raise click.BadParameter(f"{key} is given twice: keep one")
        found[key] = _meta_value(key, text)
    return found or None


def _meta_value(key: str, text: str) -> Any:
    """Return a number or boolean if that loses nothing, else the text: `007` and `1.10` stay as they are."""
    if key == "board_type":
        return text
    for kind in (int, float):
        with suppress(ValueError):
            number = kind(text)
            if abs(number) < 2**63 and (str(number) == text or key in ("num_players", "quality")):
                return number
    return {"true": True, "false": False}.get(text, text)


# --- artifacts --------------------------------------------------------------------------------


@click.command("artifacts")
@click.argument("kind", required=False)
@click.option("--board-type", metavar="B", help="Only artifacts with this board type.")
@click.option("--num-players", metavar="N", type=int, help="Only artifacts for N players.")
@_meta_option("Only artifacts with this metadata.")
@click.option(
    "--all",
    "unlisted",
    is_flag=True,
    help="Include unlisted artifacts: withdrawn, expired, retired or not permitted.",
)
@data_option
@json_option
def artifacts_command(
    kind: str | None, unlisted: bool, data: Path | None, as_json: bool, **filters: Any
) -> None:
    """List the cluster's artifacts and their holders, optionally of one KIND only."""
    with local_client(data) as client:
        given = {name: value for name, value in filters.items() if value is not None}
        found = client.artifacts(kind, unlisted=unlisted, **given)
    emit(
        {"artifacts": [entry.as_dict() for entry in found]},
        as_json,
        lambda: _table(found, bool(given)),
        keeps_keys=True,
    )


def _here(entry: "Artifact") -> str:
    if entry.via:
        return f"by {entry.via}"
    if entry.lost:
        return "lost"
    if entry.fallback:
        return f"lost; using version {entry.fallback}"
    return "yes" if entry.complete else "no"


def _table(found: "list[Artifact]", filtered: bool = False) -> str:
    if not found:
        return "No artifact matches these filters." if filtered else "Nothing is published yet."
    from ringgossip.identity.certificate import BUNDLE_SUFFIX

    # A bundle of sidecars is shown with its file. It has a row only if it is in another state than the file.
    states = {f"{entry.text}{BUNDLE_SUFFIX}": entry.unlisted for entry in found}
    bundles = {
        one.text for one in found if "sidecars_of" in one.metadata and states.get(one.text) == one.unlisted
    }

    def name(entry: "Artifact") -> str:
        sidecars = " + sidecars" if f"{entry.text}{BUNDLE_SUFFIX}" in bundles else ""
        return entry.text + sidecars + (f" (now by {entry.newer_by})" if entry.newer_by else "")

    return table(
        ("artifact", "version", "size", "here", "holders"),
        [
            (
                name(entry),
                entry.sequence,
                bytes_text(entry.size),
                entry.unlisted or _here(entry),
                nodes_text(entry.holders) or "none known",
            )
            for entry in sorted(found, key=lambda entry: entry.text)
            if entry.text not in bundles
        ],
        right=("version", "size"),
        shorten={"holders": count_only},
        keeps_keys=True,
    )


# --- publish ----------------------------------------------------------------------------------


@click.command("publish", epilog=KINDS_HELP)
@click.argument("kind")
@click.argument("path", type=click.Path(path_type=Path))
@click.option("--name", metavar="NAME", help="The artifact's name. [default: the file name]")
@click.option("--replace", is_flag=True, help="Allow another file to take over an existing name.")
@click.option("--board-type", metavar="B", help="The board, such as hex8 or go19.")
@click.option("--num-players", metavar="N", type=int, help="Number of players.")
@_meta_option("Any further metadata.")
@click.option("--quality", metavar="Q", type=float, help="Quality score, 0 to 1.")
@click.option("--keep-versions", metavar="N", type=int, help="Holders keep the last N versions (default 1).")
@click.option("--expires", metavar="TIME", help="Remove the replicas after TIME, such as 12h or 30d.")
@copies_option(help="Wait until K other nodes hold a verified copy.")
@timeout_option
@data_option
@json_option
def publish_command(
    kind: str, path: Path, expires: str | None, data: Path | None, as_json: bool, **options: Any
) -> int:
    """Publish the file PATH as an artifact of KIND.

    A database is published as a snapshot, so programs may keep writing to it. Exit code 1 if fewer than
    --copies other nodes hold the artifact at the timeout; it stays published.
    """
    with local_client(data) as client, Bar() as bar:
        lifetime = None if expires is None else duration(expires)
        receipt = client.publish(kind, path, expires=lifetime, progress=bar, **options)
    emit(receipt.as_dict(), as_json, lambda: receipt_text(receipt))
    return 0 if receipt.fulfilled else 1


def receipt_text(receipt: "Receipt") -> str:
    """Describe a publication and its copies."""
    artifact = receipt.artifact
    done = "Unchanged since" if receipt.unchanged else "Published"
    first = f"{done} {artifact.text}, version {artifact.sequence}, {bytes_text(artifact.size)}."
    return "\n".join([first, *copies_lines(receipt)])


def copies_lines(receipt: "Receipt | CommitReceipt") -> list[str]:
    """Return the lines about the warnings and the holders."""
    lines = [f"Note: {warning}." for warning in receipt.warnings]
    if receipt.holders:
        lines.append(f"Verified copies: {receipt.copies}, on {', '.join(receipt.holders)}.")
    if not receipt.fulfilled:
        lacking = (
            f"; not yet on {', '.join(receipt.missing)}" if receipt.missing else "; no other node is online"
        )
        lines.append(f"Wanted: {receipt.wanted}{lacking}. It stays published and keeps replicating.")
    return lines


# --- withdraw ---------------------------------------------------------------------------------


@click.command("withdraw")
@click.argument("artifact")
@click.option("--up-to", metavar="N", type=click.IntRange(1), help="End only the older versions up to N.")
@timeout_option
@data_option
@json_option
def withdraw_command(
    artifact: str, up_to: int | None, timeout: float, data: Path | None, as_json: bool
) -> None:
    """Unlist ARTIFACT (kind/origin/name), which this node published.

    Nodes stop listing and downloading it, and stop warning about its copy count. No file is moved or deleted
    on any node. Publish it again to list it again.
    """
    with local_client(data) as client:
        ended = client.withdraw(artifact, up_to=up_to, timeout=timeout)
    which = f"with version {ended.sequence}" if up_to is None else f"up to version {up_to}"
    emit(
        {"artifact": ended.as_dict()},
        as_json,
        lambda: f"{ended.text} is withdrawn {which}; files stay where they are.",
    )


# --- sync -------------------------------------------------------------------------------------

_MAX_SHOWN = 50


@click.command("sync", epilog=KINDS_HELP)
@click.argument("kind")
@click.option("--targets", metavar="A,B|all", default="all", show_default=True, help="Nodes to copy to.")
@click.option("--board-type", metavar="B", help="Only artifacts with this board type.")
@click.option("--num-players", metavar="N", type=int, help="Only artifacts for N players.")
@_meta_option("Only artifacts with this metadata.")
@click.option(
    "--priority",
    metavar="P",
    default="normal",
    show_default=True,
    help="background, low, normal, high or critical.",
)
@click.option("--from", "source_node", metavar="NODE", help="Instead, copy what NODE holds to this node.")
@click.option("--exclude", metavar="A,B", default="", help="Nodes to leave out.")
@click.option(
    "--bandwidth", metavar="BYTES", type=float, help="Bytes per second that each target may receive."
)
@click.option(
    "--timeout",
    metavar="S",
    type=Seconds(),
    help="Such as 90 or 5m. [default: sync_timeout_seconds]",
)
@click.option("--wait", is_flag=True, help="Show speed and time left.")
@data_option
@json_option
def sync_command(
    kind: str,
    targets: str,
    exclude: str,
    bandwidth: float | None,
    wait: bool,
    data: Path | None,
    as_json: bool,
    **options: Any,
) -> int:
    """Copy the artifacts of KIND (or `all`) to the target nodes now.

    Returns when every target holds every artifact. Otherwise it prints the reason and exits with code 1; the
    artifact is still copied as soon as that becomes possible.
    """
    with local_client(data) as client:
        members = client.members()
        if options["source_node"]:
            options["source_node"] = node_named(options["source_node"], members)
        result = client.sync(
            kind,
            None if options["source_node"] else _nodes(targets, members),
            exclude_nodes=_nodes(exclude, members),
            bandwidth_limit=bandwidth,
            progress=_SyncProgress() if wait else None,
            **options,
        )
    emit(result, as_json, lambda: _sync_text(result))
    return 0 if result["success"] else 1


def _nodes(text: str, members: Sequence[Mapping[str, Any]]) -> list[str]:
    words = [word.strip() for word in text.split(",") if word.strip()]
    return [word if word == "all" else node_named(word, members) for word in words]


class _SyncProgress:
    """Progress callback that prints the rate and the time left to standard error once a second."""

    def __init__(self) -> None:
        self._began = self._printed_at = time.monotonic()
        self._first: int | None = None

    def __call__(self, phase: str, done: int, total: int) -> None:
        now = time.monotonic()
        if self._first is None:
            self._first = done
        if now < self._printed_at + 1.0:
            return
        self._printed_at = now
        rate = (done - self._first) / (now - self._began)
        left = f", {seconds_text((total - done) / rate)} left" if rate > 0 and total > done else ""
        note(f"{bytes_text(done)} of {bytes_text(total)}, {rate_text(rate)}{left}")


def _sync_text(result: dict[str, Any]) -> str:
    details = result["details"]
    lines = [f"{details['message']}."]
    if result["bytes_transferred"]:
        moved = bytes_text(result["bytes_transferred"])
        lines[0] = f"{details['message']}; {moved} in {seconds_text(result['duration_seconds'])}."
    bad = [item for item in details["items"] if item["outcome"] not in ("moved", "already_present")]
    if bad:
        shown = [[item["artifact"], item["target"], item["outcome"]] for item in bad[:_MAX_SHOWN]]
        lines.append(table(["artifact", "target", "outcome"], shown))
        if len(bad) > _MAX_SHOWN:
            lines.append(f"and {len(bad) - _MAX_SHOWN} more")
    return "\n".join(lines)


# --- drain ------------------------------------------------------------------------------------


@click.command("drain")
@click.option(
    "--deadline", metavar="S", type=Seconds(), help="Time limit in seconds. [default: drain_seconds]"
)
@data_option
@json_option
def drain_command(deadline: float | None, data: Path | None, as_json: bool) -> int:
    """Copy artifacts that have too few copies to other nodes, those with the fewest copies first.

    This includes what shared folders hold now. Exit code 1 if a shared file is still unpublished at the end,
    or an artifact has too few copies. The node is then leaving: for an hour, or until its peer restarts, no
    node relies on its copies.
    """
    with local_client(data) as client:
        result = client.drain(deadline)
        bucket = client.status().get("bucket") if result["below"] and not as_json else None
    bucket_problem = bucket["problem"] if bucket else None
    emit(result, as_json, lambda: text_of(result, bucket_problem) + _not_covered_text(result))
    return 0 if result["complete"] else 1


def text_of(result: dict[str, Any], bucket_problem: str | None = None) -> str:
    """Format the result of a drain as text."""
    paths = [printable(path) for path in result.get("unpublished", ())]
    if not paths:
        return _copies_text(result, bucket_problem)
    advice = "If it names none, wait for the writer or its commit, or raise --deadline"
    more = [f"and {len(paths) - 50} more"] if paths[50:] else []
    lines = [
        f"Not published. `ringgossip status` has the reason and the remedy. {advice}:",
        *paths[:50],
        *more,
    ]
    return "\n  ".join(lines) + f"\nOf what is published: {_copies_text(result, bucket_problem)}"


def _not_covered_text(result: dict[str, Any]) -> str:
    names = [printable(name) for name in result.get("not_covered", ())]
    head = "\nA drain does not cover these files, folders and unlisted versions. Copy what you need yourself:"
    more = [f"and {len(names) - 50} more"] if names[50:] else []
    return "\n  ".join([head, *names[:50], *more]) if names else ""


def _kind_of(short: Mapping[str, Any]) -> str:
    """Return the kind of a row of `below`; empty for a queue's items, which have paths instead of keys."""
    return str(short["artifact"]).partition("/")[0]


def _copies_text(result: dict[str, Any], bucket_problem: str | None) -> str:
    took = seconds_text(result["duration_seconds"])
    below, copied = result["below"], count_text(result["copied"], "artifact was", "artifacts were")
    if not below:
        return f"Everything has enough copies; {copied} copied in {took}."
    rows = [[short["artifact"], short["copies"], short["wanted"]] for short in below[:50]]
    more = f"\nand {len(below) - 50} more" if len(below) > 50 else ""
    shown = table(["artifact", "copies elsewhere", "wanted"], rows)
    only_here = ", ".join(sorted({_kind_of(short) or "items" for short in below if not short["copies"]}))
    state = f"Some {only_here} have no copy elsewhere" if only_here else "Each has a copy elsewhere"
    remedy = "check on the node with `bucket:` that it works, and that its `kinds` include theirs"
    if bucket_problem:
        remedy = f"fix {bucket_problem}"
    advice = (
        f"{state}. Drain again once a lasting node that wants them is alive and has room, or {remedy}. "
        "If the time ran out while they were being copied, raise --deadline. "
        "Nodes that have drained do not count until they restart."
    )
    if "models" in only_here:
        advice += (
            '\nIf `ringgossip artifacts` shows one as "now by" another node, and you no longer need it, '
            "`withdraw` it on its first author."
        )
    if named := sorted(filter(is_named_kind, set(filter(None, map(_kind_of, below))))):
        advice += f"\nIf this peer was started without a folder of {names_text(named)}, restart it with one."
    if any(short.get("sequence") == 0 for short in below):
        advice += (
            "\nNo node takes files from before `--move` or a lost index: move those below to a safe place."
        )
    summary = f"{copied} copied in {took}; {count_text(len(below), 'has', 'have')} too few:"
    return f"{summary}\n{shown}{more}\n{advice}"


# --- explain ----------------------------------------------------------------------------------
# Output: a reason code for scripts, then a paragraph that names the deciding rule, weight, holder or limit.


@click.command("explain")
@click.argument("artifact")
@click.argument("node")
@data_option
@json_option
def explain_command(artifact: str, node: str, data: Path | None, as_json: bool) -> None:
    """Explain why NODE has, lacks or will get ARTIFACT (kind/origin/name)."""
    with local_client(data) as client:
        answer = client.explain(artifact, node_named(node, client.members()))
    emit(answer, as_json, lambda: f"{answer['code']}\n{answer['sentence']}")
