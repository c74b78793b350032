"""Notice that `start` is about to found a second cluster for folders that already have one.

That happens when `data:` changes and the data folder is not moved. The other machines would stay in the first
cluster, and both would look healthy. So `start` notes its data folder in an extended attribute of each
folder. Where that is missing, it compares with the last command in the usual data folders.

The attribute also tells a replacement whether it has the original folders, or copies of unknown age.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip._base.locations import CREDENTIALS, JOIN_TOKEN, default_data, last_flag, last_folder_flags
from ringgossip._base.paths import exists
from ringgossip._base.text import quoted
from ringgossip.config import PeerConfig, ShareFolder
from ringgossip.errors import UsageError

_XATTR: Final = "user.ringgossip.data"


def mark_folders(config: PeerConfig) -> None:
    """Note on each shared and delivered folder where its cluster is stored."""
    for folder in config.folders:
        with suppress(OSError, AttributeError):  # macOS has no `setxattr`.
            os.setxattr(folder, _XATTR, os.fsencode(config.data.absolute()))


def check_new_cluster(config: PeerConfig, file: Path | None, is_explicit: bool) -> str:
    """Return a warning if these folders had another cluster; `file` is the node.yaml.

    Raises `UsageError` instead if that cluster still exists, unless `--data` asks for a new one.
    """
    earlier = list(_earlier_data(config, file))
    if not earlier:
        return ""
    existing = next((data for data in earlier if os.path.isdir(data / CREDENTIALS)), None)  # noqa: PTH112
    if existing is None:
        return (
            f"this is a new cluster: the earlier one of these folders was in {earlier[0]}, which is lost or "
            "not mounted. Its machines do not follow: see `ringgossip help back-up-keys-and-recover`"
        )
    text = f"these folders belong to the cluster in {existing}, and {config.data} has none"
    remedy = (
        f"to continue that cluster, start with --data {quoted(existing)}, "
        f"or move that folder to {config.data}"
    )
    if is_explicit:
        return f"this is a second cluster, which the machines of the first do not follow: {remedy}"
    raise UsageError(f"{text}: {remedy}; to start a second one, add --data {quoted(config.data)}")


def check_replacement(config: PeerConfig) -> None:
    """Raise `UsageError` if a machine with only the backup of the keys has models of unknown age.

    Without an index, nothing tells an old model that `scp` has given a new time from a new save.
    """
    has_run = exists(config.data / "index.db") or exists(config.data / "replicas")
    if has_run or not exists(config.data / JOIN_TOKEN):
        return
    for share in config.share:
        is_copy = share.kind == "models" and not _is_marked(share.folder)
        if is_copy and (file := next(_written_here(share), None)):
            raise UsageError(
                f"{file} may be an old copy with a new file time, and would replace the cluster's newest "
                "version: move such files out of the folder, and start again; "
                "see `ringgossip help back-up-keys-and-recover`"
            )


def _is_marked(folder: Path) -> bool:
    with suppress(OSError, AttributeError):
        return bool(os.getxattr(folder, _XATTR))
    return False


def _written_here(share: ShareFolder) -> Iterator[Path]:
    """Yield the files that have not brought their modification time along."""
    from ringgossip.folders.sharing.preexisting_files import was_written_here
    from ringgossip.folders.sharing.scanning import scan_folder

    with suppress(OSError):
        for name, signature in scan_folder(share):
            if signature.size and was_written_here(share.folder / name):
                yield share.folder / name


def _earlier_data(config: PeerConfig, file: Path | None) -> Iterator[Path]:
    """Yield the data folders on which `start` ran with one of our folders, or with our node.yaml."""
    for folder in config.folders:
        with suppress(OSError, AttributeError):
            yield Path(os.fsdecode(os.getxattr(folder, _XATTR)))
    ours = {path.absolute() for path in (*config.folders, file) if path is not None}
    for data in (Path(os.environ.get("RINGGOSSIP_DATA") or default_data()), default_data()):
        theirs = {Path(last_flag(data, "--config")), *(flag.folder for flag in last_folder_flags(data))}
        if ours & theirs and exists(data / JOIN_TOKEN):
            yield data
