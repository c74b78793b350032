"""A delivery folder with its sources, and a way to kill a delivery at any step."""

import io
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import closing
from itertools import count
from pathlib import Path

from ringgossip.content.chunks import hash_stream
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import VersionAttributes
from ringgossip.content.sidecars import pack
from ringgossip.folders.writing import labels
from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.folders.writing.order import (
    IntoShare,
    LocalCopy,
    Order,
    OverUsersFile,
    WithSave,
)
from ringgossip.storage.files.disk import only
from ringgossip.storage.files.folders import FolderFiles, list_folder
from tests.helpers.artifacts import Origin

CHUNK = 65536
AUTHOR = Origin()
Files = bytes | Mapping[str, bytes]


class Site:
    """A delivery folder, and the sources of versions."""

    def __init__(self, top: Path) -> None:
        self.top, self.folder = top, top / "out"
        (top / "data").mkdir(parents=True)
        self._numbers = count(1)
        self.attrs = VersionAttributes()
        self.start()

    def start(self) -> None:
        self.files = DeliveryFolder(folder=self.folder, data=self.top / "data", node="node")

    def source(self, name: str, data: Files, kind: str = "models") -> LocalCopy:
        number = next(self._numbers)
        path = self.top / "data" / str(number)
        if isinstance(data, bytes):
            path.write_bytes(data)
            stream = data
        else:
            for inner, content in data.items():
                (path / inner).parent.mkdir(parents=True, exist_ok=True)
                (path / inner).write_bytes(content)
            listing, name = list_folder(path, CHUNK)[0], f"{name}/"
            stream = bytearray(listing.size)
            with closing(FolderFiles(path, listing)) as files:
                files.read_at(memoryview(stream), 0)
        manifest = Manifest(len(stream), CHUNK, hash_stream(io.BytesIO(stream), len(stream), CHUNK))
        record = AUTHOR.record(manifest, kind=kind, name=name, sequence=number, attrs=self.attrs)
        return LocalCopy(record, path, header=bytes(stream[:100]))

    def order(self, data: Files, sidecars: Mapping[str, bytes] | None = None, **more: object) -> Order:
        path, kind = str(more.pop("path", "m.pth")), str(more.pop("kind", "models"))
        bundle = None if sidecars is None else self.source("m.sidecars", pack(sidecars))
        for field, way in (("users_file", OverUsersFile), ("share", IntoShare), ("save", WithSave)):
            more[field] = way(**{name: more.pop(name) for name in way.__slots__ if name in more})
        return Order(path, self.source("m", data, kind), bundle, **more)

    def deliver(self, data: Files, sidecars: Mapping[str, bytes] | None = None, **more: object) -> bool:
        return self.fulfil(self.order(data, sidecars, **more))

    def fulfil(self, order: Order) -> bool:
        return only(self.files.deliver_all([order]))

    def tree(self) -> dict[str, bytes]:
        files = (path for path in self.folder.rglob("*") if path.is_file() and path.name != labels._LIST)
        return {str(path.relative_to(self.folder)): path.read_bytes() for path in files}


def killed_at(step: int, work: Callable[[], object]) -> bool:
    """Run `work` in a child process that dies before its nth change to a disk; return whether it died."""
    changes = {
        "rename",
        "replace",
        "unlink",
        "rmdir",
        "mkdir",
        "link",
        "symlink",
        "fsync",
        "execute",
        "__exit__",
    }
    steps = count()

    def watch(frame: object, event: str, function: object) -> None:
        if event == "c_call" and function.__name__ in changes and next(steps) == step:
            os._exit(9)

    child = os.fork()
    if not child:
        try:
            sys.setprofile(watch)
            work()
            os._exit(0)
        finally:
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code in (0, 9)
    return code == 9
