"""An author that goes back to 0.5.0 loses its count of deleted games."""

import pytest

from tests.games.rules.cleanup_holder import Holder


@pytest.mark.parametrize(("games", "since"), [(0, 0), (1, 3), (2, 3)])
def test_version_stays_if_its_author_has_lost_count_of_deletions(games, since):
    node = Holder()
    node.receive(node.roll())
    node.receive(node.roll())
    later = node.know("a.db", "games", metadata=node.last.metadata, deleted_games=games, deleted_since=since)
    assert node.receive(later)
