"""Load and validate a peer's configuration, and record the source of each key.

Values come from a node.yaml, the environment, or both. The file overrides the environment, which overrides
the defaults. All errors are reported together, one per line: `file:line:column: key: problem`. Relative paths
in the file are relative to its folder; those in the environment are relative to the working directory.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Set
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ringgossip._base.locations import CREDENTIALS, JOIN_TOKEN, default_data, last_flag, last_folder_flags
from ringgossip._base.quoting import quoted
from ringgossip.config.environment import (
    TOKEN_VARIABLE,
    USUAL_CREDENTIALS,
    FromEnvironment,
    folder_named_in,
    from_environment,
    provider_here,
    public_address,
    slips,
    top_keys,
    variables_of,
)
from ringgossip.config.hints import braces, empty_matches
from ringgossip.config.model import IS_MISSING, Invalid, KeyPath, Mistake, block, dotted, leaves
from ringgossip.config.named_kinds import check_kinds
from ringgossip.config.settings import DeliverRule, PeerConfig, ShareFolder
from ringgossip.errors import ConfigError

if TYPE_CHECKING:
    from ringgossip.config.yaml_nodes import Document

# Keys that are required unless credentials are found.
_REQUIRED = ("cluster", "node", "data", "credentials")
EARLIER_RUN = "an earlier run"  # the source of a remembered `--advertise`


def load_config(
    path: Path | str | None,
    environment: Mapping[str, str] | None = None,
    *,
    node: str | None = None,
    data: Path | str | None = None,
    credentials: Path | str | None = None,
    token: Mapping[str, str] | None = None,
    flags: Mapping[str, Any] | None = None,
) -> PeerConfig:
    """Load the configuration from `path`, filling in from `environment` and the defaults.

    `path` is a node.yaml, or a `distributed_hosts.yaml` that lists `node` as a host; the latter also needs
    `data` and `credentials`. If `path` is None, only the environment is read. `environment` defaults to
    `os.environ`.

    Precedence, highest first: the keyword arguments, the file, the environment, `token` (defaults, formatted
    like environment variables), and what the credentials say. `flags` are further keys from the command
    line; its `share` and `deliver` are added to the configured ones, unless those have the kind and folder.

    Raises `ConfigError` with one line per problem. A variable that looks misspelt is reported in `notices`.
    """
    from ringgossip.config.hosts_file import is_hosts_file
    from ringgossip.config.yaml_nodes import Document, read_document

    environment = os.environ if environment is None else environment
    from_env = from_environment(environment)
    for key, text in (token or {}).items():
        from_env.setdefault(key, FromEnvironment(key, TOKEN_VARIABLE, text))
    arguments = {"node": node, "data": data, "credentials": credentials, **(flags or {})}
    added = {key: arguments.pop(key) for key in ("share", "deliver") if arguments.get(key)}
    from_flags = {key: str(value) for key, value in arguments.items() if value}
    for key in from_flags:
        from_env.pop(key, None)
    file = None if path is None else Path(path)
    document = Document() if file is None else read_document(file)
    load = _load_hosts if is_hosts_file(document.value) else _load_node
    default_origins = _complete(file, document.value, from_flags, from_env) if load is _load_node else {}
    if file is None:
        _require(from_flags.keys() | from_env.keys())
    settings = load(file or Path("node.yaml"), document, from_flags, from_env)
    settings = with_folders(settings, added)
    settings = replace(
        settings,
        origins={**settings.origins, **default_origins},
        notices=(*settings.notices, *slips(environment), *braces(settings)),
    )
    # `doctor` and `config show` read the file of a peer whose folders come from flags.
    check_kinds(
        settings, () if flags is not None else (flag.kind for flag in last_folder_flags(settings.data))
    )
    return _advertise_mapped_port(_apply_no_proxy(settings, environment), environment)


def has_folder(entries: Iterable[ShareFolder | DeliverRule], kind: str, folder: Path) -> bool:
    """Return whether an entry has this kind and this folder, by whichever path."""
    real = os.path.realpath(folder)
    return any(one.kind == kind and os.path.realpath(one.folder) == real for one in entries)


def with_folders(config: PeerConfig, flags: Mapping[str, Iterable[Any]]) -> PeerConfig:
    """Add the entries of `--share`, `--mirror` and `--deliver`, which `flags` has by key."""
    changes: dict[str, Any] = {key: _with_flags(getattr(config, key), flags[key]) for key in flags}
    origins = dict(config.origins)
    for key, entries in changes.items():
        before = getattr(config, key)
        if entries != before:
            is_set = before or origins.get(key, "default") != "default"
            origins[key] = f"{config.origin(key)} and the command line" if is_set else "the command line"
    return replace(config, origins=origins, **changes)


def _with_flags(entries: tuple[Any, ...], flags: Iterable[Any]) -> tuple[Any, ...]:
    """Add the entries of flags. A flag has no `match`, so it would undo those of an entry for its folder."""
    for flag in flags:
        if not has_folder(entries, flag.kind, flag.folder):
            entries += (flag,)
        else:
            entries = tuple(
                _with_keys_of(flag, entry) if has_folder([entry], flag.kind, flag.folder) else entry
                for entry in entries
            )
    return entries


def _with_keys_of(flag: ShareFolder | DeliverRule, entry: Any) -> Any:
    """Return `entry` with what `--mirror`, `--commits` and the other flags say about its folder."""
    if isinstance(flag, DeliverRule):
        return replace(entry, replace=entry.replace or flag.replace, by_node=flag.by_node or entry.by_node)
    if flag.mirror and not entry.mirror:
        entry = replace(entry, mirror=True, folders=entry.folders or None)
    added = tuple(glob for glob in flag.exclude if glob not in entry.exclude)
    return replace(entry, exclude=entry.exclude + added, commits=entry.commits or flag.commits)


def _apply_no_proxy(settings: PeerConfig, environment: Mapping[str, str]) -> PeerConfig:
    """Apply `NO_PROXY` to a proxy from `ALL_PROXY`. One configured for ringgossip serves all hosts."""
    if settings.proxy is None or settings.origin("proxy").upper() != "ENVIRONMENT ALL_PROXY":
        return settings
    entries = (environment.get("no_proxy") or environment.get("NO_PROXY", "")).replace(",", " ").split()
    return replace(settings, proxy=replace(settings.proxy, bypass=tuple(entries)))


def _complete(
    path: Path | None, keys: object, from_flags: Mapping[str, str], from_env: dict[str, FromEnvironment]
) -> dict[str, str]:
    """Add to `from_env` the unset keys that the credentials and the data folder know; return their sources.

    `keys` is the content of the file `path`. Unless a key names the credentials, they are beside the file
    (without a file, in the usual folder), or else in the data folder.
    """
    written = {key for key, value in keys.items() if value is not None} if isinstance(keys, dict) else set()

    def folder_of(key: str) -> Path | None:
        if path is not None and key in written and key not in from_flags:
            return folder_named_in(path, keys, key)
        text = from_flags.get(key) or (key in from_env and from_env[key].text)
        return folder_named_in(Path("node.yaml"), {key: text}, key)

    data = folder_of("data") or default_data()
    default_folder = USUAL_CREDENTIALS if path is None else path.parent
    # If the usual folder has a node.yaml, do not guess: that file should be used.
    has_certificate = os.path.exists(default_folder / "node.crt")  # noqa: PTH110
    is_enrolled = has_certificate and (path or not (default_folder / "node.yaml").exists())
    folder = folder_of("credentials") or (default_folder if is_enrolled else data / CREDENTIALS)
    is_in_data = folder == data / CREDENTIALS
    if not is_in_data and written >= {"cluster", "node", "data"}:
        return {}  # Nothing is missing, which saves the import of `cryptography`.
    from ringgossip.identity.tokens import joined_before

    if (node := joined_before(folder, or_enrolled=True)) is None:
        return {}  # A missing or invalid certificate is reported later, when it is needed.
    if is_in_data:
        from_env.pop("node", None)  # RINGRIFT_NODE_ID may be set for other programs.
    found = {
        "cluster": (node.cluster, "the certificate"),
        "node": (node.name, "the certificate"),
        "data": (str(data), "default"),
        "credentials": (str(folder), "default"),
        "seeds": (",".join(node.seeds), f"environment {TOKEN_VARIABLE}"),
        "ephemeral": ("1" * node.ephemeral, f"environment {TOKEN_VARIABLE}"),
    }
    if is_in_data and (data / JOIN_TOKEN).exists():  # The other machines rely on this address.
        found["advertise"] = (last_flag(data, "--advertise"), EARLIER_RUN)
    set_keys = {*written, *from_flags, *from_env}
    added = {key: entry for key, entry in found.items() if entry[0] and key not in set_keys}
    for key, (text, origin) in added.items():
        from_env[key] = FromEnvironment(key, origin, text)
    return {key: origin for key, (_, origin) in added.items()}


def _advertise_mapped_port(settings: PeerConfig, environment: Mapping[str, str]) -> PeerConfig:
    """Advertise the public address that Vast or RunPod maps our port to, unless `advertise` is set."""
    provider = provider_here(environment)
    public = public_address(environment, settings.listen.port)
    if settings.advertise or provider is None or public is None:
        return settings
    origins = {**settings.origins, "advertise": f"environment {provider.address}"}
    return replace(settings, advertise=(public,), origins=origins)


def _require(set_keys: Set[str]) -> None:
    """Raise `ConfigError` if required keys are missing when there is no file."""
    missing = [variables_of(key)[0] for key in _REQUIRED if key not in set_keys]
    if missing:
        raise ConfigError(
            "there is no file node.yaml: write it, or name the right one with --config FILE; "
            f"to run without a file, set {TOKEN_VARIABLE} to a token, or set {', '.join(missing)}"
        )


def _load_node(
    path: Path, document: "Document", from_flags: Mapping[str, Any], from_env: Mapping[str, FromEnvironment]
) -> PeerConfig:
    from ringgossip.config.yaml_nodes import Problem, refusal

    from_file = {} if document.value is None else document.value
    if not isinstance(from_file, dict):
        raise ConfigError(f"{path}:1:1: must be keys and values, for example `node: gpu-1`")
    # Treat a key with an empty value as unset, unless null is a meaningful value for it.
    nullable = {name for each in top_keys().values() if each.default is None for name in each.names}
    from_file = {key: value for key, value in from_file.items() if value is not None or key in nullable}
    merged = {**from_file, **from_flags}
    translated, notices = _consolidation(path, document, merged, from_env)
    override_origins = dict.fromkeys(from_flags, "the command line")
    for key, found in from_env.items():
        if merged.keys().isdisjoint(top_keys()[key].names) and (value := found.value) is not None:
            merged[key] = value
            override_origins[key] = f"environment {found.variable}"
    settings, mistakes = _build(
        path, {"credentials": path.absolute().parent} | merged, override_origins.keys()
    )
    problems, elsewhere = list(document.problems), []
    for mistake in mistakes:
        where, text = mistake.path, mistake.text
        if where and where[0] in override_origins:
            elsewhere.append(f"{override_origins[str(where[0])]}: {mistake}")
            continue
        if len(where) == 1 and text == IS_MISSING:
            text += f"; write it here or set {variables_of(str(where[0]))[0]}"
        place = document.keys.get(where) if mistake.at_key else None
        problems.append(Problem(place or document.place_of(where), dotted(where), text))
    if settings is None or problems:
        raise ConfigError("\n".join([*str(refusal(str(path), problems)).splitlines(), *elsewhere]))
    origins = _origins(path, document, override_origins, from_file) | translated
    return replace(settings, origins=origins, notices=(*notices, *empty_matches(merged)))


def _build(
    path: Path, values: Mapping[str, Any], override_keys: Set[str]
) -> tuple[PeerConfig | None, list[Mistake]]:
    """Return the configuration, or its mistakes. The keys in `override_keys` are not from the file."""
    values = dict(values)
    for key in override_keys:
        # Their relative paths start at the working directory. The second reading below reports mistakes.
        with suppress(ValueError):
            values[key] = top_keys()[key].type.parse(values[key])
    try:
        return block(PeerConfig).read(values, path.absolute().parent), []
    except Invalid as error:
        return None, error.mistakes
    except ValueError as error:
        return None, [Mistake((), str(error))]


def _consolidation(
    path: Path, document: "Document", merged: dict[str, Any], from_env: Mapping[str, FromEnvironment]
) -> tuple[dict[str, str], list[str]]:
    """Translate `consolidation:` in `merged` to `collect:`, whose keys win. Return (sources, notices)."""
    from ringgossip.config.hosts_file import HostRules, collecting_rules, read_consolidation

    if "consolidation" not in merged:
        return {}, []
    del merged["consolidation"]
    node, role = (
        str(merged.get(key, from_env[key].text if key in from_env else default))
        for key, default in (("node", ""), ("role", "selfplay"))
    )
    rules = read_consolidation(path, document, HostRules(name=node, role=role, their_role=role))
    collect = merged.get("collect", {})
    if not isinstance(collect, dict):
        collect = {"enabled": collect}
    # A `collect:` block is enabled by default.
    explicit = {"enabled": True, **collect} if "collect" in merged else {}
    settings = [each for each in collecting_rules(rules, node) if each.key.partition(".")[2] not in explicit]
    if settings or explicit:
        merged["collect"] = {each.key.partition(".")[2]: each.value for each in settings} | explicit
    notices = [f"{path.name}: {notice}" for notice in rules.notices]
    if rules.collect and not explicit and not rules.collects(node) and node not in rules.collect_excluded:
        notices.append(
            f"{path.name}: line {rules.lines['collect']}: consolidation.enabled: nodes of the role {role} do "
            "not collect games by it: write `collect: true` to collect on this node"
        )
    return {each.key: f"{path.name}:{each.line}" for each in settings}, notices


def host_config(path: Path, document: "Document", node: str) -> PeerConfig:
    """Return one host's configuration from a parsed hosts file, with placeholders for its folders."""
    from_flags = {"node": node, "data": "/", "credentials": "/", "cluster": "cluster"}
    return _load_hosts(path, document, from_flags, {})


def _load_hosts(
    path: Path, document: "Document", from_flags: Mapping[str, Any], from_env: Mapping[str, FromEnvironment]
) -> PeerConfig:
    """Return the configuration of one host of a `distributed_hosts.yaml`."""
    from ringgossip.config.hosts_file import read_hosts_file, rules_for

    overrides = dict(from_flags) | {
        key: found.value for key, found in from_env.items() if key not in from_flags
    }
    for key, word in (("node", "NAME"), ("data", "DIR"), ("credentials", "DIR")):
        if key not in overrides:
            raise ConfigError(
                f"{path}: this file describes a cluster, so also pass --{key} {word} "
                f"(or set {variables_of(key)[0]})"
            )
    merged: dict[str, Any] = {}
    origins = _origins(path, document, {}, {})

    def put(key: str, value: Any, origin: str) -> None:
        top, _, inner = key.partition(".")
        if inner:
            merged.setdefault(top, {})[inner] = value
        else:
            merged[top] = value
        origins[key] = origin

    found = rules_for(read_hosts_file(path, document), str(overrides["node"]))
    for setting in found.settings:
        if setting.line is None:
            put(setting.key, setting.value, setting.why)
    for key, value in from_env.items():
        put(key, value.value, f"environment {value.variable}")
    for setting in found.settings:
        if setting.line is not None:
            put(setting.key, setting.value, f"{path.name}:{setting.line}")
    for key, value in from_flags.items():
        put(key, value, "the command line")
    if "cluster" not in merged:
        from ringgossip.identity.credentials import Credentials

        put(
            "cluster",
            Credentials.load(Path(merged["credentials"]).expanduser(), extendable=True).cluster,
            "the certificate",
        )
    settings, mistakes = _build(path, merged, overrides.keys())
    if settings is None:
        sources = [origins.get(dotted(each.path[:1]), path.name) for each in mistakes]
        raise ConfigError(
            "\n".join(f"{source}: {each}" for source, each in zip(sources, mistakes, strict=True))
        )
    notices = [f"{path.name}: {each}" for each in found.notices]
    if not settings.share and any(each.key == "share" for each in found.suggestions):
        notices.append(
            f"{path.name} has no `share:`, so this peer publishes no file by itself; "
            f"`ringgossip config import {quoted(path)} --node {quoted(found.node)} --folders` "
            "prints a node.yaml that does"
        )
    if found.bucket:
        notices.append(
            f"{path.name}: sync_routing.s3: this peer does not use the bucket; "
            f"`ringgossip config import {quoted(path)} --node {quoted(found.node)}` "
            "prints a node.yaml that does"
        )
    return replace(settings, origins=origins, notices=(*notices, *empty_matches(merged)))


def _origins(
    path: Path, document: "Document", override_origins: Mapping[str, str], from_file: Mapping[str, Any]
) -> dict[str, str]:
    """Return the source of every dotted key. `override_origins` has those that are not from the file."""
    origins: dict[str, str] = {}
    for top, *inner in leaves(PeerConfig):
        name = next((name for name in top.names if name in from_file), None)
        here: KeyPath = (name or "", *(each.name for each in inner))
        if here[-1] == "enabled" and here[:-1] in document.keys and here not in document.keys:
            here = here[:-1]  # The file uses a short form, such as `collect: true`.
        in_file = f"{path.name}:{document.keys[here].line}" if here in document.keys else "default"
        origins[".".join(each.attribute for each in (top, *inner))] = override_origins.get(
            top.attribute, in_file
        )
    return origins


def load_config_apart(path: Path | None, **options: Any) -> PeerConfig:
    """Like `load_config`, but parse in a short-lived forked child to save memory.

    PyYAML and the readers of the files would otherwise stay resident.
    Call this only before the program starts threads, while forking is safe.
    """
    return begin_loading(path, **options)()


def begin_loading(path: Path | None, **options: Any) -> Callable[[], PeerConfig]:
    """Start loading in a forked child. Return a function that waits for the configuration."""
    import pickle

    read = partial(load_config, path, **options)
    collect = _start_child(lambda: pickle.dumps(read()))

    def end_loading() -> PeerConfig:
        packed = collect()
        if packed:
            config: PeerConfig = pickle.loads(packed)
            return config
        # The child failed: load again here, so that the error is raised in this process.
        return read()

    return end_loading


def _start_child(read: Callable[[], bytes]) -> Callable[[], bytes]:
    """Run `read` in a forked child. Return a function that waits for its bytes (empty on failure)."""
    read_end, write_end = os.pipe()
    try:
        child = os.fork()
    except OSError:
        os.close(read_end)
        os.close(write_end)
        return lambda: b""
    if not child:
        try:
            with os.fdopen(write_end, "wb") as pipe:
                pipe.write(read())
        except BaseException:
            os._exit(1)
        os._exit(0)
    os.close(write_end)

    def collect() -> bytes:
        with os.fdopen(read_end, "rb") as pipe:
            packed = pipe.read()
        _, status = os.waitpid(child, 0)
        return packed if status == 0 else b""

    return collect
