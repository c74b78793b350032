"""`ringgossip doctor`: look at all that could be wrong with this node; each line is ok, or says what to do.

It reads files of this machine, asks the peer that runs here, and greets the configured seeds if none
runs. It asks no other host: no metadata service of a provider, and nobody on the internet.
"""

import os
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import click

from ringgossip.cli.doctor.findings import Finding, unknown, wrong
from ringgossip.cli.local import data_folder
from ringgossip.cli.options import beside_options, config_option, json_option
from ringgossip.cli.output import emit
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.places import existing_config
from ringgossip.errors import ConfigError, CredentialsError, OperationFailed, UsageError
from ringgossip.identity import Address


@click.command("doctor")
@config_option
@beside_options
@json_option
def command(config_path: Path | None, as_json: bool, **beside: str | None) -> int:
    """Look at all that could be wrong with this node; each line is ok, or says what to do.

    The peer may run or not. Exit code 1 when something is to be done.
    """
    config, found = _configuration(config_path, beside)
    data = config.data if config is not None else _data(beside["data"], needed=found[0].ok is None)
    told = _ask_peer(data)
    if config is not None:
        if told.status is not None:
            # Where it really listens: the port may have been any that was free.
            config = replace(config, listen=Address.parse(str(told.status["address"])))
        found += _look_at_machine(config, runs=told.status is not None)
    found += _look_at_cluster(config, told)
    healthy = all(finding.ok is not False for finding in found)
    shown = {
        "healthy": healthy,
        "data": None if data is None else str(data),
        "running": told.status is not None,
        "checks": [{"name": one.name, "ok": one.ok, "text": one.text, "do": one.do or None} for one in found],
    }
    emit(shown, as_json, lambda: _text(found))
    return 0 if healthy else 1


def _configuration(
    path: Path | None, beside: dict[str, str | None]
) -> tuple[PeerConfig | None, list[Finding]]:
    """Return what a peer here is told at its start, as far as it can be found, and what is wrong with it."""
    from ringgossip.node.joining import Joining

    try:
        return Joining("", path, starts=False, **beside).load(load_config), []
    except ConfigError as error:
        if existing_config(path) is None and not (beside["credentials"] or _variable("CREDENTIALS")):
            text = "it was not found; --config FILE names it, and more can be looked at"
            return None, [unknown("configuration", text)]
        do = "correct it; `ringgossip config check` reads it again"
        return None, [wrong("configuration", line, do) for line in str(error).splitlines()]
    except CredentialsError as error:
        text, _, do = str(error).partition(": ")
        return None, [wrong("credentials", text, do or "copy what `ringgossip enroll` wrote")]


def _data(said: str | None, needed: bool = True) -> Path | None:
    """Return the folder of the peer that is meant; None if nobody says, and it is not `needed`."""
    named = said or _variable("DATA")
    try:
        return data_folder(Path(named) if named else None)
    except UsageError:
        if needed:
            raise
        return None


_Rows = list[dict[str, Any]]


@dataclass(frozen=True, slots=True)
class _Told:
    """What the peer here says of itself, others and their way to it; without a status, why it is silent."""

    status: dict[str, Any] | None = None
    members: _Rows = field(default_factory=list)
    reach: _Rows | None = None  # None: a peer of an older release cannot ask others
    silence: str = ""


def _ask_peer(data: Path | None) -> _Told:
    from ringgossip.client import connect

    if data is None:
        return _Told()
    try:
        with connect(data) as client:
            status, members = client.status(), client.members()
            try:
                return _Told(status, members, client.reachability())
            except UsageError:
                return _Told(status, members)
    except OperationFailed as error:
        return _Told(silence=str(error))


def _look_at_machine(config: PeerConfig, runs: bool) -> list[Finding]:
    from ringgossip.cli.doctor import machine

    found = [
        *machine.look_at_variables(config, os.environ),
        *machine.look_at_credentials(config),
        *machine.look_at_data(config),
        *machine.look_at_disk(config),
        *machine.look_at_mapping(config, os.environ),
    ]
    return found if runs else [*found, *machine.look_at_port(config)]


def _look_at_cluster(config: PeerConfig | None, told: _Told) -> list[Finding]:
    from ringgossip.cli.doctor import cluster

    limits = [] if config is None else cluster.look_at_limits(config)
    status, members, silence = told.status, told.members, told.silence
    if status is None:
        if not silence:
            return []  # What is wrong with the configuration comes first.
        seeds = [] if config is None else cluster.look_at_seeds(config)
        if config is not None and not config.data.exists():
            silence = f"none has run on {config.data} yet: start it with `ringgossip peer`"
        mended = "; when that is mended, "
        text, _, do = silence.rpartition(mended if mended in silence else ": ")
        return [*seeds, wrong("peer", text, do)]
    return [
        *cluster.look_at_peer(status),
        *cluster.look_at_members(status, members),
        *cluster.look_at_ways(status),
        *cluster.look_at_port(told.reach, config is not None and bool(config.advertise)),
        *cluster.look_at_datagrams(told.reach),
        *cluster.look_at_clock(told.reach),
        *cluster.look_at_data_on_its_way(status, members),
        *limits,
    ]


def _variable(name: str) -> str:
    return os.environ.get(f"RINGGOSSIP_{name}", "")


_MARKS = {True: "ok", False: "DO", None: "-"}


def _text(found: list[Finding]) -> str:
    width = max(len(finding.name) for finding in found)
    lines = []
    for finding in found:
        lines.append(f"{_MARKS[finding.ok]:2}  {finding.name:{width}}  {finding.text}")
        if finding.do:
            lines.append(f"{'':{width + 6}}do: {finding.do}")
    wrongs = sum(finding.ok is False for finding in found)
    return "\n".join([*lines, "", _count(wrongs)])


def _count(wrongs: int) -> str:
    return "Nothing is to be done." if not wrongs else f"To be done: {wrongs}."
