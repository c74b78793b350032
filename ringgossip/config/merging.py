"""Merge a node.yaml or a hosts file with flags and variables, and record the source of each key."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ringgossip._base.text import quoted
from ringgossip.config.environment import FromEnvironment, top_keys, variables_of
from ringgossip.config.hints import empty_matches
from ringgossip.config.model import IS_MISSING, Invalid, InvalidValue, KeyPath, block, dotted, leaves
from ringgossip.config.settings import PeerConfig
from ringgossip.errors import ConfigError

if TYPE_CHECKING:
    from ringgossip.config.yaml_nodes import Document

Flags = Mapping[str, str]  # by top-level key
Variables = dict[str, FromEnvironment]  # likewise, without the keys that a flag sets


def merge_node_yaml(path: Path, document: "Document", from_flags: Flags, from_env: Variables) -> PeerConfig:
    """Return the configuration of a node.yaml. Flags override it, and variables set the keys it lacks."""
    from ringgossip.config.yaml_nodes import Problem, refusal

    from_file = {} if document.value is None else document.value
    if not isinstance(from_file, dict):
        raise ConfigError(f"{path}:1:1: must be keys and values, for example `node: gpu-1`")
    # Treat a key with an empty value as unset, unless null is a meaningful value for it.
    nullable = {name for key in top_keys().values() if key.default is None for name in key.names}
    from_file = {key: value for key, value in from_file.items() if value is not None or key in nullable}
    merged = {**from_file, **from_flags}
    collect_origins, notices = _translate_consolidation(path, document, merged, from_env)
    flag_and_env_origins = dict.fromkeys(from_flags, "the command line")
    for key, variable in from_env.items():
        if merged.keys().isdisjoint(top_keys()[key].names) and variable.value is not None:
            merged[key] = variable.value
            flag_and_env_origins[key] = f"environment {variable.variable}"
    config, invalid_values = _validate(
        path, {"credentials": path.absolute().parent} | merged, flag_and_env_origins
    )
    file_problems, flag_and_env_errors = list(document.problems), []
    for invalid in invalid_values:
        where, text = invalid.path, invalid.text
        if where and where[0] in flag_and_env_origins:
            flag_and_env_errors.append(f"{flag_and_env_origins[str(where[0])]}: {invalid}")
            continue
        if len(where) == 1 and text == IS_MISSING:
            text += f"; write it here or set {variables_of(str(where[0]))[0]}"
        key_position = document.keys.get(where) if invalid.at_key else None
        file_problems.append(Problem(key_position or document.position_of(where), dotted(where), text))
    if config is None or file_problems:
        file_errors = str(refusal(str(path), file_problems)).splitlines()
        raise ConfigError("\n".join(file_errors + flag_and_env_errors))
    origins = _origins(path, document, from_file, flag_and_env_origins) | collect_origins
    return replace(config, origins=origins, notices=(*notices, *empty_matches(merged)))


def _translate_consolidation(
    path: Path, document: "Document", merged: dict[str, Any], from_env: Variables
) -> tuple[dict[str, str], list[str]]:
    """Translate `consolidation:` in `merged` to `collect:`, whose keys win. Return (sources, notices)."""
    from ringgossip.config.hosts_file import HostRules, collecting_rules, read_consolidation

    if "consolidation" not in merged:
        return {}, []
    del merged["consolidation"]
    values = {key: variable.text for key, variable in from_env.items()} | merged
    node, role = str(values.get("node", "")), str(values.get("role", "selfplay"))
    rules = read_consolidation(path, document, HostRules(name=node, role=role, their_role=role))
    from_collect = {}
    if isinstance(merged.get("collect"), dict):
        from_collect = {"enabled": True, **merged["collect"]}  # A block is enabled by default.
    elif "collect" in merged:
        from_collect = {"enabled": merged["collect"]}
    by_key = {setting.key.removeprefix("collect."): setting for setting in collecting_rules(rules, node)}
    translated = {key: setting for key, setting in by_key.items() if key not in from_collect}
    if translated or from_collect:
        merged["collect"] = {key: setting.value for key, setting in translated.items()} | from_collect
    notices = [f"{path.name}: {notice}" for notice in rules.notices]
    if rules.collect and not from_collect and not rules.collects(node) and node not in rules.collect_excluded:
        notices.append(
            f"{path.name}: line {rules.lines['collect']}: consolidation.enabled: nodes of the role {role} do "
            "not collect games by it: write `collect: true` to collect on this node"
        )
    return {setting.key: f"{path.name}:{setting.line}" for setting in translated.values()}, notices


def merge_hosts_file(path: Path, document: "Document", from_flags: Flags, from_env: Variables) -> PeerConfig:
    """Return the configuration of one host of a `distributed_hosts.yaml`."""
    from ringgossip.config.hosts_file import read_hosts_file, rules_for

    from_flags_and_env = {**from_flags, **{key: variable.value for key, variable in from_env.items()}}
    for key, metavar in (("node", "NAME"), ("data", "DIR"), ("credentials", "DIR")):
        if key not in from_flags_and_env:
            advice = f"also pass --{key} {metavar} (or set {variables_of(key)[0]})"
            raise ConfigError(f"{path}: this file describes a cluster, so {advice}")
    merged: dict[str, Any] = {}
    origins = _origins(path, document, from_file={}, flag_and_env_origins={})

    def override(key: str, value: Any, origin: str) -> None:
        top, _, inner = key.partition(".")
        if inner:
            merged.setdefault(top, {})[inner] = value
        else:
            merged[top] = value
        origins[key] = origin

    host = rules_for(read_hosts_file(path, document), str(from_flags_and_env["node"]))
    for setting in host.settings:
        if setting.line is None:  # a default of hosts files
            override(setting.key, setting.value, setting.why)
    for key, variable in from_env.items():
        override(key, variable.value, f"environment {variable.variable}")
    for setting in host.settings:
        if setting.line is not None:
            override(setting.key, setting.value, f"{path.name}:{setting.line}")
    for key, value in from_flags.items():
        override(key, value, "the command line")
    if "cluster" not in merged:
        from ringgossip.identity.credentials import Credentials

        credentials = Credentials.load(Path(merged["credentials"]).expanduser(), extendable=True)
        override("cluster", credentials.cluster, "the certificate")
    config, invalid_values = _validate(path, merged, from_flags_and_env)
    if config is None:
        errors = [
            f"{origins.get(dotted(invalid.path[:1]), path.name)}: {invalid}" for invalid in invalid_values
        ]
        raise ConfigError("\n".join(errors))
    notices = [f"{path.name}: {notice}" for notice in host.notices]
    command = f"ringgossip config import {quoted(path)} --node {quoted(host.node)}"
    if not config.share and any(setting.key == "share" for setting in host.suggestions):
        problem = f"{path.name} has no `share:`, so this peer publishes no file by itself"
        notices.append(f"{problem}; `{command} --folders` prints a node.yaml that does")
    if host.bucket:
        problem = f"{path.name}: sync_routing.s3: this peer does not use the bucket"
        notices.append(f"{problem}; `{command}` prints a node.yaml that does")
    return replace(config, origins=origins, notices=(*notices, *empty_matches(merged)))


def _validate(
    path: Path, values: Mapping[str, Any], flag_and_env_keys: Iterable[str]
) -> tuple[PeerConfig | None, list[InvalidValue]]:
    """Return the configuration, or its mistakes."""
    values = dict(values)
    for key in flag_and_env_keys:
        # Their relative paths start at the working directory. The second reading below reports mistakes.
        with suppress(ValueError):
            values[key] = top_keys()[key].type.parse(values[key])
    try:
        return block(PeerConfig).read(values, path.absolute().parent), []
    except Invalid as error:
        return None, error.invalid_values
    except ValueError as error:
        return None, [InvalidValue((), str(error))]


def _origins(
    path: Path, document: "Document", from_file: Mapping[str, Any], flag_and_env_origins: Mapping[str, str]
) -> dict[str, str]:
    """Return the source of every dotted key: a flag, a variable, a line of the file, or the default."""
    origins: dict[str, str] = {}
    for top, *inner in leaves(PeerConfig):
        spelling = next((name for name in top.names if name in from_file), "")
        where: KeyPath = (spelling, *(key.name for key in inner))
        if where[-1] == "enabled" and where[:-1] in document.keys and where not in document.keys:
            where = where[:-1]  # The file uses a short form, such as `collect: true`.
        file_origin = f"{path.name}:{document.keys[where].line}" if where in document.keys else "default"
        dotted_key = ".".join(key.attribute for key in (top, *inner))
        origins[dotted_key] = flag_and_env_origins.get(top.attribute, file_origin)
    return origins
