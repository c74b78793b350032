"""Latencies that somebody measured: a table of round trip times between peers, or between regions."""

from array import array
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

from ringgossip.config.checks import did_you_mean
from ringgossip.errors import ConfigError
from ringgossip.simulation.csv_table import Row, number_of, read_table
from ringgossip.simulation.peer_spec import PeerSpec

_UNKNOWN = -1.0
_WITHIN = 0.001  # seconds, one way, within a region of which nothing was measured
_LONGEST = 20_000.0  # milliseconds


@dataclass(frozen=True, slots=True)
class Matrix:
    """One-way delays between places, in seconds; each is half of a round trip that was measured.

    `jitter` is the most that a packet may take longer, as a share.
    """

    file: str
    places: Mapping[str, int]  # the row of each
    rows: Sequence["array[float]"] = field(repr=False)
    holes: Mapping[tuple[int, int], str] = field(repr=False)  # where in the file a pair without a time stands
    jitter: float = 0.0
    peers: tuple[int, ...] = ()  # the row of each peer

    def delay(self, source: int, target: int, generator: Random) -> float:
        """Return the delay of one packet."""
        usual = self.rows[self.peers[source]][self.peers[target]]
        return usual * (1.0 + self.jitter * generator.random()) if self.jitter else usual

    def mean(self, source: int, target: int, generator: Random) -> float:
        """Return the usual delay."""
        return self.rows[self.peers[source]][self.peers[target]] * (1.0 + self.jitter / 2)

    def among(self, specs: Sequence[PeerSpec]) -> "Matrix":
        """Return the same for these peers; raises `ConfigError` if one stands nowhere, or a time is missing.

        A peer stands where its own name does, or else its region, or its provider.
        """
        peers = []
        for spec in specs:
            known = [name for name in (spec.name, spec.region, spec.provider) if name in self.places]
            if not known:
                asked = " nor of ".join(
                    repr(name) for name in (spec.name, spec.region or spec.provider) if name
                )
                close = did_you_mean(spec.region or spec.provider or spec.name, self.places)
                raise ConfigError(f"{self.file} has no row of {asked}{close}")
            peers.append(self.places[known[0]])
        there = frozenset(peers)
        for one, other in self.holes:
            if one in there and other in there:
                raise ConfigError(f"{self.holes[one, other]}: a round trip time is missing")
        return replace(self, peers=tuple(peers))


def read_matrix(path: Path, jitter: float = 0.0) -> Matrix:
    """Read round trip times in milliseconds; raises `ConfigError`.

    The first row and the first column hold the same names. Of a pair that was measured from both
    sides the mean counts, and one side is enough.
    """
    head, *lines = read_table(path)
    names = head.cells[1:]
    while names and not names[-1]:
        names.pop()
    places: dict[str, int] = {}
    for column, name in enumerate(names, 1):
        if not name:
            raise head.wrong(column, "a column has no name")
        if places.setdefault(name, column - 1) != column - 1:
            raise head.wrong(column, f"{name!r} stands here a second time")
    rows: dict[str, Row] = {}
    for row in lines:
        name = row.cell(0)
        if name not in places:
            raise row.wrong(0, f"{name!r} has a row and no column{did_you_mean(name, places)}")
        if name in rows:
            raise row.wrong(0, f"{name!r} stands here a second time")
        if any(row.cells[len(names) + 1 :]):
            raise row.wrong(len(names) + 1, f"there are {len(names)} columns, and this row has more")
        rows[name] = row
    for column, name in enumerate(names, 1):
        if name not in rows:
            raise head.wrong(column, f"{name!r} has a column and no row")
    if not places:
        raise head.wrong(1, "names nobody: the first row and the first column hold the same names")
    trips = [_trips(rows[name], len(names)) for name in names]
    delays = [array("d", bytes(8 * len(names))) for _ in names]
    holes: dict[tuple[int, int], str] = {}
    for one, here in enumerate(trips):
        for other in range(one + 1):
            found = [trip for trip in (here[other], trips[other][one]) if trip != _UNKNOWN]
            if found and (one != other or found[0]):
                delay = sum(found) / len(found) / 2000
            elif one == other:
                delay = _WITHIN
            else:
                delay = 0.0
                holes[other, one] = str(rows[names[one]].wrong(other + 1, "")).removesuffix(": ")
            delays[one][other] = delays[other][one] = delay
    return Matrix(str(path), places, delays, holes, jitter)


def _trips(row: Row, count: int) -> "array[float]":
    found = array("d")
    for column in range(1, count + 1):
        trip = number_of(row, column)
        if trip is not None and trip > _LONGEST:
            raise row.wrong(column, f"{row.cell(column)} ms is no round trip: at most {_LONGEST:.0f}")
        found.append(_UNKNOWN if trip is None else trip)
    return found
