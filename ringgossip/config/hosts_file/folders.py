"""Suggest `share:`, `deliver:` and `want:` for one host, from where its programs read and write.

These are never applied to a peer that runs from the hosts file: they publish and replace the user's files,
which the user has to ask for.
"""

import posixpath
from functools import partial
from glob import escape
from typing import Any, Final

from ringgossip._base.text import names_text
from ringgossip.config.hosts_file.rules import ClusterRules, HostRules
from ringgossip.kinds import KINDS

DEFAULT_PATH: Final = "~/ringrift/ai-service"  # what the sync daemon assumes without `ringrift_path`
# Where the sync daemon and its scripts put copies of other hosts' files. Sharing those would duplicate them.
_COPIES: Final = ["synced", "synced_*", "*_synced", "*_synced.db", "/owc_imports"]
_COPIED_GAMES: Final = ["/fetched", "/pulled", "/cluster_sync", "/daemon_sync", "/s3_downloads"]
_DAMAGED: Final = ["quarantine", "corrupted"]  # Their checks make these beside any database.
_NOT_ORIGINALS: Final = [*_COPIES, *_DAMAGED]
_ARCHIVES: Final = ["archive", "archived"]
_RATINGS: Final = ["unified_elo.db", "elo_*.db"]
_CANDIDATES: Final = "candidate_*.pth"
_UNFINISHED_NPZ: Final = "tmp????????.npz"  # The exporter checks this file of `mkstemp`, and renames it.
# Each trainer merges the games that it has into these. They need copies, but would give other trainers every
# game again. A player may record into a file of the same name, so only a trainer's get a prefix.
_MERGED: Final = "canonical_*.db"

NOT_SHARED: Final = (
    "not shared: the Elo database (data/unified_elo.db), because every host writes to its own; keep its sync",
    "not shared: other files directly in data/, logs, models other than *.pth, and what `exclude` names: "
    "quarantined and archived files, and the folders with the sync daemon's copies",
)

FolderEntry = dict[str, Any]  # of `share:` or `deliver:`; its keys are printed in this order


def _entry(kind: str, folder: str, match: str, **keys: Any) -> FolderEntry:
    return {"kind": kind, "folder": folder, "match": match, **keys}


def _folders(host: HostRules) -> dict[str, str]:
    """Return the folders in which a host's programs keep `games`, `models`, `npz` and `selfplay` jobs."""
    base = posixpath.normpath(host.path or DEFAULT_PATH)
    if posixpath.basename(base).lower() == "ringrift":
        base += "/ai-service"  # Some files name the checkout, and not the service in it.
    from_file = {key: posixpath.normpath(path) for key, path in host.storage_paths.items()}
    return {
        "games": from_file.get("games", f"{base}/data/games"),
        "models": from_file.get("models", f"{base}/models"),
        "npz": from_file.get("npz", from_file.get("training_data", f"{base}/data/training")),
        "selfplay": f"{base}/data/selfplay",
    }


def _share_with_prefix(folder: str, match: str) -> FolderEntry:
    """Return an entry that shares the databases directly in a folder, with its name as their prefix.

    Both data/selfplay and data/games have a canonical_hex8_2p.db. Shared from the parent folder, the first is
    named selfplay/canonical_hex8_2p.db. Scans follow no symlink to a folder, so that is resolved here.
    """
    if posixpath.islink(here := posixpath.expanduser(folder)):
        folder = posixpath.realpath(here)
    parent, name = posixpath.split(folder)
    in_subfolders = f"/{escape(name)}/*/*"
    other_folders = f"/[!{name[:1]}]*"  # Scans can skip what begins with another letter.
    exclude = ["*_synced.db", in_subfolders, other_folders]
    return _entry("games", parent, f"{escape(name)}/{match}", dedupe=True, exclude=exclude)


def _merged_entry(host: HostRules) -> FolderEntry | None:
    """Return the entry that shares a trainer's merged databases, unless played games have that prefix."""
    entry = _share_with_prefix(_folders(host)["games"], _MERGED)
    return entry if host.role == "training" and entry["match"] != f"selfplay/{_MERGED}" else None


def _merged_names(rules: ClusterRules, host: HostRules) -> list[str]:
    """Return the `exclude` for the merged databases of all trainers, also of those that are added later."""
    entries = filter(None, map(_merged_entry, (host, *rules.hosts.values())))
    return sorted({f"/games/{_MERGED}", *(f"/{entry['match']}" for entry in entries)})


def suggest_share(host: HostRules) -> list[FolderEntry]:
    """Return `share:` entries: games everywhere, and models and npz where they are made."""
    if host.role == "proxy":
        return []
    folders = _folders(host)
    share_games = partial(_entry, "games", dedupe=True)
    not_played_here = [*_NOT_ORIGINALS, *_COPIED_GAMES, *_RATINGS]
    if merged := _merged_entry(host):
        not_played_here.append(f"/{_MERGED}")
    entries = [
        # The host's own databases.
        share_games(folders["games"], "*.db", exclude=not_played_here),
        # The databases in the folders of self-play jobs.
        share_games(folders["selfplay"], "*/*.db", exclude=[*_NOT_ORIGINALS]),
        # JSON Lines, without those that `deliver:` brings from other hosts.
        share_games(folders["selfplay"], "*.jsonl", exclude=[*_NOT_ORIGINALS, "/cluster_jsonl"]),
        # The databases directly in data/selfplay, whose names also occur in data/games.
        _share_with_prefix(folders["selfplay"], "*.db"),
    ]
    if merged:
        entries.append(merged)
    if host.makes_models:
        share_models = partial(_entry, "models", folders["models"], sidecars=[".sha256"])
        entries += [
            # No mirror: a deleted model stays listed.
            share_models("*.pth", dedupe=True, exclude=[*_NOT_ORIGINALS, *_ARCHIVES, f"/{_CANDIDATES}"]),
            # A mirror, so that a candidate ends when the clean-up deletes it.
            share_models(_CANDIDATES, mirror=True, folders=False, exclude=["/*/*"]),
            # Training arrays, once the exporter has checked them.
            _entry("npz", folders["npz"], "*.npz", dedupe=True, exclude=[*_NOT_ORIGINALS, _UNFINISHED_NPZ]),
        ]
    return entries


def suggest_deliver(rules: ClusterRules, host: HostRules) -> list[FolderEntry]:
    """Return `deliver:` rules, only for kinds that the host downloads anyway: a rule implies `want:`."""
    if not (rules.enabled and host.receives):
        return []
    kinds = {kind for kind in KINDS if host.role in KINDS[kind].wanted_by}
    if host.role == "coordinator" and host.external_storage is not False:
        kinds = {kind for entry in rules.external_storage if entry.host == host.name for kind in entry.kinds}
    kinds -= set(rules.excluded.get(host.name, ()))
    folders = _folders(host)
    entries = [
        # Other hosts' databases go where the sync daemon puts its copies.
        _entry("games", f"{folders['games']}/synced", "*.db", exclude=_merged_names(rules, host)),
        # `once`, because each host runs the clean-up, and may do so before the author.
        _entry("models", folders["models"], _CANDIDATES, once=True),
        # Programs load other models and training arrays from the folders in which they are made.
        _entry("models", folders["models"], "*.pth"),
        _entry("npz", folders["npz"], "*.npz"),
        # The discovery expects a job's JSON Lines under the path that they have on their author.
        _entry("games", folders["selfplay"], "*/*.jsonl", by_node=False),
        # Programs append to one name directly in data/selfplay on each host, also on trainers. The readers
        # of those files search all of data/selfplay, and this subfolder is not shared.
        _entry("games", f"{folders['selfplay']}/cluster_jsonl", "*.jsonl", exclude=["/*/*"]),
    ]
    # `replace`, because the copies that rsync left there would hold back every new version of their names.
    return [entry | {"dedupe": True, "replace": True} for entry in entries if entry["kind"] in kinds]


def suggest_want(rules: ClusterRules, host: HostRules) -> list[str | dict[str, Any]]:
    """Return a trainer's `want:`: the kinds of its role, without the other trainers' merged databases."""
    if host.role != "training" or all(rule["kind"] != "games" for rule in suggest_deliver(rules, host)):
        return []
    others = [kind for kind in KINDS if kind != "games" and host.role in KINDS[kind].wanted_by]
    return [*others, {"kind": "games", "exclude": _merged_names(rules, host)}]


def shared_path_warning(rules: ClusterRules, host: HostRules) -> str:
    """Return a warning if hosts on a network volume would all share this host's folder of games; else ""."""
    games = _folders(host)["games"]
    on_volume = (other for other in rules.hosts.values() if other.shares_disk and other.state == "ready")
    others = [other.name for other in on_volume if other is not host and _folders(other)["games"] == games]
    if not (host.shares_disk and others and suggest_share(host)):
        return ""
    return (
        f"{names_text([host.name, *others])} have a network volume, and the same folders, such as {games}. "
        "If those are on the volume, each peer would publish every game: keep `share:`, `deliver:` and "
        "`want:` for only one peer, or give each host a `ringrift_path` of its own"
    )
