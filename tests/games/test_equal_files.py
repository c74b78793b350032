"""The search for a user's file that equals a version."""

from types import SimpleNamespace
from unittest import mock

import pytest

from ringgossip.games.dedupe import equal_files


@pytest.mark.parametrize("is_embedded", [False, True])
def test_embedded_peer_opens_no_database_that_its_program_may_have_locked(is_embedded, tmp_path):
    (tmp_path / "games.db-shm").touch()
    files = equal_files.EqualFiles(mock.Mock(), is_embedded=is_embedded)
    files.note_size(str(tmp_path / "games.db"), 4096)
    with mock.patch.object(equal_files, "_ends", side_effect=lambda path, _: path) as opened:
        assert files.find(SimpleNamespace(root=b"root", size=4096), tmp_path / "replica", b"") is None
    assert opened.called is not is_embedded
