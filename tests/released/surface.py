"""Check the facts in `surface.json`, which lists them by subject: a command, a page, a Python name or a call.

A fact about an answer is a path and the type at its end. `/members[]/name str` leads through the key
`members` and the entries of that list to their key `name`; `.name` would be an attribute. Paths are followed
as a program follows them, so neither additions nor the class of the answer matter.
"""

import ast
import inspect
import json
import os
import pickle
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from tests.helpers.releases import NEWEST

RELEASE = Path(__file__).parent / NEWEST
_STEP = re.compile(r"\[\]|[/.][^/.\[]+")
_TYPES = {"bool": bool, "number": int | float, "str": str, "path": os.PathLike, "mapping": Mapping}
_USES: dict[str, Callable[[Any], object]] = {
    "is there": repr,
    "pickles": lambda value: pickle.loads(pickle.dumps(value)),
    "goes into json.dumps": json.dumps,
    "has as_dict()": lambda value: json.dumps(value.as_dict()),
}


class Facts:
    """The recorded facts. `lost` has an entry for each checked subject: the facts that do not hold."""

    def __init__(self) -> None:
        self.recorded: dict[str, list[str]] = json.loads((RELEASE / "surface.json").read_text())
        self.lost: dict[str, list[str]] = {}

    def losses(self) -> dict[str, list[str]]:
        return {subject: facts for subject, facts in self.lost.items() if facts}

    def check(self, subject: str, holds: Callable[[str], bool]) -> None:
        self.lost[subject] = sorted(fact for fact in self.recorded[subject] if not holds(fact))

    def among(self, subject: str, found: Iterable[str]) -> None:
        self.check(subject, set(found).__contains__)

    def answer(self, subject: str, value: Any) -> Any:
        """Check the paths of an answer, and return it."""
        assert value is not None, subject
        self.check(subject, lambda fact: _leads(value, _STEP.findall(fact.split()[0]), fact.split()[1]))
        return value

    def uses(self, subject: str, value: Any) -> None:
        """Check what programs can do with a result, or with the entries of a list of results."""
        entry = value[0] if type(value) is list and value else value

        def holds(fact: str) -> bool:
            if fact.startswith("unpacks as"):
                return isinstance(entry, tuple) and list(entry._fields) == fact.split()[2:]
            return type(value) is list if fact == "is a list" else _USES[fact](entry) is not None

        self.check(subject, holds)

    def name(self, subject: str, thing: Any) -> None:
        """Check the parameters, fields and base classes of a function or class."""

        def holds(fact: str) -> bool:
            if fact.startswith("("):
                return accepts(thing, fact)
            if fact.startswith("."):
                return hasattr(thing, fact[1:]) or fact[1:] in getattr(thing, "__dataclass_fields__", ())
            return fact == "is there" or fact in [f"is a {base.__name__}" for base in thing.__mro__]

        self.check(subject, holds)


def _type_of(value: object) -> str:
    if isinstance(value, list | tuple | set | frozenset) and not hasattr(value, "_fields"):
        return "list"
    return next((name for name, kind in _TYPES.items() if isinstance(value, kind)), "any")


def _leads(value: Any, steps: list[str], kind: str) -> bool:
    """Return whether a path can be followed. Null and empty lists pass: they depend on the moment."""
    if value is None or not steps:
        return value is None or kind in ("any", _type_of(value))
    step, *rest = steps
    if step == "[]":
        return _type_of(value) == "list" and (not value or any(_leads(one, rest, kind) for one in value))
    try:
        return _leads(value[step[1:]] if step[0] == "/" else getattr(value, step[1:]), rest, kind)
    except LookupError, TypeError, AttributeError:
        return False


def accepts(function: Callable[..., object], parameters: str) -> bool:
    """Return whether the calls of a signature like `(kind, *, name=...)` still bind to the same names."""
    then = ast.parse(f"def f{parameters}: ...").body[0].args
    now = inspect.Signature(
        [one for one in inspect.signature(function).parameters.values() if one.name != "self"]
    )
    positional = [one.arg for one in then.posonlyargs + then.args]
    keywords = {one.arg: default for one, default in zip(then.kwonlyargs, then.kw_defaults)}
    required = (
        positional[: len(positional) - len(then.defaults)],
        [key for key in keywords if not keywords[key]],
    )
    for leading, named in ((positional, list(keywords)), required):
        for count in (len(then.posonlyargs), len(leading)):
            try:
                bound = now.bind(*leading[:count], **{name: name for name in leading[count:] + named})
            except TypeError:
                return False
            moved = [
                name for name, value in bound.arguments.items() if isinstance(value, str) and value != name
            ]
            if any(now.parameters[name].kind is not inspect.Parameter.POSITIONAL_ONLY for name in moved):
                return False
    return True
