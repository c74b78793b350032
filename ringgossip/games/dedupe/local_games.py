"""What the folders with `dedupe` have, across all `share:` and `deliver:` entries of one peer."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from threading import Lock

import trio

from ringgossip.config import ShareFolder
from ringgossip.content.kinds.games import size_with_wal
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.games.dedupe.equal_files import EqualFiles
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.runtime.engine import Engine


class LocalGames:
    """Shared folders report their files here, and deliveries search them."""

    def __init__(self, engine: Engine, mark: Callable[[ArtifactKey], None]) -> None:
        """`mark` schedules a check of an artifact's deliveries."""
        self.files = EqualFiles(engine.store.copy_rows, is_embedded=engine.is_embedded)
        self.unscanned = {share for share in engine.config.share if share.dedupes_games}
        self.unreadable: set[str] = set()  # shared files whose last publication has failed
        self._engine = engine
        self._mark = mark
        self._all_scanned = trio.Event()
        self._claimed: set[bytes] = set()
        self._lock = Lock()

    def scanned(self, share: ShareFolder) -> None:
        """Note that all files of an entry are reported."""
        self.unscanned.discard(share)
        if not self.unscanned:
            self._all_scanned.set()

    async def all_scanned(self) -> None:
        """Wait until each shared folder with `dedupe` has reported its files."""
        if self.unscanned:
            await self._all_scanned.wait()

    def note_root(self, path: str, root: bytes) -> None:
        """Note the content of a shared file."""
        self.unreadable.discard(path)
        self.check_again(self.files.note_root(path, root))

    def forget(self, path: str) -> None:
        """Note that a shared file is gone."""
        self.unreadable.discard(path)
        self.check_again(self.files.forget(path))

    def check_again(self, root: bytes | None) -> None:
        """Schedule the deliveries of a content, for which a file may no longer stand in."""
        if root is None:
            return
        for kind in {rule.kind for rule in self._engine.config.deliver if rule.dedupes_games}:
            for record in self._engine.core.query.with_root(kind, root):
                self._mark(record.key)

    def awaits_snapshot(self, record: Record) -> bool:
        """Return whether a shared database of this name may equal a version, but has yet to be read. Blocks.

        A job was killed, and rsync has copied its WAL too. Only a snapshot shows what the two files hold.
        """
        for share in self._engine.config.share:
            path = f"{share.folder.absolute()}/{record.name}"
            if share.dedupes_games and self.files.is_unread(path) and path not in self.unreadable:
                with suppress(OSError):
                    may_be_equal = Path(path).stat().st_size <= record.size <= size_with_wal(Path(path))
                    if may_be_equal and not self.files.can_compare(path):
                        return True
        return False

    def likely_equal(self, record: Record) -> Iterator[str]:
        """Yield the user's files from which a download may be copied. Thread-safe, and blocks.

        Only folders with `dedupe` are tried, because a file server that hangs would hold the download up.
        """
        config = self._engine.config
        rules = (rule for rule in config.deliver if rule.dedupe and rule.matches(record.kind, record.name))
        shares = (share for share in config.share if share.dedupe and share.kind == record.kind)
        paths = [
            self.files.with_root(record.root),
            *(f"{rule.folder}/{Slot.of(record.key, rule.by_node).path}" for rule in rules),
            # These are not read before our turn, by which time the download has begun.
            *(
                f"{share.folder}/{record.name}"
                for share in shares
                if selection_of(share).selects(record.name)
            ),
        ]
        for path in dict.fromkeys(filter(None, paths)):
            with suppress(OSError):
                if not KINDS[record.kind].live or self.files.can_compare(path):
                    yield path

    def claim(self, root: bytes) -> bool:
        """Reserve a content for one delivery; return False if another is placing it. Thread-safe."""
        with self._lock:
            is_free = root not in self._claimed
            self._claimed.add(root)
        return is_free

    def release(self, root: bytes) -> None:
        """End a `claim`, once the ledger shows its outcome. Thread-safe."""
        with self._lock:
            self._claimed.discard(root)
