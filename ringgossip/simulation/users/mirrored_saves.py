"""The saves of one simulated mirror: what a real folder does between a scan and the core.

`Saves` decides what is sent. A batch is read in no time, and either all of it is signed or nothing.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.mirror.saves import Saves
from ringgossip.checkpoints.rules.save_manifests import SaveStatements
from ringgossip.content.saves import NO_STATEMENT, SavedFile, Statement
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.folders.rules.sharing.saves import SaveBatch
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Published, PublishRefused
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.users.files import File
from ringgossip.simulation.users.user import Found, User

_RETRY_SECONDS: Final = 5.0


class MirroredSaves:
    """Turns the scans of one entry into publications, and notes each outcome in `settling`."""

    def __init__(
        self,
        settling: Settling,
        records: ShareRecords,
        user: User,
        core: PeerCore,
        clock: Callable[[], float],
    ) -> None:
        self.saves = Saves(settling, records.mirrored, records.node)
        self._settling = settling
        self._kind = settling.share.kind
        self._user = user
        self._core = core
        self._clock = clock

    def _file(self, name: str) -> File:
        return self._user.files.all[self._kind, name]

    def scanned(self, found: Mapping[str, Signature], now: float) -> list[Found]:
        """Process one scan, and return the files to publish, in order."""
        settling, marks = self._settling, self._settling.scanner
        unpublished = {
            name for name in found if name not in settling.seen or settling.seen[name].done != found[name]
        }
        marks.being_written = {name for name in unpublished if self._file(name).is_open}
        marks.without_writer = unpublished.difference(marks.being_written)
        marks.may_be_logs = unpublished if KINDS[self._kind].appends else ()
        batches = self.saves.scanned(settling.process_scan(found, now), now)
        settling.hold_with_saves(self.saves.held, self.saves.logs)
        return [file for batch in batches for file in self._attempt(batch, now)]

    def _attempt(self, batch: SaveBatch, now: float) -> list[Found]:
        settling, is_save = self._settling, len(batch.names) > 1 or bool(batch.earlier)
        if any(self._user.is_publishing((self._kind, name)) for name in batch.names):
            return []  # A command has its turn. The next scan finds the batch due again.
        truncated = [name for name in batch.names if self._file(name).failed_check]
        for name in batch.names:
            seen = settling.seen[name]
            seen.tried_at, seen.failed_check = now, name in truncated
            if seen.failed_check:
                settling.refuse(name, seen.signature, "it is truncated")
                seen.done, seen.done_at = seen.signature, now
        if truncated:
            return []
        stated = self._statements(batch) if is_save else {}
        found = []
        for name in batch.names:
            seen = settling.seen[name]
            seen.busy = True
            found.append(
                Found(
                    name=(self._kind, name),
                    preexisting=seen.preexisting,
                    revive=settling.revives(name),
                    statement=stated.get(name, NO_STATEMENT),
                    published_at=int(1000 * self._core.query.wall(now)) if is_save else 0,
                    answered=partial(self._answered, name, seen.signature, now),
                    is_overwritten=seen.is_overwritten,
                )
            )
        return found

    def _statements(self, batch: SaveBatch) -> Mapping[str, Statement]:
        statements, files = SaveStatements(self._core, self._kind), {n: self._file(n) for n in batch.names}
        may_be_older = {
            name
            for name, file in files.items()
            if self._settling.seen[name].preexisting and statements.may_be_older(name, file.modified_ns)
        }
        saved = [SavedFile(name, file.manifest.root, file.manifest.size) for name, file in files.items()]
        overwritten = {name for name in batch.names if self._settling.seen[name].is_overwritten}
        return statements.of(saved, batch.earlier, may_be_older, overwritten)

    def _answered(
        self, name: str, signature: Signature, started: float, answer: Published | PublishRefused
    ) -> None:
        settling, seen = self._settling, self._settling.seen[name]
        seen.busy = False
        if isinstance(answer, Published):
            settling.refused.pop(name, None)
            seen.done, seen.done_at, seen.changed_at = signature, started, started
        else:
            settling.refuse(name, signature, answer.reason)
            if answer.again:
                seen.not_before = self._clock() + _RETRY_SECONDS
            else:
                seen.done, seen.done_at = signature, started
