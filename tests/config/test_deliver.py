"""The keys `deliver:` and `sidecars:`."""

from pathlib import Path

import pytest

from ringgossip.config import PeerConfig, ShareFolder, load_config
from ringgossip.errors import ConfigError, UsageError
from tests.helpers.manual import TEXTS


def load(tmp_path: Path, text: str) -> PeerConfig:
    (tmp_path / "node.yaml").write_text(f"cluster: c\nnode: a\ndata: /d/store\n{text}\n")
    return load_config(tmp_path / "node.yaml", {})


def test_examples_of_the_manual(tmp_path: Path) -> None:
    pages = TEXTS["share-and-deliver-folders.md"].split("## Deliver files")[1] + TEXTS["folder-rules.md"]
    blocks = [part.split("```")[0] for part in pages.split("```yaml\n")[1:]]
    config, *others = (load(tmp_path, block) for block in blocks)
    [models] = config.deliver
    assert (models.links, models.run[:2]) == (False, ("sh", "-c"))
    assert models.matches("models", "release-1.pth") and not models.matches("npz", "release-1.pth")
    assert (".sha256", ".meta.json") in [share.sidecars for one in others for share in one.share]
    assert any(rule.once for one in others for rule in one.deliver)


def test_games_are_delivered_as_links_and_a_pattern_reaches_into_subfolders(tmp_path: Path) -> None:
    rules = 'deliver: [{kind: models, match: "*.pth", folder: m}, {kind: games, folder: g}]'
    models, games = load(tmp_path, rules).deliver
    assert games.links and models.matches("models", "runs/best.pth")


def test_pipeline_recipes_are_valid_and_players_get_no_candidates(tmp_path: Path) -> None:
    blocks = [part.split("```")[0] for part in TEXTS["run-unchanged-programs.md"].split("```yaml\n")[1:]]
    _, gatekeeper, player, *_ = [load(tmp_path, block) for block in blocks]
    [inbox], [accepted] = gatekeeper.deliver, player.deliver
    assert inbox.once and inbox.matches("models", "modelstobetested/net-1/")
    assert accepted.matches("models", "models/net-1/") and not accepted.matches(
        "models", "modelstobetested/net-1/"
    )


def test_manual_example_of_a_subset_is_valid(tmp_path: Path) -> None:
    block = TEXTS["placement-and-priorities.md"].split("```yaml\nwant:")[1].split("```")[0]
    config = load(tmp_path, f"want:{block}")
    assert config.want == ("npz",) and [one.match for one in config.want_filters] == ["*", "hex8_*"]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("deliver: {kind: npz, folder: f, run: systemctl reload x}", "no shell splits"),
        ("deliver: {kind: npz, folder: /d}", "overlaps with `data:`"),
        ("deliver: {kind: npz, folder: /d/store/replicas}", "overlaps with `data:`"),
        ("deliver: {kind: npz, folder: .}", "contains the credentials"),
        ("share: {kind: models, folder: f, sidecars: [sha256]}", "is not a suffix"),
        ("share: {kind: models, folder: f, sidecars: [./../x]}", "is not a suffix"),
        ("share: {kind: games, folder: f, sidecars: [.a]}", "only finished single files"),
        ("share: {kind: models, folder: f, folders: true, sidecars: [.a]}", "into the folder"),
    ],
)
def test_mistakes_are_refused(tmp_path: Path, text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        load(tmp_path, text)


@pytest.mark.parametrize(
    "keys", [{"mirror": True}, {"folders": True}, {"as_": "best"}, {"after": "*.pt"}, {"kind": "files"}]
)
def test_dedupe_is_refused_where_a_file_is_not_judged_on_its_own(keys: dict) -> None:
    with pytest.raises(UsageError, match="dedupe"):
        ShareFolder(**{"kind": "models", "folder": Path("/models"), "dedupe": True} | keys)
