"""The registry of artifact kinds. All kind-specific behaviour is read from a `Kind`.

A name of the user's own needs no registration (`kind_names.py`).

To add a kind with checks of its own, register it before you start or open a peer:

    from ringgossip.kinds import Kind, register_kind

    register_kind(Kind("replays", checks="my_package.replays"))

`checks` names a module with two functions. It is imported when the first file is checked, including in an
embedded peer's process:

    def inspect_source(path: Path) -> Inspection: ...   # raises ArtifactRefused
    def check_arrival(path: Path) -> str | None: ...    # why the file is refused, or None

Members that lack a kind are never sent artifacts of that kind; `status` lists them. `KINDS` may grow while
modules are imported, so do not cache its names.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import KW_ONLY, dataclass, replace
from functools import lru_cache
from typing import Final

from ringgossip._base.text import quoted
from ringgossip.errors import UsageError
from ringgossip.strategies import PLANS

# The kinds that every release knows. The wire format refers to them by index, so the order is fixed.
FIRST_KINDS: Final = ("games", "models", "npz")
MAX_KINDS: Final = 16  # the number that fits in a member's node metadata
MAX_VERSIONS: Final = 1000  # the most versions of one artifact that its author can ask holders to keep

_NAME = re.compile(r"[a-z][a-z0-9_-]{0,31}")


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of artifact. Sizes in bytes."""

    name: str
    _: KW_ONLY
    # The module with the two check functions; if empty, any file is accepted.
    checks: str = ""
    # Alternative names for this kind that users may type.
    aliases: tuple[str, ...] = ()
    # Singular and plural for a file of this kind, used in messages; if empty, the kind's name.
    files: tuple[str, str] = ("", "")
    # Bytes per chunk. Every record stores its chunk size, so a later release can change this value.
    chunk_size: int = 1 << 20
    # True for SQLite databases that are published while being written. They are read only through snapshots,
    # and their names belong to their origin.
    live: bool = False
    # Transfer order: kinds with a smaller rank go first.
    rank: int = 1
    # If true, this kind is still received on a nearly full disk, down to `disk.floor_bytes` of free space.
    essential: bool = False
    # The roles that download this kind automatically.
    wanted_by: tuple[str, ...] = ("training",)
    # What `strategy: auto` means for this kind, on a persistent and on an ephemeral node.
    strategy: str = "hybrid"
    ephemeral_strategy: str = "ephemeral"
    # With `live`: any bytes instead of games. A file that only grows is published and delivered by appending.
    appends: bool = False

    @property
    def has_games(self) -> bool:
        """Whether its files are SQLite databases or JSON Lines, whose earlier versions may matter."""
        return self.live and not self.appends

    # --- what only built-in kinds do: the core asks these, and names no kind ----------------------

    @property
    def has_checkpoints(self) -> bool:
        """Whether its files form saves and series, in which a later one replaces an earlier one."""
        return self.name == "models"

    @property
    def rescues_games(self) -> bool:
        """Whether its games are collected, and outlast their deletion and the replacement of their player."""
        return self.name == "games"

    @property
    def is_ranked(self) -> bool:
        """Whether readers need only the leading versions of a name that several authors publish."""
        return self.name in ("models", "npz")

    @property
    def has_history(self) -> bool:
        """Whether holders keep its overwritten and deleted files, so that users can roll them back."""
        return self.is_ranked or self.name == "files" or self.name not in KINDS

    @property
    def may_have_run_files(self) -> bool:
        """Whether its folders may have the logs and settings of a training run, which may contain tokens."""
        return self.name in ("models", "files") or self.name not in KINDS


# Logs, metrics, configurations and scripts. It gives way to a program's own kind of this name.
FILES: Final = Kind(
    "files", files=("file", "files"), chunk_size=64 << 10, live=True, rank=1000, wanted_by=(), appends=True
)


@lru_cache(maxsize=256)
def _named_kind(name: str) -> Kind:
    return replace(FILES, name=name)


class _Registry(dict[str, Kind]):
    """The built-in and the registered kinds. Looking up any other valid name returns a named kind."""

    def __missing__(self, name: str) -> Kind:
        if not isinstance(name, str) or not is_kind_name(name):
            raise KeyError(name)
        return _named_kind(name)


KINDS: Final[dict[str, Kind]] = _Registry(
    (kind.name, kind)
    for kind in (
        Kind(
            "games",
            checks="ringgossip.content.kinds.games",
            aliases=("game",),
            files=("database", "databases"),
            chunk_size=64 << 10,  # a multiple of every page size of SQLite
            live=True,
        ),
        # Checkpoints go first: they are small, and a node with a stale one wastes its work.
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
        FILES,
    )
)


def is_kind_name(word: str) -> bool:
    """Return whether `word` is a valid name for a kind, registered or not."""
    return _NAME.fullmatch(word) is not None


def register_kind(kind: Kind) -> None:
    """Register a kind before a peer starts. Idempotent for an equal `Kind`. Raises `UsageError`."""
    if KINDS.get(kind.name) == kind:
        return
    if not is_kind_name(kind.name):
        raise UsageError(f"{kind.name!r} cannot name a kind: use up to 32 of a-z, 0-9, - and _")
    gives_way = has_files() and (FILES.name in (kind.name, *kind.aliases) or len(KINDS) >= MAX_KINDS)
    taken = {word: name for word, name in _words().items() if not (gives_way and name == FILES.name)}
    for word in (kind.name, *kind.aliases):
        if word in taken or word == "all":
            raise UsageError(f"the name {word!r} is already used by kind {taken.get(word, word)!r}")
    if len(KINDS) - gives_way >= MAX_KINDS:
        raise UsageError(f"there can be at most {MAX_KINDS} kinds")
    for strategy in (kind.strategy, kind.ephemeral_strategy):
        if strategy not in PLANS:
            raise UsageError(
                f"kind {kind.name}: {strategy!r} is not a strategy: use one of {', '.join(PLANS)}"
            )
    if kind.checks == "__main__":
        raise UsageError(f"put the checks of {kind.name} into a module of their own: peers import it")
    if gives_way:
        del KINDS[FILES.name]
    KINDS[kind.name] = kind


def kinds_by_rank(kinds: Iterable[str] = KINDS) -> tuple[str, ...]:
    """Return kinds in transfer order. Within a rank, live databases come last."""
    return tuple(sorted(kinds, key=lambda kind: (KINDS[kind].rank, KINDS[kind].live)))


def has_files() -> bool:
    """Return whether `files` is the built-in kind, and no program has replaced it."""
    return KINDS.get(FILES.name) is FILES


def added_kinds() -> tuple[Kind, ...]:
    """Return the registered kinds that are not built in."""
    return tuple(kind for kind in KINDS.values() if kind.name not in FIRST_KINDS and kind is not FILES)


def normalise_kind(word: str, kinds: Collection[str] = KINDS) -> str:
    """Return the kind that `word` means (`checkpoint` means `models`), else raise `UsageError`.

    `kinds` are those of the peer for which it is meant.
    """
    words = dict(zip(kinds, kinds, strict=True)) | _words()
    known = words.get(word.strip().lower())
    if known is not None:
        return known
    from difflib import get_close_matches

    close = get_close_matches(word[:64].lower(), words, n=1)
    hint = f"; did you mean {close[0]!r}?" if close else ""
    if not close and is_kind_name(word) and word != "all":
        hint = f"; or start this peer with --share {quoted(word)}=DIR or --deliver {quoted(word)}=DIR"
    raise UsageError(f"{word[:64]!r} is not a kind of artifact: use one of {', '.join(kinds)}{hint}")


def files_text(kinds: Iterable[str]) -> str:
    """Format the number of files per kind: `2 checkpoints and 1 database`."""
    counts = Counter(kinds)
    return " and ".join(f"{count} {KINDS[kind].files[count > 1] or kind}" for kind, count in counts.items())


def _words() -> dict[str, str]:
    """Map every kind name and alias to its kind."""
    return {word: kind.name for kind in KINDS.values() for word in (kind.name, *kind.aliases)}
