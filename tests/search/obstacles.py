"""What a story has left in the way when its faults have healed.

Only such an obstacle excuses a finding, and only if `status` names the file too. A warning alone excuses
nothing: a peer whose every delivery fails has a warning for each.
"""

import json
import re

from ringgossip.simulation.explore.drawing import POINTER
from tests.search.files import content, files_in
from tests.search.history import Finding, History
from tests.search.machine import Machine


def is_reported(machine: Machine, name: str) -> bool:
    """Return whether a machine's `status` names a file, with a problem or a reason."""
    status = machine.peer.status()
    said = json.dumps([status["problems"], status["shared"]["files"], status["delivered"]["files"]])
    return bool(name and re.search(rf"{re.escape(name)}(?!\d)", said))


class Obstacles:
    def __init__(self, machines: list[Machine], history: History) -> None:
        self._machines, self._history = machines, history

    def excuses(self, finding: Finding, machine: Machine) -> bool:
        """Return whether the story has made a finding on `machine` unavoidable, and a `status` says so."""
        match finding.fault:
            case "delivered twice":
                is_in_the_way = finding.name in self._history.handled  # A pinned or offloaded name stays.
            case "not delivered":
                is_in_the_way = self._points_to_ended_model(finding)
            case _:
                return False
        living = (other for other in self._machines if other.peer is not None)
        return is_in_the_way and any(is_reported(other, finding.name) for other in living)

    def _points_to_ended_model(self, finding: Finding) -> bool:
        """Return whether a missing file is a pointer whose target the story has ended, or never finished."""
        if finding.name != POINTER:
            return False
        history = self._history
        state = next(state for state in history.states if state.startswith(finding.detail.encode()))
        targets = [item for name in state.decode().split()[1:] for item in history.named(name).values()]
        return not targets or not all(map(history.counts, targets))

    def has_cut_file(self, author: Machine) -> bool:
        """Return whether a killed program has left a part of a save, and `status` names that."""
        stumps = {path for path in files_in(author.work / "models") if content(path) in self._history.stumps}
        cut = (path for path in stumps | author.programs.unfinished if path.exists())
        return any(is_reported(author, path.name) for path in cut)
