"""Keep the join tokens in the first machine's data folder valid, whichever command or program runs its peer.

These are `join.token`, which `start` writes, and each `join.NAME.token` that `token` or the user adds. The
authority in the same folder signs their extensions, and the renewal list that lets their nodes go on if this
machine is lost. Each check begins with the revocations that are stored there (`identity/revocations.py`).
"""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from pathlib import Path

import trio

from ringgossip._base.locations import AUTHORITY, JOIN_TOKEN, token_copy
from ringgossip._base.log import log
from ringgossip.errors import RinggossipError, UsageError
from ringgossip.identity.authority import AUTHORITY_KEY, DAY, extend_token, list_renewals
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.files import PRIVATE, write_atomic
from ringgossip.identity.renewals import MAX_RENEWED_TOKENS
from ringgossip.identity.revocations import REVOCATIONS
from ringgossip.identity.tokens import EXTENDED_VALIDITY, Token, read_token, token_text
from ringgossip.node.peer import Peer
from ringgossip.runtime.own_address import own_addresses, routed_addresses

_CHECK_INTERVAL = 60.0
_MAX_KEPT_SEEDS = 5


class TokenKeeper:
    """Extends each token daily, signs the list of them, and keeps this peer's address among their seeds."""

    def __init__(self, peer: Peer, ours: NodeCertificate) -> None:
        self._peer, self._ours = peer, ours
        self._authority = peer.data / AUTHORITY
        self._warned: dict[Path, str] = {}
        # Compare with our own last list: two peers with the key would outbid each other at every check.
        self._listed = peer.renewals()

    async def run(self) -> None:
        """Check the tokens for as long as the peer runs."""
        while True:
            await trio.sleep(_CHECK_INTERVAL)
            self.check()

    def check(self) -> None:
        """Bring the tokens up to date, and log each failure once."""
        if self._ours.grant is not None:  # A token node may store the token that it joined with here.
            return
        with self._warning_about(self._authority / REVOCATIONS):
            self._peer.sync_revocations()
        tokens: dict[Path, Token] = {}
        for file in (*self._peer.data.glob(JOIN_TOKEN), *sorted(self._peer.data.glob("join.*.token"))):
            with self._warning_about(file):
                if (token := self._read(file)) is not None:
                    tokens[file] = token
                    if address := self._update_seeds(file, token):
                        advice = "copy it again to the machines that cannot find this one"
                        log.warning("%s has the new address %s: %s", file, address, advice)
        with self._warning_about(self._authority):
            if (self._authority / AUTHORITY_KEY).exists():
                self._renew(tokens)

    @contextmanager
    def _warning_about(self, path: Path) -> Iterator[None]:
        try:
            yield
        except (RinggossipError, OSError) as error:
            if self._warned.get(path) != str(error):
                self._warned[path] = str(error)
                log.warning("%s cannot be kept up to date: %s", path, error)

    def _read(self, file: Path) -> Token | None:
        """Return the token in a file; None for a revoked copy, which is deleted. Raises `UsageError`."""
        token = read_token(token_text(file))
        name = token.grant.token
        remedy = "delete that file; `ringgossip start` or `ringgossip token` makes a new one"
        if token.authority.verify(self._ours) is not None:
            raise UsageError(f"{name} belongs to another cluster: {remedy}")
        if not self._peer.orders().is_revoked(name):
            return token
        if file.name == JOIN_TOKEN:
            self._update_seeds(file, token)  # Its replacement gets these seeds.
            raise UsageError(f"{name} was revoked: `ringgossip token` replaces it")
        if not self._is_copy(file, token):
            raise UsageError(f"{name} was revoked: {remedy}")
        file.unlink()
        return None

    def _is_copy(self, file: Path, token: Token) -> bool:
        """Return whether the user hands out another file with this token, and not this one."""
        return file == token_copy(self._peer.data, token.grant.token)

    def _renew(self, tokens: Mapping[Path, Token]) -> None:
        """Extend the tokens that are due, and list all that we could extend."""
        orders = self._peer.orders()
        ends: dict[str, int] = {}
        extensions = []
        for file, token in tokens.items():
            with self._warning_about(file):
                name, end = token.grant.token, orders.end_of(token.grant)
                if end < time.time() + EXTENDED_VALIDITY - DAY:
                    extensions.append(extend_token(self._authority, name, EXTENDED_VALIDITY))
                    end = extensions[-1].not_after
                ends[name] = max(end, ends.get(name, 0))
        # The list goes first. Members take an end that is beyond the list's for the user's own choice.
        self._list(dict(islice(ends.items(), MAX_RENEWED_TOKENS)))
        for extension in extensions:
            self._peer.extend(extension.packed)

    def _list(self, ends: dict[str, int]) -> None:
        """Sign and spread a new renewal list, unless our last one says the same and is not a day old."""
        peer, last, wall = self._peer, self._listed, int(time.time())
        if last is not None and (last.node, last.ends) == (peer.name, ends) and wall < last.signed_at + DAY:
            return
        if (latest := peer.renewals()) is not None:
            wall = max(wall, latest.signed_at + 1)  # Ours must win, even if the clock was set back.
        self._listed = list_renewals(self._authority, peer.name, ends, wall)
        peer.renew(self._listed)

    def _update_seeds(self, file: Path, token: Token) -> str | None:
        """Add this peer's addresses to the token in a file; return one that is new, if any."""
        peer = self._peer
        is_offline = not (peer.config.advertise or routed_addresses(peer.address))
        if is_offline and any(seed.endswith(f":{peer.address.port}") for seed in token.seeds):
            return None  # The network is not up yet, and the loopback address would help no other machine.
        addresses = tuple(map(str, peer.config.advertise or own_addresses(peer.address)))
        new = [address for address in addresses if address not in token.seeds]
        if new and not self._is_copy(file, token):
            # Keep the seeds that the user may have chosen, with an earlier --advertise or with `token`.
            # Seeds are not signed, so this stays the same token.
            kept = () if peer.config.advertise and file.name == JOIN_TOKEN else token.seeds[:_MAX_KEPT_SEEDS]
            token = replace(token, seeds=tuple(dict.fromkeys(kept + addresses)))
            write_atomic(file, f"{token.text()}\n".encode(), PRIVATE)
            return new[0]
        return None
