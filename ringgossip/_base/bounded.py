"""Dicts of a bounded size, which drop their oldest entry."""


def put_newest[K, V](table: dict[K, V], key: K, value: V, limit: int) -> None:
    """Store `value` as the newest entry, and drop the oldest if there are more than `limit`."""
    table.pop(key, None)
    table[key] = value
    if len(table) > limit:
        del table[next(iter(table))]
