"""Whether the paths that have vanished from a mirror leave its tree, and so the readers' folders.

A deletion is an absent entry, with three exceptions:

- The folder has no file left, as after `rm -r`, or when its disk is not mounted.
- A file that was written with the deletion is unfinished. A rebuild that is killed must keep the old shards.
- No file has outlasted the time without a peer, so this may be another folder, or an old backup. Then a path
  goes only if a newer file is named like it. The others are *left behind*, until `ringgossip expire`.
"""

import math
from collections.abc import Iterable, Mapping

from ringgossip.content.order import pattern_of


class Deletions:
    """The deletions of one mirror that are seen, and have not been carried out."""

    def __init__(self) -> None:
        self.held: dict[str, None] = {}  # also the folders that they have emptied
        self.since = math.inf  # when the first of them was seen
        self.until = math.inf  # An unfinished file that is written later does not hold them back.
        self.in_doubt: set[str] = set()  # by the third exception
        self.left_behind: set[str] = set()
        self.is_forced = False  # The user has run `expire`.

    def hold(self, paths: Iterable[str], since: float, until: float = math.inf) -> None:
        self.held |= dict.fromkeys(paths)
        if self.held:
            self.since = min(self.since, since)
            self.until = min(self.until, until)

    def on_change(self, path: str) -> None:
        """Note that a path has another state, as when its file is back."""
        self.held.pop(path, None)
        self.in_doubt.discard(path)
        self.left_behind.discard(path)
        if not self.held:
            self.since = self.until = math.inf

    def may_go(self, *, has_a_file: bool, has_unfinished_file: bool) -> bool:
        return self.is_forced or (has_a_file and not has_unfinished_file)

    def doubtful(self, modified: Mapping[str, int], written: Mapping[str, int]) -> set[str]:
        """Return those paths `in_doubt` that nothing replaces. Both tables have mtimes by path."""
        if self.is_forced:
            return set()
        newest: dict[str, int] = {}
        for path, modified_ns in written.items():
            pattern = pattern_of(path)
            newest[pattern] = max(modified_ns, newest.get(pattern, modified_ns))
        return {path for path in modified if newest.get(pattern_of(path), -math.inf) <= modified[path]}

    def carried_out(self, paths: Iterable[str], left_behind: Iterable[str]) -> None:
        for path in paths:
            self.on_change(path)
        self.left_behind.update(left_behind)
