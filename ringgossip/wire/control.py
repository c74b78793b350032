"""The control protocol between a peer and local programs: one JSON object per line.

A connection to the control socket carries one call at a time:

    -> {"call": "publish", "with": {"kind": "models", "path": "/srv/a.pth"}}
    <- {"progress": {...}}   zero or more; an empty one is a keepalive
    <- {"part": [...]}       zero or more, for long lists and event streams
    <- {"result": ...}   or  {"error": {"kind": "ArtifactRefused", "text": "..."}}

Disconnecting cancels the call. Errors are identified by their class name in `errors`. The client imports this
module, so keep its imports cheap.
"""

import json
from collections.abc import Mapping
from enum import Enum
from typing import Any

from ringgossip import errors
from ringgossip._base.batch_text import reword_batches
from ringgossip.errors import OperationFailed, PeerMisbehaved, RinggossipError

MAX_REQUEST = 64 * 1024
MAX_ANSWER = 4 * 1024 * 1024
# Seconds between keepalives during a long call. A client may time out after missing several.
KEEPALIVE_SECONDS = 5.0
# Printed by `ringgossip link` before the peer's bytes, so that output from a login shell can be skipped.
LINK_GREETING = b"ringgossip link\n"

_encode = json.JSONEncoder(ensure_ascii=True, separators=(",", ":"), check_circular=False).encode


def pack(message: Mapping[str, Any]) -> bytes:
    """Return `message` as one line."""
    return _encode(message).encode("ascii") + b"\n"


def unpack(line: bytes) -> dict[str, Any]:
    """Parse one line. Raises `PeerMisbehaved` unless it is a JSON object."""
    try:
        message = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise PeerMisbehaved(f"a line is not JSON: {type(error).__name__}") from None
    if not isinstance(message, dict):
        raise PeerMisbehaved("a line is not a JSON object")
    return message


class Lines:
    """Splits a stream into lines of at most `limit` bytes."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._buffer = bytearray()
        self._searched = 0

    def feed(self, data: bytes) -> None:
        """Append received bytes to the buffer."""
        self._buffer += data

    def next(self) -> bytes | None:
        """Return the next whole line, or None; raise `PeerMisbehaved` when it is longer than the limit."""
        end = self._buffer.find(b"\n", self._searched)
        if (end if end >= 0 else len(self._buffer)) > self._limit:
            raise PeerMisbehaved(f"a line is longer than {self._limit} bytes")
        if end < 0:
            self._searched = len(self._buffer)
            return None
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        self._searched = 0
        return line

    @property
    def size(self) -> int:
        """The number of buffered bytes."""
        return len(self._buffer)


_UNKNOWN_ARGUMENT = " is not an argument of this call"


def pack_error(error: RinggossipError) -> dict[str, str]:
    """Encode an error as its message and its nearest base class in `errors`."""
    kind = type(error)
    while getattr(errors, kind.__name__, None) is not kind:
        kind = kind.__mro__[1]
    return {"kind": kind.__name__, "text": reword_batches(str(error))}


def unpack_error(packed: Mapping[str, Any]) -> RinggossipError:
    """Decode an error. An unknown class becomes `OperationFailed`."""
    kind = getattr(errors, str(packed.get("kind")), None)
    if not isinstance(kind, type) or not issubclass(kind, RinggossipError):
        kind = OperationFailed
    text = str(packed.get("text", ""))
    if kind is errors.UsageError and text.endswith(_UNKNOWN_ARGUMENT):
        # Our clients send only declared arguments, so the peer predates this one.
        name = text.partition(" ")[0].strip("'")
        text = f"the running peer is an older ringgossip, which has no `{name}`: restart it with this version"
    return kind(text)


class Ending(Enum):
    """Why an embedded peer ended. Its last message to each attached program has this as `ending`."""

    STOPPED = "stopped"
    NEW_TOKEN = "new_token"  # It must be started again.
    CRASHED = "crashed"  # also if there was no such message
