"""Label each delivery with its ledger entry, so that a lost ledger can be rebuilt from the folder.

The label is an extended attribute, because programs would find a file of ours when they list the folder. It
is only a claim: a path counts as ours once its bytes hash to the content that the label names. A symlink
cannot have a label, and is recognised by its target.

Where a file system has no extended attributes, one hidden file lists the labels of the models: an old model
that counted as the user's would keep a machine from all later ones.
"""

import contextlib
import json
import os
import re
import zlib
from collections.abc import Collection, Iterable
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final

from ringgossip._base.log import log
from ringgossip._base.paths import exists
from ringgossip._base.remainder_names import first_path, source_name
from ringgossip._base.replacing import replacing
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import StoreError
from ringgossip.folders.writing.contents import signature_at, write_file
from ringgossip.folders.writing.entries import entry_to_json
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.folders.writing.migrations import entry_of_any_format
from ringgossip.kinds import is_kind_name
from ringgossip.protocol.catalog.delivered import UNVERIFIED, Content, DeliveredPath
from ringgossip.storage.holdings.links import current_path, key_of_link

_XATTR: Final = "user.ringgossip.delivery"
_LIST: Final = ".ringgossip-delivered"
_OLDEST: Final = 315619200  # 1980-01-02, which a zip file can still store
_UNREADABLE: Final = (OSError, AttributeError, zlib.error, TypeError, ValueError)
_MAX_BYTES: Final = 3072  # ext4 has 4 KiB for all attributes of a file


def put_label(file: Path | int, ledger: Path, path: str, entry: DeliveredPath) -> bool:
    """Label what holds the only content of `entry`, which changes its ctime; return whether that worked."""
    [content] = entry.contents
    if content.target:
        return False
    label = _packed(ledger, path, entry)
    if len(label) > _MAX_BYTES:  # Without its list of files, a folder is ours only if nothing was added.
        label = _packed(ledger, path, entry._replace(contents=(content._replace(files=None),)))
    with contextlib.suppress(OSError, AttributeError):  # macOS has no `setxattr`.
        os.setxattr(file, _XATTR, label)
        return True
    return False


def _packed(ledger: Path, path: str, entry: DeliveredPath) -> bytes:
    """Programs copy and move attributes with their file, so a label names its ledger and its path."""
    return zlib.compress(json.dumps([ledger.stem, path, _as_claim(entry)]).encode())


def _as_claim(entry: DeliveredPath) -> dict[str, Any]:
    return entry_to_json(entry._replace(signature=UNVERIFIED, run_due=False, taken=(), prefixes=()))


class MissingLabels:
    """Labels the deliveries that got none when they were placed. Methods block."""

    def __init__(self, *, folder: Path, ledger: Ledger, ledger_file: Path) -> None:
        self._folder = folder
        self._ledger = ledger
        self._ledger_file = ledger_file
        self._listed: dict[str, dict[str, Any]] = {}  # what the hidden file has
        self._has_warned = False

    def add(self, paths: Iterable[str]) -> None:
        """Label those of these paths that need it. A failure stops no delivery."""
        entries = self._ledger.entries
        listed = {path: claim for path, claim in self._listed.items() if path in entries}
        for path in paths:
            entry = entries.get(path)
            if entry is None or entry.is_link or len(entry.contents) != 1 or self._has_label(path):
                continue
            with contextlib.suppress(OSError, StoreError):
                if self._label(path, entry) is _Outcome.REFUSED and entry.key.kind == "models":
                    listed[path] = _as_claim(entry)
        if listed != self._listed:
            self._write_list(listed)

    def _has_label(self, path: str) -> bool:
        return labelled_entry(self._folder, path, self._ledger_file) is not None

    def _label(self, path: str, entry: DeliveredPath) -> _Outcome:
        file = self._folder / path
        files = entry.contents[0].files
        before = signature_at(file, files)
        if before is None or entry.signature not in (before, UNVERIFIED) or file.is_symlink():
            return _Outcome.CHANGED
        if not put_label(file, self._ledger_file, path, entry):
            return _Outcome.REFUSED
        after = signature_at(file, files)
        if entry.signature == before and after is not None and after.same_file(before):
            self._ledger.put(path, entry._replace(signature=after))  # This saves hashing it again.
        return _Outcome.LABELLED

    def _write_list(self, listed: dict[str, dict[str, Any]]) -> None:
        try:
            with replacing(self._folder / _LIST, self._folder / f"{_LIST}.tmp", sync=False) as new:
                new.unlink(missing_ok=True)
                # A program may load whichever file of the folder is the newest.
                write_file(new, json.dumps([self._ledger_file.stem, listed]).encode(), _OLDEST * 10**9)
        except OSError as error:
            if not self._has_warned:
                harm = "if the data folder is lost, old models block new ones"
                log.warning("%s cannot be written (%s): %s", self._folder / _LIST, error.strerror, harm)
            self._has_warned = True
        self._listed = listed


class _Outcome(Enum):
    LABELLED = auto()
    REFUSED = auto()  # by the file system
    CHANGED = auto()  # It may be the user's now.


# --- reading --------------------------------------------------------------------------------------


def labelled_entries(folder: Path, ledgers: Collection[Path]) -> dict[str, DeliveredPath]:
    """Return the entries of what was delivered below `folder` for one of these ledgers. Blocks."""
    listed = _listed_entries(folder, ledgers)
    entries = {}
    for top, subfolders, files in os.walk(folder):
        for name in (*subfolders, *files):
            file = Path(top, name)
            path = str(file.relative_to(folder))
            entry = listed.get(path)
            with contextlib.suppress(*_UNREADABLE):
                read = _entry_of_link if file.is_symlink() else _entry_of_label
                entry = read(file, path, ledgers)
            if entry is not None and is_kind_name(entry.key.kind):
                entries[path] = entry
        subfolders[:] = [
            name for name in subfolders if os.path.relpath(f"{top}/{name}", folder) not in entries
        ]
    return entries


def _listed_entries(folder: Path, ledgers: Collection[Path]) -> dict[str, DeliveredPath]:
    with contextlib.suppress(*_UNREADABLE):
        stem, rows = json.loads((folder / _LIST).read_bytes())
        if any(ledger.stem == stem for ledger in ledgers):  # Else the user has copied the folder.
            return {path: entry_of_any_format(fields) for path, fields in rows.items()}
    return {}


def _entry_of_label(file: Path, path: str, ledgers: Collection[Path]) -> DeliveredPath | None:
    stem, delivered_as, fields = json.loads(zlib.decompress(os.getxattr(file, _XATTR)))
    is_in_place = delivered_as == path and any(ledger.stem == stem for ledger in ledgers)
    return entry_of_any_format(fields) if is_in_place else None


def labelled_entry(folder: Path, path: str, ledger: Path) -> DeliveredPath | None:
    """Return what its label says was once delivered to `path`. Blocks."""
    with contextlib.suppress(*_UNREADABLE):
        return _entry_of_label(folder / path, path, [ledger])
    return None


def entry_of_copied_link(folder: Path, path: str, key: ArtifactKey, source: Path) -> DeliveredPath | None:
    """Return an entry for a delivered link that has come here without its ledger, as by `rsync -a`.

    It must lead to `source`, or nowhere: a link into another data folder may belong to another peer.
    """
    link = folder / path
    if not link.is_symlink():
        return None
    target = link.readlink()
    is_to_replica = str(target).endswith((f"/replicas/{key.text}", str(current_path(Path("/"), key))))
    if not is_to_replica or (target != source and exists(link)):
        return None
    return DeliveredPath(key, contents=(Content(target=str(target)),), signature=UNVERIFIED)


def _entry_of_link(link: Path, path: str, ledgers: Collection[Path]) -> DeliveredPath | None:
    target = link.readlink()
    for ledger in ledgers:
        if (key := key_of_link(ledger.parent.parent, target, path)) is not None:
            return DeliveredPath(key, contents=(Content(target=str(target)),), signature=UNVERIFIED)
        replicas = ledger.parent.parent / "replicas"
        if not target.is_relative_to(replicas):
            continue
        kind, origin, stored_as = str(target.relative_to(replicas)).split("/", 2)
        # A folder's replica is `NAME@N`, and so is the predecessor behind a leftover.
        for name in (stored_as, re.sub(r"@\d+$", "" if kind == "games" else "/", stored_as)):
            plain = source_name(name).removesuffix("/")
            below_folder = first_path(path).partition("/")[2] if kind == "games" else None
            if plain in (first_path(path), path.removeprefix(f"{origin}/"), below_folder):
                content = Content(target=str(target))
                key = ArtifactKey(kind, origin, name)
                return DeliveredPath(key, contents=(content,), signature=UNVERIFIED)
    return None
