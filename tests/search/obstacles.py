"""What a story has left in the way when its faults have healed.

Only such an obstacle excuses a finding, and only if `status` names the file too. A warning alone excuses
nothing: a peer whose every delivery fails has a warning for each.
"""

import json
import re

from ringgossip.simulation.explore.drawing import POINTER
from tests.helpers.virtual.files import content, files_in
from tests.helpers.virtual.history import Finding, History
from tests.helpers.virtual.machine import Machine


def _is_reported(machine: Machine, name: str) -> bool:
    """Return whether a machine's `status` names a file, with a problem or a reason."""
    status = machine.peer.status()
    said = json.dumps([status["problems"], status["shared"]["files"], status["delivered"]["files"]])
    return bool(name and re.search(rf"{re.escape(name)}(?!\d)", said))


class Obstacles:
    def __init__(self, machines: list[Machine], history: History) -> None:
        self._machines, self._history = machines, history

    def excuses(self, finding: Finding) -> bool:
        """Return whether the story has made a finding unavoidable, and a `status` says so."""
        match finding.fault:
            case "delivered twice":
                is_in_the_way = finding.name in self._history.handled  # A pinned or offloaded name stays.
            case "not delivered":
                is_in_the_way = self._points_to_ended_model(finding) or self._shares_a_flat_path(finding)
            case _:
                return False
        return is_in_the_way and self._is_named(finding.name)

    def is_guess(self, finding: Finding) -> bool:
        """Return whether a mirror without commits holds or keeps a name in doubt, and a `status` says so."""
        match finding.fault:
            case "not delivered" | "not listed":
                mirrors = (author for author in self._living() if author.is_mirror)
                authors = (author for author in mirrors if (author.work / "models" / finding.name).exists())
                is_in_doubt = any(map(self._has_truncated_file, authors))
            case "delivered twice" | "deleted checkpoint stays":
                is_in_doubt = finding.name in self._history.left_a_mirror
            case _:
                return finding.is_guess
        return is_in_doubt and self._is_named(finding.name)

    def _living(self) -> list[Machine]:
        return [machine for machine in self._machines if machine.peer is not None]

    def _is_named(self, name: str) -> bool:
        return any(_is_reported(machine, name) for machine in self._living())

    def _shares_a_flat_path(self, finding: Finding) -> bool:
        """Return whether several authors have games of one name, and the reader's only path holds others."""
        [reader] = (machine for machine in self._machines if machine.name == finding.machine)
        authors = {where for item in self._history.named(finding.name).values() for where, _ in item.names}
        is_flat = any(rule.get("by_node") is False for rule in reader.settings["deliver"])
        return is_flat and len(authors) > 1 and (reader.inbox / "games" / finding.name).exists()

    def _points_to_ended_model(self, finding: Finding) -> bool:
        """Return whether a missing file is a pointer whose target the story has ended, or never finished."""
        if finding.name != POINTER:
            return False
        history = self._history
        state = next(state for state in history.states if state.startswith(finding.detail.encode()))
        targets = [item for name in state.decode().split()[1:] for item in history.named(name).values()]
        return not targets or not all(map(history.counts, targets))

    def _has_truncated_file(self, author: Machine) -> bool:
        """Return whether a killed program has left a part of a save, and `status` names that."""
        truncated = {
            path for path in files_in(author.work / "models") if content(path) in self._history.truncated
        }
        present = (path for path in truncated | author.programs.unfinished if path.exists())
        return any(_is_reported(author, path.name) for path in present)
