"""Each promise of `month_of_spots` fails on a planted bug. `test_stories.py` runs the story itself."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from ringgossip.errors import ConfigError
from ringgossip.protocol.catalog.retention_rules import RetentionRules
from ringgossip.protocol.replicas.history.expiry import Expiry
from ringgossip.protocol.replicas.redundancy.lost_versions import LostVersions
from ringgossip.protocol.status import overview
from ringgossip.simulation import read_story, run_story

STORY = Path(__file__).parents[2] / "simulations" / "month_of_spots.yaml"

# The same scenario in a quarter of the time. Uploads are slow enough that most spots die in mid-transfer.
WEEK = """
peers:
  - {name: archive, role: training}
  - name: trainer
    role: training
    ephemeral: true
    stay: {until: 60}
    retention: [{kind: models, match: "checkpoint-*", newest: 2}]
  - {name: worker, ephemeral: true, up: 50 KB/s, stay: {until: 30}}
  - {name: late-trainer, role: training, stay: {at: 70}}
  - name: spot
    count: 16
    ephemeral: true
    up: 50 KB/s
    stay: {until: 225, each: 16}
    retention: [{kind: games, seconds: 60}]
seeds: [archive]
copies: 1
workload:
  - publish: {by: {role: selfplay}, kind: games, name: g.db, size: 200 KB, at: 2, every: 5, until: 225}
  - publish: {by: trainer, name: "checkpoint-{n}.pth", size: 10 KB, at: 5, every: 10, until: 55}
safety: 240
promises:
  always: [obtainable, last_copy]
  eventually: {L1: 60, level: 1, healthy: 60}
"""

Patch = pytest.MonkeyPatch


def no_bug(patch: Patch) -> None:
    pass


def no_fallback_to_surviving_version(patch: Patch) -> None:
    patch.setattr(LostVersions, "_has_any_holder", lambda self, key: False)


def expiry_at_half_the_lifetime(patch: Patch) -> None:
    real = RetentionRules.applied

    def halved(self, draft):
        attrs = real(self, draft).attrs
        return replace(draft, attrs=attrs._replace(lifetime=attrs.lifetime // 2))

    patch.setattr(RetentionRules, "applied", halved)


def expiry_by_count_keeps_one_too_few(patch: Patch) -> None:
    real = RetentionRules._count
    patch.setattr(RetentionRules, "_count", lambda self, rule: real(self, rule) - 1)


def expired_replicas_stay(patch: Patch) -> None:
    patch.setattr(Expiry, "_is_expired", lambda self, key: False)


def dead_spots_are_an_alarm(patch: Patch) -> None:
    real = overview._node

    def as_lasting(member, *more):
        return real(replace(member, facts=replace(member.facts, ephemeral=False)), *more)

    patch.setattr(overview, "_node", as_lasting)


@pytest.mark.release
@pytest.mark.parametrize(
    ("plant", "broken"),
    [
        (no_bug, ""),
        (no_fallback_to_surviving_version, "obtainable"),
        (expiry_at_half_the_lifetime, "last_copy"),
        (expiry_by_count_keeps_one_too_few, "last_copy"),
        (expired_replicas_stay, "level"),
        (dead_spots_are_an_alarm, "healthy"),
    ],
)
def test_planted_bug_breaks_its_promise(
    plant: Callable[[Patch], None], broken: str, monkeypatch: Patch, tmp_path: Path
) -> None:
    (tmp_path / "week.yaml").write_text(WEEK)
    plant(monkeypatch)
    run = run_story(read_story(tmp_path / "week.yaml"), 1)
    assert run.failure == broken, run.crash or [one.detail for one in run.promises if one.broken]
    if not broken:
        assert run.outcome is not None and "games/spot-0/g.db" not in run.outcome.lost, "it expired"
        assert run.history.seen["VersionLost"] >= 3, "spots died in mid-transfer"


@pytest.mark.parametrize("peers", [26, 306])
def test_spots_take_turns_over_the_whole_month_at_any_scale(peers: int) -> None:
    stays = [spec.there[0] for spec in read_story(STORY).scaled(peers).specs if spec.joined]
    assert len(stays) == peers - 6
    assert stays[0][0] == 0 and stays[-1][0] > 600
    assert all(12 <= round(end - start, 6) <= 36 and end <= 700 for start, end in stays)


@pytest.mark.parametrize(
    ("group", "complaint"),
    [
        ("stay: {each: 5}", "`each` needs `until`"),
        ("stay: {at: 9, until: 5}", "`until` must be later"),
        ("stay: {untill: 5}", "until"),
        ("retention: [{kind: games}]", "a retention rule needs"),
    ],
)
def test_wrong_stay_or_retention_is_reported(group: str, complaint: str, tmp_path: Path) -> None:
    (tmp_path / "story.yaml").write_text(f"peers: [{{count: 3, {group}}}]\n")
    with pytest.raises(ConfigError, match=rf"story.yaml:1:\d+: .*{complaint}"):
        read_story(tmp_path / "story.yaml")
