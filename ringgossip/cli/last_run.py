"""Record the command that runs a data folder's peer, for advice, for `export`, and for its `--advertise`."""

import os
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ringgossip._base.locations import LAST_COMMAND, last_command

if TYPE_CHECKING:
    from ringgossip.config import PeerConfig

ADDRESS_FLAGS = ("listen", "advertise", "status")
_FOLDER_FLAGS = {"--share": "share", "--mirror": "share", "--deliver": "deliver"}


def command_of(verb: str, given: Mapping[str, Any], flags: Mapping[str, Any], data: Path) -> list[str]:
    """Return a command that repeats this run from any folder. `given` are the parameters that click parsed.

    It never contains a token: a node that has joined does not need one.
    """
    from ringgossip.config.environment import existing_config

    words = ["ringgossip", verb]
    if verb == "join":
        file = Path(os.path.expanduser(given["token"][1:])).absolute()  # noqa: PTH111
        has_file = given["token"].startswith("@") and os.path.isfile(file)  # noqa: PTH113 (never raises)
        words[1:] = ["join", f"@{file}"] if has_file else ["peer"]
    options = {
        "config": existing_config(given["config_path"]),
        "data": data,
        "credentials": given.get("credentials") and Path(given["credentials"]).expanduser(),
        **{name: given.get(name) for name in ("node", *ADDRESS_FLAGS)},
    }
    for name, value in options.items():
        if value:
            words += [f"--{name}", str(value.absolute() if isinstance(value, Path) else value)]
    for share in flags.get("share", ()):
        words += ["--mirror" if share.mirror else "--share", f"{share.kind}={share.folder}"]
    for rule in flags.get("deliver", ()):
        words += ["--deliver", f"{rule.kind}={rule.folder}"]
    return words


def dropped_flags(config: "PeerConfig") -> Iterator[str]:
    """Yield each folder flag of the previous run for which `config` has no entry."""
    from ringgossip.config.loading import has_folder

    words = last_command(config.data)
    for flag, value in pairwise(words):
        kind, _, folder = value.partition("=")
        if flag in _FOLDER_FLAGS and not has_folder(getattr(config, _FOLDER_FLAGS[flag]), kind, Path(folder)):
            yield shlex.join((flag, value))


def record(data: Path, words: list[str]) -> None:
    """Store the command. The caller holds the data folder's lock."""
    from ringgossip.identity.files import PUBLIC, write_atomic

    with suppress(OSError):  # A full disk must not prevent startup; the advice is then more general.
        write_atomic(data.absolute() / LAST_COMMAND, os.fsencode(f"{shlex.join(words)}\n"), PUBLIC)
