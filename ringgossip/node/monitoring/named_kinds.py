"""Report named kinds that are probably not used as their user intends.

A worker shares `rollout=./out`, and the trainer delivers `rollouts=./in`. Both names are valid, and nothing
arrives. Only the members that use a name hold its files.
"""

from collections import Counter

import trio

from ringgossip._base.text import count_text, names_text, quoted
from ringgossip.config import PeerConfig
from ringgossip.identity.member import Member
from ringgossip.kind_names import is_named_kind
from ringgossip.node.unindexed import held_without_name
from ringgossip.problems import Problem, problem
from ringgossip.protocol.membership.node_metadata import kinds_of
from ringgossip.runtime.engine import Engine


def unused_elsewhere(named: tuple[str, ...], others: list[Member]) -> list[Problem]:
    """Return a warning for the names that none of the other members uses, whether or not it is running."""
    theirs = {kind for member in others for kind in kinds_of(member.facts.abilities) if is_named_kind(kind)}
    unused = [kind for kind in named if kind not in theirs]
    if not unused or not any(member.is_live for member in others):
        return []
    they_use = (
        f"they use {names_text(sorted(theirs), most=12)}" if theirs else "they use no name of their own"
    )
    text = f"no other member shares or delivers {names_text(unused, most=12)}; {they_use}"
    return [
        problem(
            "name_unused_elsewhere",
            text,
            "give the same name to --share there and --deliver here, or the reverse",
        )
    ]


def _unnamed_note(held: Counter[str], config: PeerConfig) -> Problem:
    kinds = sorted(held)
    text = (
        f"{config.data} has {count_text(held.total(), 'file')} of {names_text(kinds)}, which no folder of "
        "this start names; they stay, but are not sent, and a drain fails"
    )
    return problem(
        "name_not_started",
        text,
        f"to use them, start this peer with --share or --deliver {quoted(kinds[0])}=DIR",
    )


class NamedKinds:
    """The problems of one peer's named kinds."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._held_without_name = Counter(record.kind for record in held_without_name(engine))

    def problems(self) -> list[Problem]:
        """Return the warning and the note."""
        found = []
        if self._held_without_name:
            found.append(_unnamed_note(self._held_without_name, self._engine.config))
        if not self._engine.named_kinds:
            return found
        now = trio.current_time()
        others = [member for member in self._query.recent_members(now) if member.peer != self._engine.core.me]
        found += unused_elsewhere(self._engine.named_kinds, others)
        return found
