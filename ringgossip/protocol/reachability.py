"""Dial-back test of whether other nodes can connect to us. It runs only on a user's request.

A few linked members are asked to connect to each address in our node metadata. They present a token
that only we know, so that another program at that address is not mistaken for us. We also send them datagrams
of two sizes, which they echo. A member dials back only to addresses in the requester's signed metadata, and
limits how often it does so.
"""

from dataclasses import dataclass, field

from ringgossip._base.bounded import put_newest
from ringgossip.content.chunks import hash_tagged
from ringgossip.errors import PeerMisbehaved, UsageError
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import DATAGRAM, LINK, DialBack, LinkId, Out, RandomSource, Send
from ringgossip.protocol.links.connections import Dialing
from ringgossip.protocol.membership.membership import Membership
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, DialBackResult, DialBackWanted, Echo, Message
from ringgossip.wire.seal import OVERHEAD_BYTES

HELPERS = 3
_MAX_ADDRESSES = 4
# Size in bytes of an `Echo` message without its padding.
ECHO_HEADER = 11
FILLERS = (16, MAX_DATAGRAM_PLAINTEXT - ECHO_HEADER)
# A member may request `MAX_DIAL_BACKS` dial-backs per `DIAL_BACK_WINDOW` seconds.
MAX_DIAL_BACKS = 12
DIAL_BACK_WINDOW = 60.0
_MAX_MEMBERS = 256


def answer_to(token: bytes) -> bytes:
    """Return the expected reply to a dial-back token."""
    return hash_tagged("ringgossip 1 knock", token)[:16]


@dataclass(slots=True)
class DialBackResults:
    """One helper's results. Each address maps to an error, "" if it connected, or None if pending."""

    peer: PeerId
    name: str
    addresses: dict[str, str | None] = field(default_factory=dict)
    echoes: dict[int, bool] = field(default_factory=dict)  # filler length -> whether it was echoed
    clock: tuple[int, float] | None = None  # (the helper's Unix time, our `now`)

    @property
    def complete(self) -> bool:
        """Whether all results and echoes have arrived."""
        return None not in self.addresses.values() and all(self.echoes.values())


def datagram_size(results: DialBackResults) -> int | None:
    """Return the size of the largest echoed datagram; 0 if none came back, None if none was sent."""
    back = [length for length, came in results.echoes.items() if came]
    if not back:
        return 0 if results.echoes else None
    return max(back) + ECHO_HEADER + OVERHEAD_BYTES


class Reachability:
    """The state machine that requests dial-backs, and performs them for other members."""

    def __init__(self, *, me: PeerId, membership: Membership, dialing: Dialing, rng: RandomSource) -> None:
        self._me = me
        self._membership = membership
        self._dialing = dialing
        self._rng = rng
        self.results: list[DialBackResults] = []
        self._tokens: set[bytes] = set()
        self._requests: dict[int, tuple[DialBackResults, str]] = {}
        self._numbers: dict[int, tuple[DialBackResults, int]] = {}
        self._dial_backs: dict[PeerId, list[float]] = {}  # times of recent dial-backs per member

    def ask(self) -> Out:
        """Ask a few members to dial back. The results collect in `results`."""
        self.results, self._tokens, self._requests, self._numbers = [], set(), {}, {}
        me, out = self._membership.member(self._me), Out()
        ours = () if me is None else me.facts.addresses
        for peer in sorted(self._dialing.peers()):
            member = self._membership.member(peer)
            if member is None or len(self.results) == HELPERS:
                continue
            results = DialBackResults(peer, member.name)
            self.results.append(results)
            for address in ours[:_MAX_ADDRESSES]:
                request, token = self._rng.getrandbits(32), self._rng.getrandbits(128).to_bytes(16, "big")
                results.addresses[str(address)] = None
                self._requests[request] = (results, str(address))
                self._tokens.add(token)
                out.append(Send(peer, DialBackWanted(request, str(address), token), LINK))
            if self._membership.datagram_address(peer) is not None:
                for length in FILLERS:
                    results.echoes[length] = False
                    # Set the top bit, so that the number always takes five bytes on the wire.
                    self._numbers[self._rng.getrandbits(31) | 1 << 31] = (results, length)
        return [*out, *self.ask_again()]

    def ask_again(self) -> Out:
        """Resend the datagrams that have not been echoed, since any of them may have been lost."""
        out = Out()
        for number, (results, length) in self._numbers.items():
            address = self._membership.datagram_address(results.peer)
            if address is not None and not results.echoes[length]:
                out.append(Send(address, Echo(number, False, bytes(length)), DATAGRAM))
        return out

    def receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> Out:
        """Handle a dial-back or echo request, or the reply to one of ours."""
        match message:
            case Echo(answer=True):
                results, length = self._numbers.get(message.number, (None, 0))
                if results is not None and results.peer == sender and len(message.filler) == length:
                    results.echoes[length] = True
            case Echo() if isinstance(source, Address):
                return [Send(source, Echo(message.number, True, message.filler), DATAGRAM)]
            case DialBackWanted():
                return self._asked(message, sender, now)
            case DialBackResult():
                results, address = self._requests.get(message.request, (None, ""))
                if results is not None and results.peer == sender:
                    results.addresses[address], results.clock = message.reason, (message.clock, now)
        return []

    def _asked(self, wanted: DialBackWanted, sender: PeerId, now: float) -> Out:
        member = self._membership.member(sender)
        try:
            address = Address.parse(wanted.address)
        except UsageError as error:
            raise PeerMisbehaved(str(error)) from None
        if member is None or address not in member.facts.addresses:
            return [Send(sender, DialBackResult(wanted.request, "this address is not advertised", 0), LINK)]
        recent = [at for at in self._dial_backs.pop(sender, []) if now - at < DIAL_BACK_WINDOW]
        if len(recent) < MAX_DIAL_BACKS:
            recent.append(now)
        put_newest(self._dial_backs, sender, recent, _MAX_MEMBERS)
        if recent[-1] != now:
            return [Send(sender, DialBackResult(wanted.request, "too many recent requests", 0), LINK)]
        return [DialBack(address, sender, wanted.request, wanted.token)]

    def dial_back_reply(self, token: bytes) -> bytes:
        """Return the reply to a dial-back token; empty if we did not issue the token."""
        return answer_to(token) if token in self._tokens else b""

    def dialled_back(self, peer: PeerId, request: int, reason: str, clock: int) -> Out:
        """Send the requester the result of a dial-back that the driver performed."""
        return [Send(peer, DialBackResult(request, reason[:200], clock), LINK)]
