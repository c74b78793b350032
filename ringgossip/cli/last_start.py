"""Record the command that runs a data folder's peer, for advice, for `export`, and for its `--advertise`."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ringgossip._base.locations import LAST_COMMAND, FolderFlag, last_flag, last_folder_flags
from ringgossip._base.text import quoted
from ringgossip.errors import UsageError

if TYPE_CHECKING:
    from ringgossip.config import PeerConfig

ADDRESS_FLAGS = ("listen", "advertise", "status")


def command_of(verb: str, given: Mapping[str, Any], flags: Mapping[str, Any], data: Path) -> list[str]:
    """Return a command that repeats this start from any folder. `given` are the parameters that click parsed.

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
        words += [f"--{share.use}", f"{share.kind}={share.folder}"]
    for rule in flags.get("deliver", ()):
        words += ["--inbox" if rule.once else "--deliver", f"{rule.kind}={rule.folder}"]
    return words + _key_words(flags.get("share", ()), flags.get("deliver", ()))


def _key_words(shares: Sequence[Any], rules: Sequence[Any]) -> list[str]:
    """Return the flags, such as `--exclude`, that set the keys of these entries or flags."""
    words = []
    for flag, entries in (("--exclude", shares), ("--skip", rules)):
        for glob in dict.fromkeys(glob for entry in entries for glob in entry.exclude):
            words += [flag, glob]
    entries = [*shares, *(rule for rule in rules if not rule.once)]  # `--inbox` is always by node.
    for key, flag in (("replace", "--replace"), ("by_node", "--by-node"), ("commits", "--commits")):
        if any(getattr(entry, key, False) for entry in entries):
            words.append(flag)
    return words


def _key_words_of(flags: Sequence[FolderFlag]) -> list[str]:
    shares = [flag for flag in flags if flag.key == "share"]
    return _key_words(shares, [flag for flag in flags if flag.key == "deliver"])


def dropped_flags(config: "PeerConfig") -> list[str]:
    """Return the words of the previous start's folder flags that have no equivalent in `config`."""
    from ringgossip.config.folder_flags import has_folder

    folders: list[str] = []
    lacking = []
    for flag in last_folder_flags(config.data):
        entries = [
            entry for entry in getattr(config, flag.key) if has_folder([entry], flag.kind, flag.folder)
        ]
        if not entries:
            folders += flag.words
            lacking.append(flag)
            continue
        excluded = {glob for entry in entries for glob in entry.exclude}
        unset = flag._replace(exclude=tuple(glob for glob in flag.exclude if glob not in excluded))
        if flag.key == "share":
            lacking.append(
                unset._replace(commits=flag.commits and not any(entry.commits for entry in entries))
            )
        else:
            replace = flag.replace and not any(entry.replace for entry in entries)
            by_node = flag.by_node and not any(entry.is_by_node for entry in entries)
            lacking.append(unset._replace(replace=replace, by_node=by_node))
    return folders + _key_words_of(lacking)


def dropped_config(words: list[str], data: Path) -> str:
    """Return the previous start's node.yaml if it still exists, and this command reads none."""
    file = last_flag(data, "--config")
    return file if "--config" not in words and os.path.isfile(file) else ""  # noqa: PTH113 (never raises)


def with_earlier_folders(words: list[str], config: "PeerConfig") -> list[str]:
    """Add to a command without folder flags what gave the previous start its folders, for later advice."""
    if config.share or config.declares_shares or "--deliver" in words or "--inbox" in words:
        return words
    if config.deliver:
        shares = [flag for flag in last_folder_flags(config.data) if flag.key == "share"]
        return words + [word for flag in shares for word in flag.words] + _key_words_of(shares)
    if file := dropped_config(words, config.data):
        words = [*words, "--config", file]
    return words + dropped_flags(config)


def with_last_flags(config: "PeerConfig", status: Mapping[str, Any] | None) -> "PeerConfig":
    """Add the folder flags of the last command; if a peer runs and has this `status`, those that it uses."""
    from ringgossip.config import DeliverRule, ShareFolder
    from ringgossip.config.folder_flags import with_folders

    flags = last_folder_flags(config.data)
    if status is not None and "folders" in status:
        used = {(entry["kind"], Path(entry["folder"])) for entry in status["folders"]}
        flags = [flag for flag in flags if (flag.kind, flag.folder) in used]
    with suppress(UsageError):  # The flags contradict what node.yaml says now; the next start reports that.
        shares = [
            ShareFolder(
                kind=flag.kind,
                folder=flag.folder,
                mirror=flag.option == "--mirror",
                exclude=flag.exclude,
                commits=flag.commits,
                outbox=flag.option == "--outbox",
            )
            for flag in flags
            if flag.key == "share"
        ]
        rules = [
            DeliverRule(
                kind=flag.kind,
                folder=flag.folder,
                replace=flag.replace,
                by_node=flag.by_node or flag.once or None,
                once=flag.once,
                exclude=flag.exclude,
            )
            for flag in flags
            if flag.key == "deliver"
        ]
        return with_folders(config, {"share": shares, "deliver": rules})
    return config


def record(data: Path, words: list[str]) -> None:
    """Store the command. The caller holds the data folder's lock."""
    from ringgossip.identity.files import PUBLIC, write_atomic

    with suppress(OSError):  # A full disk must not prevent startup; the advice is then more general.
        write_atomic(data.absolute() / LAST_COMMAND, os.fsencode(f"{quoted(*words)}\n"), PUBLIC)
