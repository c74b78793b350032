"""Warn of the folders whose volume does not report its size."""

from collections.abc import Iterator

from ringgossip._base.text import names_text
from ringgossip.config import PeerConfig
from ringgossip.problems import Problem, problem
from ringgossip.storage.files.disk import disk_use


def unknown_sizes(config: PeerConfig) -> Iterator[Problem]:
    """Yield one problem for all such folders, unless `disk:` has a size. Blocks."""
    unknown = []
    for folder in dict.fromkeys((config.data, *config.folders)) if config.disk.size_bytes is None else ():
        use = next(filter(None, map(disk_use, (folder, *folder.absolute().parents))), None)
        if use is not None and not use.is_plausible:
            unknown.append(str(folder))
    if unknown:
        yield problem(
            "disk_size_unknown",
            f"the size of the network volume with {names_text(unknown)} is unknown, so this peer may fill it",
            "state the room for its folders, such as `disk: {size_bytes: 100 GB}` in node.yaml; "
            "without that file, RINGGOSSIP_DISK='{size_bytes: 100 GB}'",
        )
