"""The entries of `want:`: whole kinds, and filters that select a part of a kind."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ringgossip.config.model import Type, block, key, list_of, section
from ringgossip.config.values import GLOBS, KIND, KIND_LIST, METADATA, TEXT, AllKinds, unique, whole
from ringgossip.errors import UsageError
from ringgossip.filters import Filter, Globs, Value, globs_of


@section
class FilterKeys:
    """A filter as node.yaml writes it."""

    kind: str = key(KIND, "the kind of the artifacts")
    match: Globs = key(GLOBS, "globs, one of which the artifact's name must match", default="*")
    board_type: str | None = key(TEXT, "only artifacts of this board", default=None)
    num_players: int | None = key(whole(1, 10**9 - 1), "only artifacts for this many players", default=None)
    metadata: Mapping[str, Value] = key(
        METADATA, "further metadata that must be equal", default={}, hash=False
    )
    exclude: tuple[str, ...] = key(
        list_of(TEXT, split=False), "globs of names that this filter leaves out", default=()
    )

    def __post_init__(self) -> None:
        for name in ("board_type", "num_players"):
            if name in self.metadata and getattr(self, name) is not None:
                raise UsageError(f"{name} is also in `metadata:`; keep only one")


def _filters(value: Any, folder: Path) -> tuple[Filter, ...]:
    """Read one entry. Node metadata has one pattern per filter, so a list gives several."""
    if isinstance(value, Filter) and value.delivers:
        return (value,)  # It was made from a rule of `deliver:`, and has no form in `want:`.
    keys: FilterKeys = block(FilterKeys).read(value.as_dict() if isinstance(value, Filter) else value, folder)
    conditions = {"board_type": keys.board_type, "num_players": keys.num_players, **keys.metadata}
    given = sorted((name, value) for name, value in conditions.items() if value is not None)
    return tuple(Filter(keys.kind, glob, tuple(given), keys.exclude) for glob in globs_of(keys.match))


def _entry(value: Any, folder: Path) -> tuple[str | Filter, ...]:
    if not isinstance(value, Mapping | Filter):
        kinds: tuple[str, ...] = KIND_LIST.parse([value])
        return kinds
    return tuple(each.kind if each == Filter(each.kind) else each for each in _filters(value, folder))


def _flat(entries: Iterable[Iterable[Any]]) -> tuple[Any, ...]:
    return unique(each for entry in entries for each in entry)


FILTERS = list_of(Type(_filters, is_yaml=True, section=FilterKeys)).then(_flat)
_WANT_LIST = list_of(Type(_entry, is_yaml=True))


def _wants(value: Any, folder: Path) -> tuple[str | Filter, ...]:
    if isinstance(value, AllKinds):
        return value
    entries = _WANT_LIST.read(value, folder)
    has_all = any(isinstance(entry, AllKinds) for entry in entries)
    return AllKinds(_flat(entries)) if has_all else _flat(entries)


WANTS = _WANT_LIST._replace(read=_wants)


def split_wants(entries: Iterable[str | Filter]) -> tuple[tuple[str, ...], tuple[Filter, ...]]:
    """Return the whole kinds and the filters among the entries of `want:`."""
    kinds = tuple(each for each in entries if isinstance(each, str))
    if isinstance(entries, AllKinds):
        kinds = AllKinds(kinds)
    return kinds, tuple(each for each in entries if isinstance(each, Filter))
