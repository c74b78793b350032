"""How many uploads run at once. Long and short ones have separate slots, so a patch never waits for a base.

The core can only guess which uploads are long, because a patch may turn out to be the whole file. So an
upload that was taken for short gives its slot up after a while.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from ringgossip.protocol.core import NEVER

LARGE: Final = 8 * 2**20  # bytes from which the upload of a whole file is long
_SHORT_SECONDS: Final = 15.0
_AT_ONCE: Final = 4  # of each length
_LONG_PER_KIND: Final = 3  # A new checkpoint never waits behind the bases of databases.
_MAX_RUNNING: Final = 12


class Length(Enum):
    """How long an upload is expected to take."""

    SHORT = auto()
    LONG = auto()


class _Slot(NamedTuple):
    kind: str
    length: Length
    until: float


class UploadSlots:
    """The slots of the running uploads, by key hash."""

    def __init__(self) -> None:
        self._slots: dict[bytes, _Slot] = {}

    def is_free(self, kind: str, length: Length, now: float) -> bool:
        """Return whether an upload of this kind and length may start."""
        taken = [slot for slot in self._slots.values() if slot.length is length and now < slot.until]
        if len(self._slots) >= _MAX_RUNNING or len(taken) >= _AT_ONCE:
            return False
        return length is Length.SHORT or sum(slot.kind == kind for slot in taken) < _LONG_PER_KIND

    def take(self, key_hash: bytes, kind: str, length: Length, now: float) -> None:
        """Count an upload that starts."""
        self._slots[key_hash] = _Slot(kind, length, now + _SHORT_SECONDS if length is Length.SHORT else NEVER)

    def release(self, key_hash: bytes) -> None:
        """Forget an upload that has ended."""
        del self._slots[key_hash]

    def next_release(self, now: float) -> float:
        """Return when the next running upload gives its slot up."""
        return min((slot.until for slot in self._slots.values() if slot.until > now), default=NEVER)
