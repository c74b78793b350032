"""Suggest `share:` and `deliver:` for one host, from where the sync daemon's programs read and write.

These are never applied to a peer that runs from the hosts file: they publish and replace the user's files,
which the user has to ask for.
"""

import posixpath
from typing import Any, Final

from ringgossip.config.hosts_file.rules import ClusterRules, HostRules
from ringgossip.kinds import KINDS

DEFAULT_PATH: Final = "~/ringrift/ai-service"  # what the sync daemon assumes without `ringrift_path`
# Where the sync daemon and its scripts put copies of other hosts' games. Sharing those would duplicate them.
_COPIES: Final = ["/synced", "/fetched", "/cluster_sync", "/s3_downloads", "*_synced.db"]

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


def suggest_share(host: HostRules) -> Entries:
    """Return `share:` entries: games everywhere, and models and npz where they are made."""
    if host.role == "proxy":
        return []
    folders, selfplay = _folders(host), f"{_base(host)}/data/selfplay"
    entries: Entries = [
        {"kind": "games", "folder": folders["games"], "match": "*.db", "exclude": _COPIES},
        {"kind": "games", "folder": selfplay, "match": "*.db"},
        {"kind": "games", "folder": selfplay, "match": "*.jsonl"},
    ]
    if host.role in ("training", "coordinator"):
        entries.append(
            {"kind": "models", "folder": folders["models"], "match": "*.pth", "sidecars": [".sha256"]}
        )
        entries.append({"kind": "npz", "folder": folders["npz"], "match": "*.npz"})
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
    entries: Entries = [
        {"kind": "games", "folder": f"{folders['games']}/synced", "match": "*.db"},
        {"kind": "models", "folder": folders["models"], "match": "*.pth", "replace": True},
        {"kind": "npz", "folder": folders["npz"], "match": "*.npz", "replace": True},
        # The discovery expects JSON Lines under the path that they have on their author.
        {"kind": "games", "folder": f"{_base(host)}/data/selfplay", "match": "*.jsonl", "by_node": False},
    ]
    return [entry for entry in entries if entry["kind"] in kinds]
