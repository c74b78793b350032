"""The kept listing comes to equal a full scan, at a cost that follows the changes."""

import errno
import os
import random
import shutil
from contextlib import suppress
from unittest import mock

import pytest

from ringgossip._base import clock
from ringgossip.config import ShareFolder
from ringgossip.folders.sharing import folder_events, tree
from ringgossip.folders.sharing.folder_events import Reported, WatchBudget
from ringgossip.folders.sharing.listing import FolderTree
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.folders.sharing.tree import IDLE_POLL_INTERVAL, Tree
from ringgossip.storage.files import inotify

pytestmark = pytest.mark.linux


class Kept(clock.Clock):
    """Two entries on one tree, what each believes, and their clock."""

    def __init__(self, top, watches):
        self.now = 0.0
        self.shares = [
            ShareFolder(kind="games", folder=top, match="*.db", exclude=("b",)),
            ShareFolder(kind="games", folder=top, match="*.jsonl"),
        ]
        self.tree = Tree(top, WatchBudget(watches))
        self.tree.events.open(top)
        self.scanners = [Scanner(share) for share in self.shares]
        self.subscriptions = [self.tree.subscribe(scanner.selection) for scanner in self.scanners]
        self.found, self.skipped = {}, [{}, {}]

    def monotonic(self):
        return self.now

    def update(self, seconds=0.5, arrives=lambda _: True):
        self.now += seconds
        paths, has_gaps = self.tree.events.take()
        with clock.use(self):
            self.tree.update(Reported(list(filter(arrives, paths)), has_gaps))
        for number, scanner in enumerate(self.scanners):
            names = self.subscriptions[number].take()
            found, self.skipped[number], _ = scanner.examine(self.tree.listing, names, {})
            for name in filter(scanner.selection.matches, names):
                self.found.pop(name, None)
            self.found |= found

    def drain(self):
        sweep = self.tree.demand_sweep()
        while self.tree.sweeps_done < sweep:
            self.update(0)

    def assert_current(self):
        everything = {}
        for share, kept, skipped in zip(self.shares, self.scanners, self.skipped):
            fresh = Scanner(share)
            found, reasons = fresh.scan({})
            everything |= found
            assert (skipped, kept.odd) == (reasons, fresh.odd)
        assert self.found == everything


@pytest.fixture
def keep(tmp_path, monkeypatch):
    """Return a function that begins to keep the listing of `tmp_path`, or of another folder."""
    monkeypatch.setattr(folder_events, "_MIN_WATCHES", 1)
    made = []

    def begin(watches=10_000, top=tmp_path):
        if not watches:
            monkeypatch.setattr(
                inotify, "add_watch", mock.Mock(side_effect=OSError(errno.ENOSPC, "no watches"))
            )
        made.append(kept := Kept(top, watches))
        kept.update()
        return kept

    yield begin
    for kept in made:
        kept.tree.events.close()


def append(path, size=1):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as file:
        file.write(bytes(size))


def disturb(top, rng):
    """Write, rename, replace, link or delete a random file or folder."""

    def folder(least=0):
        return top.joinpath(*rng.choices("abc", k=rng.randint(least, 3)))

    def file():
        return folder() / rng.choice(["x.db", "y.db", "x.db-wal", "x.jsonl", "y.jsonl", "x.tmp", "a"])

    def existing():
        paths = [os.path.join(at, name) for at, *names in os.walk(top) for name in sum(names, [])]  # noqa: PTH118, RUF017
        return top / rng.choice(sorted(paths) or ["a"])

    def replace_folder():
        shutil.rmtree(path := folder(1))
        append(path / "x.db", rng.randrange(9999))

    acts = [
        *[lambda: append(file(), rng.randrange(9999))] * 5,
        lambda: append(existing(), rng.randrange(9999)),
        lambda: os.truncate(existing(), 0),
        lambda: existing().replace(file()),
        lambda: existing().replace(existing()),
        lambda: folder(1).rename(folder(1)),
        lambda: folder(1).rename(top.parent / "outside"),
        lambda: (top.parent / "outside").rename(folder(1)),
        lambda: existing().unlink(),
        lambda: shutil.rmtree(folder(1)),
        lambda: file().symlink_to(existing()),
        replace_folder,
    ]
    with suppress(OSError):
        rng.choice(acts)()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("RINGGOSSIP_SEEDS", "4"))))
@pytest.mark.parametrize(("watches", "lost"), [(10_000, 0), (10_000, 0.5), (3, 0), (3, 0.2), (0, 0)])
def test_listing_comes_to_equal_a_full_scan(keep, tmp_path, monkeypatch, seed, watches, lost):
    monkeypatch.setattr(tree, "_SLICE", 5)
    monkeypatch.setattr(tree, "_HURRIED_SLICE", 9)
    monkeypatch.setattr(tree, "_MAX_RECENT", 3)
    (top := tmp_path / "top").mkdir()
    rng, kept = random.Random(seed), keep(watches, top)
    for _ in range(20):
        for _ in range(rng.randrange(1, 5)):
            for _ in range(rng.randrange(6)):
                disturb(top, rng)
            kept.update(arrives=lambda _: rng.random() >= lost)
        if rng.random() < 0.5:
            kept.drain()
            assert all(Scanner(share).scan({})[0].items() <= kept.found.items() for share in kept.shares)
        else:
            begun = kept.tree.sweeps_begun
            while kept.tree.sweeps_done <= begun:
                kept.update(IDLE_POLL_INTERVAL)
        while kept.tree._missing:
            kept.update()
        kept.assert_current()


@pytest.mark.parametrize("seed", range(int(os.environ.get("RINGGOSSIP_SEEDS", "2"))))
def test_events_alone_keep_the_listing_current(keep, tmp_path, monkeypatch, seed):
    monkeypatch.setattr("pathlib.Path.symlink_to", lambda *_: None)  # Their targets have no events.
    (top := tmp_path / "top").mkdir()
    rng, kept = random.Random(seed), keep(top=top)
    for _ in range(60):
        for _ in range(rng.randrange(8)):
            disturb(top, rng)
        kept.update(0)
        kept.assert_current()
    assert kept.tree.sweeps_begun <= 2


def old_jobs(top, count):
    for job in range(count):
        append(top / f"jobs/{job}/x.jsonl")


@pytest.mark.slow
@pytest.mark.parametrize("watches", [10_000, 200, 0])
def test_work_does_not_grow_with_the_old_files(keep, tmp_path, watches):
    def checks_beside(count):
        old_jobs(top := tmp_path / str(count), count)
        kept = keep(watches, top)
        with mock.patch.object(FolderTree, "_check", autospec=True, side_effect=FolderTree._check) as check:
            for turn in range(20):
                append(top / "jobs/running/x.db")
                append(top / f"jobs/new-{turn}/x.jsonl")
                kept.update()
                assert kept.found["jobs/running/x.db"].size == turn + 1
                assert f"jobs/new-{turn}/x.jsonl" in kept.found
        assert kept.tree.events.watch_count <= watches
        return check.call_count

    assert checks_beside(3000) < 1.5 * checks_beside(300)


@pytest.mark.parametrize("direction", [1, -1])
def test_both_names_of_a_rename_come_together_without_events(keep, tmp_path, monkeypatch, direction):
    monkeypatch.setattr(tree, "_SLICE", 1)
    monkeypatch.setattr(tree, "_HURRIED_SLICE", 2)
    monkeypatch.setattr(tree, "_MAX_RECENT", 0)
    old_jobs(tmp_path, 10)
    old, new = ["x.db", "jobs/5/x.db"][::direction]
    append(tmp_path / old)
    kept = keep(watches=0)
    (tmp_path / old).rename(tmp_path / new)
    for _ in range(20):
        kept.update()
        assert (old in kept.found) != (new in kept.found)
    assert new in kept.found


def test_new_job_gets_a_watch_although_other_programs_have_taken_the_rest(keep, tmp_path, monkeypatch):
    old_jobs(tmp_path, 20)
    kept, add_watch = keep(), inotify.add_watch
    events, limit = kept.tree.events, kept.tree.events.watch_count

    def add_if_possible(fd, path, mask):
        if path.endswith("running") and events.watch_count >= limit:
            raise OSError(errno.ENOSPC, "no watches")
        return add_watch(fd, path, mask)

    monkeypatch.setattr(inotify, "add_watch", add_if_possible)
    append(tmp_path / "running/x.db")
    kept.update()
    assert events.is_watched("running") and events.watch_count < limit


def test_replaced_shared_folder_is_listed_again(keep, tmp_path):
    append(tmp_path / "run/top/x.db")
    kept = keep(top=tmp_path / "run/top")
    (tmp_path / "run").rename(tmp_path / "earlier")
    append(tmp_path / "run/top/y.db")
    kept.update(IDLE_POLL_INTERVAL)
    append(tmp_path / "run/top/z.db")
    kept.update(0)
    assert kept.found.keys() == {"y.db", "z.db"}


def test_folder_is_listed_again_soon_after_a_passing_error(keep, tmp_path, monkeypatch):
    append(tmp_path / "job/x.db")
    kept = keep()
    kept.update(IDLE_POLL_INTERVAL)
    monkeypatch.setattr(tree, "_SLICE", 0)  # In a large folder, the sweep takes minutes to come by.
    with clock.use(kept), mock.patch("os.scandir", side_effect=OSError(errno.EMFILE, "too many open files")):
        kept.tree.listing.check("job", relist=True)
    kept.update(0)
    assert "job" in kept.skipped[0]
    kept.update(IDLE_POLL_INTERVAL)
    kept.assert_current()
