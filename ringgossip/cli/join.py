"""The command `join`: become a member with a token, and run the peer."""

from pathlib import Path
from typing import Any

import click

from ringgossip.cli.journal import Journal
from ringgossip.cli.options import config_option, read_input
from ringgossip.cli.peer_options import peer_options
from ringgossip.cli.peer_runner import run


@click.command("join")
@click.argument("token", metavar="-|@FILE")
@config_option
@click.option(
    "--data",
    metavar="DIR",
    help="Where replicas and this machine's key are stored. "
    "[default: /var/lib/ringgossip; if not run by root, ~/.local/share/ringgossip]",
)
@click.option("--move", is_flag=True, help="Leave this machine's cluster if the token is of another one.")
@peer_options
def join_command(
    token: str,
    config_path: Path | None,
    data: str | None,
    move: bool,
    flags: dict[str, Any],
    as_json: bool,
    verbose: bool,
    log_format: str,
) -> int:
    """Join a cluster with a token, and run this machine's peer until SIGTERM or Ctrl-C.

    The token comes from `ringgossip start` or `ringgossip token`. Give @FILE to read it from a file, or - to
    read it from standard input. A peer restarted with the same data folder is the same node.
    """
    from ringgossip.node.joining import Joining

    token = read_input().decode("ascii", "replace") if token == "-" else token
    joining = Joining(token, config_path, data)
    joining.moves = move
    return run(joining, Journal(log_format), as_json, verbose, flags)
