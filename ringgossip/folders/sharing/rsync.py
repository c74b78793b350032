"""List and download the files of a remote folder with rsync over ssh.

Only options of rsync 3.1 are used. No filter decides what is downloaded: the caller names each file.
"""

import calendar
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.text import quoted
from ringgossip.config.settings import SshHost
from ringgossip.errors import OperationFailed
from ringgossip.net.routes.ssh import complaint, login_of

# Exit codes; see rsync(1).
_INCOMPATIBLE: Final = 2  # also the result of a login script that prints
_UNREADABLE: Final = 23
_VANISHED: Final = 24
_NOISE: Final = (
    "rsync error:",
    "rsync warning:",
    "file has vanished:",
    # How rsync notices that ssh has exited depends on timing. ssh has printed the cause before.
    "rsync: connection unexpectedly closed",
    "rsync: safe_",  # safe_read or safe_write
    "rsync: [Receiver] safe_",
    "rsync: [Receiver] write error: Broken pipe",
)
_LINE: Final = re.compile(rb"([-dl])\S{9} +([\d,.]+) (\d+)/(\d+)/(\d+) (\d+):(\d+):(\d+) (.+)")
_ESCAPE: Final = re.compile(rb"\\#([0-3][0-7][0-7])")
_HOME: Final = re.compile(r"~([A-Za-z0-9_.][A-Za-z0-9_.-]*)?(?:/+|$)")
_ARROW: Final = b" -> "
_MARK: Final = "ringgossip-rsync-starts"
# Runs its arguments, and drops their output up to the line that ends with the mark.
_SKIP_TO_MARK: Final = f'"$@" | {{ while read -r line; do case $line in *{_MARK}) exec cat;; esac; done; }}'


class Remote(NamedTuple):
    """A remote file. `mtime` is in whole Unix seconds."""

    size: int
    mtime: int


@dataclass(frozen=True, slots=True)
class Tree:
    """The content of a remote folder, by relative path."""

    files: dict[str, Remote]
    links: dict[str, str]  # symlink -> its target
    folders: set[str]


def parse_listing(output: bytes) -> Tree:
    """Parse the output of `rsync --list-only --links`, printed in UTC."""
    tree = Tree({}, {}, set())
    for line in output.split(b"\n"):
        found = _LINE.fullmatch(line)
        if found is None:
            continue
        size = int(found[2].translate(None, b",."))
        text = _ESCAPE.sub(lambda code: bytes([int(code[1], 8)]), found[9])
        if found[1] == b"l":
            # A link's size is the length of its target, which may itself contain an arrow.
            name = text[: len(text) - size]
            name = name.removesuffix(_ARROW) if name.endswith(_ARROW) else text.partition(_ARROW)[0]
            tree.links[os.fsdecode(name)] = os.fsdecode(text[len(name) + len(_ARROW) :])
        elif found[1] == b"d":
            tree.folders.add(os.fsdecode(text))
        else:
            mtime = calendar.timegm(tuple(int(part) for part in found.groups()[2:8]))
            tree.files[os.fsdecode(text)] = Remote(size, mtime)
    return tree


class Rsync:
    """One remote folder. Methods raise `OperationFailed` if rsync fails as a whole."""

    def __init__(self, source: str, hosts: Sequence[SshHost]) -> None:
        """`source` is HOST:FOLDER. The login comes from `hosts`, or else from the ssh configuration."""
        name, _, folder = source.partition(":")
        host = next((each for each in hosts if each.node == name), None) or SshHost(node=name)
        self._login = login_of(host)
        self._prelude = ""
        # With `-s` no shell sees the path, so none expands a tilde. A login starts in its own home.
        if home := _HOME.match(folder):
            folder = f"./{folder[home.end() :]}"
            self._prelude = f"cd ~{home[1]} && " if home[1] else ""
        address = host.host or name
        self._source = f"{f'[{address}]' if ':' in address else address}:{folder.rstrip('/')}/"
        self._login_prints = False

    async def list(self, hidden: bool) -> tuple[bytes, Sequence[str]]:
        """Return the input of `parse_listing`, and an error for each path that could not be read."""
        skipped = ("--exclude=lost+found",) if hidden else ("--exclude=lost+found", "--exclude=.*")
        return await self._run("--list-only", "--recursive", "--links", *skipped, self._source)

    async def download(self, paths: Iterable[str], target: Path, basis: Path) -> Sequence[str]:
        """Copy files into `target`, as deltas of those in `basis`; return the errors of single files."""
        options = ("--files-from=-", "--from0", "--times", "--copy-links", "--partial", "--chmod=u+rwX")
        names = b"".join(b"./" + os.fsencode(path) + b"\0" for path in paths)
        _, errors = await self._run(*options, f"--copy-dest={basis}", self._source, f"{target}/", stdin=names)
        return errors

    async def _run(self, *arguments: str, stdin: bytes = b"") -> tuple[bytes, Sequence[str]]:
        try:
            done = await trio.run_process(
                [*self._command(), *arguments],
                stdin=stdin,
                check=False,
                capture_stdout=True,
                capture_stderr=True,
                env={**os.environ, "TZ": "UTC0"},
            )
        except OSError as error:
            raise OperationFailed(f"rsync cannot be started: {error.strerror or error}") from None
        if done.returncode == _INCOMPATIBLE and not self._login_prints:
            # Not the default, because a key that is restricted to rsync may run no other command.
            self._login_prints = True
            return await self._run(*arguments, stdin=stdin)
        if done.returncode in (0, _VANISHED):
            return done.stdout, []
        why = complaint(done.stderr, _NOISE) or f"rsync ended with code {done.returncode}"
        if done.returncode != _UNREADABLE:
            raise OperationFailed(why)
        lines = done.stderr.decode(errors="replace").splitlines()
        return done.stdout, [line for line in lines if line.startswith("rsync: ")] or [why]

    def _command(self) -> Sequence[str]:
        login, prelude = self._login, self._prelude
        # `-s` is named --protect-args before rsync 3.2.6, and --secluded-args since.
        options = ["-s", "--8-bit-output", "--timeout=60"]
        if self._login_prints:
            login, prelude = ["sh", "-c", _SKIP_TO_MARK, "sh", *login], f"echo {_MARK}; {prelude}"
            options.append("--blocking-io")  # for `cat`
        if prelude:
            options.append(f"--rsync-path={prelude}rsync")
        return ["rsync", *options, "--rsh", quoted(*login)]
