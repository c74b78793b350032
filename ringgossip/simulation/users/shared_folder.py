"""`share:` on a simulated machine: scans its files, and lets `protocol/sharing/` decide.

Files are written in one step, so none has to settle.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple
from zlib import crc32

from ringgossip._base.signature import Signature
from ringgossip.config.settings import ShareFolder
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, Life, Record
from ringgossip.filters import fits
from ringgossip.kinds import KINDS
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.sharing.records import ShareRecords
from ringgossip.protocol.sharing.settling import Marks, PublishedFile, Settling
from ringgossip.protocol.sharing.targets import find_target
from ringgossip.simulation.users.files import File, Files, Name


class Found(NamedTuple):
    """A file that a scan publishes."""

    name: Name
    preexisting: bool  # The first scan found it, and it has not changed since.
    revive: bool  # It was renamed to this name.
    target: Target | None  # of a pointer


def _signature(name: str, file: File) -> Signature:
    """Return a signature in which a rename changes only the ctime, and a write the inode."""
    return Signature(file.manifest.size, file.modified_ns, crc32(name.encode()), crc32(file.manifest.root))


class SharedFolder:
    """The scans of one run of a peer."""

    def __init__(
        self,
        shares: tuple[ShareFolder, ...],
        files: Files,
        core: PeerCore,
        published: Callable[[Name], File | None],
        clock: Callable[[], float],
    ) -> None:
        """`published` returns the state in which the data folder last published a file."""
        self._files = files
        self._clock = clock
        self._entries = {
            Settling(replace(share, settle_seconds=0), Marks()): ShareRecords(share, core) for share in shares
        }
        self.ends: list[tuple[Record, Life]] = []  # what the mirrors gave up in the last scan
        for settling, records in self._entries.items():
            kind, found = settling.share.kind, self._found(settling.share)
            if KINDS[kind].has_games:
                continue
            sources = {
                one.name: PublishedFile(_signature(one.name, file), file.manifest.root, file.metadata)
                for one in core.query.listed()
                if (file := published((kind, one.name))) is not None
            }
            done = [
                name
                for name, source in sources.items()
                if source.signature == found.get(name)
                and records.is_published(name, source, source.signature.mtime, core.query.holds)
            ]
            records.first_scan(settling, found, sources, done, clock())
            records.mirror.restore(name for name in sources if self._selects(settling.share, name))

    def _selects(self, share: ShareFolder, name: str) -> bool:
        """Return whether this entry is the first that matches. Stories have no `exclude:`."""
        shares = (one.share for one in self._entries if one.share.kind == share.kind)
        return share is next((one for one in shares if fits(name, one.match)), None)

    def _found(self, share: ShareFolder) -> dict[str, Signature]:
        files = ((name, file) for (kind, name), file in self._files.all.items() if kind == share.kind)
        return {name: _signature(name, file) for name, file in files if self._selects(share, name)}

    def scan(self) -> list[Found]:
        """Return the files to publish, in order."""
        now, result, self.ends = self._clock(), [], []
        for settling in sorted(self._entries, key=lambda one: bool(one.share.after)):  # targets first
            share, records, settling.scanned_at = settling.share, self._entries[settling], now
            found, mirror = self._found(share), records.mirror
            missing = mirror.absent(settling, found)
            for name in settling.finished(found, now):
                seen = settling.seen[name]
                if not share.after or find_target(
                    name, seen.signature, settling, self._entries, records, now
                ):
                    seen.done = seen.signature
                    result.append(
                        Found((share.kind, name), seen.preexisting, settling.revives(name), seen.target)
                    )
            for name, seen in settling.seen.items():
                content = Target.of(share.kind, name, self._files.all[share.kind, name].manifest.root.hex())
                seen.content = content if content == records.as_target(name) else None
            self.ends += mirror.scanned(settling, missing, now).ends
        return result

    def old_names(self) -> list[ArtifactKey]:
        """Return the old names of renamed files that are to be withdrawn now."""
        return [key for one, records in self._entries.items() for key, _ in records.renamed_away(one.renames)]
