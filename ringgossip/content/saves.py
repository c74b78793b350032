"""How records state what was saved together, and which versions therefore make whole saves.

Weights load beside the optimizer state of another step without any error. Only the author knows that two
files belong together (`checkpoints/rules/mirror/saves.py`, `checkpoints/rules/commits.py`), so it states that
in `partners`:

- A version names the other files of its save.
- A tombstone lists the files that replace the deleted one.

A record has room for about a dozen. So each names the next file of its save, the last one names the first,
and the rest of the room goes to the largest files, which arrive last. Following partners reaches them all.

    partners = for each: 4 bytes of its root, its name in UTF-8, a slash

The name of a file in the record's own folder is only its last component. Any other name is written whole,
with a backslash before it and in place of each slash. An empty file is named like that too. A backslash
of the name itself is written as a zero byte.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from posixpath import basename, dirname, join
from typing import Final, NamedTuple

from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.record import Record, Scalar

COMMITTED: Final = "committed"  # the metadata key of the files of a commit
_ROOT_BYTES: Final = 4
_PARTNER: Final = re.compile(rb"(.{%d})([^/]+)/" % _ROOT_BYTES, re.DOTALL)
_MAX_BYTES: Final = 400  # A record has 1,000.
MAX_NAMED: Final = 32  # Of this many of the largest files, a record names those that fit.
_MANY_FILES: Final = 256
_NAMED_AMONG_MANY: Final = 2  # Each further name makes every walk through the save longer.
_WHOLE_NAME: Final = "\\"

Partners = Mapping[str, bytes]  # the start of a root, by name
SaveId = tuple[str, str, int]  # kind, origin and `published_at`


class SavedFile(NamedTuple):
    """One content of a name."""

    name: str
    root: bytes
    size: int

    @classmethod
    def of(cls, record: Record) -> SavedFile:
        return cls(record.name, record.root, record.size)


def is_committed(record: Record) -> bool:
    """Return whether a version's save was stated by its program, so that no reader may take a part of it."""
    return COMMITTED.encode() in record.packed_metadata and record.metadata.get(COMMITTED) is True


def is_same_save(record: Record, other: Record) -> bool:
    """Return whether two versions were signed as one save."""
    if (record.kind, record.origin) != (other.kind, other.origin):
        return False
    is_simultaneous = record.attrs.published_at == other.attrs.published_at
    return is_simultaneous and bool(record.attrs.partners and other.attrs.partners)


def save_id(record: Record) -> SaveId | None:
    """Return what the versions of one save have in common; None for a file that was saved alone."""
    if not record.attrs.partners:
        return None
    return record.kind, record.origin, record.attrs.published_at


def overwriting_save(record: Record) -> SaveId | None:
    """Return the save of a large file that each save overwrites; None for any other file."""
    if not record.is_overwritten or record.size <= TINY_BYTES:
        return None
    return save_id(record)


def writing_order(record: Record) -> tuple[int, bool, int]:
    """Return the sort key of a file in its save.

    With times in whole seconds, many tie. A `latest` or a marker is written after what it names, and is
    smaller, or else has had its name before.
    """
    return record.attrs.modified_ns, not record.size or record.sequence > record.attrs.since + 1, -record.size


def pack_save(files: Sequence[SavedFile], earlier: Sequence[SavedFile] = ()) -> dict[str, bytes]:
    """Return `VersionAttributes.partners` for each file of one save.

    Readers may have the `earlier` files of the save already, by records that name none of these. So no path
    between `files` leads through them, and each of `files` names its share of them.
    """
    largest = _largest([*earlier, *files])
    if len(files) > _MANY_FILES:
        del largest[_NAMED_AMONG_MANY:]
    following = [*files[1:], *files[:1]]
    shares = (_largest(earlier[at :: len(files)]) for at in range(len(files)))
    return {file.name: _pack(file.name, [*files[:1], *largest]) for file in earlier} | {
        file.name: _pack(file.name, [after, *share, *largest])
        for file, after, share in zip(files, following, shares)
    }


def pack_successors(name: str, files: Iterable[SavedFile]) -> bytes:
    """Return `VersionAttributes.partners` for the tombstone of a name that these files replace."""
    return _pack(name, _largest(files))


def _largest(files: Iterable[SavedFile]) -> list[SavedFile]:
    return list(islice(sorted(files, key=lambda file: -file.size), MAX_NAMED))


def _pack(own_name: str, files: Iterable[SavedFile]) -> bytes:
    packed = b""
    for name, root, size in dict.fromkeys(files):
        is_beside = dirname(name) == dirname(own_name) and not name.endswith("/") and size > 0
        plain = name.replace(_WHOLE_NAME, "\0")
        text = basename(plain) if is_beside else _WHOLE_NAME + plain.replace("/", _WHOLE_NAME)
        partner = root[:_ROOT_BYTES] + text.encode() + b"/"
        has_room = not packed or len(packed) + len(partner) <= _MAX_BYTES  # The first one closes the ring.
        if name != own_name and has_room:
            packed += partner
    return packed


def partners_of(record: Record) -> Partners:
    """Return the files that a version was saved with, or that replace the name which a record ends."""
    if not record.attrs.partners:
        return {}  # The cache would keep thousands of records of growing files alive.
    return _parsed_partners(record)


@lru_cache(maxsize=8192)
def _parsed_partners(record: Record) -> Partners:
    partners = {}
    for root, encoded in _PARTNER.findall(record.attrs.partners):
        text = encoded.decode(errors="replace")
        if text.startswith(_WHOLE_NAME):
            name = text[1:].replace(_WHOLE_NAME, "/")
        else:
            name = join(dirname(record.name), text)
        partners[name.replace("\0", _WHOLE_NAME)] = root
    return partners


class Members(NamedTuple):
    """The files of one save, by name, and the partners that could not be found."""

    files: dict[str, Record]
    missing: dict[str, bytes]


def members_of(record: Record, versions: Callable[[str], Iterable[Record]]) -> Members:
    """Return the save of a version, which comes first. `versions` yields the known ones of a name.

    This is the only definition of a save's members: all that can be reached by following partners.
    """
    saved_at = record.attrs.published_at

    def find(name: str, root: bytes) -> Record | None:
        fitting = (file for file in versions(name) if file.root.startswith(root) and not file.withdrawn)
        # The same bytes may have been in several saves.
        return min(fitting, key=lambda file: abs(file.attrs.published_at - saved_at), default=None)

    return _follow(record.name, record, partners_of, find)


def _follow(
    name: str,
    record: Record,
    partners: Callable[[Record], Partners],
    find: Callable[[str, bytes], Record | None],
) -> Members:
    members = Members({name: record}, {})
    unvisited = list(partners(record).items())
    while unvisited:
        partner, root = unvisited.pop()
        if partner in members.files or partner in members.missing:
            continue
        if (file := find(partner, root)) is None:
            members.missing[partner] = root
        else:
            members.files[partner] = file
            unvisited += partners(file).items()
    return members


class WholeSaves:
    """Chooses, for each name, the latest version that is ahead of none of its partners.

    Readers, holders and the bucket all apply it, each to the versions that it has. It asks for a name's
    versions once, so make a new one when they may have changed.

    A partner that was published again since will do, because the user has then replaced it, or rolled it
    back. So will a partner's tombstone, once its successors are there: a slow reader skips a deleted save.
    """

    def __init__(
        self,
        versions: Callable[[str], Sequence[Record] | None],
        partners: Callable[[Record], Partners] = partners_of,
        has_outlived: Callable[[Record, str], bool] = lambda record, partner: False,
    ) -> None:
        """`versions` returns those of a name, the latest first; None if nothing should wait for that name.

        `has_outlived` returns whether a version's partner has ended, and its name now stands for a new file.
        """
        self._has_outlived = has_outlived
        self._versions = versions
        self._partners = partners
        self._left: dict[str, list[Record] | None] = {}  # without the versions that are known to be ahead
        self._stated: dict[Record, Partners] = {}
        self._dependants: dict[str, dict[str, None]] = {}
        self._unchecked: dict[str, None] = {}  # a stack of names

    def choose(self, name: str) -> Record | None:
        """Return a name's version in its last whole save; None if it has none."""
        candidates = self._candidates(name)
        while candidates and self._unchecked:
            self._check(self._unchecked.popitem()[0])
        return candidates[0] if candidates else None

    def save_of(self, name: str) -> list[Record]:
        """Return the chosen versions of a name and of all that it depends on; none without a whole save."""
        if (record := self.choose(name)) is None:
            return []
        return list(_follow(name, record, self._partners, lambda other, _: self.choose(other)).files.values())

    def _candidates(self, name: str) -> list[Record] | None:
        if name not in self._left:
            versions = self._versions(name)
            self._left[name] = None if versions is None else list(versions)
            self._unchecked[name] = None
        return self._left[name]

    def _check(self, name: str) -> None:
        """Drop a name's first candidate if it is ahead of a partner, and check its dependants again."""
        candidates = self._left[name]
        if not candidates:
            return
        if candidates[0] not in self._stated:
            self._stated[candidates[0]] = self._partners(candidates[0])
        for partner, root in self._stated[candidates[0]].items():
            self._dependants.setdefault(partner, {})[name] = None
            is_ahead = _is_ahead(candidates[0], root, self._candidates(partner))
            if is_ahead and not self._has_outlived(candidates[0], partner):
                del candidates[0]
                for affected in (name, *self._dependants.pop(name, ())):
                    self._unchecked.pop(affected, None)  # It moves to the top, so that a failure ends early.
                    self._unchecked[affected] = None
                return


def _is_ahead(record: Record, root: bytes, of_partner: Sequence[Record] | None) -> bool:
    if not of_partner:
        return of_partner is not None
    best = of_partner[0]
    if best.root.startswith(root):
        return False
    # A tombstone may follow a later save of its successor, so any version of that will do for it.
    return not record.withdrawn and best.attrs.published_at <= record.attrs.published_at


class Statement(NamedTuple):
    """The fields that a file's record gets because of the other files of its save."""

    partners: bytes = b""  # their names and roots, packed by `pack_save`
    versions: int = 0  # how many versions of the file other nodes keep; 0 leaves the default
    label: Mapping[str, Scalar] = {}  # metadata to add; empty unless the file is a shard index
    # Publish the file even if these bytes were rolled back. Otherwise the save after a rollback would lack
    # its index, whose bytes are those of the rejected save.
    revives: bool = False


NO_STATEMENT: Final = Statement()
