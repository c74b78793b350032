"""Drive `Saves` with a script, without any files or peers.

| word | meaning |
|---|---|
| `NAME` | the program writes a file, and closes it |
| `NAME!` | the same, but the file fails its check |
| `NAME+` | it appends to a file, and closes it |
| `NAME~` | it writes a part of a file, and keeps that open |
| `-NAME` | it deletes a file |
| a number | these seconds pass |
| `STOP`, `START`, `DRAIN` | what happens to the peer |
| `[a b, c]` | since the last brackets, `a` and `b` have left together, and then `c` |
| `[...]` | whatever has left since the last brackets |

Files with the suffix `.pt` have a checkpoint's format, so they are never logs.
"""

import re
from pathlib import Path

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.mirror.saves import Saves
from ringgossip.config import ShareFolder
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.content.saves import SavedFile, pack_save
from ringgossip.folders.rules.sharing.settling import ScanFindings, Seen, Settling
from tests.helpers.artifacts import Origin, manifest_of

_SCAN_SECONDS = 0.25
_SIZE = 1000


class ScriptedMirror:
    """A folder, and the driver around its `Saves`."""

    def __init__(self) -> None:
        self.left: list[list[str]] = []
        self._now = 1.0
        self._writes = 0
        self._files: dict[str, Signature] = {}
        self._open: set[str] = set()
        self._truncated: set[str] = set()
        self._author = Origin()
        self._records: dict[str, Record] = {}
        self._start()

    def play(self, script: str) -> str:
        """Return the script with what has really left in its brackets."""
        return re.sub(r"\[.*?\]|\S+", lambda word: self._do(word[0]) or word[0], script)

    def _do(self, word: str) -> str | None:
        if word.startswith("["):
            left, self.left = self.left, []
            return word if word == "[...]" else f"[{', '.join(map(' '.join, left))}]"
        if word[0].isdigit():
            for _ in range(round(float(word) / _SCAN_SECONDS)):
                self._scan()
                self._now += _SCAN_SECONDS
        elif word == "START":
            self._start()
        elif word == "STOP":
            self._is_running = False
        elif word == "DRAIN":
            self._settling.flushed_at = self._now
        elif word.startswith("-"):
            del self._files[word[1:]]
        else:
            self._write(word.rstrip("!+~"), word[-1])
        return None

    def _write(self, name: str, how: str) -> None:
        self._writes += 1
        time = int(self._now * 1e9) + self._writes
        old = self._files.get(name, Signature(0, 0, 0, inode=self._writes))
        if how == "+" or name in self._open:
            size = old.size + 1
        else:
            size = 1 if how == "~" else _SIZE
        self._files[name] = Signature(size, time, time, old.inode)
        (self._open.add if how == "~" else self._open.discard)(name)
        (self._truncated.add if how == "!" else self._truncated.discard)(name)

    def _start(self) -> None:
        self._is_running = True
        self._settling = Settling(ShareFolder(kind="models", folder=Path("out"), mirror=True), ScanFindings())
        self.saves = Saves(self._settling, self._records.values, self._author.name)
        for name, state in self._files.items():
            is_published = name in self._records and self._records[name].attrs.modified_ns == state.mtime
            done = state if is_published else None
            self._settling.restore(name, Seen(state, self._now, scans=0, done=done, preexisting=True))

    def _scan(self) -> None:
        if not self._is_running:
            return
        marks = self._settling.scanner
        marks.being_written = set(self._open)
        marks.without_writer = self._files.keys() - self._open
        marks.may_be_logs = {name for name in self._files if not name.endswith(".pt")}
        for batch in self.saves.scanned(self._settling.process_scan(self._files, self._now), self._now):
            self._publish(batch.names)

    def _publish(self, names: list[str]) -> None:
        """Like the publisher, sign all of a batch or nothing."""
        is_whole = self._truncated.isdisjoint(names)
        partners = pack_save([SavedFile(name, b"root", _SIZE) for name in names])
        for name in names:
            seen = self._settling.seen[name]
            seen.tried_at, seen.failed_check = self._now, name in self._truncated
            if seen.failed_check:
                seen.done = seen.signature
                self._settling.refuse(name, seen.signature, "it is truncated")
            elif is_whole:
                seen.done = seen.signature
                self._settling.refused.pop(name, None)
                at = int(1000 * self._now)
                attrs = VersionAttributes(
                    published_at=at, modified_ns=seen.signature.mtime, partners=partners[name]
                )
                self._records[name] = self._author.record(manifest_of(1), name, "models", attrs=attrs)
        if is_whole:
            self.left.append(names)
