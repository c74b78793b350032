"""Watch the authors that are gone, for `retire --gone-for` and for the advice of `status`.

`protocol/membership/absences.py` has the rules. The absences survive a restart in `absences.json`; without
that file they are counted from zero.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.locations import AUTHORITY
from ringgossip._base.passes import rest_after
from ringgossip._base.text import bytes_text, count_text, quoted
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed
from ringgossip.events import Event, PeerJoined, PeerRecovered, PeerRestarted, PeerTooOld
from ringgossip.filters import fits
from ringgossip.identity.files import write_atomic
from ringgossip.problems import Problem, problem
from ringgossip.protocol.membership.absences import INTERVAL, Absence, Absences, why_spared
from ringgossip.results import GoneNode
from ringgossip.runtime.engine import Engine

_FILE: Final = "absences.json"
_STORE_INTERVAL: Final = 600.0  # At most this much of an absence is forgotten at a restart.
_LACK_OF_SPACE: Final = ("disk_limit", "disk_filling", "keep_blocked")
_DAY: Final = 86400
_JUST_STARTED: Final = "this peer has just started, and may yet meet it; try again in a minute"


class GoneNodes:
    """The driver of `Absences`."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._file = engine.store.data / _FILE
        self._absences = Absences(_load(self._file), engine.started_at)
        self._has_authority = (engine.store.data / AUTHORITY).is_dir()
        self.problems: list[Problem] = []
        self._advice: str | None = ""  # the result of `_advise`; None until it is needed
        engine.events.subscribe(self._hear)

    def _hear(self, event: Event) -> None:
        if isinstance(event, PeerJoined | PeerRecovered | PeerRestarted | PeerTooOld):
            self._absences.seen(event.name, trio.current_time())

    def observe(self) -> None:
        """Update the absences and `problems`. This passes over the catalog."""
        living = {member.name for member in self._query.members() if member.is_live}
        living.update(member.name for member in self._query.refused_members())  # They wait for their upgrade.
        self._absences.observe(self._query.listed(), {*living, self._engine.core.name}, trio.current_time())
        self.problems = list(self._rules_without_effect())
        self._advice = None

    def _advise(self) -> str:
        """Return how to free the space that gone nodes take here; empty if they take none."""
        if self._advice is None:
            held = list(self._retirable(0.0))
            self._advice = f"this node holds {_amount(held)}: {self._remedy('TIME')}" if held else ""
        return self._advice

    def nodes(self) -> list[GoneNode]:
        """Return the nodes that are gone and have listed artifacts, the longest gone first."""
        self.observe()
        found = []
        for name, records in self._absences.records.items():
            spared = why_spared(records, self._query.is_pinned, self._query.is_unlisted)
            if not spared and self._absences.may_be_back(name, trio.current_time()):
                spared = _JUST_STARTED
            signers = filter(None, map(self._query.certificate, {record.signer for record in records}))
            generation = max(signer.generation for signer in signers)
            found.append(GoneNode(name, generation, self._absences.table[name].seconds, spared))
        return sorted(found, key=lambda node: (-node.seconds, node.name))

    async def run(self) -> None:
        """Count and store the absences, until cancelled."""
        stored = dict(self._absences.table)
        observe_at = trio.current_time()
        while True:
            if trio.current_time() >= observe_at:
                self.observe()
                observe_at = trio.current_time() + rest_after(self._query.catalog_size())
            else:  # A new absence is thus counted from later, and its node is never retired too early.
                self._absences.advance(trio.current_time())
            table = dict(self._absences.table)
            if _is_outdated(stored, table):
                with suppress(OSError, OperationFailed):  # Housekeeping reports a disk that fails.
                    await self._engine.pools.folders.call(
                        partial(write_atomic, self._file, json.dumps(table).encode(), 0o600)
                    )
                    stored = table
            await trio.sleep(INTERVAL)

    # --- advice -----------------------------------------------------------------------------------

    def _retirable(self, seconds: float) -> Iterator[Record]:
        """Yield the artifacts that we hold, and that `retire --gone-for` would end."""
        for name, records in self._absences.records.items():
            if self._absences.table[name].seconds >= seconds and not why_spared(
                records, self._query.is_pinned, self._query.is_unlisted
            ):
                yield from (record for record in records if self._query.visible(record.key) is not None)

    def _remedy(self, gone_for: str) -> str:
        authority = self._engine.store.data if self._has_authority else "AUTHORITY"
        return (
            f"`ringgossip retire {quoted(authority)} --gone-for {quoted(gone_for)}` ends them permanently "
            "(try it with --dry-run), and `ringgossip gc --force` then frees their space"
        )

    def _rules_without_effect(self) -> Iterator[Problem]:
        for rule in self._query.rule_settings().retention:
            if not rule.seconds:
                continue
            overdue = [
                record
                for record in self._retirable(rule.seconds)
                if record.kind == rule.kind and fits(record.name, rule.match) and not record.attrs.lifetime
            ]
            if overdue:
                text = f"`retention:` binds only authors, so it does not end {_amount(overdue)}"
                days, rest = divmod(rule.seconds, _DAY)
                yield problem(
                    "expiry_blocked", text, self._remedy(f"{rule.seconds:.0f}s" if rest else f"{days:.0f}d")
                )

    def with_advice(self, found: Problem) -> Problem:
        """Add to a problem of space what no rule can free."""
        if found.code not in _LACK_OF_SPACE or not self._advise():
            return found
        return found._replace(remedy=f"{found.remedy}; {self._advise()}")


def _amount(records: list[Record]) -> str:
    size = bytes_text(sum(record.size for record in records))
    nodes = count_text(len({record.origin for record in records}), "node that is", "nodes that are")
    return f"{count_text(len(records), 'artifact', 'artifacts')} ({size}) of {nodes} gone"


def _is_outdated(stored: dict[str, Absence], table: dict[str, Absence]) -> bool:
    """Return whether to write the file: at once for an absence that has begun or ended, else rarely."""
    if stored.keys() != table.keys():
        return True
    return any(not 0 <= table[name].seconds - stored[name].seconds < _STORE_INTERVAL for name in table)


def _load(file: Path) -> dict[str, Absence]:
    try:
        rows = json.loads(file.read_bytes()).items()
        return {name: Absence(float(seconds), int(published_at)) for name, (seconds, published_at) in rows}
    except OSError, ValueError, TypeError, AttributeError:
        return {}
