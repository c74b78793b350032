"""The map (`ringgossip/README.md`) leads to every package, and fits two screens. It names only real paths."""

import ast
import re
from pathlib import Path

import pytest

import ringgossip

PACKAGE = Path(ringgossip.__file__).parent
REPOSITORY = Path(__file__).parent.parent
MAP = PACKAGE / "README.md"
OUTSIDE = ("tests", "benchmarks", "simulations", ".ci")
CAPABILITIES = ("live", "bucket", "queues", "folders", "checkpoints", "games")
TREE = re.compile(r"```.*?```", re.DOTALL)


def paths_of(text: str) -> set[str]:
    """Return the file and folder paths that appear in backticks."""
    words = re.findall(r"`([\w./-]+)`", TREE.sub("", text))
    return {word for word in words if "/" in word or word.endswith((".py", ".yaml", ".json"))}


def wrong_paths(text: str) -> list[str]:
    return sorted(path for path in paths_of(text) if not location_of(path).exists())


def location_of(path: str) -> Path:
    return (REPOSITORY if path.partition("/")[0] in OUTSIDE else PACKAGE) / path


def rooms(package: Path) -> set[str]:
    """Return every folder with modules, as `protocol/` or `content/kinds/`."""
    folders = {path.parent.relative_to(package) for path in package.rglob("*.py")}
    return {f"{folder.as_posix()}/" for folder in folders if folder != Path()}


def missing_rooms(text: str, package: Path) -> list[str]:
    """Return the packages that neither the map names, nor the `__init__.py` of a package above them."""
    named = set(re.findall(r"`([\w./-]+/)`", text))
    for top in rooms(package):
        if (init := package / top / "__init__.py").exists():
            paths = paths_of(init.read_text(encoding="utf-8"))
            named.update(f"{top}{folder}/" for path in paths for folder in (Path(path), *Path(path).parents))
    return sorted(rooms(package) - named)


@pytest.mark.parametrize(("page", "min_paths"), [("README.md", 40), ("CONTRIBUTING.md", 100)])
def test_every_path_on_the_page_exists(page: str, min_paths: int) -> None:
    text = (PACKAGE / page).read_text(encoding="utf-8")
    assert len(paths_of(text)) > min_paths
    # node.yaml is the user's file, not part of the repository.
    assert [path for path in wrong_paths(text) if path != "node.yaml"] == []


def test_map_fits_two_screens() -> None:
    assert len(MAP.read_text(encoding="utf-8").splitlines()) <= 80


@pytest.mark.parametrize("room", [*CAPABILITIES, "protocol", "protocol/replicas", "storage", "simulation"])
def test_package_describes_its_way_through_real_files(room: str) -> None:
    text = (PACKAGE / room / "__init__.py").read_text(encoding="utf-8")
    assert len(paths_of(text)) > 10
    assert [path for path in wrong_paths(text) if not (PACKAGE / room / path).exists()] == []


def test_every_package_is_on_the_map() -> None:
    assert {"protocol/", "storage/"} <= rooms(PACKAGE)
    assert missing_rooms(MAP.read_text(encoding="utf-8"), PACKAGE) == []


@pytest.mark.slow
def test_every_module_says_what_it_does_in_its_first_line() -> None:
    def is_described(path: Path) -> bool:
        text = path.read_text(encoding="utf-8")
        return text.startswith(('"""', 'r"""')) and bool(ast.get_docstring(ast.parse(text)))

    assert [path for path in PACKAGE.rglob("*.py") if not is_described(path)] == []


def test_nonexistent_path_is_detected() -> None:
    assert wrong_paths("see `protocol/core.py`, `protocol/gone.py` and `tests/attic/`") == [
        "protocol/gone.py",
        "tests/attic/",
    ]


def test_unlisted_package_is_detected(tmp_path: Path) -> None:
    for room in ("wire", "attic/box"):
        (tmp_path / room).mkdir(parents=True)
        (tmp_path / room / "thing.py").touch()
    assert missing_rooms("only `wire/` here", tmp_path) == ["attic/box/"]
