"""Validate each key of node.yaml with pydantic models, which report all errors at once.

This module imports pydantic, so import it only when loading a configuration. Validators raise `ValueError`
(including `UsageError`); `loading` adds the file, line and column.
"""

import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    ValidationInfo,
    field_validator,
    model_validator,
)

from ringgossip.config.checks import did_you_mean, read_size, unquoted
from ringgossip.config.settings import (
    CLOUDS,
    CONGESTION_CONTROLS,
    DEFAULT_PORT,
    MAX_PATIENCE,
    MAX_STREAMS_PER_PEER,
    ROLES,
    STATES,
    DiskRules,
    Proxy,
    RetentionRule,
    ShareFolder,
    Termination,
)
from ringgossip.identity import Address, check_cluster_name, check_node_name
from ringgossip.kinds import KINDS, normalise_kind
from ringgossip.strategies import strategy_words

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails

_ANY_INTERFACE = ("0.0.0.0", "::")
_WINDOWS_PATH = re.compile(r"[A-Za-z]:[\\/]")
_VARIABLE = re.compile(r"\$(?:\w+|\{\w+\})")


def _text(value: Any) -> str:
    if isinstance(value, list | dict):
        raise ValueError(f"must be a single string, not {value!r}")
    if not isinstance(value, str):
        raise ValueError(f"must be text, not {value!r}; put it in quotes")
    if not value.strip():
        raise ValueError("is empty")
    return value


def one_of(words: tuple[str, ...]) -> Callable[[Any], str]:
    def check(value: Any) -> str:
        word = str(value).lower()
        if word not in words:
            raise ValueError(f"{value!r} is none of {', '.join(words)}{did_you_mean(word, words)}")
        return word

    return check


def _strategy(value: Any) -> str:
    return one_of(strategy_words())(value)


def _address(default_port: int | None, any_port: bool = False) -> Callable[[Any], Address]:
    def check(value: Any) -> Address:
        if isinstance(value, int) or (isinstance(value, str) and (value.isdecimal() or "://" in value)):
            raise ValueError(f"{value!r} is not an address: write host:port, for example 10.0.0.7:7946")
        address = Address.parse(_text(value), default_port)
        if not any_port and (address.port == 0 or address.host in _ANY_INTERFACE):
            raise ValueError(f"{value!r} cannot be reached from outside: write a real host and port")
        return address

    return check


def _proxy(value: Any) -> Proxy:
    return Proxy.parse(_text(value))


def _ssh_word(value: Any) -> str:
    word = _text(value)
    if word.startswith("-") or any(map(str.isspace, word)):
        raise ValueError(f"{word!r} is not a valid name for ssh")
    return word


def _path_there(value: Any) -> Path:
    """Validate a path on another machine, which must be absolute."""
    path = Path(_text(value))
    if not path.is_absolute():
        raise ValueError(f"must be an absolute path, for example /data/ringgossip, not {str(path)!r}")
    return path


def _path(value: Any, info: ValidationInfo) -> Path:
    text = _text(value)
    if "\0" in text:
        raise ValueError("a path must not contain NUL")
    if _WINDOWS_PATH.match(text):
        raise ValueError(
            f"{text!r} is a Windows path: write a path on this machine, for example /data/ringgossip"
        )
    text = os.path.expandvars(text)
    unset = _VARIABLE.search(text)
    if unset:
        raise ValueError(f"the environment variable {unset[0]} is not set: write the path itself")
    try:
        path = Path(text).expanduser()
    except RuntimeError as error:
        raise ValueError(str(error)) from None
    assert isinstance(info.context, Path)
    return info.context / path


def _bytes(value: Any) -> float:
    """Parse a number of bytes, a size such as `64 MiB`, or a rate such as `5 MB/s`."""
    value = read_size(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 1 <= value < 2**63:
        raise ValueError(f"must be a number of bytes above 0, for example 67108864 or 64 MiB, not {value!r}")
    return value


def _whole_bytes(value: Any) -> int:
    return int(_bytes(value))


def _floor_bytes(value: Any) -> int:
    value = unquoted(value)
    return 0 if value == 0 and not isinstance(value, bool) else _whole_bytes(value)


def _kind(value: Any) -> str:
    return normalise_kind(_text(value))


def _kinds(value: Any) -> list[str]:
    words = [value] if isinstance(value, str) else value
    if not isinstance(words, list):
        raise ValueError("must be a list of kinds, for example [models, npz]")
    kinds = list(KINDS) if "all" in words else [_kind(word) for word in words]
    return list(dict.fromkeys(kinds))


_NUMBERS = ("num_players", "quality")  # the numeric keys of the standard artifact metadata


def _metadata(value: Any) -> dict[str, str | int | float | bool]:
    if not isinstance(value, dict):
        raise ValueError("must be keys and values, for example {board_type: hex8, num_players: 2}")
    found = {key: unquoted(entry) if key in _NUMBERS else entry for key, entry in value.items()}
    for key, entry in found.items():
        if not isinstance(entry, str | int | float | bool):
            raise ValueError(f"{key!r} must be text, a number, true or false")
    return found


_HOST_NAME = re.compile(r"[\w.-]{1,253}")
_MAX_ENTRIES = 1000  # per map or list; a cluster has tens of nodes


def _map(value: Any, example: str) -> dict[str, Any]:
    if not isinstance(value, dict) or len(value) > _MAX_ENTRIES:
        raise ValueError(f"must be at most {_MAX_ENTRIES} names and values, for example {example}")
    return value


def _node_names(value: Any) -> tuple[str, ...]:
    words = [value] if isinstance(value, str) else value
    if not isinstance(words, list) or len(words) > _MAX_ENTRIES:
        raise ValueError("must be a list of node names, for example [gpu-1, gpu-2]")
    return tuple(dict.fromkeys(check_node_name(_text(word)) for word in words))


def _host_names(value: Any) -> tuple[str, ...]:
    words = [value] if isinstance(value, str) else value
    if not isinstance(words, list) or len(words) > _MAX_ENTRIES:
        raise ValueError("must be a list of host names, for example [gpu-1.example]")
    for word in words:
        if not _HOST_NAME.fullmatch(_text(word)):
            raise ValueError(f"{word!r} is not a host name: omit scheme and port, as in gpu-1.example")
    return tuple(dict.fromkeys(words))


def _rates(value: Any) -> tuple[tuple[str, float], ...]:
    entries = _map(value, "{vast-*: 50 MB/s}")
    try:
        return tuple((_text(name), float(_bytes(rate))) for name, rate in entries.items())
    except ValueError as error:
        raise ValueError(f"a rate {error}") from None


def _excluded(value: Any) -> tuple[tuple[str, tuple[str, ...]], ...]:
    entries = _map(value, "{gpu-7: all, gpu-8: [games]}")
    return tuple((check_node_name(_text(name)), tuple(_kinds(kinds))) for name, kinds in entries.items())


def _copies_per_kind(value: Any) -> tuple[tuple[str, int], ...]:
    entries = {kind: unquoted(copies) for kind, copies in _map(value, "{models: 5}").items()}
    for kind, copies in entries.items():
        if isinstance(copies, bool) or not isinstance(copies, int) or not 0 <= copies <= 1000:
            raise ValueError(f"{kind}: must be 0 to 1000 copies, not {copies!r}")
    return tuple((_kind(kind), copies) for kind, copies in entries.items())


def _listed(value: Any) -> Any:
    """Accept a single entry or a comma-separated string where a list is expected."""
    if isinstance(value, str):
        return [word.strip() for word in value.split(",") if word.strip()]
    return [value] if isinstance(value, dict) else value


def _switched(value: Any) -> Any:
    """Expand `true` or `false` to a block with only `enabled`."""
    return value if isinstance(value, dict) else {"enabled": value}


_One = BeforeValidator(_listed)
Number = Annotated[float, BeforeValidator(unquoted)]
Whole = Annotated[int, BeforeValidator(unquoted)]
Switch = Annotated[bool, BeforeValidator(unquoted)]
_Seconds = Annotated[Number, Field(gt=0, le=30 * 86400, allow_inf_nan=False)]
_Path = Annotated[Path, PlainValidator(_path)]
Kind = Annotated[str, PlainValidator(_kind)]
Kinds = Annotated[list[str], PlainValidator(_kinds)]
Role = Annotated[str, PlainValidator(one_of(ROLES))]
State = Annotated[str, PlainValidator(one_of(STATES))]
Strategy = Annotated[str, PlainValidator(_strategy)]
Exclusions = Annotated[tuple[tuple[str, tuple[str, ...]], ...], PlainValidator(_excluded)]
Text = Annotated[str, PlainValidator(_text)]
_Bytes = Annotated[float, PlainValidator(_bytes)]
_WholeBytes = Annotated[int, PlainValidator(_whole_bytes)]
_FloorBytes = Annotated[int, PlainValidator(_floor_bytes)]
_Rates = Annotated[tuple[tuple[str, float], ...], PlainValidator(_rates)]
_Percent = Annotated[Number, Field(ge=0, le=100, allow_inf_nan=False)]
_Reachable = Annotated[Address, PlainValidator(_address(DEFAULT_PORT))]


class Block(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)


class ShareBlock(Block):
    kind: Kind
    folder: _Path
    match: Text = "*"
    settle_seconds: Annotated[Number, Field(ge=0, le=86400, allow_inf_nan=False)] | None = None
    metadata: Annotated[dict[str, str | int | float | bool], PlainValidator(_metadata)] | None = None
    fetch: Text | None = None
    folders: bool | None = None
    as_: Text | None = Field(default=None, alias="as")

    @model_validator(mode="after")
    def _fits_together(self) -> "ShareBlock":
        fetch, folders, as_ = self.fetch or "", self.folders or False, self.as_ or ""
        ShareFolder(kind=self.kind, folder=self.folder, fetch=fetch, folders=folders, as_=as_)
        return self


class SshBlock(Block):
    node: Annotated[Text, AfterValidator(check_node_name)]
    host: Annotated[str, PlainValidator(_ssh_word)] | None = None
    port: Annotated[Whole, Field(ge=1, le=65535)] | None = None
    user: Annotated[str, PlainValidator(_ssh_word)] | None = None
    key: _Path | None = None
    data: Annotated[Path, PlainValidator(_path_there)] | None = None
    command: Text | None = None


class BandwidthBlock(Block):
    send_bytes_per_second: _Bytes | None = None
    receive_bytes_per_second: _Bytes | None = None
    hosts: _Rates | None = None
    globs: _Rates | None = None
    providers: _Rates | None = None
    peer_bytes_per_second: _Bytes | None = None


class BudgetBlock(Block):
    send_bytes_per_day: _WholeBytes | None = None
    send_bytes_per_month: _WholeBytes | None = None


class ForwardBlock(Block):
    enabled: Switch | None = None
    bytes_per_second: _Bytes | None = None
    bytes_per_day: _WholeBytes | None = None


class StreamsBlock(Block):
    per_peer: Annotated[Whole, Field(ge=1, le=MAX_STREAMS_PER_PEER)] | None = None
    total: Annotated[Whole, Field(ge=1, le=10_000)] | None = None
    congestion: Annotated[str, PlainValidator(one_of(CONGESTION_CONTROLS))] | None = None


class MemoryBlock(Block):
    # At least two 1 MiB chunks, so that one can be in flight while another is being stored.
    in_flight_bytes: Annotated[_WholeBytes, Field(ge=2 * 1024 * 1024)] | None = None


class ScrubBlock(Block):
    bytes_per_second: _FloorBytes | None = None
    rest_seconds: _Seconds | None = None


class CollectTableBlock(Block):
    root: Text
    by: Annotated[list[Text], Field(max_length=8), _One] | None = None


class CollectBlock(Block):
    enabled: Switch = True  # A `collect:` block turns collecting on unless it says `enabled: false`.
    min_free_bytes: _FloorBytes | None = None
    games_at_once: Annotated[Whole, Field(ge=1, le=10_000)] | None = None
    max_game_bytes: Annotated[_WholeBytes, Field(ge=10**6, le=10**9)] | None = None
    tables: Annotated[list[CollectTableBlock], Field(max_length=100), _One] | None = None


class DiskBlock(Block):
    stop_percent: _Percent | None = None
    resume_percent: _Percent | None = None
    min_free_bytes: _FloorBytes | None = None
    floor_percent: _Percent | None = None
    floor_bytes: _FloorBytes | None = None

    @model_validator(mode="after")
    def _fits_together(self) -> "DiskBlock":
        DiskRules(**{key: value for key, value in self if value is not None})
        return self


class KeepBlock(Block):
    kind: Kind
    newest: Annotated[Whole, Field(ge=1, le=10**9)] | None = None
    seconds: Annotated[Number, Field(gt=0, le=100 * 366 * 86400, allow_inf_nan=False)] | None = None
    bytes: _WholeBytes | None = None


class RetentionBlock(Block):
    kind: Kind
    match: Text | None = None
    versions: Whole | None = None
    newest: Annotated[Whole, Field(le=10**9)] | None = None
    seconds: Whole | None = None

    @model_validator(mode="after")
    def _fits_together(self) -> "RetentionBlock":
        RetentionRule(kind=self.kind, versions=self.versions, newest=self.newest, seconds=self.seconds)
        return self


class TerminationBlock(Block):
    file: _Path | None = None
    url: Text | None = None
    provider: Annotated[str, PlainValidator(one_of(CLOUDS))] | None = None
    endpoint: Text | None = None
    every_seconds: Annotated[Number, Field(ge=0.1, le=3600, allow_inf_nan=False)] | None = None

    @field_validator("url", "endpoint")
    @classmethod
    def _plain_http(cls, url: str | None) -> str | None:
        # Cloud providers serve termination notices from the machine's own host, without TLS.
        if url is not None and not url.startswith("http://"):
            raise ValueError(f"{url!r} must start with http://")
        return url

    @model_validator(mode="after")
    def _fits_together(self) -> "TerminationBlock":
        Termination(provider=self.provider, endpoint=self.endpoint)
        return self


class NodeFile(Block):
    """The schema of node.yaml. None means unset, so the default in `settings` applies."""

    cluster: Annotated[Text, AfterValidator(check_cluster_name)]
    node: Annotated[Text, AfterValidator(check_node_name)]
    role: Role | None = None
    state: State | None = None
    ephemeral: Switch | None = None
    provider: Text | None = None
    storage_group: Text | None = None
    shared_folder: _Path | None = None
    data: _Path
    credentials: _Path | None = None
    listen: Annotated[Address, PlainValidator(_address(DEFAULT_PORT, any_port=True))] | None = None
    advertise: Annotated[list[_Reachable], Field(max_length=16), _One] | None = None
    seeds: Annotated[list[_Reachable], Field(max_length=1000), _One] | None = None
    proxy: Annotated[Proxy, PlainValidator(_proxy)] | None = None
    ssh: Annotated[list[SshBlock], Field(max_length=1000), _One] | None = None
    patience: Annotated[Number, Field(gt=0, le=MAX_PATIENCE, allow_inf_nan=False)] | None = None
    strategy: Strategy | None = None
    share: Annotated[list[ShareBlock], Field(max_length=1000), _One] | None = None
    want: Kinds | None = None
    receive: Kinds | None = None
    copies: Annotated[Whole, Field(ge=0, le=1000)] | None = None
    copies_per_kind: Annotated[tuple[tuple[str, int], ...], PlainValidator(_copies_per_kind)] | None = None
    exclude: Exclusions | None = None
    priority_nodes: Annotated[tuple[str, ...], PlainValidator(_node_names)] | None = None
    min_games_to_sync: Annotated[Whole, Field(ge=0, le=10**9)] | None = None
    disk: DiskBlock | None = None
    keep: Annotated[list[KeepBlock], Field(max_length=100), _One] | None = None
    retention: Annotated[list[RetentionBlock], Field(max_length=100), _One] | None = None
    interval_seconds: _Seconds | None = None
    ephemeral_interval_seconds: _Seconds | None = None
    min_interval_seconds: Annotated[Number, Field(ge=0, le=86400, allow_inf_nan=False)] | None = None
    gossip_interval_seconds: _Seconds | None = None
    sync_timeout_seconds: _Seconds | None = None
    max_concurrent_syncs: Annotated[Whole, Field(ge=1, le=1000)] | None = None
    batch_size: Annotated[Whole, Field(ge=1, le=4096)] | None = None
    parallel: Annotated[Whole, Field(ge=1, le=1000)] | None = None
    drain_seconds: _Seconds | None = None
    bandwidth: BandwidthBlock | None = None
    budget: BudgetBlock | None = None
    forward: Annotated[ForwardBlock, BeforeValidator(_switched)] | None = None
    streams: StreamsBlock | None = None
    memory: MemoryBlock | None = None
    scrub: ScrubBlock | None = None
    collect: Annotated[CollectBlock, BeforeValidator(_switched)] | None = None
    termination: TerminationBlock | None = None
    status: Annotated[Address, PlainValidator(_address(8790, any_port=True))] | None = None
    status_names: Annotated[tuple[str, ...], PlainValidator(_host_names)] | None = None
    https: Annotated[Address, PlainValidator(_address(8770, any_port=True))] | None = None
    # `chunks` is the old name of the `https` key.
    chunks: Annotated[Address, PlainValidator(_address(8770, any_port=True))] | None = None


def block_of(key: str) -> str:
    """Return the name of the first block that has this key, or an empty string."""
    return next((str(name) for name, block in _BLOCKS.items() if key in block.model_fields), "")


def block_fields(path: tuple[str | int, ...]) -> list[str]:
    """Return the valid keys of the block that contains the last key of `path`."""
    block = _BLOCKS.get(path[0]) if len(path) > 1 else NodeFile
    return [entry.alias or name for name, entry in (block or NodeFile).model_fields.items()]


_BLOCKS: dict[str | int, type[Block]] = {
    "share": ShareBlock,
    "keep": KeepBlock,
    "retention": RetentionBlock,
    "ssh": SshBlock,
    "disk": DiskBlock,
    "bandwidth": BandwidthBlock,
    "budget": BudgetBlock,
    "forward": ForwardBlock,
    "streams": StreamsBlock,
    "memory": MemoryBlock,
    "scrub": ScrubBlock,
    "collect": CollectBlock,
    "termination": TerminationBlock,
}


_MESSAGES = {
    "bool_type": "must be true or false",
    "int_type": "must be a whole number",
    "float_type": "must be a number",
    "finite_number": "must be a finite number",
    "list_type": "must be a list, for example [a, b]",
    "dict_type": "must be a block of keys and values",
    "model_type": "must be a block of keys and values",
    "too_long": "has too many entries",
}


def sentence(error: "ErrorDetails", known: Iterable[str]) -> str:
    """Describe a pydantic error in terms of node.yaml. `known` are the valid keys at that position."""
    kind = error["type"]
    if kind == "missing":
        return "is missing"
    if kind == "extra_forbidden":
        return f"is not a key{did_you_mean(str(error['loc'][-1]), known)}"
    if kind == "value_error":
        return str(error["ctx"]["error"])
    given = repr(error["input"])
    given = given if len(given) <= 60 else given[:57] + "..."
    return f"{_MESSAGES.get(kind) or error['msg'].replace('Input should', 'must')}, not {given}"
