"""`share:` on a simulated machine: scans its files, and lets `folders/` decide.

A mirror sends saves, with the default settle time (`mirrored_saves.py`). Any other entry publishes each file
that is not truncated at once.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from zlib import crc32

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.mirror.mirror import Mirror
from ringgossip.config.settings import ShareFolder
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.filters import fits
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.folders.rules.sharing.settling import ScanFindings, Settling
from ringgossip.folders.rules.sharing.targets import assign_target
from ringgossip.kinds import KINDS
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.users.committed_folder import CommittedFolder
from ringgossip.simulation.users.files import File
from ringgossip.simulation.users.mirrored_saves import MirroredSaves
from ringgossip.simulation.users.user import Found, User
from ringgossip.storage.published.reading import PublishedFile


def _signature(name: str, file: File) -> Signature:
    """Return a signature in which a rename changes only the ctime."""
    inode = crc32(file.manifest.root) if file.inode is None else file.inode
    return Signature(file.manifest.size, file.modified_ns, crc32(name.encode()), inode)


def _settling(share: ShareFolder) -> Settling:
    return Settling(share if share.sends_saves else replace(share, settle_seconds=0), ScanFindings())


class SharedFolder:
    """The scans of one run of a peer."""

    def __init__(
        self, shares: tuple[ShareFolder, ...], user: User, core: PeerCore, clock: Callable[[], float]
    ) -> None:
        self._files = user.files
        self._clock = clock
        self._entries = {_settling(share): ShareRecords(share, core) for share in shares if not share.commits}
        self._deletions = {
            settling: Mirror(settling.share, core=core, listed=records.listed)
            for settling, records in self._entries.items()
        }
        self._shares = shares
        self.committed = [
            CommittedFolder(share, user, core, clock, partial(self._found, share))
            for share in shares
            if share.commits
        ]
        self._mirrors = {
            settling: MirroredSaves(settling, records, user, core, clock)
            for settling, records in self._entries.items()
            if settling.share.sends_saves
        }
        self.ends: list[tuple[Record, VersionAttributes]] = []  # what the mirrors gave up in the last scan
        self.releases: list[Record] = []
        for settling, records in self._entries.items():
            kind, found = settling.share.kind, self._found(settling.share)
            if KINDS[kind].has_games:
                continue
            sources = {
                one.name: PublishedFile(_signature(one.name, file), file.manifest.root, file.metadata)
                for one in core.query.listed()
                if (file := user.published((kind, one.name))) is not None
            }
            done = [
                name
                for name, source in sources.items()
                if source.signature == found.get(name)
                and records.adopt_if_published(name, source, source.signature.mtime, core.query.holds)
            ]
            records.first_scan(settling, found, sources, done, clock())
            self._deletions[settling].absences.restore(
                name for name in sources if self._selects(settling.share, name)
            )

    def _selects(self, share: ShareFolder, name: str) -> bool:
        """Return whether this entry is the first that matches. Stories have no `exclude:`."""
        shares = (other for other in self._shares if other.kind == share.kind)
        return share.match == next((one.match for one in shares if fits(name, one.match)), None)

    def _found(self, share: ShareFolder) -> dict[str, Signature]:
        files = ((name, file) for (kind, name), file in self._files.all.items() if kind == share.kind)
        return {name: _signature(name, file) for name, file in files if self._selects(share, name)}

    def scan(self) -> list[Found]:
        """Return the files to publish, in order."""
        now, result = self._clock(), []
        self.ends, self.releases = [], []
        for settling in sorted(self._entries, key=lambda one: bool(one.share.after)):  # targets first
            share, records, settling.scanned_at = settling.share, self._entries[settling], now
            found, mirrored = self._found(share), self._mirrors.get(settling)
            missing = self._deletions[settling].absences.scanned(settling, found)
            result += self._singly(settling, found, now) if mirrored is None else mirrored.scanned(found, now)
            for name in found:
                content = Target.of(share.kind, name, self._files.all[share.kind, name].manifest.root.hex())
                settling.seen[name].content = content if content == records.as_target(name) else None
            save = None if mirrored is None else mirrored.saves.current
            decisions = self._deletions[settling].scanned(settling, missing, now, save=save)
            self.ends += decisions.ends
            self.releases += decisions.releases
        return result

    def _singly(self, settling: Settling, found: dict[str, Signature], now: float) -> list[Found]:
        share, records, result = settling.share, self._entries[settling], []
        for name in settling.process_scan(found, now):
            seen = settling.seen[name]
            if self._files.all[share.kind, name].failed_check:
                continue
            if not share.after or assign_target(name, seen.signature, settling, self._entries, records, now):
                file = Found((share.kind, name), seen.preexisting, settling.revives(name), seen.target)
                result.append(file._replace(is_overwritten=seen.is_overwritten))
                seen.done, seen.done_at = seen.signature, now
        return result

    def flush(self) -> float:
        """Let the mirrors know that a drain begins, and return the time."""
        now = self._clock()
        for settling in self._mirrors:
            settling.flushed_at = now
        return now

    def may_flush_more(self, since: float, deadline: float) -> bool:
        """Return whether a mirror may still publish, by `deadline`, a change from before `since`."""
        if any(folder.has_unsigned for folder in self.committed):
            return True
        return any(mirror.can_finish(_unpublished(mirror, since), deadline) for mirror in self._mirrors)

    def is_flushed(self, since: float) -> bool:
        """Return whether the mirrors have published all changes from before `since`."""
        if not all(folder.is_flushed for folder in self.committed):
            return False
        return not any(mirror.refused or _unpublished(mirror, since) for mirror in self._mirrors)

    def old_names(self) -> list[ArtifactKey]:
        """Return the old names of renamed files that are to be withdrawn now."""
        return [key for one, records in self._entries.items() for key, _ in records.take_renamed(one.renames)]


def _unpublished(settling: Settling, since: float) -> list[str]:
    return settling.unpublished(
        (name for name, seen in settling.seen.items() if seen.first_found <= since), since
    )
