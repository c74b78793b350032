"""Decide what happens at one path of a delivery folder, given its offer, its ledger row and the disk.

A path is ours while it has the content that its row names. Only such a path is overwritten or deleted.
"""

from enum import Enum, IntEnum, auto
from typing import NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.trees.rules.format import FOLDER, LINK, WHITEOUT, Entry
from ringgossip.trees.rules.offers import Offer


class Use(IntEnum):
    """What has become of a row's content. These numbers are stored."""

    OURS = 0
    USERS = 1  # The user's own file had that content, and stays the user's.
    AWAY = 2  # A program took it from an inbox, or deleted it from a folder that this node mirrors.


class Row(NamedTuple):
    """What the ledger has of one path."""

    name: str
    subfolder: str  # its author's name, or ""
    origin: str
    lineage: int
    version: int
    type: str
    content: str  # see `content_of`
    size: int
    modified_ns: int
    use: int = Use.OURS
    round: int = 0  # in which it was placed
    before: str = ""  # the content that it replaced then
    run_due: bool = False

    @property
    def path(self) -> str:
        return f"{self.subfolder}/{self.name}" if self.subfolder else self.name


def content_of(entry: Entry) -> str:
    """Return what identifies the content of a file, a symlink or a folder."""
    if entry.type == LINK:
        return f">{entry.link_text}"
    return "/" if entry.type == FOLDER else entry.content


def row_of(
    offer: Offer, subfolder: str, use: Use, number: int = 0, before: str = "", run_due: bool = False
) -> Row:
    """`number` is that of its round."""
    entry = offer.entry
    identity = entry.path, subfolder, offer.origin, offer.lineage, entry.version
    return Row(
        *identity,
        entry.type,
        content_of(entry),
        entry.size,
        entry.modified_ns,
        int(use),
        number,
        before,
        run_due,
    )


class Found(NamedTuple):
    """What is at a path."""

    content: str  # empty unless it is one that the verdict depends on
    signature: Signature
    is_single: bool = False  # `folders/` has delivered it, and it is unchanged.


class Terms(NamedTuple):
    """The facts about a path's rule and folder."""

    once: bool = False
    replace: bool = False
    is_shared: bool = False  # A user's file here may be an original.
    deletions_stay: bool = False  # The folder is mirrored, and we have seen it since the start.
    is_recalled: bool = False  # A user waits for it, so it returns although a program has deleted it.
    is_original: bool = False  # The offer is our own, and this is the path that it was read from.
    own_content: str = ""  # of our own entry, if that is safe elsewhere and so may give way


class Verdict(Enum):
    LEAVE = auto()
    FORGET = auto()  # Delete the row.
    ADOPT = auto()  # The path has the offer's content, and is ours.
    STANDS_IN = auto()  # The same, but it is the user's.
    AWAY = auto()
    PUT = auto()  # The path is free, or ours.
    REMOVE = auto()
    SUPERSEDE = auto()  # Our own published file gives way to a later author's, and gets a backup.
    BACK_UP = auto()  # The rule has `replace`.
    BLOCKED = auto()
    HAND_OVER = auto()  # `folders/` delivers this path from now on.


def decide(
    offer: Offer | None, row: Row | None, found: Found | None, terms: Terms, has_ended: bool
) -> Verdict:
    """`has_ended` says that the tree from which the row came no longer has its name."""
    is_ours = found is not None and (found.is_single or _is_as_placed(row, found))
    if offer is not None and offer.is_single:
        return Verdict.LEAVE if row is None else Verdict.HAND_OVER
    if offer is None or offer.entry.type == WHITEOUT:
        return _without_offer(row, found, terms, has_ended or offer is not None, is_ours)
    if terms.is_original and not is_ours:
        return Verdict.LEAVE if row is None else Verdict.FORGET
    wanted = content_of(offer.entry)
    is_there = found is not None and found.content == wanted
    if row is not None and row.content == wanted and row.type == offer.entry.type:
        return _for_same_content(offer, row, found, terms)
    if found is None:
        return Verdict.PUT
    if is_ours:
        return Verdict.ADOPT if is_there and row is None else Verdict.PUT
    if is_there:
        return _for_equal_file(offer, found, terms)
    if terms.own_content and found.content == terms.own_content:
        return Verdict.SUPERSEDE
    if found.content == "/":
        return Verdict.PUT  # This round's deletions may empty that folder. If not, it stays.
    return Verdict.BACK_UP if terms.replace else Verdict.BLOCKED


def _is_as_placed(row: Row | None, found: Found) -> bool:
    return row is not None and row.use == Use.OURS and found.content == row.content


def _without_offer(
    row: Row | None, found: Found | None, terms: Terms, has_ended: bool, is_ours: bool
) -> Verdict:
    if row is None:
        return Verdict.LEAVE
    if not has_ended:
        return Verdict.LEAVE  # Its author is retired, or no rule selects it any more.
    if found is None and not terms.once:
        return Verdict.REMOVE  # A round that was killed may have left its folder empty.
    if not is_ours:
        return Verdict.FORGET
    return Verdict.LEAVE if terms.once and not terms.replace else Verdict.REMOVE


def _for_same_content(offer: Offer, row: Row, found: Found | None, terms: Terms) -> Verdict:
    if found is not None and found.content == row.content:
        is_current = (row.origin, row.lineage, row.version) == (
            offer.origin,
            offer.lineage,
            offer.entry.version,
        )
        if is_current:
            return Verdict.LEAVE
        return Verdict.ADOPT if row.use == Use.OURS else Verdict.STANDS_IN
    if row.use == Use.AWAY and (terms.once or (terms.is_shared and not terms.is_recalled)):
        return Verdict.LEAVE
    if terms.once or (found is None and terms.deletions_stay and not terms.is_recalled):
        return Verdict.AWAY
    # Even with `replace`: a program that modifies whatever it opens would cause backups without end.
    return Verdict.PUT if found is None else Verdict.BLOCKED


def _for_equal_file(offer: Offer, found: Found, terms: Terms) -> Verdict:
    """A delivery has its source's mtime. So this recognises one whose row was lost, and a copy by rsync."""
    is_copy = not offer.entry.is_file or found.signature.mtime == offer.entry.modified_ns
    return Verdict.ADOPT if is_copy and not (terms.is_shared or terms.once) else Verdict.STANDS_IN
