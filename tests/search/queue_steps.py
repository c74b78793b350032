"""The steps of a queue's stories. Each public method is a word that a story can use."""

import os
from pathlib import Path

import trio

from ringgossip._base import disks
from ringgossip.simulation.explore.drawing import Data
from ringgossip.storage.layout import allocated
from tests.helpers.virtual.disks import SmallDisks, default_limits
from tests.helpers.virtual.files import content, files_in
from tests.helpers.virtual.history import Finding, History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.queues import folder, is_trainer, is_worker
from tests.search.queue_programs import LABEL, QueuePrograms, entries
from tests.search.replacements import ReplacementSteps

JOINING = 30  # seconds after its start from which a new inbox gets every item
BATCH_DAMAGE = ("flip", "flip last", "truncate", "delete")
LEDGER_DAMAGE = ("overwrite", "truncate", "delete")  # SQLite cannot notice every flipped byte.
_SETTLING = 6  # seconds in which a peer that stops may not have noted a folder's rename
_POLL = 0.5
_WATCHING = 8  # seconds in which a folder arrives, unless a fault delays it
_IN_FLIGHT = 2  # seconds in which an inbox may still place what it began before its disk filled
_ROUNDING = 64 * 1024  # Folders and the last blocks of files take room that no item's size shows.


def _damage(path: Path, how: str) -> None:
    """Damage a file as a disk does, which leaves its mode and its mtime."""
    if how == "delete":
        path.unlink()
        return
    before, data = path.stat(), bytearray(path.read_bytes())
    if how == "truncate":
        del data[len(data) // 2 :]
    elif how == "overwrite":
        data[:100] = b"\xff" * 100
    elif how == "flip last":
        data[-1] ^= 1
    else:
        data[LABEL.search(data.decode("latin-1")).start() + 1] ^= 1
    path.chmod(0o600)
    with path.open("r+b") as file:
        file.write(data)
        file.truncate()
    path.chmod(before.st_mode)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


class QueueSteps(ReplacementSteps):
    def __init__(
        self,
        machines: dict[str, Machine],
        bucket: Path,
        disks: SmallDisks,
        history: History,
        peers: trio.Nursery,
        programs: QueuePrograms,
    ) -> None:
        super().__init__(machines, bucket, disks, history, peers)
        self._programs = programs

    # --- programs ---------------------------------------------------------------------------------

    async def send(self, machine: Machine, keys: Data) -> None:
        """Write `count` files of `size` bytes."""
        self._programs.write_files(machine, keys["count"], keys.get("size", 0))

    async def send_lines(self, machine: Machine, keys: Data) -> None:
        """Append `count` lines to `name`. `hold` keeps the file open, and `half` cuts the last line."""
        hold, half = keys.get("hold", False), keys.get("half", False)
        self._reached["lines held open"] += hold
        self._reached["half a line written"] += half
        self._programs.write_lines(machine, keys["name"], keys["count"], hold=hold, half=half)

    async def rotate_lines(self, machine: Machine, keys: Data) -> None:
        self._programs.rotate_lines(machine, keys["name"])

    async def send_folder(self, machine: Machine, keys: Data) -> None:
        """Rename a folder of `count` files into the outbox. It may be `nested`, and built `inside`."""
        self._reached["folder sent while the peer was down"] += machine.peer is None
        name = self._programs.write_folder(
            machine,
            keys["count"],
            is_nested=keys.get("nested", False),
            is_built_inside=keys.get("inside", False),
        )
        async with trio.open_nursery() as trainers:
            for trainer in filter(is_trainer, self._machines.values()):
                if trainer.peer is not None:
                    trainers.start_soon(self._await_folder, trainer, folder(trainer) / machine.node / name)

    async def _await_folder(self, trainer: Machine, path: Path) -> None:
        """Check a folder as soon as it appears. The oracle polls only once a second."""
        taken, label = self._programs.inboxes[trainer.name].taken, self._programs.folders[path.name]
        with trio.move_on_after(_WATCHING):
            while label not in taken:
                if path.exists():
                    self._programs.is_whole(trainer, path)
                    return
                await trio.sleep(0.05)

    async def consume(self, machine: Machine, keys: Data) -> None:
        self._programs.take(machine, keys["every"], keys.get("how", "files"))

    async def expect(self, machine: Machine, keys: Data) -> None:
        """Take items for `seconds`, and check that all have arrived. No fault may be in the way."""
        with trio.move_on_after(keys["seconds"]):
            while self._programs.missing(machine):
                await trio.sleep(_POLL)
                self._programs.take(machine)
        if missing := self._programs.missing(machine):
            self._history.findings.append(Finding("an item was late", machine.name, keys["of"], missing[0]))

    # --- machines ---------------------------------------------------------------------------------

    async def _start(self, machine: Machine, keys: Data) -> None:
        """Start a peer that was just stopped. With `clock`, its clock now has that error."""
        if "clock" in keys:
            self._reached["clock stepped"] += keys["clock"] != machine.clock.error
            machine.clock.error = keys["clock"]
        if is_worker(machine):
            has_ledger = any(machine.data.glob("queues/*")) and "ledger" not in keys
            for name, label in self._programs.folders.items():
                item = self._programs.items[label]
                is_recent = item.written_at > trio.current_time() - _SETTLING
                may_be_unknown = is_recent or machine.was_filled or not has_ledger
                if may_be_unknown and (folder(machine) / name).exists():
                    item.may_leave_folder = True
        await super()._start(machine, keys)

    async def join(self, machine: Machine, keys: Data) -> None:
        if not is_trainer(machine):
            await super().join(machine, keys)
            return
        self._reached["inbox joined late"] += 1
        inbox = self._programs.inboxes[machine.name]
        workers = filter(is_worker, self._machines.values())
        inbox.done_before = set(self._programs.items).difference(*map(self._programs.in_outbox, workers))
        await self._start(machine, {"seconds": 0})
        inbox.due_from = trio.current_time() + JOINING

    async def damage_batch(self, machine: Machine, keys: Data) -> None:
        """Damage the stored batch number `which`, in the way `how`."""
        top = machine.data / ("published" if is_worker(machine) else "replicas")
        batches = sorted(path for path in files_in(top) if LABEL.search(content(path).decode("latin-1")))
        if not batches:
            return
        try:
            _damage(batches[keys["which"] % len(batches)], keys["how"])
        except FileNotFoundError:
            return  # The store's thread has just removed it.
        self._reached[f"batch damaged on a {'worker' if is_worker(machine) else 'trainer'}"] += 1

    async def damage_ledger(self, machine: Machine, keys: Data) -> None:
        """Kill a worker's peer, and damage its ledgers in the way that `ledger` names."""
        async with machine.operating:
            await machine.stop()
            for path in list(files_in(machine.data / "queues")):
                if path.read_bytes().startswith(b"SQLite format 3"):
                    self._reached["ledger damaged"] += 1
                    _damage(path, keys["ledger"])
            await self._start(machine, keys)

    async def fill_disk(self, machine: Machine, keys: Data) -> None:
        async with trio.open_nursery() as checks:
            if is_trainer(machine):
                checks.start_soon(self._check_floor, machine, keys["seconds"])
            await super().fill_disk(machine, keys)

    async def _check_floor(self, trainer: Machine, seconds: float) -> None:
        """Check that an inbox below its disk's floor gets a new item only if that is its only one."""
        floor = default_limits()["floor_bytes"]
        with trio.move_on_after(seconds):
            await trio.sleep(_IN_FLIGHT)
            before = set(entries(trainer))
            while True:
                await trio.sleep(_POLL)
                present = set(entries(trainer))
                if len(present) > 1 and present - before:
                    # A batch may have arrived after the last item was placed.
                    batches = sum(allocated(trainer.data / name) for name in ("replicas", "partial"))
                    free = disks.usage(trainer.disk).free + batches
                    if free < floor - _ROUNDING:
                        detail = f"{len(present)} items leave {free} bytes"
                        self._history.findings.append(
                            Finding("an inbox ignored the floor", trainer.name, "", detail)
                        )
                before = present
