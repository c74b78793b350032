"""The seeds that the gate and a release run on real peers, and the stories that are known to fail."""

from pathlib import Path
from typing import NamedTuple

from tests.helpers.known_failures import known_failures

KNOWN = known_failures(Path(__file__).with_name("known"))
RUNS = 3  # Runs of one seed differ, so a wrong grouping fails only if this many runs all have one.


class Fixed(NamedTuple):
    seeds: range
    max_misgrouped: int  # stories in which a mirror without commits guesses wrong; this may not rise

    def passing(self) -> list[int]:
        """Return the seeds, without those that a known failure was shrunk from."""
        return sorted(set(self.seeds) - {known.seed for known in KNOWN})


# The release had 26 in one run. Some depend on a race, so its count has a margin of 3.
FIXED = {"gate": Fixed(range(1, 21), 1), "release": Fixed(range(700_000, 700_300), 29)}
