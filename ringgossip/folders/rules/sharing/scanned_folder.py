"""What a scan finds in a subfolder that is published as one version."""

from collections.abc import Mapping
from typing import NamedTuple

from ringgossip._base.signature import Signature


class ScannedFolder(NamedTuple):
    """What a scan found in a folder."""

    signature: Signature  # the sizes, times and inodes of all its files, combined
    files: Mapping[str, Signature]
    modified: int  # the mtime of its newest file
    is_marked: bool  # its writer has shown that it is final
    name: str  # for a symlink, that of its target
    spans_machines: bool = False  # Other ranks have saved their shards elsewhere.
    # Its metadata allows for shards that are not here: they are on other machines, or still being copied.
    may_lack_shards: bool = False
    newest_has_checkpoint_format: bool = True  # False if its newest file is a log, for example.
    # The files that its last change gave a new mtime, each with whether its times suggest a `touch`.
    new_mtimes: Mapping[str, bool] = {}
    excluded: Mapping[str, Signature] = {}  # the files that `exclude:` leaves out
    secrets: tuple[str, ...] = ()  # those that are left out as secrets
