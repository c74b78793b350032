"""Add the folders of flags such as `--share` and `--deliver` to the configured `share:` and `deliver:`."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from ringgossip.config.settings import DeliverRule, PeerConfig, ShareFolder


def has_folder(entries: Iterable[ShareFolder | DeliverRule], kind: str, folder: Path) -> bool:
    """Return whether an entry has this kind and this folder, by whichever path."""
    real = os.path.realpath(folder)
    return any(entry.kind == kind and os.path.realpath(entry.folder) == real for entry in entries)


def with_folders(config: PeerConfig, flags: Mapping[str, Iterable[Any]]) -> PeerConfig:
    """Return `config` with the entries that `flags` has under the keys `share` and `deliver`."""
    changes: dict[str, Any] = {}
    origins = dict(config.origins)
    for key in flags:
        changes[key] = configured = getattr(config, key)
        for flag in flags[key]:
            changes[key] = _with_flag(changes[key], flag)
        if changes[key] != configured:
            was_set = configured or origins.get(key, "default") != "default"
            origins[key] = f"{config.origin(key)} and the command line" if was_set else "the command line"
    return replace(config, origins=origins, **changes)


def _with_flag(entries: tuple[Any, ...], flag: ShareFolder | DeliverRule) -> tuple[Any, ...]:
    """Amend the entries for a flag's folder, or add one. A second entry would undo their `match`."""
    if not has_folder(entries, flag.kind, flag.folder):
        return (*entries, flag)
    return tuple(_amended(entry, flag) for entry in entries)


def _amended(entry: Any, flag: ShareFolder | DeliverRule) -> Any:
    """Return `entry` with what `--mirror`, `--commits` and the other flags say about its folder."""
    if not has_folder([entry], flag.kind, flag.folder):
        return entry
    entry = replace(entry, exclude=tuple(dict.fromkeys(entry.exclude + flag.exclude)))
    if isinstance(flag, DeliverRule):
        entry = replace(entry, once=entry.once or flag.once)
        return replace(entry, replace=entry.replace or flag.replace, by_node=flag.by_node or entry.by_node)
    if flag.mirror and not entry.mirror:
        entry = replace(entry, mirror=True, folders=entry.folders or None)
    return replace(entry, commits=entry.commits or flag.commits, outbox=entry.outbox or flag.outbox)
