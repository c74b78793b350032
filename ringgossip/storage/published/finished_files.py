"""Decide whether a file of a shared folder may be sent before its writer has finished it.

A reader cannot use the first half of a Parquet file or a tar shard, and may not even notice that it has only
half. So under a name of the user's own, a file waits until it is *finished*: no program has it open for
writing, and a scan has found it settled or renamed into place. Where the peer cannot see writers, the scan
decides alone. A finished file is served in place.

Text, SQLite and TensorBoard events are of use while they grow, so they travel as snapshots meanwhile. Once
such a file is finished, it gets one more version, which frees the snapshot. A file that its program closes
and changes every few seconds would never settle, so it gets a snapshot once a minute.
"""

import re
from enum import Enum, auto
from typing import Final, NamedTuple

SAMPLE_BYTES: Final = 4096  # from each end of a file, for `is_log`
_MIN_TEXT_BYTES: Final = 64  # Without a line's end, less may be the signature of any format, such as `PAR1`.
_BINARY: Final = re.compile(rb"[\x00-\x06\x0e-\x1a\x1c-\x1f]")


class Method(Enum):
    """What to do with a file now."""

    IN_PLACE = auto()
    SNAPSHOT = auto()
    WAIT = auto()


class FileFacts(NamedTuple):
    """What is known of a file at the moment of reading it."""

    is_open: bool  # for writing
    is_settled: bool
    is_log: bool  # Databases count too.
    # It is the file of the last version, and has just been extended. Its program may reopen it for each line,
    # and a snapshot costs only the new bytes.
    has_just_grown: bool
    is_restless: bool = False  # see `Reading`


def choose_method(file: FileFacts) -> Method:
    """Return how to read a shared file under a name of the user's own."""
    if file.is_open:
        return Method.SNAPSHOT if file.is_log else Method.WAIT
    if not file.is_settled:
        return Method.SNAPSHOT if file.is_log or file.is_restless else Method.WAIT
    if file.is_log and file.has_just_grown:
        return Method.SNAPSHOT
    return Method.IN_PLACE


def is_log(name: str, head: bytes, tail: bytes) -> bool:
    """Return whether a file with these first and last bytes is text, or has TensorBoard events."""
    if "tfevents" in name:
        return True
    if _BINARY.search(head) or _BINARY.search(tail):
        return False
    return len(head) >= _MIN_TEXT_BYTES or b"\n" in head or b"\r" in head
