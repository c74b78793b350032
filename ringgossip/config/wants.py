"""The entries of `want:`: whole kinds, and filters that select a part of a kind."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ringgossip.config.model import Type, block, key, list_of, section
from ringgossip.config.values import KIND, KIND_LIST, METADATA, TEXT, unique, whole
from ringgossip.errors import UsageError
from ringgossip.filters import Filter, Value


@section
class FilterKeys:
    """A filter as node.yaml writes it."""

    kind: str = key(KIND, "the kind of the artifacts")
    match: str = key(TEXT, "glob that the artifact's name must match", default="*")
    board_type: str | None = key(TEXT, "only artifacts of this board", default=None)
    num_players: int | None = key(whole(1, 10**9 - 1), "only artifacts for this many players", default=None)
    metadata: Mapping[str, Value] = key(
        METADATA, "further metadata that must be equal", default={}, hash=False
    )

    def __post_init__(self) -> None:
        for name in ("board_type", "num_players"):
            if name in self.metadata and getattr(self, name) is not None:
                raise UsageError(f"{name} is also in `metadata:`; keep only one")


def _filter(value: Any, folder: Path) -> Filter:
    keys: FilterKeys = block(FilterKeys).read(value.as_dict() if isinstance(value, Filter) else value, folder)
    conditions = {"board_type": keys.board_type, "num_players": keys.num_players, **keys.metadata}
    given = sorted((name, value) for name, value in conditions.items() if value is not None)
    return Filter(keys.kind, keys.match, tuple(given))


def _entry(value: Any, folder: Path) -> tuple[str | Filter, ...]:
    if not isinstance(value, Mapping | Filter):
        kinds: tuple[str, ...] = KIND_LIST.parse([value])
        return kinds
    found = _filter(value, folder)
    return (found.kind if found == Filter(found.kind) else found,)


FILTERS = list_of(Type(_filter, is_yaml=True, section=FilterKeys)).then(unique)
WANTS = list_of(Type(_entry, is_yaml=True)).then(
    lambda entries: unique(each for entry in entries for each in entry)
)


def split_wants(entries: Iterable[str | Filter]) -> tuple[tuple[str, ...], tuple[Filter, ...]]:
    """Return the whole kinds and the filters among the entries of `want:`."""
    kinds = tuple(each for each in entries if isinstance(each, str))
    return kinds, tuple(each for each in entries if isinstance(each, Filter))
