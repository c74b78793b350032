"""The command `start`: `init`, `enroll`, `token` and `peer` in one, with no file to write.

Everything is stored in the data folder: `authority/`, `credentials/` and `join.token`. Each appears whole or
not at all, and the next start creates what an interrupted one left out.
"""

import ipaddress
import re
import secrets
import shutil
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip._base import locations
from ringgossip._base.locations import AUTHORITY, CREDENTIALS, JOIN_TOKEN
from ringgossip._base.paths import exists, is_dir, is_file
from ringgossip._base.text import quoted
from ringgossip.cli.authority import reads_option, rights_phrase, write_token
from ringgossip.cli.earlier_cluster import check_new_cluster, check_replacement, mark_folders
from ringgossip.cli.journal import Journal, try_write
from ringgossip.cli.options import config_option
from ringgossip.cli.output import say
from ringgossip.cli.peer_options import check_shares, peer_options
from ringgossip.cli.peer_runner import run
from ringgossip.config import PeerConfig
from ringgossip.config.environment import existing_config
from ringgossip.config.loading import load_config_apart
from ringgossip.errors import UsageError
from ringgossip.identity import Address, check_node_name
from ringgossip.identity.authority import (
    AUTHORITY_KEY,
    NODE_CERTIFICATE,
    create_cluster,
    enroll,
    issued_tokens,
)
from ringgossip.identity.certificate import (
    TOKEN_NAMES,
    NodeCertificate,
    Rights,
    allows_kind,
    read_rights,
    rights_text,
)
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.files import sync_folder
from ringgossip.identity.tokens import DEFAULT_RIGHTS, Token, alone, make_token, read_token, token_text
from ringgossip.kind_names import kind_or_name
from ringgossip.node.joining import NO_CREDENTIALS, Joining, draft_config
from ringgossip.runtime.own_address import own_addresses

if TYPE_CHECKING:
    from ringgossip.node.peer import Peer


@click.command("start")
@config_option
@click.option(
    "--data",
    metavar="DIR",
    help="Where replicas, the authority and join.token are stored. "
    "[default: /var/lib/ringgossip; if not run by root, ~/.local/share/ringgossip]",
)
@click.option(
    "--may",
    multiple=True,
    metavar="RIGHTS",
    help="What joining machines may publish: kinds, name patterns, all or none. "
    "[default: games, npz and your own names, except what this machine sends out]",
)
@reads_option
@peer_options
def start_command(
    config_path: Path | None,
    data: str | None,
    may: tuple[str, ...],
    reads: tuple[str, ...],
    flags: dict[str, Any],
    as_json: bool,
    verbose: bool,
    log_format: str,
) -> int:
    """Create a cluster on this machine, and run its first peer until SIGTERM or Ctrl-C.

    The first start writes join.token into the data folder, and prints what to run on the other machines.
    `ringgossip token` prints that token. Later starts continue the same cluster, and any peer on that folder
    extends the token. Of the flags, only --advertise is remembered. --may and --reads are the rights of the
    machines that join, and are fixed in the token.
    """
    rights = {
        name: read_rights(given, f"--{name}") for name, given in (("may", may), ("reads", reads)) if given
    }
    path, read = existing_config(config_path), partial(load_config_apart, flags=flags)
    draft = draft_config(read, path, data, cluster=f"cluster-{secrets.token_hex(2)}", node=_node_name())
    check_shares(draft, draft.share)
    journal = Journal(log_format)
    is_new = not (_has_files(draft.data / CREDENTIALS) or _has_files(draft.data / AUTHORITY))
    warning = check_new_cluster(draft, path, is_explicit=data is not None) if is_new else ""
    check_replacement(draft)
    ours = _create_what_is_missing(draft, path)
    if warning:
        journal.log(warning, "warning")
    invitation = _Invitation(draft.data, ours, rights, journal, quiet=as_json)
    invitation.default_may = _default_may(draft)
    invitation.check_rights()
    given = click.get_current_context().params
    invitation.mirrored = {
        "--deliver": given["share"] + given["mirror"],
        "--share": given["deliver"],
        "--outbox": given["inbox"],
        "--inbox": given["outbox"],
    }
    joining = Joining("", path, str(draft.data), node=ours.name, credentials=str(draft.data / CREDENTIALS))

    def on_open(peer: "Peer") -> None:
        mark_folders(peer.config)
        invitation.write(peer)
        if warning:
            peer.monitor.first_contact.warn_while_alone(warning)

    return run(joining, journal, as_json, verbose, flags | {"cluster": ours.cluster}, on_open)


def _default_may(config: PeerConfig) -> tuple[str, ...]:
    """Return what the token may publish unless --may is given.

    With `--deliver rollouts=./in`, this machine waits for the others' rollouts. But if it shares a kind, it
    may be the only intended author, as with `models`. Games and npz that it also delivers are everyone's.
    """
    shared = {share.kind for share in config.share if not share.outbox}
    delivered = {rule.kind for rule in config.deliver}
    built_in = [kind for kind in DEFAULT_RIGHTS or () if kind in delivered or kind not in shared]
    return (*built_in, *(kind for kind in config.named_kinds if kind not in shared))


def _node_name() -> str:
    """Return the host name without its domain, if that can name a node."""
    name = re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname().partition(".")[0]).strip("-_")
    with suppress(UsageError):
        return check_node_name(name.removeprefix(TOKEN_NAMES))
    return "first"


# --- the cluster ------------------------------------------------------------------------------


def _create_what_is_missing(draft: PeerConfig, path: Path | None) -> NodeCertificate:
    """Create the authority and our credentials unless they exist, and return our certificate."""
    data = draft.data
    authority, credentials = data / AUTHORITY, data / CREDENTIALS
    instead = f"run `{locations.start_command(data)}` to continue it, or start a new cluster"
    configured = draft.credentials not in (NO_CREDENTIALS, credentials)
    if configured or (path is not None and exists(path.parent / NODE_CERTIFICATE)):
        where = draft.credentials if configured else path
        raise UsageError(f"{where} belongs to an enrolled node: {instead} without this configuration")
    data.mkdir(parents=True, exist_ok=True)
    with alone(data):
        if not _has_files(credentials):
            if not exists(authority / AUTHORITY_KEY):
                if exists(data / "index.db") or exists(data / NODE_CERTIFICATE):
                    raise UsageError(f"{data} belongs to a node of a cluster: {instead} with another --data")
                _create(authority, lambda folder: create_cluster(folder, draft.cluster))
            _create(credentials, lambda folder: enroll(authority, draft.node, folder))
    ours = Credentials.load(credentials, extendable=True).certificate
    if ours.grant is not None:
        raise UsageError(
            f"{data} belongs to {ours.name}, which joined a cluster: {instead} with another --data"
        )
    return ours


def _has_files(folder: Path) -> bool:
    return is_dir(folder) and any(folder.iterdir())


def _create(folder: Path, fill: Callable[[Path], object]) -> None:
    """Fill a temporary folder, and rename it to `folder`."""
    if _has_files(folder):
        raise UsageError(f"{folder} was not made by `ringgossip start`: move it away, or give another --data")
    temporary = folder.with_name(f".{folder.name}.new")
    shutil.rmtree(temporary, ignore_errors=True)
    fill(temporary)
    temporary.rename(folder)
    sync_folder(folder.parent)


# --- the token --------------------------------------------------------------------------------


class _Invitation:
    """Writes join.token once the peer's address is known, and says how to use it."""

    def __init__(
        self, data: Path, ours: NodeCertificate, rights: Mapping[str, Rights], journal: Journal, quiet: bool
    ) -> None:
        """`rights` are those that the user gave. With `quiet`, standard output is reserved for events."""
        self._file, self._authority = data / JOIN_TOKEN, data / AUTHORITY
        self._ours, self._rights, self._journal = ours, rights, journal
        self._say = journal.log if quiet else partial(try_write, say)
        self._token: Token | None = None
        self.default_may: Rights = DEFAULT_RIGHTS
        self.mirrored: Mapping[str, tuple[str, ...]] = {}  # the flags to suggest for the other machines

    def check_rights(self) -> None:
        """Raise `UsageError` if the user gave other rights than the token has."""
        with suppress(UsageError):  # The peer reports a file without a token of this cluster.
            token = read_token(token_text(self._file))
            self._token = token if token.authority.verify(self._ours) is None else None
        for name, given in self._rights.items():
            if self._token is not None and _as_set(given) != _as_set(has := getattr(self._token.grant, name)):
                raise UsageError(
                    f"{self._file} has --{name} {rights_text(has)}, and a token's rights cannot change: omit "
                    f"--{name}, or delete that file, start again, and give every machine the new token"
                )

    def write(self, peer: "Peer") -> None:
        """Write the token unless it exists, and print the command for the other machines."""
        addresses = peer.config.advertise or own_addresses(peer.address)
        self._say(f"{peer.name} of {self._ours.cluster} is at {', '.join(map(str, addresses))}.")
        if not exists(self._file):
            self._make_token(tuple(map(str, addresses)))
        if self._token is not None and peer.orders().allow(self._token.grant, time.time()):
            self._explain(self._token, addresses[0], is_guess=not peer.config.advertise)

    def _make_token(self, seeds: tuple[str, ...]) -> None:
        if not is_file(self._authority / AUTHORITY_KEY):
            self._warn(
                f"there is no {self._file}: make a token with `ringgossip token` where the authority is"
            )
            return
        is_replacement = bool(issued_tokens(self._authority))
        rights: dict[str, Any] = {"may": self.default_may, **self._rights}
        self._token = make_token(self._authority, validity=None, seeds=seeds, **rights)
        write_token(self._file, self._token.text(), self._authority)
        if is_replacement:
            self._warn(
                f"{self._file} is a new token. Earlier ones are no longer extended: give this one to every "
                "machine that has joined"
            )
            return
        self._say(
            f"The cluster's authority, which admits machines, is on this one: {self._authority}\n"
            f"Back it up, with {CREDENTIALS}/ and {JOIN_TOKEN} beside it: "
            "`ringgossip help back-up-keys-and-recover`."
        )

    def _explain(self, token: Token, address: Address, is_guess: bool) -> None:
        rights = {"may": token.grant.may, "reads": token.grant.reads}
        words = ["ringgossip", "join", f"@{JOIN_TOKEN}"]
        refused: dict[str, list[str]] = {}
        for flag, values in self.mirrored.items():
            for value in values:
                kind = kind_or_name(value.partition("=")[0])
                right = "reads" if flag in ("--deliver", "--inbox") else "may"
                if allows_kind(rights[right], kind):
                    words += [flag, value]
                elif flag == "--deliver" or value not in self.mirrored["--deliver"]:
                    # A trainer that delivers into its own folder expects nothing from the players.
                    refused.setdefault(right, []).append(kind)
        self._say(
            f"To add a machine, copy the secret {self._file} to it, and run there:\n"
            f"\n  {quoted(*words)}\n\n"
            f"It may {rights_phrase(**rights)}.\n"
            "To try this on one machine, use another folder and add --data DIR."
        )
        for right, kinds in refused.items():
            needed = rights_text(tuple(dict.fromkeys((*(rights[right] or ()), *kinds))))
            theirs, ours = ("publish", "delivers") if right == "may" else ("read", "shares")
            swapped = "if this machine writes them, use --mirror or --share instead; " * (right == "may")
            self._journal.log(
                f"joining machines may not {theirs} the {', '.join(kinds)} that this one {ours}: {swapped}"
                f"to allow it, give them the token that `ringgossip token --{quoted(right)} "
                f"{quoted(needed)}` makes",
                "warning",
            )
        with suppress(ValueError):  # a host name
            if is_guess and ipaddress.ip_address(address.host).is_loopback:
                self._say(f"No other machine can reach {address}: for that, give --listen or --advertise.")
            elif is_guess and not ipaddress.ip_address(address.host).is_global:
                self._say(
                    f"If the other machines cannot reach {address}, start again with --advertise HOST:PORT."
                )

    def _warn(self, text: str) -> None:
        self._journal.log(text, "warning")


def _as_set(rights: Rights) -> frozenset[str] | None:
    return None if rights is None else frozenset(rights)
