"""Choose the route to a member: datagrams to the address that last worked, or its link.

Most members answer at their first address and need no state here. For the others we record where they did
answer, whether datagrams to them are blocked, and whether they are reachable only indirectly. Token nodes do
not have the shared gossip key, so they neither send nor receive datagrams.
"""

from dataclasses import dataclass

from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import DATAGRAM, LINK, NEVER, Send, Source
from ringgossip.protocol.membership.member_table import MemberEntry
from ringgossip.wire.messages import Message

# Datagrams to a member count as blocked after `_MISSES` consecutive probes that were acked only over the
# link. One is enough if all acks have come over links for `_SILENCE` seconds. A probe that gets no ack at all
# does not count, since the member may have been stalled.
_MISSES = 3
_SILENCE = 3.0
_RECHECK = 4  # every nth probe of a blocked member also tries a datagram


@dataclass(slots=True)
class _Route:
    """Routing state for a member that does not simply answer at its first address."""

    learned: Address | None = None  # where the member answered, if not at its first address
    missed: int = 0  # consecutive probes acked only over the link or indirectly
    blocked: bool = False
    indirect: bool = False  # reachable only through other members
    is_reported: bool = False
    probes: int = 0
    helper: bytes | None = None  # the member that last reached it for us, or introduced it


class Routes:
    """The routes to all members."""

    def __init__(self, by_link_alone: bool = False) -> None:
        self.by_link_alone = by_link_alone
        self.linked: dict[bytes, PeerId] = {}
        self._ways: dict[bytes, _Route] = {}
        self._heard_at = -NEVER  # when we last received a datagram from any member
        # Time of the first ack that came only over a link since we last received a datagram.
        self._links_alone_since = NEVER

    def addresses(self, entry: MemberEntry) -> list[Address]:
        """Return a member's addresses, best first."""
        known = list(entry.meta.facts.addresses)
        route = self._ways.get(entry.meta.key)
        if route is not None and route.learned is not None:
            known = [route.learned, *[address for address in known if address != route.learned]]
        return known

    def takes_datagrams(self, entry: MemberEntry) -> bool:
        """Return whether this node and the member can use datagrams at all."""
        meta = entry.meta
        return bool(meta.facts.addresses) and not (self.by_link_alone or meta.joined)

    def datagram_addresses(self, entry: MemberEntry) -> list[Address]:
        """Return a member's datagram addresses, best first."""
        return self.addresses(entry) if self.takes_datagrams(entry) else []

    def address(self, entry: MemberEntry) -> Address | None:
        """Return the best address for datagrams, if there is one."""
        if self.by_link_alone or entry.meta.joined:
            return None
        route = self._ways.get(entry.meta.key)
        if route is not None and route.learned is not None:
            return route.learned
        known = entry.meta.facts.addresses
        return known[0] if known else None

    def send(self, entry: MemberEntry, message: Message) -> list[Send]:
        """Return the effects that send a message to a member; empty if there is no route now."""
        meta = entry.meta
        key = meta.key
        route = self._ways.get(key)
        if route is None and meta.facts.addresses and not (self.by_link_alone or meta.joined):
            return [Send(meta.facts.addresses[0], message, DATAGRAM)]
        address = self.address(entry)
        if address is None or (route is not None and route.blocked and key in self.linked):
            return [Send(entry.meta.peer, message, LINK)] if key in self.linked else []
        return [Send(address, message, DATAGRAM)]

    def probe(self, entry: MemberEntry, message: Message) -> list[Send]:
        """Like `send`, but periodically retry datagrams to a member for which they are blocked."""
        out = self.send(entry, message)
        route = self._ways.get(entry.meta.key) if self._ways else None
        if route is not None and route.blocked and out and out[0].lane is LINK:
            route.probes += 1
            address = self.address(entry)
            if route.probes % _RECHECK == 0 and address is not None:
                out.append(Send(address, message, DATAGRAM))
        return out

    def ask(self, entry: MemberEntry, message: Message, by_link: bool, now: float) -> list[Send]:
        """Like `send`, but use an open link if `by_link` is set or no datagram has arrived recently."""
        key = entry.meta.key
        if key in self.linked and (by_link or now - self._heard_at > _SILENCE):
            return [Send(entry.meta.peer, message, LINK)]
        return self.send(entry, message)

    def is_indirect(self, key: bytes) -> bool:
        """Return whether this member is reachable only through other members."""
        route = self._ways.get(key)
        return route is not None and route.indirect

    def helper(self, key: bytes) -> bytes | None:
        """Return the member that last reached this one for us, or that introduced it."""
        route = self._ways.get(key)
        return None if route is None else route.helper

    # --- observations -----------------------------------------------------------------------------

    def heard_from(self, entry: MemberEntry, source: Address, now: float) -> None:
        """Record a datagram from a member. If `source` is not in its metadata, send there from now on."""
        self._heard_at, self._links_alone_since = now, NEVER
        known, key = entry.meta.facts.addresses, entry.meta.key
        route = self._ways.get(key)
        if source in known:
            if route is not None and route.learned is not None and route.learned not in known:
                route.learned = None
        elif route is None or route.learned != source:
            self._route(key).learned = source

    def answered(self, entry: MemberEntry, source: Address, now: float) -> bool:
        """Record an ack from `source`, which becomes the member's preferred address.

        Return whether the member was reachable only indirectly until now.
        """
        self._heard_at, self._links_alone_since = now, NEVER
        key = entry.meta.key
        route = self._ways.get(key)
        known = entry.meta.facts.addresses
        first = bool(known) and (known[0] is source or known[0] == source)
        if route is None and first:
            return False
        route = self._route(key)
        back = route.indirect
        route.missed, route.blocked, route.indirect = 0, False, False
        route.learned = None if first else source
        if first and not route.is_reported:
            del self._ways[key]
        return back

    def answered_on_link(self, entry: MemberEntry, now: float) -> bool:
        """Record an ack that came only over the link; return whether to emit `DatagramsBlocked`."""
        if not self.takes_datagrams(entry):
            return False
        route = self._route(entry.meta.key)
        route.indirect = False
        route.missed += 1
        self._links_alone_since = min(self._links_alone_since, now)
        if route.missed >= _MISSES or now - self._links_alone_since > _SILENCE:
            route.blocked = True
        if route.blocked and not route.is_reported:
            route.is_reported = True
            return True
        return False

    def reached_through(self, entry: MemberEntry, helper: bytes) -> None:
        """Record that `helper` reached a member that we could not."""
        route = self._route(entry.meta.key)
        route.helper = helper
        route.missed += 1
        if route.missed >= 2:
            route.indirect = True

    def introduced(self, key: bytes, by: bytes) -> None:
        """Reset the route to a new or restarted member, and prefer `by` as its indirect-probe helper."""
        self.forget(key)
        if by != key:
            self._route(key).helper = by

    def missed(self, entry: MemberEntry) -> None:
        """Handle a failed probe: fall back from a learned address to the advertised ones."""
        route = self._ways.get(entry.meta.key)
        if route is not None and entry.meta.facts.addresses:
            route.learned = None

    def forget(self, key: bytes) -> None:
        """Discard the routing state of a member that died, left or restarted."""
        self._ways.pop(key, None)

    def _route(self, key: bytes) -> _Route:
        route = self._ways.get(key)
        if route is None:
            route = self._ways[key] = _Route()
        return route


def answer(sender: PeerId, source: Source, message: Message) -> Send:
    """Return a `Send` that replies over the route the request arrived on."""
    return Send(source, message, DATAGRAM) if isinstance(source, Address) else Send(sender, message, LINK)
