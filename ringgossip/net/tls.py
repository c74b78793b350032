"""TLS connections between members: the stream, and the handshake that authenticates the peer.

The stream is a non-blocking `ssl.SSLSocket` that trio waits on. Bodies are decrypted straight into their
buffers, with no copy through Python's memory BIOs. One task receives and one sends. Measured: 1.85 GB/s at
0.48 CPU s/GB, against 0.85 and 1.0 with `trio.SSLStream`.

The handshake has two steps: mutual TLS, then proof of a shared gossip key. Both have a timeout, and no
message reaches the core before both succeed. A client that does not know the cluster is shown no certificate
(`identity/credentials.py`). Refusal reasons are written for the log: what is wrong, and what to do on which
side.
"""

import contextlib
import secrets
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from ringgossip._base.processes import close_in_children
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate, expired
from ringgossip.identity.credentials import (
    ALPN,
    Credentials,
    is_known,
    rejected_server_name,
    server_name,
    why_out_of_date,
    why_refused,
)
from ringgossip.identity.extension import Extension, extended
from ringgossip.identity.web import WebIdentity
from ringgossip.net.path import handshake_lost_packets
from ringgossip.net.tcp import tune
from ringgossip.wire.codec import MAX_FRAME_BYTES, FrameReader, UnknownMessage, decode, encode, pack_frame
from ringgossip.wire.messages import Extensions, Message, OutOfDate
from ringgossip.wire.proof import NONCE_BYTES, KeyHandshake, KeysUnknown, NoSharedKey

# --- the stream ----------------------------------------------------------------------------

# Bytes transferred without blocking after which we yield to other tasks.
_TURN = 1 << 20
# Seconds before retrying when OpenSSL needs to write during a read, or to read during a write. That happens
# only in a TLS key update, which the task for the other direction completes.
_REKEY_PAUSE = 0.005


def _call_openssl[*Arguments, T](operation: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Call a method of an `SSLSocket`, so that its failure affects no other connection.

    When a peer vanishes, `ssl` raises `BrokenPipeError`, but leaves that error in OpenSSL's queue for this
    thread (CPython issue 148594). Reads on healthy links then raise it too, instead of waiting. Closing those
    links does the same to their peers, until the whole cluster is only busy with handshakes.
    """
    try:
        return operation(*arguments)
    except ssl.SSLError:
        raise
    except OSError:
        # Python has no `ERR_clear_error`, but empties the queue whenever it raises an `SSLError`.
        with contextlib.suppress(ssl.SSLError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")
        raise


class TlsStream:
    """One TLS connection. `receive_into` and `send_all` may be awaited by one task each."""

    def __init__(
        self, sock: socket.socket, context: ssl.SSLContext, server: bool, server_name: str | None = None
    ) -> None:
        tune(sock)
        self.socket = context.wrap_socket(
            sock,
            server_side=server,
            do_handshake_on_connect=False,
            suppress_ragged_eofs=True,
            server_hostname=server_name,
        )
        close_in_children(self.socket)
        self._received = 0
        self._sent = 0
        self.rested = False  # Whether the last receive had to wait for data.

    async def handshake(self) -> None:
        """Complete the handshake; raises `ssl.SSLError` and `OSError`."""
        while True:
            try:
                _call_openssl(self.socket.do_handshake)
                return
            except ssl.SSLWantReadError:
                await trio.lowlevel.wait_readable(self.socket)
            except ssl.SSLWantWriteError:
                await trio.lowlevel.wait_writable(self.socket)

    async def receive_into(self, buffer: memoryview) -> int:
        """Receive at least one byte and return how many; 0 at the end of the stream."""
        self.rested = False
        while True:
            try:
                count = _call_openssl(self.socket.recv_into, buffer)
            except ssl.SSLWantReadError:
                self._received = 0
                self.rested = True
                await trio.lowlevel.wait_readable(self.socket)
            except ssl.SSLWantWriteError:
                await trio.sleep(_REKEY_PAUSE)
            else:
                self._received += count
                if self._received >= _TURN:
                    self._received = 0
                    await trio.lowlevel.checkpoint()
                return count

    async def receive_all_into(self, buffer: memoryview) -> int:
        """Fill `buffer` and return its length, or less if the stream ends."""
        sock = self.socket
        done = 0
        while done < len(buffer):
            try:
                count = _call_openssl(sock.recv_into, buffer[done:])
            except ssl.SSLWantReadError:
                self._received = 0
                await trio.lowlevel.wait_readable(sock)
                continue
            except ssl.SSLWantWriteError:
                await trio.sleep(_REKEY_PAUSE)
                continue
            if not count:
                break
            done += count
            self._received += count
            if self._received >= _TURN:
                self._received = 0
                await trio.lowlevel.checkpoint()
        return done

    async def send_all(self, data: bytes | memoryview) -> None:
        """Hand all bytes to the kernel."""
        rest = memoryview(data)
        while rest:
            try:
                count = _call_openssl(self.socket.send, rest)
            except ssl.SSLWantWriteError:
                self._sent = 0
                await trio.lowlevel.wait_writable(self.socket)
            except ssl.SSLWantReadError:
                await trio.sleep(_REKEY_PAUSE)
            else:
                rest = rest[count:]
                self._sent += count
                if self._sent >= _TURN:
                    self._sent = 0
                    await trio.lowlevel.checkpoint()

    def send_some(self, data: bytes) -> int:
        """Send what the kernel accepts at once and return its length; `send_all` reports any error."""
        try:
            return _call_openssl(self.socket.send, data)
        except OSError:
            return 0

    def send_close_notify(self) -> None:
        """Send the TLS close_notify alert if that does not block, to mark a deliberate close."""
        try:
            _call_openssl(self.socket.unwrap)
        except OSError, ValueError:
            pass  # We do not wait for the peer's alert, and the connection may already be gone.

    async def end_refused(self) -> None:
        """Drain the connection, so that the peer can read why its certificate was refused.

        Closing with unread data would make the kernel send a reset, which is all that the peer would see.
        """
        with trio.move_on_after(_DRAIN_SECONDS), contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_WR)  # After this, `recv` bypasses TLS.
            while True:
                try:
                    if not self.socket.recv(4096):
                        return
                except BlockingIOError:
                    await trio.lowlevel.wait_readable(self.socket)

    def close(self) -> None:
        """Close the socket at once."""
        trio.lowlevel.notify_closing(self.socket)
        self.socket.close()


# --- the handshake -------------------------------------------------------------------------

HANDSHAKE_TIMEOUT = 5.0
_DRAIN_SECONDS = 1.0  # seconds for a refused peer to read the alert
_MAX_HANDSHAKE_FRAME = 1024  # frame size limit in bytes until the peer is authenticated


@dataclass(frozen=True, slots=True)
class Refused:
    """Why no link was established; `stranger` if one side does not accept the other as a member.

    `foreign`: the host that answered is not a usable member, so another route may still reach one.
    `lost_packets`: the handshake timed out with packets missing, as in a path MTU black hole.
    """

    reason: str
    stranger: bool
    keyless: str = ""  # the name or address of a peer that shares no gossip key with us
    foreign: bool = False
    lost_packets: bool = False


@dataclass(slots=True)
class Verified:
    """An authenticated connection, with the data already received on it."""

    stream: TlsStream
    reader: FrameReader
    certificate: NodeCertificate
    extension: Extension | None = None  # the signed extension of its join token that the peer presented


Wants = Callable[[PeerId], bool]  # whether we want a link to the peer that has answered


def _any_peer(peer: PeerId) -> bool:
    return True


class Handshaker:
    """Performs the handshake on dialled and accepted connections."""

    def __init__(
        self,
        credentials: Credentials,
        extension_of: Callable[[NodeCertificate], Extension | None] = lambda certificate: None,
        in_force: Callable[[NodeCertificate], NodeCertificate] = lambda certificate: certificate,
    ) -> None:
        """`extension_of` returns the signed extension of a certificate's join token, if we know of one.

        `in_force` returns a certificate with the end that our extensions and leases give it.
        """
        self._in_force = in_force
        self._credentials = credentials
        self._extension_of = extension_of
        credentials.ssl_context(server=True).sni_callback = self._check_name

    def _check_name(self, tls: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> int | None:
        """Check the SNI name before OpenSSL responds; a returned alert code aborts the handshake."""
        if not is_known(name, self._credentials.name_key, time.time()):
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        return None

    async def run_handshake(
        self, sock: socket.socket, address: Address, server: bool, wants: Wants = _any_peer
    ) -> Verified | Refused:
        """Return the authenticated connection, or close `sock` and return why it was refused.

        `address` is the peer's address, for the log. A peer that `wants` rejects is refused before the
        handshake is complete, because it would then close the link that it already has with us.
        """
        opened = await self._open(sock, address, server, self._credentials.ssl_context(server), wants)
        assert not isinstance(opened, TlsStream)
        return opened

    async def receive(
        self, sock: socket.socket, address: Address, context: ssl.SSLContext
    ) -> Verified | Refused | TlsStream:
        """Like `run_handshake`, on the HTTPS port: for an HTTP client, return its stream.

        `context` serves HTTP clients, and switches to the members' context for members.
        """
        return await self._open(sock, address, True, context, _any_peer)

    async def _open(
        self, sock: socket.socket, address: Address, server: bool, context: ssl.SSLContext, wants: Wants
    ) -> Verified | Refused | TlsStream:
        try:
            name = None if server else server_name(self._credentials.name_key, time.time())
            stream = TlsStream(sock, context, server, name)
        except (OSError, ValueError) as error:
            sock.close()
            return Refused(why_refused(error), stranger=False)
        verified: Verified | Refused | TlsStream | None = None
        try:
            verified = await self._handshake_tls(stream, address)
            # On the HTTPS port, drain before closing: a TCP reset would hide our TLS alert from the client.
            if isinstance(verified, Refused) and context is not self._credentials.ssl_context(server):
                await stream.end_refused()
            if isinstance(verified, Verified) and not wants(verified.certificate.peer_id):
                verified = Refused(f"{verified.certificate.name} answered there", stranger=False)
            if isinstance(verified, Verified):
                verified = await self._exchange_proofs(verified, server)
            return verified
        finally:
            if not isinstance(verified, Verified | TlsStream):
                stream.close()

    async def _handshake_tls(self, stream: TlsStream, address: Address) -> Verified | Refused | TlsStream:
        members_only = stream.socket.context in map(self._credentials.ssl_context, (False, True))
        try:
            with trio.fail_after(HANDSHAKE_TIMEOUT):
                await stream.handshake()
            if not members_only and stream.socket.selected_alpn_protocol() != ALPN:
                return stream
            certificate = self._credentials.peer_certificate(stream.socket)
        except trio.TooSlowError:
            lost = handshake_lost_packets(stream.socket)
            return Refused("it did not complete the TLS handshake in time", stranger=False, lost_packets=lost)
        except PeerMisbehaved as error:
            return Refused(str(error), stranger=True, foreign=True)
        except OSError as error:
            where = str(address) if rejected_server_name(error) else ""
            foreign = bool(where) or isinstance(error, ssl.SSLCertVerificationError)
            return Refused(why_refused(error), _is_verdict(error), keyless=where, foreign=foreign)
        return Verified(stream, FrameReader(_MAX_HANDSHAKE_FRAME), certificate)

    async def _exchange_proofs(self, verified: Verified, server: bool) -> Verified | Refused:
        """Check the dates of the peer's certificate, and prove to each other that we share a gossip key.

        In TLS 1.3 the client finishes before the server has checked its certificate, so the server's reply to
        the offer also confirms that the certificate was accepted.
        """
        ours, theirs = self._credentials.certificate, verified.certificate
        nonce = secrets.token_bytes(NONCE_BYTES)
        cluster, keys = self._credentials.cluster, self._credentials.keys_with(theirs)
        talk = KeyHandshake(cluster, keys, ours.der, theirs.der, nonce)
        try:
            with trio.fail_after(HANDSHAKE_TIMEOUT):
                if expired(ours, time.time()) and (extension := self._extension_of(ours)) is not None:
                    await _say(verified, Extensions((extension.packed,)))
                if server:
                    await _say(verified, talk.prove(await self._hear_first(verified)))
                    talk.check(await _hear(verified))
                else:
                    await _say(verified, talk.offer())
                    await _say(verified, talk.answer(await self._hear_first(verified)))
        except _OutOfDate as error:
            return Refused(str(error), stranger=True, foreign=True)
        except NoSharedKey:
            with trio.move_on_after(HANDSHAKE_TIMEOUT):
                await _part(verified, KeysUnknown())
            return Refused(_keyless(theirs.name, server), stranger=True, keyless=theirs.name)
        except trio.TooSlowError:
            lost = handshake_lost_packets(verified.stream.socket)
            return Refused("it said nothing after the TLS handshake", stranger=False, lost_packets=lost)
        except PeerMisbehaved as error:
            return Refused(str(error), stranger=True)
        except _Ended:
            return Refused("it closed the link during the handshake", stranger=False)
        except OSError as error:
            return Refused(why_refused(error), _is_verdict(error))
        verified.reader.limit = MAX_FRAME_BYTES
        return verified

    async def _hear_first(self, verified: Verified) -> Message:
        """Return the peer's first message after any token extension, and check its certificate's dates."""
        try:
            message = await _hear(verified)
            if isinstance(message, Extensions) and len(message.orders) == 1:
                verified.extension = self._credentials.read_extension(message.orders[0])
                message = await _hear(verified)
        except PeerMisbehaved:
            if (reason := self._why_out_of_date(verified)) is None:
                raise
            raise _OutOfDate(reason) from None
        if (reason := self._why_out_of_date(verified)) is not None:
            await _part(verified, OutOfDate())
            raise _OutOfDate(reason)
        return message

    def _why_out_of_date(self, verified: Verified) -> str | None:
        certificate = self._in_force(verified.certificate)
        return why_out_of_date(extended(certificate, verified.extension), time.time())


class _OutOfDate(Exception):
    """The peer's certificate has expired, or is not valid yet."""


class _Ended(Exception):
    """The other side closed the connection."""


async def _part(verified: Verified, reason: KeysUnknown | OutOfDate) -> None:
    """Send the peer the reason why the connection ends."""
    try:
        await _say(verified, reason)
        verified.stream.send_close_notify()
    except OSError:
        pass  # The peer already knows, or is gone.


async def _say(verified: Verified, message: Message) -> None:
    await verified.stream.send_all(pack_frame(encode(message)))


async def _hear(verified: Verified) -> Message:
    reader = verified.reader
    while (frame := reader.next_frame()) is None:
        count = await verified.stream.receive_into(reader.writable())
        if not count:
            raise _Ended
        reader.received(count)
    message = decode(frame)
    if isinstance(message, UnknownMessage):
        raise PeerMisbehaved("sent an unknown first message")
    if isinstance(message, OutOfDate):
        raise PeerMisbehaved(
            "it says that our certificate has expired, or is not valid yet (is a clock wrong?)"
        )
    return message


def _keyless(name: str, server: bool) -> str:
    """Return the log message for a missing shared key, on the accepting (`server`) or dialling side."""
    if server:
        return (
            f"{name!r} has a certificate of this cluster, but none of our gossip keys: copy gossip.keys from "
            "the credentials of a healthy node to that node, and restart it"
        )
    return (
        f"{name!r} accepts none of our gossip keys: copy gossip.keys from the credentials of a healthy "
        "node to this one, and restart this peer"
    )


def _is_verdict(error: OSError) -> bool:
    """Return whether the error is a TLS rejection, rather than a closed connection."""
    return isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError)


# --- the HTTPS port ---------------------------------------------------------------------------
# This port serves links to members, and pages and files to all other clients.
#
# As on the peer port, a member shows through the SNI name that it knows the cluster, and gets the node's
# certificate. Other clients get the certificate for browsers, and speak HTTP.

Serve = Callable[[TlsStream, Address], Awaitable[None]]


class HttpsPort:
    """The HTTPS listening socket, with its TLS context and HTTP handler."""

    def __init__(self, sock: socket.socket, host: str, web: WebIdentity, credentials: Credentials) -> None:
        self.sock = sock
        self.address = Address(host, sock.getsockname()[1])
        self.token = web.token
        self.context = web.context
        self._credentials = credentials
        self.serve: Serve | None = None  # the HTTP handler; with None, only links are accepted
        web.context.sni_callback = self._choose

    def member(self, stream: TlsStream) -> NodeCertificate | None:
        """Return an HTTP client's member certificate, or None if it sent none.

        The caller must check its dates. Raises `PeerMisbehaved`.
        """
        der = stream.socket.getpeercert(binary_form=True)
        return self._credentials.member_certificate(der) if der else None

    async def welcome(self, stream: TlsStream, address: Address) -> None:
        """Serve an HTTP client, then close the stream."""
        try:
            if self.serve is not None:
                await self.serve(stream, address)
                stream.send_close_notify()
        finally:
            stream.close()

    def _choose(self, tls: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> None:
        """Switch to the peer port's TLS context if the SNI name shows that the client is a member."""
        if is_known(name, self._credentials.name_key, time.time()):
            tls.context = self._credentials.ssl_context(server=True)
