"""Filters in node metadata: how a node advertises that it wants only a part of a kind.

Each filter is one ability, `want:[KIND,GLOB,{KEY:VALUE}]` in JSON, which older releases keep and ignore. A
peer that does not see a filter does not count that node's copy, and chooses one more holder. So a filter that
is too long to advertise costs an extra copy, never a missing one.
"""

import json
from collections.abc import Iterable
from functools import lru_cache

from ringgossip.content.record import Record
from ringgossip.content.sidecars import subject_of
from ringgossip.filters import Filter, Value

_PREFIX = "want:"
_MAX_WORD = 128  # the limit of every text in node metadata
_MAX_BYTES = 400  # for all filters together: a third of the metadata's size limit


def with_filters(abilities: frozenset[str], filters: Iterable[Filter]) -> frozenset[str]:
    """Return `abilities` with those of `filters` that fit, in place of any earlier ones."""
    words, room = [word for word in abilities if not word.startswith(_PREFIX)], _MAX_BYTES
    for each in filters:
        word = _PREFIX + json.dumps([each.kind, each.match, dict(each.conditions)], separators=(",", ":"))
        if len(word) <= min(_MAX_WORD, room) and word.isprintable():
            words.append(word)
            room -= len(word) + 2
    return frozenset(words)


@lru_cache(maxsize=256)
def filters_of(abilities: frozenset[str]) -> tuple[Filter, ...]:
    """Return the filters that a member advertises, ignoring those that we cannot read."""
    found = []
    for word in sorted(word for word in abilities if word.startswith(_PREFIX)):
        try:
            fields = json.loads(word.removeprefix(_PREFIX))
        except ValueError:
            continue
        match fields:
            case [str(kind), str(glob), dict(given)] if all(isinstance(v, Value) for v in given.values()):
                found.append(Filter(kind, glob, tuple(sorted(given.items()))))
    return tuple(found)


def first_match(filters: Iterable[Filter], record: Record) -> Filter | None:
    """Return the first filter that a version passes. Sidecars pass with their file."""
    of_kind = [each for each in filters if each.kind == record.kind]
    if not of_kind:
        return None
    name, metadata = subject_of(record.name), record.metadata
    return next((each for each in of_kind if each.matches(record.kind, name, metadata)), None)
