"""The order in which the `run:` commands of `deliver:` start."""

from functools import partial
from pathlib import Path

import pytest
import trio

from ringgossip.content.record import ArtifactKey
from ringgossip.node.delivery.commands import Commands, Run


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
