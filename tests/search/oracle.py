"""Judge a cluster as its users would: by files, and by what commands answer.

1. What a command vouched for can be obtained, unless the user ended it or a fault destroyed its holders.
2. Whatever a reader finds was once a finished state of its source, or a prefix of a growing file.
3. At rest, delivered folders hold what counts, each thing once, and disks hold little that is not listed.
   Of a mirror they hold nothing that was rotated away, and they keep what a reader has added.
4. While that is not so, `status` says it. In the end, only an obstacle that the story has left is an excuse.
5. A node that had a whole checkpoint still has one, unless a command, a rule or a lost disk removed it.
6. Soon after a disk runs short, the peer has released what it may.

The last two are in `reserves.py`. `extracts.py` extends the first to deleted games, and `going_back.py`
to earlier models.

A mirror without commits may group or hold files wrongly. Such a finding is marked `is_guess`, and counted.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator
from fnmatch import fnmatch
from math import inf
from pathlib import Path

from ringgossip.kinds import KINDS
from ringgossip.simulation.explore.drawing import POINTER, Data
from tests.helpers.virtual.files import (
    bytes_in,
    content,
    files_in,
    generation,
    labels,
    labels_in,
    labels_in_bucket,
    number,
)
from tests.helpers.virtual.history import Finding, History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.programs import CHECKPOINT, INDEX, SERIES, SHARDED, SHARDS, SIDECAR, STATE, TAG
from tests.search.obstacles import Obstacles

_MAX_ROTATED = 10  # delivered checkpoints that their trainer has deleted, without a mirror
_MAX_EXPIRED = 2  # expired names on one disk: a series' last checkpoint, and a pointer's target
_SPARE_BYTES = 256 * 1024


def _rule(machine: Machine, kind: str, name: str) -> Data | None:
    rules = machine.settings.get("deliver", ())
    return next((one for one in rules if one["kind"] == kind and fnmatch(name, one.get("match", "*"))), None)


def _saves_in(folder: Path) -> set[bytes]:
    """Return the saves to which a folder's shards belong; none without their index."""
    return {content(folder / name).partition(b"\n")[0] for name in SHARDS if (folder / INDEX).exists()}


def _states_in(folder: Path) -> set[bytes]:
    """Return the saves to which the files of the fixed folder belong."""
    return {content(folder / name).partition(b"\n")[0] for name in STATE if (folder / name).exists()}


class Oracle:
    def __init__(self, machines: list[Machine], bucket: Path, history: History) -> None:
        self._machines, self._bucket, self._history = machines, bucket, history
        self._read: dict[Machine, list[object]] = {}
        self._obstacles = Obstacles(machines, history)
        self._guesses_folders = any(machine.is_mirror for machine in machines) and not self._shares_with(
            "folders"
        )

    @property
    def living(self) -> list[Machine]:
        return [machine for machine in self._machines if machine.peer is not None]

    # --- at any time ------------------------------------------------------------------------------

    def read(self, machine: Machine) -> Iterator[Finding]:
        """Read a machine's delivered files, if any has changed."""
        saving = {Path(f"{path}{end}") for path in machine.programs.unfinished for end in ("", ".tmp")}
        paths = [
            path for path in files_in(machine.inbox) if path.exists() and not saving & {path, path.parent}
        ]
        stamps = [(path, (state := path.stat()).st_ctime_ns, state.st_size) for path in paths]
        if self._read.get(machine) == stamps:
            return
        self._read[machine], history = stamps, self._history
        for path in paths:
            data = content(path)
            is_in_folder = path.name in CHECKPOINT
            history.reached["read " + ("a folder" if is_in_folder else path.suffix or path.name)] += 1
            is_remainder = "+" in path.parent.name  # It may have only some games of its source.
            is_finished = data in history.states or any(log.startswith(data) for log in history.logs)
            if not (is_finished or is_remainder):
                detail = "interrupted" if data in history.truncated else f"{len(data)} bytes: {data[:60]!r}"
                yield Finding("unfinished file", machine.name, path.name, detail)
            if is_in_folder and any(
                labels(content(path.with_name(one))) != labels(data) for one in CHECKPOINT
            ):
                yield Finding(
                    "unfinished folder", machine.name, path.parent.name, is_guess=self._guesses_folders
                )
            model = path.suffix == SIDECAR and self._shares_with("sidecars") and content(path.with_suffix(""))
            if model and hashlib.sha256(model).hexdigest().encode() != data:
                yield Finding("sidecar of another model", machine.name, path.stem)
            if path.name == INDEX and len(_saves_in(path.parent)) > 1:
                yield Finding("shards of two saves", machine.name, SHARDED)
            if (
                path.name == TAG
                and not path.with_name(data.decode()).exists()
                and self._exists(data.decode())
            ):
                yield Finding("pointer without its target", machine.name, data.decode(), is_guess=True)
            if path.name == POINTER and self._shares_with("after") == SERIES and not machine.taken:
                for target in data.decode().split()[1:]:
                    is_missing = _rule(machine, "models", target) and not any(machine.inbox.rglob(target))
                    if is_missing and self._exists(target, history.items[labels(data)[0]].saved_at):
                        yield Finding("pointer without its target", machine.name, target)

    def _exists(self, name: str, pointed_at: float = inf) -> bool:
        """Return whether any disk has a model that was finished when its pointer was written.

        If none has, that pointer is of no use on its author either.
        """
        named = self._history.named(name).items()
        finished = {label for label, item in named if item.is_finished and item.saved_at <= pointed_at}
        own = (machine.work / "models" / name for machine in self._machines)
        copies = (machine.data / "replicas/models" for machine in self._machines)
        return bool(finished & labels_in(*own, *copies))

    def _shares_with(self, key: str) -> object:
        entries = (entry for machine in self._machines for entry in machine.settings.get("share", ()))
        return next((entry[key] for entry in entries if key in entry), None)

    # --- at rest ----------------------------------------------------------------------------------

    def judge(self) -> Iterator[Finding]:
        """Yield what is wrong, or not right yet, after the last step."""
        yield from self._lost()
        for path in self._history.results:
            # If the author adds a file of the same name, the reader's is moved beside the folder. And a
            # trainer's own folder is set aside as a whole.
            backups = (f"*{path.parent.name}.{path.name}*", f".*{path.parent.name}.*/{path.name}")
            if not (path.exists() or any(any(path.parents[1].glob(backup)) for backup in backups)):
                yield Finding("a reader's file is gone", "", path.parent.name, str(path))
        for machine in self.living:
            for check in (
                self._unlisted,
                self._undelivered,
                self._outdated_companions,
                self._surplus,
                self._repeated_games,
                self._uncollected,
                self._waste,
            ):
                for finding in check(machine):
                    if self._obstacles.excuses(finding):
                        self._history.reached["status named what is missing"] += 1
                    else:
                        yield finding._replace(is_guess=self._obstacles.is_guess(finding))

    def _lost(self) -> Iterator[Finding]:
        owed = {label for label, item in self._history.items.items() if self._history.is_owed(item)}
        for machine in self.living:
            owed -= labels_in(machine.work, machine.data / "replicas") | machine.listed_labels()
            owed -= labels_in(*machine.reported_last_copies())
        stored = owed and owed & labels_in_bucket(self._bucket)
        self._history.reached["only the bucket has it"] += bool(stored)
        for label in sorted(owed - stored):
            command, machine = max(self._history.items[label].vouchers)
            yield Finding(f"lost after {command}", machine, label.split(":")[1], label)

    def _unlisted(self, author: Machine) -> Iterator[Finding]:
        """Check that every node lists what counts in a machine's shared folders."""
        listed = [{(one.text, one.sequence): one for one in each.peer.artifacts()} for each in self.living]
        ours = listed[self.living.index(author)]
        kinds = [each.peer.status()["sync"]["plans"] for each in self.living]
        for key, artifact in ours.items():
            if any(artifact.kind in known and key not in catalog for catalog, known in zip(listed, kinds)):
                yield Finding("listed only on some nodes", author.name, artifact.name)
        names = {one.name.partition("/")[0] for one in ours.values()}
        for path in author.shared():
            had = {name for label in self._counting(path) for _, name in self._history.items[label].names}
            if had and not had & names:
                yield Finding("not listed", author.name, path.name)

    def _counting(self, path: Path) -> set[str]:
        return {label for label in labels_in(path) if self._history.counts(self._history.items[label])}

    def _undelivered(self, machine: Machine) -> Iterator[Finding]:
        due: list[tuple[str, str, Path]] = []  # kind, name, and a file with the content
        listed = machine.peer.artifacts()
        authors = Counter(one.name for one in listed)
        for one in listed:
            counts = not one.newer_by and (authors[one.name] == 1 or not KINDS[one.kind].appends)
            if one.path and one.origin != machine.node and counts and not one.name.endswith(".deleted"):
                due.append((one.kind, one.name, Path(one.path)))
        # The catalog may be wrong too, so also compare with all games, and with files of only one author.
        for author in self.living:
            for path in author.shared() if author is not machine else ():
                writers = {
                    where for item in self._history.named(path.name).values() for where, _ in item.names
                }
                if len(writers) == 1 or path.parent.name == "games":
                    due.append((path.parent.name, path.name, path))
        # A restored author's games may be an earlier epoch by now, which is kept but not delivered.
        games = (path for one in self.living for path in files_in(one.data / "replicas/games"))
        earlier = (path for path in games if "@" in path.name)
        delivered = labels_in(machine.inbox) | (labels_in(*earlier) - machine.listed_labels())
        for kind, name, path in due:
            rule = _rule(machine, kind, name)
            if rule is not None:
                stays_away = rule.get("once") or machine.inbox == machine.work
                missing = self._counting(path) - delivered - (machine.taken if stays_away else set())
                if missing:
                    yield Finding("not delivered", machine.name, name.partition("/")[0], min(missing))

    def _outdated_companions(self, machine: Machine) -> Iterator[Finding]:
        """Check that a trainer's last shards, state and tag are delivered. They have no labels."""
        inbox = machine.inbox / "models"
        if len(_states_in(inbox)) > 1:
            yield Finding("files of two saves", machine.name, "the fixed folder", is_guess=True)
        for author in self.living if machine.delivers("models") else ():
            folder = author.work / "models"
            saves = set() if folder / SHARDED in author.programs.unfinished else _saves_in(folder / SHARDED)
            tag = content(folder / TAG)
            is_behind = {
                SHARDED: saves and saves != _saves_in(inbox / SHARDED),
                STATE[0]: _states_in(folder) - _states_in(inbox),
                TAG: tag and (folder / tag.decode()).exists() and tag != content(inbox / TAG),
            }
            for name in filter(is_behind.get, is_behind):
                yield Finding("not delivered", machine.name, name)

    def _surplus(self, machine: Machine) -> Iterator[Finding]:
        """Check that no checkpoint is delivered under two names, and that deleted ones do not pile up."""
        existing = {path.name for one in self.living for path in one.shared()}
        found = {
            path: labels_in(path) for path in (machine.inbox / "models").glob("*") if path.name != POINTER
        }
        for path, inside in found.items():
            twins = [other.name for other in found if other != path and inside and found[other] == inside]
            if path.name not in existing and existing.intersection(twins):
                yield Finding("delivered twice", machine.name, path.name, twins[0])
        for author in self.living:
            rotated = [path for path, inside in found.items() if inside & author.rotated]
            if len(rotated) > _MAX_ROTATED and not author.peer.status()["problems"]:
                yield Finding("deleted checkpoints pile up", machine.name, "", f"{len(rotated)} of them")
            if author.is_mirror:
                yield from self._rotated_away(machine, author, rotated)

    def _rotated_away(self, machine: Machine, author: Machine, rotated: list[Path]) -> Iterator[Finding]:
        """Check that a mirror's deleted checkpoints are gone where a later, higher one has arrived."""
        own = labels_in(*author.shared()) & author.programs.labels
        kept = [path for path in (machine.inbox / "models").glob(SERIES) if self._counting(path) & own]
        for old in rotated:
            is_users = old.name in self._history.handled or (_rule(machine, "models", old.name) or {}).get(
                "once"
            )
            later = [number(new.name) for new in kept if generation(new) > generation(old)]
            if not is_users and max(later, default=0) > number(old.name):
                yield Finding("deleted checkpoint stays", machine.name, old.name)

    def _repeated_games(self, machine: Machine) -> Iterator[Finding]:
        """Check that a trainer which reads every delivered file gets no game twice."""
        seen: set[str] = set()
        for path in files_in(machine.inbox / "games"):
            if path.suffix == ".deleted":
                yield Finding("deleted games are delivered", machine.name, path.name)
            if machine.unindexed_bytes and not machine.peer.artifacts("games", origin=path.parent.name):
                continue  # It was delivered before the index was lost, so `status` cannot compare it.
            found = labels_in(path)
            if any(self._history.items[label].is_ended for label in found):
                continue  # `withdraw` deletes no delivery, and a successor may publish the same file.
            for label in sorted(found & seen)[:1]:
                yield Finding("games delivered twice", machine.name, label.split(":")[1], label)
            seen |= found

    def _uncollected(self, machine: Machine) -> Iterator[Finding]:
        if machine.settings.get("collect"):
            databases = (machine.data / "collected").glob("*.db")
            collected = Counter(label for path in databases for label in labels(content(path, "mode=ro")))
            self._history.reached["games collected"] += bool(collected)
            for one in machine.peer.artifacts("games"):
                for path in (machine.data / "replicas/games" / one.origin).glob(f"{one.name}*"):
                    for label in sorted(self._counting(path)) if one.name.endswith(".db") else ():
                        if collected[label] != 1:
                            fault = "collected twice" if collected[label] else "not collected"
                            yield Finding(fault, machine.name, one.name, label)

    def _waste(self, machine: Machine) -> Iterator[Finding]:
        history = self._history
        expired = {
            artifact.name.partition("/")[0]
            for artifact in machine.peer.artifacts(unlisted=True)
            if artifact.unlisted == "expired" and artifact.text not in machine.pinned
            if (machine.data / "replicas" / artifact.text).exists()
        } - history.left_a_mirror
        if len(expired) > _MAX_EXPIRED:
            yield Finding("expired replicas stay", machine.name, min(expired), f"{len(expired)} of them")
        folders = ("replicas", "partial", "published", "snapshots", "sidecars", "saved", "damaged")
        used = sum(bytes_in(machine.data / name) for name in folders)
        # Rules keep up to three versions, and the manual allows one more for a file that changes.
        allowed = 4 * sum(max(sizes.values()) for sizes in history.sizes.values())
        # The history may keep each model, and a database stays whenever it has lost its oldest games.
        allowed += sum(map(len, history.states)) + sum(
            sum(sizes.values()) for sizes in history.sizes.values()
        )
        if used > allowed + machine.unindexed_bytes + _SPARE_BYTES:
            yield Finding("data folder too large", machine.name, "", f"{used} bytes")
