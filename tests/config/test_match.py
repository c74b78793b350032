"""node.yaml as people type it: lists of patterns, durations with units, and hints about likely mistakes."""

import json
import sys
from pathlib import Path

import pytest

from ringgossip.cli import main
from ringgossip.cli.peer_options import folder_flags, narrowed_flags
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.model import keys_of, leaves
from ringgossip.errors import ConfigError
from ringgossip.folders.sharing.selection import Selection
from ringgossip.protocol.settings import rules_of

BOTH = '["*.pth", "*.pt"]'


def configured(folder: Path, text: str) -> PeerConfig:
    (folder / "node.yaml").write_text(f"cluster: c\nnode: a\ndata: data\ncredentials: keys\n{text}")
    return load_config(folder / "node.yaml", {})


def test_every_duration_takes_units() -> None:
    keys = [path[-1] for path in leaves(PeerConfig)]
    sections = [key.type.entry.section for key in keys if key.type.entry and key.type.entry.section]
    keys += [key for section in sections for key in keys_of(section)]
    durations = [key for key in keys if key.name.endswith(("seconds", "patience"))]
    assert len(durations) > 12
    for key in durations:
        assert [key.type.parse(text) for text in ("1m", "0.5 min 30s", "60", 60)] == [60] * 4, key.name


@pytest.mark.parametrize("text", ["5M", "1 month", "-5m", "1.5s", "9999999w"])
def test_invalid_duration_is_refused(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match=r"retention\[0\].seconds"):
        configured(tmp_path, f"retention: [{{kind: models, seconds: {text}}}]")


def test_match_takes_a_list(tmp_path: Path) -> None:
    config = configured(
        tmp_path,
        f"share: [{{kind: models, folder: m, match: {BOTH}}}, {{kind: npz, folder: n, match: [x]}}]\n"
        f"deliver: {{kind: models, folder: m, match: {BOTH}}}\nwant: [{{kind: npz, match: [a, b]}}]\n",
    )
    for name, expected in (("a.pth", True), ("run/b.pt", True), ("c.pt2", False)):
        assert Selection(config.share[0].match).matches(name) == expected
        assert config.deliver[0].matches("models", name) == expected
    assert config.share[1].match == "x" and config.notices == ()
    wanted = [("npz", "a"), ("npz", "b"), ("models", "*.pth"), ("models", "*.pt")]
    assert [(each.kind, each.match) for each in rules_of(config).want_filters] == wanted
    with pytest.raises(ConfigError, match="match: is empty"):
        configured(tmp_path, "retention: [{kind: models, newest: 1, match: []}]")


def test_braces_get_a_hint_unless_they_match(tmp_path: Path) -> None:
    text = 'share: {kind: models, folder: m, match: "*.{pth,pt}"}'
    for each in (text, text.replace("share", "deliver")):
        [notice] = configured(tmp_path, each).notices
        assert BOTH in notice
    (tmp_path / "m").mkdir()
    (tmp_path / "m" / "odd.{pth,pt}").touch()
    assert configured(tmp_path, text).notices == ()


@pytest.mark.parametrize(
    ("key", "more"), [("share", "folder: m,"), ("deliver", "folder: m,"), ("want", ""), ("want_filters", "")]
)
def test_match_without_a_value_gets_a_notice(tmp_path: Path, key: str, more: str) -> None:
    [notice] = configured(tmp_path, f"{key}: [{{kind: models, {more} match: }}]").notices
    assert notice.startswith(f"{key}[0].match")


@pytest.mark.parametrize("key", ["share", "deliver"])
def test_flag_does_not_undo_the_filter_of_its_folder(tmp_path: Path, key: str) -> None:
    entries = getattr(configured(tmp_path, f'{key}: [{{kind: models, folder: m, match: "*.pt"}}]'), key)
    (tmp_path / "link").symlink_to("m")
    given = [f"models={tmp_path}/m", f"models={tmp_path}/link", f"npz={tmp_path}/m"]
    flags = {key: folder_flags(given, given)[key]}
    assert getattr(load_config(tmp_path / "node.yaml", {}, flags=flags), key) == (*entries, flags[key][2])


def test_empty_match_of_a_retention_rule_gets_a_notice(tmp_path: Path) -> None:
    text = "retention:\n- {kind: npz, newest: 1}\n- kind: models\n  newest: 1\n  match:\n"
    [notice] = configured(tmp_path, text).notices
    assert notice.startswith("retention[1].match")


def test_check_notices_what_the_bucket_lacks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def notices(url: str) -> str:
        configured(tmp_path, f"bucket: {{url: '{url}', endpoint: 'http://127.0.0.1:1'}}")
        assert main(["config", "check", "--json", "--config", str(tmp_path / "node.yaml")]) == 0
        return "".join(json.loads(capsys.readouterr().out)["notices"])

    assert notices(tmp_path.as_uri()) == ""
    assert "/not mounted" in notices((tmp_path / "not mounted").as_uri())
    monkeypatch.setitem(sys.modules, "obstore", None)
    assert "'.[bucket]'" in notices("s3://name")


@pytest.mark.parametrize("key", ["share", "deliver"])
@pytest.mark.parametrize(("match", "count"), [("release-*", 1), ("*", 0)])
def test_entry_that_narrows_a_flag_is_reported(key: str, match: str, count: int, tmp_path: Path) -> None:
    file, given = tmp_path / "node.yaml", [f"models={tmp_path}/m"]
    file.write_text(
        f"{{cluster: t, node: a, data: d, {key}: [{{kind: models, folder: m, match: '{match}'}}]}}"
    )
    flags = {key: folder_flags(given, given)[key]}
    assert len(list(narrowed_flags(load_config(file, {}, flags=flags), flags))) == count
