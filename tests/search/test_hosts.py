"""Fixed seeds of the stories in `hosts.py`, and planted bugs that their oracle must notice."""

import pytest

from ringgossip.games.dedupe.prefixes import Prefixes
from ringgossip.games.leaving.old_names import OldNames
from tests.helpers.release_cases import at_release
from tests.search.hosts import draw_hosts
from tests.search.playing import Play

pytestmark = pytest.mark.linux


@pytest.mark.parametrize("seed", [2, 23, *at_release(0, 1, *range(3, 23), *range(24, 60))])
def test_random_story(seed):
    assert Play(draw_hosts(seed), seed).run() == []


@pytest.mark.release
@pytest.mark.parametrize(("owner", "method"), [(OldNames, "add"), (Prefixes, "continues")])
def test_search_finds_a_planted_bug(owner, method, monkeypatch):
    monkeypatch.setattr(owner, method, lambda *_: False)
    findings = (finding for seed in range(10) for finding in Play(draw_hosts(seed), seed).run())
    assert any(finding.fault == "found twice" for finding in findings)
