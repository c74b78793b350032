"""`share:` on a simulated machine: which files a scan publishes, as in `node/sharing/`.

Files are written in one step, so none has to settle.
"""

from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import NamedTuple

from ringgossip.config.settings import ShareFolder
from ringgossip.content.pointers import Target, newest_until, target_of
from ringgossip.content.record import ArtifactKey
from ringgossip.filters import fits
from ringgossip.kinds import KINDS
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.users.files import File, Files, Name


class Found(NamedTuple):
    """A file that a scan publishes."""

    name: Name
    preexisting: bool  # The first scan found it, and it has not changed since.
    revive: bool  # It was renamed to this name.
    target: Target | None  # of a pointer


class SharedFolder:
    """The scans of one run of a peer."""

    def __init__(
        self,
        shares: tuple[ShareFolder, ...],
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

    def _share(self, name: Name) -> ShareFolder | None:
        return next((one for one in self._shares if one.kind == name[0] and fits(name[1], one.match)), None)

    def _found(self) -> dict[Name, File]:
        return {name: file for name, file in self._files.all.items() if self._share(name) is not None}

    def _target(self, pointer: Name, pattern: str, found: dict[Name, File]) -> Target | None:
        """Return what a pointer names; None until that is published."""
        query, me, time = self._core.query, self._core.name, found[pointer].modified_ns
        before = query.record(ArtifactKey(pointer[0], me, pointer[1]))
        if before is not None and before.life.modified_ns == time and (target := target_of(before)):
            return target
        matches = {name[1]: name for name in found if name != pointer and fnmatchcase(name[1], pattern)}
        newest = newest_until({path: found[name].modified_ns for path, name in matches.items()}, time)
        if newest is None:
            return None
        kind, root = matches[newest][0], found[matches[newest]].manifest.root
        record = query.record(ArtifactKey(kind, me, newest))
        return Target.of(kind, newest, root.hex()) if record is not None and record.root == root else None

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
        patterns = {name: share.after for name in changed if (share := self._share(name)) and share.after}
        named = {name: self._target(name, pattern, found) for name, pattern in patterns.items()}
        changed = [name for name in changed if name not in named or named[name] is not None]
        self._done |= {name: found[name] for name in changed}
        early = {name for name in changed if self._preexisting.pop(name, None) == found[name]}
        targets = set(self._renamed.values()) - early
        return [Found(name, name in early, name in targets, named.get(name)) for name in changed]

    def old_names(self) -> list[ArtifactKey]:
        """Return, once, each name of a renamed file whose content another node holds under the new name."""
        core, query, keys = self._core, self._core.query, []
        for old, new in list(self._renamed.items()):
            before, after = (query.record(ArtifactKey(kind, core.name, name)) for kind, name in (old, new))
            if before is None or query.unlisted(before) or before.life.last_offloaded:
                del self._renamed[old]
            elif after is not None and after.root == before.root and not query.unlisted(after):
                holders = [peer for peer in query.confirmed_holders(after) if peer != core.me]
                if any(peer in query.alive() for peer in holders):
                    del self._renamed[old]
                    keys.append(before.key)
        return keys
