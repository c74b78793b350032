"""Replay a program's saves in virtual time, and say what it could resume from in another folder.

A layout is a class with `save(n)` and `resume(folder)`, and optionally `setup()` and `logs`. `resume` lists
the files that the program would load from a `Folder`. `save` and `setup` yield operations:

    "write", path, format, kB    "put", path, text    "copy", source, path    "append", path
    "rename", source, path       "link", source, path "symlink", target, path "remove", path
"""

import os
import re
from contextlib import ExitStack
from pathlib import Path
from random import Random

import trio

from tests.helpers.layouts.formats import FORMATS
from tests.helpers.virtual.programs import remove
from tests.helpers.virtual.virtual_time import touch

_WRITES = ("write", "put", "copy")
_BYTES_PER_KB = 20  # Sizes keep their ratios, and the tests stay quick.


class Folder:
    """What a program sees in a folder at one moment, following symlinks."""

    def __init__(self, root: Path, aside=()) -> None:
        self.files: dict[str, bytes | None] = {}
        self.folders = set()
        for here, folders, files in os.walk(root, followlinks=True):
            self.folders.update(os.path.relpath(f"{here}/{name}", root) for name in folders)
            for path in (Path(here, name) for name in files if not name.startswith(".ringgossip")):
                if (name := os.path.relpath(path, root)) not in aside:
                    self.files[name] = path.read_bytes() if path.exists() else None

    def text(self, path: str) -> str:
        return (self.files.get(path) or b"").decode(errors="replace").strip()

    def named(self, *paths: str) -> list[str]:
        """Return these paths, unless none of them is there."""
        return list(paths) if any(path in self.files for path in paths) else []

    def highest(self, pattern: str) -> re.Match | None:
        """Of the files and folders that match, return the one with the highest number in its group `n`."""
        found = filter(None, (re.fullmatch(pattern, path) for path in sorted({*self.files, *self.folders})))
        return max(found, key=lambda match: int(match["n"]), default=None)


class Writer:
    """Carries out a layout's operations, and notes which save has finished which bytes."""

    def __init__(self, root: Path, layout: type, seed: int) -> None:
        self._root = root
        self._layout = layout
        self._logs = getattr(layout, "logs", ())
        self._saves: dict[bytes, int] = {}  # by content
        self.random = Random(f"{layout.__name__} {seed}")
        self.aside = {*self._logs, *(op[1] for op in layout.save(1) if op[0] == "append")}

    async def save(self, n: int, *, is_killed: bool = False) -> None:
        """Save 0 is the setup. A killed save stops in the middle of a random file."""
        operations = list(self._layout.save(n) if n else getattr(self._layout, "setup", tuple)())
        writes = [at for at, operation in enumerate(operations) if operation[0] in _WRITES]
        last = self.random.choice(writes) if is_killed else None
        for at, operation in enumerate(operations):
            if at not in writes:
                self._change(n, *operation)
                continue
            if n and at != writes[0]:
                await trio.sleep(0.05 * 20 ** self.random.random())
            await self._write(n, *self._content(n, *operation), is_killed=at == last)
            if at == last:
                return

    async def log(self) -> None:
        """Keep the logs open, and write to them, until cancelled."""
        with ExitStack() as stack:
            files = {
                path: stack.enter_context(path.open("a", buffering=1)) for path in map(self._path, self._logs)
            }
            while True:
                await trio.sleep(0.5)
                for path, file in files.items():
                    file.write(f'{{"time": {trio.current_time()}}}\n')
                    touch(path)

    def resumes(self, folder: Folder) -> int | str:
        """Return the save that the program would resume from, or else why it cannot."""
        picked = self._layout.resume(folder) or ()
        for path in picked:
            if folder.files.get(path) not in self._saves:
                return f"{path} is " + ("not whole" if path in folder.files else "missing")
        saves = {path: n for path in picked if (n := self._saves[folder.files[path]])}
        return (
            f"mixed saves: {saves}"
            if len(set(saves.values())) > 1
            else max(saves.values(), default="nothing")
        )

    def _path(self, name: str) -> Path:
        path = Path(os.path.normpath(self._root / name))
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def _content(self, n: int, verb: str, first: str, second: str, kilobytes: int = 0) -> tuple[Path, bytes]:
        if verb == "write":
            return self._path(first), FORMATS[second](n, self.random.randbytes(kilobytes * _BYTES_PER_KB))
        if verb == "put":
            return self._path(first), second.replace("{root}", str(self._root)).encode()
        return self._path(second), self._path(first).read_bytes()

    async def _write(self, n: int, path: Path, content: bytes, *, is_killed: bool) -> None:
        self._saves.setdefault(content, n)
        half = (
            len(content) // 2 if len(content) >= 8 * _BYTES_PER_KB + 400 else 0
        )  # A kill leaves a small file empty.
        with path.open("wb", buffering=0) as file:
            file.write(content[:half])
            touch(path)
            await trio.sleep(0.3 if n and half else 0)
            if not is_killed:
                file.write(content[half:])
        touch(path)

    def _change(self, n: int, verb: str, first: str, second: str = "") -> None:
        if verb == "remove":
            remove(self._root / first)
        elif verb == "append":
            with self._path(first).open("a") as file:
                file.write(f"{n},{self.random.random()}\n")
            touch(self._root / first)
        elif verb == "symlink":
            self._path(second).symlink_to(first)
        else:
            {"rename": os.rename, "link": os.link}[verb](self._path(first), self._path(second))
