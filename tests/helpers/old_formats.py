"""Turn what this version has stored into what an earlier release would have left."""


def as_format_2(index):
    """Undo the migrations of an index, so that the next start runs them again."""
    index.execute("ALTER TABLE samples DROP COLUMN is_outdated")
    index.execute("DROP TABLE active_games")
    index.execute("DROP TABLE unsent_games")
    index.execute("UPDATE meta SET value = 2 WHERE key = 'format'")
