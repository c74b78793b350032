"""Check that the data folder's disk suits the shared and delivered folders."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base.text import bytes_text, quoted
from ringgossip.config import PeerConfig
from ringgossip.folders.sharing.scanning import scan_folder
from ringgossip.runtime.shared_disk import mount_of
from ringgossip.storage.files.disk import disk_use

LAYERS: Final = ("overlay", "aufs")  # the file systems of a container's own layer
_MAX_FILES: Final = 10_000  # counted in each folder, so that a start stays quick


class Unsuitable(NamedTuple):
    """Why the data folder should be on another disk."""

    text: str
    remedy: str
    is_certain: bool


def check_data_disk(config: PeerConfig) -> Unsuitable | None:
    """Return what is wrong with the data folder's disk, given the folders on other disks. Blocks."""
    try:
        elsewhere = [folder for folder in config.folders if mount_of(folder) != mount_of(config.data)]
    except OSError, RuntimeError:  # The peer reports an unusable folder.
        return None
    if not elsewhere:
        return None
    better = mount_of(elsewhere[0]) / ".ringgossip"
    remedy = (
        f"stop the peer, move that folder to the other disk, and add --data {quoted(better)} "
        "to each command, or set RINGGOSSIP_DATA"
    )
    if file_system_of(config.data) in LAYERS and file_system_of(elsewhere[0]) not in LAYERS:
        text = (
            f"{config.data} is deleted with this container, but {elsewhere[0]} is not: a new container "
            "would be a new node, and publish everything again"
        )
        return Unsuitable(text, remedy, is_certain=True)
    use = disk_use(mount_of(config.data))
    needed = sum(sum(islice(_selected_sizes(config, folder), _MAX_FILES)) for folder in elsewhere)
    if use is None or needed <= use.free:
        return None
    room = use.free + sum(_sizes(config.data))
    if needed <= room:
        return None
    text = (
        f"{config.data} has room for {bytes_text(room)}, "
        f"but may need copies of the {bytes_text(needed)} in your folders"
    )
    return Unsuitable(text, remedy, is_certain=False)


def _selected_sizes(config: PeerConfig, folder: Path) -> Iterator[int]:
    shares = [share for share in config.share if share.folder == folder]
    if not shares or any(share.folders for share in shares):
        yield from _sizes(folder)
        return
    for share in shares:
        with suppress(OSError, RuntimeError):  # The peer reports an unreadable folder.
            yield from (signature.size for _, signature in scan_folder(share))


def _sizes(folder: Path) -> Iterator[int]:
    for top, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):
                yield Path(top, name).lstat().st_size


def file_system_of(folder: Path, table: Path = Path("/proc/self/mountinfo")) -> str:
    """Return the type of the file system that holds `folder`, as `mount` names it; empty if unknown."""
    try:
        lines = table.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return ""
    mount, found = str(mount_of(folder)), ""
    for line in lines:
        before, _, after = line.partition(" - ")
        mount_point = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), before.split()[4])
        if mount_point == mount:
            found = after.split()[0]  # Keep the last match: a later mount hides earlier ones at that path.
    return found
