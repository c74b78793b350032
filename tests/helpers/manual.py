"""The texts of the README and the manual, their code blocks, and the rows of their tables."""

import re
from dataclasses import dataclass, field
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
MANUAL = REPOSITORY / "ringgossip" / "docs"
PATHS = {path.name: path for path in (REPOSITORY / "README.md", *sorted(MANUAL.rglob("*.md")))}
TEXTS = {name: path.read_text(encoding="utf-8") for name, path in PATHS.items()}
PLAYER = "node-k3v7oxq2mdya"  # what the manual calls the node on B
DATA_FOLDER = "~/.local/share/ringgossip"  # how the guides write the data folder


def table_rows(page: str) -> list[list[str]]:
    """Return the cells of every table row on a page, without the separator lines."""
    lines = [line for line in TEXTS[page].splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines if "---" not in line]


def blocks(page: str, language: str) -> list[str]:
    """Return a page's code blocks in one language."""
    return re.findall(rf"```{language}\n(.*?)```", TEXTS[page], re.DOTALL)


@dataclass
class Block:
    """A fenced code block: its location, language, text and the marks above it."""

    page: str
    line: int
    language: str
    text: str
    marks: dict[str, str] = field(default_factory=dict)

    @property
    def location(self) -> str:
        return f"{self.page}:{self.line}"


def blocks_of(text: str, page: str = "") -> list[Block]:
    """Return the fenced blocks; a comment applies to the block that follows it."""
    found: list[Block] = []
    marks: dict[str, str] = {}
    inside: Block | None = None
    for number, line in enumerate(text.splitlines(), 1):
        if inside is not None:
            if line.startswith("```"):
                inside = None
            else:
                inside.text += f"{line}\n"
        elif line.startswith("```"):
            inside = Block(page, number, line[3:], "", marks)
            found.append(inside)
            marks = {}
        elif mark := re.fullmatch(r"<!-- ([a-z ]+)(?:: (.*))? -->", line):
            marks[mark[1]] = mark[2] or ""
        elif line.strip():
            marks = {}
    return found
