"""Fast frozen dataclasses, for messages, effects and records, which are created by the million.

`frozen` works like `dataclass(frozen=True, slots=True)` with `fields`, `replace`, `asdict` and `match`. It
differs in two ways. Immutability is enforced only by mypy, because the run-time check is what makes frozen
instances slow to create. And defining a class takes a quarter of the time, because `dataclass` makes
only its `__init__`; every start of a peer or command defines hundreds of them.
"""

from collections.abc import Callable, Iterator
from dataclasses import Field, FrozenInstanceError, dataclass, field, fields
from operator import attrgetter
from typing import Any, NoReturn, dataclass_transform


class Immutable:
    """A base class that also enforces immutability at run time, for objects given to user code.

    Each field can be assigned once, by `__init__`.
    """

    __slots__ = ()

    def __setattr__(self, name: str, value: object) -> None:
        if hasattr(self, name) or not hasattr(type(self), name):
            raise FrozenInstanceError(f"cannot assign to field {name!r}")
        object.__setattr__(self, name, value)

    def __delattr__(self, name: str) -> NoReturn:
        raise FrozenInstanceError(f"cannot delete field {name!r}")

    def __reduce__(self) -> tuple[type, tuple[Any, ...]]:
        return type(self), tuple(getattr(self, each.name) for each in fields(self))  # type: ignore[arg-type]


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def frozen[T](kind: type[T]) -> type[T]:
    """Make a class a frozen dataclass with slots."""
    made: Any = dataclass(repr=False, eq=False, slots=True)(kind)
    made.__frozen__ = True  # lets the simulator's checks recognise immutable classes
    for method in _shared(fields(made)):
        if method.__name__ not in vars(kind):
            setattr(made, method.__name__, method)
    return made  # type: ignore[no-any-return]


def _shared(all_fields: tuple[Field[Any], ...]) -> Iterator[Callable[..., Any]]:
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
