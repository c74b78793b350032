"""Keep a little space free for the batches of an outbox. Methods block.

A program writes rollouts while its peer is down, until the disk has no byte left. Only sending can empty that
disk, and a batch needs room. So the peer keeps a file whose only use is to be deleted then.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip._base.disks import threshold
from ringgossip.queues.ledgers import QUEUES

_BYTES: Final = 8 << 20


class Reserve:
    """That file of one kind."""

    def __init__(self, data: Path, kind: str) -> None:
        self._file = data / QUEUES / f"{kind}.reserve"

    def keep(self, room: int) -> None:
        """Make the file if there is plenty of `room`. Zeros would take no space on a compressing disk."""
        size = threshold(_BYTES)
        if room > 4 * size and not self._file.exists():
            with suppress(OSError):
                self._file.write_bytes(os.urandom(size))

    def release(self) -> None:
        with suppress(OSError):
            self._file.unlink()
