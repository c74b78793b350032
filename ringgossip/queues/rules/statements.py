"""The records in which an inbox says what was taken, and an author what is done.

    inbox.ringgossip/AUTHOR/taken-N   by an inbox, for one block of that author's numbers
    inbox.ringgossip/AUTHOR/done-N    by the author
    inbox.ringgossip/heartbeat        by an inbox, at each start: msgpack bin(the tags of gone inboxes)

`numbers.py` has the format of the first two. Usually N is 0, because a name is used again for the next block.
"""

from collections.abc import Iterable, Mapping
from itertools import count
from typing import Final

import msgpack

from ringgossip.content.batches import CHUNK_BYTES, PRESENCE_NAME, STATEMENTS
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import root_hash
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.protocol.catalog.authorship import REPUBLICATION
from ringgossip.protocol.core import Draft
from ringgossip.queues.rules.first_format import marks_in_page
from ringgossip.queues.rules.numbers import Block, Marks

TAKEN: Final = "taken-"
DONE: Final = "done-"
_STALE_SECONDS: Final = 10.0  # until a statement that is not needed is emptied, which lets it be archived
_NO_CONTENT: Final = (0, CHUNK_BYTES, root_hash(0, CHUNK_BYTES, b""))
_TAG_BYTES: Final = 4
_MAX_TAGS: Final = 100


def is_of_done(name: str) -> bool:
    return name.rpartition("/")[2].startswith(DONE)


def marks_in(statement: Record) -> dict[Block, Marks]:
    """Return what a statement says; nothing if it is empty or malformed."""
    author = statement.name.split("/")[1]
    try:
        fields = msgpack.unpackb(statement.attrs.receipts)
        if isinstance(fields[0], list):
            return marks_in_page(author, fields)
        stream, start, taken, left = fields
        marks = Marks(int.from_bytes(taken, "little"), int.from_bytes(left, "little"))
        return {Block(author, stream, start): marks}
    except ValueError, TypeError, LookupError, msgpack.UnpackException:
        return {}


def _packed(block: Block, marks: Marks) -> bytes:
    bit_sets = (bits.to_bytes((bits.bit_length() + 7) // 8, "little") for bits in marks)
    packed: bytes = msgpack.packb((block.stream, block.start, *bit_sets))
    return packed


def _draft(kind: str, name: str, content: bytes) -> Draft:
    attrs = VersionAttributes(expired=True, receipts=content)
    return Draft(REPUBLICATION, kind, name, *_NO_CONTENT, {}, withdrawn=True, attrs=attrs, forced=True)


class OwnStatements:
    """Decides which statements of one sort, `TAKEN` or `DONE`, this node signs, and under which names."""

    def __init__(self, kind: str, sort: str) -> None:
        self._kind = kind
        self._sort = sort
        self._names: dict[Block, str] = {}  # also of the statements that are still being signed
        self._stale_since: dict[str, float] = {}
        self.is_current = True  # as of the last call of `due`

    @property
    def is_settled(self) -> bool:
        """Whether the last call of `due` has found nothing to sign, now or later."""
        return self.is_current and not self._stale_since

    def due(
        self, wanted: Mapping[Block, Marks], signed: Mapping[str, Mapping[Block, Marks]], now: float
    ) -> list[Draft]:
        """Return the drafts that make `signed`, by name, say `wanted`."""
        self._assign_names(wanted, signed)
        drafts = []
        for block, marks in wanted.items():
            name = self._names[block]
            before = signed.get(name, {}).get(block, Marks())
            if marks.taken & ~before.taken or marks.left != before.left:
                drafts.append(_draft(self._kind, name, _packed(block, marks)))
        self.is_current = not drafts
        unused = sorted(signed.keys() - self._names.values())
        self._stale_since = {name: self._stale_since.get(name, now) for name in unused}
        stale = (name for name, since in self._stale_since.items() if now >= since + _STALE_SECONDS)
        return drafts + [_draft(self._kind, name, b"") for name in stale]

    def _assign_names(
        self, wanted: Mapping[Block, Marks], signed: Mapping[str, Mapping[Block, Marks]]
    ) -> None:
        self._names = {block: name for block, name in self._names.items() if block in wanted}
        used = set(self._names.values())
        for name, blocks in signed.items():
            for block in blocks:
                is_free = name not in used and name.startswith(self._prefix(block))
                if is_free and block in wanted and block not in self._names:
                    self._names[block] = name
                    used.add(name)
        for block in wanted:
            if block not in self._names:
                names = (f"{self._prefix(block)}{number}" for number in count())
                self._names[block] = next(name for name in names if name not in used)
                used.add(self._names[block])

    def _prefix(self, block: Block) -> str:
        return f"{STATEMENTS}/{block.author}/{self._sort}"


# --- presence -------------------------------------------------------------------------------------


def tag_of(presence: Record) -> bytes:
    """Return how another inbox says that this one is gone. It no longer applies once this one signs again."""
    return hash_bytes(presence.body)[:_TAG_BYTES]


def tags_in(presence: Record) -> set[bytes]:
    try:
        tags = msgpack.unpackb(presence.attrs.receipts)
    except ValueError, TypeError, msgpack.UnpackException:
        return set()
    if not isinstance(tags, bytes):
        return set()
    return {tags[at : at + _TAG_BYTES] for at in range(0, len(tags), _TAG_BYTES)}


def fitting_tags(gone: Iterable[Record]) -> set[bytes]:
    """Return the tags of as many of these inboxes as a record has room for."""
    return set(sorted(map(tag_of, gone))[:_MAX_TAGS])


def presence_draft(kind: str, tags: set[bytes]) -> Draft:
    return _draft(kind, PRESENCE_NAME, msgpack.packb(b"".join(sorted(tags))))
