"""Count the listed artifacts, and those that are here, without a pass over the catalog each time."""

from typing import Final

import trio

from ringgossip._base.passes import rest_after
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import Event, NodeRetired
from ringgossip.problems import Problem, problem
from ringgossip.protocol.replicas.holdings.replica_map import MAX_PER_PEER
from ringgossip.runtime.engine import Engine

_MAX_CHANGED: Final = 50_000  # If nothing asks for that long, the next call counts afresh.
_WARN_SHARE: Final = 0.8


class ArtifactCounts:
    """Counts again what events have named, and everything after the rest of `_base/passes.py`."""

    def __init__(self, engine: Engine) -> None:
        self._query = engine.core.query
        self._is_here: dict[ArtifactKey, bool] = {}  # of each listed artifact
        self._here = 0
        self._changed: set[str] = set()
        self._valid_until: float | None = None
        engine.events.subscribe(self._hear)

    def _hear(self, event: Event) -> None:
        if len(self._changed) > _MAX_CHANGED:
            self._valid_until = None
        elif isinstance(event, NodeRetired):
            keys = self._query.artifacts_affected_by_retiring(event.name)
            if keys is None or len(keys) > _MAX_CHANGED:
                self._valid_until = None
            else:
                self._changed.update(key.text for key in keys)
        elif self._valid_until is not None and (artifact := getattr(event, "artifact", "")).count("/") >= 2:
            self._changed.add(artifact)

    def listed_here(self) -> tuple[int, int]:
        """Return the number of listed artifacts, and how many have their current version readable here."""
        changed, self._changed, now = self._changed, set(), trio.current_time()
        if self._valid_until is None or now >= self._valid_until:
            self._is_here, self._here = {}, 0
            for record in self._query.listed():
                self._add(record)
            rest = rest_after(len(self._is_here))
            self._valid_until = now + rest if rest else None
        else:
            for key in (ArtifactKey(*artifact.split("/", 2)) for artifact in changed):
                self._here -= self._is_here.pop(key, False)
                if (newest := self._query.record(key)) is not None and not self._query.unlisted(newest):
                    self._add(newest)
        return len(self._is_here), self._here

    def _add(self, record: Record) -> None:
        is_here = self._is_here[record.key] = self._query.is_readable_here(record)
        self._here += is_here

    def problems(self) -> list[Problem]:
        """Return a warning before the cluster lists more artifacts than peers can track the copies of."""
        many = _WARN_SHARE * MAX_PER_PEER
        if self._query.catalog_size() < many or (listed := self.listed_here()[0]) < many:
            return []
        text = f"the cluster lists {listed:,} artifacts, and peers track at most {MAX_PER_PEER:,} on one node"
        remedy = (
            "end old ones with a rule such as `retention: [{kind: games, seconds: 7776000}]` or with "
            "`ringgossip retire`, and let each job append to one file"
        )
        return [problem("many_artifacts", text, remedy)]
