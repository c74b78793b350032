"""Load and validate a peer's configuration, and record the source of each key.

Values come from a node.yaml, the environment, or both. The file overrides the environment, which overrides
the defaults. All errors are reported together, one per line: `file:line:column: key: problem`. Relative paths
in the file are relative to its folder; those in the environment are relative to the working directory.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ringgossip._base.locations import CREDENTIALS, JOIN_TOKEN, default_data, last_flag, last_folder_flags
from ringgossip.config.environment import (
    TOKEN_VARIABLE,
    USUAL_CREDENTIALS,
    FromEnvironment,
    folder_named_in,
    from_environment,
    provider_here,
    public_address,
    slips,
    variables_of,
)
from ringgossip.config.folder_flags import with_folders
from ringgossip.config.hints import braces
from ringgossip.config.merging import Flags, Variables, merge_hosts_file, merge_node_yaml
from ringgossip.config.named_kinds import check_kinds
from ringgossip.config.settings import PeerConfig
from ringgossip.errors import ConfigError

if TYPE_CHECKING:
    from ringgossip.config.yaml_nodes import Document

_REQUIRED = ("cluster", "node", "data", "credentials")  # unless credentials are found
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
    all_flags = {"node": node, "data": data, "credentials": credentials, **(flags or {})}
    folder_flags = {key: all_flags.pop(key) for key in ("share", "deliver") if all_flags.get(key)}
    from_flags = {key: str(value) for key, value in all_flags.items() if value}
    from_env = from_environment(environment)
    for key, text in (token or {}).items():
        from_env.setdefault(key, FromEnvironment(key, TOKEN_VARIABLE, text))
    for key in from_flags:
        from_env.pop(key, None)
    file = None if path is None else Path(path)
    document = Document() if file is None else read_document(file)
    if file is not None and is_hosts_file(document.value):
        config = merge_hosts_file(file, document, from_flags, from_env)
    else:
        credential_origins = _fill_in_from_credentials(file, document.value, from_flags, from_env)
        missing = [variables_of(key)[0] for key in _REQUIRED if key not in from_flags and key not in from_env]
        if file is None and missing:
            raise ConfigError(
                "there is no file node.yaml: write it, or name the right one with --config FILE; "
                f"to run without a file, set {TOKEN_VARIABLE} to a token, or set {', '.join(missing)}"
            )
        config = merge_node_yaml(file or Path("node.yaml"), document, from_flags, from_env)
        config = replace(config, origins={**config.origins, **credential_origins})
    config = with_folders(config, folder_flags)
    config = replace(config, notices=(*config.notices, *slips(environment), *braces(config)))
    # `doctor` and `config show` read the file of a peer whose folders come from flags.
    flags_of_last_run = last_folder_flags(config.data) if flags is None else ()
    check_kinds(config, (flag.kind for flag in flags_of_last_run))
    return _advertise_mapped_port(_apply_no_proxy(config, environment), environment)


def host_config(path: Path, document: "Document", node: str) -> PeerConfig:
    """Return one host's configuration from a parsed hosts file, with placeholders for its folders."""
    from_flags = {"node": node, "data": "/", "credentials": "/", "cluster": "cluster"}
    return merge_hosts_file(path, document, from_flags, from_env={})


def _fill_in_from_credentials(
    path: Path | None, content: object, from_flags: Flags, from_env: Variables
) -> dict[str, str]:
    """Add to `from_env` the unset keys that the credentials and the data folder know; return their sources.

    `content` is that of the file `path`. Unless a key names the credentials, they are beside the file
    (without a file, in the usual folder), or else in the data folder.
    """
    from_file = content if isinstance(content, dict) else {}
    file_keys = {key for key, value in from_file.items() if value is not None}
    flag_and_env_texts = {**{key: variable.text for key, variable in from_env.items()}, **from_flags}

    def named_folder(key: str) -> Path | None:
        if path is not None and key in file_keys and key not in from_flags:
            return folder_named_in(path, from_file, key)
        return folder_named_in(Path("node.yaml"), flag_and_env_texts, key)

    data = named_folder("data") or default_data()
    default_folder = USUAL_CREDENTIALS if path is None else path.parent
    has_certificate = os.path.exists(default_folder / "node.crt")  # noqa: PTH110
    # If the usual folder has a node.yaml, do not guess: that file should be used.
    is_enrolled = has_certificate and (path or not (default_folder / "node.yaml").exists())
    credentials = named_folder("credentials") or (default_folder if is_enrolled else data / CREDENTIALS)
    is_in_data = credentials == data / CREDENTIALS
    if not is_in_data and file_keys >= {"cluster", "node", "data"}:
        return {}  # Nothing is missing, which saves the import of `cryptography`.
    from ringgossip.identity.tokens import joined_before

    if (node := joined_before(credentials, or_enrolled=True)) is None:
        return {}  # A missing or invalid certificate is reported later, when it is needed.
    if is_in_data:
        from_env.pop("node", None)  # RINGRIFT_NODE_ID may be set for other programs.
    origins = {}

    def fill_in(key: str, text: str, origin: str) -> None:
        if text and key not in {*file_keys, *from_flags, *from_env}:
            from_env[key] = FromEnvironment(key, origin, text)
            origins[key] = origin

    fill_in("cluster", node.cluster, "the certificate")
    fill_in("node", node.name, "the certificate")
    fill_in("data", str(data), "default")
    fill_in("credentials", str(credentials), "default")
    fill_in("seeds", ",".join(node.seeds), f"environment {TOKEN_VARIABLE}")
    fill_in("ephemeral", "1" if node.ephemeral else "", f"environment {TOKEN_VARIABLE}")
    if is_in_data and (data / JOIN_TOKEN).exists():  # The other machines rely on this address.
        fill_in("advertise", last_flag(data, "--advertise"), EARLIER_RUN)
    return origins


def _apply_no_proxy(config: PeerConfig, environment: Mapping[str, str]) -> PeerConfig:
    """Apply `NO_PROXY` to a proxy from `ALL_PROXY`. One configured for ringgossip serves all hosts."""
    if config.proxy is None or config.origin("proxy").upper() != "ENVIRONMENT ALL_PROXY":
        return config
    entries = (environment.get("no_proxy") or environment.get("NO_PROXY", "")).replace(",", " ").split()
    return replace(config, proxy=replace(config.proxy, bypass=tuple(entries)))


def _advertise_mapped_port(config: PeerConfig, environment: Mapping[str, str]) -> PeerConfig:
    """Advertise the public address that Vast or RunPod maps our port to, unless `advertise` is set."""
    provider = provider_here(environment)
    public = public_address(environment, config.listen.port)
    if config.advertise or provider is None or public is None:
        return config
    origins = {**config.origins, "advertise": f"environment {provider.address}"}
    return replace(config, advertise=(public,), origins=origins)


def load_config_apart(path: Path | None, **options: Any) -> PeerConfig:
    """Like `load_config`, but parse in a short-lived forked child to save memory.

    PyYAML and the readers of the files would otherwise stay resident.
    Call this only before the program starts threads, while forking is safe.
    """
    return begin_loading(path, **options)()


def begin_loading(path: Path | None, **options: Any) -> Callable[[], PeerConfig]:
    """Start loading in a forked child. Return a function that waits for the configuration."""
    import pickle

    load = partial(load_config, path, **options)
    read_end, write_end = os.pipe()
    try:
        child = os.fork()
    except OSError:
        os.close(read_end)
        os.close(write_end)
        return load
    if child == 0:
        try:
            with os.fdopen(write_end, "wb") as pipe:
                pipe.write(pickle.dumps(load()))
        except BaseException:
            os._exit(1)
        os._exit(0)
    os.close(write_end)

    def wait_for_child() -> PeerConfig:
        with os.fdopen(read_end, "rb") as pipe:
            pickled = pipe.read()
        _, status = os.waitpid(child, 0)
        # If the child failed, load again here, so that the error is raised in this process.
        return pickle.loads(pickled) if status == 0 else load()

    return wait_for_child
