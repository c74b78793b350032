"""Test whether others can connect to us. Only a user asks for that, never the protocol itself.

Some members that we have links with are asked to connect to each address of our card. They show a token
that only we know, so that another program at that address is not taken for us. Datagrams of two sizes are
sent to them and come back, if the way lets them through. A member knocks only at addresses that the one
who asks has signed in its card, and not often.
"""

from dataclasses import dataclass, field

from ringgossip.content.chunks import hash_tagged
from ringgossip.errors import PeerMisbehaved, UsageError
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.connections import Dialing
from ringgossip.protocol.core import DATAGRAM, LINK, Draw, Knock, LinkId, Out, Send
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import KNOCKS
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, Echo, Knocked, KnockWanted, Message
from ringgossip.wire.seal import OVERHEAD_BYTES

HELPERS = 3
_MOST_ADDRESSES = 4
# What an echo needs beside its filler.
ECHO_HEADER = 11
FILLERS = (16, MAX_DATAGRAM_PLAINTEXT - ECHO_HEADER)
# So often a member may have us knock in that many seconds.
MOST_KNOCKS = 12
KNOCKS_WITHIN = 60.0
_MOST_MEMBERS = 256


def answer_to(token: bytes) -> bytes:
    """Return what only the one who made this token, or runs ringgossip, answers to it."""
    return hash_tagged("ringgossip 1 knock", token)[:16]


@dataclass(slots=True)
class Heard:
    """What one member says. Of each address an empty text: it got through; None: it has not said yet."""

    peer: PeerId
    name: str
    addresses: dict[str, str | None] = field(default_factory=dict)
    echoes: dict[int, bool] = field(default_factory=dict)  # length of a filler, and whether it came back
    clock: tuple[int, float] | None = None  # Unix seconds there, and our `now`

    @property
    def complete(self) -> bool:
        """Tell whether nothing more is to be waited for."""
        return None not in self.addresses.values() and all(self.echoes.values())


def datagram_size(heard: Heard) -> int | None:
    """Return the size of the largest packet that came back; 0: none did; None: we send it none."""
    back = [length for length, came in heard.echoes.items() if came]
    if not back:
        return 0 if heard.echoes else None
    return max(back) + ECHO_HEADER + OVERHEAD_BYTES


class Reachability:
    """The machine that asks, and that helps others who ask."""

    __slots__ = (
        "_dialing", "_knocks", "_me", "_membership", "_numbers", "_requests", "_rng", "_tokens", "heard",
    )  # fmt: skip

    def __init__(self, me: PeerId, membership: Membership, dialing: Dialing, rng: Draw) -> None:
        self._me = me
        self._membership = membership
        self._dialing = dialing
        self._rng = rng
        self.heard: list[Heard] = []
        self._tokens: set[bytes] = set()
        self._requests: dict[int, tuple[Heard, str]] = {}
        self._numbers: dict[int, tuple[Heard, int]] = {}
        self._knocks: dict[PeerId, list[float]] = {}  # when we knocked for whom

    def ask(self) -> Out:
        """Ask some members whether they reach us; what they say gathers in `heard`."""
        self.heard, self._tokens, self._requests, self._numbers = [], set(), {}, {}
        me, out = self._membership.member(self._me), Out()
        ours = () if me is None else me.facts.addresses
        for peer in sorted(self._dialing.peers()):
            member = self._membership.member(peer)
            if member is None or KNOCKS not in member.facts.abilities or len(self.heard) == HELPERS:
                continue
            heard = Heard(peer, member.name)
            self.heard.append(heard)
            for address in ours[:_MOST_ADDRESSES]:
                request, token = self._rng.getrandbits(32), self._rng.getrandbits(128).to_bytes(16, "big")
                heard.addresses[str(address)] = None
                self._requests[request] = (heard, str(address))
                self._tokens.add(token)
                out.append(Send(peer, KnockWanted(request, str(address), token), LINK))
            if self._membership.datagram_address(peer) is not None:
                for length in FILLERS:
                    heard.echoes[length] = False
                    # Five bytes on the wire, whatever is drawn.
                    self._numbers[self._rng.getrandbits(31) | 1 << 31] = (heard, length)
        return [*out, *self.ask_again()]

    def ask_again(self) -> Out:
        """Send datagrams again that have not come back: any may get lost."""
        out = Out()
        for number, (heard, length) in self._numbers.items():
            address = self._membership.datagram_address(heard.peer)
            if address is not None and not heard.echoes[length]:
                out.append(Send(address, Echo(number, False, bytes(length)), DATAGRAM))
        return out

    def receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> Out:
        """Help a member that asks, or hear what one says."""
        match message:
            case Echo(answer=True):
                heard, length = self._numbers.get(message.number, (None, 0))
                if heard is not None and heard.peer == sender and len(message.filler) == length:
                    heard.echoes[length] = True
            case Echo() if isinstance(source, Address):
                return [Send(source, Echo(message.number, True, message.filler), DATAGRAM)]
            case KnockWanted():
                return self._asked(message, sender, now)
            case Knocked():
                heard, address = self._requests.get(message.request, (None, ""))
                if heard is not None and heard.peer == sender:
                    heard.addresses[address], heard.clock = message.reason, (message.clock, now)
        return []

    def _asked(self, wanted: KnockWanted, sender: PeerId, now: float) -> Out:
        member = self._membership.member(sender)
        try:
            address = Address.parse(wanted.address)
        except UsageError as error:
            raise PeerMisbehaved(str(error)) from None
        if member is None or address not in member.facts.addresses:
            return [Send(sender, Knocked(wanted.request, "its card does not name this address", 0), LINK)]
        lately = [at for at in self._knocks.pop(sender, []) if now - at < KNOCKS_WITHIN]
        if len(lately) < MOST_KNOCKS:
            lately.append(now)
        self._knocks[sender] = lately
        if len(self._knocks) > _MOST_MEMBERS:
            del self._knocks[next(iter(self._knocks))]
        if lately[-1] != now:
            return [Send(sender, Knocked(wanted.request, "it was asked too often just now", 0), LINK)]
        return [Knock(address, sender, wanted.request, wanted.token)]

    def answer(self, token: bytes) -> bytes:
        """Return what to answer to somebody who shows this token; empty if we asked nobody to."""
        return answer_to(token) if token in self._tokens else b""

    def knocked(self, peer: PeerId, request: int, reason: str, clock: int) -> Out:
        """The world has tried."""
        return [Send(peer, Knocked(request, reason[:200], clock), LINK)]
