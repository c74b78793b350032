"""The commands that use the cluster's authority: init, enroll, token, retire, revoke and rotate-keys."""

import difflib
import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base.locations import AUTHORITY, CREDENTIALS
from ringgossip._base.text import bytes_text, names_text, utc_text
from ringgossip.cli.options import (
    configured_data,
    data_option,
    duration,
    json_option,
    local_client,
    read_input,
    unused_data_option,
)
from ringgossip.cli.output import emit, note
from ringgossip.errors import PeerGone, UsageError

if TYPE_CHECKING:
    from ringgossip.client import Artifact


def locate(place: Path, data: Path | None, output: Path | None = None) -> tuple[Path, Path | None]:
    """Return the authority's folder and the peer to use.

    `start` keeps the authority in its data folder. Either folder then names the authority, and that peer is
    the default destination of an order.
    """
    from ringgossip.identity.authority import AUTHORITY_KEY

    if (place / AUTHORITY / AUTHORITY_KEY).is_file() and not (place / AUTHORITY_KEY).is_file():
        place /= AUTHORITY
    home = place.absolute().parent
    started = place.name == AUTHORITY and (home / CREDENTIALS).is_dir() and (home / "index.db").is_file()
    return place, home if started and data is None and output is None else data


# --- init -------------------------------------------------------------------------------------


@click.command("init")
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
@click.option("--cluster", required=True, metavar="NAME", help="The cluster's name; it never changes.")
@json_option
@unused_data_option
def init_command(folder: Path, cluster: str, as_json: bool) -> None:
    """Create a cluster: its certificate authority and gossip key, in the new folder DIR.

    The authority's private key stays in DIR. Anyone who has that key can add nodes.
    """
    from ringgossip.identity.authority import create_cluster

    create_cluster(folder, cluster)
    emit(
        {"cluster": cluster, "folder": str(folder.absolute())},
        as_json,
        lambda: (
            f"Created cluster {cluster}; its authority is in {folder}.\n"
            f"Keep that folder private and back it up: anyone who has it can add nodes.\n"
            f"\n"
            f"Next, once for every node:\n"
            f"  ringgossip enroll {folder} --node NAME"
        ),
    )


# --- enroll -----------------------------------------------------------------------------------

reads_option = click.option(
    "--reads",
    multiple=True,
    metavar="RIGHTS",
    help="What may be read besides own publications: kinds, name patterns, all or none. [default: all]",
)


def rights_phrase(may: tuple[str, ...] | None, reads: tuple[str, ...] | None) -> str:
    """Return the words that follow "may" in a sentence about rights."""
    publish, read = ("everything" if one is None else ", ".join(one) or "nothing" for one in (may, reads))
    return f"publish {publish}, and read {read}"


# The credentials folder used in the printed example.
_CREDENTIALS_DIR = "/etc/ringgossip"


@click.command("enroll")
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
@click.option("--node", required=True, metavar="NAME", help="The node's name in this cluster.")
@click.option(
    "-o",
    "--output",
    metavar="DIR2",
    type=click.Path(path_type=Path),
    help="Where to write the credentials; parent folders are created. [default: DIR/nodes/NAME]",
)
@click.option(
    "--may",
    multiple=True,
    metavar="RIGHTS",
    help="What the node may publish: kinds, name patterns (models:draft-*), all or none. [default: all]",
)
@reads_option
@json_option
@unused_data_option
def enroll_command(
    folder: Path, node: str, output: Path | None, may: tuple[str, ...], reads: tuple[str, ...], as_json: bool
) -> None:
    """Write credentials for one node, signed by the authority in DIR.

    To replace a machine, enroll the same name again: the new credentials supersede the old ones on all nodes
    at once.
    """
    from ringgossip.identity.authority import enroll
    from ringgossip.identity.certificate import read_rights
    from ringgossip.identity.credentials import Credentials

    folder, _ = locate(folder, None)
    written = enroll(folder, node, output, may=read_rights(may, "--may"), reads=read_rights(reads, "--reads"))
    credentials = Credentials.load(written)
    generation = credentials.certificate.generation
    emit(
        {
            "cluster": credentials.cluster,
            "node": node,
            "generation": generation,
            "folder": str(written.absolute()),
            "may": credentials.certificate.may,
            "reads": credentials.certificate.reads,
        },
        as_json,
        lambda: _next_steps(written, node, credentials.cluster, generation),
    )


def _next_steps(written: Path, node: str, cluster: str, generation: int) -> str:
    again = (
        f" (generation {generation}: earlier credentials of {node} are no longer valid)"
        if generation > 1
        else ""
    )
    return (
        f"Credentials of {node} are in {written}{again}.\n"
        f"\n"
        f"Next:\n"
        f"  1. copy its files to the node:\n"
        f"       ssh {node} mkdir -p {_CREDENTIALS_DIR}\n"
        f"       scp -p {shlex.quote(str(written))}/* {node}:{_CREDENTIALS_DIR}/\n"
        f"  2. write {_CREDENTIALS_DIR}/node.yaml there:\n"
        f"       cluster: {cluster}\n"
        f"       node: {node}\n"
        f"       data: /data/ringgossip\n"
        f"       credentials: {_CREDENTIALS_DIR}\n"
        f'       seeds: ["address.of.another.node:7946"]\n'
        f"  3. start it there:\n"
        f"       ringgossip peer --config {_CREDENTIALS_DIR}/node.yaml"
    )


# --- token ------------------------------------------------------------------------------------

_MAX_SEEDS = 5


@click.command("token")
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
@click.option(
    "--names",
    metavar="PATTERN",
    default="node-*",
    show_default=True,
    help="Pattern for the names of the joining nodes.",
)
@click.option(
    "--may",
    multiple=True,
    metavar="RIGHTS",
    default=("games,npz",),
    show_default=True,
    help="What the nodes may publish: kinds, name patterns such as models:draft-*, all or none.",
)
@reads_option
@click.option(
    "--ephemeral", is_flag=True, help="The machines may be preempted: they drain their data on SIGTERM."
)
@click.option(
    "--expires",
    metavar="TIME",
    default="7d",
    show_default=True,
    help="The token's lifetime, such as 12h or 7d; at most 90d.",
)
@click.option(
    "--seeds",
    metavar="HOST:PORT,...",
    help="Peers that a joining machine contacts first. [default: from the local peer's member list]",
)
@click.option(
    "-o",
    "--output",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Write the token to FILE, readable by its owner only, instead of printing it.",
)
@data_option
@json_option
def token_command(
    folder: Path,
    names: str,
    may: tuple[str, ...],
    reads: tuple[str, ...],
    ephemeral: bool,
    expires: str,
    seeds: str | None,
    output: Path | None,
    data: Path | None,
    as_json: bool,
) -> None:
    """Print a join token, signed by the authority in DIR. Machines use it with `ringgossip join`.

    Keep the token secret: anyone who has it can start peers until it expires. When it expires, all of those
    peers leave the cluster, unless you `extend` it. One token serves many machines; each generates its own
    key.
    """
    from ringgossip.identity.authority import require_authority
    from ringgossip.identity.certificate import read_rights
    from ringgossip.identity.tokens import make_token

    folder, data = locate(folder, data)
    require_authority(folder)
    asked = _parse_seeds(seeds) if seeds else _default_seeds(data)
    token = make_token(
        folder,
        names,
        validity=duration(expires),
        seeds=asked,
        ephemeral=ephemeral,
        may=read_rights(may, "--may"),
        reads=read_rights(reads, "--reads"),
    )
    ends = utc_text(token.grant.not_after)
    name = token.grant.token
    if output is not None:
        write_token(output, token.text())
    result = {
        "token": token.text() if output is None else None,
        "name": name,
        "names": token.names,
        "may": token.grant.may,
        "reads": token.grant.reads,
        "expires": ends,
        "seeds": list(token.seeds),
    }
    if not as_json:
        rights = rights_phrase(token.grant.may, token.grant.reads)
        note(f"{name} admits {token.names} until {ends}; they may {rights}.")
        note(f"To extend it: ringgossip extend {folder} {name} --expires 30d")
        note(f"To revoke it: ringgossip revoke {folder} {name}")
    if output is None or as_json:
        emit(result, as_json, token.text)


def write_token(file: Path, text: str) -> None:
    from ringgossip.identity.files import PRIVATE, write_atomic

    try:
        write_atomic(file.absolute(), f"{text}\n".encode(), PRIVATE)
    except OSError as error:
        raise UsageError(f"{file} cannot be written: {error.strerror}") from None


def _parse_seeds(seeds: str) -> tuple[str, ...]:
    from ringgossip.config import DEFAULT_PORT
    from ringgossip.identity import Address

    return tuple(str(Address.parse(seed.strip(), DEFAULT_PORT)) for seed in seeds.split(",") if seed.strip())


def _default_seeds(data: Path | None) -> tuple[str, ...]:
    """Return seed addresses from the local peer's member list; none if no peer is selected.

    A seed must be alive, enrolled, not ephemeral, and recent enough to admit token nodes.
    """
    from ringgossip.protocol.membership.node_metadata import JOINED, TOKENS

    try:
        if (folder := data or configured_data()) is None:
            return ()
        with local_client(folder) as client:
            members = client.members()
    except PeerGone:
        if data is None:  # A node.yaml whose peer is not running: the user did not ask for seeds.
            return ()
        raise
    found = [
        str(member["addresses"][0])
        for member in members
        if member["state"] == "alive"
        and member["addresses"]
        and TOKENS in member.get("abilities", ())
        and JOINED not in member["abilities"]
        and not member["ephemeral"]
    ]
    if not found:
        raise UsageError("the local peer knows no permanent member as a seed: give --seeds HOST:PORT,...")
    return tuple(found[:_MAX_SEEDS])


# --- retire -----------------------------------------------------------------------------------
# The authority (the folder that `init` created) signs a retirement order. The peer that receives the order
# gossips it, so the authority's key need not be on a machine with a peer: `-o FILE` writes the order and
# `ringgossip retire FILE` submits it. Both accept `-` as the file, for a pipe through ssh.


@click.command("retire")
@click.argument("place", metavar="DIR|FILE", type=click.Path(path_type=Path))
@click.option("--node", metavar="NAME", help="The node to retire; required with DIR.")
@click.option(
    "-o", "--output", metavar="FILE", type=click.Path(path_type=Path), help="Write the signed order to FILE."
)
@click.option("--dry-run", is_flag=True, help="Only list the artifacts that would be hidden; needs --node.")
@data_option
@json_option
def retire_command(
    place: Path, node: str | None, output: Path | None, dry_run: bool, data: Path | None, as_json: bool
) -> None:
    """Unlist everything that a permanently removed node published.

    The retirement order is signed with the authority in DIR, or read from FILE. With --data it is sent to the
    local peer, which forwards it to all nodes. No file is moved or deleted, but the node's artifacts are
    hidden on every node. To keep them available, do not retire the node: a dead node needs no action. If the
    machine comes back, enroll it again.
    """
    place, data = locate(place, data, output)
    if dry_run:
        if node is None:
            raise UsageError("--dry-run needs the node's name: add --node NAME")
        with local_client(data) as client:
            hidden = _hidden(client.artifacts(origin=node))
        shown = {"node": node, "order": None, "handed": False, "hidden": hidden}
        emit(shown, as_json, lambda: _hidden_text(f"Retiring {node} would hide", hidden))
        return
    order, name = (
        _signed(place, node) if place.is_dir() or node is not None else (_read_retirement(place), "")
    )
    deliver(order, name, output, data, as_json)


def deliver(order: bytes, node: str, output: Path | None, data: Path | None, as_json: bool) -> None:
    """Write an order to `output`, submit it to the peer in `data`, or both; print the result."""
    from ringgossip.identity.certificate import TOKEN_NAMES

    if output is None and data is None:
        data = configured_data()
        if data is None:
            raise UsageError("the order has no destination: give a peer with --data DIR, or use -o FILE")
    result: dict[str, Any] = {"node": node, "order": None, "handed": False}
    if output is not None and str(output) == "-":
        from ringgossip.identity.files import pem_of

        click.echo(pem_of(order).decode(), nl=False)
        return
    if output is not None:
        _write_retirement(output, order)
        result["order"] = str(output.absolute())
    if data is not None:
        with local_client(data) as client:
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
        result["known"] = result["node"] in names or result["node"].startswith(TOKEN_NAMES)
        if not result["known"]:
            close = difflib.get_close_matches(result["node"], sorted(names), n=1, cutoff=0.8)
            hint = f"did you mean {close[0]}?" if close else "`ringgossip members` lists them"
            note(f"warning: no member is named {result['node']}; {hint}")
    emit(result, as_json, lambda: _retirement_text(result))


def _signed(folder: Path, node: str | None) -> tuple[bytes, str]:
    from ringgossip.identity.authority import retire

    if node is None:
        raise UsageError(f"name the node of {folder} to retire: add --node NAME")
    return retire(folder, node)[0], node


def _read_retirement(file: Path) -> bytes:
    from ringgossip.identity.files import single_pem

    content = read_input(file)
    try:
        return single_pem(content)
    except ValueError:
        how = "`ringgossip retire DIR --node NAME -o FILE` writes one"
        raise UsageError(f"{file} is not an order that retires a node: {how}") from None


def _write_retirement(file: Path, order: bytes) -> None:
    from ringgossip.identity.files import PUBLIC, pem_of, write_atomic

    try:
        file.absolute().parent.mkdir(parents=True, exist_ok=True)
        write_atomic(file, pem_of(order), PUBLIC)
    except OSError as error:
        raise UsageError(f"{file} cannot be written: {error.strerror}") from None


def _hidden(artifacts: "list[Artifact]") -> list[dict[str, Any]]:
    ordered = sorted(artifacts, key=lambda one: (one.lost, one.text))
    return [{"artifact": one.text, "size": one.size, "lost": one.lost} for one in ordered]


def _hidden_text(opening: str, hidden: list[dict[str, Any]]) -> str:
    """Describe the artifacts that a retirement unlists: count, size, and how many live nodes still hold."""
    if not hidden:
        return f"{opening} nothing."
    available = sum(not one["lost"] for one in hidden)
    what = "1 artifact" if len(hidden) == 1 else f"{len(hidden)} artifacts"
    size = bytes_text(sum(one["size"] for one in hidden))
    names = names_text([one["artifact"] for one in hidden], 5)
    return f"{opening} {what} ({size}), {available} of them held by living nodes: {names}."


def _retirement_text(result: dict[str, Any]) -> str:
    if result["handed"] and not result["known"]:
        return f"The order was submitted, and applies if {result['node']} ever connects."
    if result["handed"]:
        return (
            f"{result['node']} is shut out: all nodes reject it, and its artifacts are unlisted; "
            f"files stay where they are.\n{_hidden_text('This hides', result['hidden'])}"
        )
    file = result["order"]
    return (
        f"The order that retires {result['node']} is in {file}.\n"
        f"It will hide everything that {result['node']} published, also what other nodes hold.\n"
        f"Give it to a peer:\n  ringgossip retire {file} --data DIR"
    )


# --- revoke -----------------------------------------------------------------------------------
# `revoke` signs the same kind of order as `ringgossip retire`.


@click.command("revoke")
@click.argument("authority", metavar="AUTHORITY", type=click.Path(path_type=Path, file_okay=False))
@click.argument("name", metavar="NODE|TOKEN")
@click.option(
    "--replaced", is_flag=True, help="Revoke only NODE's older credentials, and keep its latest enrollment."
)
@click.option(
    "-o", "--output", metavar="FILE", type=click.Path(path_type=Path), help="Write the signed order to FILE."
)
@data_option
@json_option
def revoke_command(
    authority: Path, name: str, replaced: bool, output: Path | None, data: Path | None, as_json: bool
) -> None:
    """Revoke the credentials of a node, or of all nodes that joined with a token, and unlist their artifacts.

    AUTHORITY is the folder that `ringgossip init` created. TOKEN is the token's name (`token-...`), the token
    itself, @FILE to read it from a file, or - to read it from standard input.

    With --data the order is sent to the local peer, which forwards it to all nodes; offline nodes receive it
    when they return. With -o it is written to a file, for `ringgossip retire FILE --data DIR` on another
    machine. No file is moved or deleted on any node. To readmit NODE, enroll it again.
    """
    from ringgossip.identity.authority import retire
    from ringgossip.identity.certificate import MAX_GENERATION, TOKEN_NAMES

    authority, data = locate(authority, data, output)
    name = name_of_token(name)
    order, generation = retire(authority, name, replaced=replaced)
    deliver(order, name, output, data, as_json)
    if generation == MAX_GENERATION and not name.startswith(TOKEN_NAMES):
        note(
            f"warning: the token with which {name} joined still admits machines. If that machine was stolen, "
            "also revoke the token, and give the others a new one"
        )


def name_of_token(given: str) -> str:
    """Return the name of the token in `given`, in `@FILE` or on standard input; other names are unchanged."""
    from ringgossip.identity.tokens import is_token, read_token

    if given.startswith("@"):
        file = Path(os.path.expanduser(given[1:])).absolute()  # noqa: PTH111
        if not is_token(text := read_input(file).decode("ascii", "replace").strip()):
            raise UsageError(f"{file} holds no token: name the file that `start` or `token -o` wrote")
    else:
        text = read_input().decode("ascii", "replace").strip() if given == "-" else given
    return read_token(text).grant.token if is_token(text) else text


# --- rotate-keys ------------------------------------------------------------------------------
# The authority signs an order that contains the new key; any peer accepts and forwards it. The order is
# secret, so it travels only over the control socket and peer links. From a machine without a peer, pipe it
# through ssh with `-` as the file.


@click.command("rotate-keys")
@click.argument("place", metavar="DIR|FILE", type=click.Path(path_type=Path))
@click.option(
    "-o", "--output", metavar="FILE", type=click.Path(path_type=Path), help="Write the signed order to FILE."
)
@data_option
@json_option
def rotate_keys_command(place: Path, output: Path | None, data: Path | None, as_json: bool) -> None:
    """Give all members a new gossip key, for example after revoking a node that knew the old one.

    DIR is the folder that `ringgossip init` created. The local peer forwards the key to all members. They
    start encrypting with it 10 seconds later, and reject older keys a minute after that. An offline member
    receives the key when it returns.

    With -o the order is written to a file, for `ringgossip rotate-keys FILE` on a machine with a peer. That
    file contains the key: keep it secret.
    """
    from ringgossip.identity.authority import keep_gossip_key, order_gossip_key

    place, data = locate(place, data, output)
    if not place.is_dir():
        packed = _read_key_order(place)
        with local_client(data) as client:
            _print_rotation(client.new_gossip_key(packed), as_json)
        return
    order = order_gossip_key(place)
    if output is not None:
        _write_key_order(output, order.packed)
        keep_gossip_key(place, order)
        return
    with local_client(data) as client:
        waits_for = client.new_gossip_key(order.packed)
    keep_gossip_key(place, order)
    _print_rotation(waits_for, as_json)


def _read_key_order(file: Path) -> bytes:
    content = read_input(file)
    try:
        return bytes.fromhex(content.decode("ascii"))
    except ValueError:
        how = "`ringgossip rotate-keys DIR -o FILE` writes one"
        raise UsageError(f"{file} is not an order for a gossip key: {how}") from None


def _write_key_order(file: Path, packed: bytes) -> None:
    from ringgossip.identity.files import PRIVATE, write_atomic

    if str(file) == "-":
        click.echo(packed.hex())
        return
    try:
        write_atomic(file, f"{packed.hex()}\n".encode(), PRIVATE)
    except OSError as error:
        raise UsageError(f"{file} cannot be written: {error.strerror}") from None


def _print_rotation(waits_for: list[str], as_json: bool) -> None:
    emit({"waits_for": waits_for}, as_json, lambda: _rotation_text(waits_for))


def _rotation_text(waits_for: list[str]) -> str:
    if not waits_for:
        return "The new gossip key is being sent to all members; older keys stop working in about a minute."
    return (
        f"The new gossip key was sent, but is not used until these upgrade or leave: {', '.join(waits_for)}\n"
        "Their release does not support key rotation."
    )
