"""The changes in a mirrored folder that its tree still lacks, and when they are due.

A path's *state* is what `lstat` shows of it, as bytes. The ledger has the state in which each path was
last handled, and `Changes` those that were seen since.
"""

import math
import struct
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from ringgossip._base.signature import Signature

LONGEST_WAIT: Final = 60.0  # for a quiet moment

GONE: Final = b""
FILLED_FOLDER: Final = b"D"
EMPTY_FOLDER: Final = b"E"
UNREADABLE: Final = b"?"
UNKNOWN: Final = b"!"  # It differs from whatever the next scan finds.
OF_FILE: Final = b"f"
OF_LINK: Final = b"l"
_STATE: Final = struct.Struct("<cqqqQ")
pack_state = _STATE.pack  # takes `OF_FILE` or `OF_LINK`, and the fields of a `Signature`


def is_file(state: bytes) -> bool:
    return state.startswith(OF_FILE)


def is_link(state: bytes) -> bool:
    return state.startswith(OF_LINK)


def is_folder(state: bytes) -> bool:
    return state in (FILLED_FOLDER, EMPTY_FOLDER)


def signature_of(state: bytes) -> Signature:
    """Return the signature of a file or a symlink."""
    return Signature(*_STATE.unpack(state)[1:])


def size_of(state: bytes) -> int:
    """Return the size of a file; 0 for anything else."""
    return int.from_bytes(state[1:9], "little") if is_file(state) else 0


class Changes:
    """One task changes this. The scanner's thread calls `states_in`."""

    def __init__(self, settle_seconds: float) -> None:
        self._settle = settle_seconds
        self._states: dict[str, dict[str, bytes]] = {}  # by folder and name; also those of singles
        self._pending: dict[str, tuple[float, float]] = {}  # path -> its first and last change; oldest first
        self._last_at = -math.inf
        self._round_at = -math.inf

    def __len__(self) -> int:
        return len(self._pending)

    def __iter__(self) -> Iterator[str]:
        return iter(self._pending)

    def states_in(self, folder: str) -> Mapping[str, bytes]:
        """Return the states that were seen in a folder, by name."""
        return self._states.get(folder, {})

    def state(self, path: str) -> bytes | None:
        folder, _, name = path.rpartition("/")
        return self.states_in(folder).get(name)

    @property
    def since(self) -> float:
        """When the oldest pending change was seen; infinity if there is none."""
        return next(iter(self._pending.values()), (math.inf,))[0]

    @property
    def quiet_at(self) -> float:
        return self._last_at + self._settle

    # --- inputs -----------------------------------------------------------------------------------

    def add(self, states: Mapping[str, bytes], now: float) -> list[str]:
        """Note changed paths; return the files among them that have kept changing for the settle time."""
        restless = []
        new = now, now
        for path, state in states.items():
            self._set(path, state)
            if (before := self._pending.get(path)) is None:
                self._pending[path] = new
                continue
            self._pending[path] = before[0], now
            if is_file(state) and now - before[0] > self._settle:
                restless.append(path)
        if len(restless) < len(states):
            self._last_at = now
        return restless

    def disturb(self, now: float) -> None:
        """Note that a single has changed, which may be of the same save."""
        self._last_at = now

    def set_aside(self, path: str, state: bytes) -> None:
        """Note the state of a path that is not pending: a single, or a deletion that is held back."""
        self._set(path, state)
        self._pending.pop(path, None)

    def _set(self, path: str, state: bytes) -> None:
        folder, _, name = path.rpartition("/")
        self._states.setdefault(folder, {})[name] = state

    def done(self, states: Iterable[tuple[str, bytes]], began: float) -> None:
        """Forget the states that the ledger now has. A path that has changed again stays, as a new change."""
        for path, state in states:
            folder, _, name = path.rpartition("/")
            in_folder = self._states.get(folder, {})
            before = self._pending.pop(path, None)
            if in_folder.get(name) == state:
                del in_folder[name]
                if not in_folder:
                    del self._states[folder]
            elif before is not None:
                self._pending[path] = before[1], before[1]
        self._round_at = began
        self._pending = dict(sorted(self._pending.items(), key=lambda item: item[1]))  # This frees its table.

    # --- decisions --------------------------------------------------------------------------------

    def overdue_at(self, hurried_at: float) -> float:
        """Return when the files at rest go without a quiet moment. A flush began at `hurried_at`."""
        overdue_at = max(self.since, self._round_at) + LONGEST_WAIT
        if self.since <= hurried_at:
            return min(overdue_at, max(hurried_at, self._round_at) + self._settle)
        return overdue_at

    def due(self, now: float, known_until: float, hurried_at: float = -math.inf) -> dict[str, bytes]:
        """Return the states of the next version. All changes from before `known_until` have been seen."""
        if known_until < self.quiet_at:
            if now < self.overdue_at(hurried_at):
                return {}
            self._round_at = now  # also if nothing turns out to be due
        at_rest = (path for path, (_, last) in self._pending.items() if known_until >= last + self._settle)
        due = {path: self.state(path) or GONE for path in at_rest}
        # `rm -r` may take minutes, and an emptied folder must delete nothing.
        is_being_emptied = known_until < self.quiet_at and not any(map(is_file, due.values()))
        return {} if is_being_emptied else due
