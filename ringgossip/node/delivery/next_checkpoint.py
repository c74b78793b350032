"""`wait --after`: wait until the newest delivered checkpoint is another than the one that a worker has.

A worker passes the last result back, and also opens it. If each save overwrites `model.pt`, the result must
therefore differ from save to save, and still be that file's path. So it spells the version in binary, with
`./` for 1 and `/` for 0: `/out/model.pt`, `/out/./model.pt`, `/out/.//model.pt`. The peer keeps no state.
"""

import posixpath
from typing import Final

import trio

from ringgossip.content.record import Record
from ringgossip.errors import TimedOut
from ringgossip.folders.delivery.shown import Shown
from ringgossip.node.delivery.destination import Destination

_MIN_SECONDS: Final = 1.0  # Even with no time left, a caller gets what is there.
_PAUSE: Final = 0.05  # between two checks, while thousands of files are being delivered


def versioned_path(path: str, sequence: int) -> str:
    """Return a spelling of an absolute path that differs for each sequence. The first is `path` itself."""
    bits = f"{sequence - 1:b}".lstrip("0")
    above, _, name = path.rpartition("/")
    return f"{above}/{bits.replace('0', '/').replace('1', './')}{name}"


async def next_checkpoint(folder: Destination, kind: str, after: str, timeout: float) -> tuple[Record, str]:
    """Return the main file and the path of the folder's newest checkpoint, once that is not `after`."""

    def path_of(shown: Shown) -> str:
        return versioned_path(str(folder.folder.absolute() / shown.path), shown.main.sequence)

    with trio.move_on_after(max(timeout, _MIN_SECONDS)):
        while True:
            changed = folder.batch_ended
            shown = folder.checkpoints.standing(kind).shown
            if shown is not None and path_of(shown) not in (after, posixpath.normpath(after)):
                # This check follows any batch that is under way, and finds a file that was deleted.
                with folder.watch(shown.slot, recalls=False) as checks:
                    there = await checks.receive()
                latest = folder.checkpoints.standing(kind).shown
                if there is not None and latest is not None and latest.main == shown.main:
                    return shown.main, path_of(shown)
            await changed.wait()
            await trio.sleep(_PAUSE)
    standing = folder.checkpoints.standing(kind)
    if standing.saves_behind:
        why = "a newer one has not been delivered whole; see `ringgossip status`"
    elif standing.shown is not None:
        why = "no newer one is published"
    else:
        why = "none is published that this folder takes"
    raise TimedOut(f"at the timeout, {folder.folder} has no {'other ' * bool(after)}checkpoint: {why}")
