"""`ringgossip config`: show or check a configuration, and where each value comes from.

The file may also be a `distributed_hosts.yaml`, read from the point of view of one of its hosts. `import`
prints the equivalent node.yaml.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import click

from ringgossip._base.paths import exists, is_dir
from ringgossip._base.text import bytes_text
from ringgossip.cli.last_start import with_last_flags
from ringgossip.cli.options import beside_options, config_option, json_option, local_client
from ringgossip.cli.output import emit, note, table
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.environment import existing_config
from ringgossip.config.proxy import Proxy
from ringgossip.config.settings import KeyDescription, key_descriptions
from ringgossip.errors import ConfigError, CredentialsError, OperationFailed, UsageError
from ringgossip.filters import Filter
from ringgossip.identity import Address

_FROM_JOINING = ("cluster", "node", "credentials")  # what `start` and `join` add to a node.yaml

_origin_option: Callable[[Callable[..., Any]], Callable[..., Any]] = click.option(
    "--origin",
    is_flag=True,
    help="Also show where each value comes from: the file, the environment or the default.",
)

if TYPE_CHECKING:
    from ringgossip.config.hosts_file.deriving import NodeRules


@click.group("config", invoke_without_command=True)
@config_option
@_origin_option
@json_option
@beside_options
@click.pass_context
def config_command(
    context: click.Context, /, config_path: Path | None, origin: bool, as_json: bool, **beside: str | None
) -> None:
    """Show the effective configuration: the file, variables, defaults, and the folders of flags."""
    if context.invoked_subcommand is None:
        _show(config_path, origin, as_json, beside)
    else:
        # Options given before `show`, `check` or `import` become the subcommand's defaults.
        given = {"config_path": config_path, "origin": origin, "as_json": as_json, **beside}
        context.default_map = {"show": given, "check": given, "import": given}


@config_command.command("show")
@config_option
@_origin_option
@json_option
@beside_options
def show(config_path: Path | None, origin: bool, as_json: bool, **beside: str | None) -> None:
    """Show the effective values, as `ringgossip config` does."""
    _show(config_path, origin, as_json, beside)


@config_command.command("check", short_help="Validate the configuration; print one line per error.")
@config_option
@json_option
@beside_options
def check(config_path: Path | None, as_json: bool, **beside: str | None) -> None:
    """Validate the configuration; print one line per error.

    The credentials are checked too. A problem with them is only a note and does not fail the check, because
    they may be on another machine.
    """
    path = existing_config(config_path)
    draft = draft_of_new_node(path, beside)
    config = draft or _load(path, beside)
    problem = _credentials_problem(config) if draft is None else None
    subject = "`ringgossip start` or `join`" if draft else f"node {config.node} of cluster {config.cluster}"
    absent = dict.fromkeys(share.folder for share in config.share if not is_dir(share.folder))
    notices = [*config.notices, *(f"share: there is no folder {folder} on this machine" for folder in absent)]
    notices += _bucket_notices(config)
    if path is not None and path.is_file() and not path.read_bytes().strip():
        notices.append(
            f"{path} is empty, so a peer would start with the defaults: restore it, or write `{{}}` there"
        )
    for notice in () if as_json else notices:
        note(f"notice: {notice}")
    if problem is not None and not as_json:
        note(f"note: a peer could not start here: {problem}")
    emit(
        {
            "valid": True,
            "file": None if path is None else str(path),
            "node": "" if draft else config.node,
            "notices": notices,
            "credentials": "none yet" if draft else problem or "good",
        },
        as_json,
        lambda: f"{path or 'the environment'}: good, for {subject}",
    )


@config_command.command("import", short_help="Convert a distributed_hosts.yaml to a node.yaml.")
@click.argument("hosts_file", metavar="DISTRIBUTED_HOSTS.YAML", type=click.Path(path_type=Path))
@beside_options
@click.option("--cluster", metavar="NAME", help="The cluster's name. [default: from the credentials]")
@click.option("--folders", is_flag=True, help="Enable the suggested `share:` and `deliver:`.")
@json_option
def import_hosts(
    hosts_file: Path,
    node: str | None,
    data: str | None,
    credentials: str | None,
    cluster: str | None,
    folders: bool,
    as_json: bool,
) -> None:
    """Convert a distributed_hosts.yaml to the node.yaml of one node, and print it.

    Keys that have no equivalent are listed at the end of the output (`notices` with --json). The hosts file
    has no cluster name, data folder or credentials folder: give them as options, or replace the printed
    example values. `share:` and `deliver:` are derived from `ringrift_path`, and printed as comments.
    """
    from ringgossip.config.hosts_file import node_yaml, read_hosts_file, rules_for, shared_path_warning

    if node is None:
        raise click.UsageError("no host was selected: add --node NAME")
    rules = read_hosts_file(hosts_file)
    found = rules_for(rules, node)
    warning = shared_path_warning(rules, rules.hosts[node]) if folders else ""
    examples = [key for key, value in (("data", data), ("credentials", credentials)) if value is None]
    if cluster is None and credentials is not None:
        from ringgossip.identity.credentials import Credentials

        cluster = Credentials.load(Path(credentials), extendable=True).cluster
    elif cluster is None:
        examples.insert(0, "cluster")
    data = data or "/data/ringgossip"
    keep = _keep_for_disk(found, Path(data))
    text = node_yaml(found, cluster or "ringrift", data, credentials or "/etc/ringgossip", folders, keep)
    notices = [f"{found.file}: {notice}" for notice in found.notices]
    shown = {
        "file": str(hosts_file),
        "node": node,
        "node_yaml": text,
        "notices": notices,
        "examples": examples,
        "warnings": [warning] if warning else [],
    }
    emit(shown, as_json, lambda: text.rstrip("\n"), is_file=True)
    if not as_json:
        if warning:
            note(f"warning: {warning}")
        if notices:
            note(f"notices at the end: {len(notices)}, about keys that ringgossip ignores")
        if found.suggestions and not folders:
            note("no file is published until you uncomment `share:` in the output, or add --folders")
        if examples:
            note(f"{', '.join(examples)}: not in {found.file}; what is printed is an example, change it")


def _keep_for_disk(node: "NodeRules", data: Path) -> str:
    """Return the `keep:` for games that suits the disk of `data` on this machine; empty if unknown."""
    from ringgossip.config.settings import DiskRules
    from ringgossip.protocol.policy.keep_advice import keep_line, room_for_replicas
    from ringgossip.storage.files.disk import disk_use

    data = Path(os.path.expanduser(data)).absolute()  # noqa: PTH111 (`Path` raises for an unknown user)
    use = disk_use(next(filter(exists, (data, *data.parents))))
    if use is None or not use.is_plausible:
        return ""
    limits = {
        one.key.removeprefix("disk."): one.value for one in node.settings if one.key.startswith("disk.")
    }
    try:
        line = keep_line("games", room_for_replicas(use, DiskRules(**limits), held=0))
    except UsageError:
        return ""  # `config check` reports limits that contradict each other.
    return line and f"{line}  # for the {bytes_text(use.free)} that were free where this was imported"


def _bucket_notices(config: PeerConfig) -> list[str]:
    """Return what this machine lacks for its `bucket:`. Makes no request."""
    if config.bucket is None:
        return []
    if config.bucket.url.startswith("file://"):
        folder = Path(unquote(config.bucket.url.removeprefix("file://")))
        missing = f"bucket: there is no folder {folder} on this machine: create it, or mount its disk"
        if exists(folder):
            missing = f"bucket: {folder} is not a folder: move it away, or correct `bucket.url`"
        return [] if is_dir(folder) else [missing]
    missing = (
        "bucket: its client is not installed here: run pip install '.[bucket]' in a checkout of ringgossip"
    )
    return [] if find_spec("obstore") and find_spec("botocore") else [missing]


def _credentials_problem(config: PeerConfig) -> str | None:
    from ringgossip.identity.credentials import Credentials

    try:
        credentials = Credentials.load(config.credentials, extendable=True)
    except CredentialsError as error:
        return str(error)
    theirs, ours = (credentials.cluster, credentials.certificate.name), (config.cluster, config.node)
    if theirs != ours:
        return f"{config.credentials} belongs to {theirs[1]} of {theirs[0]}, not to {ours[1]} of {ours[0]}"
    return None


def draft_of_new_node(path: Path | None, beside: Mapping[str, str | None]) -> PeerConfig | None:
    """Return the file as `start` and `join` read it, if it names no node and this machine has none yet."""
    from ringgossip.config.hosts_file import is_hosts_file
    from ringgossip.config.yaml_nodes import read_document
    from ringgossip.node.joining import draft_config

    if path is None:
        return None
    keys = read_document(path).value or {}
    if not isinstance(keys, dict) or is_hosts_file(keys):
        return None
    if {"node", "credentials"} & {*keys, *(key for key in beside if beside[key])}:
        return None
    try:
        _load(path, beside)
    except ConfigError:
        return draft_config(load_config, path, beside.get("data"), cluster="unknown", node="unnamed")
    return None


def _load(path: Path | None, beside: Mapping[str, str | None]) -> PeerConfig:
    from ringgossip.node.joining import Joining

    return Joining("", path, starts=False, **beside).load(load_config)


def _show(path: Path | None, with_origin: bool, as_json: bool, beside: dict[str, str | None]) -> None:
    path = existing_config(path)
    draft = draft_of_new_node(path, beside)
    config = draft or _load(path, beside)
    config = with_last_flags(config, _status_of(config.data))
    unset = {
        key for key in _FROM_JOINING if draft and not config.origin(key).startswith(str(path and path.name))
    }
    entries = [(one, None if one.key in unset else _value(config, one.key)) for one in key_descriptions()]
    shown: dict[str, Any] = {
        "file": None if path is None else str(path),
        "config": {described.key: plain(value) for described, value in entries},
    }
    if with_origin:
        shown["origins"] = {described.key: config.origin(described.key) for described, _ in entries}
    emit(shown, as_json, lambda: _as_table(config, entries, with_origin))


def _status_of(data: Path) -> dict[str, Any] | None:
    try:
        with local_client(data) as client:
            return client.status()
    except OperationFailed:
        return None


def _as_table(config: PeerConfig, entries: list[tuple[KeyDescription, Any]], with_origin: bool) -> str:
    # The value is the last column because only it can be long.
    rows = []
    for described, value in entries:
        origin = [config.origin(described.key)] if with_origin else []
        rows.append((described.name, *origin, described.unit or " ", _text(value)))
    return table(("key", *(["origin"] if with_origin else []), "unit", "value"), rows)


def _value(config: PeerConfig, dotted_key: str) -> Any:
    value: Any = config
    for step in dotted_key.split("."):
        value = None if value is None else getattr(value, step)  # An optional block may be absent.
    return value


def plain(value: Any) -> Any:
    """Convert a setting to JSON types: addresses and paths to strings, blocks to objects."""
    if isinstance(value, Path | Address | Proxy):
        return str(value)
    if isinstance(value, Filter):
        return value.as_dict()
    if is_dataclass(value) and not isinstance(value, type):
        return {each.name.removesuffix("_"): plain(getattr(value, each.name)) for each in fields(value)}
    if isinstance(value, tuple):
        return [plain(entry) for entry in value]
    return value


def _text(value: Any) -> str:
    """Format a setting as one line of YAML."""
    value = plain(value)
    if value is None:
        return "null"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return f"[{', '.join(_text(entry) for entry in value)}]"
    if isinstance(value, dict):
        return f"{{{', '.join(f'{key}: {_text(entry)}' for key, entry in value.items())}}}"
    return f"{value:g}" if isinstance(value, float) else str(value)
