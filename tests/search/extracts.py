"""The oracle's rules for deleted games: a trainer keeps them, and they survive an extraction."""

from pathlib import Path

from tests.search.files import files_in, labels_in
from tests.search.history import EXTRACTION, Finding, History
from tests.search.machine import Machine


class DeletedGames:
    """Checks that a node which delivers games keeps those that an update takes from a replica, or warns."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._replicas: dict[tuple[str, int], dict[Path, set[str]]] = {}  # by machine and data folder

    def check(self, machine: Machine) -> list[Finding]:
        before = self._replicas.pop((machine.name, machine.losses), {})
        if machine.peer is None or not machine.delivers("games"):
            return []
        delivered = machine.data.glob("replicas/games/*/*.db")
        replicas = {path: games for path in delivered if (games := labels_in(path))}
        self._replicas[machine.name, machine.losses] = replicas
        return [
            Finding("deleted games dropped", machine.name, path.name)
            for path in before.keys() & replicas.keys()
            if self._has_dropped(machine, before[path] - replicas[path])
        ]

    def _has_dropped(self, machine: Machine, gone: set[str]) -> bool:
        deleted = {label for label in gone if self._history.items[label].is_deleted}
        if not deleted or any(files_in(machine.data / "damaged")):
            return False  # A replica that a reader has written to is no version to keep.
        self._history.reached["replica lost deleted games"] += 1
        if "deleted_games_not_kept" in [problem["code"] for problem in machine.peer.status()["problems"]]:
            return False
        return not deleted <= labels_in(machine.data / "replicas/games", machine.data / "published")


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
