"""The states of a commit, without a peer or a disk."""

import json
from types import SimpleNamespace

import pytest

from ringgossip._base.signature import Signature
from ringgossip.checkpoints.rules.commits import TRANSITIONS, Commit, Commits, FileState
from ringgossip.content.record import ArtifactKey, VersionAttributes
from ringgossip.content.saves import COMMITTED


class Cluster:
    """Answers the queries of `Commits`."""

    steps = SimpleNamespace(of=lambda record: None)

    def __init__(self) -> None:
        self.records: dict[str, SimpleNamespace] = {}
        self.copied: set[bytes] = set()
        self.pulled: set[bytes] = set()
        self.pinned: set[str] = set()
        self.has_readers = True

    def publish(self, name: str, file: FileState) -> None:
        self.records[name] = SimpleNamespace(
            key=ArtifactKey("models", "a", name),
            kind="models",
            name=name,
            sequence=self.records[name].sequence + 1 if name in self.records else 1,
            size=file.signature.size,
            root=bytes([file.modified_ns]) * 32,
            series=0,
            metadata={COMMITTED: True},
            packed_metadata=COMMITTED.encode(),
            attrs=VersionAttributes(published_at=file.modified_ns, modified_ns=file.modified_ns),
        )

    def record(self, key):
        return self.records.get(key.name)

    def unlisted(self, record):
        return ""

    def holds(self, record):
        return True

    def is_safe(self, record, purpose):
        return record.root in self.copied

    def is_pulled(self, root):
        return root in self.pulled

    def is_pinned(self, key):
        return key.name in self.pinned

    def has_receiver(self, kind):
        return self.has_readers

    def is_ours(self, record):
        return True

    def has_inbox_for(self, kind, name):
        return False

    def wall(self, now):
        return now


class Driver:
    """Plays a script such as `commit x -y, due, sign`, in which `x` is written and `y` deleted."""

    def __init__(self, script: str) -> None:
        self.cluster, self.now, self.writes = Cluster(), 0.0, 0
        self.folder: dict[str, FileState] = {}
        self.made: list[Commit] = []
        self.commits = self._start()
        self.commits.scanned("", {})
        for word, *arguments in map(str.split, script.split(",")):
            getattr(self, word)(*arguments)
            self.commits.recount(self.now)

    def _start(self) -> Commits:
        return Commits("models", SimpleNamespace(name="a", query=self.cluster))

    def scan(self, scope: str, *names: str) -> None:
        for name in names:
            if name.startswith("-"):
                del self.folder[name[1:]]
            else:
                self.writes += 1
                self.folder[name] = FileState(Signature(100, self.writes, self.writes, 1), self.writes)
        found = {name: file for name, file in self.folder.items() if name.startswith(scope)}
        self.commits.scanned(scope, found)
        self.made.append(self.commits.changes(scope, found))

    def commit_in(self, scope: str, *names: str) -> None:
        self.scan(scope, *names)
        self.commits.add(self.made[-1], self.now)

    def commit(self, *names: str) -> None:
        self.commit_in("", *names)

    def due(self) -> None:
        self.commits.take_due(self.now)

    def sign(self) -> None:
        commit = self.commits.waiting[0]
        for name, file in commit.files.items():
            self.cluster.publish(name, file)
        self.commits.signed(commit, self.now)

    def send(self, *names: str) -> None:
        self.commit(*names)
        self.due()
        self.sign()

    def postpone(self) -> None:
        self.commits.postponed(self.commits.waiting[0])

    def refuse(self) -> None:
        self.commits.refused(self.commits.waiting[0])

    def pull(self, name: str) -> None:
        self.cluster.pulled.add(self.cluster.records[name].root)

    def arrive(self, *names: str) -> None:
        self.cluster.copied.update(self.cluster.records[name].root for name in names)

    def pin(self, name: str) -> None:
        self.cluster.pinned.add(name)

    def alone(self) -> None:
        self.cluster.has_readers = False

    def wait(self) -> None:
        self.now += 60

    def restart(self) -> None:
        stored, self.commits = json.dumps(self.commits.to_json()), self._start()
        self.commits.restore(json.loads(stored))
        self.made = list(self.commits.waiting)


STATES = {  # a script, and the state of each commit after it
    "scan a/ a/x": "FOUND",
    "commit x": "WAITING",
    "commit x, commit y": "WAITING MERGED",
    "commit x, refuse": "REFUSED",
    "commit x, due": "SIGNING",
    "commit x, due, sign": "SIGNED",
    "commit x, due, postpone": "WAITING",
    "commit x, due, restart": "WAITING",
    "commit x, due, commit y, due": "SIGNING WAITING",
    "commit x, due, commit y, refuse": "REFUSED REFUSED",
    # in transit
    "send x, commit y, due": "SIGNED WAITING",
    "send x, pull x, commit y, wait, due": "SIGNED WAITING",
    # stalled
    "send x, commit y, wait, due": "SIGNED SIGNING",
    "alone, send x, commit y, due": "SIGNED SIGNING",
    # arrived
    "send x, commit y, arrive x, due": "SIGNED SIGNING",
    # scopes
    "commit_in a/ a/x, commit_in b/ b/x, due": "SIGNING SIGNING",
    "commit_in a/ a/x, commit_in b/ b/x, refuse": "REFUSED WAITING",
    "commit_in a/ a/x, commit y": "WAITING MERGED",
}


@pytest.mark.parametrize("script", STATES)
def test_commits_reach_their_states(script: str) -> None:
    assert [commit.state.name for commit in Driver(script).made] == STATES[script].split()


def test_scripts_take_every_transition(monkeypatch: pytest.MonkeyPatch) -> None:
    taken, advance = set(), Commit.advance

    def noting(commit, event):
        taken.add((commit.state, event))
        advance(commit, event)

    monkeypatch.setattr(Commit, "advance", noting)
    for script in STATES:
        Driver(script)
    assert taken == TRANSITIONS.keys()


def test_commit_cannot_be_signed_before_it_is_due() -> None:
    with pytest.raises(KeyError, match="WAITING"):
        Driver("commit x, sign")


@pytest.mark.parametrize(
    ("script", "ending"),
    [
        ("arrive x, commit y -x", []),
        ("arrive x, send y -x", []),
        ("arrive x, send y -x, wait", []),
        ("arrive x, send y z -x, arrive y", []),
        ("arrive x, send y z -x, arrive y z", ["x"]),
        ("arrive x, send y -x, restart, arrive y", ["x"]),
        ("arrive x, send y -x, pin x, arrive y", []),
        ("arrive x, send y -x, wait, send x, arrive x y", []),
        ("arrive x, send -x", []),  # Nothing would be left.
        ("alone, send y -x", ["x"]),  # No reader has it.
    ],
)
def test_deleted_name_ends_when_its_commit_has_arrived(script: str, ending: list[str]) -> None:
    assert [record.name for record, _ in Driver(f"send x, {script}").commits.poll_tombstones()] == ending


@pytest.mark.parametrize(
    ("script", "files", "deleted", "earlier"),
    [
        ("commit x y, commit z -x", "yz", "x", ""),
        ("send x y, arrive x y, commit -x, commit x", "x", "", ""),
        ("send x, arrive x, commit y -x, refuse, commit", "y", "x", ""),
        ("send x y, wait, commit y", "y", "", "x"),
    ],
)
def test_waiting_commit_has_all_that_readers_lack(
    script: str, files: str, deleted: str, earlier: str
) -> None:
    commits = Driver(script).commits
    [commit] = commits.waiting
    assert (set(commit.files), commit.deleted, commits.earlier(commit)) == ({*files}, {*deleted}, [*earlier])
