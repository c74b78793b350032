"""The `watch` command: the local peer's events."""

import time
from pathlib import Path

import click

from ringgossip.cli.options import Seconds, data_option, local_client
from ringgossip.cli.output import print_json, say


@click.command("watch")
@click.option("--seconds", metavar="S", type=Seconds(), help="Stop after S seconds without an event.")
@click.option("--json", "as_json", is_flag=True, help="Print each event as one JSON object on its own line.")
@data_option
def watch_command(seconds: float | None, data: Path | None, as_json: bool) -> None:
    """Print the local peer's events, one per line, until Ctrl-C or until the peer stops."""
    from ringgossip.cli.event_text import sentence

    with local_client(data) as client, client.listen(seconds) as events:
        for event in events:
            if as_json:
                print_json(event.as_dict())
            else:
                say(f"{time.strftime('%H:%M:%S')}  {sentence(event)}")
