"""Where `connect()` looks for its peer."""

import pytest

from ringgossip.config import environment


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("data: dataset\nlearning_rate: 0.1\n", "default"),
        ("kind: Node\n---\nkind: Pod\n", "default"),
        ("name: {{ template\n", "default"),
        ("data: unused\nnode: a\n", "unused"),
        ("data: used\nmisspelt: 1\n", "used"),
    ],
)
def test_node_yaml_of_another_program_is_ignored(tmp_path, monkeypatch, text, expected):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(environment, "used_data", lambda: tmp_path / "default")
    (tmp_path / "used").mkdir()
    (tmp_path / "used/index.db").touch()
    (tmp_path / "node.yaml").write_text(text)
    assert environment.program_data() == tmp_path / expected
