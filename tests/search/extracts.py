"""The oracle's rule that the deleted games of a predecessor that made way for an extract survive."""

from pathlib import Path

from tests.search.files import files_in, labels_in
from tests.search.history import EXTRACTION, History
from tests.search.machine import Machine


class Extractions:
    """Notes the games for which a node vouches by removing `NAME@N` after it has published an extract."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._kept: dict[tuple[str, int], dict[Path, set[str]]] = {}  # by machine and data folder

    def observe(self, machine: Machine) -> None:
        if machine.peer is None:
            return
        replicas = machine.data / "replicas/games"
        before = self._kept.get((machine.name, machine.losses), {})
        kept = {path: before.get(path) or labels_in(path) for path in files_in(replicas) if "@" in path.name}
        self._kept[machine.name, machine.losses] = kept
        for path in before.keys() - kept.keys():
            own = (
                artifact for artifact in machine.peer.artifacts("games") if artifact.origin == machine.node
            )
            if any(artifact.name.startswith(f"{path.name.replace('@', '.')}-") for artifact in own):
                versions = (other for other in files_in(path.parent) if other.suffix != ".deleted")
                self._history.vouch(EXTRACTION, machine.name, before[path] - labels_in(*versions))
