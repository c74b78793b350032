"""Warn of a shared model or npz that its user may take for the version that counts.

Programs on a trainer load the file that they have saved. After two events, the other machines load another:

- The user has rolled that save back. A rollback changes no file in a folder that is only shared.
- The user has touched the file after another trainer's save. A job that keeps scratch space from being
  purged does that too, so it takes no name back (`Seen.is_overwritten`).
"""

from typing import Final

from ringgossip._base.text import command_for
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record, publication_of
from ringgossip.folders.rules.sharing.advice import publish_command
from ringgossip.folders.rules.sharing.settling import Seen, Settling
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.rollback import is_rollback, saved_root, source_sequence
from ringgossip.protocol.peer import PeerCore

_MAX_WARNINGS: Final = 5


class OverruledFiles:
    """The files of one `share:` entry that such an event has overruled."""

    def __init__(self, share: ShareFolder, core: PeerCore) -> None:
        self._share = share
        self._core = core
        # By name: the version that counted at the event. The next save of that name ends the warning.
        self._counting: dict[str, Record] = {}

    def check(self, name: str, *, is_touched: bool = False) -> None:
        """Note that a name has a new version, or that its file was compared with our version."""
        # With `as:`, programs load no file under the name of the artifact.
        if self._share.as_ or KINDS[self._share.kind].live:
            return
        counting = self._core.query.latest(self._share.kind, name)
        if counting is None:
            self._counting.pop(name, None)
        elif self._rejects_our_save(counting) or (is_touched and counting.origin != self._core.name):
            self._counting[name] = counting

    def _rejects_our_save(self, counting: Record) -> bool:
        """Return whether a version is a rollback to one from before our last publication of that name."""
        if not is_rollback(counting):
            return False
        ours = self._ours(counting)
        return ours is not None and source_sequence(counting) < ours.sequence

    def _ours(self, counting: Record) -> Record | None:
        return self._core.query.record(counting.key._replace(origin=self._core.name))

    def problems(self, settling: Settling) -> list[Problem]:
        """Return a warning for each of the first files that still have our save."""
        found: list[Problem] = []
        for name, noted in list(self._counting.items()):
            counting = self._core.query.latest(self._share.kind, name)
            seen = settling.seen.get(name)
            if counting is None or publication_of(counting) != publication_of(noted):
                del self._counting[name]
            elif len(found) < _MAX_WARNINGS and seen is not None and self._has_other_save(seen, counting):
                found.append(overruled(self._share, name, counting))
        return found

    def _has_other_save(self, seen: Seen, counting: Record) -> bool:
        """Return whether a file has the bytes of our last save, and the version that counts has not."""
        ours = self._ours(counting)
        if ours is None or seen.content is None or seen.done != seen.signature:
            return False
        root = saved_root(ours)
        return bool(root) and seen.content.root.startswith(root) and not counting.root.hex().startswith(root)


def overruled(share: ShareFolder, name: str, counting: Record) -> Problem:
    """Return the warning about a file that differs from the version that counts."""
    path = share.folder / name
    version = f"version {counting.sequence} of {counting.key.text}"
    publish = f"to make your file count, run `{publish_command(share, name)}`"
    if not is_rollback(counting):
        text = f"{path} has a new time, but the same bytes as before, so {version} still counts"
        return problem("leftover_file", text, publish)
    text = f"{path} is unchanged by the rollback to {version}, so programs here do not load that version"
    wait = command_for("wait", counting.kind, counting.name)
    return problem("leftover_file", text, f"replace it by a copy of what `{wait}` prints; or, {publish}")
