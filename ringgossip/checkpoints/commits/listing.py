"""List the files that a commit covers, as they are now. Everything here blocks.

A trainer mirrors `checkpoints`, and commits the scope `run-1/`; that of the whole mirror is the empty string.
Most files are listed singly, as `run-1/step-100/model.pt`. A subfolder that is published as one artifact is
listed with a slash, as `run-1/step-100/`.
"""

import os
from collections.abc import Callable, Container
from pathlib import Path
from typing import NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.commits import FileState, overlaps
from ringgossip.config import ShareFolder
from ringgossip.content.names import check_artifact_name
from ringgossip.errors import ArtifactRefused
from ringgossip.folders.sharing.scanning import reason, scan_folder, selected_among
from ringgossip.folders.sharing.selection import excluded_inside, leads_to_excluded, selection_of
from ringgossip.folders.sharing.skipped import EMPTY_FOLDER, LINKED_FOLDER
from ringgossip.kinds import KINDS
from ringgossip.storage.files.folders import combine_signatures, list_source
from ringgossip.storage.files.secret_scopes import area_of


class ScanResult(NamedTuple):
    """The result of one scan."""

    top: Path  # the mirror, with symlinks resolved
    files: dict[str, FileState]
    skipped: dict[str, str]  # name -> why commits leave it out, such as a link out of the folder
    unreadable: dict[str, str]  # name -> reason. Any of these makes the commit fail.
    left_out: dict[str, str]  # name -> reason, for the files that are meant to stay, such as credentials


def scope_of(share: ShareFolder, path: Path) -> str | None:
    """Return the scope of the folder at `path`; None if it is outside the mirror or excluded."""
    top, real = Path(os.path.realpath(share.folder)), Path(os.path.realpath(path))
    if not real.is_relative_to(top):
        return None
    scope = "".join(f"{part}/" for part in real.relative_to(top).parts)
    return None if selection_of(share).ignores_any(scope.removesuffix("/")) else scope


def list_scope(
    share: ShareFolder,
    scope: str,
    *,
    whole: Container[str],
    is_sent_as_link: Callable[[str], bool],
    is_delivered: Callable[[Path], bool],
) -> ScanResult:
    """Scan a scope. Raises `OSError` if the mirror cannot be read.

    `whole` has the subfolders that are already published as one version; they keep that form. For a symlink
    to a folder, `is_sent_as_link` chooses between listing the link and listing a copy of that folder.
    `is_delivered` recognises the symlinks that `deliver:` has made, which are ignored.
    """
    folders: list[str] = []
    skipped: dict[str, str] = {}
    left_out: dict[str, str] = {}

    def is_not_entered(top: Path, path: str, parent_mtime: int) -> bool:
        """Return whether the scan skips a subfolder, and collect those that are one version in `folders`."""
        if not overlaps(scope, f"{path}/"):
            return True
        # It is one version already, or the setting `folders:` makes it one.
        is_whole = f"{path}/" in whole or share.selects_folder(path)
        if is_whole:
            folders.append(path)
        return is_whole

    # As it is consumed, the scan fills `skipped` with what cannot be published, and `left_out` with folders
    # that are empty or symlinks.
    scan = scan_folder(
        share,
        renamed=None,
        skipped=skipped,
        is_delivered=is_delivered,
        take_whole=is_not_entered,
        left_out=left_out,
    )
    files = {name: FileState(found, max(0, found.mtime)) for name, found in scan if overlaps(scope, name)}
    listing = ScanResult(share.folder.resolve(), files, skipped={}, unreadable={}, left_out={})
    listing.left_out.update(
        (name, why) for name, why in left_out.items() if why not in (EMPTY_FOLDER, LINKED_FOLDER)
    )
    # `selected_among` drops the folders and links with nothing to share in them, such as `lost+found`.
    for name in selected_among(share, (name for name in skipped if overlaps(scope, f"{name}/"))):
        # A bad link or an invalid name (the check returns why) only warns. Anything else fails the commit.
        is_unreadable = not ((listing.top / name).is_symlink() or check_artifact_name(name))
        (listing.unreadable if is_unreadable else listing.skipped)[name] = skipped[name]
    links = [name for name, why in left_out.items() if why == LINKED_FOLDER and overlaps(scope, name)]
    for path in (*folders, *links):
        try:
            if why := check_artifact_name(path):
                listing.skipped[path] = why
            elif path in links and is_sent_as_link(path):
                _add_link(share, listing, path)
            elif path in links and (KINDS[share.kind].live or leads_to_excluded(share, listing.top / path)):
                # No copy is made for `live` kinds, such as logs.
                listing.skipped[path] = LINKED_FOLDER
            elif state := folder_state(share, path, listing.top / path, secrets := dict[str, str]()):
                files[f"{path}/"] = state
                listing.left_out.update({f"{path}/{name}": why for name, why in secrets.items()})
        except (OSError, ArtifactRefused) as error:
            listing.unreadable[path] = reason(error) if isinstance(error, OSError) else str(error)
    return listing


def _add_link(share: ShareFolder, listing: ScanResult, link: str) -> None:
    """Add a symlink to `listing`, if it leads to a subfolder of the mirror that is not excluded."""
    signature = Signature.of((listing.top / link).lstat())
    if target := scope_of(share, listing.top / link):
        listing.files[link] = FileState(signature, max(0, signature.mtime), link_to=target.removesuffix("/"))


def folder_state(
    share: ShareFolder, name: str, folder: Path, secrets: dict[str, str] | None = None
) -> FileState | None:
    """Return the state of a folder that is one version; None if it has no file."""
    area = area_of(share.kind, name, share.folder / name)
    # One signature for each file. Combined, they show a change to any of them.
    listing, signatures = list_source(
        area, folder, KINDS[share.kind].chunk_size, excluded_inside(share, folder), secrets
    )
    if not signatures:
        return None
    return FileState(
        combine_signatures(folder, listing, signatures), max(0, *(file.mtime for file in signatures))
    )
