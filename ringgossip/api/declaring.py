"""The decorators that declare a verb, and the encoding of calls and results that follows from its types.

`Verb` holds both ends of the encoding, so the caller and the peer cannot disagree:

    caller                        control socket (`wire/control.py`)         peer
    Verb.call(arguments)    --->  {"call": NAME, "with": {...}}        --->  Verb.check(given)
    Call.read(result, parts) <--  {"part": [...]} ... {"result": ...}  <---  Verb.split(value)

An argument that is None or equals its default is not sent.
"""

from collections.abc import Callable, Coroutine, Mapping
from functools import wraps
from typing import (
    Any,
    Concatenate,
    NamedTuple,
    Protocol,
    cast,
    get_args,
    get_origin,
    overload,
)

from ringgossip.api.arguments import MAPPING, FilePath, Progress, argument_type, without_none
from ringgossip.errors import UsageError

# The long lists of a result, which are sent in parts, by their path in it. The path "" is the result itself.
Parts = dict[str, list[Any]]

_REQUIRED = object()
_VAR_KEYWORDS = 0x08  # the flag in `co_flags` of a function with `**keywords`


class Call(NamedTuple):
    """One request. `read` builds the return value. `quiet` means that the caller ignores progress reports."""

    name: str
    arguments: Mapping[str, Any]
    read: Callable[[Any, Parts], Any] = lambda result, parts: result
    progress: Progress | None = None
    quiet: bool = False


class Verb:
    """A declared verb: its parameters, and the encoding of its calls and results."""

    def __init__(self, declared: Any, waits: bool, streamed: tuple[str, ...] = (), key: str = "") -> None:
        # The code object is read directly, because `inspect` would add a third to the client's import time.
        code, annotations = declared.__code__, declared.__annotations__
        self.declared = declared
        self.name: str = declared.__name__
        self.waits = waits
        self._positional = code.co_varnames[1 : code.co_argcount]
        self._positional_only = code.co_varnames[1 : code.co_posonlyargcount]
        named = code.co_argcount + code.co_kwonlyargcount
        self._var_keywords = code.co_varnames[named] if code.co_flags & _VAR_KEYWORDS else None
        self._defaults = dict.fromkeys(code.co_varnames[1:named], _REQUIRED)
        self._defaults.update(zip(reversed(self._positional), reversed(declared.__defaults__ or ())))
        self._defaults.update(declared.__kwdefaults__ or {})
        self.reports_progress = self._defaults.pop("progress", _REQUIRED) is None
        self._types = {name: argument_type(annotations[name]) for name in self._defaults}
        paths = (name for name in self._defaults if annotations[name] == FilePath)
        self._default_paths = [name for name in paths if isinstance(self._defaults[name], str)]
        self._returns = annotations["return"]
        self._key = key
        self._streamed = ("",) if get_origin(self._returns) is list and not key else streamed
        VERBS[self.name] = self

    # --- the caller's side ------------------------------------------------------------------------

    def call(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Call:
        """Encode a call. Raises `TypeError`, as any function does, if the arguments do not fit."""
        self.declared(None, *arguments, **keywords)
        progress = keywords.pop("progress", None) if self.reports_progress else None
        given = dict(zip(self._positional, arguments))
        given |= {name: keywords.pop(name) for name in self._types if name in keywords and name not in given}
        sent = {
            name: self._types[name].encode(value)
            for name, value in given.items()
            if value is not None and not _same(value, self._defaults[name])
        }
        for name in self._default_paths:  # They are relative to the caller's folder, and not the peer's.
            sent[name] = sent.get(name) or self._types[name].encode(self._defaults[name])
        if keywords and self._var_keywords:
            sent[self._var_keywords] = keywords
        return Call(self.name, sent, self._read, progress, self.reports_progress and progress is None)

    def _read(self, result: Any, parts: Parts) -> Any:
        for index, path in enumerate(self._streamed):
            # Only the parts of a second list carry its path: released peers and clients know only one list.
            result = _replaced(result, path, parts.get(path if index else "", []))
        return _decode(self._returns, result[self._key] if self._key else result)

    # --- the peer's side --------------------------------------------------------------------------

    def check(self, given: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments and keywords for the implementation; raise `UsageError` for invalid ones."""
        left = dict(given)
        keywords: dict[str, Any] = {}
        for name, default in self._defaults.items():
            value = left.pop(name, None)
            if value is None and default is _REQUIRED:
                raise UsageError(f"{name} is missing")
            keywords[name] = default if value is None else self._types[name].check(name, value)
        arguments = [keywords.pop(name) for name in self._positional_only]
        if self._var_keywords:
            more = MAPPING.check(self._var_keywords, left.pop(self._var_keywords, {}))
            if repeated := more.keys() & keywords.keys():
                raise UsageError(f"{self._var_keywords} must not contain {min(repeated)!r}")
            keywords |= more
        if left:
            raise UsageError(f"{next(iter(left))!r:.60} is not an argument of this call")
        return arguments, keywords

    def split(self, value: object) -> tuple[Any, Parts]:
        """Return the implementation's result without its long lists, and those lists. See `to_json`."""
        result: Any = {self._key: to_json(value)} if self._key else value
        if self._streamed == ("",):
            return None, {"": result}
        result, parts = to_json(result), {}
        for index, path in enumerate(self._streamed):
            rows = result
            for step in path.split("."):
                rows = rows[step]
            parts[path if index else ""], result = rows, _replaced(result, path, [])
        return result, parts


VERBS: dict[str, Verb] = {}  # filled by importing `verbs.py`


def to_json(value: Any) -> Any:
    """Return a result, or a row of one, as JSON-compatible data."""
    if isinstance(value, dict):
        return value
    if hasattr(value, "as_dict"):
        return value.as_dict()
    return list(map(to_json, value)) if isinstance(value, list | tuple) else value


def _decode(annotation: Any, value: Any) -> Any:
    if value is None or annotation is None:
        return None
    annotation = without_none(annotation)
    origin, inner = get_origin(annotation), get_args(annotation)
    if origin is tuple and inner[-1] is not ...:
        return tuple(map(_decode, inner, value))
    if origin in (list, tuple):
        read = getattr(inner[0], "read", None)
        return origin(map(read, value) if read else (_decode(inner[0], each) for each in value))
    return annotation.read(value) if hasattr(annotation, "read") else value


def _replaced(result: Any, path: str, rows: list[Any]) -> Any:
    """Return a copy of `result` with `rows` at the dotted `path`."""
    if not path:
        return rows
    step, _, rest = path.partition(".")
    return {**result, step: _replaced(result.get(step), rest, rows)}


def _same(value: object, default: object) -> bool:
    return type(value) is type(default) and value == default


# --- the decorators -------------------------------------------------------------------------------


class Awaiting:
    """Base class of entry points whose `@waiting` verbs are coroutines."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for verb in VERBS.values():
            if verb.waits and verb.name not in vars(cls):
                setattr(cls, verb.name, _coroutine(verb))

    async def _await(self, call: Call) -> Any:
        raise NotImplementedError


class WaitingMethod[**P, T](Protocol):
    """What type checkers see of a `@waiting` verb: async on `Awaiting`, and blocking elsewhere."""

    @overload
    def __get__(self, instance: None, owner: type) -> Callable[Concatenate[Any, P], Any]: ...
    @overload
    def __get__(self, instance: Awaiting, owner: type) -> Callable[P, Coroutine[Any, Any, T]]: ...
    @overload
    def __get__(self, instance: object, owner: type) -> Callable[P, T]: ...


class Attribute[T](Protocol):
    """What type checkers see of an `@attribute`."""

    def __get__(self, instance: object, owner: type) -> T: ...


def waiting[**P, T](
    *, streamed: tuple[str, ...] = (), key: str = ""
) -> Callable[[Callable[Concatenate[Any, P], T]], WaitingMethod[P, T]]:
    """Declare a verb that may take long. Its implementation is async, and is cancelled if the caller leaves.

    A result of type `list` is sent in parts. For other results, `streamed` names the lists in them that may
    be long, as dotted paths. With `key`, the result is sent as `{key: result}`, as released clients expect.
    """
    return lambda declared: cast(Any, _method(Verb(declared, True, streamed, key)))


def immediate[F: Callable[..., Any]](*, key: str = "") -> Callable[[F], F]:
    """Declare a verb that the peer answers at once. It is synchronous everywhere. See `waiting`."""
    return lambda declared: cast(Any, _method(Verb(declared, False, key=key)))


def attribute[T](declared: Callable[[Any], T]) -> Attribute[T]:
    """Declare a read-only property of the peer."""
    return property(_method(Verb(declared, False)))


def _method(verb: Verb) -> Callable[..., Any]:
    @wraps(verb.declared)
    def method(self: Any, /, *arguments: Any, **keywords: Any) -> Any:
        return self._call(verb.call(arguments, keywords))

    return method


def _coroutine(verb: Verb) -> Callable[..., Any]:
    @wraps(verb.declared)
    async def method(self: Awaiting, /, *arguments: Any, **keywords: Any) -> Any:
        return await self._await(verb.call(arguments, keywords))

    return method
