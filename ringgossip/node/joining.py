"""Load a peer's configuration on a machine that may join, or may have joined, with a token.

node.yaml and the environment apply as for any other peer. The token supplies defaults for
the cluster name, the seeds and `ephemeral`. A token node stores its credentials in its
data folder, and does not need the token again after it has joined. A token that
comes from a file is replaced when a newer one is written there.
"""

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path

from ringgossip._base.locations import default_data
from ringgossip._base.log import log
from ringgossip.config import DEFAULT_PORT, PeerConfig
from ringgossip.config.environment import TOKEN_VARIABLE, existing_config, from_environment
from ringgossip.errors import ConfigError, OperationFailed, RinggossipError, UsageError
from ringgossip.identity import Address
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.tokens import Token, alone, is_token, join, joined_before, read_token, why_expired
from ringgossip.net.ports import open_ports

TOKEN_FILE_INTERVAL = 2.0  # seconds between reads of an `@FILE`

_CREDENTIALS = "credentials"  # subfolder of the data folder
_MAX_TOKEN_BYTES = 1 << 16


class Joining:
    """Loads and reloads one machine's configuration, joining with a token if one is given."""

    def __init__(
        self,
        token: str,
        config_path: Path | None = None,
        data: str | None = None,
        *,
        starts: bool = True,
        **beside: str | None,
    ) -> None:
        """`token` is a token, `@FILE`, or empty to reuse the credentials of an earlier join, if any.

        `starts` means that a peer will be started, so a free port is chosen. `beside` is passed to
        `load_config`. Raises `UsageError` if the token is truncated or malformed.
        """
        if token and not is_token(token) and os.path.isfile(token):  # noqa: PTH113 (never raises)
            raise UsageError(f"{token} is a file, not a token: write @{token} to read the token from it")
        self._file = Path(token[1:]).absolute() if token.startswith("@") else None
        self._text = token if self._file is None else _contents(token[1:])
        self._token: Token | None = read_token(self._text) if token else None
        self._running: tuple[Path, NodeCertificate] | None = None  # the credentials that the peer uses
        self._path = config_path
        self._data = data
        self._starts = starts
        self._beside = beside
        self._listen: str | None = None

    def load(self, read: Callable[..., PeerConfig]) -> PeerConfig:
        """Load the configuration with `read`. With a token, first create credentials if they are missing."""
        path = existing_config(self._path)
        if self._token is None:
            try:
                return read(path, data=self._data, **self._beside)
            except ConfigError:
                before = None
                with contextlib.suppress(ConfigError, UsageError):
                    data = self._data_folder(path, read, {"cluster": "unknown"})
                    before = joined_before(data / _CREDENTIALS)
                if before is None:
                    raise
            defaults = _token_defaults(before.cluster, before.seeds, before.ephemeral)
            return self._read(path, read, defaults, data, before.name)
        token = self._token
        defaults = _token_defaults(token.authority.cluster, token.seeds, token.ephemeral)
        data = self._data_folder(path, read, defaults)
        with alone(data / _CREDENTIALS):
            certificate = join(token, data / _CREDENTIALS, extendable=True)
        self._running = self._running or (data / _CREDENTIALS, certificate)
        return self._read(path, read, defaults, data, certificate.name)

    async def new_token(self) -> str:
        """Wait for a newer token in the `@FILE`, write credentials for it, and return its name.

        The caller must then reopen the peer: a new certificate is a new identity on the wire. Anything else
        in the file is logged once and ignored.
        """
        import trio

        if self._file is None:
            await trio.sleep_forever()
        reported = ""
        while True:
            await trio.sleep(TOKEN_FILE_INTERVAL)
            try:
                name = await trio.to_thread.run_sync(self._take_token, abandon_on_cancel=True)
            except RinggossipError as error:
                if reported != (reported := str(error)):
                    log.warning("the token in %s is not used: %s", self._file, error)
                continue
            if name is not None:
                return name

    def _take_token(self) -> str | None:
        """Join with the token in the file if it has changed; return its name if the credentials are new."""
        # The token is needed only once, so the file may be deleted, or have been a pipe.
        if self._file is None or not os.path.isfile(self._file):  # noqa: PTH113 (never raises)
            return None
        text = _contents(str(self._file))
        if self._running is None or text == self._text or not text.strip():
            return None
        token, (folder, before) = read_token(text), self._running
        grant = token.grant
        if grant != before.grant and time.time() > grant.not_after:
            raise UsageError(why_expired(grant.token, grant.not_after, time.time()))
        with alone(folder):
            certificate = join(token, folder, extendable=True)
        if certificate.grant != grant:
            raise UsageError(f"{grant.token} is not newer than the token in use")
        self._text, self._token, self._running = text, token, (folder, certificate)
        return None if certificate == before else grant.token

    def _data_folder(
        self, path: Path | None, read: Callable[..., PeerConfig], defaults: dict[str, str]
    ) -> Path:
        """Return the data folder, which determines this node's identity. `path` is read only for that.

        Raises `UsageError` if `path` configures an enrolled node.
        """
        defaults = {"data": str(default_data())} | defaults
        if path is not None:
            config = read(path, data=self._data, token=defaults | {"node": "unnamed", "credentials": "/"})
            if config.origin("node").startswith(path.name):
                raise UsageError(
                    f"{path} is the configuration of {config.node}, and a token brings a name of its own: "
                    f"remove `node:` there, or {TOKEN_VARIABLE} from the environment"
                )
            return Path(config.data)
        around = from_environment(os.environ).get("data")
        return Path(self._data or (defaults["data"] if around is None else around.text)).absolute()

    def _read(
        self,
        path: Path | None,
        read: Callable[..., PeerConfig],
        defaults: dict[str, str],
        data: Path,
        name: str,
    ) -> PeerConfig:
        credentials = data / _CREDENTIALS
        if self._starts and "listen" not in from_environment(os.environ):
            # Probe the port under the startup lock, so that the probe cannot occupy the port just when an
            # embedded peer binds it.
            with alone(credentials):
                defaults = defaults | {"listen": self._free_port()}
        return read(path, node=name, data=str(data), credentials=str(credentials), token=defaults)

    def _free_port(self) -> str:
        """Return the default listen address: the standard port, or port 0 if that one is in use."""
        if self._listen is None:
            self._listen = f"0.0.0.0:{DEFAULT_PORT}"
            try:
                open_ports(Address.parse(self._listen)).close()
            except OperationFailed:
                self._listen = "0.0.0.0:0"
        return self._listen


def _token_defaults(cluster: str, seeds: tuple[str, ...], ephemeral: bool) -> dict[str, str]:
    """Return the defaults that a token supplies, formatted like environment values."""
    defaults = {"cluster": cluster, "seeds": ",".join(seeds), "ephemeral": "1" if ephemeral else ""}
    return {key: text for key, text in defaults.items() if text}


def _contents(file: str) -> str:
    try:
        with Path(file).open("rb") as opened:
            return opened.read(_MAX_TOKEN_BYTES).decode("ascii", errors="replace")
    except OSError as error:
        raise UsageError(f"{file} cannot be read ({error.strerror}): it must hold a token") from None
