"""Restore a database from a ringgossip bucket. Needs only Python 3.8 or later.

Copy the database's objects with any S3 tool, keeping their paths, then run this script:

    aws s3 sync s3://BUCKET/PREFIX copy --exclude '*' --include restore.py --include '*/games/NODE/NAME@*'
    python3 copy/restore.py copy                                  # lists the databases
    python3 copy/restore.py copy games/NODE/NAME restored.db      # the newest version that is intact
    python3 copy/restore.py copy games/NODE/NAME@17 restored.db   # the newest up to version 17

The small files of a mirror under a custom kind are in a tree. Copy `*/KIND/NODE/tree.ringgossip/*`, and then:

    python3 copy/restore.py copy KIND/NODE/PATH restored          # one of its files, or a folder
    python3 copy/restore.py copy KIND/NODE restored               # all of them

A restored node reuses version numbers. The script then names the others, as `NAME@17/ROOT`.

A base (`files/KIND/NODE/NAME@SEQUENCE/ROOT/NAME`) is an ordinary SQLite file. A patch
(`patches/KIND/NODE/NAME@SEQUENCE/ROOT-PARENT.gz`) turns the content PARENT into the content ROOT. It holds
`RGPATCH1`, the new size, and (offset, length, bytes) for the changed pages.

The script checks the patches' checksums and SQLite's `quick_check`, but no signatures. What `publish`
accepts is restored, with a warning. Games in JSON Lines are restored the same way, without that check.
"""

import gzip
import json
import os
import posixpath
import re
import shutil
import sqlite3
import struct
import sys
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

MAX_SPAN = 16 * 2**20
SQLITE = b"SQLite format 3\0"
MAX_CHECKED = 256 * 2**20  # `publish` does not check the pages of a larger database.
# Findings that are about a row's values, not about a damaged page. `publish` accepts such a database.
BROKEN_RULE = re.compile(
    r"NULL value in |CHECK constraint failed in |non-\w+ value in |(TEXT|NUMERIC) value in "
    r"|non-unique entry in |unable to validate "
)
# How an older SQLite reports a schema that it cannot parse.
TOO_NEW = re.compile(r"malformed database schema .*(syntax error|unknown table option|unrecognized|no such)")


class BucketVersion(NamedTuple):
    """A base (`parent` is empty) or a patch."""

    sequence: int
    root: str
    parent: str
    path: Path
    kind: str = "games"


def versions(copy: Path) -> "dict[str, list[BucketVersion]]":
    """Return the bases and patches of each artifact, newest first."""
    found: dict[str, list[BucketVersion]] = {}
    for top, pattern in (("files", "*/*"), ("patches", "*-*.gz")):
        for folder in (copy / top).rglob("*@" + "[0-9]" * 16):
            name, _, sequence = folder.relative_to(copy / top).as_posix().rpartition("@")
            for path in folder.glob(pattern):
                root, _, parent = (path.parent.name if top == "files" else path.stem).partition("-")
                if top == "patches" or path.name == name.rpartition("/")[2]:
                    found.setdefault(name, []).append(
                        BucketVersion(int(sequence), root, parent, path, name.partition("/")[0])
                    )
    return {name: sorted(each, key=lambda one: (-one.sequence, one.parent)) for name, each in found.items()}


def chain_of(newest_first: "list[BucketVersion]") -> "list[BucketVersion]":
    """Return the base and the patches that make the first version; none if one of them is missing."""
    chain = newest_first[:1]
    for version in newest_first:
        if chain[-1].parent == version.root and version.sequence < chain[-1].sequence:
            chain.append(version)
    return [] if chain[-1].parent else chain[::-1]


def apply(patch: Path, database: Path) -> None:
    """Apply one patch in place."""
    with gzip.open(patch) as changes, database.open("r+b") as file:
        magic, size = struct.unpack(">8sQ", changes.read(16))
        if magic != b"RGPATCH1":
            raise ValueError("it is not a patch")
        while header := changes.read(12):
            offset, length = struct.unpack(">QI", header)
            if offset + length > size or length > MAX_SPAN:
                raise ValueError("a page is outside the file")
            file.seek(offset)
            file.write(changes.read(length))
        file.truncate(size)  # By now gzip has verified its checksum.


def is_jsonl(base: BucketVersion) -> bool:
    """Return whether a base holds one game per line, or any file, instead of a SQLite database."""
    if base.kind == "files":
        return True
    with base.path.open("rb") as file:
        start = file.read(4096)
    has_users_name = base.kind not in ("games", "models", "npz")
    if has_users_name or base.path.suffix.lower() in (".jsonl", ".ndjson"):
        return not start.startswith(SQLITE)
    return base.kind == "games" and start.lstrip(b"\xef\xbb\xbf \t\r\n")[:1] in (b"{", b"[")


def restore(chain: "list[BucketVersion]", target: Path) -> "BucketVersion | None":
    """Build a version in `target`; return the base or patch that is damaged, or None."""
    shutil.copyfile(chain[0].path, target)
    for patch in chain[1:]:
        try:
            apply(patch.path, target)
        except (gzip.BadGzipFile, zlib.error, EOFError, ValueError, OverflowError, struct.error) as error:
            print(f"{patch.path} is damaged: {error}", file=sys.stderr)
            return patch
    if is_jsonl(chain[0]):
        return None
    finding, is_damage = check(target)
    is_refused = is_damage and target.stat().st_size <= MAX_CHECKED
    if finding:
        subject = f"{chain[0].path} is damaged" if is_refused else f"warning: version {chain[-1].sequence}"
        print(f"{subject}: {' '.join(finding.split())}", file=sys.stderr)
    return chain[0] if is_refused else None


def check(path: Path) -> "tuple[str, bool]":
    """Return what SQLite finds wrong with a database, if anything, and whether that is a damaged page."""
    if not path.stat().st_size:
        return "it is empty", True
    try:
        with closing(sqlite3.connect(f"{path.resolve().as_uri()}?immutable=1", uri=True)) as database:
            findings = [str(row[0]) for row in database.execute("PRAGMA quick_check") if row[0] != "ok"]
    except sqlite3.DatabaseError as error:
        # An `OperationalError` means that the schema needs a function, collation or module that we lack.
        return str(error), not (isinstance(error, sqlite3.OperationalError) or TOO_NEW.match(str(error)))
    damage = [finding for finding in findings if not BROKEN_RULE.match(finding)]
    return next(iter(damage + findings), ""), bool(damage)


# --- trees: see `trees/rules/format.py` ----------------------------------------------------------


def part_of(found: "dict[str, list[BucketVersion]]", name: str, root: str) -> bytes:
    """Return the bytes of a tree's part. Raises `LookupError` if the bucket lacks it."""
    stored = found.get(name, [])
    for start, version in enumerate(stored):
        chain = chain_of(stored[start:]) if root.startswith(version.root) else []
        if len(chain) == 1:
            return version.path.read_bytes()
        if chain:
            with tempfile.TemporaryDirectory() as folder:
                if restore(chain, Path(folder, "part")) is None:
                    return Path(folder, "part").read_bytes()
    raise LookupError(f"{name} is missing")


def entries_of(
    found: "dict[str, list[BucketVersion]]", tree: str, path: str, limit: int
) -> "list[tuple[list[Any], str, str]]":
    """Return the entries at or below a path in the newest whole version, with each pack's name and root."""
    for version in found[f"{tree}index"]:
        try:
            index = json.loads(gzip.decompress(part_of(found, f"{tree}index", version.root)))
            if index["generation"] > limit:
                continue
            packs = {part[0]: (f"{tree}pack-{part[0]}", part[2]) for part, *_ in index["packs"]}
            pages = (part_of(found, f"{tree}page-{part[0]}", part[2]) for part, *_ in index["pages"])
            rows = (row for page in pages for row in json.loads(gzip.decompress(page)))
            chosen = [
                row for row in rows if row[1] != "w" and (not path or f"{row[0]}/".startswith(f"{path}/"))
            ]
            for name, root in {packs[row[7]] for row in chosen if row[3]}:
                if not any(root.startswith(stored.root) for stored in found.get(name, [])):
                    raise LookupError(f"{name} is missing")
            return [(row, *packs.get(row[7], ("", ""))) for row in chosen]
        except (LookupError, ValueError, OSError, EOFError, zlib.error) as error:
            print(f"version {version.sequence} of {tree}index is left out: {error}", file=sys.stderr)
    return []


def restore_entries(found: "dict[str, list[BucketVersion]]", name: str, limit: int, target: Path) -> int:
    """Write what an author's trees have at or below `KIND/NODE/PATH`; return how many entries that is."""
    author, path = "/".join(name.split("/")[:2]), "/".join(name.split("/")[2:]).strip("/")
    indexes = (
        other for other in found if re.fullmatch(rf"{re.escape(author)}/tree\.ringgossip/.*/index", other)
    )
    entries = [entry for index in indexes for entry in entries_of(found, index[: -len("index")], path, limit)]
    pack, loaded = b"", ("", "")
    # Symlinks come last, so that nothing is written through one.
    for row, *part in sorted(entries, key=lambda entry: (entry[0][1] == "l", entry[1])):
        inner, kind, content, size, modified_ns, _, _, _, offset = row
        if ".." in inner.split("/") or inner.startswith("/"):
            raise ValueError(f"{inner!r} leads out of its folder")
        file = target / inner[len(path) :].lstrip("/")
        if file.parent.resolve() != Path(
            os.path.normpath(target.parent.resolve() / file.parent.relative_to(target.parent))
        ):
            raise ValueError(f"{inner!r} leads through a symlink")
        (file if kind == "d" else file.parent).mkdir(parents=True, exist_ok=True)
        if kind == "l":
            file.symlink_to(posixpath.relpath(f"/{content}", f"/{posixpath.dirname(inner)}"))
        elif kind != "d":
            if size and tuple(part) != loaded:
                pack, loaded = part_of(found, *part), (part[0], part[1])
            if len(pack[offset : offset + size]) != size:
                raise ValueError(f"{part[0]} is truncated")
            file.touch(0o777 if kind == "x" else 0o666)
            file.write_bytes(pack[offset : offset + size])
            os.utime(file, ns=(modified_ns, modified_ns))
    return len(entries)


def databases(found: "dict[str, list[BucketVersion]]") -> "Iterator[str]":
    """Yield a line for each artifact that has a SQLite database or JSON Lines as its base."""
    for name, each in sorted(found.items()):
        bases = [one for one in each if not one.parent]
        if "/tree.ringgossip/" in name:
            if name.endswith("/index"):
                author = name.partition("/tree.ringgossip/")[0]
                yield f"{author}: a tree of small files, versions up to {each[0].sequence}"
        elif bases:
            with bases[0].path.open("rb") as file:
                if file.read(16) == SQLITE or is_jsonl(bases[0]):
                    sequences = [one.sequence for one in bases]
                    shown = name if name.isprintable() else ascii(name)
                    yield f"{shown}: versions up to {each[0].sequence}, bases {sequences}"


def main(arguments: "list[str]") -> "str | None":
    """Run the command; return an error message, or None."""
    if len(arguments) not in (1, 3) or not Path(arguments[0]).is_dir():
        return __doc__
    found = versions(Path(arguments[0]))
    if len(arguments) == 1:
        print("\n".join(databases(found)))
        return None
    name, _, limit = arguments[1].rpartition("@")
    limit, _, root = limit.partition("/")
    if not limit.isdecimal() or (root and arguments[1] in found):
        name, limit, root = arguments[1], "", ""
    target, left = (
        Path(arguments[2]),
        [one for one in found.get(name, []) if one.sequence <= int(limit or 2**63)],
    )
    left = [one for one in left if root in ("", one.root) or one.sequence < int(limit)]
    # SQLite would apply the journal of an earlier file to the restored one.
    for taken in (f"{target}{suffix}" for suffix in ("", "-wal", "-journal")):
        if Path(taken).exists():
            return f"{taken} exists: move it away, or name a new file"
    if not left:
        try:
            count = restore_entries(found, name, int(limit or 2**63), target)
        except (OSError, LookupError, ValueError) as error:
            return f"{target} cannot be restored: {error}"
        if count:
            print(f"restored {count} entries of {name} to {target}")
            singles = [
                other
                for other in found
                if other.startswith(f"{name.rstrip('/')}/") and "/tree.ringgossip/" not in other
            ]
            if singles:
                print(f"restore {len(singles)} more files by their names, such as {singles[0]}")
            return None
    scratch = target.with_name(target.name + ".restoring")
    try:
        while left:
            chain = chain_of(left)
            if not chain:
                print(f"version {left[0].sequence} builds on one that is missing or damaged", file=sys.stderr)
            damaged = restore(chain, scratch) if chain else left[0]
            if damaged is None:
                scratch.rename(target)
                print(f"restored version {left[0].sequence} of {name} to {target}")
                same = {one.root for one in found[name] if one.sequence == left[0].sequence}
                for other in sorted(same - {left[0].root}):
                    print(f"other content has this number too: {name}@{left[0].sequence}/{other}")
                return None
            left.remove(damaged)
    except OSError as error:
        return f"{target} cannot be restored: {error}"
    finally:
        scratch.unlink(missing_ok=True)
    return f"{arguments[0]} has no intact version of {arguments[1]}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
