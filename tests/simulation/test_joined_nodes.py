"""Token nodes cause no protocol errors."""

from pathlib import Path
from typing import Any

import pytest

from ringgossip.protocol.membership.member_states import MemberStates
from ringgossip.protocol.peer import on_members
from ringgossip.simulation import read_story, run_story
from tests.helpers.release_cases import at_release

STORY = Path(__file__).parent.parent.parent / "simulations" / "joined_nodes.yaml"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *at_release(2)])
def test_token_nodes_converge_without_protocol_errors(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    blamed: list[str] = []

    def note(self: Any, sender: bytes, reason: str, now: float) -> list[Any]:
        blamed.append(reason)
        return []

    monkeypatch.setattr(on_members, "on_protocol_violation", note)
    monkeypatch.setattr(MemberStates, "complain", note)
    run = run_story(read_story(STORY), seed)
    assert run.passed, [promise for promise in run.promises if promise.broken]
    assert blamed == []
