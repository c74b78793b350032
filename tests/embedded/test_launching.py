"""Finding the data folder in a node.yaml without a YAML parser, to locate a running peer."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from ringgossip.embedded import attachment
from ringgossip.embedded.launching import file_version, guess_data
from ringgossip.errors import PeerGone
from ringgossip.wire.control import pack_error


@pytest.mark.parametrize(
    ("line", "folder"),
    [
        ("data: /data/ringgossip", "/data/ringgossip"),
        ("data:  'a folder'  # ours", "{here}/a folder"),
        ('data: "../data"', "{above}/data"),
        ("shared_data: /srv", ""),
        ("  data: /srv", ""),
        ("data:", ""),
    ],
)
def test_data_folder_is_guessed_from_the_data_line(line: str, folder: str, tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(f"cluster: x\n{line}\nnode: y\n")
    assert guess_data(path) == folder.format(here=tmp_path, above=tmp_path.parent)


def test_a_changed_file_is_another_version(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    assert file_version(path) == guess_data(path) == ""
    path.write_text("data: a")
    before = file_version(path)
    path.write_text("data: ab")
    assert file_version(path) != before


def test_no_peer_is_started_while_the_last_one_hands_over(tmp_path: Path, monkeypatch) -> None:
    ending = Mock(receive=lambda _: {"error": pack_error(PeerGone("this peer is shutting down"))})
    monkeypatch.setattr(attachment, "Connection", Mock(side_effect=[*[ending] * 20, PeerGone("no peer")]))
    monkeypatch.setattr(attachment, "start_peer", Mock(side_effect=InterruptedError))
    monkeypatch.setattr(attachment, "_ENDING_POLL", 0)
    program = attachment.Attachment(None)
    program.data = str(tmp_path)
    with pytest.raises(InterruptedError):
        program.open()
    assert ending.close.call_count == 20
