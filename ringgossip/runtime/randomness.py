"""The random generator of a real peer."""

import os


class BufferedRandom:
    """Random numbers from `os.urandom`, fetched in blocks because each system call releases the GIL."""

    def __init__(self) -> None:
        self._block = b""

    def getrandbits(self, k: int, /) -> int:
        """Return an integer of `k` random bits."""
        length = (k + 7) // 8
        if length > len(self._block):
            self._block = os.urandom(length + 1024)
        taken, self._block = self._block[:length], self._block[length:]
        return int.from_bytes(taken, "big") >> (8 * length - k)

    def random(self) -> float:
        """Return a float in [0, 1)."""
        return self.getrandbits(53) / 2**53
