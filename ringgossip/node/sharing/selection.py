"""Decide which paths a `share:` entry selects: `match:`, `exclude:` and temporary names.

`match:` applies to a whole path below the shared folder. An `exclude:` pattern with a slash does too; one
without, like a temporary name, applies to a name at any depth. Scans do not enter an excluded folder.
"""

import re
from collections.abc import Iterable
from fnmatch import translate
from typing import Final

from ringgossip.content.checkpoints import SAFETENSORS_TEMPORARY
from ringgossip.filters import Globs, globs_of

RESERVED: Final = ".ringgossip"  # the prefix of our own staging folders, temporary files and backups
# Names of the file system itself. NFS and FUSE rename a file that is deleted while it is open.
_OF_THE_SYSTEM: Final = (f".nfs{'[0-9a-f]' * 4}*", ".fuse_hidden*", "lost+found")
# rsync appends six random characters, as in `.model.pth.9NfEJe`. Unlike `.sha256` or `.backup`, 99 in 100 of
# them have a capital, or a digit before a letter.
_ANY: Final = "[0-9A-Za-z]"
_OF_RSYNC: Final = (
    *(f".?*.?*.{_ANY * before}[A-Z]{_ANY * (5 - before)}" for before in range(6)),
    *(f".?*.?*.{_ANY * before}[0-9][a-z]{_ANY * (4 - before)}" for before in range(5)),
)
# Names that programs give to what they have not finished writing, each with the text by which a `match:`
# pattern asks for them.
TEMPORARY: Final = {
    "*.tmp": ".tmp",
    "*.tmp.*": ".tmp",
    SAFETENSORS_TEMPORARY: ".tmp",
    **dict.fromkeys(_OF_RSYNC, "??????"),
    "*.part": ".part",
    "*.partial": ".part",
    "*.writing": ".writing",  # the marker beside a database that is being written
    "*.incomplete": ".incomplete",  # huggingface_hub
    "*.orbax-checkpoint-tmp*": "orbax-checkpoint-tmp",
    "tmp-checkpoint-*": "tmp-checkpoint",  # the Trainer of some transformers releases
}


class Selection:
    """The patterns of one `share:` entry. Paths are relative to its folder, without a trailing slash."""

    def __init__(self, match: Globs, exclude: Iterable[str] = ()) -> None:
        globs = globs_of(match)
        temporary = [name for name, mark in TEMPORARY.items() if not any(mark in glob for glob in globs)]
        excluded = [pattern.removesuffix("/") for pattern in exclude]
        # As in rsync and git, a leading `**/` also stands for no folder at all.
        excluded += [pattern.removeprefix("**") for pattern in excluded if pattern.startswith("**/")]
        patterns = [f"{RESERVED}*", *_OF_THE_SYSTEM, *temporary, *excluded]
        self._match = re.compile("|".join(map(translate, globs))).match
        self._prefixes = [re.split(r"[*?[]", glob)[0] for glob in globs]
        self._by_name = re.compile("|".join(translate(one) for one in patterns if "/" not in one)).match
        self._by_path = [re.compile(translate(one.removeprefix("/"))).match for one in patterns if "/" in one]

    def matches(self, path: str) -> bool:
        """Return whether `match:` fits the path."""
        return self._match(path) is not None

    def may_match_below(self, folder: str) -> bool:
        """Return whether `match:` could fit a path in this folder."""
        return any(f"{folder}/".startswith(one) or one.startswith(f"{folder}/") for one in self._prefixes)

    def ignores(self, path: str) -> bool:
        """Return whether this entry is excluded or temporary. Does not check the folders above it."""
        return bool(self._by_name(path.rpartition("/")[2])) or any(fits(path) for fits in self._by_path)

    def ignores_any(self, path: str) -> bool:
        """Return whether this entry, or a folder above it, is excluded or temporary."""
        while path and not self.ignores(path):
            path = path.rpartition("/")[0]
        return bool(path)
