"""TLS connections between members: the stream, and the handshake that verifies who is at the other end.

The stream is a non-blocking `ssl.SSLSocket` for which trio waits: bodies are decrypted
straight into their buffers, and nothing is copied through Python's memory BIOs.
One task receives, one sends. Measured: 1.85 GB/s at 0.48 CPU s/GB, against 0.85
and 1.0 with `trio.SSLStream`.

The handshake has two steps: TLS with certificates, then the gossip key. Both take a bounded
time, and nothing that is said before their end reaches the core. Who does not know the cluster
sees no certificate (`identity/credentials.py`). Reasons for a refusal are
written for a person who reads the log: what is wrong, and what to do about it on which side.
"""

import contextlib
import secrets
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.credentials import (
    ALPN,
    Credentials,
    is_known,
    rejected_server_name,
    server_name,
    why_refused,
)
from ringgossip.identity.web import WebIdentity
from ringgossip.net.path import handshake_lost_packets
from ringgossip.net.tcp import tune
from ringgossip.processes import close_in_children
from ringgossip.wire.codec import MAX_FRAME_BYTES, FrameReader, UnknownMessage, decode, encode, pack_frame
from ringgossip.wire.messages import Message
from ringgossip.wire.proof import NONCE_BYTES, KeyHandshake, KeysUnknown, NoSharedKey

# --- the stream ----------------------------------------------------------------------------

# So many bytes may pass without waiting before other tasks get their turn.
_TURN = 1 << 20
# Both happen only while OpenSSL changes keys, when the other task is about to resolve it.
_OTHER_WAY = 0.005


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
        self.rested = False  # what was received last had to be waited for

    async def handshake(self) -> None:
        """Complete the handshake; raises `ssl.SSLError` and `OSError`."""
        while True:
            try:
                self.socket.do_handshake()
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
                count = self.socket.recv_into(buffer)
            except ssl.SSLWantReadError:
                self._received = 0
                self.rested = True
                await trio.lowlevel.wait_readable(self.socket)
            except ssl.SSLWantWriteError:
                await trio.sleep(_OTHER_WAY)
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
                count = sock.recv_into(buffer[done:])
            except ssl.SSLWantReadError:
                self._received = 0
                await trio.lowlevel.wait_readable(sock)
                continue
            except ssl.SSLWantWriteError:
                await trio.sleep(_OTHER_WAY)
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
                count = self.socket.send(rest)
            except ssl.SSLWantWriteError:
                self._sent = 0
                await trio.lowlevel.wait_writable(self.socket)
            except ssl.SSLWantReadError:
                await trio.sleep(_OTHER_WAY)
            else:
                rest = rest[count:]
                self._sent += count
                if self._sent >= _TURN:
                    self._sent = 0
                    await trio.lowlevel.checkpoint()

    def send_some(self, data: bytes) -> int:
        """Hand over what the kernel takes at once, and return how much that is; errors are for `send_all`."""
        try:
            return self.socket.send(data)
        except OSError:
            return 0

    def send_close_notify(self) -> None:
        """Send the closing alert if the kernel takes it at once: then the end is no accident."""
        try:
            self.socket.unwrap()
        except (OSError, ValueError):
            pass  # Wants to hear the other side's alert too, or the connection is gone: nothing to be done.

    async def end_refused(self) -> None:
        """Let the other side read why its certificate was refused.

        If we closed with something unread, the kernel would reset the connection, and it would see only that.
        """
        with trio.move_on_after(_LAST_WORDS), contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_WR)  # From now on `recv` is that of the plain socket.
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
_LAST_WORDS = 1.0  # seconds in which whoever is refused may hear it
_MAX_HANDSHAKE_FRAME = 1024  # bytes of a frame, until the other side has proven itself


@dataclass(frozen=True, slots=True)
class Refused:
    """Why there is no link; `stranger` if one side does not accept the other as a member.

    `foreign`: whoever answers there is of no use to us, so another way may lead to a member.
    `lost_packets`: the handshake timed out with packets missing, as in a path MTU black hole.
    """

    reason: str
    stranger: bool
    keyless: str = ""  # who shares no gossip key with us: a node of our cluster, or where it answers
    foreign: bool = False
    lost_packets: bool = False


@dataclass(frozen=True, slots=True)
class Verified:
    """A verified connection, and what of its stream was received already."""

    stream: TlsStream
    reader: FrameReader
    certificate: NodeCertificate


class Handshaker:
    """Does the handshake on connections that we dialled or accepted."""

    def __init__(self, credentials: Credentials, hides_names: Callable[[], bool]) -> None:
        """`hides_names`: whether our certificate is for those only who know the cluster."""
        self._credentials = credentials
        self._hides_names = hides_names
        credentials.ssl_context(server=True).sni_callback = self._check_name

    def _check_name(self, tls: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> int | None:
        """Called by OpenSSL before it answers anything; a number ends the handshake with that alert."""
        if self._hides_names() and not is_known(name, self._credentials.name_key, time.time()):
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        return None

    async def run_handshake(self, sock: socket.socket, address: Address, server: bool) -> Verified | Refused:
        """Return the verified connection, or why it was refused; `sock` is closed then.

        `address` is where the other side is, for the log.
        """
        opened = await self._open(sock, address, server, self._credentials.ssl_context(server))
        assert not isinstance(opened, TlsStream)
        return opened

    async def receive(
        self, sock: socket.socket, address: Address, context: ssl.SSLContext
    ) -> Verified | Refused | TlsStream:
        """Do the same where others are welcome too: return the stream of somebody who speaks HTTP.

        `context` answers to them, and to members as ours does.
        """
        return await self._open(sock, address, True, context)

    async def _open(
        self, sock: socket.socket, address: Address, server: bool, context: ssl.SSLContext
    ) -> Verified | Refused | TlsStream:
        try:
            name = None if server else server_name(self._credentials.name_key, time.time())
            stream = TlsStream(sock, context, server, name)
        except (OSError, ValueError) as error:
            sock.close()
            return Refused(self._why(error), stranger=False)
        verified: Verified | Refused | TlsStream | None = None
        try:
            verified = await self._handshake_tls(stream, address)
            if isinstance(verified, Refused) and context is not self._credentials.ssl_context(server):
                await stream.end_refused()
            if isinstance(verified, Verified):
                verified = await self._exchange_proofs(verified, server)
            return verified
        finally:
            if not isinstance(verified, Verified | TlsStream):
                stream.close()

    def _why(self, error: Exception) -> str:
        return why_refused(error, self._credentials.certificate.grant is not None)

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
            place = str(address) if rejected_server_name(error) else ""
            foreign = bool(place) or isinstance(error, ssl.SSLCertVerificationError)
            return Refused(self._why(error), _is_verdict(error), keyless=place, foreign=foreign)
        return Verified(stream, FrameReader(_MAX_HANDSHAKE_FRAME), certificate)

    async def _exchange_proofs(self, verified: Verified, server: bool) -> Verified | Refused:
        """Prove a shared gossip key to each other.

        In TLS 1.3 the dialling side is done before the other has looked at its
        certificate; whoever answers the offer has accepted it.
        """
        ours, theirs = self._credentials.certificate, verified.certificate
        nonce = secrets.token_bytes(NONCE_BYTES)
        cluster, keys = self._credentials.cluster, self._credentials.keys_with(theirs)
        talk = KeyHandshake(cluster, keys, ours.der, theirs.der, nonce)
        try:
            with trio.fail_after(HANDSHAKE_TIMEOUT):
                if server:
                    await _say(verified, talk.prove(await _hear(verified)))
                    talk.check(await _hear(verified))
                else:
                    await _say(verified, talk.offer())
                    await _say(verified, talk.answer(await _hear(verified)))
        except NoSharedKey:
            with trio.move_on_after(HANDSHAKE_TIMEOUT):
                await _part(verified)
            return Refused(_keyless(theirs.name, server), stranger=True, keyless=theirs.name)
        except trio.TooSlowError:
            lost = handshake_lost_packets(verified.stream.socket)
            return Refused("it said nothing after the TLS handshake", stranger=False, lost_packets=lost)
        except PeerMisbehaved as error:
            return Refused(str(error), stranger=True)
        except _Ended:
            return Refused("it closed the link before its first word", stranger=False)
        except OSError as error:
            return Refused(self._why(error), _is_verdict(error))
        verified.reader.limit = MAX_FRAME_BYTES
        return verified


class _Ended(Exception):
    """The other side closed the connection."""


async def _part(verified: Verified) -> None:
    """Say why this ends."""
    try:
        await _say(verified, KeysUnknown())
        verified.stream.send_close_notify()
    except OSError:
        pass  # It knows already, or is gone.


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
        raise PeerMisbehaved("began with a message that is not known here")
    return message


def _keyless(name: str, server: bool) -> str:
    """Return why, for the log of whoever refuses (`server`), or is refused."""
    if server:
        return (
            f"{name!r} has a certificate of this cluster, but none of our gossip keys: copy gossip.keys from "
            "the credentials of a node that is well to its own, and restart it"
        )
    return (
        f"{name!r} accepts none of our gossip keys: copy gossip.keys from the credentials of a node that is "
        "well to ours, and restart this peer"
    )


def _is_verdict(error: OSError) -> bool:
    """Tell whether TLS judged the other side, rather than the connection having ended."""
    return isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError)


# --- the HTTPS port ---------------------------------------------------------------------------
#
# Members find a link there, everybody else pages and files.
#
# A member shows by the server name that it knows the cluster, as on the peer port, and then meets the node's
# certificate. Others meet the certificate for browsers, and speak HTTP.

Serve = Callable[[TlsStream, Address], Awaitable[None]]


class HttpsPort:
    """A listening socket, and who is served there."""

    def __init__(self, sock: socket.socket, host: str, web: WebIdentity, credentials: Credentials) -> None:
        self.sock = sock
        self.address = Address(host, sock.getsockname()[1])
        self.token = web.token
        self.context = web.context
        self._credentials = credentials
        self.serve: Serve | None = None  # whoever speaks HTTP; nobody: only links are accepted
        web.context.sni_callback = self._choose

    def member(self, stream: TlsStream) -> NodeCertificate | None:
        """Return which member speaks HTTP here, None if no certificate was shown; raises `PeerMisbehaved`."""
        der = stream.socket.getpeercert(binary_form=True)
        return self._credentials.member_certificate(der) if der else None

    async def welcome(self, stream: TlsStream, address: Address) -> None:
        """Serve somebody who speaks HTTP, and close the stream in the end."""
        try:
            if self.serve is not None:
                await self.serve(stream, address)
                stream.send_close_notify()
        finally:
            stream.close()

    def _choose(self, tls: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> None:
        """Called by OpenSSL before it answers anything: to members it answers as on the peer port."""
        if is_known(name, self._credentials.name_key, time.time()):
            tls.context = self._credentials.ssl_context(server=True)
