"""Base classes for the results of the API."""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, ClassVar, Self, dataclass_transform, get_origin


class HasJson:
    """A result whose `as_dict` gives its JSON object. PyYAML finds results by this class."""

    __slots__ = ()


@cache
def register_with_yaml() -> None:
    """Make PyYAML write every result as its JSON object. It knows types exactly, and no subclass of dict."""
    try:
        import yaml
    except ImportError:  # A program that dropped its privileges may be unable to import; nor can it dump.
        return

    def represent(dumper: Any, result: Any) -> Any:
        return dumper.represent_data(result.as_dict())

    # A class inherits its table of representers, until a program adds one to it.
    pending: list[Any] = [yaml.representer.SafeRepresenter]
    while pending:
        representer = pending.pop()
        if representer is yaml.representer.SafeRepresenter or "yaml_multi_representers" in vars(representer):
            representer.add_multi_representer(HasJson, represent)
        pending += representer.__subclasses__()


@dataclass_transform(frozen_default=True)
class Result(HasJson, dict[str, Any]):
    """A JSON object whose annotated keys are also read-only attributes. Subclass it like a dataclass.

    A field annotated as a tuple is a list in the JSON. `keys={"field": "key"}` in the class statement gives
    a field another key. Keys without a field, such as those of a newer peer, are kept.
    """

    __slots__ = ()
    _fields: ClassVar[tuple[str, ...]]
    _keys: ClassVar[Mapping[str, str]]
    _defaults: ClassVar[Mapping[str, Any]]

    def __init_subclass__(cls, keys: Mapping[str, str] = {}) -> None:
        super().__init_subclass__()
        # A subclass with computed fields lists all its fields itself, and has its own constructor.
        cls._fields = vars(cls).get("_fields") or tuple(cls.__annotations__)
        cls.__match_args__ = cls._fields  # type: ignore[attr-defined, misc]
        cls._keys = {name: keys.get(name, name) for name in cls._fields}
        cls._defaults = {name: vars(cls)[name] for name in cls._fields if name in vars(cls)}
        for name, annotation in dict[str, Any](cls.__annotations__).items():
            setattr(cls, name, cls._attribute(name, get_origin(annotation) is tuple))

    @classmethod
    def _attribute(cls, name: str, is_tuple: bool) -> property:
        key = cls._keys[name]

        def get(self: Result) -> Any:
            if key in self:
                return tuple(self[key]) if is_tuple else self[key]
            if name in cls._defaults:
                return cls._defaults[name]
            raise AttributeError(f"this {cls.__name__} has no {name}: is the peer an older ringgossip?")

        return property(get)

    def __new__(cls, *values: Any, **named: Any) -> Any:
        # A program keeps a result in its own dataclass, and `asdict` copies each dict from its items.
        if len(values) == 1 and isinstance(values[0], Iterator):
            return dict(values[0])
        return super().__new__(cls)

    def __init__(self, *values: Any, **named: Any) -> None:
        given = {**self._defaults, **dict(zip(self._fields, values)), **named}
        if len(values) > len(self._fields) or given.keys() != self._keys.keys():
            raise TypeError(f"{type(self).__name__} takes {', '.join(self._fields)}")
        for name, key in self._keys.items():
            self[key] = list(given[name]) if isinstance(given[name], tuple) else given[name]

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> Self:
        """Build a result from its JSON object."""
        result: Self = cls.__new__(cls)
        result.update(data)
        return result

    def as_dict(self) -> dict[str, Any]:
        """Return a deep copy as a plain dict."""
        from copy import deepcopy

        return deepcopy(dict(self))

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(tuple(getattr(self, name) for name in self._fields))

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={getattr(self, name, None)!r}" for name in self._fields)
        return f"{type(self).__name__}({fields})"
