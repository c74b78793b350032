"""The commands that use the cluster's authority: init, enroll, token and rotate-keys."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from ringgossip._base.locations import AUTHORITY, CREDENTIALS, JOIN_TOKEN, default_data, token_copy
from ringgossip._base.text import quoted, utc_text
from ringgossip.cli.join_token import stored_token, working_token
from ringgossip.cli.options import (
    data_option,
    duration,
    json_option,
    local_client,
    read_input,
    unused_data_option,
)
from ringgossip.cli.output import emit, note
from ringgossip.config.environment import configured_data, local_data
from ringgossip.errors import PeerGone, UsageError

if TYPE_CHECKING:
    from ringgossip.identity.certificate import Rights


def locate(path: Path | None, data: Path | None, output: Path | None = None) -> tuple[Path, Path | None]:
    """Return the authority's folder and the peer to use.

    `start` keeps the authority in its data folder. Either folder then names the authority, and that peer is
    the default destination of an order. Without a `path`, it is the authority of the local peer.
    """
    from ringgossip.identity.authority import AUTHORITY_KEY

    if path is None:
        if (folder := data or local_data()) is None:
            raise UsageError(
                f"no peer has run on {default_data()}, this user's data folder, so there is no authority: "
                "run this as the user of `ringgossip start`, or run that first; or name the authority's "
                "folder, or the peer's with --data DIR"
            )
        path = folder / AUTHORITY
    elif (path / AUTHORITY / AUTHORITY_KEY).is_file() and not (path / AUTHORITY_KEY).is_file():
        path /= AUTHORITY
    home = path.absolute().parent
    started = path.name == AUTHORITY and (home / CREDENTIALS).is_dir() and (home / "index.db").is_file()
    return path, home if started and data is None and output is None else data


def authority_and_subject(first: str | None, second: str | None) -> tuple[Path | None, str | None]:
    """Interpret `[AUTHORITY] SUBJECT`. A single argument is the subject, unless it is an authority."""
    from ringgossip.identity.authority import AUTHORITY_KEY

    if first is None:
        return None, None
    keys = (Path(first, AUTHORITY_KEY), Path(first, AUTHORITY, AUTHORITY_KEY))
    if second is None and not any(map(os.path.lexists, keys)):
        return None, first
    return Path(first), second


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
            f"  ringgossip enroll {quoted(folder)} --node NAME"
        ),
    )


# --- enroll -----------------------------------------------------------------------------------

order_option = click.option(
    "-o", "--output", metavar="FILE", type=click.Path(path_type=Path), help="Write the signed order to FILE."
)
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
@click.argument("folder", metavar="[DIR]", required=False, type=click.Path(path_type=Path))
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
@data_option
@json_option
def enroll_command(
    folder: Path | None,
    node: str,
    output: Path | None,
    may: tuple[str, ...],
    reads: tuple[str, ...],
    data: Path | None,
    as_json: bool,
) -> None:
    """Write credentials for one node, signed by the authority in DIR (by default, the local peer's).

    To replace a machine, enroll the same name again: the new credentials supersede the old ones on all nodes
    at once.
    """
    from ringgossip.identity.authority import enroll
    from ringgossip.identity.certificate import read_rights
    from ringgossip.identity.credentials import Credentials

    folder, _ = locate(folder, data)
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
        f"       ssh {quoted(node)} mkdir -p {_CREDENTIALS_DIR}\n"
        f"       scp -p {quoted(written)}/* {quoted(node)}:{_CREDENTIALS_DIR}/\n"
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
_TOKEN_OPTIONS = ("names", "may", "reads", "ephemeral", "expires", "seeds")  # those that describe a new token


@click.command("token")
@click.argument("folder", metavar="[DIR]", required=False, type=click.Path(path_type=Path))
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
    help="What the nodes may publish: kinds, name patterns such as models:draft-*, all or none. "
    "[default: as with join.token; without one, games,npz]",
)
@reads_option
@click.option(
    "--ephemeral", is_flag=True, help="The machines may be preempted: they drain their data on SIGTERM."
)
@click.option(
    "--expires",
    metavar="TIME",
    help="The token's lifetime, such as 12h; at most 90d. [default: the peer extends it; with DIR, 7d]",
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
    folder: Path | None,
    names: str,
    may: tuple[str, ...],
    reads: tuple[str, ...],
    ephemeral: bool,
    expires: str | None,
    seeds: str | None,
    output: Path | None,
    data: Path | None,
    as_json: bool,
) -> None:
    """Print the cluster's join token, or make a new one. Machines use it with `ringgossip join`.

    Alone, or with -o, this gives the token that `ringgossip start` made, or replaces it if it was revoked.
    With DIR, or with an option that describes a token, it makes a new one, signed by the authority in DIR or
    by that of the local peer.

    Keep a token secret: anyone who has it can start peers. One token serves many machines; each generates its
    own key. When a token expires, all its peers leave the cluster. The local peer prevents that by extending
    it every day, unless you give DIR or --expires: then `extend` it yourself.
    """
    from ringgossip.identity.authority import require_authority
    from ringgossip.identity.certificate import read_rights
    from ringgossip.identity.tokens import make_token

    source = click.get_current_context().get_parameter_source
    is_new = folder is not None or any(source(name) is not ParameterSource.DEFAULT for name in _TOKEN_OPTIONS)
    peer_extends = folder is None and expires is None
    authority, data = locate(folder, data)
    if is_new:
        require_authority(authority)
        usual_may, usual_reads = _usual_rights(authority.parent)
        token = make_token(
            authority,
            names,
            validity=None if peer_extends else duration("7d" if expires is None else expires),
            seeds=_parse_seeds(seeds) if seeds else _default_seeds(data),
            ephemeral=ephemeral,
            may=read_rights(may, "--may") if may else usual_may,
            reads=read_rights(reads, "--reads") if reads else usual_reads,
        )
    else:
        token = working_token(authority.parent)
    name, ends = token.grant.token, None if peer_extends else utc_text(token.grant.not_after)
    if output is not None:
        write_token(output, token.text(), authority)
    is_in_data = output is not None and _is_extended_there(output, authority)
    if is_new and peer_extends and not is_in_data:
        write_token(token_copy(authority.parent, name), token.text(), authority)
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
        note(f"{name} admits {token.names}{f' until {ends}' if ends else ''}; they may {rights}.")
    if is_new and not as_json:
        subject = [name] if folder is None else [str(authority), name]
        if is_in_data:
            note("The peer on that folder extends it for as long as the file stays there.")
        elif peer_extends and not os.path.lexists(authority.parent / "index.db"):
            note(
                "No peer has run beside this authority. Until one extends the token, machines can join "
                "for 30 days, and those that have joined stay members."
            )
        elif peer_extends:
            note("The peer on this machine extends it every day.")
        else:
            note(f"To extend it: ringgossip extend {quoted(*subject)} --expires 30d")
        note(f"To revoke it: ringgossip revoke {quoted(*subject)}")
    if output is None or as_json:
        emit(result, as_json, token.text)


def _usual_rights(data: Path) -> tuple["Rights", "Rights"]:
    """Return what the nodes of a new token may publish and read, unless the user says otherwise."""
    from ringgossip.identity.tokens import DEFAULT_RIGHTS

    if not os.path.lexists(data / JOIN_TOKEN):
        return DEFAULT_RIGHTS, None
    grant = stored_token(data).grant
    return grant.may, grant.reads


def _is_extended_there(file: Path, authority: Path) -> bool:
    """Return whether the peer beside the authority extends a token in this file."""
    return file.match("join.*token") and file.resolve().parent / AUTHORITY == authority.resolve()


def write_token(file: Path, text: str, authority: Path) -> None:
    write_output(file, f"{text}\n".encode(), secret=True, authority=authority)


def write_output(file: Path, content: bytes, *, secret: bool, authority: Path | None = None) -> None:
    """Write the file of `-o`. Missing folders are created, unless it is secret."""
    from ringgossip.identity.files import PRIVATE, PUBLIC, write_atomic

    try:
        if not secret:
            file.absolute().parent.mkdir(parents=True, exist_ok=True)
        write_atomic(file.absolute(), content, PRIVATE if secret else PUBLIC, authority)
    except OSError as error:
        raise UsageError(f"{file} cannot be written: {error.strerror}") from None


def _parse_seeds(seeds: str) -> tuple[str, ...]:
    from ringgossip.config import DEFAULT_PORT
    from ringgossip.identity import Address

    return tuple(str(Address.parse(seed.strip(), DEFAULT_PORT)) for seed in seeds.split(",") if seed.strip())


def _default_seeds(data: Path | None) -> tuple[str, ...]:
    """Return seed addresses from the local peer's member list; none if no peer is selected.

    A seed must be alive, enrolled, and not ephemeral.
    """
    from ringgossip.protocol.membership.node_metadata import JOINED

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
        and JOINED not in member["abilities"]
        and not member["ephemeral"]
    ]
    if not found:
        raise UsageError("the local peer knows no permanent member as a seed: give --seeds HOST:PORT,...")
    return tuple(found[:_MAX_SEEDS])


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
@click.argument("path", metavar="[DIR|FILE]", required=False, type=click.Path(path_type=Path))
@order_option
@data_option
@json_option
def rotate_keys_command(path: Path | None, output: Path | None, data: Path | None, as_json: bool) -> None:
    """Give all members a new gossip key, for example after revoking a node that knew the old one.

    DIR is the authority's folder, by default the local peer's. That peer forwards the key to all members.
    They start encrypting with it 10 seconds later, and reject older keys a minute after that. An offline
    member receives the key when it returns.

    With -o the order is written to a file, for `ringgossip rotate-keys FILE` on a machine with a peer. That
    file contains the key: keep it secret.
    """
    from ringgossip.identity.authority import keep_gossip_key, order_gossip_key

    is_order = path is not None and not path.is_dir()
    path, data = locate(path, data, output)
    if is_order:
        packed = _read_key_order(path)
        with local_client(data) as client:
            client.new_gossip_key(packed)
        _print_rotation(as_json)
        return
    order = order_gossip_key(path)
    if output is not None:
        if str(output) == "-":
            click.echo(order.packed.hex())
        else:
            write_output(output, f"{order.packed.hex()}\n".encode(), secret=True)
        keep_gossip_key(path, order)
        return
    with local_client(data) as client:
        client.new_gossip_key(order.packed)
    keep_gossip_key(path, order)
    _print_rotation(as_json)


def _read_key_order(file: Path) -> bytes:
    content = read_input(file)
    try:
        return bytes.fromhex(content.decode("ascii"))
    except ValueError:
        how = "`ringgossip rotate-keys -o FILE` writes one"
        raise UsageError(f"{file} is not an order for a gossip key: {how}") from None


def _print_rotation(as_json: bool) -> None:
    text = "The new gossip key is being sent to all members; older keys stop working in about a minute."
    emit({"waits_for": []}, as_json, lambda: text)
