"""Which releases may share a cluster with this one, and what to say about a peer that may not.

A peer talks only to peers of its own protocol, which began with `OLDEST`. A member is too old if its signed
metadata names an earlier release. Raise `OLDEST` with every change that the last release would misread. No
other code checks a member's release.

Such a member is refused, so that during an upgrade the old and the new nodes act as in a partition:

- It stays in the member table, muted, and we pass on updates about it.
- It is never live, so none of its copies counts, and nothing is sent to it or pulled from it.
- Its links end at its hello, and its datagrams and relayed messages are dropped.
- The records that it signed stay valid, and a bucket may still bring new ones.
- While it seems to run, it is not gone: its artifacts are neither reported as lost nor retired in bulk.

The old member does not refuse us. Our hello makes it list us as alive, until its probes have failed. But it
never gets a pledge or a hash from us, so even then it gives up no copy and ends no drain because of ours.

Its first metadata from an accepted release ends the refusal.
"""

import re
from typing import Final

from ringgossip.problems import Problem, problem

OLDEST: Final = (0, 14, 0)
OLDEST_TEXT: Final = ".".join(map(str, OLDEST))

_SOFTWARE: Final = re.compile(r"ringgossip ([0-9]+)\.([0-9]+)\.([0-9]+)")


def is_too_old(software: str) -> bool:
    """Return whether a member with this `software` is refused. Every release states its version there."""
    found = _SOFTWARE.match(software)
    return found is not None and tuple(map(int, found.groups())) < OLDEST


def too_old(name: str, host: str, software: str) -> Problem:
    """Return the problem of a refused member, for the log and for `status`. Only token nodes have `host`."""
    node = f"{name} ({host})" if host else name
    return problem(
        "peer_too_old",
        f"{node} is refused: it runs {software}, and this peer needs {OLDEST_TEXT} or later",
        "stop it, upgrade ringgossip there, and start it as before (`ringgossip help upgrade`)",
    )
