"""`fetch:` poll by poll, with the real rsync and a stand-in for ssh that runs its command on this machine."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ringgossip.config import ShareFolder
from ringgossip.errors import OperationFailed
from ringgossip.folders.sharing import fetching
from ringgossip.folders.sharing.fetching import FETCHING, FetchedFolder, select
from ringgossip.folders.sharing.rsync import Remote, Tree, parse_listing
from ringgossip.folders.sharing.skipped import Skipped
from tests.helpers.facts import says

pytestmark = [
    pytest.mark.trio,
    pytest.mark.skipif(not shutil.which("rsync"), reason="rsync is not installed"),
]


class Inline:
    async def call(self, job: Callable[[], Any]) -> Any:
        return job()


class Machines:
    def __init__(self, top: Path) -> None:
        self.top, self.there, self.here = top, top / "home" / "out it's", top / "here"
        self.there.mkdir(parents=True)
        self.here.mkdir()
        self.login()

    def login(self, script: str = ":", run: str = "") -> None:
        ssh = self.top / "ssh"
        ssh.write_text(
            f'#!/bin/sh\nwhile [ "$1" != far ]; do shift; done; shift\ncd {self.top}/home\n{script}\n'
            f'exec {run} sh -c "$*"\n'
        )
        ssh.chmod(0o755)

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.there / name).parent.mkdir(parents=True, exist_ok=True)
            (self.there / name).write_text(text)

    def fetcher(self, source: str = "", **more: Any) -> FetchedFolder:
        share = ShareFolder(kind="models", folder=self.here, fetch=f"far:{source or self.there}", **more)
        return FetchedFolder(share, (), Inline(), Skipped())

    def fetched(self) -> dict[str, str]:
        files = (path for path in self.here.rglob("*") if path.is_file() and FETCHING not in path.parts)
        return {str(path.relative_to(self.here)): path.read_text() for path in files}

    def staged(self) -> list[str]:
        return sorted(path.name for path in (self.here / FETCHING).rglob("*") if path.is_file())


@pytest.fixture
def far(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machines:
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("TZ", "JST-9")
    monkeypatch.setattr(fetching, "MTIME_SECONDS", 0.0)
    return Machines(tmp_path)


async def twice(fetcher: FetchedFolder) -> dict[str, str]:
    await fetcher.poll()
    return await fetcher.poll()


async def test_file_that_vanished_at_the_source_is_never_published(far: Machines) -> None:
    fetcher = far.fetcher(match="*.pth")
    far.write({"half.pth": "ha"})
    await fetcher.poll()
    assert (far.staged(), far.fetched()) == (["half.pth"], {})
    far.write({"half.pth": "half and half"})
    (far.there / "half.pth").rename(far.there / "whole.pth")
    await fetcher.poll()
    assert (far.staged(), far.fetched()) == (["whole.pth"], {})
    assert await fetcher.poll() == {}
    assert (far.staged(), far.fetched()) == ([], {"whole.pth": "half and half"})


async def test_file_that_vanishes_between_listing_and_download_is_no_problem(far: Machines) -> None:
    far.write({"a.pth": "a", "b.pth": "b"})
    far.login("[ -e listed ] && rm -f */a.pth; touch listed")
    fetcher = far.fetcher()
    assert [await fetcher.poll(), await fetcher.poll()] == [{}, {}]
    assert far.fetched() == {"b.pth": "b"}


async def test_odd_names_home_folder_and_login_script_that_prints(far: Machines) -> None:
    files = {"run 1/é -> [x]*.pth": "1", "#a.pth": "2", "-b.pth": "3" * 300_000, " c.pth": ""}
    far.write({**files, "d.tmp/e.pth": "", "f.tmp.pth": "", ".cache/g.pth": "", "notes.txt": ""})
    far.login("echo Welcome; echo no conda >&2; printf 'no newline'")
    assert await twice(far.fetcher("~/out it's", match="*.pth")) == {}
    assert far.fetched() == files


async def test_links_are_followed_only_within_the_folder(far: Machines) -> None:
    far.write({"runs/7.bin": "seven", "../private": "private"})
    links = {"best.pth": "runs/7.bin", "runs/last.pth": far.there / "best.pth", "loop.pth": "."}
    for name, target in {**links, "out.pth": "../private", "broken.pth": "none"}.items():
        (far.there / name).symlink_to(target)
    problems = await twice(far.fetcher(match="*.pth"))
    assert far.fetched() == {"best.pth": "seven", "runs/last.pth": "seven"}
    assert [source.rpartition("/")[2] for source in problems] == ["broken.pth", "out.pth"]
    assert all(says(why, "link ... no file") for why in problems.values())


@pytest.mark.parametrize("swaps", [True, False])
async def test_folder_appears_and_changes_all_at_once(far: Machines, monkeypatch, swaps: bool) -> None:
    if not swaps:
        monkeypatch.setattr(fetching, "exchange", lambda *_: False)
    fetcher = far.fetcher(match="*step-*", folders=True)
    first = {"run/step-5/a.distcp": "a", "run/step-5/sub/b": "b"}
    far.write({**first, "step-6.orbax-checkpoint-tmp-1/a": "", "step-7": "a file", "logs/x": ""})
    await fetcher.poll()
    far.write({"run/step-5/.metadata": "m"})
    await fetcher.poll()
    assert far.fetched() == {}
    await fetcher.poll()
    assert far.fetched() == {**first, "run/step-5/.metadata": "m"}
    (far.there / "run/step-5/sub/b").rename(far.there / "run/step-5/c")
    assert await twice(fetcher) == {}
    assert far.fetched() == {"run/step-5/a.distcp": "a", "run/step-5/c": "b", "run/step-5/.metadata": "m"}
    assert far.staged() == []


async def test_unreadable_paths_are_reported_and_block_only_their_folder(far: Machines) -> None:
    if os.geteuid() == 0:
        far.login(run="setpriv --bounding-set=-dac_override,-dac_read_search")
    far.write({"step-1/a": "a", "step-2/a": "a", "step-2/sub/b": "b", "step-3/a": "a", "step-3/b": "b"})
    (far.there / "lost+found").mkdir(0)
    (far.there / "step-2/sub").chmod(0)
    (far.there / "step-3/b").chmod(0)
    problems = await twice(far.fetcher(match="step-*", folders=True))
    for folder in ("step-2/sub", "lost+found"):  # Otherwise only root could clean up.
        (far.there / folder).chmod(0o755)
    assert far.fetched() == {"step-1/a": "a"}
    assert "Permission denied" in problems[f"far:{far.there}/step-2"]
    assert problems[f"far:{far.there}"].endswith("; and 1 more")


async def test_sidecar_is_fetched_but_never_before_its_file(far: Machines) -> None:
    fetcher = far.fetcher(match="*.pth", sidecars=(".sha256",))
    far.write(
        {"a.pth": "half", "a.pth.sha256": "sum", "gone.pth.sha256": "", "b.txt": "", "b.txt.sha256": ""}
    )
    await fetcher.poll()
    far.write({"a.pth": "half and half"})
    await fetcher.poll()
    assert far.fetched() == {}
    await twice(fetcher)
    assert far.fetched() == {"a.pth": "half and half", "a.pth.sha256": "sum"}


async def test_two_entries_share_a_folder(far: Machines) -> None:
    far.write({"a.pth": "a", "b.onnx": "b"})
    fetchers = [far.fetcher(match="*.pth"), far.fetcher(match="*.onnx")]
    for fetcher in 2 * fetchers:
        await fetcher.poll()
    assert far.fetched() == {"a.pth": "a", "b.onnx": "b"}


async def test_failed_login_names_its_cause(far: Machines) -> None:
    far.login("echo 'far: Permission denied (publickey).' >&2; exit 255")
    with pytest.raises(OperationFailed, match="publickey"):
        await far.fetcher().poll()


@pytest.mark.parametrize(
    "symptom",
    [
        "[Receiver] safe_write failed to write 6 bytes to fd 4: Broken pipe (32)",
        "[Receiver] safe_read failed to read 4 bytes: Connection reset by peer (104)",
        "safe_write failed to write 4 bytes to socket: Broken pipe (32)",
        "[Receiver] write error: Broken pipe (32)",
    ],
)
async def test_failed_login_is_reported_instead_of_the_broken_pipe(far: Machines, symptom: str) -> None:
    """What the real rsync prints depends on whether ssh exits before or after its first write."""
    rsync = far.top / "rsync"
    rsync.write_text(f"#!/bin/sh\necho 'denied (publickey)' >&2; echo 'rsync: {symptom}' >&2; exit 12\n")
    rsync.chmod(0o755)
    with pytest.raises(OperationFailed, match="publickey"):
        await far.fetcher().poll()


async def test_listing_with_escapes_and_paths_that_leave_the_folder(tmp_path: Path) -> None:
    tree = parse_listing(
        b"drwxr-xr-x          4,096 2026/01/01 00:00:00 .\n"
        b"-rw-r--r--  1,234,567,890 1970/01/02 00:00:01 a\\#012b\n"
        b"lrwxrwxrwx              6 2026/01/01 00:00:00 c -> d -> e -> f\n"
        b"-rw-r--r--              1 2026/01/01 00:00:00 step/../../g\n"
    )
    assert (tree.files["a\nb"], tree.links) == (Remote(1_234_567_890, 86401), {"c -> d": "e -> f"})
    for folders in (False, True):
        share = ShareFolder(kind="models", folder=tmp_path, folders=folders)
        items, refused = select(share, Tree(tree.files, {}, set()), ())
        assert items.keys() <= {"a\nb"} and refused
