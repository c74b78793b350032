"""The options that `peer`, `join` and `start` share, and the checks of the folders that they name."""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ringgossip.cli import last_start
from ringgossip.cli.journal import Journal, log_option
from ringgossip.errors import UsageError
from ringgossip.kinds import KINDS

if TYPE_CHECKING:
    from ringgossip.config import PeerConfig, ShareFolder


_FOLDER_KEYS = ("outbox", "inbox", "exclude", "skip", "replace", "by_node", "commits")


def peer_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add the options of every peer. The command receives those that set keys of node.yaml as `flags`."""

    @wraps(command)
    def function(share: Iterable[str], deliver: Iterable[str], mirror: Iterable[str], **options: Any) -> int:
        from ringgossip.cli.other_user import become_sudo_user, data_of_sudo_user

        addresses = {key: options.pop(key) for key in last_start.ADDRESS_FLAGS}
        keys = {key: options.pop(key) for key in _FOLDER_KEYS}
        entries = folder_flags(share, deliver, mirror, **keys)
        named = {entry.folder for entry in (*entries["share"], *entries["deliver"])}
        if (data := data_of_sudo_user(options["data"], options["config_path"], named)) is not None:
            user = become_sudo_user()
            Journal(options["log_format"]).log(f"running as {user}, who owns the node in {data}")
            options["data"] = str(data)
        return command(flags=entries | addresses, **options)

    folders: dict[str, Any] = {"multiple": True, "metavar": "KIND=DIR"}
    for option in (
        log_option,
        click.option(
            "--verbose", is_flag=True, help="Log every event, not only membership changes and problems."
        ),
        click.option(
            "--json", "as_json", is_flag=True, help="Print every event as one JSON object on its own line."
        ),
        click.option(
            "--status", metavar="HOST:PORT", help="Serve the cluster page, such as on 127.0.0.1:8790."
        ),
        click.option(
            "--advertise",
            metavar="HOST:PORT,...",
            help="How other machines reach this one. [default: the address of its default route]",
        ),
        click.option("--listen", metavar="HOST:PORT", help="The address to listen on. [default: [::]:7946]"),
        click.option(
            "--by-node", is_flag=True, help="Deliver to DIR/NODE/NAME, so that equal names do not collide."
        ),
        click.option(
            "--replace",
            is_flag=True,
            help="If a file of yours is in the way of a delivery, rename it to a backup.",
        ),
        click.option(
            "--exclude",
            multiple=True,
            metavar="GLOB",
            help="Do not publish these files and folders of --share and --mirror; repeatable.",
        ),
        click.option(
            "--skip",
            multiple=True,
            metavar="GLOB",
            help="Do not deliver these files and folders of --deliver; repeatable. If too few other nodes "
            "have them, they are still downloaded as a backup: last, and for one step at a time, the newest. "
            "The last complete backup stays in the data folder until there is a newer one.",
        ),
        click.option(
            "--inbox", **folders, help="Put each file of the outboxes once into DIR/NODE/, to be taken away."
        ),
        click.option(
            "--outbox", **folders, help="Send each file in DIR to the inboxes, and delete it once taken."
        ),
        click.option(
            "--deliver", **folders, help="Put the cluster's files of this kind into DIR; repeatable."
        ),
        click.option(
            "--commits",
            is_flag=True,
            help="Send from the folders of --mirror only what `ringgossip commit` says.",
        ),
        click.option(
            "--mirror", **folders, help="Like --share, and what your program rotates out of DIR expires."
        ),
        click.option(
            "--share",
            **folders,
            help="Publish the files in DIR; repeatable. "
            f"KIND is one of {', '.join(KINDS)}, or a name of your own.",
        ),
    ):
        option(function)
    return function


def folder_flags(
    share: Iterable[str],
    deliver: Iterable[str],
    mirror: Iterable[str] = (),
    exclude: Iterable[str] = (),
    replace: bool = False,
    by_node: bool = False,
    commits: bool = False,
    skip: Iterable[str] = (),
    outbox: Iterable[str] = (),
    inbox: Iterable[str] = (),
) -> dict[str, Any]:
    """Return the entries that flags such as `--share` add to node.yaml, by key.

    `exclude` applies to each shared folder, `commits` to each mirror, and the others to each delivered one.
    """
    from ringgossip.config import DeliverRule, ShareFolder

    def entry(flag: str, rule: Callable[..., object], text: str) -> object:
        kind, _, folder = text.partition("=")
        if not folder.strip():
            raise UsageError(f"{flag} {text!r}: write KIND=DIR, for example {flag} models=./checkpoints")
        path = Path(os.path.abspath(os.path.expanduser(folder)))  # noqa: PTH100, PTH111 (keeps symlinks)
        if path.is_file():
            raise UsageError(f"{flag} {text!r}: that is a file; name its folder")
        try:
            return rule(kind=kind, folder=path)
        except UsageError as error:
            why = str(error).removeprefix("kind: ").removeprefix("mirror: ").removeprefix("outbox: ")
            raise UsageError(f"{flag} {text!r}: {why}") from None

    globs = _globs_of("--exclude", exclude)
    skipped = _globs_of("--skip", skip)
    shared = partial(ShareFolder, exclude=globs)
    delivered = partial(DeliverRule, replace=replace, by_node=by_node or None, exclude=skipped)
    shares = (
        *(entry("--share", shared, text) for text in share),
        *(entry("--mirror", partial(shared, mirror=True, commits=commits), text) for text in mirror),
        *(entry("--outbox", partial(shared, outbox=True), text) for text in outbox),
    )
    taken_away = partial(DeliverRule, once=True, by_node=True, exclude=skipped)
    rules = (
        *(entry("--deliver", delivered, text) for text in deliver),
        *(entry("--inbox", taken_away, text) for text in inbox),
    )
    if globs and not shares:
        raise UsageError(
            "--exclude applies to the folders of --share and --mirror, and there is none: add one"
        )
    if commits and not mirror:
        raise UsageError("--commits applies to the folders of --mirror, and there is none: add one")
    for flag, is_given in (("--replace", replace), ("--by-node", by_node), ("--skip", skipped)):
        if is_given and not rules:
            raise UsageError(f"{flag} applies to the folders of --deliver, and there is none: add one")
    return {"share": shares, "deliver": rules}


def _globs_of(flag: str, given: Iterable[str]) -> tuple[str, ...]:
    globs = tuple(dict.fromkeys(given))
    if not all(glob.strip() for glob in globs):
        raise UsageError(f"{flag} is empty: give a name or a glob, such as wandb or '*.log'")
    return globs


def narrowed_flags(config: "PeerConfig", flags: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each flag whose folder has only entries with a `match:`, which replace the flag."""
    from ringgossip.config.folder_flags import has_folder
    from ringgossip.filters import globs_of

    for key, done in (("share", "shared from"), ("deliver", "delivered to")):
        for flag in flags.get(key, ()):
            entries = (entry for entry in getattr(config, key) if has_folder([entry], flag.kind, flag.folder))
            globs = [glob for entry in entries for glob in globs_of(entry.match)]
            if globs and "*" not in globs:
                yield (
                    f"only {flag.kind} that match {', '.join(globs)} are {done} {flag.folder}, because "
                    f"`{key}:` replaces the flag for that folder; remove `match:` if you need the others"
                )


def check_shares(config: "PeerConfig", shares: "Iterable[ShareFolder]") -> None:
    """Raise `UsageError` if one of `shares` would publish this node's keys."""
    from ringgossip.folders.sharing.selection import Selection

    for share in shares:
        top, selection = share.folder.resolve(), Selection(share.match, share.exclude)
        for secret in (config.data.resolve(), config.credentials.resolve()):
            if secret.is_relative_to(top) and not selection.ignores_any(
                "/".join(secret.parts[len(top.parts) :])
            ):
                raise UsageError(
                    f"sharing {share.folder} would publish the keys in {secret}: share a subfolder"
                )
