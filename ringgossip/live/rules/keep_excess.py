"""Report the growing files that `keep:` does not evict although they exceed its limits.

A trainer with `newest: 2` holds six finished jobs, because each was published twice, and so counts as growing
for a while (`growing_files.py`).
"""

from ringgossip._base.passes import Survey
from ringgossip._base.text import bytes_text, count_text, names_text
from ringgossip.content.record import Record
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.interfaces.retention import GrowthRules
from ringgossip.protocol.replicas.removal.keep_limits import KeepRules


class KeepExcess:
    """Read-only queries for `status`."""

    def __init__(self, context: Context, keep: KeepRules, growing: GrowthRules) -> None:
        self._rules = context.rules
        self._keep = keep
        self._growing = growing
        self._growing_cache = Survey[list[Problem]]()

    def problems(self, now: float) -> list[Problem]:
        """Return a note if there are such files."""
        rules = self._rules.settings.keep
        if not rules:
            return []
        return self._growing_cache.get(
            lambda: self._growing_notes(now), count=self._keep.count_exceeding(), now=now, situation=rules
        )

    def _growing_notes(self, now: float) -> list[Problem]:
        spared = [record for record in self._keep.exceeding() if self._growing.keeps_replica(record, now)]
        if not spared:
            return []
        names = names_text([record.key.text for record in spared])
        text = f"`keep:` is exceeded by {_amount(spared)}, which it spares as still growing: {names}"
        remedy = "allow room for them: each can go after twice its longest pause, and ten minutes at least"
        return [problem("growing_files_kept", text, remedy)]


def _amount(records: list[Record]) -> str:
    size = sum(record.size for record in records)
    return f"{count_text(len(records), 'file')} ({bytes_text(size)})"
