"""The command `peer`: run the node that node.yaml and the environment describe."""

from pathlib import Path
from typing import Any

import click

from ringgossip.cli.journal import Journal
from ringgossip.cli.options import beside_options, config_option
from ringgossip.cli.peer_options import peer_options
from ringgossip.cli.peer_runner import run


@click.command("peer")
@config_option
@peer_options
@beside_options
def peer_command(
    config_path: Path | None,
    flags: dict[str, Any],
    as_json: bool,
    verbose: bool,
    log_format: str,
    **beside: str | None,
) -> int:
    """Run this node's peer until SIGTERM or Ctrl-C; SIGHUP reloads the configuration.

    On shutdown, the peer publishes what is finished, and waits up to drain_seconds until another node has its
    own data. If it is ephemeral or has `termination` or `drain_seconds` set, it drains all that it holds. A
    second signal skips the wait.
    """
    from ringgossip.config.environment import token_in_environment
    from ringgossip.node.joining import Joining

    joining = Joining(token_in_environment(), config_path, starts=True, **beside)
    return run(joining, Journal(log_format), as_json, verbose, flags)
