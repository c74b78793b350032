"""Fast frozen dataclasses, for messages, effects and records, which are created by the million.

`frozen` works like `dataclass(frozen=True, slots=True)` with `fields`, `replace`, `asdict` and `match`. It
differs in two ways. Immutability is enforced only by mypy, because the run-time check is what makes frozen
instances slow to create. And defining a class takes a quarter of the time, because only `__init__` is
compiled; every start of a peer or command defines hundreds of them.
"""

from collections.abc import Callable, Iterator
from dataclasses import MISSING, Field, FrozenInstanceError, dataclass, field, fields
from operator import attrgetter
from typing import Any, NoReturn, TypeVar, dataclass_transform

_T = TypeVar("_T")


class Immutable:
    """A base class that also enforces immutability at run time, for objects given to user code."""

    __slots__ = ()

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise FrozenInstanceError(f"cannot assign to field {name!r}")

    def __delattr__(self, name: str) -> NoReturn:
        raise FrozenInstanceError(f"cannot delete field {name!r}")

    def __reduce__(self) -> tuple[type, tuple[Any, ...]]:
        return type(self), tuple(getattr(self, each.name) for each in fields(self))  # type: ignore[arg-type]


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def frozen(kind: type[_T]) -> type[_T]:
    """Make a class a frozen dataclass with slots."""
    made: Any = dataclass(init=False, repr=False, eq=False, slots=True)(kind)
    made.__init__ = _init(made)
    made.__frozen__ = True  # lets the simulator's checks recognise immutable classes
    for method in _shared(fields(made)):
        if method.__name__ not in vars(kind):
            setattr(made, method.__name__, method)
    return made  # type: ignore[no-any-return]


def _init(made: Any) -> Any:
    space: dict[str, Any] = {}
    arguments, body = ["self"], []
    for each in fields(made):
        name = each.name
        assert each.default_factory is MISSING, f"{made.__name__}.{name}: a default is made anew"
        if not each.init:
            continue
        if made.__setattr__ is object.__setattr__:
            body.append(f" self.{name} = {name}")
        else:  # `Immutable` subclasses forbid assignment, so set the slot through its descriptor.
            space[f"set_{name}"] = getattr(made, name).__set__
            body.append(f" set_{name}(self, {name})")
        if each.default is MISSING:
            arguments.append(name)
        else:
            space[f"default_{name}"] = each.default
            arguments.append(f"{name}=default_{name}")
    if hasattr(made, "__post_init__"):
        body.append(" self.__post_init__()")
    exec("\n".join([f"def __init__({', '.join(arguments)}):", *(body or [" pass"])]), space)
    return space["__init__"]


def _shared(all_fields: "tuple[Field[Any], ...]") -> Iterator[Callable[..., Any]]:
    """Yield `__eq__`, `__hash__` and `__repr__` as closures, which need no compilation per class."""
    compared = [each.name for each in all_fields if each.compare]
    hashed = [each.name for each in all_fields if (each.compare if each.hash is None else each.hash)]
    shown = [each.name for each in all_fields if each.repr]
    compare, digest = _values(compared), _values(hashed)

    def __eq__(self: object, other: object) -> Any:
        return compare(self) == compare(other) if other.__class__ is self.__class__ else NotImplemented

    def __hash__(self: object) -> int:
        return hash(digest(self))

    def __repr__(self: object) -> str:
        values = ", ".join(f"{name}={getattr(self, name)!r}" for name in shown)
        return f"{self.__class__.__qualname__}({values})"

    yield from (__eq__, __hash__, __repr__)


def _values(names: list[str]) -> Callable[[object], Any]:
    return attrgetter(*names) if names else lambda thing: ()
