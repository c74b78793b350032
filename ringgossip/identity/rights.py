"""The rights in a certificate: which kinds, and which names of a kind, a node may publish.

As text: `games,npz` or `models:draft-*`, where an asterisk stands for any characters.
Rights decide what is listed, never what a catalog takes in: members that know of no
rights hold the same records.
"""

import difflib
from collections.abc import Iterable, Sequence

import msgpack

from ringgossip.errors import UsageError
from ringgossip.kinds import KINDS, is_kind_name

Rights = tuple[str, ...] | None  # None: everything, as it was before there were rights

NOTHING: Rights = ()
_MOST = 16
_MOST_CHARACTERS = 100


def read_rights(texts: Iterable[str]) -> Rights:
    """Return the rights that a person wrote, None for nothing; raise `UsageError` for what is no right."""
    rights = [part.strip() for text in texts for part in text.split(",") if part.strip()]
    for right in rights:
        kind, colon, pattern = right.partition(":")
        close = difflib.get_close_matches(kind, KINDS, n=1)
        if not is_kind_name(kind) or (kind not in KINDS and close):
            hint = f"; did you mean {close[0]!r}?" if close else f": write {', '.join(KINDS)}"
            raise UsageError(f"{right!r} is no right to publish: there is no kind {kind!r}{hint}")
        if colon and not pattern:
            raise UsageError(f"{right!r} allows no name: write {kind}, or {kind}:draft-* for some names")
        if len(right) > _MOST_CHARACTERS:
            raise UsageError(
                f"{right[:20]!r}... is too long: a right has at most {_MOST_CHARACTERS} characters"
            )
    if len(rights) > _MOST:
        raise UsageError(f"{len(rights)} rights are too many for a certificate: at most {_MOST}")
    return tuple(dict.fromkeys(rights)) or None


def pack_rights(rights: Sequence[str]) -> bytes:
    """Return what a certificate holds; later versions may append to the outer array."""
    packed: bytes = msgpack.packb([list(rights)])
    return packed


def unpack_rights(packed: bytes | None) -> Rights:
    """Read what a certificate holds. What is not known here allows nothing, and is no reason to refuse."""
    if packed is None:
        return None
    try:
        rights = msgpack.unpackb(packed, use_list=False)[0]
    except (ValueError, TypeError, LookupError, msgpack.UnpackException):
        return NOTHING
    if type(rights) is not tuple or not all(type(right) is str for right in rights):
        return NOTHING
    return rights


def allows(rights: Rights, kind: str, name: str) -> bool:
    """Tell whether who has these rights may publish an artifact of this kind under this name.

    A right to a name is one to a folder of that name too.
    """
    if rights is None:
        return True
    name = name.removesuffix("/")
    for right in rights:
        its_kind, colon, pattern = right.partition(":")
        if its_kind == kind and (not colon or _fits(name, pattern)):
            return True
    return False


def _fits(name: str, pattern: str) -> bool:
    first, *others = pattern.split("*")
    if not others:
        return name == first
    if not name.startswith(first):
        return False
    at = len(first)
    for part in others[:-1]:
        at = name.find(part, at)
        if at < 0:
            return False
        at += len(part)
    return name.endswith(others[-1]) and at + len(others[-1]) <= len(name)
