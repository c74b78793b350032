"""The command `wait`: for a name, the next checkpoint, items, or all deliveries."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from ringgossip.cli.artifacts import timeout_option
from ringgossip.cli.options import KINDS_HELP, NoDataFolder, data_option, json_option, local_client
from ringgossip.cli.output import emit, note, print_paths
from ringgossip.errors import PeerGone, RinggossipError, UsageError
from ringgossip.kind_names import is_named_kind

if TYPE_CHECKING:
    from ringgossip.api.client import Client

_RETRY_SECONDS: Final = 0.2


def _ask_peer[T](data: Path | None, timeout: float, ask: Callable[["Client", float], T]) -> T:
    """Call `ask` with a client and the seconds that are left, and again if the peer is starting or restarts.

    A boot script runs `join &` and `wait` on adjacent lines. At the timeout, raises the last error.
    """
    deadline = time.monotonic() + timeout
    left = timeout
    has_notified = False
    while True:
        try:
            with local_client(data) as client:
                return ask(client, left)
        except (PeerGone, NoDataFolder) as error:
            left = deadline - time.monotonic() - _RETRY_SECONDS
            if left <= 0:
                raise
            if not has_notified:
                note(f"waiting for the peer: {error.cause or error}")
                has_notified = True
        time.sleep(_RETRY_SECONDS)


@click.command("wait", epilog=KINDS_HELP)
@click.argument("kind")
@click.argument("name", required=False)
@click.option("--all", "everything", is_flag=True, help="With --delivered: all names that `deliver:` gets.")
@click.option("--after", metavar="PATH", help="The next checkpoint after the one at PATH.")
@click.option("--items", metavar="N", type=int, help="Instead of NAME: the N oldest items in KIND's inbox.")
@click.option("--origin", metavar="NODE", help="Only versions published by NODE. [default: any node]")
@click.option("--newer-than", metavar="N", type=int, help="Wait for a version later than N.")
@click.option("--version", metavar="N", type=int, help="Exactly version N; see `ringgossip versions`.")
@click.option("--delivered", is_flag=True, help="Wait until `deliver:` has placed it, and print that path.")
@click.option("--set-aside", is_flag=True, help="With --all: give up a save whose machine is away.")
@timeout_option
@data_option
@json_option
def wait_command(
    kind: str,
    name: str | None,
    everything: bool,
    after: str | None,
    items: int | None,
    delivered: bool,
    set_aside: bool,
    timeout: float,
    data: Path | None,
    as_json: bool,
    **which: Any,
) -> None:
    """Wait until the newest version of NAME is on this node, and print its path.

    The node downloads it even if its placement rules would not. Exit code 1 if it is not here at the timeout;
    the error says what is known about it. An older version is printed, with a warning, once the newest one's
    only holder has been away for `repair_after_seconds`, or --set-aside has given it up. That flag also hides
    this machine's part of a step that lacks another machine's.

    With --after, wait until a newer checkpoint of the same model is delivered, and print its path. Give what
    the last call printed, or "" for the newest checkpoint. If the command fails, it prints that again. NAME
    chooses a model, such as `actor`. --json adds the checkpoint's step and identity.

    With --items, wait until N items are in this node's inbox, and print their paths, the oldest first. Delete
    or move them before the next call. --json adds each one's node and times.

    If the peer is not running, the command waits for it until the timeout.
    """
    if items is not None:
        if (
            everything
            or delivered
            or set_aside
            or any(one is not None for one in (name, after, *which.values()))
        ):
            raise UsageError(
                "--items takes no NAME, --after, --all, --delivered, --set-aside, origin or version"
            )
        _wait_for_items(kind, items, timeout, data, as_json)
        return
    if set_aside and not everything:
        raise UsageError("--set-aside needs --all --delivered")
    if after is not None:
        if everything or any(one is not None for one in which.values()):
            raise UsageError("--after takes no --all, origin or version")
        _wait_for_checkpoint(kind, name or "", after, timeout, data, as_json)
        return
    if everything or name is None:
        if not (everything and delivered) or any(one is not None for one in (name, *which.values())):
            raise UsageError(
                "give a NAME, --after, --items, or --all --delivered without a name, origin or version"
            )
        found = _ask_peer(
            data, timeout, lambda peer, left: peer.wait_for_all(kind, timeout=left, set_aside=set_aside)
        )
        for warning in dict.fromkeys(one.warning for one in found if one.warning):
            note(f"warning: {warning}")
        if not found and not is_named_kind(kind):  # That has a first file, or is a queue.
            note(f"warning: this node knows of no {kind} to deliver")
        paths = "\n".join(str(one.path) for one in found)
        emit({"artifacts": [one.as_dict() for one in found]}, as_json, lambda: paths, is_file=True)
        return
    artifact = _ask_peer(
        data,
        timeout,
        lambda peer, left: peer.wait_for(kind, name, timeout=left, delivered=delivered, **which),
    )
    if artifact.warning:
        note(f"warning: {artifact.warning}")
    emit({"artifact": artifact.as_dict()}, as_json, lambda: str(artifact.path), is_file=True)


def _wait_for_checkpoint(
    kind: str, name: str, after: str, timeout: float, data: Path | None, as_json: bool
) -> None:
    last = after and str(Path(after).absolute())
    try:
        newest = _ask_peer(
            data, timeout, lambda peer, left: peer.wait_for_checkpoint(kind, name, after=last, timeout=left)
        )
    except RinggossipError:
        # `last=$(ringgossip wait ...)` would become empty, and the next call could choose another model.
        if after and not as_json:
            print_paths([after])
        raise
    emit({"artifact": newest.as_dict()}, as_json, lambda: newest.path, is_file=True)


def _wait_for_items(kind: str, count: int, timeout: float, data: Path | None, as_json: bool) -> None:
    if count < 1:
        raise UsageError(f"--items takes a number from 1, not {count}")
    items = _ask_peer(data, timeout, lambda peer, left: peer.wait_for_items(kind, count, timeout=left))
    if as_json:
        emit({"items": items}, as_json, str)
    else:
        print_paths([item.path for item in items])
