"""Format one host's settings as a node.yaml, each with the line that it came from."""

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ringgossip.config.hosts_file.deriving import NodeRules
from ringgossip.config.hosts_file.folders import NOT_SHARED
from ringgossip.config.hosts_file.rules import Setting
from ringgossip.kinds import KINDS

_BARE = re.compile(r"[A-Za-z][A-Za-z0-9._/-]*\Z")
_GUESSED = frozenset({"yes", "no", "true", "false", "on", "off", "null"})
_EXAMPLE = "keep: [{kind: games, bytes: 100 GB}]  # an example: `ringgossip status` gives this host's figure"


def node_yaml(
    node: NodeRules,
    cluster: str,
    data: Path | str,
    credentials: Path | str,
    folders: bool = False,
    keep: str = "",
) -> str:
    """Return the text of the node.yaml. It starts with the keys that a hosts file cannot provide.

    The suggested `share:` and `deliver:` are comments, unless `folders` is true. The line `keep`, and
    `retention:`, always are.
    """
    lines = [f"# {node.file} as node {node.node} understands it. Bytes and seconds are the units."]
    for key, value, why in (
        ("cluster", cluster, "as given to `ringgossip init`"),
        ("data", str(data), "replicas and the index; not in the hosts file"),
        ("credentials", str(credentials), "what `ringgossip enroll` wrote"),
    ):
        lines.append(f"{key}: {_flow(value)}  # {why}")
    block = ""
    for setting in (*node.settings, *node.bucket):
        top, _, inner = setting.key.partition(".")
        if inner and block != top:
            lines.append(f"{top}:")
        block = top
        lines += _entry_lines(f"  {inner}" if inner else top, setting, node.file)
    lines += _limits_of_games(node, keep or _EXAMPLE)
    if node.suggestions and not folders:
        lines.append(
            "# No file is published or delivered until you check and uncomment these, or use --folders:"
        )
    for setting in node.suggestions:
        lines += [line if folders else f"# {line}" for line in _entry_lines(setting.key, setting, node.file)]
    if any(setting.key == "share" for setting in node.suggestions):
        lines += [f"# notice: {text}" for text in NOT_SHARED]
    for notice in node.notices:
        lines.append(f"# notice: {notice}")
    return "\n".join(lines) + "\n"


def _limits_of_games(node: NodeRules, keep: str) -> Iterable[str]:
    with_games = {
        setting.key
        for setting in node.suggestions
        if setting.key != "want" and any(entry["kind"] == "games" for entry in setting.value)
    }
    if "deliver" in with_games:
        yield "# Before the games outgrow this disk, uncomment this on all trainers. Each then reads only the"
        yield "# newest games and its share of the older ones: see `ringgossip help outgrow-one-disk`."
        yield f"# {keep}"
    if "share" in with_games:
        yield "# This permanently deletes all replicas of this host's games, 90 days after their publication:"
        yield "# retention: [{kind: games, seconds: 90d}]"


def _entry_lines(key: str, setting: Setting, file: str) -> Iterable[str]:
    where = setting.why if setting.line is None else f"{file}:{setting.line}"
    if setting.line is not None and setting.why:
        where += f", {setting.why}"
    text, comment = _flow(setting.value), f"  # {where}"
    if len(key) + len(text) < 90 or not isinstance(setting.value, list | dict):
        return [f"{key}: {text}{comment}"]
    inside = "  " + " " * (len(key) - len(key.lstrip()))
    if isinstance(setting.value, dict):
        return [f"{key}:{comment}"] + [f"{inside}{_flow(k)}: {_flow(v)}" for k, v in setting.value.items()]
    return [f"{key}:{comment}"] + [f"{inside}- {_flow(entry)}" for entry in setting.value]


def _flow(value: Any) -> str:
    """Format a value as one line of flow-style YAML."""
    if isinstance(value, str):
        return value if _BARE.match(value) and value.lower() not in _GUESSED else json.dumps(value)
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_flow(key)}: {_flow(entry)}" for key, entry in value.items()) + "}"
    if isinstance(value, list | tuple):
        if tuple(value) == tuple(KINDS):
            return "all"
        return "[" + ", ".join(_flow(entry) for entry in value) + "]"
    if value is None or isinstance(value, bool):
        return json.dumps(value)
    return str(int(value)) if float(value).is_integer() else repr(value)
