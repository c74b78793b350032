"""The cluster's `join.token`: read it, and hand it out only if a machine can join with it."""

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

from ringgossip._base.locations import AUTHORITY, JOIN_TOKEN
from ringgossip._base.text import utc_text
from ringgossip.cli.options import local_client
from ringgossip.cli.output import note
from ringgossip.errors import OperationFailed, PeerGone, UsageError

if TYPE_CHECKING:
    from ringgossip.identity.certificate import Grant
    from ringgossip.identity.tokens import Token

_START_TIMEOUT = 60.0  # seconds for which a starting peer may hold its index without answering
_POLL = 0.1


def stored_token(data: Path) -> "Token":
    """Return the token that `start` wrote into this data folder, valid or not. Raises `UsageError`."""
    from ringgossip.identity.tokens import read_token, token_text

    if not os.path.lexists(data / JOIN_TOKEN):
        raise UsageError(
            f"there is no {data / JOIN_TOKEN}: run this on the machine that runs `ringgossip start`, "
            "or make a new token with `ringgossip token DIR`, where DIR is the authority's folder"
        )
    return read_token(token_text(data / JOIN_TOKEN))


def working_token(data: Path) -> "Token":
    """Return the token of this data folder, after replacing it if it was revoked.

    Raises `OperationFailed` if it has expired. Replacing that one would end the membership of the machines
    that have gone on with it, while its peer extends it at the next start.
    """
    from ringgossip.identity.tokens import alone

    stored_token(data)  # The lock would create a missing folder.
    with alone(data):  # Two commands at once must not make two replacements.
        token = stored_token(data)
        is_revoked, end = _state_of(token.grant, data)
        if is_revoked:
            return _replace(token, data)
    if time.time() > end:
        raise OperationFailed(
            f"{token.grant.token} expired on {utc_text(end)}, so no machine can join with it: start the peer "
            "that has the authority, which extends it, or run `ringgossip extend` where the authority is"
        )
    return token


def _state_of(grant: "Grant", data: Path) -> tuple[bool, int]:
    """Return whether a token is revoked, and its end, according to the peer in `data` or to its files."""
    from ringgossip.identity.revocations import revoked_names
    from ringgossip.node.joining import PeerRuns, stored_orders

    deadline = time.monotonic() + _START_TIMEOUT
    while True:
        try:
            with local_client(data) as client:
                state = client.token_state(grant.token)
            return state["revoked"], max(grant.not_after, state["extended_until"])
        except PeerGone:
            pass
        try:
            orders = stored_orders(data, may_be_unknown=False)
            # A machine that was restored from the backup of its keys has no index yet.
            is_revoked = orders.is_revoked(grant.token) or grant.token in revoked_names(data / AUTHORITY)
            return is_revoked, orders.end_of(grant)
        except PeerRuns:
            if time.monotonic() > deadline:
                raise OperationFailed(
                    f"cannot check whether {grant.token} was revoked: the peer on {data} does not answer; "
                    "try again, or restart it"
                ) from None
        time.sleep(_POLL)


def _replace(revoked: "Token", data: Path) -> "Token":
    """Store and return a new token with the same names, rights and seeds."""
    from ringgossip.identity.authority import AUTHORITY_KEY
    from ringgossip.identity.files import PRIVATE, write_atomic
    from ringgossip.identity.tokens import make_token

    grant, authority, file = revoked.grant, data / AUTHORITY, data / JOIN_TOKEN
    if not os.path.lexists(authority / AUTHORITY_KEY):
        raise OperationFailed(
            f"{grant.token} was revoked, and the authority is not on this machine: "
            "make a new token with `ringgossip token DIR`, where DIR is the authority's folder"
        )
    token = make_token(
        authority,
        revoked.names,
        validity=None,
        seeds=revoked.seeds,
        ephemeral=revoked.ephemeral,
        may=grant.may,
        reads=grant.reads,
    )
    try:
        write_atomic(file, f"{token.text()}\n".encode(), PRIVATE, authority)
    except OSError as error:
        raise OperationFailed(
            f"{file} has a revoked token, and cannot be replaced: {error.strerror}"
        ) from None
    note(f"{grant.token} was revoked, so {file} now has a new token with the same rights.")
    return token
