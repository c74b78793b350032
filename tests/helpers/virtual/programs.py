"""The programs of one machine: trainers, players and loggers, which know nothing of ringgossip."""

import hashlib
import io
import json
import pickle
import shutil
import zipfile
from pathlib import Path
from random import Random

import trio

from ringgossip.simulation.explore.drawing import LOG, POINTER, Data
from tests.helpers.virtual.databases import Recorders
from tests.helpers.virtual.files import content, files_in, generation, labels_in
from tests.helpers.virtual.history import History
from tests.helpers.virtual.virtual_time import next_tick, touch

SERIES = "checkpoint-*"
CHECKPOINT = ("weights.pth", "optimizer.pth", "trainer_state.json")  # a folder's files, as they are written
SHARDS = ("model-00001-of-00002.bin", "model-00002-of-00002.bin")
SHARDED = "final"  # their folder
STATE = ("last/model.bin", "last/optimizer.bin")
INDEX = "model.bin.index.json"
TAG = f"{POINTER}_tag"  # It holds only a checkpoint's name, and is saved with that.
RESULT = "eval.json"  # what a reader adds to a folder
WAYS = ("at once", "slowly", "by rename")
ROTATIONS = ("renaming", "truncating")
ACCIDENTS = ("and died", "until Ctrl-C")  # After Ctrl-C, `torch.save` still closes its archive properly.
REPORT = "report.zip"  # of the kind `files`, but rewritten as a whole
SIDECAR = ".sha256"
_PIECES, _REPORT_PIECES = 3, 12
_PAUSE = 0.7  # between two pieces of a slow save


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _modified(path: Path) -> float:
    return max((one.stat().st_mtime for one in files_in(path)), default=0.0)


class _TensorPickler(pickle.Pickler):
    """Pickles bytes as torch does a tensor's storage: as a reference to another member of the archive."""

    def persistent_id(self, value: object) -> object:
        return ("storage", float, "0", "cpu", len(value)) if isinstance(value, bytes) else None


def archive(label: str, size: int, how: str) -> bytes:
    """Return a zip archive, as `torch.save` writes. It holds no time, so equal runs write equal bytes."""
    buffer, tensor = io.BytesIO(), Random(label).randbytes(size)
    with zipfile.ZipFile(buffer, "w") as members:
        with members.open("model/data.pkl", "w") as index:
            _TensorPickler(index, protocol=2).dump({label.rjust(4096): tensor})
        if how != "until Ctrl-C":
            members.writestr(zipfile.ZipInfo("model/data/0"), tensor)
        members.writestr(zipfile.ZipInfo("model/version"), "3\n")
    return buffer.getvalue()


class Programs:
    """Writes below `work/KIND`, and notes each finished state in the history."""

    def __init__(self, machine: str, work: Path, history: History) -> None:
        self._machine, self._work, self._history = machine, work, history
        self.labels: set[str] = set()  # all that were written on this disk
        self.unfinished: set[Path] = set()  # what is being saved, or was when its program died
        self.recorders = Recorders(history, self._label)

    def checkpoints(self) -> list[Path]:
        """Return the numbered checkpoints, oldest first."""
        found = (self._work / "models").glob(SERIES)
        return sorted((path for path in found if path.suffix not in (SIDECAR, ".tmp")), key=generation)

    async def save(self, path: Path, keys: Data) -> None:
        history, how = self._history, keys.get("how", "at once")
        self.unfinished.add(path)
        history.overwrite(self._machine, path.name, labels_in(path) if keys.get("append") else ())
        if path.suffix == ".db":
            self.recorders.record(path, keys)
        elif path.suffix == ".jsonl" or path.name.endswith(LOG):
            await self._append(path, keys)
        else:
            history.reached[f"saved {how}"] += 1
            await self._save_whole(path, keys, how)
            if how in ACCIDENTS:
                return
        self.unfinished.remove(path)
        for label in labels_in(path):
            history.items[label].is_finished = True
            history.items[label].written_at = trio.current_time()

    async def save_shards(self, folder: Path, keys: Data) -> None:
        """Save over the last model as `save_pretrained` does. A shard begins with the time of its save."""
        folder.mkdir(exist_ok=True)
        self.unfinished.add(folder)
        save = f"{self._machine} {trio.current_time()}\n"
        for name, size in zip(SHARDS, (100, keys["size"]), strict=True):
            await self._write(folder / name, save.encode() + Random(save).randbytes(size), "at once")
            if keys.get("how") in ACCIDENTS:
                return
            await trio.sleep(_PAUSE)
        await self._write(folder / INDEX, b"{}", "at once")
        self.unfinished.remove(folder)

    async def save_state(self, keys: Data) -> None:
        """Save over a fixed folder as accelerate does. Each file begins with the time of its save."""
        paths = [self._work / "models" / name for name in STATE]
        paths[0].parent.mkdir(exist_ok=True)
        save = f"{self._machine} {trio.current_time()}\n"
        for path, size in zip(paths, (200, keys["size"]), strict=True):
            await self._write(path, save.encode() + Random(save + path.name).randbytes(size), "at once")

    async def rotate(self, path: Path, how: str) -> None:
        """Shift the numbered files up, as logrotate does, and make the first of them from `path`."""
        for number in sorted(
            (int(old.suffix[1:]) for old in path.parent.glob(f"{path.name}.*")), reverse=True
        ):
            Path(f"{path}.{number}").rename(f"{path}.{number + 1}")
        if how == "renaming":
            path.rename(f"{path}.1")
        else:
            await next_tick()
            touch(Path(shutil.copyfile(path, f"{path}.1")))
        path.write_bytes(b"")
        touch(path)

    async def tag(self, checkpoint: Path) -> None:
        """Name the newest checkpoint, as DeepSpeed does."""
        await next_tick()
        await self._write(checkpoint.with_name(TAG), checkpoint.name.encode(), "at once")

    def evaluate(self, checkpoint: Path) -> None:
        """Add a result to a checkpoint folder."""
        self._history.states.add(result := json.dumps({"judge": self._machine}).encode())
        (checkpoint / RESULT).write_bytes(result)
        touch(checkpoint / RESULT)

    def _label(self, path: Path) -> str:
        self.labels.add(label := self._history.label(self._machine, path.parent.name, path.name))
        return label

    async def _save_whole(self, path: Path, keys: Data, how: str) -> None:
        target = path.with_name(f"{path.name}.tmp") if how == "by rename" else path
        size = keys.get("size", 0)
        if keys.get("folder"):
            label = self._label(path)
            remove(target)
            target.mkdir()
            for name in CHECKPOINT[: 1 if how in ACCIDENTS else None]:
                data = (
                    archive(label + name, size, how) if name.endswith(".pth") else json.dumps(label).encode()
                )
                await self._write(target / name, data, how if how == "until Ctrl-C" else "at once")
                await trio.sleep(0 if how == "at once" else keys.get("pause", _PAUSE))
        else:
            if path.name == POINTER:
                newest = [one.name for one in sorted(self.checkpoints(), key=_modified)[-1:]]
                data = " ".join([self._label(path), *newest]).encode()
            else:
                data = archive(self._label(path), size, how)
            if target.is_dir():
                remove(target)
            await self._write(target, data, how)
        if target != path:
            await next_tick()
            if path.is_dir() or target.is_dir():
                remove(path)
            target.replace(path)
        if keys.get("sidecar") and path.is_file() and how not in ACCIDENTS:
            await next_tick()
            await self._write(Path(f"{path}{SIDECAR}"), hashlib.sha256(data).hexdigest().encode(), "at once")

    async def _write(self, path: Path, data: bytes, how: str, mode: str = "wb") -> None:
        (self._history.truncated if how == "until Ctrl-C" else self._history.states).add(data)
        pieces = _REPORT_PIECES if path.name == REPORT else _PIECES
        size = len(data) // pieces + 1 if how in ("slowly", "and died") else len(data)
        with path.open(mode, buffering=0) as file:
            file.write(data[:size])
            touch(path)
            for start in range(size, 0 if how == "and died" else len(data), size):
                await trio.sleep(_PAUSE)
                file.write(data[start : start + size])
                touch(path)

    async def _append(self, path: Path, keys: Data) -> None:
        is_log = path.suffix != ".jsonl"
        mode = "wb" if is_log and not keys.get("append") else "ab"
        state = content(path) if mode == "ab" else b""
        lines = [
            json.dumps({"id": self._label(path)}).encode() + b"\n" for _ in range(keys.get("games") or 5)
        ]
        if state and not state.endswith(b"\n"):  # The last writer was killed in the middle of a line.
            lines.insert(0, b"\n")
        for line in lines:
            state += line
            (self._history.logs if is_log else self._history.states).add(state)
        await self._write(path, b"".join(lines), keys.get("how", "at once"), mode)
