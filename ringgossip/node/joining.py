"""Load a peer's configuration on a machine that may join, or may have joined, with a token.

node.yaml and the environment apply as for any other peer. The token supplies defaults for
the cluster name, the seeds and `ephemeral`. A token node stores its credentials in its
data folder, and does not need the token again after it has joined. A token that
comes from a file is replaced when a newer, valid one is written there. Nothing else that
happens to that file affects a node that has joined.
"""

import contextlib
import fcntl
import os
import sqlite3
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from ringgossip._base.locations import CREDENTIALS, default_data
from ringgossip._base.log import log
from ringgossip._base.sqlite_errors import sqlite_code
from ringgossip.config import PeerConfig
from ringgossip.config.environment import TOKEN_VARIABLE, existing_config
from ringgossip.errors import ConfigError, OperationFailed, PeerMisbehaved, RinggossipError, UsageError
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.tokens import (
    Joined,
    Orders,
    alone,
    is_token,
    join,
    joined_before,
    read_token,
    token_text,
    why_expired,
)
from ringgossip.net.ports import open_ports

TOKEN_FILE_INTERVAL = 2.0  # seconds between reads of an `@FILE`, at first
_MAX_BACKOFF = 4  # times that interval, while the file has no news

NO_CREDENTIALS = Path("/")  # stands for `credentials:` in a draft
# What a data folder holds of one cluster. The credentials are last: they show that a move is unfinished.
# Replicas of games stay, because their deliveries are symlinks to them.
_OF_THE_CLUSTER = (
    "replicas/models replicas/npz partial published snapshots sidecars delivered bucket https gossip.keys "
    "index.db* credentials"
)


def draft_config(
    read: Callable[..., PeerConfig], path: Path | None, data: str | None, **names: str
) -> PeerConfig:
    """Load the configuration of a node that may have no credentials yet. `names` are further defaults."""
    return read(
        path, data=data, token={"data": str(default_data()), "credentials": str(NO_CREDENTIALS), **names}
    )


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
        `load_config`. Raises `UsageError` if a token that is not in a file is truncated or malformed.
        """
        if token and not is_token(token) and os.path.isfile(token):  # noqa: PTH113 (never raises)
            raise UsageError(f"{token} is a file, not a token: write @{token} to read the token from it")
        self._file = Path(os.path.expanduser(token[1:])).absolute() if token.startswith("@") else None  # noqa: PTH111
        self._token = read_token(token) if token and self._file is None else None
        self.has_token = bool(token)
        self._reported = ""
        self._running: tuple[Path, Joined] | None = None  # the data folder, and who the peer runs as
        self._path = config_path
        self._data = data
        self._starts = starts
        self._beside = beside
        self.moves = False  # whether a token of another cluster is accepted at startup
        self._needs_other_port: bool | None = None
        self._config_had_text = False

    def load(
        self, read: Callable[..., PeerConfig], begun: Callable[[], PeerConfig] | None = None
    ) -> PeerConfig:
        """Load the configuration with `read`. With a token, first create credentials if they are missing.

        `begun` returns the result of a `read` that has already started.
        """
        path = existing_config(self._path)
        self._require_not_emptied(path)
        if self._token is None and self._file is None:
            load = partial(read, path, data=self._data, **self._beside)
        else:
            data, node = self._running = self._running or self._join(self._data_folder(path, read))
            load = partial(read, path, node=node.name, data=str(data), credentials=str(data / CREDENTIALS))
        config = (begun or load)()
        if self._needs_other_port is None:
            self._needs_other_port = self._starts and _is_default_port_taken(config)
        return load(token={"listen": "[::]:0"}) if self._needs_other_port else config

    def _require_not_emptied(self, path: Path | None) -> None:
        """Raise `ConfigError` if the file is blank, and was not at an earlier load.

        A full disk or a failed `... > node.yaml` leaves an empty file. That is valid where the credentials
        supply the required keys, so a reload would stop all deliveries and lift all limits.
        """
        with contextlib.suppress(OSError):  # The loader reports it.
            if path is None or not path.is_file():  # A pipe can be read only once.
                return
            if path.read_bytes().strip():
                self._config_had_text = True
            elif self._config_had_text:
                raise ConfigError(f"{path} is empty: restore it, or write `{{}}` there to use the defaults")

    def _join(self, data: Path) -> tuple[Path, Joined]:
        """Join at startup. A node that has joined before needs nothing from its token file."""
        text = ""
        if self.moves and (before := joined_before(data / CREDENTIALS)):
            text = "" if self._file is None else token_text(self._file)
            if (self._token or read_token(text)).authority.verify(before.certificate) is not None:
                _leave_cluster(data, before.cluster)
        try:
            text = text or ("" if self._file is None else token_text(self._file))  # A pipe is read only once.
            joined = self._take(text, data, lambda: stored_orders(data, self._file is None))
        except RinggossipError as error:
            if self._file is None or (before := joined_before(data / CREDENTIALS)) is None:
                raise
            if not isinstance(error, PeerRuns):
                self._report(error)
            joined = before
        return data, joined

    def _take(self, text: str, data: Path, orders: Callable[[], Orders]) -> Joined:
        with alone(data / CREDENTIALS):
            join(self._token or read_token(text), data / CREDENTIALS, extendable=True, orders=orders)
            joined = joined_before(data / CREDENTIALS)
        if joined is None:
            raise OperationFailed(f"{data / CREDENTIALS} cannot be read: check its disk, and its owner")
        return joined

    def _report(self, error: RinggossipError) -> None:
        if str(error) != self._reported:
            self._reported = str(error)
            log.warning("the token in %s is not used: %s", self._file, error)

    async def new_token(self, orders: Callable[[], Orders]) -> str:
        """Wait for a token in the `@FILE` that replaces ours, write credentials for it, and return its name.

        The caller must then reopen the peer: a new certificate is a new identity on the wire. Anything else
        in the file is logged once and ignored. `orders` returns those that the running peer knows.
        """
        import trio

        if self._file is None:
            await trio.sleep_forever()
        backoff = 1.0
        while True:
            await trio.sleep(TOKEN_FILE_INTERVAL * backoff)
            backoff = min(1.1 * backoff, _MAX_BACKOFF)
            try:
                name = await trio.to_thread.run_sync(self._take_file, orders(), abandon_on_cancel=True)
            except RinggossipError as error:
                self._report(error)
                continue
            if name is not None:
                return name

    def _take_file(self, orders: Orders) -> str | None:
        """Join with the token in the file; return its name if our credentials or our seeds have changed."""
        # The token is needed only once, so the file may be deleted, or have been a pipe.
        if self._file is None or not os.path.isfile(self._file):  # noqa: PTH113 (never raises)
            return None
        text = token_text(self._file)
        if self._running is None or not text.strip():
            return None
        token, (data, before), now = read_token(text), self._running, time.time()
        grant = token.grant
        if (grant, token.seeds) == (before.certificate.grant, before.seeds):
            return None
        if grant != before.certificate.grant and now > (end := orders.end_of(grant)):
            raise UsageError(why_expired(grant.token, end, now))
        joined = self._take(text, data, lambda: orders)
        if joined.certificate.grant != grant:
            raise UsageError(f"{grant.token} is not newer than the token in use")
        self._running = data, joined
        return None if joined == before else grant.token

    def _data_folder(self, path: Path | None, read: Callable[..., PeerConfig]) -> Path:
        """Return the data folder, which determines this node's identity. `path` is read only for that.

        Raises `UsageError` if `path` configures an enrolled node.
        """
        if path is None:
            named = self._data or os.environ.get("RINGGOSSIP_DATA", "").strip()
            return Path(os.path.expanduser(named or default_data())).absolute()  # noqa: PTH111
        config = draft_config(read, path, self._data, cluster="unknown", node="unnamed")
        before = joined_before(config.data / CREDENTIALS)
        if config.origin("node").startswith(path.name) and config.node != (before and before.name):
            raise UsageError(
                f"{path} is the configuration of {config.node}, and a token brings a name of its own: "
                f"remove `node:` there, or {TOKEN_VARIABLE} from the environment"
            )
        return config.data


def _is_default_port_taken(config: PeerConfig) -> bool:
    """Return whether this is a token node without `listen`, whose standard port is in use."""
    if config.origin("listen") != "default" or joined_before(config.credentials) is None:
        return False
    # Probe under the startup lock, so as not to occupy the port just when an embedded peer binds it.
    with alone(config.credentials):
        try:
            open_ports(config.listen).close()
        except OperationFailed:
            return True
    return False


class PeerRuns(OperationFailed):
    """A running peer has the orders, and decides about its token file itself."""


def stored_orders(data: Path, may_be_unknown: bool) -> Orders:
    """Return the orders in the index of a peer that is not running; none if there is no readable index.

    Raises `PeerRuns` if a peer holds the index, unless the orders `may_be_unknown`.
    """
    from ringgossip.protocol.flag_rows import extension_orders, leases
    from ringgossip.storage.index import tables

    try:
        uri = f"{(data / 'index.db').absolute().as_uri()}?mode=rw"
        with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=0)) as index:
            index.execute("PRAGMA locking_mode=EXCLUSIVE")  # as the store does: needs no shared memory
            ders, flags = tables.certificates(index), tables.flags(index)
    except sqlite3.Error as error:
        if sqlite_code(error) == "SQLITE_BUSY" and not may_be_unknown:
            raise PeerRuns(f"a peer runs on {data}") from None
        return Orders()
    revoked = set()
    for der in ders:
        with contextlib.suppress(PeerMisbehaved):
            if (order := NodeCertificate.parse(der)).retires:
                revoked.add(order.name)
    lease_ends = leases(flags)
    return Orders(revoked.__contains__, extension_orders(flags), lambda peer: lease_ends.get(peer, 0))


def _leave_cluster(data: Path, cluster: str) -> None:
    """Move the former cluster's state into a folder of its own. An interrupted call can be repeated."""
    from ringgossip.storage.files.folders import copy_with_times

    former = data / f"former.{cluster}.{int(time.time())}"
    try:
        with (data / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            former.mkdir(mode=0o700)
            if (data / "delivered").exists():  # New ledgers take over the deliveries from there.
                copy_with_times(data / "delivered", data / "delivered.before")
            for path in [path for pattern in _OF_THE_CLUSTER.split() for path in data.glob(pattern)]:
                path.rename(former / path.name)
            (data / "index.db").touch(0o600)  # A missing index would be reported as lost.
            _forward_links((data / "replicas").resolve(), former.resolve())
    except BlockingIOError:
        raise OperationFailed(f"a peer runs on {data}: stop it before you move this machine") from None
    except OSError as error:
        raise OperationFailed(f"cannot move {error.filename} to {former}: {error.strerror}") from None
    log.warning("left %s: its index, models and npz are now in %s", cluster, former)


def _forward_links(replicas: Path, former: Path) -> None:
    """Leave a symlink in place of each moved replica that a delivery links to."""
    from ringgossip.folders.writing.ledger import read_entries

    entries = [entry for file in former.glob("delivered/*.db") for entry in read_entries(file).values()]
    for target in {Path(one.target).resolve() for entry in entries for one in entry.contents if one.target}:
        if target.is_relative_to(replicas) and (moved := former / target.relative_to(replicas)).exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            target.symlink_to(moved)
