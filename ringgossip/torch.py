"""Share PyTorch weights: `save` publishes in the background, and `latest` yields each new version.

    from ringgossip.torch import latest, save

    saving = save(peer, model.state_dict(), "policy.pth")

    for version in latest(peer, "policy.pth"):
        model.load_state_dict(version.state_dict)

`peer` is the result of `open_peer`, `run_peer` or `connect`. PyTorch is imported at the first call.

`save` copies the tensors to CPU memory before it returns, so later changes to them are not saved. A thread
per file then writes, fsyncs and publishes the versions in order.
"""

import copy
import io
import os
import pickle
import re
import threading
import time
import zipfile
from collections import deque
from collections.abc import AsyncIterator, Generator, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from inspect import iscoroutinefunction
from pathlib import Path
from typing import Any, Final

from ringgossip._base.log import log
from ringgossip._base.replacing import replacing
from ringgossip.client import Client
from ringgossip.content.chunks import Readable, hash_stream
from ringgossip.content.manifest import Manifest
from ringgossip.content.names import require_artifact_name
from ringgossip.embedded.loops import in_thread
from ringgossip.embedded.peer import BackgroundPeer, Peer
from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.kinds import KINDS
from ringgossip.results import Artifact, Receipt

__all__ = ["Latest", "Saving", "Version", "latest", "save"]

FOLDER: Final = "saved"  # The subfolder of the peer's data folder to which `save` writes by default.
_MAX_PENDING: Final = 2  # copies of a state in memory: one being written, one queued
# How often `latest` checks whether another node has taken over the model's name. That node's version numbers
# can be lower, so waiting for a higher number would miss it.
_POLL_SECONDS: Final = 5.0
_ANSI_STYLE: Final = re.compile(r"\x1b\[[0-9;]*m")


# --- saving ----------------------------------------------------------------------------------


class Saving(Future[Receipt]):
    """A save in progress. `result()` waits for the receipt, or raises the save's error.

    If the caller never retrieves an error, the next `save` raises it.
    """

    asked = False

    def result(self, timeout: float | None = None) -> Receipt:
        """Return the receipt of the published version; wait for it at most `timeout` seconds."""
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the save's error, or None; wait at most `timeout` seconds."""
        problem = super().exception(timeout)
        self.asked = True
        return problem


def save(
    peer: Any,
    state_dict: Any,
    name: str,
    *,
    board_type: str | None = None,
    num_players: int | None = None,
    quality: float | None = None,
    metadata: Mapping[str, Any] | None = None,
    copies: int = 0,
    timeout: float = 60.0,
    folder: str | os.PathLike[str] | None = None,
) -> Saving:
    """Write `state_dict`, fsync it and publish it as the model `name`, in the background.

    `state_dict` may be anything that `torch.save` accepts. Its tensors are copied before this returns, so you
    may modify them afterwards. With `copies`, the receipt is ready once that many other nodes hold the
    version, or after `timeout` seconds. The file is kept in `folder` (default: `saved/` in the peer's data
    folder). This call blocks while two saves of the same name are pending.

    Raises `UsageError` for an invalid name, and the error of an earlier save if it was never retrieved.
    """
    require_artifact_name(name)
    if name.endswith("/"):
        raise UsageError(f"{name!r} names a folder: `save` writes one file")
    asked = _blocking(peer)
    path = Path(asked.data / FOLDER if folder is None else folder).absolute() / name
    publish = partial(
        asked.publish,
        "models",
        path,
        name=name,
        replace=True,
        board_type=board_type,
        num_players=num_players,
        quality=quality,
        metadata=None if metadata is None else dict(metadata),
        copies=copies,
        timeout=timeout,
    )
    _raise_unretrieved_error()
    line = _enter(path)
    saving = Saving()
    try:
        line.room.acquire()
        try:
            is_flat = path.suffix == ".safetensors"
            state = [_copied_for_safetensors(state_dict, name) if is_flat else _copied(state_dict)]
            line.worker.submit(_save, saving, line, state, path, publish)
        except BaseException:
            line.room.release()
            raise
    except BaseException:
        _leave(path, line)
        raise
    if not isinstance(asked, Client):
        asked.finish_first(saving)
    return saving


@dataclass(slots=True)
class _Line:
    """The queue of saves for one file. It exists only while saves are pending."""

    worker: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(1, "ringgossip save"))
    room: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(_MAX_PENDING))
    saves: int = 0  # pending, including those not yet submitted


_lines: dict[Path, _Line] = {}
_failed: deque[Saving] = deque(maxlen=100)
_lock = threading.Lock()


def _enter(path: Path) -> _Line:
    with _lock:
        line = _lines.setdefault(path, _Line())
        line.saves += 1
        return line


def _leave(path: Path, line: _Line) -> None:
    """Stop a file's thread after its last save, because programs may use a new name for every save."""
    with _lock:
        line.saves -= 1
        if not line.saves:
            del _lines[path]
            line.worker.shutdown(wait=False)


def _raise_unretrieved_error() -> None:
    while _failed:
        ended = _failed.popleft()
        if not ended.asked and (problem := ended.exception()) is not None:
            raise problem


def _reset_after_fork() -> None:
    """Reset the state in a forked child, which has none of our threads."""
    global _lock
    _lock = threading.Lock()
    _lines.clear()
    _failed.clear()


os.register_at_fork(after_in_child=_reset_after_fork)


def _save(saving: Saving, line: _Line, state: list[Any], path: Path, publish: partial[Receipt]) -> None:
    """Write and publish one version in the file's thread. Empties `state`, to free the copy early."""
    try:
        if not saving.set_running_or_notify_cancel():
            return
        _write(state.pop(), path)
        saving.set_result(publish())
    except BaseException as problem:
        log.error("%s is not published: %s", path, problem)
        _failed.append(saving)
        saving.set_exception(problem)
    finally:
        line.room.release()
        _leave(path, line)


def _write(state: Any, path: Path) -> None:
    """Write `state` to a temporary file, fsync it and rename it to `path`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as temporary:
        if path.suffix == ".safetensors":
            from safetensors.torch import save_file

            save_file(state, temporary)
        else:
            import torch

            torch.save(state, temporary)


def _copied(state: Any) -> Any:
    """Return a deep copy of anything that can be pickled, with its tensors in CPU memory.

    Pickling finds the tensors wherever `torch.save` will: in named tuples, dataclasses and modules too.
    """
    import torch

    # id -> (original, copy); holding the original keeps its id unique
    tensors: dict[int, tuple[Any, Any]] = {}
    storages: dict[Any, Any] = {}

    class Pickler(pickle.Pickler):
        def persistent_id(self, value: Any) -> int | None:
            if not isinstance(value, torch.Tensor):
                return None
            if id(value) not in tensors:
                tensors[id(value)] = value, _copied_tensor(value, storages)
            return id(value)

    pickled = io.BytesIO()
    Pickler(pickled, pickle.HIGHEST_PROTOCOL).dump(state)
    pickled.seek(0)
    try:
        return _Unpickler(pickled, {key: made for key, (_, made) in tensors.items()}).load()
    finally:
        # Free the tensors now: the local class refers to both dicts and lives until the next GC cycle.
        tensors.clear()
        storages.clear()


class _Unpickler(pickle.Unpickler):
    """Reads what `_copied` has just pickled in this process."""

    def __init__(self, file: io.BytesIO, tensors: dict[int, Any]) -> None:
        super().__init__(file)
        self._tensors = tensors

    def persistent_load(self, key: int) -> Any:
        return self._tensors[key]


def _copied_tensor(tensor: Any, storages: dict[Any, Any]) -> Any:
    """Return a copy in CPU memory, whatever the default device is. Copies of views share one storage."""
    import torch

    value = tensor.detach()
    if type(value) is not torch.Tensor or value.is_meta:
        made = copy.deepcopy(value)
        return made if value.is_meta else made.cpu()
    special = value.is_quantized or value.is_nested or value.is_conj() or value.is_neg()
    if special or value.layout is not torch.strided:
        made = value.clone() if value.device.type == "cpu" else value.cpu()
    else:
        storage = value.untyped_storage()
        key = (storage.device, storage.data_ptr(), storage.nbytes(), None if storage.nbytes() else id(tensor))
        if key not in storages:
            storages[key] = torch.UntypedStorage(storage.nbytes(), device="cpu").copy_(storage)
        made = torch.empty(0, dtype=value.dtype, device="cpu")
        made.set_(storages[key], value.storage_offset(), value.size(), value.stride())
    return torch.nn.Parameter(made, tensor.requires_grad) if type(tensor) is torch.nn.Parameter else made


def _copied_for_safetensors(state: Any, name: str) -> dict[str, Any]:
    """Return a contiguous CPU copy of each tensor: the format has no strides and no shared storage."""
    import torch

    advice = "safetensors stores only dense tensors by name; save it as .pth instead"
    if not isinstance(state, Mapping):
        raise UsageError(f"{name} cannot hold a {type(state).__name__}: {advice}")
    for key, value in state.items():
        if not (isinstance(key, str) and isinstance(value, torch.Tensor) and value.layout is torch.strided):
            raise UsageError(f"{name} cannot hold the entry {key!r}: {advice}")
    return {key: value.detach().to("cpu", copy=True).contiguous() for key, value in state.items()}


def _blocking(peer: Any) -> Client | BackgroundPeer:
    """Return a handle to `peer` with blocking methods, usable from any thread."""
    if isinstance(peer, Client | BackgroundPeer):
        return peer
    if isinstance(peer, Peer):
        return peer.blocking()
    if iscoroutinefunction(getattr(peer, "publish", None)):
        raise UsageError(
            "this peer runs in your event loop: save from a thread, with `ringgossip.connect(DATA)`"
        )
    raise UsageError(f"{peer!r} is not a peer: pass the result of open_peer, run_peer or connect")


# --- loading ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Version:
    """One loaded version of a model."""

    state_dict: Any
    artifact: Artifact


class Latest:
    """Iterates over new versions of a model. Use `async for` with a peer from `open_peer`."""

    def __init__(self, peer: Any, name: str, map_location: Any, timeout: float | None) -> None:
        self._peer = peer
        self._name = name
        self._map_location = map_location
        self._timeout = timeout
        self._seen: Artifact | None = None

    def __iter__(self) -> Iterator[Version]:
        if iscoroutinefunction(self._peer.wait_for):
            raise UsageError("with a peer of `open_peer`, write `async for`")
        return self

    def __next__(self) -> Version:
        steps = self._search()
        try:
            asked = next(steps)
            while True:
                try:
                    found = self._peer.wait_for("models", self._name, **asked)
                except TimedOut:
                    found = None
                asked = steps.send(found)
        except StopIteration as done:
            found = done.value
        if found is None:
            raise StopIteration
        return self._load(found) or next(self)

    def __aiter__(self) -> AsyncIterator[Version]:
        if not iscoroutinefunction(self._peer.wait_for):
            raise UsageError("with this peer, write `for` without `async`")
        return self

    async def __anext__(self) -> Version:
        steps = self._search()
        try:
            asked = next(steps)
            while True:
                try:
                    found = await self._peer.wait_for("models", self._name, **asked)
                except TimedOut:
                    found = None
                asked = steps.send(found)
        except StopIteration as done:
            found = done.value
        if found is None:
            raise StopAsyncIteration
        return await in_thread(partial(self._load, found)) or await anext(self)

    def _search(self) -> Generator[dict[str, Any], Artifact | None, Artifact | None]:
        """Yield arguments for `wait_for` and receive its results, until a newer version or the timeout."""
        seen = self._seen
        end = None if self._timeout is None else time.monotonic() + self._timeout
        while True:
            left = _POLL_SECONDS if end is None else max(0.0, min(_POLL_SECONDS, end - time.monotonic()))
            found = yield {"newer_than": None if seen is None else seen.sequence, "timeout": left}
            if found is None and seen is not None:
                found = yield {"timeout": 0.0}
                if found is not None and found.origin == seen.origin and found.sequence <= seen.sequence:
                    found = None
            if found is not None or (end is not None and time.monotonic() >= end):
                return found

    def _load(self, artifact: Artifact) -> Version | None:
        """Load a version. Return None if a newer one has replaced the file meanwhile."""
        self._seen = artifact
        path = Path(str(artifact.path))
        try:
            # A newer version may replace the file at any time, even between PyTorch's opens of it.
            with path.open("rb", buffering=0) as file:
                opened = os.fstat(file.fileno())
                try:
                    state = _read(path, self._map_location)
                except Exception:
                    if os.path.samestat(opened, path.stat()):
                        raise
                    return None
                same = os.path.samestat(opened, path.stat()) and opened.st_size == artifact.size
                return Version(state, artifact) if same and _root(file, artifact) == artifact.root else None
        except FileNotFoundError:
            return None
        except Exception as problem:  # torch and safetensors raise many types for a bad file
            # Keep the whole message: torch's first line is general advice, and the cause comes later.
            reason = " ".join(_ANSI_STYLE.sub("", str(problem)).split()) or type(problem).__name__
            raise OperationFailed(
                f"{artifact.text}, version {artifact.sequence}, cannot be loaded: {reason}"
            ) from problem


def _read(path: Path, map_location: Any) -> Any:
    if path.suffix == ".safetensors":
        from safetensors.torch import load_file

        return load_file(path, device=str("cpu" if map_location is None else map_location))
    import torch

    # The legacy non-zip format cannot be memory-mapped.
    return torch.load(path, map_location=map_location, weights_only=True, mmap=zipfile.is_zipfile(path))


def _root(file: Readable, artifact: Artifact) -> str:
    """Hash `file` with the artifact's chunk size and return its root in hex."""
    size, chunk_size = artifact.size, KINDS[artifact.kind].chunk_size
    return Manifest(size, chunk_size, hash_stream(file, size, chunk_size)).root.hex()


def latest(peer: Any, name: str, *, map_location: Any = "cpu", timeout: float | None = None) -> Latest:
    """Yield the newest version of the model `name`, then each newer one as it arrives.

    If several versions arrive while you are busy, you get only the last. Each is loaded with
    `weights_only=True` and memory-mapped, so processes on one machine share it and it stays valid when a
    newer version arrives.

    Iteration stops after `timeout` seconds without a new version, and can be resumed later. With `timeout=0`,
    a loop takes what is available and never waits. Raises `OperationFailed` for a version that cannot be
    loaded; you can continue with the next one.
    """
    return Latest(peer, name, map_location, timeout)
