"""The promise of the history, which needs no pattern of names.

With room to spare, each model of a shared folder that a living holder has had can be fetched, unless its user
ended it.
"""

from pathlib import Path

from ringgossip.errors import RinggossipError
from tests.helpers.virtual.files import labels_in
from tests.helpers.virtual.history import Data, Finding, History
from tests.helpers.virtual.machine import Machine

# A story with one of these steps or settings has no room to spare, or versions that no folder has shared.
_STEPS = {"publish", "offload", "gc", "change", "retire_gone", "fill_disk"}
_SETTINGS = {"retention", "keep", "quota", "disk", "volume"}


class EarlierModels:
    def __init__(self, story: Data, history: History) -> None:
        steps = {word for step in story["workload"] + story["faults"] for word in step}
        self._is_promised = not (steps & _STEPS or any(peer.keys() & _SETTINGS for peer in story["peers"]))
        self._history = history
        self._had: dict[tuple[Machine, int], set[str]] = {}  # labels, by machine and data folder
        self._events: dict[Machine, int] = {}

    def observe(self, machine: Machine) -> None:
        if self._is_promised and machine.peer is not None and self._events.get(machine) != machine.events:
            self._events[machine] = machine.events
            held = (
                one for one in machine.peer.artifacts("models") if one.path and one.origin != machine.node
            )
            labels = labels_in(*(Path(artifact.path) for artifact in held))
            self._had.setdefault((machine, machine.losses), set()).update(labels)

    async def check(self, living: list[Machine]) -> list[Finding]:
        """Fetch what `versions` lists, until all that is owed has turned up."""
        history = self._history
        readers = [machine for machine in living if machine.delivers("models") and not machine.is_leaving]
        had = {label for machine in readers for label in self._had.get((machine, machine.losses), ())}
        owed = {label for label in had if not history.was_removed_on_purpose(history.items[label])}
        owed = owed.difference(*(machine.listed_labels() for machine in living))
        if not owed:
            return []
        peer = readers[-1].peer
        for version in await peer.versions("models"):
            try:
                fetched = await peer.wait_for(
                    "models", version.name, origin=version.origin, version=version.sequence, timeout=60
                )
            except RinggossipError as error:
                return [Finding("listed in the history, but not fetched", "", version.name, str(error))]
            owed -= labels_in(Path(fetched.path))
            history.reached["fetched from the history"] += 1
        return [Finding("not in the history", "", label.split(":")[1], label) for label in sorted(owed)]
