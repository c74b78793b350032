"""The oracle's rules about a node's reserves: it keeps its last checkpoint, and gives way on a short disk."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ringgossip._base import disks
from ringgossip.simulation.explore.drawing import POINTER
from tests.helpers.virtual.disks import default_limits, deleted_but_open
from tests.helpers.virtual.files import content, files_in, labels, labels_in
from tests.helpers.virtual.history import Finding, History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.programs import CHECKPOINT

RELEASE_SECONDS = 60  # A peer reads its free space twice in this time.


class _Checkpoint(NamedTuple):
    path: Path  # of a folder, its first file
    label: str


def _whole_checkpoints(history: History, *tops: Path) -> Iterator[_Checkpoint]:
    for path in (path for top in tops for path in files_in(top)):
        if path.name in CHECKPOINT[1:] or path.name.startswith(POINTER):
            continue
        files = [path.with_name(name) for name in CHECKPOINT] if path.name == CHECKPOINT[0] else [path]
        states = [content(file) for file in files]
        found = {label for state in states for label in labels(state)}
        if len(found) == 1 and all(state and state in history.states for state in states):
            yield _Checkpoint(path, found.pop())


class LastCheckpoints:
    """A node that had a whole checkpoint keeps one, unless a command, a rule or a lost disk removed it."""

    def __init__(self, machines: list[Machine], history: History) -> None:
        self._machines, self._history = machines, history
        self._had: dict[tuple[str, int], _Checkpoint] = {}  # by machine and data folder

    def check(self, machine: Machine) -> Iterator[Finding]:
        key = machine.name, machine.losses
        had = self._had.pop(key, None)
        tops = [had.path] if had else []  # Usually it is still there, which saves the search.
        tops += [machine.inbox / "models", machine.data / "replicas/models"]
        if has := next(_whole_checkpoints(self._history, *tops), None):
            self._had[key] = has
        elif had and not self._may_be_gone(machine, had.label):
            yield Finding("no whole checkpoint left", machine.name, had.label.split(":")[1], had.label)

    def _may_be_gone(self, machine: Machine, label: str) -> bool:
        history = self._history
        if label in machine.taken or label in machine.programs.labels:
            return True  # Its own programs decide about it.
        if history.was_removed_on_purpose(history.items[label]):
            return True
        if machine.has_run_gc or machine.settings.get("keep"):
            return True
        tops = [machine.work / "models"]
        if not machine.delivers("models"):  # A backup copy may move to another node.
            others = (other for other in self._machines if other is not machine)
            tops += [other.data / "replicas/models" for other in others]
        return any(_whole_checkpoints(history, *tops))


def is_short(machine: Machine) -> bool:
    """Return whether a machine's disk is too full to receive even a model."""
    return disks.usage(machine.disk).free < default_limits()["floor_bytes"]


def kept_for_undo(machine: Machine) -> list[str]:
    """Return the unpinned versions that `status` shows as kept only for `rollback`."""
    kept = machine.peer.status()["kept"]["versions"]
    versions = (version["artifact"] for version in kept if "`rollback`" in version["reason"])
    return [version for version in versions if version.rpartition("@")[0] not in machine.pinned]


def releasable(machine: Machine, living: list[Machine], history: History) -> Iterator[Finding]:
    """Yield what a peer with default settings stores although no data depends on it."""

    def kept(what: str, path: Path) -> Finding:
        return Finding(
            f"short disk keeps {what}", machine.name, path.name, str(path.relative_to(machine.disk))
        )

    for version in kept_for_undo(machine):
        yield kept("a step to undo", machine.data / "replicas" / version)
    for record in machine.trash():
        yield kept("its trash", machine.data / "replicas" / record.key.text)
    status = machine.peer.status()
    if not {"predecessors_kept", "leaving"} & {problem["code"] for problem in status["problems"]}:
        listed = {artifact.text for artifact in machine.peer.artifacts("games")} - machine.pinned
        for version in status["kept"]["versions"]:
            path = machine.data / "replicas" / version["artifact"]
            if (
                version["size"] >= 2**20
                and version["artifact"].rpartition("@")[0] in listed
                and path.exists()
            ):
                yield kept("a whole predecessor", path)
    held = labels_in(*(path for path in files_in(machine.data / "replicas/games") if "@" not in path.name))
    for path in files_in(machine.data / "partial"):
        if set() < labels_in(path) <= held:  # An interrupted download would have newer games.
            yield kept("a spare", path)
    wanted_elsewhere = labels_in(*(other.inbox / "games" for other in living))
    for path in files_in(machine.data / "replicas/games"):
        if "@" in path.name:
            if set() < labels_in(path) <= held:
                yield kept("a delta base", path)
        elif not machine.delivers("games") and set() < labels_in(path) <= wanted_elsewhere:
            yield kept("a backup copy", path)
    if any(_whole_checkpoints(history, machine.work / "models")):
        for descriptor in deleted_but_open(machine.work / "models"):
            with suppress(FileNotFoundError):
                yield kept("a deleted checkpoint", descriptor.readlink())
