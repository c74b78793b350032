"""Suggest `share:`, `deliver:` and `want:` for one host, from where its programs read and write.

These are never applied to a peer that runs from the hosts file: they publish and replace the user's files,
which the user has to ask for.
"""

import posixpath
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
_RATINGS: Final = ["unified_elo.db", "elo_*.db"]
_CANDIDATES: Final = "candidate_*.pth"
_UNFINISHED_EXPORT: Final = "tmp????????.npz"  # The exporter checks this file of `mkstemp`, and renames it.
# Each trainer merges the games that it has into these. They need copies, but would give other trainers every
# game again. A player may record into a file of the same name, so only a trainer's get a prefix.
_MERGED: Final = "canonical_*.db"

NOT_SHARED: Final = (
    "not shared: the Elo database (data/unified_elo.db), because every host writes to its own; keep its sync",
    "not shared: other files directly in data/, logs, models other than *.pth, and what `exclude` names: "
    "quarantined and archived files, and the folders with the sync daemon's copies",
)

Entries = list[dict[str, Any]]


def _base(host: HostRules) -> str:
    path = posixpath.normpath(host.path or DEFAULT_PATH)
    # Some files name the checkout, and not the service in it.
    return f"{path}/ai-service" if posixpath.basename(path).lower() == "ringrift" else path


def _folders(host: HostRules) -> dict[str, str]:
    base, given = _base(host), {key: posixpath.normpath(path) for key, path in host.storage_paths.items()}
    return {
        "games": given.get("games", f"{base}/data/games"),
        "models": given.get("models", f"{base}/models"),
        "npz": given.get("npz", given.get("training_data", f"{base}/data/training")),
    }


def _top_of(folder: str, match: str) -> tuple[str, str, list[str]]:
    """Return folder, `match` and `exclude` that give the databases directly in a folder its name as a prefix.

    Both data/selfplay and data/games have a canonical_hex8_2p.db. Shared from the parent folder, the first is
    named selfplay/canonical_hex8_2p.db. Scans follow no symlink to a folder, so that is resolved here.
    """
    if posixpath.islink(here := posixpath.expanduser(folder)):
        folder = posixpath.realpath(here)
    parent, name = posixpath.split(folder)
    return parent, f"{escape(name)}/{match}", ["*_synced.db", f"/{escape(name)}/*/*", f"/[!{name[:1]}]*"]


def _merged_entry(host: HostRules) -> tuple[str, str, list[str]] | None:
    """Return `_top_of` for a trainer's merged databases, unless played games have that prefix."""
    entry = _top_of(_folders(host)["games"], _MERGED)
    return entry if host.role == "training" and entry[1] != f"selfplay/{_MERGED}" else None


def _merged_names(rules: ClusterRules, host: HostRules) -> list[str]:
    """Return the `exclude` for the merged databases of all trainers, also of those that are added later."""
    entries = filter(None, map(_merged_entry, (host, *rules.hosts.values())))
    return sorted({f"/games/{_MERGED}", *(f"/{match}" for _, match, _ in entries)})


def suggest_share(host: HostRules) -> Entries:
    """Return `share:` entries: games everywhere, and models and npz where they are made."""
    if host.role == "proxy":
        return []
    folders, data = _folders(host), f"{_base(host)}/data"
    left_out = [*_COPIES, *_DAMAGED]
    merged = _merged_entry(host)
    games = [
        (
            folders["games"],
            "*.db",
            [*left_out, *_COPIED_GAMES, *_RATINGS, *([f"/{_MERGED}"] if merged else [])],
        ),
        (f"{data}/selfplay", "*/*.db", left_out),
        (f"{data}/selfplay", "*.jsonl", [*left_out, "/cluster_jsonl"]),
        _top_of(f"{data}/selfplay", "*.db"),
        *filter(None, [merged]),
    ]
    entries: Entries = [
        {"kind": "games", "folder": folder, "match": match, "dedupe": True, "exclude": exclude}
        for folder, match, exclude in games
    ]
    if host.role in ("training", "coordinator"):
        models = {"kind": "models", "folder": folders["models"], "match": "*.pth", "sidecars": [".sha256"]}
        entries += [
            models | {"dedupe": True, "exclude": [*left_out, "archive", "archived", f"/{_CANDIDATES}"]},
            # The clean-up deletes old candidates, which ends them. Any other deleted model stays listed.
            models | {"match": _CANDIDATES, "mirror": True, "folders": False, "exclude": ["/*/*"]},
            {"kind": "npz", "folder": folders["npz"], "match": "*.npz", "dedupe": True}
            | {"exclude": [*left_out, _UNFINISHED_EXPORT]},
        ]
    return entries


def suggest_deliver(rules: ClusterRules, host: HostRules) -> Entries:
    """Return `deliver:` rules, only for kinds that the host downloads anyway: a rule implies `want:`."""
    if not (rules.enabled and host.receives):
        return []
    kinds = {kind for kind in KINDS if host.role in KINDS[kind].wanted_by}
    if host.role == "coordinator" and host.external_storage is not False:
        kinds = {kind for entry in rules.external_storage if entry.host == host.name for kind in entry.kinds}
    kinds -= set(rules.excluded.get(host.name, ()))
    folders = _folders(host)
    # `replace`, because the copies that rsync left there would hold back every new version of their names.
    selfplay = f"{_base(host)}/data/selfplay"
    entries: Entries = [
        {
            "kind": "games",
            "folder": f"{folders['games']}/synced",
            "match": "*.db",
            "exclude": _merged_names(rules, host),
            "dedupe": True,
        },
        # `once`, because each host runs the clean-up, and may do so before the author.
        {"kind": "models", "folder": folders["models"], "match": _CANDIDATES, "once": True, "dedupe": True},
        {"kind": "models", "folder": folders["models"], "match": "*.pth", "dedupe": True},
        {"kind": "npz", "folder": folders["npz"], "match": "*.npz", "dedupe": True},
        # The discovery expects a job's JSON Lines under the path that they have on their author.
        {"kind": "games", "folder": selfplay, "match": "*/*.jsonl", "by_node": False, "dedupe": True},
        # Programs append to one name directly in data/selfplay on each host, also on trainers. The readers
        # of those files search all of data/selfplay, and this subfolder is not shared.
        {
            "kind": "games",
            "folder": f"{selfplay}/cluster_jsonl",
            "match": "*.jsonl",
            "exclude": ["/*/*"],
            "dedupe": True,
        },
    ]
    return [entry | {"replace": True} for entry in entries if entry["kind"] in kinds]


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
