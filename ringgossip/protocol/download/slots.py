"""The active downloads, and how many may run at once.

`active` sets the number of slots. Tiny downloads share one, stalled downloads take none, and urgent ones get
extra slots. Small updates have as many slots again, so that twelve first copies do not stop all new games.
A preview takes no slot, and the files of a save that the next one overwrites share theirs.
"""

from collections import Counter
from math import ceil, inf

from ringgossip.content.chunks import TINY_BYTES
from ringgossip.content.record import ArtifactKey
from ringgossip.content.saves import SaveId, save_id
from ringgossip.protocol.download.download_queue import DownloadQueue
from ringgossip.protocol.download.pull import Pull
from ringgossip.protocol.policy.download_order import is_rank_of_update
from ringgossip.protocol.settings import DownloadSettings

_OVERTAKING = 4  # extra slots beyond `active` for downloads more urgent than a running one
_BACKLOG = 32  # queue length above which tiny downloads share slots
# Up to this multiple of the `active` setting may hold reserved disk space, counting stalled downloads.
_ROOM = 4
_MAX_SHARING = 128  # downloads that share the slot of their save; each needs a descriptor


class Slots:
    """The table of active downloads."""

    def __init__(self, settings: DownloadSettings, queue: DownloadQueue) -> None:
        self._settings = settings
        self._queue = queue
        self.by_root: dict[bytes, Pull] = {}  # all downloads
        self.by_key: dict[ArtifactKey, Pull] = {}  # those of signed versions
        self.previews: dict[bytes, Pull] = {}  # the others, by root
        self.saves: Counter[SaveId] = Counter()  # downloads per save
        self._sharing = 0  # number of downloads that share the slot of their save
        self._active: dict[str, int] = {}  # downloads per kind
        self._ranks: Counter[int] = Counter()  # downloads per rank
        self._tiny = 0  # number of tiny downloads
        self._stalled = 0  # number of stalled downloads at the last wakeup

    def add(self, pull: Pull) -> None:
        """Give a download a slot."""
        self.by_root[pull.root] = pull
        if pull.record.is_preview:
            self.previews[pull.root] = pull
            return
        self.by_key[pull.record.key] = pull
        if (save := save_id(pull.record)) is not None:
            self.saves[save] += 1
        if pull.shares_slot:
            self._sharing += 1
            return
        self._ranks[pull.rank] += 1
        if pull.record.size <= TINY_BYTES:
            self._tiny += 1
        self._active[pull.record.kind] = self._active.get(pull.record.kind, 0) + 1

    def remove(self, pull: Pull) -> None:
        """Free a download's slot."""
        del self.by_root[pull.root]
        if self.previews.pop(pull.root, None):
            return
        del self.by_key[pull.record.key]
        if (save := save_id(pull.record)) is not None:
            self.saves -= Counter([save])
        if pull.shares_slot:
            self._sharing -= 1
            return
        self._ranks[pull.rank] -= 1
        if pull.record.size <= TINY_BYTES:
            self._tiny -= 1
        self._active[pull.record.kind] -= 1
        if pull.stall_reported and self._stalled:
            self._stalled -= 1

    def set_rank(self, pull: Pull, rank: int) -> None:
        """Change a download's priority."""
        if not (pull.record.is_preview or pull.shares_slot):
            self._ranks[pull.rank] -= 1
            self._ranks[rank] += 1
        pull.rank = rank

    def count_stalled(self) -> None:
        """Count the stalled downloads again."""
        self._stalled = sum(pull.stall_reported and not pull.shares_slot for pull in self.by_key.values())

    def has_room(self, kind: str) -> bool:
        """Return whether the next download of this kind may start."""
        most, first = self._settings.active, self._queue.first_rank(kind)
        if first is not None and is_rank_of_update(first) and self._updates(up_to=first) < most:
            return self._open() < self._max_open() + most
        if self.has_regular_slot():
            return True
        if first is None or self._open() >= self._max_open() or self._moving() >= most + _OVERTAKING:
            return False
        # A download gets an extra slot if none of its kind is running, or if it is more urgent than one that
        # is.
        return not self._active.get(kind) or any(
            count and rank > first for rank, count in self._ranks.items()
        )

    def has_regular_slot(self) -> bool:
        """Return whether any download may start, whatever its rank."""
        return self._open() < self._max_open() and self._moving() < self._settings.active

    def may_share_slot(self, save: SaveId | None) -> bool:
        """Return whether a further file of this save may start without a slot."""
        return save in self.saves and self._sharing < _MAX_SHARING

    def _open(self) -> int:
        """Return the number of downloads that were given a slot."""
        return len(self.by_key) - self._sharing

    def _updates(self, up_to: float = inf) -> int:
        """Return the number of running updates, up to this rank."""
        return sum(count for rank, count in self._ranks.items() if rank <= up_to and is_rank_of_update(rank))

    def _moving(self) -> int:
        """Return how many of the regular and extra slots are taken."""
        taken = self._open() - self._stalled
        updates = min(self._updates(), self._settings.active)
        if self._tiny_ones_share():
            sharing = max(0, self._tiny - updates)  # The updates may be tiny too.
            taken -= sharing - ceil(sharing / self._settings.tiny_per_place)
        return taken - updates

    def _max_open(self) -> int:
        """Return how many downloads may hold reserved space."""
        most = self._settings.active
        shared = min(self._tiny, (self._settings.tiny_per_place - 1) * most) if self._tiny_ones_share() else 0
        return _ROOM * most + _OVERTAKING + shared

    def _tiny_ones_share(self) -> bool:
        return self._tiny > self._settings.active + _OVERTAKING or len(self._queue) > _BACKLOG
