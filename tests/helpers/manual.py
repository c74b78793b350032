"""The texts of the README and the manual, and the rows of their tables."""

import re
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
MANUAL = REPOSITORY / "ringgossip" / "docs"
TEXTS = {
    path.name: path.read_text(encoding="utf-8")
    for path in (REPOSITORY / "README.md", *sorted(MANUAL.glob("*.md")))
}


def table_rows(page: str) -> list[list[str]]:
    """Return the cells of every table row on a page, without the separator lines."""
    lines = [line for line in TEXTS[page].splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines if "---" not in line]


def blocks(page: str, language: str) -> list[str]:
    """Return a page's code blocks in one language."""
    return re.findall(rf"```{language}\n(.*?)```", TEXTS[page], re.DOTALL)
