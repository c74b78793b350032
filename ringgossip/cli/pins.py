"""`ringgossip pin` and `unpin`: exempt an artifact from expiry and from `keep:`."""

from pathlib import Path

import click

from ringgossip._base.text import command_for
from ringgossip.cli.options import data_option, json_option, local_client
from ringgossip.cli.output import emit


@click.command("pin")
@click.argument("artifact")
@data_option
@json_option
def pin_command(artifact: str, data: Path | None, as_json: bool) -> None:
    """Exempt ARTIFACT (kind/origin/name) from expiry and `keep:` on this node.

    On the node that published it, the pin stops expiry on all nodes. A pin covers later versions too, and
    never changes which version is current.
    """
    with local_client(data) as client:
        pinned = client.pin(artifact)
        everywhere = client.status()["node"] == pinned.origin and not pinned.unlisted
    text = f"{pinned.text} is pinned on this node."
    if everywhere:
        text = f"{pinned.text} is pinned, and expires on no node."
    elif pinned.path is None:
        text += f" No copy is here yet: `{command_for('wait', pinned.kind, pinned.name)}` fetches one."
    emit({"artifact": pinned.as_dict(), "everywhere": everywhere}, as_json, lambda: text)


@click.command("unpin")
@click.argument("artifact")
@data_option
@json_option
def unpin_command(artifact: str, data: Path | None, as_json: bool) -> None:
    """Undo `pin` for ARTIFACT (kind/origin/name).

    If its lifetime ended while it was pinned, it expires immediately.
    """
    with local_client(data) as client:
        unpinned = client.unpin(artifact)
    emit({"artifact": unpinned.as_dict()}, as_json, lambda: f"{unpinned.text} is not pinned.")
