"""A peer's cached next wakeup always equals the earliest wakeup of its state machines."""

from pathlib import Path

import pytest

from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.peer.schedule import ALL
from ringgossip.simulation import read_story, run_story
from tests.helpers.release_cases import at_release

STORIES = Path(__file__).parents[2] / "simulations"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["anything", "nat_heavy", *at_release("spot_termination", "storage_group")])
def test_after_every_input_the_next_wakeup_is_the_earliest_of_all_machines(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = PeerCore.next_wakeup
    answers = [0, 0]

    def compared(core: PeerCore) -> float:
        m = core.machines
        answers[m.schedule._due is None] += 1
        due = asked(core)
        assert due == min(each.next_wakeup() for each in (m.versions, *m.schedule._machines[ALL]))
        return due

    monkeypatch.setattr(PeerCore, "next_wakeup", compared)
    story = read_story(STORIES / f"{name}.yaml")
    run = run_story(story.scaled(story.quick) if story.quick is not None else story, 3)
    assert run.crash is None, run.crash
    assert min(answers) > 100, answers  # both the cached and the recomputed path ran
