"""The types that a verb's parameters may have: how the caller encodes each, and how the peer checks it."""

import os
from collections.abc import Callable, Iterable, Mapping
from types import NoneType, UnionType
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin

from ringgossip.errors import UsageError

FilePath = str | os.PathLike[str]  # sent as an absolute path; symlinks are not resolved
Seconds = Annotated[float, "from 0 to 30 days"]
Progress = Callable[[str, int, int], None]  # (phase, done, total); called in the caller's process

_MAX_SECONDS = 30 * 86400.0


class ArgumentType(NamedTuple):
    """`json` is the type on the socket. `decode` raises `ValueError` with the rest of a sentence."""

    json: type
    encode: Callable[[Any], Any] = lambda value: value
    decode: Callable[[Any], Any] = lambda value: value

    def check(self, name: str, value: object) -> Any:
        """Return the decoded value of the argument `name`; raise `UsageError` if it is invalid."""
        # JSON may write 60.0 as 60, so accept an int as a float. Exact types exclude bool, a subclass of int.
        if self.json is float and type(value) is int and abs(value) < 2**53:
            value = float(value)
        if type(value) is not self.json:
            raise UsageError(f"{name} must be of type {self.json.__name__}, not {value!r:.60}")
        try:
            return self.decode(value)
        except ValueError as error:
            raise UsageError(f"{name} {error}") from None


def _check_seconds(value: float) -> float:
    if not 0 <= value <= _MAX_SECONDS:
        raise ValueError(f"must be from 0 to {_MAX_SECONDS:g} seconds, not {value:g}")
    return value


def _decode_path(text: str) -> os.PathLike[str]:
    from pathlib import Path

    if not text.startswith("/"):
        raise ValueError(f"{text} must be an absolute path: the peer has another working directory")
    return Path(text)


def _decode_bytes(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise ValueError("must be hex-encoded") from None


def _encode_names(names: Iterable[str]) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def _check_names(names: list[Any]) -> list[str]:
    if not all(isinstance(name, str) for name in names):
        raise ValueError(f"must be names, not {names!r:.60}")
    return names


def _encode_config(config: object) -> str:
    import pickle
    from base64 import b64encode

    return b64encode(pickle.dumps(config)).decode()


def _decode_config(text: str) -> object:
    # Unpickling grants the caller nothing new: the socket accepts only the peer's own user and root.
    import pickle
    from base64 import b64decode

    from ringgossip.config import PeerConfig

    try:
        config = pickle.loads(b64decode(text))
    except Exception:
        config = None
    if not isinstance(config, PeerConfig):
        raise ValueError("must be a PeerConfig of the peer's release: after an upgrade, restart your program")
    return config


MAPPING = ArgumentType(dict, dict)
_TYPES: dict[object, ArgumentType] = {
    str: ArgumentType(str),
    int: ArgumentType(int),
    float: ArgumentType(float),
    bool: ArgumentType(bool),
    bytes: ArgumentType(str, lambda data: data.hex(), _decode_bytes),
    Seconds: ArgumentType(float, decode=_check_seconds),
    FilePath: ArgumentType(str, os.path.abspath, _decode_path),
    Iterable[str]: ArgumentType(list, _encode_names, _check_names),
    "PeerConfig": ArgumentType(str, _encode_config, _decode_config),
}


def without_none(annotation: Any) -> Any:
    """Return `X` for `X | None`, and any other annotation unchanged."""
    if get_origin(annotation) not in (Union, UnionType):
        return annotation
    first, *others = (each for each in get_args(annotation) if each is not NoneType)
    for other in others:
        first |= other
    return first


def argument_type(annotation: Any) -> ArgumentType:
    """Return the type of a parameter with this annotation; raise `TypeError` if it cannot be sent."""
    annotation = without_none(annotation)
    if get_origin(annotation) in (Mapping, dict):
        return MAPPING
    if annotation not in _TYPES:
        raise TypeError(f"a verb cannot take {annotation!r}: add this type to api/arguments.py")
    return _TYPES[annotation]
