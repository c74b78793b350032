"""Load a peer's settings on a machine that may have become a member by a token.

All of node.yaml and the environment holds as for any other peer. Of what they do not
say, the token says whom to ask first and whether the machine may vanish, and the
credentials lie in the data folder. A machine that has joined needs the token no more.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from ringgossip.config import DEFAULT_PORT, PeerConfig
from ringgossip.config.environment import TOKEN_VARIABLE, default_data, existing_config, from_environment
from ringgossip.errors import ConfigError, OperationFailed, UsageError
from ringgossip.identity import Address
from ringgossip.identity.tokens import Token, alone, join, joined_before, read_token
from ringgossip.net.ports import open_ports

_CREDENTIALS = "credentials"  # a folder of the data folder
_MOST_CHARACTERS = 1 << 16


class Joining:
    """One machine, whose settings may be loaded again and again."""

    def __init__(
        self,
        token: str,
        config_path: Path | None = None,
        data: str | None = None,
        *,
        starts: bool = True,
        **beside: str | None,
    ) -> None:
        """`token` is the text of one, or `@FILE`; empty: the machine may have joined before.

        `starts`: a peer is to run, so a port is looked for that is free. `beside`: what `load_config`
        takes. Raises `UsageError` if the token is not whole.
        """
        self._token: Token | None = None
        if token:
            self._token = read_token(_contents(token[1:]) if token.startswith("@") else token)
        self._path = config_path
        self._data = data
        self._starts = starts
        self._beside = beside
        self._listen: str | None = None

    def load(self, read: Callable[..., PeerConfig]) -> PeerConfig:
        """Return the configuration that `read` finds; a token first makes credentials, if need be."""
        path = existing_config(self._path)
        if self._token is None:
            try:
                return read(path, data=self._data, **self._beside)
            except ConfigError:
                before = None
                with contextlib.suppress(ConfigError, UsageError):
                    data = self._place(path, read, {"cluster": "unknown"})
                    before = joined_before(data / _CREDENTIALS)
                if before is None:
                    raise
            said = _said(before.cluster, before.seeds, before.ephemeral)
            return self._read(path, read, said, data, before.name)
        token = self._token
        said = _said(token.authority.cluster, token.seeds, token.ephemeral)
        data = self._place(path, read, said)
        with alone(data / _CREDENTIALS):
            name = join(token, data / _CREDENTIALS).name
        return self._read(path, read, said, data, name)

    def _place(self, path: Path | None, read: Callable[..., PeerConfig], said: dict[str, str]) -> Path:
        """Return where the data lies, which decides who we are; a file is read for that alone.

        Raises `UsageError` if the file is that of a node that was enrolled.
        """
        said = {"data": str(default_data())} | said
        if path is not None:
            config = read(path, data=self._data, token=said | {"node": "unnamed", "credentials": "/"})
            if config.origin("node").startswith(path.name):
                raise UsageError(
                    f"{path} is the configuration of {config.node}, and a token brings a name of its own: "
                    f"remove `node:` there, or {TOKEN_VARIABLE} from the environment"
                )
            return Path(config.data)
        around = from_environment(os.environ).get("data")
        return Path(self._data or (said["data"] if around is None else around.text)).absolute()

    def _read(
        self, path: Path | None, read: Callable[..., PeerConfig], said: dict[str, str], data: Path, name: str
    ) -> PeerConfig:
        credentials = data / _CREDENTIALS
        if self._starts and "listen" not in from_environment(os.environ):
            # Whoever opens an embedded peer holds the same lock: he must not find the port taken by a trial.
            with alone(credentials):
                said = said | {"listen": self._free_port()}
        return read(path, node=name, data=str(data), credentials=str(credentials), token=said)

    def _free_port(self) -> str:
        """Return where to listen unless told: the usual port, or any if another program has that."""
        if self._listen is None:
            self._listen = f"0.0.0.0:{DEFAULT_PORT}"
            try:
                open_ports(Address.parse(self._listen)).close()
            except OperationFailed:
                self._listen = "0.0.0.0:0"
        return self._listen


def _said(cluster: str, seeds: tuple[str, ...], ephemeral: bool) -> dict[str, str]:
    """Return settings for what nobody set, as they would stand in the environment."""
    said = {"cluster": cluster, "seeds": ",".join(seeds), "ephemeral": "1" if ephemeral else ""}
    return {key: text for key, text in said.items() if text}


def _contents(file: str) -> str:
    try:
        with Path(file).open("rb") as opened:
            return opened.read(_MOST_CHARACTERS).decode("ascii", errors="replace")
    except OSError as error:
        raise UsageError(f"{file} cannot be read ({error.strerror}): it must hold a token") from None
