"""The order in which the `run:` commands of `deliver:` start, and where their output goes."""

import os
import tempfile
from functools import partial
from pathlib import Path

import pytest
import trio

from ringgossip.config import DeliverRule
from ringgossip.content.record import ArtifactKey
from ringgossip.folders.delivery.commands import Commands, Run


@pytest.mark.trio
async def test_oldest_source_runs_first_and_an_early_run_stays_queued(nursery, autojump_clock) -> None:
    commands, ended, early = Commands(tuple), [], {0}
    for age in (2, 0, 1):
        key, is_early = ArtifactKey("models", "a", str(age)), partial(early.__contains__, age)
        commands.add(
            Run(lambda: None, Path(key.name), key, 1, partial(ended.append, age), (age, 0, ""), is_early)
        )
    nursery.start_soon(commands.run)
    await trio.sleep(5)
    assert ended == [1, 2]
    early.clear()
    await trio.sleep(5)
    assert ended == [1, 2, 0]


async def failures_of(script: str, stderr: int, folder: Path, monkeypatch) -> list[str]:
    """Run a command in a peer that has this standard error."""
    monkeypatch.setattr("ringgossip.folders.delivery.commands._STDERR", stderr)
    rule = DeliverRule(kind="models", folder=folder, run=("sh", "-ec", script))
    commands = Commands(lambda: (rule,))
    with trio.CancelScope() as scope:
        commands.add(Run(lambda: rule, folder, ArtifactKey("models", "a", "m"), 1, scope.cancel))
        await commands.run()
    return commands.failures()


@pytest.mark.trio
@pytest.mark.parametrize("open_pair", [os.openpty, os.pipe])
async def test_command_may_print_after_the_reader_has_gone(open_pair, tmp_path, monkeypatch) -> None:
    reader, writer = open_pair()
    os.close(reader)
    try:
        assert await failures_of("echo loading; echo loaded >&2", writer, tmp_path, monkeypatch) == []
    finally:
        os.close(writer)


@pytest.mark.trio
async def test_embedded_peer_logs_why_a_command_failed(tmp_path, monkeypatch, caplog) -> None:
    with tempfile.TemporaryFile() as captured:
        assert await failures_of("echo no GPU >&2; false", captured.fileno(), tmp_path, monkeypatch)
    assert "run: no GPU" in caplog.messages
