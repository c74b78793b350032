"""Dicts of a bounded size, which drop their oldest entry."""

from typing import TypeVar

_K = TypeVar("_K")
_V = TypeVar("_V")


def put_newest(table: dict[_K, _V], key: _K, value: _V, limit: int) -> None:
    """Store `value` as the newest entry, and drop the oldest if there are more than `limit`."""
    table.pop(key, None)
    table[key] = value
    if len(table) > limit:
        del table[next(iter(table))]
