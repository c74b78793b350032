"""Label each delivery with its ledger entry, so that a lost ledger can be rebuilt from the folder.

The label is an extended attribute, because programs would find a file of ours when they list the folder. It
is only a claim: a path counts as ours once its bytes hash to the content that the label names. A symlink
cannot have a label, and is recognised by its target.
"""

import contextlib
import json
import os
import re
import zlib
from collections.abc import Collection
from pathlib import Path
from typing import Final

from ringgossip.content.record import ArtifactKey
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import UNVERIFIED, Content, Entry
from ringgossip.storage.delivery.ledger import parse_entry
from ringgossip.storage.holdings.links import key_of_link

_XATTR: Final = "user.ringgossip.delivery"
_MAX_BYTES: Final = 3072  # ext4 has 4 KiB for all attributes of a file


def put_label(file: Path | int, ledger: Path, path: str, entry: Entry) -> None:
    """Label a file or folder that holds the only content of `entry`. That changes its ctime."""
    [content] = entry.contents
    if content.target:
        return
    label = _packed(ledger, path, entry)
    if len(label) > _MAX_BYTES:  # Without its list of files, a folder is ours only if nothing was added.
        label = _packed(ledger, path, entry._replace(contents=(content._replace(files=None),)))
    with contextlib.suppress(OSError, AttributeError):  # `adopt` reports such a file system.
        os.setxattr(file, _XATTR, label)


def _packed(ledger: Path, path: str, entry: Entry) -> bytes:
    """Programs copy and move attributes with their file, so a label names its ledger and its path."""
    entry = entry._replace(signature=UNVERIFIED, run_due=False, taken=(), prefixes=())
    return zlib.compress(json.dumps([ledger.stem, path, entry]).encode())


def labelled_entries(folder: Path, ledgers: Collection[Path]) -> dict[str, Entry]:
    """Return the entries of what was delivered below `folder` for one of these ledgers. Blocks."""
    entries = {}
    for top, subfolders, files in os.walk(folder):
        for name in (*subfolders, *files):
            file = Path(top, name)
            path = str(file.relative_to(folder))
            with contextlib.suppress(OSError, zlib.error, TypeError, ValueError):
                read = _entry_of_link if file.is_symlink() else _entry_of_label
                entry = read(file, path, ledgers)
                if entry is not None and entry.key.kind in KINDS:
                    entries[path] = entry
        subfolders[:] = [
            name for name in subfolders if os.path.relpath(f"{top}/{name}", folder) not in entries
        ]
    return entries


def _entry_of_label(file: Path, path: str, ledgers: Collection[Path]) -> Entry | None:
    stem, delivered_as, fields = json.loads(zlib.decompress(os.getxattr(file, _XATTR)))
    is_in_place = delivered_as == path and any(ledger.stem == stem for ledger in ledgers)
    return parse_entry(json.dumps(fields)) if is_in_place else None


def _entry_of_link(link: Path, path: str, ledgers: Collection[Path]) -> Entry | None:
    target = link.readlink()
    for ledger in ledgers:
        if (key := key_of_link(ledger.parent.parent, target, path)) is not None:
            return Entry(key, contents=(Content(target=str(target)),), signature=UNVERIFIED)
        replicas = ledger.parent.parent / "replicas"
        if not target.is_relative_to(replicas):
            continue
        kind, origin, stored_as = str(target.relative_to(replicas)).split("/", 2)
        for name in (stored_as, re.sub(r"@\d+$", "/", stored_as)):  # A folder's replica is `NAME@N`.
            if path in (name.removesuffix("/"), f"{origin}/{name.removesuffix('/')}"):
                content = Content(target=str(target))
                return Entry(ArtifactKey(kind, origin, name), contents=(content,), signature=UNVERIFIED)
    return None
