"""The queue of the saves that are going up to the bucket.

A bucket may be slower than the trainer. If each file sent its newest version, the bucket would never have one
whole save. So the writer holds a save, under these rules:

- It keeps those versions until they are stored, even if they are overwritten or rotated away meanwhile.
- No later version of any of its files goes up before the hold ends. Then the writer skips to the newest save.
- Its files may go up in turns, of which each waits for the one before.
- A file that cannot be uploaded now leaves the hold, so that it never stops the others.

`next_save.py` chooses what to hold of one machine, and `joint_steps.py` of a job on several.
"""

from collections import deque
from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass, field

from ringgossip.bucket.rules.contents import contents_of
from ringgossip.content.record import Record
from ringgossip.protocol.context import Context


@dataclass(slots=True)
class _Hold:
    name: Hashable
    versions: dict[bytes, Record] = field(default_factory=dict)  # by key hash, with those that are stored
    turns: deque[dict[bytes, None]] = field(default_factory=deque)  # the files that are not stored yet


class HeldSaves:
    """Holds, by a name that their chooser gives. A file is in at most one.

    It has no timers and no effects: the caller decides again about the files in `woken`.
    """

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._versions = context.versions
        self._contents = contents_of(context)
        self._holds: dict[Hashable, _Hold] = {}
        self._hold_of: dict[bytes, _Hold] = {}  # by key hash
        self._waiting: dict[bytes, Hashable] = {}  # key hash -> the hold for which it waits
        self.woken: dict[bytes, None] = {}  # key hashes

    # --- queries ----------------------------------------------------------------------------------

    def names(self) -> Collection[Hashable]:
        """Return the names of all holds."""
        return self._holds.keys()

    def name_of(self, key_hash: bytes) -> Hashable:
        """Return the name of a file's hold, or None."""
        return self._hold_of[key_hash].name if key_hash in self._hold_of else None

    def version(self, key_hash: bytes) -> Record | None:
        """Return a file's record in a hold, if any. No later one may go up yet."""
        return self._hold_of[key_hash].versions[key_hash] if key_hash in self._hold_of else None

    def turn(self, name: Hashable) -> Collection[bytes]:
        """Return the key hashes of those files of a hold that may go up now."""
        return self._holds[name].turns[0].keys() if name in self._holds else ()

    def turns_left(self, name: Hashable) -> int:
        """Return how many turns a hold has left; 0 if there is no such hold."""
        return len(self._holds[name].turns) if name in self._holds else 0

    def is_unsent(self, key_hash: bytes) -> bool:
        """Return whether a hold waits for this file."""
        hold = self._hold_of.get(key_hash)
        return hold is not None and any(key_hash in turn for turn in hold.turns)

    def is_waiting(self, key_hash: bytes) -> bool:
        """Return whether a file waits for its turn, or for the end of a hold."""
        return key_hash in self._waiting

    def is_missing(self, record: Record) -> bool:
        """Return whether the bucket has neither this record nor a later one."""
        return self._contents.sequence(record.key) < record.sequence

    # --- changes ----------------------------------------------------------------------------------

    def hold(self, name: Hashable, *turns: Iterable[Record]) -> None:
        """Begin a hold, or add to its turns. This takes the files out of other holds."""
        hold = self._holds.setdefault(name, _Hold(name))
        hold.turns.extend({} for _ in range(len(turns) - len(hold.turns)))
        for turn, records in zip(hold.turns, turns):
            for record in records:
                if (key_hash := record.key.hash) in hold.versions:
                    continue
                self.leave(key_hash)
                hold.versions[key_hash] = record
                self._hold_of[key_hash] = hold
                if self.is_missing(record):
                    turn[key_hash] = None
                    self._versions.retain(record)
        self._advance(hold)

    def wait(self, key_hash: bytes, name: Hashable) -> None:
        """Let a file wait until its turn in a hold comes, or until that hold ends."""
        if self.name_of(key_hash) != name:
            self.leave(key_hash)
        self._waiting[key_hash] = name

    def update(self, key_hash: bytes) -> None:
        """Prepare a new decision about a file, which may have been stored or lost since the last."""
        self._waiting.pop(key_hash, None)
        record = self.version(key_hash)
        if record is None or not self.is_unsent(key_hash):
            return
        if not self.is_missing(record):
            self._end_turn(self._hold_of[key_hash], record)
            return
        is_recreated = record.sequence <= (self._catalog.get(record.key) or record).attrs.since
        if is_recreated or not (record.withdrawn or self._inventory.holds_whole(record)):
            self.leave(key_hash)

    def leave(self, key_hash: bytes) -> None:
        """Take a file out of its hold, if it is in one."""
        if (hold := self._hold_of.pop(key_hash, None)) is not None:
            self._end_turn(hold, hold.versions.pop(key_hash))

    def forget(self, key_hash: bytes) -> None:
        """Handle a file of which we have nothing to upload. If it is stored, it stays a part of its save."""
        self.update(key_hash)
        if self.is_unsent(key_hash):
            self.leave(key_hash)

    def release(self, name: Hashable) -> None:
        """End a hold early."""
        for key_hash in list(self._holds[name].versions) if name in self._holds else ():
            self.leave(key_hash)

    def _end_turn(self, hold: _Hold, record: Record) -> None:
        for turn in hold.turns:
            if record.key.hash in turn:
                del turn[record.key.hash]
                self._versions.release(record)
        self._advance(hold)

    def _advance(self, hold: _Hold) -> None:
        """Begin the next turn if the current one is over, and end the hold after its last."""
        if hold.turns[0]:
            return
        while hold.turns and not hold.turns[0]:
            hold.turns.popleft()
        if hold.turns:
            self.woken |= hold.turns[0]
            return
        del self._holds[hold.name]
        for key_hash in hold.versions:
            del self._hold_of[key_hash]
        self.woken |= dict.fromkeys(hold.versions)
        self.woken |= {key_hash: None for key_hash, name in self._waiting.items() if name == hold.name}
