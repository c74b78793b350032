"""The configuration model: `section` classes, whose fields are declared with `key`.

A key's declaration is the only place that defines its type, range, default and description, and whether
SIGHUP reloads it. The YAML reader, the environment variables, the constructor's checks, `config show` and
reloading all follow from it:

    @section
    class Scrub:
        rest_seconds: float = key(seconds(), "pause between passes", default=21600.0)

    scrub: Scrub = key(block(Scrub), "background verification", default=Scrub(), reload=True)
    keep: tuple[Keep, ...] = key(list_of(block(Keep)), "limits per kind", default=())

`values` has the types of single values. A type's reader accepts both what YAML gives and its own result, so
a file and a constructor call pass through the same checks.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, Field, dataclass, field, fields
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, dataclass_transform

from ringgossip.config.checks import did_you_mean, short
from ringgossip.errors import UsageError

# The path from a document's root to a value: keys and list indexes.
KeyPath = tuple[str | int, ...]

IS_MISSING = "is missing"
MAX_ENTRIES = 1000  # per list or map; a cluster has tens of nodes


def dotted(path: KeyPath) -> str:
    """Format `path` as `share[0].kind`, escaping it if it is long or not printable."""
    text = ""
    for step in path:
        text += f"[{step}]" if isinstance(step, int) else f".{step}" if text else step
    return text if text.isprintable() and len(text) <= 100 else repr(text[:100])


class InvalidValue(NamedTuple):
    """One invalid value or key. `at_key`: the key itself is wrong, not its value."""

    path: KeyPath
    text: str
    at_key: bool = False

    def __str__(self) -> str:
        return f"{dotted(self.path)}: {self.text}" if self.path else self.text


class Invalid(ValueError):
    """All mistakes inside a block or list, with paths relative to it."""

    def __init__(self, invalid_values: list[InvalidValue]) -> None:
        super().__init__("\n".join(map(str, invalid_values)))
        self.invalid_values = invalid_values


class Type(NamedTuple):
    """The type of a key's value."""

    # (value, folder for relative paths) -> the checked value. Raises `ValueError` with the reason.
    read: Callable[[Any, Path], Any]
    unit: str = ""
    is_yaml: bool = False  # whether an environment variable holds YAML, rather than plain text
    section: type | None = None  # the class of a block
    entry: Type | None = None  # the type of a list's entries

    def parse(self, value: Any) -> Any:
        """Return the checked value; relative paths start at the working directory. Raises `ValueError`."""
        return self.read(value, Path())

    def then(self, check: Callable[[Any], Any]) -> Type:
        """Return this type with a further check, which returns the value or raises `ValueError`."""
        return self._replace(read=lambda value, folder: check(self.read(value, folder)))


class Key(NamedTuple):
    """The declaration of one key."""

    attribute: str
    name: str  # as written in node.yaml
    type: Type
    meaning: str
    default: Any  # `MISSING` if the key is required
    reload: bool

    @property
    def names(self) -> tuple[str, ...]:
        """The accepted spellings, the current one first."""
        return tuple(dict.fromkeys((self.name, self.attribute.removesuffix("_"))))


def key(
    type: Type,
    meaning: str,
    *,
    default: Any = MISSING,
    reload: bool = False,
    name: str = "",
    hash: bool = True,
) -> Any:
    """Declare a field of a `section`. A key without `default` is required; a default of None allows null.

    `reload`, on a top-level key, makes SIGHUP apply it, so its users must read it at each use. `name` renames
    the key in node.yaml, where the attribute's name stays accepted. A trailing `_` is not part of a name.
    """
    metadata = {"type": type, "meaning": meaning, "unit": type.unit, "reload": reload, "name": name}
    if isinstance(default, dict):
        return field(default_factory=default.copy, metadata=metadata, hash=hash)
    return field(default=default, metadata=metadata, hash=hash)


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(key, field))
def section[T](cls: type[T]) -> type[T]:
    """Make a frozen dataclass whose constructor checks its keys, and raises `UsageError` for invalid ones.

    The `__post_init__` of its bases and its own run afterwards, for the rules that involve several keys.
    """
    own = vars(cls).get("__post_init__")
    checks = (*getattr(cls, "_checks", ()), *([] if own is None else [own]))

    def __post_init__(self: Any) -> None:
        invalid_values: list[InvalidValue] = []
        for each in keys_of(self.__class__):
            value = getattr(self, each.attribute)
            if value is not each.default and not (isinstance(value, str) and value == each.default):
                value = _read(each.type, value, Path(), each.attribute.removesuffix("_"), invalid_values)
                object.__setattr__(self, each.attribute, value)
        if invalid_values:
            raise UsageError(str(Invalid(invalid_values)))
        for check in checks:
            check(self)

    cls._checks = checks  # type: ignore[attr-defined]
    cls.__post_init__ = __post_init__  # type: ignore[attr-defined]
    made = dataclass(frozen=True, slots=True, kw_only=True)(cls)
    made.__setstate__ = _unpickle  # type: ignore[attr-defined]
    return made


def _unpickle(self: Any, values: list[Any]) -> None:
    """Fill a section from its pickled values. Raises `ValueError` if their number differs from its keys'.

    A program that was started before an upgrade may pickle a configuration for `reload`. The values have no
    names, and `dataclasses` would assign them to the wrong keys.
    """
    *_, last = entries = fields(self)
    if last.name == "outbox" and len(values) == len(entries) - 1:  # The last release lacks only that key.
        values = [*values, last.default]
    for entry, value in zip(entries, values, strict=True):
        object.__setattr__(self, entry.name, value)


@cache
def keys_of(cls: type) -> tuple[Key, ...]:
    """Return the keys of a section: its own, then those that it inherits."""
    inherited = getattr(cls.__base__, "__dataclass_fields__", ())
    declared = sorted(fields(cls), key=lambda each: each.name in inherited)
    return tuple(_key(each) for each in declared if "type" in each.metadata)


def _key(entry: Field[Any]) -> Key:
    default = entry.default if entry.default_factory is MISSING else entry.default_factory()
    about = entry.metadata
    name = about["name"] or entry.name.removesuffix("_")
    return Key(entry.name, name, about["type"], about["meaning"], default, about["reload"])


def leaves(cls: type, parents: tuple[Key, ...] = ()) -> Iterator[tuple[Key, ...]]:
    """Yield the path to every key that is not a block."""
    for each in keys_of(cls):
        if each.type.section is None:
            yield (*parents, each)
        else:
            yield from leaves(each.type.section, (*parents, each))


# --- blocks and lists -------------------------------------------------------------------------


def block(cls: type) -> Type:
    """The type of a nested section.

    If the section has a key `enabled`, `true` and `false` are short for it, and writing the block enables it.
    """
    by_name = {name: each for each in keys_of(cls) for name in each.names}

    def read(value: Any, folder: Path) -> Any:
        if isinstance(value, cls):
            return value
        if "enabled" in by_name:
            value = {"enabled": True, **value} if isinstance(value, Mapping) else {"enabled": value}
        if not isinstance(value, Mapping):
            raise ValueError(f"must be a block of keys and values, not {short(value)}")
        given = {name: entry for name, entry in value.items() if entry is not None}
        found: dict[str, Any] = {}
        invalid_values: list[InvalidValue] = []
        for each in keys_of(cls):
            names = [name for name in each.names if name in given]
            if len(names) > 1:
                text = f"`{names[1]}:` is the old name of `{names[0]}:`; keep only one"
                invalid_values.append(InvalidValue((names[1],), text, at_key=True))
            if names:
                found[each.attribute] = _read(each.type, given[names[0]], folder, names[0], invalid_values)
            elif each.default is MISSING:
                invalid_values.append(InvalidValue((each.name,), IS_MISSING))
        invalid_values += [
            InvalidValue((str(name),), _unknown(cls, name), True) for name in value if name not in by_name
        ]
        if invalid_values:
            raise Invalid(invalid_values)
        return cls(**found)

    return Type(read, is_yaml=True, section=cls)


def _unknown(cls: type, name: str) -> str:
    """Explain an unknown key of a section: it is misplaced or misspelt."""
    for each in keys_of(cls):
        inner = (each.type.entry or each.type).section
        if inner is not None and any(name in other.names for other in keys_of(inner)):
            return f"belongs below `{each.name}:`, indented"
    return f"is not a key{did_you_mean(name, (each.name for each in keys_of(cls)))}"


def list_of(entry: Type, max_entries: int = MAX_ENTRIES, *, split: bool = True) -> Type:
    """The type of a list, stored as a tuple. A single entry needs no brackets.

    With `split`, a text is a comma-separated list.
    """

    def read(value: Any, folder: Path) -> tuple[Any, ...]:
        if isinstance(value, str):
            value = [word.strip() for word in value.split(",") if word.strip()] if split else [value]
        elif (
            isinstance(value, Mapping) or hasattr(value, "_fields") or hasattr(value, "__dataclass_fields__")
        ):
            value = [value]
        if not isinstance(value, list | tuple | set | frozenset):
            raise ValueError(f"must be a list, for example [a, b], not {short(value)}")
        if len(value) > max_entries:
            raise ValueError(f"has too many entries: at most {max_entries} are allowed")
        invalid_values: list[InvalidValue] = []
        found = tuple(_read(entry, each, folder, index, invalid_values) for index, each in enumerate(value))
        if invalid_values:
            raise Invalid(invalid_values)
        return found

    return Type(read, entry.unit, entry.is_yaml, entry=entry)


def map_of(name: Type, entry: Type, example: str) -> Type:
    """The type of a map, stored as a tuple of pairs so that it keeps its order and can be hashed."""

    def read(value: Any, folder: Path) -> tuple[tuple[Any, Any], ...]:
        if isinstance(value, list | tuple) and all(
            isinstance(each, tuple) and len(each) == 2 for each in value
        ):
            pairs = list(value)
        else:
            pairs = list(value.items()) if isinstance(value, Mapping) else [()] * (MAX_ENTRIES + 1)
        if len(pairs) > MAX_ENTRIES:
            raise ValueError(f"must be at most {MAX_ENTRIES} names and values, for example {example}")
        invalid: list[InvalidValue] = []
        found = tuple(
            (_read(name, left, folder, str(left), invalid), _read(entry, right, folder, str(left), invalid))
            for left, right in pairs
        )
        if invalid:
            raise Invalid(invalid)
        return found

    return Type(read, entry.unit, is_yaml=True)


def _read(type: Type, value: Any, folder: Path, step: str | int, invalid_values: list[InvalidValue]) -> Any:
    """Return the checked value of the key or index `step`, or None after adding to `invalid_values`."""
    try:
        return type.read(value, folder)
    except Invalid as error:
        invalid_values += [each._replace(path=(step, *each.path)) for each in error.invalid_values]
    except ValueError as error:
        invalid_values.append(InvalidValue((step,), str(error)))
    return None
