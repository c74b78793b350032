"""Find the newest checkpoint that a delivery folder shows, and how far that is behind the run."""

from collections.abc import Iterator
from typing import NamedTuple

from ringgossip.checkpoints.rules.catalog.recent import Checkpoint, path_of
from ringgossip.checkpoints.rules.machines import recent_checkpoints
from ringgossip.content.record import Record
from ringgossip.content.shards import index_of
from ringgossip.folders.rules.delivery.planner import Planner
from ringgossip.protocol.catalog.version_choice import Slot


class Shown(NamedTuple):
    """A checkpoint that is whole in a folder. Of its files, `main` is the one that a worker loads."""

    checkpoint: Checkpoint
    main: Record
    slot: Slot  # of `main`
    files: list[Record]  # those that the folder takes

    @property
    def path(self) -> str:
        """The checkpoint's path below the folder; empty if its shards are at the top."""
        above = self.slot.path.removesuffix(self.slot.name)
        return (above + path_of(self.main)).removesuffix("/")


class Standing(NamedTuple):
    """Where a folder stands in a run."""

    shown: Shown | None
    saves_behind: int
    behind_since: int | None  # when the first save that it lacks was published, in Unix milliseconds


class ShownCheckpoints:
    """Compares one folder with the index of checkpoints. Only those that its rules match count."""

    def __init__(self, planner: Planner) -> None:
        self._planner = planner
        self._query = planner.query
        self._index = recent_checkpoints(planner.query)
        self._last: dict[str, Shown] = {}  # by kind; the index forgets it if the folder is far behind

    def standing(self, kind: str) -> Standing:
        """Return the newest whole checkpoint of a kind in the folder, and what is newer."""
        shown = None
        missed: list[Record] = []  # the newest first
        for checkpoint in self._candidates(kind):
            main = next(filter(self.is_taken, checkpoint.ranked()), None)
            if main is None:
                continue
            if (shown := self.if_whole(checkpoint, main)) is not None:
                self._last[kind] = shown
                break
            # If the user has deleted the last steps of a run that diverged, no reader is behind those.
            if missed or self._index.is_current(main):
                missed.append(main)
        if shown is None:
            missed = list(filter(self._is_since_rule_began, missed))
        if not missed:
            return Standing(shown, 0, None)
        times = {file.attrs.published_at for file in missed}
        if shown is None:
            return Standing(None, len(times), min(times))
        # A peer that was away has not heard of every save. Tombstones and sequences show those.
        skipped = self._index.skipped_between(shown.main, missed[0])
        unseen = [skipped[path] for path in sorted(skipped.keys() - set(map(path_of, missed)))]
        saves = len(times) + len(unseen)
        if missed[0].key == shown.main.key and missed[0].attrs.since == shown.main.attrs.since:
            saves = max(saves, missed[0].sequence - shown.main.sequence)
        return Standing(shown, saves, min([*times, *(file.attrs.published_at for file in unseen)]))

    def _is_since_rule_began(self, file: Record) -> bool:
        """A worker that has just joined is not behind the saves that were gone by then."""
        slot = self._planner.slot_of(file.key)
        is_later = slot is not None and file.attrs.published_at >= 1000 * self._planner.since(slot)
        return is_later or self._index.is_current(file)

    def _candidates(self, kind: str) -> Iterator[Checkpoint]:
        yield from self._index.newest_first(kind)
        if kind in self._last:
            yield self._last[kind].checkpoint

    def is_taken(self, file: Record) -> bool:
        """Return whether a rule matches a file, and this node has it or does not refuse it."""
        slot = self._planner.slot_of(file.key)
        if slot is None:
            return False
        if self._planner.has(slot, file.root.hex()) or not self._index.is_current(file):
            return True
        return self._query.is_ours(file) or self._query.wants_now_or_later(file)

    def if_whole(self, checkpoint: Checkpoint, main: Record) -> Shown | None:
        """Return a checkpoint if the folder has its main file, and the others that it takes."""
        planner = self._planner
        slot = planner.slot_of(main.key)
        if slot is None or not planner.has(slot, main.root.hex()):
            return None
        last = self._last.get(main.kind)
        if last is not None and last.main == main and set(last.files) >= set(checkpoint.files.values()):
            return last
        if self._lacks_index(main):
            return None
        files = list(filter(self.is_taken, self._index.files_of(checkpoint)))
        # A slow reader may never get the `last.pt` of this save, if the next has overwritten it.
        for file in filter(self._index.is_current, files):
            other = planner.slot_of(file.key)
            if other and not (
                planner.satisfies(other, file, exactly=False) or planner.stays_away(other, file)
            ):
                return None
        return Shown(checkpoint, main, slot, files)

    def _lacks_index(self, file: Record) -> bool:
        """Return whether a file is a shard whose index, which is delivered last, is not there yet."""
        index = index_of(file.name)
        if index is None or self._query.is_unlisted(file.key._replace(name=index)):
            return False
        slot = self._planner.slot_of(file.key._replace(name=index))
        return slot is not None and slot.path not in self._planner.users and self._planner.entry(slot) is None
