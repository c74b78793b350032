"""Send lists of chunk hashes between the peer and the snapshot helper as deltas.

At 50 GB a list has 24 MB, of which a snapshot changes a few hundred bytes.
"""

from typing import Final

import msgspec

_BLOCK_BYTES: Final = 4096
_Deltas = dict[str, tuple[int, dict[int, bytes]]]  # name -> (length, changed blocks by offset)


class HashLists:
    """One end of the pipe. Both ends keep the last list of each name, so no message may be skipped."""

    def __init__(self) -> None:
        self._last: dict[str, bytes] = {}

    def encode(self, **lists: bytes) -> bytes:
        deltas: _Deltas = {}
        for name, new in lists.items():
            old, self._last[name] = self._last.get(name, b""), new
            offsets = range(0, 0 if new == old else len(new), _BLOCK_BYTES)
            blocks = ((at, new[at : at + _BLOCK_BYTES]) for at in offsets)
            deltas[name] = len(new), {at: block for at, block in blocks if not old.startswith(block, at)}
        return msgspec.msgpack.encode(deltas)

    def decode(self, message: bytes) -> dict[str, bytes]:
        lists = {}
        for name, (length, blocks) in msgspec.msgpack.decode(message, type=_Deltas).items():
            old, end = self._last.get(name, b"")[:length], 0
            parts: list[bytes | memoryview] = []
            for at, block in blocks.items():
                parts += [memoryview(old)[end:at], block]
                end = at + len(block)
            lists[name] = self._last[name] = b"".join([*parts, old[end:]])
        return lists
