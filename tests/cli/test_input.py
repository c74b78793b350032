"""What people type and pipe into commands: rights, durations, and far too much input."""

import json
import resource
import subprocess
import sys
from pathlib import Path

import click
import pytest

from ringgossip.cli import main
from ringgossip.cli.app import COMMANDS, app
from ringgossip.cli.options import Seconds, duration
from ringgossip.errors import UsageError
from ringgossip.identity.authority import create_cluster

Captured = pytest.CaptureFixture[str]


@pytest.fixture
def authority(tmp_path: Path) -> str:
    create_cluster(tmp_path / "authority", "ringrift")
    return str(tmp_path / "authority")


@pytest.mark.parametrize("option", ["may", "reads"])
@pytest.mark.parametrize("command", [["token", "--seeds", "127.0.0.1:1"], ["enroll", "--node", "a"]])
def test_all_and_none_mean_the_same_everywhere(
    authority: str, command: list[str], option: str, capsys: Captured
) -> None:
    for word, rights in (("all", None), ("none", [])):
        assert main([*command, authority, "--json", f"--{option}", word]) == 0
        assert json.loads(capsys.readouterr().out)[option] == rights
    for words in ([""], [" , "], ["games", ""], ["all,games"], ["none", "games"], ["all:x"]):
        assert main([*command, authority, *(f"--{option}={word}" for word in words)]) == 2
        assert f"--{option}" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "join -",
        "revoke authority -",
        "extend authority - --expires 1d",
        "extend -",
        "retire -",
        "rotate-keys -",
    ],
)
def test_endless_input_is_refused(authority: str, line: str) -> None:
    with Path("/dev/zero").open("rb") as endless:
        done = subprocess.run(
            [sys.executable, "-m", "ringgossip", *line.split(), "--data", "data"],
            cwd=Path(authority).parent,
            stdin=endless,
            capture_output=True,
            text=True,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (2**30, 2**30)),
        )
    [error] = done.stderr.splitlines()
    assert done.returncode == 2 and "64 KiB" in error


def test_every_option_for_a_duration_takes_units() -> None:
    context = click.Context(app)
    options = [
        each
        for name in COMMANDS.keys() - {"simulate"}
        for each in app.get_command(context, name).params  # type: ignore[union-attr]
        if each.name in ("timeout", "deadline", "seconds", "drain")
    ]
    assert len(options) >= 8
    for each in options:
        assert [each.type.convert(text, each, context) for text in ("90", "1.5m", "1m30s")] == [90] * 3
    for text in ("soon", "yes", "1h"):
        with pytest.raises(click.BadParameter):
            Seconds(1, 600).convert(text, None, None)


def test_expiry_needs_a_unit() -> None:
    assert duration("2w") == duration("14d") == 14 * 86400
    for text in ("7", "", "yes", "7 years"):
        with pytest.raises(UsageError):
            duration(text)
