"""The oracle's rules for deleted games: a trainer keeps them, and they survive an extraction."""

from pathlib import Path

from tests.helpers.virtual.commands import JoinedMachine
from tests.helpers.virtual.files import files_in, labels_in
from tests.helpers.virtual.history import EXTRACTION, Finding, History
from tests.helpers.virtual.machine import Machine


class DeletedGames:
    """Checks that a node which delivers games keeps those that an update takes from a replica."""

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
        if not deleted:
            return False
        self._history.reached["replica lost deleted games"] += 1
        if _lacked_room(machine):
            return False
        changed = (path for path in files_in(machine.data / "damaged") if not path.name.endswith("@0"))
        return not deleted <= labels_in(machine.data / "replicas/games", machine.data / "published", *changed)


class UnsentGames:
    """Checks that an author keeps published games that no other node has received."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._published: dict[tuple[str, int], set[str]] = {}  # by machine and data folder
        self._received: set[str] = set()

    def check(self, author: Machine) -> list[Finding]:
        before = self._published.pop((author.name, author.losses), set())
        if author.peer is None or not isinstance(author, JoinedMachine):
            return []  # Other machines may have a bucket, or rules that end games.
        published = labels_in(*author.data.glob("snapshots/*.db"))
        if published - self._received:
            self._received |= labels_in(*author.disk.parent.glob("*/data/replicas/games"))
        if not all(found.path for found in author.peer.artifacts("games", origin=author.node)):
            return []  # A delta cannot be read.
        self._published[author.name, author.losses] = published
        gone = {
            label for label in before - published - self._received if self._history.items[label].is_deleted
        }
        if not gone or _lacked_room(author):
            return []
        gone -= labels_in(author.data / "published", *author.disk.parent.glob("*/data/replicas/games"))
        return [Finding("unsent games dropped", author.name, min(gone))] if gone else []


def _lacked_room(machine: Machine) -> bool:
    """Return whether the story has left a machine no room for deleted games, and `status` says so."""
    codes = [problem["code"] for problem in machine.peer.status()["problems"]]
    return machine.was_filled and "deleted_games_not_kept" in codes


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
