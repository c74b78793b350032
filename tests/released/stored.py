"""Unpack what a release left on its disks, and compare what this version shows of it with `expected.json`."""

import json
import os
import shutil
import sqlite3
import struct
import subprocess
import sys
import tarfile
import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from decimal import Decimal
from pathlib import Path
from stat import S_ISVTX
from typing import Any

from blake3 import blake3

from ringgossip.client import Client
from tests.helpers.waiting import TIMEOUT, until
from tests.released.contents import by_target, change
from tests.released.sandbox import HERE, Sandbox, becomes

_PATH_COLUMNS = {
    "holdings": "path",
    "sources": "path",
    "publications": "path",
    "changes": "path",
    "old_folders": "path",
    "overlays": "source",
    "source_states": "path",
}

_PACKED_SIGNATURES = {"sources": "signature", "source_states": "state", "copies": "state"}
_SIGNATURE = struct.Struct("<qqqQ")  # size, mtime, ctime, inode

Signatures = dict[tuple[int, ...], tuple[int, ...]]  # from the archived file's to the unpacked file's


def like(found: Mapping[str, Any], keys: Iterable[str]) -> dict[str, Any]:
    """Return only these keys: a later version may add others."""
    return {key: found.get(key) for key in keys}


def _run(database: sqlite3.Connection, statement: str, *values: object) -> list[Any]:
    return database.execute(statement, values).fetchall()


def _adopt_in_index(index: sqlite3.Connection, signatures: Signatures, inodes: dict[int, int]) -> None:
    # The index may have the ctime from before a rename, so a file is found by its mtime and inode.
    unpacked = {(mtime, inode): new for (_, mtime, _, inode), new in signatures.items()}
    for table, column in _PACKED_SIGNATURES.items():
        for (packed,) in _run(index, f"SELECT {column} FROM {table} WHERE length({column}) = 32"):
            _, mtime, _, inode = _SIGNATURE.unpack(packed)
            if new := unpacked.get((mtime, inode)):
                statement = f"UPDATE {table} SET {column} = ? WHERE {column} = ?"
                _run(index, statement, _SIGNATURE.pack(*new), packed)
    for (packed,) in _run(index, "SELECT looks FROM folders WHERE length(looks) > 0"):
        files = (unpacked.get((old[1], old[3]), old) for old in _SIGNATURE.iter_unpack(packed))
        looks = b"".join(_SIGNATURE.pack(*signature) for signature in files)
        _run(index, "UPDATE folders SET looks = ? WHERE looks = ?", looks, packed)
    for held in _run(index, "SELECT mtime, inode FROM holdings"):
        if new := unpacked.get(held):
            statement = "UPDATE holdings SET ctime = ?, inode = ? WHERE mtime = ? AND inode = ?"
            _run(index, statement, *new[2:], *held)
    for (inode,) in _run(index, "SELECT inode FROM lost_files WHERE successor != ''"):
        _run(index, "UPDATE lost_files SET inode = ? WHERE inode = ?", str(inodes[int(inode)]), inode)


def _adopt_in_ledger(ledger: sqlite3.Connection, signatures: Signatures) -> None:
    for (entry,) in _run(ledger, "SELECT entry FROM delivered"):
        fields = json.loads(entry)
        key = "signature" if isinstance(fields, dict) else 4  # Before 0.13.0, an entry was an array.
        with suppress(KeyError, TypeError):  # The entry has no signature, or its file has changed since.
            fields[key] = signatures[tuple(fields[key])]
            _run(ledger, "UPDATE delivered SET entry = ? WHERE entry = ?", json.dumps(fields), entry)


def _adopt_in_queue(ledger: Path, inbox: Path) -> None:
    """A queue's ledger has the inode of its inbox, inverted if an extended attribute marks that folder."""
    inode = inbox.stat().st_ino
    with suppress(OSError, AttributeError):
        os.getxattr(inbox, "user.ringgossip.inbox")
        inode = ~inode
    change(ledger, "UPDATE facts SET value = ? WHERE name LIKE 'inode %'", inode)


def _adopt_in_watch(watch: Path, inodes: dict[int, int]) -> None:
    """A replica that a program writes to has two files in `written/`, which are named after its inode."""
    fields = json.loads(watch.read_text())
    fields["inode"] = inodes[fields["inode"]]
    fields["heir_inode"] = inodes.get(fields["heir_inode"], 0)
    watch.write_text(json.dumps(fields))
    stem = f"{watch.stem.partition('-')[0]}-{fields['inode']}"
    for file in (watch, watch.with_suffix(".lines")):
        file.rename(file.with_stem(stem))


class Stored:
    """One release's archive, restored as from a backup: files keep their times, but get new inodes."""

    def __init__(
        self,
        sandbox: Sandbox,
        version: str,
        describe: Callable[[Path], Any] = by_target,
        *,
        committed: str = "models",
    ) -> None:
        """`committed` is the folder of a node's mirror with commits."""
        self.sandbox, self.root, self.describe = sandbox, sandbox.root, describe
        self.expected = json.loads((HERE / version / "expected.json").read_text())
        with tarfile.open(next((HERE / version).glob("state.tar.*"))) as archive:
            archive.extractall(self.root, filter="tar")
            for entry in archive:
                self._restore_extras(entry)
            self._entries = archive.getmembers()
            for entry in archive:  # tarfile drops the nanoseconds.
                mtime = int(Decimal(entry.pax_headers.get("mtime", entry.mtime)) * 10**9)
                os.utime(self.root / entry.name, ns=(mtime, mtime), follow_symlinks=False)
        if (self.root / "bucket").exists():
            shutil.copytree(self.root / "bucket", self.root / "bucket-copy")
        self._relocate(committed)

    # --- private files, touched only before their peer runs -----------------------------------------

    def _restore_extras(self, entry: tarfile.TarInfo) -> None:
        """Restore an absolute symlink, a sticky bit, and the extended attributes in `RELEASED.*` headers."""
        path, root = self.root / entry.name, str(self.root)
        if entry.isdir() and entry.mode & S_ISVTX:  # It marks a folder that the peer has closed to others.
            path.chmod(entry.mode)
        if entry.linkname.startswith("@ROOT@"):
            path.unlink()
            path.symlink_to(entry.linkname.replace("@ROOT@", root))
        folder = self.root.joinpath(*Path(entry.name).parts[:2])
        for key, text in entry.pax_headers.items():
            if key.startswith("RELEASED."):
                value = text.replace("@ROOT@", root).replace("@LEDGER@", blake3(bytes(folder)).hexdigest(8))
                stored = zlib.compress(value.encode()) if key.endswith(".delivery") else value.encode()
                with suppress(OSError, AttributeError):  # Not every file system has extended attributes.
                    os.setxattr(path, key.removeprefix("RELEASED."), stored)

    def _relocate(self, committed: str) -> None:
        root, quoted = str(self.root), json.dumps(str(self.root))[1:-1]
        self.fill_in("*/node.yaml", "@ROOT@", quoted)
        self.fill_in("*/data/shared_folders.json", "@ROOT@", quoted)
        self.fill_in("*/data/written/*.json", "@ROOT@", quoted)
        self.fill_in("*/data/last_command", "@ROOT@", root)
        for index in self.root.glob("*/data/index.db"):
            for (table,) in change(index, "SELECT name FROM sqlite_master"):
                if column := _PATH_COLUMNS.get(table):
                    change(index, f"UPDATE {table} SET {column} = replace({column}, '@ROOT@', ?)", root)
                elif table == "copies":
                    change(index, "UPDATE copies SET path = CAST(replace(path, '@ROOT@', ?) AS BLOB)", root)
        # The journal and the copies of commits are named after the hash of their entry of `share:`.
        for path in list(self.root.glob("*/data/commits/@MIRROR@*")):
            name = blake3(f"models {path.parents[2] / committed} *".encode()).hexdigest(8)
            path.rename(path.with_stem(name))
            index = path.parents[1] / "index.db"
            for (table,) in change(index, "SELECT name FROM sqlite_master"):
                if column := _PATH_COLUMNS.get(table):
                    change(index, f"UPDATE {table} SET {column} = replace({column}, '@MIRROR@', ?)", name)
        # A remembered marker is named after the hash of the cluster's key and the bucket's address.
        # From 0.13.0 on, its placeholder is that key.
        for marker in list(self.root.glob("*/data/bucket/@*@.marker")):
            key = self.expected["authority"] if marker.stem == "@BUCKET@" else marker.stem.strip("@")
            bucket = f"{key} None file://{root}/bucket"
            marker.rename(marker.with_stem(blake3(bucket.encode()).hexdigest(8)))
        for ledger in self.root.glob("*/data/queues/*.db"):
            change(ledger, "UPDATE batches SET batch = replace(batch, '@ROOT@', ?)", quoted)
            change(ledger, "UPDATE facts SET name = replace(name, '@ROOT@', ?)", root)
        # A ledger is named after the hash of its folder's path, and delivered symlinks are absolute.
        for ledger in list(self.root.glob("*/data/delivered/@*@.db")):
            folder = ledger.parents[2] / ledger.stem.strip("@").replace("LEDGER", "delivered")
            change(ledger, "UPDATE delivered SET entry = replace(entry, '@ROOT@', ?)", quoted)
            ledger.rename(ledger.with_stem(blake3(bytes(folder)).hexdigest(8)))
            for link in [path for path in folder.glob("*/*") if path.is_symlink()]:
                if link.readlink().is_absolute() or link.resolve().is_relative_to(folder):
                    continue  # It is relocated already, or it is a committed symlink, which is relative.
                target = link.resolve()
                link.unlink()
                link.symlink_to(target)

    def adopt_signatures(self) -> None:
        """Make the private files name the unpacked files' inodes and times, as after an upgrade in place."""
        signatures: Signatures = {}
        for entry in self._entries:
            if not entry.isdir() and os.path.lexists(path := self.root / entry.name):
                stat = path.lstat()
                archived = tuple(json.loads(entry.pax_headers["comment"]))
                signatures[archived] = stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_ino
        inodes = {archived[3]: unpacked[3] for archived, unpacked in signatures.items()}
        for index in self.root.glob("*/data/index.db"):
            with closing(sqlite3.connect(index)) as database, database:
                _adopt_in_index(database, signatures, inodes)
        for ledger in self.root.glob("*/data/delivered/*.db"):
            with closing(sqlite3.connect(ledger)) as database, database:
                _adopt_in_ledger(database, signatures)
        for ledger in self.root.glob("*/data/queues/*.db"):
            _adopt_in_queue(ledger, ledger.parents[2] / "inbox")
        for watch in list(self.root.glob("*/data/written/*.json")):
            _adopt_in_watch(watch, inodes)

    def fill_in(self, pattern: str, placeholder: str, value: str) -> None:
        for file in self.root.glob(pattern):
            file.write_text(file.read_text().replace(placeholder, value))

    def remember(self, node: str, **addresses: str) -> None:
        """Set the addresses of the members that `node` remembers; those not named do not answer."""
        index, silent = self.data(node) / "index.db", self.sandbox.silent_address()
        for (placeholder,) in change(index, "SELECT DISTINCT name FROM marks WHERE mark = 'member'"):
            address = addresses.get(placeholder.strip("@"), silent)
            change(
                index, "UPDATE marks SET name = ? WHERE mark = 'member' AND name = ?", address, placeholder
            )
            self.fill_in(f"{node}/data/credentials/token.json", placeholder, address)

    # --- what users do ------------------------------------------------------------------------------

    def data(self, node: str) -> Path:
        return self.root / node / "data"

    def start(self, node: str, *words: object, **options: Any) -> Any:
        """Start a node with its node.yaml; the command is `peer` unless `words` name another."""
        config = self.root / node / "node.yaml"
        return self.sandbox.start(node, *(words or ["peer"]), "--config", config, **options)

    def start_token_node(self, node: str, *words: object, **variables: str) -> str:
        """Start a node that has no node.yaml and wants nothing; return its name."""
        variables |= {
            "RINGGOSSIP_LISTEN": "127.0.0.1:0",
            "RINGGOSSIP_ROLE": "coordinator",
            "RINGGOSSIP_COPIES": "0",
        }
        return self.sandbox.start(node, *words, "--data", self.data(node), **variables)["name"]

    def ask(self, node: str, *words: object, **options: Any) -> Any:
        return self.sandbox.json(*words, "--data", self.data(node), **options)

    def status(self, node: str) -> Any:
        with Client(self.data(node)) as client:
            return client.status()

    def catalog(self, node: str) -> dict[str, Any]:
        found = self.ask(node, "artifacts", "--all")["artifacts"]
        return {f"{one['kind']}/{one['origin']}/{one['name']}": one for one in found}

    def listed(self, node: str) -> dict[str, Any]:
        with Client(self.data(node)) as client:
            return {one.text: one for one in client.artifacts()}

    def publish(self, node: str, kind: str, path: Path, copies: int = 1) -> Any:
        return self.ask(node, "publish", kind, path, "--copies", copies, "--timeout", TIMEOUT)["artifact"]

    def wait(self, node: str, *words: object) -> Path:
        return Path(self.ask(node, "wait", *words, "--timeout", TIMEOUT)["artifact"]["path"])

    def collected(self, node: str, sequence: int, since: int = 0, board: str = "hex8") -> Any:
        """Wait until the collected database reaches `sequence`; return it with the games after `since`."""

        def has_reached() -> bool:
            databases = self.status(node)["collected"]["databases"]
            return any(
                Path(one["path"]).stem == f"{board}_2p" and one["sequence"] >= sequence for one in databases
            )

        until(has_reached, f"{node} to collect up to number {sequence}")
        return self.ask(node, "collected", "--board-type", board, "--num-players", 2, "--since", since)

    def restore(self, text: str) -> Path:
        """Restore a database with nothing but the script in the bucket."""
        target = self.root / f"restored-{text.rpartition('/')[2]}"
        command = [sys.executable, "-B", "bucket/restore.py", "bucket", text, target]
        subprocess.run(command, cwd=self.root, check=True, timeout=TIMEOUT)
        return target

    # --- checks -------------------------------------------------------------------------------------

    def check_catalog(self, node: str) -> None:
        found, expected = self.catalog(node), self.expected["nodes"][node]["artifacts"]
        assert sorted(found) == sorted(expected)
        for text, keys in expected.items():
            self.check_artifact(found[text], keys)

    def check_artifact(self, found: dict[str, Any], expected: dict[str, Any]) -> None:
        content = expected["path"] and found["path"] and self.describe(Path(found["path"]))
        seen = found | {"metadata": like(found["metadata"], expected["metadata"]), "path": content}
        assert like(seen, expected) == expected, found["name"]

    def check_files(self, *nodes: str) -> None:
        expected = {name: one for name, one in self.expected["files"].items() if name.startswith(nodes)}
        assert expected and {name: self.describe(self.root / name) for name in expected} == expected

    def check_collected(self, node: str, board: str = "hex8") -> Path:
        """The collected games have their old numbers. Return the path of the database."""
        expected, totals = self.expected["collected"], ("games", "sequence", "origins")
        found = self.collected(node, expected["sequence"], board=board)
        assert like(found, totals) == like(expected, totals)
        assert [like(game, expected["since"][0]) for game in found["since"]] == expected["since"]
        return Path(found["path"])

    def check_nothing_was_fetched(self, *nodes: str) -> None:
        for node in nodes:
            assert self.status(node)["counters"]["chunk_bytes_received"] == 0, node

    def collects(self, node: str, numbers: Iterable[object], since: int = 0, board: str = "hex8") -> Any:
        """Wait until exactly these games were collected after `since`, each once."""
        expected = sorted(f"game-{number}" for number in numbers)
        found = self.collected(node, since + len(expected), since, board)
        assert sorted(game["game_id"] for game in found["since"]) == expected
        return found

    def meets(self, node: str, *members: str) -> None:
        with Client(self.data(node)) as client:
            becomes(
                lambda: {*members} - {one.name for one in client.members() if one.state == "alive"}, set()
            )

    def confirms(self, node: str, text: str, *holders: str) -> None:
        becomes(lambda: {*holders} - {*self.listed(node)[text].holders}, set())

    def reports(self, node: str, code: str) -> None:
        becomes(lambda: {code} - {problem["code"] for problem in self.status(node)["problems"]}, set())

    def unlists(self, node: str, text: str) -> None:
        until(lambda: text not in self.listed(node), f"{text} to end on {node}")

    def arrives(self, name: str, expected: Any) -> None:
        """Wait until the path `name` fits a description, or has the content of another path."""
        expected = self.describe(expected) if isinstance(expected, Path) else expected
        becomes(lambda: self.describe(self.root / name), expected)
