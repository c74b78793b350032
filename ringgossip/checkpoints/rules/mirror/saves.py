"""Observe a mirrored folder, and group its changes into saves: rule 1 of `mirror-rules.md`.

A trainer writes `model-5.pt` and `optimizer-5.pt`, and then trains on. Readers must get both files together,
but the trainer does not say so. We take for one save all changes between two *quiet* moments, in which
nothing changes for `settle_seconds`. A file that is rewritten all the time, such as a heartbeat, does not
count as a change. A save is expected to have the files that recent saves had in common.

Each scan passes through these modules, which work on the state in `unsent.py`:

| module | decides |
|---|---|
| `changes.py` | which files have changed, and which are no part of any save |
| `restarts.py` | which files from before the start were saved together |
| this one | whether a change continues the current save, or begins the next |
| `save_examples.py` | which saves are examples of what is usual |
| `holds.py` | which files stay behind with a truncated one |
| `schedule.py` | what is sent now |

`changes.states` has the files of this scan, and `was_open` those that had a writer in the previous one.
`save.boundaries` separates the saves of a program that saves too often for the folder to become quiet.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial

from ringgossip.checkpoints.rules.mirror.changes import FileChanges, shape_in
from ringgossip.checkpoints.rules.mirror.expected_files import Shape, total
from ringgossip.checkpoints.rules.mirror.holds import Holds
from ringgossip.checkpoints.rules.mirror.restarts import EarlierSaves
from ringgossip.checkpoints.rules.mirror.save import LONGEST_WAIT, Save
from ringgossip.checkpoints.rules.mirror.save_examples import Learner
from ringgossip.checkpoints.rules.mirror.schedule import Schedule
from ringgossip.checkpoints.rules.mirror.unfinished_models import is_sibling
from ringgossip.checkpoints.rules.mirror.unsent import Unsent
from ringgossip.content.order import folders_above
from ringgossip.content.record import Record
from ringgossip.folders.rules.sharing.saves import SaveBatch
from ringgossip.folders.rules.sharing.settling import Settling


class Saves:
    """Follows the saves in the folder of one mirror. `listed` returns the mirrored records of its kind."""

    def __init__(
        self, settling: Settling, listed: Callable[[], Iterable[Record]] = tuple, node: str = ""
    ) -> None:
        self._settling = settling
        self._shape = partial(shape_in, settling.scanner)
        self._settle = settling.share.settle_seconds
        self._changes = changes = FileChanges(settling.share)
        self._unsent = unsent = Unsent(settling)
        self._learner = learner = Learner(settling, changes, unsent, listed, node)
        self._expected = learner.expected
        self._earlier = EarlierSaves(settling, changes, unsent, learner)
        self._holds = Holds(settling, changes, unsent, learner)
        self._schedule = Schedule(settling, changes, unsent, learner.expected)
        self.worth_a_preview = self._schedule.worth_a_preview
        self._unfinished_models: list[str] = []  # their files in the current save, as of the last scan
        self.last_published = Save()
        self.held: dict[str, str] = {}  # name -> reason, for `status`

    @property
    def current(self) -> Save:
        return self._unsent.current

    @property
    def logs(self) -> set[str]:
        return self._changes.logs

    @property
    def waiting(self) -> dict[str, str]:
        """Name -> reason, for the files of a save that cannot be sent yet."""
        return self._schedule.waiting

    def is_pending(self, name: str) -> bool:
        """Return whether a file is to be published as it is, once its save is complete."""
        unsent = self._unsent
        if name not in unsent.saves or unsent.was_refused(name):
            return False
        return unsent.is_due(name) or unsent.awaits_other_shards(name)

    def scanned(self, ready: list[str], now: float, examined: Iterable[str] | None = None) -> list[SaveBatch]:
        """Process one scan, and return the batches to publish now.

        `ready` are the files that `Settling` considers finished, each on its own. One that is part of a save
        is sent with that save instead, which may be sooner or later. A partial scan has `examined` only
        some names.
        """
        self._observe(now, examined)
        self._unfinished_models = list(
            filter(self.current.files.__contains__, self._settling.unfinished_models)
        )
        # Publishing takes time. The last save that we handed out is published once none of it is unsent.
        if self._unsent.saves.keys().isdisjoint(self._schedule.last_sent.sent):
            self.last_published = self._schedule.last_sent
        self._holds.update(now)
        self.held = self._holds.reasons(now)
        return self._schedule.take(ready, now)

    def _observe(self, now: float, examined: Iterable[str] | None) -> None:
        """Classify the changes of the last scan, and assign each written file to a save."""
        changes, scanner, seen = self._changes, self._settling.scanner, self._settling.seen
        names = [*seen, *changes.states] if examined is None else examined
        states = {name: seen[name].signature if name in seen else None for name in names}
        # `gone` maps each deleted name to its `ChangeHistory`, which shows for example that it was restless.
        changed, new, gone = changes.scanned(states, scanner.being_written, now)
        # We did not see the files from before the start being written, so they are grouped by their mtimes.
        self._earlier.reconstruct([name for name in new if seen[name].preexisting])
        changed = [name for name in changed if not seen[name].preexisting]
        undecided = [name for name in dict.fromkeys([*changed, *self._unsent.saves]) if name not in gone]
        changes.recognise_logs(map(self._settling.file, undecided), now)
        # `deliver:` has put a file here. Its author's records can show what is usual.
        if any(name in scanner.deliveries for name in undecided):
            self._learner.expect_records()  # Another trainer is at work, and this one may take over.
        # Logs, databases and delivered files belong to no save.
        saved = [name for name in changed if not changes.goes_alone(self._settling.file(name))]
        restless = [name for name in saved if changes.histories[name].is_restless]
        written = [name for name in saved if not changes.histories[name].is_restless]
        # A restless file is tracked with the current save, but is none of the `files` that form its shape.
        self._unsent.saves |= dict.fromkeys(restless, self.current)
        self._forget(gone)
        if written:
            # A working name that goes while files appear was renamed, so its save was not interrupted.
            self.current.truncated -= gone.keys() & self._unfinished_models
        if any(name in changes.was_open and name not in scanner.being_written for name in written):
            # A writer has just finished. The time that it took must not count as a pause.
            self.current.boundaries.closed(now)
        goes_on = any(name in self._unsent.saves for name in scanner.still_saving)
        # A deletion is a change too: a trainer may delete step 5 before it writes step 6.
        if written or goes_on or not all(history.is_restless for history in gone.values()):
            self._add(written, now)

    def _forget(self, gone: Collection[str]) -> None:
        """Stop tracking as unsent the files that are `gone`, are published, or belong to no save.

        A file may turn out to be a log, or restless, only after it was added to a save. It is taken out.
        """
        for name, save in list(self._unsent.saves.items()):
            if name in gone or self._changes.goes_alone(self._settling.file(name)):
                del self._unsent.saves[name]
                save.files.pop(name, None)
                continue
            seen = self._settling.seen[name]
            # `save.truncated` has the files that looked truncated or unfinished. A file can recover without
            # changing: a rewritten shard looks unfinished only until the program writes the other shards and
            # `model.safetensors.index.json`. The save was not interrupted then.
            has_recovered = name in save.truncated and not self._unsent.failed_check(name)
            is_unchanged_since_save = seen.since <= save.changed_at
            if has_recovered and is_unchanged_since_save:
                save.truncated.discard(name)
            history = self._changes.histories[name]
            if history.is_restless:
                save.files.pop(name, None)
            was_published_or_refused = seen.done == seen.signature
            # A file that has failed its format check stays, to hold back the rest of its save.
            if was_published_or_refused and not seen.failed_check:
                del self._unsent.saves[name]

    def _add(self, written: list[str], now: float) -> None:
        """Add changes to the current save, or begin the next."""
        shapes = {name: self._shape([name]) for name in written}
        if now >= self.current.changed_at + self._settle and self._adds_to_unfinished_model(written):
            # Its pauses may be of any length, and must not make it overdue.
            self.current.began_at = self._unsent.released_at = now
        elif not self._continues(shapes, now):
            self._learner.learn(self.current)
            self._unsent.begin(Save(began_at=now))
        elif not any(name in self._changes.was_open for name in written):
            # Time without writing. By it the learner distinguishes many small saves from one slow one.
            self.current.paused += now - self.current.changed_at
        # After a restart or a failover, learn the usual files from the published records.
        self._learner.catch_up()
        # If `step-5/` was tracked as a unit and its files now appear singly, do not count them twice.
        self.current.forget_folders({folder for name in written for folder in folders_above(name)})
        self.current.files |= shapes
        self.current.truncated -= shapes.keys()
        self.current.changed_at = now
        # The peer may have started between `model.pt` and `optimizer.pt`. The model then joins this save.
        self._earlier.take_over_recent(shapes)
        self._unsent.saves |= dict.fromkeys(written, self.current)
        # A file that is open in two scans is still being written, and not written again.
        self.current.boundaries.note(
            {name: shapes[name] for name in written if name not in self._changes.was_open}, now
        )
        if not self.current.sent and (repeated := self.current.boundaries.split(self._changes.states)):
            # The same shape was written twice with no quiet moment, so this was several saves. Learn that
            # shape, and begin a new save with the files written since.
            shape, files = repeated
            self._expected.learn(shape)
            present = {name: files[name] for name in files if name in self._changes.states}
            self._unsent.begin(Save(began_at=now, changed_at=now, files=present))

    def _continues(self, written: Mapping[str, Shape], now: float) -> bool:
        """Return whether these changes belong to the current save, and do not begin the next.

        They always do within the settle time, and never after a minute. In between they do if files were only
        deleted, if the writer goes on with a file that it had open, or if the save is waiting for just these
        usual files.
        """
        save = self.current
        if now < save.changed_at + self._settle:
            return True
        if now >= save.changed_at + LONGEST_WAIT:
            return False
        unsent = [name for name in save.files if self._unsent.saves.get(name) is save]
        if not written or any(name in written and name in self._changes.was_open for name in unsent):
            return True
        lacking = self._expected.missing_from(save.shape)
        is_waiting = bool(unsent) and not any(map(self._unsent.failed_check, unsent))
        return is_waiting and total(written.values()).keys() <= lacking.keys()

    def _adds_to_unfinished_model(self, written: Collection[str]) -> bool:
        """Return whether new files finish a model of the current save, or are further shards of it."""
        new = [name for name in written if name not in self.current.files]
        awaiting = self._unfinished_models
        if new and any(name not in self._settling.unfinished_models for name in awaiting):
            return True
        return any(is_sibling(name, other) for name in new for other in awaiting)
