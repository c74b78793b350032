"""`retire` and `revoke`: shut out a node or a token, and unlist what it published.

Both sign the same kind of order with the authority. The peer that receives the order gossips it, so the
authority's key need not be on a machine with a peer: `-o FILE` writes the order and `ringgossip retire FILE`
submits it. Both accept `-` as the file, for a pipe through ssh.
"""

import difflib
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.text import bytes_text, estimate_text, names_text, quoted
from ringgossip.cli.authority import authority_and_subject, locate, name_of_token, order_option, write_output
from ringgossip.cli.kept_games import KeptGames
from ringgossip.cli.members import is_refused, node_named
from ringgossip.cli.options import data_option, duration, json_option, local_client, read_input
from ringgossip.cli.output import emit, note
from ringgossip.config.environment import local_data
from ringgossip.errors import CredentialsError, OperationFailed, PeerMisbehaved, UsageError

if TYPE_CHECKING:
    from ringgossip.client import Artifact
    from ringgossip.identity.certificate import NodeCertificate
    from ringgossip.results import GoneNode

_dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Only list the artifacts that would be hidden."
)


@click.command("retire")
@click.argument("path", metavar="[DIR|FILE]", required=False, type=click.Path(path_type=Path))
@click.option("--node", metavar="NAME", help="The node to retire.")
@click.option(
    "--gone-for", metavar="TIME", help="Retire all nodes that have been gone this long, such as 30d."
)
@order_option
@_dry_run_option
@data_option
@json_option
def retire_command(
    path: Path | None,
    node: str | None,
    gone_for: str | None,
    output: Path | None,
    dry_run: bool,
    data: Path | None,
    as_json: bool,
) -> None:
    """Unlist everything that a permanently removed node published.

    The retirement order is signed with the authority in DIR (by default, the local peer's), or read from
    FILE. The local peer forwards it to all nodes. The node's artifacts are hidden on every node. Their files
    stay until `gc`, except backup copies on a disk that is short of space. To keep them available, do not
    retire the node: a dead node needs no action. If the machine comes back, enroll it again.

    --gone-for counts only the time in which the local peer ran. It skips nodes with listed models, or with
    pinned or offloaded versions.
    """
    from ringgossip.identity.authority import retire

    is_order = path is not None and not path.is_dir()
    path, data = locate(path, data, output)
    if gone_for is not None:
        if node is not None or output is not None:
            raise UsageError("--gone-for asks the local peer for the nodes: use it without --node and -o")
        _retire_gone(path, gone_for, dry_run, data, as_json)
        return
    if node is None and not is_order:
        raise UsageError("name the node to retire: add --node NAME, or --gone-for TIME")
    if node is None:
        order = _read_retirement(path)
        if dry_run:
            _preview(order.name, order.generation, data, as_json)
        else:
            deliver(order.der, "", output, data, as_json)
    elif dry_run:  # This needs no authority, so it works on any node.
        _preview(_node_of_host(node, data, may_be_alive=True), None, data, as_json)
    else:
        node = _node_to_end(path, node, data, may_be_alive=False)
        deliver(retire(path, node)[0], node, output, data, as_json)


def _node_to_end(authority: Path, word: str, data: Path | None, *, may_be_alive: bool) -> str:
    """Return the node that `word` means. Members report their own hosts, so real names go first."""
    from ringgossip.identity.authority import retire

    try:
        retire(authority, word)  # This only signs.
    except CredentialsError, UsageError:
        return _node_of_host(word, data, may_be_alive=may_be_alive)
    return word


def _node_of_host(word: str, data: Path | None, *, may_be_alive: bool) -> str:
    try:
        with local_client(data) as client:
            members = [] if client.artifacts(origin=word) else client.members()
    except OperationFailed, UsageError:  # Without a peer, no hosts are known.
        return word
    node = node_named(word, members)
    if node == word:
        return word
    # A rebuilt machine has the host name of its earlier node, which may have left the member list.
    running = {member["name"] for member in members if member["state"] == "alive" or is_refused(member)}
    if not may_be_alive and node in running:
        raise UsageError(f"{word} is the host of {node}, which is alive: to retire that node, give its name")
    note(f"{word} is the host of {node}.")
    return node


def _retire_gone(authority: Path, gone_for: str, dry_run: bool, data: Path | None, as_json: bool) -> None:
    """Retire the nodes that have been gone for a time, and print those that are skipped."""
    from ringgossip.identity.authority import AUTHORITY_KEY

    seconds = duration(gone_for, "--gone-for")
    if not seconds > 0:
        raise UsageError(f"--gone-for {gone_for!r}: write a time above zero, for example 30d")
    if not (authority / AUTHORITY_KEY).is_file():
        raise UsageError(
            f"{authority} has no authority: run this on the machine that has it, usually the one that runs "
            "`ringgossip start`, or name its folder"
        )
    with local_client(data) as client:
        gone = client.gone_nodes()
        orders, skipped = orders_against(gone, seconds, authority)
        hidden = _hidden([artifact for artifact in client.artifacts() if artifact.origin in orders])
        if not dry_run:
            for order in orders.values():
                client.retire(order)
    result = {
        "nodes": list(orders),
        "skipped": skipped,
        "hidden": hidden,
        "handed": bool(orders) and not dry_run,
    }
    emit(result, as_json, lambda: _gone_text(result, gone_for, gone))


def orders_against(
    gone: "list[GoneNode]", seconds: float, authority: Path
) -> tuple[dict[str, bytes], dict[str, str]]:
    """Return the signed orders against the nodes that are gone for `seconds`, and why some are skipped."""
    orders = {}
    skipped = {}
    for node in gone:
        if node.seconds >= seconds:
            match _order_against(node, authority):
                case bytes() as order:
                    orders[node.name] = order
                case reason:
                    skipped[node.name] = reason
    return orders, skipped


def _order_against(node: "GoneNode", authority: Path) -> bytes | str:
    """Return the signed order that retires a gone node, or why it is skipped."""
    from ringgossip.identity.authority import retire
    from ringgossip.identity.certificate import MAX_GENERATION

    if node.spared:
        return node.spared
    try:
        order, generation = retire(authority, node.name)
    except CredentialsError as error:
        return str(error)
    if generation not in (node.generation, MAX_GENERATION):
        return "it was enrolled again, perhaps for a machine that has yet to start"
    return order


def _gone_text(result: dict[str, Any], gone_for: str, gone: "list[GoneNode]") -> str:
    lines = [f"Skipped {name}: {reason}." for name, reason in result["skipped"].items()]
    nodes = names_text(result["nodes"], 50)
    if result["handed"]:
        lines.append(_hidden_text(f"Retired {nodes}. This hides", result))
        lines.append("Their files stay until you run `ringgossip gc --force` on each node that holds them.")
    elif result["nodes"]:
        lines.append(_hidden_text(f"Retiring {nodes} would hide", result))
    elif not lines:
        longest = f"; the longest absence is {estimate_text(gone[0].seconds)}" if gone else ""
        lines.append(
            f"No node with listed artifacts has been gone for {gone_for} while this peer ran{longest}."
        )
    return "\n".join(lines)


def _preview(
    name: str, generation: int | None, data: Path | None, as_json: bool, games: KeptGames | None = None
) -> None:
    """Print what an order against a node or token would hide."""
    from ringgossip.identity.certificate import TOKEN_NAMES

    with local_client(data) as client:
        if generation is None and not name.startswith(TOKEN_NAMES):
            hidden = _hidden(client.artifacts(origin=name))
        else:
            hidden = _hidden(client.signed_by(name, generation=generation))
        names = {member["name"] for member in client.members()}
        kept = (
            {}
            if games is None
            else {"kept": sorted(one.text for one in games.select(client) if not one.lost)}
        )
    if not (hidden or name in names or name.startswith(TOKEN_NAMES)):
        _warn_unknown(name, names)
    shown = {"node": name, "order": None, "handed": False, "hidden": hidden, **kept}
    emit(shown, as_json, lambda: _hidden_text(f"Retiring {name} would hide", shown))


def deliver(
    order: bytes,
    node: str,
    output: Path | None,
    data: Path | None,
    as_json: bool,
    replaced: bool = False,
    games: KeptGames | None = None,
) -> None:
    """Write an order to `output`, submit it to the peer in `data`, or both; print the result."""
    from ringgossip.identity.certificate import TOKEN_NAMES
    from ringgossip.identity.files import pem_of

    if output is None and data is None:
        data = local_data()
        if data is None:
            raise UsageError("the order has no destination: give a peer with --data DIR, or use -o FILE")
    result: dict[str, Any] = {"node": node, "order": None, "handed": False}
    if output is not None and str(output) == "-":
        click.echo(pem_of(order).decode(), nl=False)
        return
    if output is not None:
        write_output(output, pem_of(order), secret=False)
        result["order"] = str(output.absolute())
    if data is not None:
        with local_client(data) as client:
            if games is not None:
                games.prepare(client)
            before = client.artifacts()
            names = {member["name"] for member in client.members()} | {one.origin for one in before}
            result |= {**client.retire(order), "handed": True}
            # Ask for the unlisted artifacts of single nodes only: those of all may be millions.
            listed = {one.text for one in client.artifacts()}
            origins = {result["node"], *(one.origin for one in before if one.text not in listed)}
            after = [one for origin in origins for one in client.artifacts(unlisted=True, origin=origin)]
            names |= {one.origin for one in after}
            retired = {one.text for one in after if one.unlisted == "retired"}
            result["hidden"] = _hidden([one for one in before if one.text in retired])
            if games is not None:
                result |= games.finish(client)
        result["known"] = result["node"] in names or result["node"].startswith(TOKEN_NAMES)
        if not result["known"]:
            _warn_unknown(result["node"], names)
    emit(result, as_json, lambda: _retirement_text(result, replaced))


def _warn_unknown(node: str, names: set[str]) -> None:
    close = difflib.get_close_matches(node, sorted(names), n=1, cutoff=0.8)
    hint = f"did you mean {close[0]}?" if close else "`ringgossip members` lists them"
    note(f"warning: no member is named {node}; {hint}")


def _read_retirement(file: Path) -> "NodeCertificate":
    from ringgossip.identity.certificate import NodeCertificate
    from ringgossip.identity.files import single_pem

    content = read_input(file)
    try:
        order = NodeCertificate.parse(single_pem(content))
    except ValueError, PeerMisbehaved:
        how = "`ringgossip retire --node NAME -o FILE` writes one"
        raise UsageError(f"{file} is not an order that retires a node: {how}") from None
    if not order.retires:
        raise UsageError(f"{file} is a certificate of {order.name}, not a retirement order")
    return order


def _hidden(artifacts: "list[Artifact]") -> list[dict[str, Any]]:
    """Describe what an order hides, and warn if that includes the games of other nodes."""
    from ringgossip.content.extracts import SOURCE_ORIGIN

    retired = {artifact.origin for artifact in artifacts}
    for artifact in artifacts:
        author = artifact.metadata.get(SOURCE_ORIGIN, artifact.origin)
        if author not in retired:
            note(
                f"warning: {artifact.text} has the deleted games of {author!r}, and is unlisted too. "
                f"Its holders keep it, as replicas/{artifact.text} in their data folders: "
                "`ringgossip publish` a copy of that file to have it replicated and collected again"
            )
    ordered = sorted(artifacts, key=lambda one: (one.lost, one.text))
    return [{"artifact": one.text, "size": one.size, "lost": one.lost} for one in ordered]


def _hidden_text(opening: str, result: dict[str, Any]) -> str:
    """Describe the artifacts that a retirement unlists: count, size, and how many live nodes still hold."""
    if not (hidden := result["hidden"]):
        return f"{opening} nothing.{_kept_text(result)}"
    available = sum(not one["lost"] for one in hidden)
    what = "1 artifact" if len(hidden) == 1 else f"{len(hidden)} artifacts"
    size = bytes_text(sum(one["size"] for one in hidden))
    names = names_text([one["artifact"] for one in hidden], 5)
    text = f"{opening} {what} ({size}), {available} of them held by living nodes: {names}."
    return text + _kept_text(result)


def _kept_text(result: dict[str, Any]) -> str:
    if "kept" in result:
        text = f"\nGames kept as this node's own: {names_text(result['kept'], 5) or 'none'}."
        lost = result.get("not_kept")
        return f"{text}\nNot kept, being lost or refused: {names_text(lost, 50)}." if lost else text
    if any(one["artifact"].startswith("games/") for one in result["hidden"]):
        return (
            "\nA new collector gets no hidden games. "
            "To keep some, see `ringgossip help add-and-remove-machines`."
        )
    return ""


def _retirement_text(result: dict[str, Any], replaced: bool) -> str:
    node = f"{result['node']} with its older credentials" if replaced else result["node"]
    if result["handed"] and not result["known"]:
        return f"The order was submitted, and applies if {result['node']} ever connects."
    if result["handed"]:
        return (
            f"{node} is shut out: all nodes reject it, and its artifacts are unlisted; "
            f"files stay where they are.\n{_hidden_text('This hides', result)}"
        )
    file = result["order"]
    return (
        f"The order that retires {node} is in {file}.\n"
        f"It will hide everything that {node} published, also what other nodes hold.\n"
        f"Give it to a peer:\n  ringgossip retire {quoted(file)} --data DIR"
    )


@click.command("revoke")
@click.argument("first", metavar="[AUTHORITY]", required=False)
@click.argument("second", metavar="NODE|TOKEN", required=False)
@click.option(
    "--replaced", is_flag=True, help="Revoke only NODE's older credentials, and keep its latest enrollment."
)
@click.option(
    "--keep-games-except",
    "excepted",
    metavar="NODE,...",
    help="Publish the games again as this node's own, except those of these nodes (or `none`).",
)
@order_option
@_dry_run_option
@data_option
@json_option
def revoke_command(
    first: str | None,
    second: str | None,
    replaced: bool,
    excepted: str | None,
    output: Path | None,
    dry_run: bool,
    data: Path | None,
    as_json: bool,
) -> None:
    """Revoke the credentials of a node, or of all nodes that joined with a token, and unlist their artifacts.

    AUTHORITY is the authority's folder, by default the local peer's. TOKEN is the token's name (`token-...`),
    the token itself, @FILE to read it from a file, or - to read it from standard input.

    The local peer forwards the order to all nodes; offline nodes receive it when they return. With -o it is
    written to a file, for `ringgossip retire FILE` on another machine. No file is moved or deleted on any
    node. To readmit NODE, enroll it again.
    """
    from ringgossip.identity.authority import retire
    from ringgossip.identity.certificate import MAX_GENERATION, TOKEN_NAMES

    path, name = authority_and_subject(first, second)
    if name is None:
        raise UsageError("name the node or the token to revoke: `ringgossip members` lists the nodes")
    if path is not None and path.is_file():
        raise UsageError(f"{path} is a file: name the authority's folder, or leave it out")
    authority, data = locate(path, data, output)
    name = _node_to_end(authority, name_of_token(name), data, may_be_alive=True)
    order, generation = retire(authority, name, replaced=replaced)
    games = None if excepted is None else KeptGames(authority, name, generation, excepted)
    if games is not None and output is not None:
        raise UsageError("--keep-games-except needs a peer on this machine: use --data DIR instead of -o")
    if dry_run:
        _preview(name, generation, data, as_json, games)
        return
    deliver(order, name, output, data, as_json, replaced, games)
    if generation == MAX_GENERATION and not name.startswith(TOKEN_NAMES):
        note(
            f"warning: this does not revoke the token with which {name} joined; "
            "if that machine was stolen, see `ringgossip help add-and-remove-machines`"
        )
