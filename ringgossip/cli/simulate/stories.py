"""Find the stories that are installed with the package, so that users can name one without its path."""

import difflib
from collections.abc import Mapping
from operator import attrgetter
from pathlib import Path
from typing import Any, get_args

import ringgossip
from ringgossip.cli.output import emit, table
from ringgossip.config.yaml_nodes import read_document
from ringgossip.errors import UsageError

FOLDER = Path(ringgossip.__file__).parent / "stories"


def story_file(given: Path) -> Path:
    """Return the file that a user means by a path or by the name of an installed story.

    A file that exists wins over a story. Raises `UsageError` for a name that is neither.
    """
    if given.exists() or given.suffix or len(given.parts) != 1:
        return given
    installed = FOLDER / f"{given}.yaml"
    if installed.is_file():
        return installed
    close = difflib.get_close_matches(str(given), _names(), n=1)
    hint = f"; did you mean {close[0]!r}?" if close else ""
    raise UsageError(
        f"there is no file and no story {str(given)!r}{hint} (`ringgossip simulate --list` names them)"
    )


def show_list(as_json: bool) -> int:
    """Print every installed story with the first sentence of what it is about."""
    stories = [
        {"name": name, "about": _about(name), "path": str(FOLDER / f"{name}.yaml")} for name in _names()
    ]
    rows = [(story["name"], story["about"]) for story in stories]
    emit({"stories": stories}, as_json, lambda: table(("story", "about"), rows))
    return 0


def show_settings(as_json: bool) -> int:
    """Print every setting of the protocol that a story may change, with its default."""
    from ringgossip.protocol.settings import ProtocolSettings, setting_types

    defaults = ProtocolSettings()
    found = [
        {"name": name, "default": attrgetter(name)(defaults), "unit": _unit(hint)}
        for name, hint in setting_types().items()
    ]
    rows = [(each["name"], str(each["default"]), each["unit"]) for each in found]
    emit({"settings": found}, as_json, lambda: table(("setting", "default", "unit"), rows))
    return 0


def _unit(hint: Any) -> str:
    """Return the unit that a type names, also one that may be None."""
    for part in (*getattr(hint, "__metadata__", ()), *(each for each in get_args(hint) if each is not hint)):
        unit = getattr(part, "unit", None) or (_unit(part) if get_args(part) else "")
        if unit:
            return str(unit)
    return ""


def _names() -> list[str]:
    return sorted(path.stem for path in FOLDER.glob("*.yaml"))


def _about(name: str) -> str:
    said = read_document(FOLDER / f"{name}.yaml").value
    about = str(said.get("about", "")) if isinstance(said, Mapping) else ""
    first, stop, _ = about.partition(". ")
    return first + stop.strip()
