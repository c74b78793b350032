"""Which releases may share a cluster with this one, and what to say about a peer that may not.

A member is too old if its signed metadata names a release before `OLDEST`. All other code may assume that a
live member does everything that `OLDEST` does. For example, `offload` trusts each holder to keep a version
whose name is used again, which a holder of 0.4.0 would delete.

Such a member is refused:

- It stays in the member table, muted, and we pass on updates about it. A member of `OLDEST` may still accept
  it, and would otherwise find our lists different at every probe.
- It is never live, so none of its copies counts, and nothing is sent to it or pulled from it.
- Its links end at its hello, and its datagrams and relayed messages are dropped.
- The records that it signed stay valid, and other members may still bring new ones.
- While it seems to run, it is not gone: its artifacts are neither reported as lost nor retired in bulk.

Its first metadata from an accepted release ends the refusal.
"""

import re
from typing import Final

from ringgossip.problems import Problem, problem

OLDEST: Final = (0, 6, 0)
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
        "stop it, upgrade ringgossip there, and start it as before (`ringgossip help upgrade-or-downgrade`)",
    )
