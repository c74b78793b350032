"""The command `stop`: stop the local peer as SIGTERM does, wait, and report what stayed behind."""

from contextlib import closing
from pathlib import Path
from typing import Any

import click

from ringgossip._base.text import names_text
from ringgossip.api.connection import SILENCE, Broken, Connection, PeerNotRunning, lock_holder
from ringgossip.cli.options import data_folder, data_option, json_option
from ringgossip.cli.output import emit, note
from ringgossip.errors import OperationFailed


@click.command("stop")
@data_option
@json_option
def stop_command(data: Path | None, as_json: bool) -> int:
    """Stop the local peer as SIGTERM does, wait until it has ended, and report what stayed behind.

    The peer publishes what is finished, and waits up to drain_seconds until another node has it. The exit
    code is 1 if something stayed behind; the peer has stopped all the same. Before you give a machine back,
    run `ringgossip drain`, which also covers the copies that it holds for others.
    """
    folder = str(data_folder(data).absolute())
    with closing(_connect(folder)) as connection:
        connection.send({"call": "stop", "with": {}})
        answer = _final_answer(connection, folder)
    if "error" in answer:  # Only a standalone peer has this call.
        raise OperationFailed(f"the peer on {folder} is embedded in a program: stop that program instead")
    report = answer["result"]
    for warning in () if as_json else report["warnings"]:
        note(f"warning: {warning}")
    emit(report, as_json, lambda: _text(report))
    return 1 if report["left_behind"] else 0


def _connect(data: str) -> Connection:
    try:
        return Connection(data)
    except PeerNotRunning as error:
        if lock_holder(data):
            raise  # The error says that it is starting or stopping.
        raise PeerNotRunning(f"nothing was stopped: {error.cause or error}") from None


def _final_answer(connection: Connection, data: str) -> dict[str, Any]:
    try:
        while (message := connection.receive(SILENCE)).keys().isdisjoint(("result", "error")):
            pass  # a keepalive
    except Broken:
        raise OperationFailed(
            f"the peer on {data} ended without a report, so files may have stayed behind: see its log"
        ) from None
    return message


def _text(report: dict[str, Any]) -> str:
    node, left_behind = report["node"], report["left_behind"]
    if left_behind:
        return f"{node} has stopped. Stayed behind: {names_text(left_behind, 20)}."
    return f"{node} has stopped. Nothing stayed behind."
