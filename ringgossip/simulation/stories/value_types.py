"""What single values of a story may be, as types for pydantic; each takes what people write."""

import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, PlainValidator, ValidationInfo

from ringgossip.config.checks import SIZES, did_you_mean, text, truth, unquoted
from ringgossip.config.schema import Number, one_of
from ringgossip.config.settings import PRIORITIES, ROLES
from ringgossip.content.names import check_artifact_name
from ringgossip.events import SIGNALS
from ringgossip.kinds import normalise_kind
from ringgossip.simulation.net.latency_matrix import read_matrix
from ringgossip.simulation.net.network import BurstLoss, Constant, Latency, Lognormal, Regions, Uniform

_BITS = {"KBIT": 10**3, "MBIT": 10**6, "GBIT": 10**9}
_AMOUNT = re.compile(r"([0-9.]+(?:e[0-9]+)?)\s*([A-Za-z]+)(?:/s)?\Z")


def word_of(words: Iterable[str]) -> Callable[[Any], str]:
    """Return a check for one of some words, written exactly so."""
    known = tuple(words)

    def check(value: Any) -> str:
        if value not in known:
            raise ValueError(f"{value!r} is none of {', '.join(known)}{did_you_mean(str(value), known)}")
        return str(value)

    return check


def several_of(
    words: Iterable[str], others: Mapping[str, str] | None = None
) -> Callable[[Any], tuple[str, ...]]:
    """Return a check for a list of some words; `all` means all of them. `others` may be said for some."""
    known = tuple(words)
    single = word_of(known)

    def check(value: Any) -> tuple[str, ...]:
        if value == "all":
            return known
        if not isinstance(value, list | tuple):
            raise ValueError(f"must be a list, for example [{known[0]}], not {value!r}")
        return tuple(single((others or {}).get(str(each), each)) for each in value)

    return check


def _artifact_name(value: Any) -> str:
    name = text(value)
    problem = check_artifact_name(name)
    if problem is not None:
        raise ValueError(f"{name[:40]!r} cannot be published: {problem}")
    return name


def _kind_or_all(value: Any) -> str:
    return "all" if value == "all" else normalise_kind(text(value))


def _amount(value: Any) -> float:
    """Read bytes, or bytes a second: a number, or one with a unit: `64 MiB`, `5 MB/s`, `10 Mbit/s`."""
    value = unquoted(value)
    if isinstance(value, str):
        found = _AMOUNT.match(value.strip())
        unit = found[2].upper() if found else ""
        if found is None or unit not in SIZES | _BITS:
            raise ValueError(f"must be bytes, for example 200 MB, 5 MB/s or 10 Mbit/s, not {value!r}")
        value = float(found[1]) * SIZES.get(unit, 0) or float(found[1]) * _BITS[unit] / 8
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < 2**53:
        raise ValueError(f"must be bytes, for example 200 MB, not {value!r}")
    return float(value)


def _size(value: Any) -> int:
    return int(_amount(value))


def _rate(value: Any) -> float | None:
    if value is None:
        return None
    checked = _amount(value)
    if checked < 1000:
        raise ValueError(f"a line of {checked:g} bytes a second moves nothing: at least 1000")
    return checked


def _seconds(value: Any) -> float:
    value = unquoted(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 10:
        raise ValueError(f"must be seconds from 0 to 10, not {value!r}")
    return float(value)


def _latency(value: Any, info: ValidationInfo) -> Latency:
    """Read seconds, `{uniform: [low, high]}`, `{lognormal: [median, spread]}`, regions, or a matrix."""
    if not isinstance(value, dict):
        return Constant(_seconds(value))
    if "matrix" in value:
        said = {word_of(("matrix", "jitter"))(key): entry for key, entry in value.items()}
        return read_matrix(_file(said["matrix"], info), _share(said.get("jitter", 0)))
    if len(value) != 1:
        raise ValueError("must be one of uniform, lognormal, regions and matrix")
    [(word, bounds)] = value.items()
    if word_of(("uniform", "lognormal", "regions", "matrix"))(word) == "regions":
        return _regions(bounds)
    if not isinstance(bounds, list) or len(bounds) != 2:
        raise ValueError(f"{word} needs two numbers, for example [0.01, 0.05]")
    first, second = (_seconds(each) for each in bounds)
    return Uniform(min(first, second), max(first, second)) if word == "uniform" else Lognormal(first, second)


def _file(value: Any, info: ValidationInfo) -> Path:
    """Return a file that a story names; a relative path begins at the folder of the story."""
    if not isinstance(value, str) or not value:
        raise ValueError(f"must be a file, for example measured.csv, not {value!r}")
    folder: Path = (info.context or {}).get("folder", Path())
    return folder / value


def _regions(value: Any) -> Regions:
    """Read near, far, jitter and `between: [[eu, us, seconds]]`; who is where, groups say."""
    if not isinstance(value, dict):
        raise ValueError("regions needs keys, for example {near: 0.001, far: 0.08}")
    known = ("near", "far", "jitter", "between")
    said: dict[str, Any] = {word_of(known)(key): entry for key, entry in value.items()}
    between = said.pop("between", [])
    if not isinstance(between, list) or not all(isinstance(row, list) and len(row) == 3 for row in between):
        raise ValueError("between needs rows of two regions and seconds, for example [[eu, us, 0.09]]")
    pairs = {(text(one), text(other)): _seconds(delay) for one, other, delay in between}
    numbers: dict[str, Any] = {key: _seconds(entry) for key, entry in said.items()}
    return Regions((), pairs, **numbers)


def _burst(value: Any) -> BurstLoss | None:
    """Read true, or the shares `[enter, leave, loss]`."""
    if isinstance(value, bool):
        return BurstLoss() if value else None
    shares = [unquoted(each) for each in value] if isinstance(value, list) else []
    if len(shares) != 3 or not all(isinstance(each, int | float) and 0 <= each <= 1 for each in shares):
        raise ValueError("must be true, or three shares from 0 to 1: [enter, leave, loss]")
    return BurstLoss(*map(float, shares))


def _share(value: Any) -> float:
    value = unquoted(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        raise ValueError(f"must be from 0 to 1, not {value!r}")
    return float(value)


# What peers may be told apart by, and what each may say.
_ALIKE: dict[str, Callable[[Any], Any]] = {
    "role": one_of(ROLES), "provider": text, "region": text, "storage_group": text, "ephemeral": truth,
    "accepts": truth, "share": _share,
}  # fmt: skip


def read_who(value: Any) -> Any:
    """Check for peers: a number, a name, a list of these, `all`, or `{role: training}` and the like."""
    if isinstance(value, dict):
        for key, entry in value.items():
            try:
                _ALIKE[word_of(_ALIKE)(key)](entry)
            except ValueError as error:
                raise ValueError(f"{key}: {error}" if key in _ALIKE else str(error)) from None
        if not set(value) - {"share"}:
            raise ValueError("must say of whom, for example {role: training} or {accepts: false, share: 0.5}")
        return value
    if isinstance(value, list | tuple):
        return tuple(value)
    if isinstance(value, bool) or not isinstance(value, int | str):
        raise ValueError(f"must be peers: a number, a name, a list of these, all, or a role, not {value!r}")
    return value


Who = Annotated[Any, PlainValidator(read_who)]
ArtifactName = Annotated[str, PlainValidator(_artifact_name)]
KindOrAll = Annotated[str, PlainValidator(_kind_or_all)]
Priority = Annotated[str, PlainValidator(one_of(PRIORITIES))]
SignalWord = Annotated[str, PlainValidator(word_of(SIGNALS))]
Size = Annotated[int, PlainValidator(_size)]
Rate = Annotated[float | None, PlainValidator(_rate)]
Share = Annotated[Number, Field(ge=0, le=1)]
Time = Annotated[Number, Field(ge=0, le=86400)]
Pause = Annotated[Number, Field(ge=0.1, le=86400)]
DataFile = Annotated[Path, PlainValidator(_file)]
LatencyModel = Annotated[Latency, PlainValidator(_latency)]
Burst = Annotated[BurstLoss | None, PlainValidator(_burst)]
