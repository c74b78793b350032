"""Decide which paths a `share:` entry selects: `match:`, `exclude:`, temporary names and credentials.

`match:` applies to a whole path below the shared folder. An `exclude:` pattern with a slash does too; one
without, like a temporary name, applies to a name at any depth. Scans do not enter an excluded folder.
"""

import os
import re
from collections.abc import Callable, Iterable
from fnmatch import translate
from functools import lru_cache
from pathlib import Path
from typing import Final

from ringgossip._base.folder_markers import marked_folder
from ringgossip.config import ShareFolder
from ringgossip.content.checkpoints import SAFETENSORS_TEMPORARY, last_file
from ringgossip.filters import (
    NOTHING_EXCLUDED,
    Exclusions,
    Globs,
    InnerExclusions,
    fits,
    globs_of,
    is_excluded,
)
from ringgossip.storage.files.secret_files import CredentialNames

RESERVED: Final = ".ringgossip"  # the prefix of our own staging folders, temporary files and backups
# Names of the file system itself. NFS and FUSE rename a file that is deleted while it is open.
_OF_THE_SYSTEM: Final = (f".nfs{'[0-9a-f]' * 4}*", ".fuse_hidden*", "lost+found")
_NOT_THE_USERS: Final = (RESERVED, f"{RESERVED}-*", *_OF_THE_SYSTEM)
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
# onnx-ir writes `model.onnx.data` as `.model.onnx.data.k3_x9qzt/model.onnx.data`, with `mkdtemp`. Any word
# of eight letters fits the random part, so only the repeated name shows that the file is unfinished.
_STAGING_FOLDER: Final = r"(?:\A|/)\.([^/]+)\.[a-z0-9_]{8}"
_STAGED_FILE: Final = re.compile(rf"{_STAGING_FOLDER}/\1\Z")


class Selection:
    """The patterns of one `share:` entry. Paths are relative to its folder, without a trailing slash."""

    def __init__(self, match: Globs, exclude: Iterable[str] = (), top: str = "") -> None:
        globs = globs_of(match)
        temporary = [name for name, mark in TEMPORARY.items() if not any(mark in glob for glob in globs)]
        self._ignored = Exclusions([*_NOT_THE_USERS, *temporary, *exclude])
        self.credentials = CredentialNames(globs, top)
        self._match = re.compile("|".join(map(translate, globs))).match
        self._prefixes = [re.split(r"[*?[]", glob)[0] for glob in globs]

    def matches(self, path: str) -> bool:
        """Return whether `match:` fits the path."""
        return self._match(marked_folder(path) or path) is not None

    def selects(self, path: str) -> bool:
        """Return whether a file at this path is published."""
        return self.matches(path) and not self.ignores_any(path) and path not in self.credentials

    def may_match_below(self, folder: str) -> bool:
        """Return whether `match:` could fit a path in this folder."""
        return any(f"{folder}/".startswith(one) or one.startswith(f"{folder}/") for one in self._prefixes)

    def ignores(self, path: str) -> bool:
        """Return whether this entry is excluded or temporary. Does not check the folders above it."""
        return self._ignored.has(path) or _is_staged(path)

    def ignores_any(self, path: str) -> bool:
        """Return whether this entry, or a folder above it, is excluded or temporary."""
        return self._ignored.covers(marked_folder(path) or path) or _is_staged(path)


def _is_staged(path: str) -> bool:
    return (path.startswith(".") or "/." in path) and _STAGED_FILE.search(path) is not None


def is_not_the_users(name: str) -> bool:
    """Return whether the peer or the file system has made a file of this name."""
    return is_excluded(name, _NOT_THE_USERS)


def selection_of(share: ShareFolder) -> Selection:
    """Return the compiled patterns of a `share:` entry."""
    return _compiled(share.match, share.exclude, share.folder.name)


@lru_cache(maxsize=256)  # Each scan needs them, and compiling takes longer than scanning a small folder.
def _compiled(match: Globs, exclude: tuple[str, ...], top: str) -> Selection:
    return Selection(match, exclude, top)


def is_one_version(share: ShareFolder, path: str, has_signs: Callable[[], bool]) -> bool:
    """Return whether a subfolder is published as a whole, unless it is excluded.

    The setting `folders` is True (all matching subfolders), a list of globs, False (none), or unset. If it is
    unset, only a mirror of models `has_folders`: those that are named like a checkpoint, or that look like
    one to `has_signs`.
    """
    if re.search(rf"{_STAGING_FOLDER}\Z", path):
        return False  # Its files are judged singly.
    if share.folders:
        return share.selects_folder(path)
    # With `match: "*.pt"`, the user asks for single files. The glob must fit the folder, or all files in it.
    is_selected = share.has_folders and (fits(path, share.match) or fits(f"{path}/*", share.match))
    return is_selected and (last_file(path) is not None or has_signs())


def excluded_inside(share: ShareFolder, folder: Path) -> InnerExclusions:
    """Return what an entry leaves out of one of its subfolders. Blocks, to resolve a symlink."""
    if not share.exclude:
        return NOTHING_EXCLUDED
    top = os.path.realpath(share.folder)
    paths = Path(os.path.realpath(folder.parent), folder.name), os.path.realpath(folder)
    return InnerExclusions(share.exclude, tuple({os.path.relpath(path, top): None for path in paths}))


def leads_to_excluded(share: ShareFolder, link: Path) -> bool:
    """Return whether a symlink's target is a folder that an entry excludes. Blocks."""
    return any(is_excluded(path, share.exclude) for path in excluded_inside(share, link).folders)


def shared_names(shares: Iterable[ShareFolder], kind: str, file: Path) -> list[str]:
    """Return the names under which these entries publish a file. Blocks, to resolve its folder."""
    real, names = Path(os.path.realpath(file.parent), file.name), []
    for share in shares:
        if share.kind == kind and real.is_relative_to(top := os.path.realpath(share.folder)):
            path = str(real.relative_to(top))
            names += [share.name_of(path)] if selection_of(share).selects(path) else []
    return names
