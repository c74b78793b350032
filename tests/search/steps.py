"""The steps of a story. Each public method of `Steps` is a word that a story can use."""

import logging
import shutil
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random

import trio

from ringgossip._base.locations import AUTHORITY
from ringgossip._base.log import log
from ringgossip.cli.retire import orders_against
from ringgossip.content.extracts import SOURCE_ORIGIN
from ringgossip.errors import RinggossipError
from ringgossip.node.peer import Peer
from ringgossip.results import Artifact
from ringgossip.simulation.explore.drawing import Data
from tests.helpers.virtual.commands import JoinedMachine
from tests.helpers.virtual.databases import read_games
from tests.helpers.virtual.disks import SmallDisks
from tests.helpers.virtual.files import JOURNALS, bytes_in, files_in, labels_in, labels_in_bucket, number
from tests.helpers.virtual.history import Finding, History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.programs import ACCIDENTS, INDEX, RESULT, SERIES, SHARDED, SIDECAR, remove
from tests.helpers.virtual.virtual_time import next_tick, real_sleep, touch
from tests.search.commits import state_of
from tests.search.reserves import RELEASE_SECONDS, is_short, releasable

_TIMEOUT = 20.0
_UNPUBLISHED = "the drain ended before"
_ABSENCE_NOTICED = 90  # seconds until a peer has declared a node dead, and counts its absence
_TIDY_POLLS = 10  # A store tidies up in a thread, which needs real time.
Step = Callable[["Steps", Machine, Data], Awaitable[None]]


def _program(step: Step) -> Step:
    """Mark a step that changes a machine's own files, whether or not its peer runs."""

    async def run(self: Steps, machine: Machine, keys: Data) -> None:
        async with machine.writing:
            await next_tick()
            if machine.exists and not machine.is_leaving:
                await step(self, machine, keys)
                self._note_names(machine)

    return run


def _command(step: Callable[[Steps, Machine, Data, Peer], Awaitable[None]]) -> Step:
    """Mark a step that needs a running peer, which may refuse it."""

    async def call(self: Steps, machine: Machine, keys: Data, peer: Peer) -> None:
        if step.__name__ in ("withdraw", "pin", "offload"):
            self._history.handled.add(keys["name"])
        try:
            await step(self, machine, keys, peer)
        except RinggossipError as error:
            log.info("%s refused %s: %s", machine.name, step.__name__, error)

    async def run(self: Steps, machine: Machine, keys: Data) -> None:
        if not machine.is_leaving:
            machine.command(partial(call, self, machine, keys))

    return run


def _operation(step: Step) -> Step:
    """Mark a step that stops a peer."""

    async def run(self: Steps, machine: Machine, keys: Data) -> None:
        async with machine.operating:
            if machine.peer is not None:
                await step(self, machine, keys)

    return run


def _path(machine: Machine, keys: Data) -> Path:
    return machine.work / keys["kind"] / keys["name"]


@contextmanager
def _logged() -> Iterator[list[str]]:
    """Collect what all peers log meanwhile."""
    lines: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        lines.append(record.getMessage())
        return True

    log.addFilter(collect)
    try:
        yield lines
    finally:
        log.removeFilter(collect)


class Steps:
    def __init__(
        self,
        machines: dict[str, Machine],
        bucket: Path,
        disks: SmallDisks,
        history: History,
        peers: trio.Nursery,
    ) -> None:
        self._machines, self._history, self._peers = machines, history, peers
        self._bucket, self._unmounted = bucket, bucket.with_name("unmounted")
        self._disks = disks
        self._reached = history.reached

    def _note_names(self, machine: Machine) -> None:
        for path in filter(machine.is_own, machine.work.glob("*/*")):
            if path.name.endswith(JOURNALS) or path.name.startswith(".ringgossip-backup."):
                continue
            found = labels_in(path)
            for label in found:
                self._history.items[label].names.add((machine.name, path.name))
            sizes = self._history.sizes.setdefault((machine.name, machine.losses, path.name), {})
            oldest = next((label for label in self._history.items if label in found), "")
            sizes[oldest] = max(sizes.get(oldest, 0), bytes_in(path) + bytes_in(Path(f"{path}-wal")))
        machine.note_deletions()
        self._history.apply_retention(machine.name, machine.settings.get("retention", []))

    @contextmanager
    def _destroying(self, path: Path) -> Iterator[None]:
        """Release the promises for what the block destroys at `path`, unless a copy stays elsewhere."""
        doomed = labels_in(path)
        if path.name == "replicas":  # A node's extracts stand in for replicas.
            extracted = labels_in(path.with_name("published"))
            doomed |= {label for label in extracted if self._history.items[label].is_deleted}
        yield
        staying = (one.data / "replicas" for one in self._machines.values() if not one.is_leaving)
        for label in doomed - labels_in(*staying) - labels_in_bucket(self._bucket):
            self._history.items[label].vouchers.clear()

    # --- programs ---------------------------------------------------------------------------------

    def _delete(self, machine: Machine, path: Path) -> None:
        if machine.inbox == machine.work:
            machine.taken |= labels_in(path)
        self._history.results.discard(path / RESULT)
        with self._destroying(path):
            remove(path)
            remove(Path(f"{path}{SIDECAR}"))

    def _others(self, machine: Machine) -> list[Path]:
        return [one.data / "replicas" for one in self._machines.values() if one is not machine]

    def _change(self, top: Path, keys: Data) -> None:
        for name, size in keys["sizes"].items():
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).write_bytes(f"{keys['at']}\n".encode() + Random(f"{name} {keys}").randbytes(size))
            touch(top / name)
        for name in keys["delete"]:
            remove(top / name)

    @_program
    async def save_series(self, machine: Machine, keys: Data) -> None:
        """Write and delete files in a mirror without commits, and note its state."""
        self._change(machine.work / "models", keys)
        self._history.commits.append(state_of(machine.work / "models"))

    @_program
    async def commit(self, machine: Machine, keys: Data) -> None:
        """Write and delete files, and commit them unless the program is `killed`."""
        top, history, ended = machine.work / "models", self._history, trio.Event()
        self._change(top, keys)

        async def call(peer: Peer) -> None:
            history.commits.append(state_of(top))
            try:
                await peer.commit(top)
                history.last_returned = len(history.commits) - 1
                self._reached["committed"] += 1
            finally:
                ended.set()

        if machine.peer is not None and not keys.get("killed"):
            machine.command(call)
            await ended.wait()

    @_program
    async def save(self, machine: Machine, keys: Data) -> None:
        """Write a file. With `rotate`, keep that many checkpoints; with `best`, also the oldest."""
        if keys.get("begin_again") or machine.inbox == machine.work:
            self._delete(machine, _path(machine, keys))
        if "rotate" in keys and keys.get("delete_first"):  # as accelerate does
            self._rotate(machine, keys, keys["rotate"] - 1)
        await machine.programs.save(_path(machine, keys), keys)
        if keys.get("tag") and keys.get("how") not in ACCIDENTS:
            await machine.programs.tag(_path(machine, keys))
        if "rotate" in keys and keys.get("how") not in ACCIDENTS:
            self._rotate(machine, keys, keys["rotate"])

    @_program
    async def save_shards(self, machine: Machine, keys: Data) -> None:
        is_known = any(any(replicas.rglob(INDEX)) for replicas in self._others(machine))
        if keys.get("how") in ACCIDENTS and not is_known:
            return  # Without a predecessor, a torn save looks like a folder that was copied in any order.
        await machine.programs.save_shards(machine.work / "models" / SHARDED, keys)

    @_program
    async def save_state(self, machine: Machine, keys: Data) -> None:
        await machine.programs.save_state(keys)

    def _rotate(self, machine: Machine, keys: Data, keep: int) -> None:
        for old in machine.programs.checkpoints()[1 if keys.get("best") else 0 : -keep or None]:
            self._reached["checkpoint rotated"] += 1
            if "size" in keys and not all(labels_in(old) & labels_in(one) for one in self._others(machine)):
                self._reached["rotation outran the link"] += 1
            machine.rotated |= labels_in(old) & machine.programs.labels
            self._delete(machine, old)

    async def play(self, machine: Machine, keys: Data) -> None:
        """Record `games` in a database, `every` so many seconds `until` a time."""
        while trio.current_time() <= keys["until"]:
            await self.save(machine, keys)
            await trio.sleep(keys["every"])

    async def read(self, machine: Machine, keys: Data) -> None:
        """List the delivered databases once, or the machine's `own`; then connect to each several `times`."""
        losses = machine.losses
        folder = (machine.work if keys.get("own") else machine.inbox) / "games"
        databases = (path for path in files_in(folder) if ".jsonl" not in path.suffixes)
        listed = {path: games for path in databases if (games := labels_in(path))}

        async def connect(path: Path) -> None:
            is_renamed = any(len(self._history.items[label].names) > 1 for label in listed[path])
            if machine.losses == losses and (path.exists() or not is_renamed):
                await read_games(machine.name, path, keys, self._history, is_renamed=is_renamed)

        for _ in range(keys.get("times", 1)):
            async with trio.open_nursery() as readers:
                for path in listed:
                    readers.start_soon(connect, path)
            await trio.sleep(3)

    async def train(self, machine: Machine, keys: Data) -> None:
        """Save checkpoints from the step `first` on, or else after the highest in the folder."""
        finished = filter(self._is_finished, machine.programs.checkpoints())
        last = max(finished, key=lambda path: number(path.name), default=None)
        if last is None and keys.get("how") in ACCIDENTS:
            return  # Only `complete:` could tell what a first checkpoint lacks.
        if last is not None and "first" in keys:
            self._reached["run restarted"] += 1
        elif last is not None and not machine.is_own(last):
            self._reached["run resumed from a delivery"] += 1
        first = keys.get("first") or (number(last.name) + 1 if last else 8)
        for step in range(first, first + keys.get("saves", 1)):
            due = trio.current_time() + keys.get("every", 0)
            await self.save(machine, keys | {"kind": "models", "name": SERIES.replace("*", str(step))})
            await trio.sleep_until(due)

    @_program
    async def clear(self, machine: Machine, keys: Data) -> None:
        """Delete every checkpoint. Those that other nodes have must stay there."""
        for path in machine.programs.checkpoints():
            self._history.vouch("clear", machine.name, labels_in(path) & labels_in(*self._others(machine)))
            self._delete(machine, path)
            await trio.sleep(0.3)

    @_program
    async def delete(self, machine: Machine, keys: Data) -> None:
        self._delete(machine, _path(machine, keys))

    @_program
    async def rename(self, machine: Machine, keys: Data) -> None:
        path = _path(machine, keys)
        machine.programs.recorders.close()
        if any(Path(f"{path}{end}").exists() for end in JOURNALS):
            return  # A database would lose what is in its journal.
        target = path.with_name(keys.get("to", f"old-{path.name}"))
        if path.exists() and not target.exists():
            self._history.overwrite(machine.name, target.name)
            for other in self._machines.keys() - {machine.name}:  # No earlier author counts after a rename.
                self._history.overwrite(other, path.name)
            with self._destroying(path):  # The new name may not be shared.
                path.rename(target)

    @_program
    async def rotate(self, machine: Machine, keys: Data) -> None:
        """Add `games` to JSON Lines, and at once make `NAME.1` of them, by `renaming` or `truncating`."""
        path = _path(machine, keys)
        await machine.programs.save(path, {"games": keys["games"]})
        self._note_names(machine)
        self._reached[f"games rotated by {keys['how']}"] += 1
        await machine.programs.rotate(path, keys["how"])

    @_program
    async def evaluate(self, machine: Machine, keys: Data) -> None:
        """Add a file to each old checkpoint folder, and to each delivered one."""
        for checkpoint in filter(Path.is_dir, machine.programs.checkpoints()[:-1]):
            self._reached["file added to an old checkpoint"] += 1
            machine.programs.evaluate(checkpoint)
        for checkpoint in filter(Path.is_dir, machine.inbox.glob(f"models/{SERIES}")):
            if not (checkpoint / RESULT).exists():
                self._reached["file added to a delivery"] += 1
                machine.programs.evaluate(checkpoint)
                self._history.results.add(checkpoint / RESULT)

    @_program
    async def copy_run(self, machine: Machine, keys: Data) -> None:
        """Copy the checkpoints of `origin` with new file times, the newest first."""
        source = self._machines.get(keys["origin"], machine)
        for path in reversed(source.programs.checkpoints()):
            await next_tick()
            target = machine.work / "models" / path.name
            if path.exists() and not target.exists() and not source.writing.locked():
                self._reached["run copied"] += 1
                self._history.overwrite(machine.name, path.name)
                (shutil.copytree if path.is_dir() else shutil.copy)(path, target)
                for file in files_in(target):
                    touch(file)

    async def take(self, machine: Machine, keys: Data) -> None:
        """Consume a delivered file."""
        for path in list(machine.inbox.rglob(keys["name"])):
            self._reached["delivery taken"] += 1
            machine.taken |= labels_in(path)
            self._history.results.discard(path / RESULT)
            remove(path)

    # --- commands ---------------------------------------------------------------------------------

    async def publish(self, machine: Machine, keys: Data) -> None:
        if not keys.get("unchanged"):
            await self.save(machine, keys)
        await self._publish(machine, keys)

    def _is_finished(self, path: Path) -> bool:
        found = labels_in(path)
        return bool(found) and all(self._history.items[label].is_finished for label in found)

    @_command
    async def _publish(self, machine: Machine, keys: Data, peer: Peer) -> None:
        async with machine.writing:
            if self._is_finished(path := _path(machine, keys)):
                self._history.overwrite(machine.name, path.name, labels_in(path))
                if "expires" in keys:
                    for item in self._history.named(path.name, machine.name).values():
                        item.expires_at = min(item.expires_at, item.saved_at + keys["expires"])
                terms = {key: keys.get(key) for key in ("keep_versions", "expires")}
                await peer.publish(keys["kind"], path, timeout=_TIMEOUT, **terms)

    @_command
    async def offload(self, machine: Machine, keys: Data, peer: Peer) -> None:
        async with machine.writing:
            if self._is_finished(path := _path(machine, keys)):
                self._history.overwrite(machine.name, path.name, found := labels_in(path))
                terms = {"copies": keys.get("copies", 1), "force": keys.get("force", False)}
                await peer.offload(keys["kind"], path, timeout=_TIMEOUT, **terms)
                self._history.vouch("offload", machine.name, found)
                for label in () if terms["force"] or machine.pinned or keys["kind"] == "games" else found:
                    self._history.items[label].is_for_good = True

    def _node(self, name: str | None) -> str | None:
        return self._machines[name].node if name in self._machines else name

    def _artifacts(self, machine: Machine, keys: Data, peer: Peer) -> list[Artifact]:
        """Return the artifact of this name, or the files below it."""
        found = peer.artifacts(keys["kind"], origin=self._node(keys.get("origin", machine.name)))
        return [one for one in found if one.name.partition("/")[0] == keys["name"]]

    @_command
    async def withdraw(self, machine: Machine, keys: Data, peer: Peer) -> None:
        for artifact in self._artifacts(machine, keys, peer):
            try:
                await peer.withdraw(artifact.text)
            finally:
                for item in self._history.named(keys["name"], machine.name).values():
                    item.is_ended = True

    @_command
    async def pin(self, machine: Machine, keys: Data, peer: Peer) -> None:
        for artifact in self._artifacts(machine, keys, peer):
            machine.pinned.add(artifact.text)
            if path := (await peer.pin(artifact.text)).path:
                self._history.vouch("pin", machine.name, labels_in(Path(path)))

    @_command
    async def unpin(self, machine: Machine, keys: Data, peer: Peer) -> None:
        for artifact in self._artifacts(machine, keys, peer):
            try:
                await peer.unpin(artifact.text)
            finally:
                for item in self._history.named(keys["name"]).values():
                    item.vouchers.discard(("pin", machine.name))

    @_command
    async def gc(self, machine: Machine, keys: Data, peer: Peer) -> None:
        machine.has_run_gc = True
        for path in machine.reported_last_copies() if keys.get("force") else ():
            for label in labels_in(path) - labels_in(machine.data / "replicas"):
                self._history.items[label].vouchers.clear()  # The user was warned.
        await peer.gc(force=keys.get("force", False))

    @_command
    async def retire_gone(self, machine: Machine, keys: Data, peer: Peer) -> None:
        """Run `retire --gone-for` with `seconds`, and delete the retired nodes' delivered games."""
        orders, _ = orders_against(peer.gone_nodes(), keys["seconds"], machine.data / AUTHORITY)
        for node, stopped_at in self._history.stopped_at.items():
            listed = peer.artifacts(origin=node)
            is_spared = any(found.kind == "models" or found.text in machine.pinned for found in listed)
            sources = {found.metadata.get(SOURCE_ORIGIN, node) for found in listed} - {node}
            has_games_of_others = any(peer.artifacts("games", origin=source) for source in sources)
            gone_for = trio.current_time() - stopped_at
            watched_for = min(gone_for, trio.current_time() - machine.started_at)
            is_due = bool(listed) and not is_spared and watched_for > keys["seconds"] + _ABSENCE_NOTICED
            for fault, is_found in (
                ("retired too early", node in orders and gone_for < keys["seconds"]),
                ("retired with a model or a pin", node in orders and is_spared),
                ("gone node is not retired", node not in orders and is_due and not has_games_of_others),
            ):
                self._history.findings += [Finding(fault, machine.name, node)] * is_found
        for node, order in orders.items():
            self._reached["gone node retired"] += 1
            peer.retire(order)
            remove(machine.inbox / "games" / node)
            replicas = (other.data / "replicas/games" / node for other in self._machines.values())
            extracts = (
                Path(found.path)
                for other in self._machines.values()
                for found in (other.peer.artifacts("games", unlisted=True) if other.peer else ())
                if found.path and found.metadata.get(SOURCE_ORIGIN) == node
            )
            for label in labels_in(*replicas, *extracts):
                self._history.items[label].vouchers.clear()  # A living node's file with it still counts.

    @_command
    async def rollback(self, machine: Machine, keys: Data, peer: Peer) -> None:
        for version in (await peer.versions("models", keys["name"]))[keys.get("back", 1) :][:1]:
            try:
                await peer.rollback(
                    "models", keys["name"], version.sequence, origin=version.origin, timeout=_TIMEOUT
                )
                self._reached["rolled back"] += 1
            finally:
                self._history.overwrite(None, keys["name"])

    @_command
    async def expire(self, machine: Machine, keys: Data, peer: Peer) -> None:
        """End what the mirrored folder lacks. No other checkpoint may be lost."""
        folder = machine.work / "models"
        for item in self._history.items.values():
            is_absent = item.kind == "models" and not any((folder / name).exists() for _, name in item.names)
            item.is_ended |= is_absent
        for artifact in (await peer.expire(folder, timeout=_TIMEOUT))["expired"]:
            self._reached["lost trainer's checkpoint ended"] += artifact.split("/")[1] != machine.node

    @_command
    async def wait(self, machine: Machine, keys: Data, peer: Peer) -> None:
        await peer.wait_for(
            keys["kind"], keys["name"], origin=self._node(keys.get("origin")), timeout=_TIMEOUT
        )

    @_command
    async def wait_all(self, machine: Machine, keys: Data, peer: Peer) -> None:
        """Wait for all deliveries. Each name that stayed listed must be there, unless it was deleted here."""
        before, expiries = {one.text for one in peer.artifacts("models")}, machine.expiries.copy()
        await peer.wait_for_all("models", timeout=_TIMEOUT)
        self._reached["all was delivered"] += 1
        before -= (machine.expiries - expiries).keys()  # A new run may have published such a name again.
        stayed = (one for one in peer.artifacts("models") if one.text in before and not one.newer_by)
        for name in (one.name.removesuffix("/") for one in stayed):
            is_deleted = machine.taken.intersection(self._history.named(name))
            is_there = labels_in(machine.inbox / "models" / name)
            if not (is_there or is_deleted or self._is_lost_and_superseded(machine, name)):
                self._history.findings.append(Finding("missing after wait", machine.name, name))

    def _is_lost_and_superseded(self, machine: Machine, name: str) -> bool:
        """Return whether no running peer holds a checkpoint, while `machine` has a later one."""
        running = (other.peer for other in self._machines.values() if other.peer is not None)
        # A path alone may be that of a checkpoint which had this name, and was deleted.
        copies = (found for peer in running for found in peer.artifacts() if found.complete or found.fallback)
        held = {found.name.removesuffix("/") for found in copies if found.path}
        here = filter(self._is_finished, machine.inbox.glob(f"models/{SERIES}"))
        return name not in held and any(number(path.name) > number(name) for path in here)

    @_command
    async def change(self, machine: Machine, keys: Data, peer: Peer) -> None:
        machine.settings |= {key: keys[key] for key in ("retention", "keep", "want") if key in keys}
        peer.reload(machine.config())
        self._history.apply_retention(machine.name, machine.settings.get("retention", []), may_extend=True)

    @_command
    async def drain(self, machine: Machine, keys: Data, peer: Peer) -> None:
        await self._drain(machine, peer, keys.get("seconds"))

    @_command
    async def move_out(self, machine: Machine, keys: Data, peer: Peer) -> None:
        """Move a known file of games away, or `delete` it, right after its last game. Then drain."""
        path = _path(machine, keys)
        async with machine.writing:
            if machine.is_leaving or not path.exists() or not await self._drain(machine, peer):
                return
            await next_tick()
            await machine.programs.save(path, keys)
            machine.programs.recorders.close()
            self._note_names(machine)
            if any(Path(f"{path}{end}").exists() for end in JOURNALS):
                return  # A reader has it open.
            games = labels_in(path)
            with self._destroying(path):
                moved = path.rename(machine.disk / path.name)
                if keys.get("delete"):
                    moved.unlink()
            is_drained = await self._drain(machine, peer)
            if is_drained and machine.peer is peer and str(path) not in str(peer.status()["problems"]):
                self._history.vouch("drain", machine.name, games)

    def _covered(self, machine: Machine) -> set[str]:
        """Return what a stop or a drain must hand over: shared files, listed versions, and kept games."""
        games = (machine.data / "replicas" / artifact.text for artifact in machine.peer.artifacts("games"))
        kept = (path for newest in games for path in newest.parent.glob(f"{newest.name}@*"))
        known = {machine.data / "replicas" / found.text for found in machine.peer.artifacts(unlisted=True)}
        unknown = set(machine.data.glob("replicas/games/*/*.db")) - known
        return (
            labels_in(*filter(self._is_finished, machine.shared()), *kept, *unknown) | machine.listed_labels()
        )

    async def _drain(self, machine: Machine, peer: Peer, seconds: float | None = None) -> bool:
        before = self._covered(machine)
        result = await peer.drain(seconds)
        log.info("%s drained: %s", machine.name, result)
        if not result.complete:
            self._reached["drain failed"] += 1
        elif machine.peer is peer:
            self._history.vouch("drain", machine.name, before & self._covered(machine))
        return result.complete

    async def _hand_over(self, machine: Machine, peer: Peer) -> bool:
        """Do what SIGTERM does first; return whether it named nothing that stays behind."""
        before, said = self._covered(machine), []
        others = (other for other in self._machines.values() if other is not machine)
        elsewhere = labels_in(*self._others(machine), *(other.work for other in others))
        last_copies = before - elsewhere - labels_in(machine.work)
        with _logged() as lines:
            left_behind = await peer.hand_over(lambda text, level: said.append(text))
        said += [line for line in lines if line.startswith(f"{_UNPUBLISHED} {machine.work}/")]
        log.info("%s handed over: %s", machine.name, said)
        is_named = any(text.startswith(("leaving, and", "leaving before")) for text in said)
        assert left_behind or not is_named, "`ringgossip stop` would say that nothing stayed behind"
        codes = {one["code"] for one in peer.status()["problems"]}
        if "not_published" in codes or any(text.startswith(("leaving", _UNPUBLISHED)) for text in said):
            return False
        self._reached["stop vouched for a last copy of another's"] += bool(last_copies)
        self._history.vouch("stop", machine.name, before & self._covered(machine))
        return True

    # --- machines ---------------------------------------------------------------------------------

    async def _start(self, machine: Machine, keys: Data) -> None:
        await trio.sleep(keys.get("seconds", 1))
        self._note_names(machine)
        first = next(iter(self._machines.values()))
        if isinstance(machine, JoinedMachine) and first.losses:
            # The token's only seed may be gone for good, so the user names the other machines.
            machine.settings["seeds"] = [str(other.ports.address) for other in self._machines.values()]
        await self._peers.start(machine.run)

    def _wipe(self, machine: Machine, *, keep_files: bool = False) -> None:
        self._mount()  # A new data folder could not tell the mount point from a new bucket.
        machine.programs.recorders.close()
        machine.losses += 1
        for folder in (machine.data, machine.inbox) if keep_files else (machine.disk,):
            remove(folder)
        machine.exists = False
        for remembered in (machine.taken, machine.rotated, machine.programs.labels):
            remembered.clear()
        self._history.results = {one for one in self._history.results if machine.disk not in one.parents}
        for item in self._history.items.values():
            item.vouchers.discard(("pin", machine.name))

    async def join(self, machine: Machine, keys: Data) -> None:
        """Start a machine that was not there from the beginning."""
        self._reached["player joined late"] += 1
        await self._start(machine, {"seconds": 0})

    @_operation
    async def renew_token(self, machine: JoinedMachine, keys: Data) -> None:
        """Replace the token's file. A running `join` notices that, and opens its peer again."""
        self._reached["token renewed"] += 1
        await machine.write_newer_token()
        if not keys.get("while_stopped"):
            with trio.fail_after(_TIMEOUT):
                await machine.joining.new_token(machine.peer.orders)
        await machine.stop(cleanly=True)
        await self._start(machine, keys)

    @_operation
    async def lose_data(self, machine: Machine, keys: Data) -> None:
        """Come back as a container does: with the shared and delivered folders, without the data folder."""
        self._reached["data folder lost"] += 1
        await machine.stop()
        machine.losses += 1
        with self._destroying(machine.data / "replicas"):
            remove(machine.data)
        await self._start(machine, keys)

    @_operation
    async def lose_index(self, machine: Machine, keys: Data) -> None:
        self._reached["index lost"] += 1
        await machine.stop()
        with self._destroying(machine.data / "published"):
            machine.lose_index()
        await self._start(machine, keys)

    @_operation
    async def crash(self, machine: Machine, keys: Data) -> None:
        self._reached["peer killed"] += 1
        self._reached["disk work dropped"] += machine.jobs.queued
        await machine.stop()
        await self._start(machine, keys)

    @_operation
    async def vanish(self, machine: Machine, keys: Data) -> None:
        """Lose a machine without a warning or a successor."""
        await machine.stop()

    @_operation
    async def restart(self, machine: Machine, keys: Data) -> None:
        await self._hand_over(machine, machine.peer)
        await machine.stop(cleanly=True)
        await self._start(machine, keys)

    @_operation
    async def give_back(self, machine: Machine, keys: Data) -> None:
        """End the programs, and drain or only stop the peer. If that succeeds, destroy the machine."""
        assert machine.peer is not None
        async with machine.writing:
            machine.is_leaving = True
            machine.programs.recorders.close()
        if await (self._hand_over if keys.get("only_stop") else self._drain)(machine, machine.peer):
            self._reached["several left at once"] += (
                sum(one.is_leaving for one in self._machines.values()) > 1
            )
            await trio.sleep(keys.get("seconds", 0))
            await machine.stop(cleanly=keys.get("cleanly", False))
            self._wipe(machine)
        elif keys.get("only_stop"):
            await machine.stop(cleanly=True)
            await self._start(machine, keys)
        machine.is_leaving = False

    async def _lose(self, machine: Machine, keys: Data) -> None:
        await machine.stop()
        async with machine.writing:
            with self._destroying(machine.disk):
                self._wipe(machine, keep_files=keys.get("keep_files", False))

    @_operation
    async def terminate(self, machine: Machine, keys: Data) -> None:
        await self._lose(machine, keys)

    @_operation
    async def replace(self, machine: Machine, keys: Data) -> None:
        self._reached["machine replaced"] += 1
        await self._lose(machine, keys)
        successor = self._machines.get(keys.get("successor", ""), machine)
        if machine.disk.exists():
            machine.disk.rename(successor.disk)
        await self._start(successor, keys)

    @_operation
    async def back_up(self, machine: Machine, keys: Data) -> None:
        """Stop the peer and copy the whole disk, as the manual says."""
        async with machine.writing:
            await machine.stop(cleanly=True)
            remove(backup := machine.disk.with_suffix(".backup"))
            shutil.copytree(machine.disk, backup, symlinks=True)
        await self._start(machine, keys)

    @_operation
    async def restore(self, machine: Machine, keys: Data) -> None:
        if (backup := machine.disk.with_suffix(".backup")).exists():
            self._reached["disk restored"] += 1
            await self._lose(machine, keys)
            for folder in backup.iterdir():
                if folder.is_dir() and not (machine.disk / folder.name).exists():
                    shutil.copytree(folder, machine.disk / folder.name, symlinks=True)
            await self._start(machine, keys)

    async def fill_disk(self, machine: Machine, keys: Data) -> None:
        """Let the user's other files leave only `free` bytes, and check that the peer gives way."""
        machine.was_filled = True
        self._disks.fill(machine.disk, keys.get("free", 0))
        self._reached["disk ran short"] += is_short(machine)
        peer, before = machine.peer, self._releasable(machine)
        await trio.sleep(keys["seconds"])
        if keys["seconds"] >= RELEASE_SECONDS and machine.peer is peer:
            for _ in range(_TIDY_POLLS):
                if before & self._releasable(machine):
                    await real_sleep(0.1)
                    await trio.sleep(1)
            self._history.findings += before & self._releasable(machine)
        self._disks.clear(machine.disk)

    def _releasable(self, machine: Machine) -> set[Finding]:
        if machine.peer is None or not is_short(machine):
            return set()
        living = [other for other in self._machines.values() if other.peer is not None]
        return set(releasable(machine, living, self._history))

    async def slow_disk(self, machine: Machine, keys: Data) -> None:
        machine.jobs.extra_delay = keys.get("sync", 0.3)
        await trio.sleep(keys["seconds"])
        machine.jobs.extra_delay = 0.0

    async def bucket_outage(self, machine: Machine, keys: Data) -> None:
        """Unmount the bucket's disk once all its nodes have used it. The empty mount point stays."""
        users = [one for one in self._machines.values() if "bucket" in one.settings]
        is_known = all((self._bucket / "members" / one.name).exists() for one in users)
        if users and is_known and not self._unmounted.exists():
            self._reached["bucket unmounted"] += 1
            self._bucket.rename(self._unmounted)
            self._bucket.mkdir()
            await trio.sleep(keys["seconds"])
            self._mount()

    def _mount(self) -> None:
        if self._unmounted.exists():
            remove(self._bucket)
            self._unmounted.rename(self._bucket)
