"""Find the lines of an item that an inbox has had already.

A worker appends to `rollouts.jsonl`, and its lines leave in several items. Then it loses its data folder, and
sends the whole file as one. The inbox delivers only what the earlier items lack.

The worker may have a new name by then. But workers from one disk image have the same paths and inodes, and
may begin with the same lines. So another author's items count only if that author is absent.
"""

from collections.abc import Iterable, Mapping

from ringgossip.queues.rules.items import Item, is_json_lines
from ringgossip.queues.rules.received import Entry, Lines, State


def overlapping(item: Item, entries: Iterable[Entry]) -> list[tuple[Entry, Lines]]:
    """Return those of these texts that cover some of the offsets of an item."""
    texts = ((entry, entry.lines) for entry in entries if entry.lines is not None)
    return [(entry, lines) for entry, lines in texts if lines.start < item.end and item.start < lines.end]


def of_same_text(
    item: Item, earlier: list[tuple[Entry, Lines]], crcs: Mapping[int, int]
) -> list[tuple[Entry, Lines]]:
    """Return those earlier items that have lines of an item's file.

    `crcs` has the CRC of that file up to each offset inside the item at which an earlier one ends.
    """
    return [(entry, lines) for entry, lines in earlier if _is_of_same_text(item, entry, lines, crcs)]


def new_spans(item: Item, same: list[tuple[Entry, Lines]], *, lacks_batches: bool) -> list[range] | None:
    """Return the ranges of an item's bytes that are new; None if all are.

    The items before the first that we remember were done, unless we have never seen them: `lacks_batches`.
    """
    if not same:
        return None
    same = sorted(same, key=lambda pair: pair[1].start)
    first, first_lines = same[0]
    is_after_done = first.state is State.TAKEN or not lacks_batches
    at = max(item.start, first_lines.start) if is_after_done else item.start
    spans = []
    for _, lines in same:
        spans.append(range(at - item.start, lines.start - item.start))
        at = max(at, lines.end)
    spans.append(range(at - item.start, item.size))
    return [span for span in spans if len(span) > 1]  # One byte is the line break between two items.


def _is_of_same_text(item: Item, entry: Entry, lines: Lines, crcs: Mapping[int, int]) -> bool:
    is_same_inode = lines.inode == item.inode
    if lines.end > item.end:  # The item is the original, and its batch has arrived late.
        return is_same_inode and entry.modified_ns >= item.modified_ns
    if crcs[lines.end] != lines.crc:
        return False
    # A program may write the same short text again and again, and each is an item.
    is_unchanged = entry.modified_ns == item.modified_ns or (is_same_inode and is_json_lines(item.path))
    return lines.end < item.end or is_unchanged
