"""The guarantees that hold at every moment: each deletion, answer and delivery is judged when it happens."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import dropwhile

from ringgossip.content.pointers import target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import KINDS
from ringgossip.simulation.oracle.ledger import Asked, Cause, Ledger, Machine, Version, is_safe, matching

BUCKET = "the bucket"
UNCOVERED = "an expiry uncovered an earlier version"
# A node cannot know at once that a copy elsewhere is gone. It may count one that a fault destroyed this many
# seconds ago: for as long as a pledge travels.
_PLEDGE_SECONDS = 15.0
_CALM_SECONDS = 20.0  # without faults for this long, all running nodes are linked


class Violation(Exception):
    """A guarantee is broken. `fault` is the same for all violations of one kind."""

    def __init__(self, guarantee: str, fault: str, detail: str) -> None:
        super().__init__(f"{fault}: {detail}")
        self.guarantee = guarantee


def label(record: Record) -> str:
    """Return a version as `kind/origin/name@sequence`."""
    return f"{record.key.text}@{record.sequence}"


class Oracle:
    """Judges what the nodes do. Call `observe` before any other method, whenever time has passed."""

    def __init__(self, games: Mapping[bytes, frozenset[int]]) -> None:
        self.ledger = Ledger(games)
        self.machines: dict[str, Machine] = {}
        self.disturbed_at = 0.0  # the last time at which a fault was active, or a node started or stopped
        self.has_collectors = False  # now, or earlier
        self.pins: set[tuple[str, ArtifactKey]] = set()  # acknowledged, by machine
        self.protected: set[ArtifactKey] = set()  # Their authors pinned them, so they must stay listed.
        self.ever_pinned: set[ArtifactKey] = set()  # by their authors, whatever the answer
        self.fetched: set[tuple[str, str]] = set()  # (machine, name) of each `wait` and `rollback`
        self.hashed: set[tuple[str, bytes]] = set()  # (machine, content) of each verification
        self.offloaded: set[Version] = set()
        self._has_drained: set[str] = set()
        self._given_up: set[Record] = set()  # deleted from a mirror, which has released its copy
        self._beyond_keep_at: dict[Record, float] = {}  # when a node with `keep:` last dropped it
        self.returned: set[Record] = set()  # offloaded, and downloaded again by the author
        self._pinning: dict[tuple[str, ArtifactKey], tuple[int, bool]] = {}  # (ticket, whether it must work)
        self.collecting: dict[str, list[bool]] = {}  # machine -> `force` of each `gc` that runs there
        # The running drains: when each began, what its machine held then, and which machines were running.
        self._drains: dict[str, tuple[float, Collection[Record], list[str]]] = {}
        self.leaving: dict[str, float] = {}  # machine -> until when, after a drain
        self._released: dict[str, float] = {}  # machine -> when a drain said that it may be destroyed
        self._destroyed: list[tuple[float, Machine, Record]] = []  # copies that a fault took, and when

    def observe(self, now: float, machines: Sequence[Machine]) -> None:
        """Take the state of all machines that exist."""
        ledger, before = self.ledger, self.machines
        ledger.now, self.machines = now, {machine.name: machine for machine in machines}
        self.leaving = {name: until for name, until in self.leaving.items() if now < until}
        self._released = {name: at for name, at in self._released.items() if name in self.leaving}
        for machine in machines:
            self.has_collectors |= machine.collects
            ledger.rules.setdefault(machine.name, {}).update(dict.fromkeys(machine.retention))
            for record in machine.held:
                if record in ledger.version_of:
                    ledger.version_of[record].receivers[machine.name] = machine.lasting
        for name, machine in before.items():
            held = self.machines[name].held if name in self.machines else ()
            for record in [record for record in machine.held if record not in held]:
                if name == BUCKET:
                    self.removes(name, record)
                else:
                    self._destroyed.append((now, machine, record))

    def started(self, name: str) -> None:
        """Forget the commands of a machine's previous process."""
        for table in (self.collecting, self._drains, self.leaving, self._released):
            table.pop(name, None)

    def wiped(self, name: str) -> None:
        """Forget what was stored in a data folder that is now empty."""
        self.ledger.wiped_at[name] = self.ledger.now
        self.pins = {pin for pin in self.pins if pin[0] != name}
        # Like a version, a pin that has reached no other machine is lost with its author's disk.
        others = [machine for machine in self.machines.values() if machine.name != name]
        for key in [key for key in self.protected if key.origin == name]:
            last = next(reversed(self.ledger.signed[key]))
            if not any(machine.known.get(key) == last for machine in others):
                self.protected.remove(key)
        self.offloaded = {version for version in self.offloaded if version.key.origin != name}
        self.returned = {record for record in self.returned if record.origin != name}

    @property
    def is_calm(self) -> bool:
        """Whether all running nodes have been able to reach each other for a while."""
        return self.ledger.now >= self.disturbed_at + _CALM_SECONDS

    def _elsewhere(self, name: str, seconds: float) -> list[tuple[Machine, Record]]:
        """Return the copies on other machines, unless destroyed or drained more than `seconds` ago."""
        since = self.ledger.now - seconds
        found = [(machine, record) for machine in self.machines.values() for record in machine.held]
        found += [(machine, record) for at, machine, record in self._destroyed if at >= since]
        return [
            one for one in found if one[0].name != name and self._released.get(one[0].name, since) >= since
        ]

    # --- records ----------------------------------------------------------------------------------

    def signed(self, record: Record, asked: Asked) -> None:
        """Judge a record that its author has just signed."""
        ledger = self.ledger
        ledger.sign(record, asked, self.machines[record.origin].retention)
        if record.withdrawn and asked.cause is not Cause.PEER:
            self.protected.discard(record.key)
        elif record.withdrawn:
            self.shown_as_expired(record)

    def rotates(self, record: Record) -> None:
        """Judge a mirror's decision to end a name. Only the files of models are known here.

        Which file replaces which is the mirror's guess, and `history.py` checks that it can be undone.
        But the user must have deleted the file, and `rm -rf` alone must end nothing.
        """
        ledger, files = self.ledger, self.machines[record.origin].files
        ledger.rotated.add(record)
        if record in ledger.offloaded or (record.origin, record.key) in self.pins:
            raise Violation("nothing_lost", "a mirror ended a pinned or offloaded name", label(record))
        if record.kind != "models":
            return
        version = ledger.version_of[record]
        # The folder of a commit may have changed since. `CommitView` judges that.
        if record.name in files and not version.asked.is_committed:
            raise Violation("nothing_lost", "a mirror ended a name that is in its folder", label(record))
        later = dropwhile(lambda other: other.key != record.key, ledger.versions)
        staying = (other for other in ledger.versions if files.get(other.key.name) == other.root)
        successors = [other for other in (*later, *staying) if other.key != record.key]
        if self.is_calm and is_safe(version.receivers, record.origin):
            successors = [other for other in successors if other.receivers.keys() - {record.origin}]
        if not successors:
            raise Violation("nothing_lost", "a mirror ended a name without a successor", label(record))

    def releases(self, record: Record) -> None:
        """Judge a mirror's decision to give up its copy of a deleted file, which may be the only one."""
        versions = self.ledger.versions
        later = versions[versions.index(self.ledger.version_of[record]) + 1 :]
        has_successor = any(version.key.origin == record.origin for version in later)
        if self.machines[record.origin].files.get(record.name) == record.root or not has_successor:
            raise Violation("nothing_lost", "a mirror gave up its last checkpoint", label(record))
        self._given_up.add(record)

    def shown_as_expired(self, record: Record) -> None:
        """Judge an artifact that is listed as expired; `record` is its newest one."""
        versions = (
            one for one in self.ledger.signed[record.key] if one.root == record.root and not one.withdrawn
        )
        if not any(map(self.ledger.may_be_ended, versions)):
            raise Violation("nothing_lost", "a name expired too early", label(record))

    # --- deletions --------------------------------------------------------------------------------

    def removes(self, name: str, record: Record) -> None:
        """Judge the removal of a copy."""
        ledger, here = self.ledger, self.machines[name]
        here.held = [one for one in here.held if one != record]
        what, gcs = f"{name} removed {label(record)}", self.collecting.get(name, ())
        if record.kind in here.keeps and not KINDS[record.kind].live:
            self._beyond_keep_at[record] = ledger.now
        if record.origin == name and (record.root in here.files.values() or record in self._given_up):
            return
        if ledger.covers([one for one in here.held if one.key == record.key], record):
            self._superseded(here, record, what)
            return
        if (name, record.key) in self.pins and record.origin != name:
            raise Violation("reports_true", "a pinned copy was removed", what)
        newest = here.known.get(record.key, record)
        is_exempt = newest.attrs.pinned and not newest.withdrawn and newest.attrs.since < record.sequence
        if ledger.is_withdrawn(record, Cause.USER, Cause.RENAMED):
            # Only `gc` without --force promises that a copy of what was withdrawn stays.
            if any(gcs) or not gcs or record.kind in here.keeps or ledger.may_be_aged(record):
                return
        elif ledger.may_be_aged(record) and not is_exempt:
            return
        if ledger.may_be_outnumbered(record) and not is_exempt:
            if not any(gcs) and not newest.attrs.renamed:
                self._expired_by_count(here, record, what)
            return
        others = self._elsewhere(name, _PLEDGE_SECONDS)
        if not ledger.covers([*here.held, *(one for _, one in others)], record):
            if self._is_earlier_database(record):
                raise Violation("epochs_kept", "the last copy of an earlier database was removed", what)
            raise Violation("nothing_lost", "the last copy was removed", what)
        if here.is_enrolled and here.may_be_outranked(record) and record.kind not in here.keeps:
            trusted = [copy for machine, copy in others if machine.is_enrolled or machine.name == BUCKET]
            if not (ledger.covers(trusted, record) or ledger.may_be_ended(record)):
                raise Violation("nothing_lost", "an enrolled node relied on token nodes alone", what)
        lasting = [*here.held, *(one for machine, one in others if machine.lasting)]
        is_deleted = record.origin == name and not KINDS[record.kind].live  # The user deleted this very file.
        if here.lasting and not (is_deleted or ledger.covers(lasting, record) or ledger.may_be_ended(record)):
            raise Violation("nothing_lost", "a lasting node relied on ephemeral nodes alone", what)

    def _superseded(self, here: Machine, record: Record, what: str) -> None:
        ledger, version = self.ledger, self.ledger.version_of[record]
        rest = [one for one in here.held if one.key == record.key]
        if KINDS[record.kind].live or any(one.root == record.root for one in rest):
            return
        later = [ledger.version_of[one] for one in ledger.since(record) if not one.withdrawn]
        if ledger.is_withdrawn(record, Cause.USER, Cause.PEER) or ledger.may_be_aged(record):
            return
        if ledger.may_be_outnumbered(record):
            return
        successors = [ledger.version_of[one] for one in rest if one in ledger.since(record)]
        if all(one.cause is Cause.FOUND and one in version.beats for one in successors):
            raise Violation("latest_counts", "a leftover replaced a deliberate publication", what)
        may_go = (
            here.name in (BUCKET, record.origin)
            or record.kind in here.keeps
            or self.collecting.get(here.name)
        )
        newer = {ledger.version_of[one] for one in rest if one.sequence >= record.sequence}
        is_elsewhere = any(
            copy.root == record.root for _, copy in self._elsewhere(here.name, _PLEDGE_SECONDS)
        )
        is_surplus_backup = is_elsewhere and record.kind not in here.takes
        if len(newer) < min(one.versions[0] for one in later) and not (may_go or is_surplus_backup):
            raise Violation("space_returns", "a version that `versions` keeps was removed", what)
        is_undoable = all(successor.keeps_previous for successor in successors)
        is_previous = len({one.root for one in rest}) == 1 and rest[0].sequence > record.sequence
        if here.may_be_outranked(record):
            return  # `history.py` checks that it stays in the history.
        if is_undoable and is_previous and not (may_go or is_surplus_backup or here.is_short_of_room):
            raise Violation("nothing_lost", "the previous version of a shared model was removed", what)

    def _expired_by_count(self, here: Machine, record: Record, what: str) -> None:
        """Check that a node which wants checkpoints is not left without any."""
        ledger, series = self.ledger, self.ledger.version_of[record].series
        if series is None or record.origin == here.name or not here.wants_all(record.kind):
            return
        listed = (one for one in here.known.values() if not here.unlisted(one))
        coming = [one for one in listed if one.origin == record.origin and matching([series], one.key)]
        if any(ledger.version_of[one].series == series for one in coming) and not any(
            matching([series], one.key) for one in here.held
        ):
            raise Violation("slow_served", "a node removed its last member of a series", what)

    def offloads(self, key: ArtifactKey, root: bytes, copies: int, force: bool) -> None:
        """Judge the deletion of a user's file by `offload`."""
        here, others = self.machines[key.origin], self._elsewhere(key.origin, _PLEDGE_SECONDS)
        holders = {machine.name for machine, one in others if machine.lasting and one.root == root}
        holders = {name for name in holders if name == BUCKET or (name, root) in self.hashed}
        if len(holders) < copies:
            detail = f"{len(holders)} of {copies} lasting nodes verified {key.text}"
            raise Violation("nothing_lost", "offload deleted a file that others had not verified", detail)
        newest = here.known[key]
        by_count = any(rule.newest for rule in matching(here.retention, key)) and not newest.attrs.pinned
        if not force and (newest.expires_at or newest.withdrawn or (by_count and not newest.attrs.is_exempt)):
            raise Violation("nothing_lost", "offload deleted a file that will expire", key.text)
        self.ledger.offloaded.add(newest)
        self.offloaded.add(self.ledger.version_of[newest])
        self.returned = {record for record in self.returned if record.key != key}
        self.fetched.discard((key.origin, key.name))

    def drains(self, name: str) -> None:
        """Note the start of a drain."""
        self._has_drained.add(name)
        running = [one.name for one in self.machines.values() if one.running]
        self._drains.setdefault(name, (self.ledger.now, self.machines[name].held, [*running, BUCKET]))

    def drained(self, name: str, is_complete: bool, leaving: float) -> None:
        """Judge the answer to a drain, after which the node is leaving for `leaving` seconds."""
        ledger, here = self.ledger, self.machines[name]
        self.leaving[name] = ledger.now + leaving
        if (drain := self._drains.pop(name, None)) is None or not is_complete:
            return
        began, held, running = drain
        others = [
            one
            for machine, one in self._elsewhere(name, ledger.now - began)
            if (machine.running or machine.name in running) and machine.name not in self._released
        ]
        # `keep:` may drop history right after a drain, so a drop during the drain is no fault either.
        beyond_keep = {record for record, at in self._beyond_keep_at.items() if at >= began}
        self._released.setdefault(name, ledger.now)
        for record in (one for one in here.held if one in held or one.origin == name):
            if record in beyond_keep and ledger.covers(others, record):
                continue
            is_needed = not (ledger.may_be_ended(record) or record in self._given_up)
            if is_needed and not self._survives(record, name, held, others):
                guarantee = "epochs_kept" if self._is_earlier_database(record) else "reports_true"
                raise Violation(
                    guarantee, "a drain succeeded with the only copy", f"{name} has {label(record)}"
                )

    def _survives(self, record: Record, name: str, held: Iterable[Record], others: list[Record]) -> bool:
        """`held` is from the drain's start: a save during the drain counts like one just after it."""
        ledger, later = self.ledger, self.ledger.since(record)
        if KINDS[record.kind].live or record in ledger.offloaded:
            return ledger.covers(others, record)
        versions = [ledger.version_of[one] for one in later if not one.withdrawn]
        is_history = record.origin != name and any(one in later and one != record for one in held)
        # A folder keeps versions of a file like `latest` unasked. They only name data, and fail no drain.
        is_pointer = any(map(target_of, later)) or any(
            version.asked.is_shared and version.asked.versions for version in versions
        )
        if is_history and not is_pointer and len(later) <= min(one.versions[0] for one in versions):
            return any(one.root == record.root for one in others)
        # A rollback supersedes it too, although others have that content only as an older version.
        return any(ledger.covers(others, one) for one in later)

    def _is_earlier_database(self, record: Record) -> bool:
        return KINDS[record.kind].live and any(one.root != record.root for one in self.ledger.since(record))

    def downloaded(self, name: str, record: Record) -> None:
        """Note a completed download."""
        if self._has_drained - {name}:
            return  # The last holder may hand an offloaded version back.
        if record.origin == name and self.ledger.version_of[record] in self.offloaded:
            self.returned.add(record)

    # --- commands ---------------------------------------------------------------------------------

    def asks_pin(self, name: str, key: ArtifactKey, ticket: int | None, is_source: bool) -> None:
        """Note a call of `pin`; without a ticket, of `unpin`. `is_source`: this data folder published it."""
        here, newest = self.machines[name], self.machines[name].known.get(key)
        if ticket is None:
            self._pinning.pop((name, key), None)
            self.pins.discard((name, key))
            self.protected -= {key} if key.origin == name else set()
            return
        if key.origin == name:
            self.ever_pinned.add(key)
        # On the author, a pin works on what is listed, and on an expired model whose file is still there.
        state = "unknown" if newest is None or key.origin != name else here.unlisted(newest)
        has_file = is_source and newest is not None and here.files.get(key.name) == newest.root
        self._pinning[name, key] = ticket, not state or (state == "expired" and has_file)

    def pinned(self, name: str, key: ArtifactKey, ticket: int, accepted: bool) -> None:
        """Judge the answer to `pin`."""
        last, must_work = self._pinning.get((name, key), (None, False))
        if last != ticket:
            return
        if must_work and not accepted:
            raise Violation("reports_true", "the author could not pin a file that it still has", key.text)
        if accepted:
            self.pins.add((name, key))
        if must_work:
            self.protected.add(key)

    def collected(self, name: str, removed: Iterable[Record]) -> None:
        """Judge the list of copies that `gc` reported as removed."""
        for record in removed:
            if record in self.machines[name].held:
                raise Violation("reports_true", "gc reported a copy that stays", f"{name}: {label(record)}")

    # --- which version counts ---------------------------------------------------------------------

    def handed_out(self, name: str, record: Record, asked_at: float, *, delivered: bool) -> None:
        """Judge a version that was delivered, or that a `wait` from `asked_at` returned without a warning."""
        here = self.machines[name]

        def stands(version: Version) -> bool:
            if self.hides(here, version, record):
                return True
            is_settled = self.is_calm and version.at + _CALM_SECONDS < asked_at
            return not delivered and is_settled and self.is_available(version)

        if not KINDS[record.kind].live and (winner := self.winner(record, stands)) is not None:
            fault = UNCOVERED if delivered else "wait returned an earlier version"
            detail = f"{name} got {label(record)}, not {label(winner.records[-1])}"
            raise Violation("latest_counts", fault, detail)

    def winner(self, record: Record, stands: Callable[[Version], bool]) -> Version | None:
        """Return a version that `stands`, and must count instead of this content, if there is one."""
        named = self.ledger.named(record.key)
        others = [one for one in named if one.root != record.root and one.beats and stands(one)]
        same = [one for one in named if one.root == record.root]
        beaten = [next((other for other in others if one in other.beats), None) for one in same]
        return beaten[-1] if all(beaten) else None

    def hides(self, here: Machine, version: Version, record: Record) -> bool:
        """Return whether a node knows that `version` expired by count, which must not uncover `record`."""
        newest = here.known.get(version.key)
        if newest is None or version.key == record.key or newest.root != version.root:
            return False
        is_later = newest in self.ledger.since(version.records[0])
        is_own_tombstone = is_later and not self.ledger.may_be_aged(newest)
        return is_own_tombstone and here.unlisted(newest) == "expired"

    def is_available(self, version: Version) -> bool:
        """Return whether a version has surely not ended, and a running node that knows it has its content."""
        ledger, first = self.ledger, version.records[0]
        if ledger.may_be_ended(first):
            return False
        running = [machine for machine in self.machines.values() if machine.running]
        held = [
            one for each in running if each.known.get(first.key) in ledger.since(first) for one in each.held
        ]
        if "rollback_of" in first.metadata:  # It is made from the copies of an older version.
            return any(
                (one.name, one.root) == (first.name, first.root) and not ledger.may_be_ended(one)
                for one in held
            )
        return any(one in version.records for one in held)
