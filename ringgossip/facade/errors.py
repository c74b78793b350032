"""Raise our errors as the built-in ones that the older daemon's programs catch.

That daemon reported failures in its results. Its callers therefore guard a call only against `RuntimeError`,
`ConnectionError` or `TimeoutError`, and not each of them against all three. Without this, a training that
starts while its peer is being upgraded would end with `PeerGone`.

An error keeps its class as a base, its name and its message.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, wraps
from typing import Any, cast

from ringgossip.errors import PeerGone, RinggossipError, TimedOut


class _Builtin(RuntimeError):
    """The common base of the errors that the facade raises."""

    _original: type[RinggossipError]

    def __reduce__(self) -> tuple[Any, ...]:
        # A pool's worker pickles its exception, and the class cannot be found by its name.
        return _make, (self._original, self.args), vars(self)


@cache
def _subclass_of(original: type) -> type[RinggossipError]:
    bases: list[type] = [original, _Builtin]
    if issubclass(original, PeerGone):
        bases.append(ConnectionError)
    if issubclass(original, TimedOut):
        bases.append(TimeoutError)
    return type(original.__name__, tuple(bases), {"_original": original, "__module__": original.__module__})


def _make(original: type, arguments: tuple[Any, ...]) -> RinggossipError:
    error = _subclass_of(original)()
    error.args = arguments
    return error


@contextmanager
def _translating() -> Iterator[None]:
    try:
        yield
    except _Builtin:
        raise  # One call of the facade has made another.
    except RinggossipError as error:
        translated = _make(type(error), error.args)
        vars(translated).update(vars(error))
        raise translated.with_traceback(error.__traceback__) from error.__cause__


def builtin_errors[F: Callable[..., Any]](function: F) -> F:
    """Make the errors of a function, which may be async, also built-in ones."""

    def call(*arguments: Any, **keywords: Any) -> Any:
        with _translating():
            return function(*arguments, **keywords)

    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        with _translating():
            return await function(*arguments, **keywords)

    wrapper = call_async if inspect.iscoroutinefunction(function) else call
    return cast(F, wraps(function)(wrapper))
