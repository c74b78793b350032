"""Keep the join tokens in the first machine's data folder valid, whichever command or program runs its peer.

These are `join.token`, which `start` writes, and each `join.NAME.token` that `token` or the user adds. The
authority in the same folder signs their extensions. If it is elsewhere, `token_ends` warns in time.
"""

import time
from dataclasses import replace
from pathlib import Path

import trio

from ringgossip._base.locations import AUTHORITY, JOIN_TOKEN, token_copy
from ringgossip._base.log import log
from ringgossip.errors import RinggossipError, UsageError
from ringgossip.identity.authority import AUTHORITY_KEY, DAY, extend_token
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.files import PRIVATE, write_atomic
from ringgossip.identity.tokens import EXTENDED_VALIDITY, read_token, token_text
from ringgossip.node.own_address import own_addresses, routed_addresses
from ringgossip.node.peer import Peer

_CHECK_INTERVAL = 60.0
_MAX_KEPT_SEEDS = 5


class TokenKeeper:
    """Extends each token daily, and keeps this peer's address among its seeds."""

    def __init__(self, peer: Peer, ours: NodeCertificate) -> None:
        self._peer, self._ours = peer, ours
        self._warned: dict[Path, str] = {}

    async def run(self) -> None:
        """Check the tokens for as long as the peer runs."""
        while True:
            await trio.sleep(_CHECK_INTERVAL)
            self.check()

    def check(self) -> None:
        """Bring the tokens up to date, and log each failure once."""
        if self._ours.grant is not None:  # A token node may store the token that it joined with here.
            return
        for file in (*self._peer.data.glob(JOIN_TOKEN), *self._peer.data.glob("join.*.token")):
            try:
                self._keep(file)
            except (RinggossipError, OSError) as error:
                if self._warned.get(file) != str(error):
                    self._warned[file] = str(error)
                    log.warning("%s cannot be kept up to date: %s", file, error)

    def _keep(self, file: Path) -> None:
        peer, token = self._peer, read_token(token_text(file))
        orders, name, authority = peer.orders(), token.grant.token, peer.data / AUTHORITY
        remedy = "delete that file; `ringgossip start` or `ringgossip token` makes a new one"
        if token.authority.verify(self._ours) is not None:
            raise UsageError(f"{name} belongs to another cluster: {remedy}")
        is_copy = file == token_copy(peer.data, name)  # The user hands out another file, not this one.
        if orders.is_revoked(name) and is_copy:
            file.unlink()
            return
        if orders.is_revoked(name):
            raise UsageError(f"{name} was revoked: {remedy}")
        if (
            orders.end_of(token.grant) < time.time() + EXTENDED_VALIDITY - DAY
            and (authority / AUTHORITY_KEY).exists()
        ):
            peer.extend(extend_token(authority, name, EXTENDED_VALIDITY).packed)
        is_offline = not (peer.config.advertise or routed_addresses(peer.address))
        if is_offline and any(seed.endswith(f":{peer.address.port}") for seed in token.seeds):
            return  # The network is not up yet, and the loopback address would help no other machine.
        addresses = tuple(map(str, peer.config.advertise or own_addresses(peer.address)))
        new = [address for address in addresses if address not in token.seeds]
        if new and not is_copy:
            # Keep the seeds that the user may have chosen, with an earlier --advertise or with `token`.
            # Seeds are not signed, so this stays the same token.
            kept = () if peer.config.advertise and file.name == JOIN_TOKEN else token.seeds[:_MAX_KEPT_SEEDS]
            token = replace(token, seeds=tuple(dict.fromkeys(kept + addresses)))
            write_atomic(file, f"{token.text()}\n".encode(), PRIVATE)
            advice = "copy it again to the machines that cannot find this one"
            log.warning("%s has the new address %s: %s", file, new[0], advice)
