"""When a node starts with an expired join token, wait to hear from members whether it was extended."""

import time

import trio

from ringgossip.errors import CredentialsError
from ringgossip.identity.certificate import NodeCertificate, expired
from ringgossip.identity.tokens import why_expired
from ringgossip.protocol.peer import PeerCore

_MIN_WAIT = 2.0  # seconds in which further seeds may still be found, by DNS or in a bucket
_MAX_WAIT = 30.0
_POLL = 0.05


async def await_extension(core: PeerCore, certificate: NodeCertificate) -> None:
    """Return once our certificate is valid; raise `CredentialsError` if no member knows of an extension."""
    started = trio.current_time()
    # Only a node that joined by token has a `grant`. `extended` applies any extension heard of so far,
    # and our lease.
    while certificate.grant is not None and expired(ours := core.query.extended(certificate), time.time()):
        waited = trio.current_time() - started
        if core.query.revocation(certificate) is not None:
            raise CredentialsError(f"{certificate.name} was revoked: join with a new token and data folder")
        if waited > _MAX_WAIT or (waited > _MIN_WAIT and core.query.join_failed()):
            raise CredentialsError(why_expired(certificate.grant.token, ours.not_after, time.time()))
        await trio.sleep(_POLL)
