"""`share:` on a simulated machine: which files a scan publishes, as in `node/sharing/`.

Files are written in one step, so none has to settle.
"""

from collections.abc import Callable
from typing import NamedTuple

from ringgossip.content.record import ArtifactKey
from ringgossip.filters import Filter
from ringgossip.kinds import KINDS
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.users.files import File, Files, Name


class Found(NamedTuple):
    """A file that a scan publishes."""

    name: Name
    preexisting: bool  # The first scan found it, and it has not changed since.
    revive: bool  # It was renamed to this name.


class SharedFolder:
    """The scans of one run of a peer."""

    def __init__(
        self,
        shares: tuple[Filter, ...],
        files: Files,
        core: PeerCore,
        published: Callable[[Name], File | None],
    ) -> None:
        """`published` returns the state in which the data folder last published a file."""
        self._shares = shares
        self._files = files
        self._core = core
        self._done: dict[Name, File] = {}
        self._preexisting = {name: file for name, file in self._found().items() if not KINDS[name[0]].live}
        self._renamed: dict[Name, Name] = {}  # old name -> new name, until the old one is withdrawn
        for record in core.query.listed():
            name = record.kind, record.name
            if record.origin != core.name or KINDS[record.kind].live or (source := published(name)) is None:
                continue
            rolled_back = source.manifest.root != record.root
            is_newer = record.life.published_at > source.modified_ns // 10**6
            is_served = is_newer if rolled_back else core.query.holds(record)
            if name not in files.all or (files.all[name] == source and is_served):
                self._done[name] = source

    def _found(self) -> dict[Name, File]:
        files = self._files.all.items()
        return {name: file for name, file in files if any(one.matches(*name, {}) for one in self._shares)}

    def scan(self) -> list[Found]:
        """Return the files that are new or changed, the oldest first."""
        found = self._found()
        for name in [name for name in self._done if name not in found]:
            file = self._done.pop(name)
            moved = [new for new in found if found[new] == file != self._done.get(new)]
            if moved and not KINDS[name[0]].live:
                self._renamed[name] = moved[0]
        self._renamed = {old: new for old, new in self._renamed.items() if old not in found and new in found}
        changed = [name for name, file in found.items() if self._done.get(name) != file]
        changed.sort(key=lambda name: found[name].modified_ns)
        self._done |= found
        early = {name for name in changed if self._preexisting.pop(name, None) == found[name]}
        targets = set(self._renamed.values()) - early
        return [Found(name, name in early, name in targets) for name in changed]

    def old_names(self) -> list[ArtifactKey]:
        """Return, once, each name of a renamed file whose content another node holds under the new name."""
        core, query, keys = self._core, self._core.query, []
        for old, new in list(self._renamed.items()):
            before, after = (query.record(ArtifactKey(kind, core.name, name)) for kind, name in (old, new))
            if before is None or query.unlisted(before):
                del self._renamed[old]
            elif after is not None and after.root == before.root and not query.unlisted(after):
                holders = [peer for peer in query.confirmed_holders(after) if peer != core.me]
                if any(peer in query.alive() for peer in holders):
                    del self._renamed[old]
                    keys.append(before.key)
        return keys
