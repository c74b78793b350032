"""The registry of kinds of artifact. Everything that depends on a kind is read from its row.

A program adds a kind of its own before it starts or opens a peer:


    register_kind(Kind("replays", checks="my_package.replays"))

`checks` names a module with two functions. It is imported when the first file is
checked, also in the process of an embedded peer:

    def inspect_source(path: Path) -> Inspection: ...   # raises ArtifactRefused
    def check_arrival(path: Path) -> str | None: ...    # why the file is refused, or None

Members that lack a kind are never sent anything of it; `status` names them.
`KINDS` may grow while modules are loaded, so nobody keeps a copy of its names.
"""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from typing import Final

from ringgossip.errors import UsageError
from ringgossip.strategies import PLANS

# What every member of every version knows. The wire names these by their place: the order is fixed.
FIRST_KINDS: Final = ("games", "models", "npz")
MOST_KINDS: Final = 16  # as many as a member's card can name

_NAME = re.compile(r"[a-z][a-z0-9_-]{0,31}")


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of artifact. Sizes in bytes."""

    name: str
    _: KW_ONLY
    # The module with the two checks; empty: any file is welcome.
    checks: str = ""
    # Other words for it that users may write.
    aliases: tuple[str, ...] = ()
    # One file of this kind, and several, as people call them; empty: as the kind.
    files: tuple[str, str] = ("", "")
    # Goes into every record, so that a later version may choose another one.
    chunk_size: int = 1 << 20
    # SQLite databases that are written while they are published: only ever read through a snapshot.
    live: bool = False
    # Which kind is transferred first: the smallest number.
    rank: int = 1
    # Received although the disk is filling up, as long as its floor holds.
    essential: bool = False
    # The roles that pull it although nobody asks.
    wanted_by: tuple[str, ...] = ("training",)
    # What `strategy: auto` means for it, and on a node that may vanish.
    strategy: str = "hybrid"
    ephemeral_strategy: str = "ephemeral"


KINDS: Final[dict[str, Kind]] = {
    kind.name: kind
    for kind in (
        Kind(
            "games",
            checks="ringgossip.content.kinds.games",
            aliases=("game",),
            files=("database", "databases"),
            chunk_size=64 << 10,  # a multiple of every page size of SQLite
            live=True,
        ),
        # Checkpoints are small, and a node without the newest one works in vain.
        Kind(
            "models",
            checks="ringgossip.content.kinds.models",
            aliases=("model", "checkpoint", "checkpoints"),
            files=("checkpoint", "checkpoints"),
            rank=0,
            essential=True,
            wanted_by=("training", "selfplay"),
            strategy="broadcast",
            ephemeral_strategy="broadcast",
        ),
        Kind("npz", checks="ringgossip.content.kinds.npz"),
    )
}


def is_kind_name(word: str) -> bool:
    """Tell whether a kind may be called so, here or at another member."""
    return _NAME.fullmatch(word) is not None


def register_kind(kind: Kind) -> None:
    """Add a kind, before a peer starts; the same row may be added again. Raises `UsageError`."""
    if KINDS.get(kind.name) == kind:
        return
    if not is_kind_name(kind.name):
        raise UsageError(f"{kind.name!r} cannot name a kind: use up to 32 of a-z, 0-9, - and _")
    taken = _words()
    for word in (kind.name, *kind.aliases):
        if word in taken or word == "all":
            raise UsageError(f"there is a kind {taken.get(word, word)!r} already that is called {word!r}")
    if len(KINDS) >= MOST_KINDS:
        raise UsageError(f"there can be at most {MOST_KINDS} kinds")
    for strategy in (kind.strategy, kind.ephemeral_strategy):
        if strategy not in PLANS:
            raise UsageError(f"kind {kind.name}: {strategy!r} is no strategy: use one of {', '.join(PLANS)}")
    if kind.checks == "__main__":
        raise UsageError(f"put the checks of {kind.name} into a module of their own: peers import it")
    KINDS[kind.name] = kind


def kinds_by_rank() -> tuple[str, ...]:
    """Return all kinds, the first to be transferred first; of one rank live databases last."""
    return tuple(sorted(KINDS, key=lambda kind: (KINDS[kind].rank, KINDS[kind].live)))


def added_kinds() -> tuple[Kind, ...]:
    """Return the kinds that not every version knows."""
    return tuple(kind for kind in KINDS.values() if kind.name not in FIRST_KINDS)


def normalise_kind(word: str) -> str:
    """Return the kind that `word` means (`checkpoint` means `models`), else raise `UsageError`."""
    words = _words()
    known = words.get(word.strip().lower())
    if known is not None:
        return known
    from difflib import get_close_matches

    close = get_close_matches(word[:64].lower(), words, n=1)
    hint = f"; did you mean {close[0]!r}?" if close else ""
    raise UsageError(f"{word[:64]!r} is not a kind of artifact: use one of {', '.join(KINDS)}{hint}")


def files_text(kinds: Iterable[str]) -> str:
    """Return how many files of each kind these are, for people: `2 checkpoints and 1 database`."""
    counts = Counter(kinds)
    return " and ".join(f"{count} {KINDS[kind].files[count > 1] or kind}" for kind, count in counts.items())


def _words() -> dict[str, str]:
    """Return every word in use for a kind, with the kind that it means."""
    return {word: kind.name for kind in KINDS.values() for word in (kind.name, *kind.aliases)}
