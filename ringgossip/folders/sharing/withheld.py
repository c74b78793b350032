"""Report the files that a scan has found, and that are not published, each with the reason."""

from collections.abc import Mapping
from heapq import nsmallest
from itertools import chain, islice

from ringgossip.folders.rules.sharing.advice import publish_command
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.folders.sharing.skipped import EMPTY_FOLDER, LINKED_FOLDER, MAX_LISTED, MAX_SKIPPED, Skipped


class WithheldFiles:
    """Fills one `share:` entry's rows of `Skipped`."""

    def __init__(self, attempts: Attempts, skipped: Skipped) -> None:
        self._attempts = attempts
        self._share = attempts.share
        self._scanner = attempts.scanner
        self._settling = attempts.settling
        self._skipped = skipped

    def report(self, unreadable: Mapping[str, str]) -> None:
        """Replace the rows after a scan, which had to skip the `unreadable` files."""
        settling, folder = self._settling, self._share.folder
        skipped = dict(nsmallest(MAX_SKIPPED, unreadable.items()))
        skipped |= self._with_remedies(settling.skipped(MAX_SKIPPED)) | self._emptied() | self.lone_wals()
        self._skipped.update(self, {str(folder / name): why for name, why in skipped.items()})
        unfinished = self._with_remedies(settling.unfinished)
        left_out = islice(
            chain(unfinished.items(), self.kept_here().items(), self._scanner.left_out.items()), MAX_LISTED
        )
        self._skipped.left_out[self] = {str(folder / name): why for name, why in left_out}

    def kept_here(self) -> dict[str, str]:
        """Return name -> reason for the secrets, and for the other files that are left out on purpose."""
        files = {
            name: why
            for name, why in self._scanner.left_out.items()
            if why not in (EMPTY_FOLDER, LINKED_FOLDER)
        }
        return files | self._settling.secrets

    def _with_remedies(self, reasons: Mapping[str, str]) -> dict[str, str]:
        """Add to each hold the command that releases it."""
        holds = reasons.keys() & {*self._settling.held, *self._settling.unfinished}
        commands = {name: publish_command(self._share, name) for name in holds}
        return {**reasons} | {
            name: f"{reasons[name]}; to send it anyway, run `{commands[name]}`" for name in holds
        }

    def lone_wals(self) -> dict[str, str]:
        """Return name -> reason for the WALs without a database that may have unpublished games."""
        being_read = {wal.inode for wal in self._attempts.stray_wals().values()}
        reasons = {}
        for name, wal in islice(self._scanner.odd.lone_wals.items(), MAX_SKIPPED):
            if name in self._settling.departing:
                continue
            record = self._attempts.records.listed(name)
            if wal.inode not in being_read and (record is None or record.attrs.modified_ns < wal.mtime):
                reasons[f"{name}-wal"] = (
                    "it may have the last games of a database that was renamed or deleted while it was open"
                )
        return reasons

    def _emptied(self) -> dict[str, str]:
        """Return name -> reason for the published databases that are empty now. Logs are rotated that way."""
        empty = islice(reversed(self._scanner.odd.empty), MAX_SKIPPED)
        return {
            record.name: f"it is empty now, unlike version {record.sequence}, which stays"
            for record in filter(None, map(self._attempts.records.listed, empty))
            if not record.is_jsonl and not record.attrs.renamed
        }
