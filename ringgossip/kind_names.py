"""The kinds that users name themselves.

A user sends a data set with `--share dataset=./data`. Such a named kind is stored and sent like `files`,
except where code asks `is_named_kind`. `KINDS[name]` describes it, but it is not among the keys of `KINDS`.
So two peers in one process may use different names, and each keeps its own list
(`PeerConfig.named_kinds`).
"""

from collections.abc import Iterable
from typing import Final

from ringgossip.errors import UsageError
from ringgossip.kinds import KINDS, is_kind_name, normalise_kind

_RESERVED: Final = ("all", "none", "certificates")  # words of rights, and a set of the catalog


def all_kinds(named: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the built-in and the registered kinds, followed by those of `named` that are neither."""
    return tuple(dict.fromkeys((*KINDS, *named)))


def is_named_kind(name: str) -> bool:
    """Return whether a kind is neither built in nor registered, and so is a name of the user's own."""
    return name not in KINDS


def kind_or_name(word: str) -> str:
    """Like `normalise_kind`, but also accept any word that can be a named kind."""
    name = word.strip().lower()
    if any(name in (kind.name, *kind.aliases) for kind in KINDS.values()):
        return normalise_kind(name)
    if meant := misspelt_kind(name):
        remedy = f"did you mean {meant!r}? A name of your own must differ from that in more than one letter"
    elif name in _RESERVED:
        remedy = "that word is reserved"
    elif not is_kind_name(name):
        remedy = "a name of your own has up to 32 of a-z, 0-9, - and _, and begins with a letter"
    else:
        return name
    raise UsageError(f"{word[:64]!r} is not a kind of artifact: use one of {', '.join(KINDS)}; {remedy}")


def misspelt_kind(word: str) -> str | None:
    """Return the built-in or registered kind that is one edit away from a word which is no kind; else None.

    `--mirror modles=./out` must not send checkpoints as plain files, which no other node would want.
    """
    if word in KINDS:
        return None
    return next((kind for kind in KINDS if _is_one_edit_away(word, kind)), None)


def _is_one_edit_away(word: str, other: str) -> bool:
    """Return whether one letter was added, dropped or replaced, or two neighbours were swapped."""
    common = 0
    while common < min(len(word), len(other)) and word[common] == other[common]:
        common += 1
    rest, other_rest = word[common:], other[common:]
    is_added_or_dropped = rest[1:] == other_rest or rest == other_rest[1:]
    is_replaced = rest[1:] == other_rest[1:]
    is_swapped = rest[:2] == other_rest[:2][::-1] and rest[2:] == other_rest[2:]
    return is_added_or_dropped or is_replaced or is_swapped
