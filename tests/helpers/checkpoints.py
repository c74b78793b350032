"""Folders that resemble large checkpoints: shards, config files, symlinks and empty entries."""

import os
from pathlib import Path

from ringgossip.content.folders import Entry, Listing
from tests.helpers.stores import MIB, content


def write(top: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        path = top / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    return top


def folder_content(files: dict[str, bytes], chunk_size: int) -> bytes:
    """Return the serialised content of a folder artifact with these files."""
    listing = Listing([Entry(name, len(data)) for name, data in files.items()], chunk_size)
    found = bytearray()
    for part in listing.parts(0, listing.size):
        data = listing.packed if part.file < 0 else files[listing.entries[part.file].path]
        found += data[part.offset : part.offset + part.length]
    return bytes(found)


def checkpoint(top: Path, seed: int = 0) -> Path:
    """Write multi-chunk shards, small files, an empty file, an executable, symlinks and an empty folder."""
    write(
        top,
        {
            "a.bin": content(3 * MIB + 1234, seed),
            "sub/deep/b.bin": content(2 * MIB, seed + 1),
            "config.json": b"{}",
            "empty": b"",
            "sub/run.sh": b"#!/bin/sh\n",
            **{f"small/{number}.json": content(1000 + number, seed) for number in range(30)},
        },
    )
    (top / "sub/run.sh").chmod(0o755)
    (top / "logs").mkdir(exist_ok=True)
    (top / "latest").unlink(missing_ok=True)
    (top / "latest").symlink_to("sub/deep")
    (top / "sub/up").unlink(missing_ok=True)
    (top / "sub/up").symlink_to("../a.bin")
    return top


def tree(top: Path) -> dict[str, object]:
    """Return a comparable snapshot of everything below a folder."""
    found: dict[str, object] = {}
    for path in sorted(top.rglob("*")):
        name = str(path.relative_to(top))
        if path.is_symlink():
            found[name] = f"-> {os.readlink(path)}"  # noqa: PTH115
        elif path.is_dir():
            found[name] = "folder"
        else:
            found[name] = (path.read_bytes(), bool(path.stat().st_mode & 0o100))
    return found
