"""`ringgossip wait KIND NAME`: wait until a file is here and print its path, for scripts."""

from pathlib import Path

import click

from ringgossip.cli.local import local_client
from ringgossip.cli.options import KINDS_HELP, data_option, json_option
from ringgossip.cli.output import emit


@click.command("wait", epilog=KINDS_HELP)
@click.argument("kind")
@click.argument("name")
@click.option("--origin", metavar="NODE", help="Only what NODE published; otherwise the latest of all nodes.")
@click.option("--newer-than", metavar="N", type=int, help="Only a later version than N.")
@click.option(
    "--timeout", metavar="S", type=float, default=60.0, show_default=True, help="Seconds to wait at most."
)
@data_option
@json_option
def command(
    kind: str,
    name: str,
    origin: str | None,
    newer_than: int | None,
    timeout: float,
    data: Path | None,
    as_json: bool,
) -> None:
    """Wait until a verified copy of NAME is on this node, and print its path.

    The node asks for it if it does not want it by itself. Exit code 1 if the copy is
    not here in time; the error says what is known of it.
    """
    with local_client(data) as client:
        artifact = client.wait_for(kind, name, origin=origin, newer_than=newer_than, timeout=timeout)
    emit({"artifact": artifact.as_dict()}, as_json, lambda: str(artifact.path), is_file=True)
