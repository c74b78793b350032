"""The extract of a JSON Lines file has exactly the lines that the later version lacks."""

import sqlite3
from contextlib import closing
from io import BytesIO
from pathlib import Path

import pytest

from ringgossip.games.collecting.extracting_lines import write_line_extract


@pytest.mark.parametrize(
    ("later", "lacking"), [("abbcd", []), ("xbbc", [1]), ("xabbc", []), ("cbab", []), ("abc", [3])]
)
def test_lines_may_be_edited_inserted_moved_or_repeated(
    tmp_path: Path, later: str, lacking: list[int]
) -> None:
    old, new = (BytesIO("".join(f"{line}\n" for line in text).encode()) for text in ("abbc", later))
    write_line_extract(old, new, tmp_path / "x", max_bytes=2**20, room=2**20, stop=lambda: False)
    with closing(sqlite3.connect(tmp_path / "x")) as extract:
        assert [number for (number,) in extract.execute("SELECT number FROM lines")] == lacking
