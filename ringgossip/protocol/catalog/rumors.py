"""Rumor mongering: push each new record to other peers for a few rounds.

In a small cluster the author sends a new record to every member at once. Otherwise each receiver forwards it
to a few partners. Every interval it then goes to a few more random partners, skipping peers that sent it to
us or already got it over a link.

By default there is no feedback (the "blind" variant). Six sends per peer reach all but one peer in 400, the
same as a counter of four feedback replies, and replies would double the message count. If the cluster is
larger than the author's initial broadcast, each peer sends ln N + 3 times, and one rumor in twenty misses a
peer. Anti-entropy repairs any miss a second or two later.

The paper's variants are available as settings, and `simulate --truth` runs them. `give` implements its pull
variant.

Source: Demers et al. 1987, "Epidemic algorithms for replicated database
maintenance", section 1.4: push or pull, feedback or blind, counter or coin.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sets import SETS
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import DATAGRAM, LINK, NEVER, LinkId, Out, RandomSource, Send
from ringgossip.protocol.settings import RumorSettings
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, Message, News, NewsKnown

_MARGIN = 3.0  # Each peer sends a rumor ln N times plus this margin; on average e^-3 members then miss it.


@dataclass(slots=True, eq=False)
class _Rumor:
    record: Record
    key: ArtifactKey
    set: str  # name of the catalog set that the record belongs to
    useless: int = 0
    rounds: int = 0
    sends: int = 0  # sends in this round
    known: int = 0  # "already known" replies in this round
    # Peers known to have the record: they sent it to us, or we sent it to them over a link.
    knows: dict[PeerId, None] = field(default_factory=dict)
    unsent: bool = False  # published here, and its initial broadcast is pending


class _RumorBatch:
    """A batch of rumors, packed into messages once and reused for every recipient."""

    __slots__ = ("_datagrams", "_links", "_packed", "added", "rumors")

    def __init__(self, rumors: list[_Rumor]) -> None:
        self.rumors = rumors
        self.added = any(rumor.set not in SETS for rumor in rumors)
        self._packed = [rumor.record.packed for rumor in rumors]
        self._links: list[News] | None = None
        self._datagrams: list[News] | None = None

    def for_links(self) -> list[News]:
        if self._links is None:
            packed = self._packed
            self._links = [News(tuple(packed[at : at + 64])) for at in range(0, len(packed), 64)]
        return self._links

    def for_datagrams(self) -> list[News]:
        if self._datagrams is None:
            self._datagrams = []
            batch: list[bytes] = []
            size = 0
            for packed in self._packed:
                length = len(packed) + 8
                if batch and size + length > MAX_DATAGRAM_PLAINTEXT - 16:
                    self._datagrams.append(News(tuple(batch)))
                    batch, size = [], 0
                batch.append(packed)
                size += length
            self._datagrams.append(News(tuple(batch)))
        return self._datagrams


class Rumors:
    """The state machine that spreads new records.

    `partners(count)` draws the recipients. `route(peer)` returns True for a link, an address for datagrams,
    or None if there is no route now. `set_of` returns a record's catalog set, and `knows` whether a member
    supports that set.
    """

    def __init__(
        self,
        *,
        settings: RumorSettings,
        rng: RandomSource,
        partners: Callable[[int], list[PeerId]],
        route: Callable[[PeerId], Address | bool | None],
        members: Callable[[], int] = lambda: 0,
        knows: Callable[[PeerId, str], bool] = lambda peer, set_: True,
        set_of: Callable[[Record], str] = lambda record: record.kind,
    ) -> None:
        self._settings = settings
        self._rng = rng
        self._partners = partners
        self._route = route
        self._members = members
        self._knows = knows
        self._set_of = set_of
        self._hot: dict[bytes, _Rumor] = {}  # first 8 bytes of the record hash -> rumor
        self._next_round = NEVER
        self._forwarded = 0
        self._window_ends = -NEVER

    def has_reached_all(self, record: Record, sender: PeerId | None) -> bool:
        """Return whether a record has come with its author's broadcast to every member."""
        return sender == record.signer and self._members() <= self._settings.wide

    def spread(self, record: Record, now: float, but: PeerId | None = None) -> Out:
        """Start spreading a new record. `but` is the peer that sent it, or None if it is ours."""
        key = record.key
        for old in [old for old, rumor in self._hot.items() if rumor.key == key]:
            del self._hot[old]
        if len(self._hot) >= self._settings.hot:
            return []
        rumor = _Rumor(record, key, self._set_of(record))
        self._hot[record.hash[:8]] = rumor
        if self._next_round == NEVER:
            self._next_round = now + self._settings.interval * (0.5 + 0.5 * self._rng.random())
        if now >= self._window_ends:
            self._window_ends, self._forwarded = now + self._settings.interval, 0
        if but is not None:
            rumor.knows[but] = None
        wide = self._settings.wide
        if but is None and wide:
            rumor.unsent = True
            if self._forwarded:
                return []
            self._forwarded += 1
            return self.broadcast_own()
        if self.has_reached_all(record, but):
            return []  # The author broadcasts to all, and the next round covers any peer it missed.
        if self._forwarded >= self._settings.burst:
            return []
        self._forwarded += 1
        rumor.rounds += 1
        partners = [peer for peer in self._partners(self._settings.fanout + 1) if peer != but]
        out: Out = []
        packed_rumors = _RumorBatch([rumor])
        for peer in partners[: self._settings.fanout]:
            out += self._send(peer, packed_rumors)
        return out

    def broadcast_own(self) -> Out:
        """Send the initial broadcast of our own new records."""
        fresh = [rumor for rumor in self._hot.values() if rumor.unsent]
        if not fresh:
            return []
        packed_rumors = _RumorBatch(fresh)
        out: Out = []
        for peer in self._partners(self._settings.wide):
            out += self._send(peer, packed_rumors)
        for rumor in fresh:
            rumor.unsent = False
            rumor.rounds += 1
        return out

    def _send(self, peer: PeerId, packed_rumors: _RumorBatch) -> Out:
        route = self._route(peer)
        if route is None:
            return []
        if packed_rumors.added:
            rumors = [rumor for rumor in packed_rumors.rumors if self._knows(peer, rumor.set)]
            if not rumors:
                return []
            packed_rumors = packed_rumors if len(rumors) == len(packed_rumors.rumors) else _RumorBatch(rumors)
        if route is True:
            for rumor in packed_rumors.rumors:
                rumor.knows[peer] = None
            return [Send(peer, news, LINK) for news in packed_rumors.for_links()]
        assert isinstance(route, Address)
        return [Send(route, news, DATAGRAM) for news in packed_rumors.for_datagrams()]

    def heard(self, hashes: list[bytes], sender: PeerId, source: Address | LinkId) -> Out:
        """Note that `sender` has these already known records, and send feedback if that is enabled.

        `hashes` are 8-byte prefixes of the record hashes.
        """
        for prefix in hashes:
            rumor = self._hot.get(prefix)
            if rumor is not None:
                rumor.knows[sender] = None
        if not hashes or not self._settings.feedback:
            return []
        answer = NewsKnown(b"".join(hashes))
        if isinstance(source, Address):
            return [Send(source, answer, DATAGRAM)]
        return [Send(sender, answer, LINK)]

    def receive(self, message: Message, sender: PeerId, source: Address | LinkId, now: float) -> Out:
        """Handle feedback."""
        if isinstance(message, NewsKnown):
            for start in range(0, len(message.hashes), 8):
                prefix = message.hashes[start : start + 8]
                rumor = self._hot.get(prefix)
                if rumor is None:
                    continue
                if self._settings.by_round:
                    rumor.known += 1
                else:
                    self._useless(prefix)
        return []

    def give(self, peer: PeerId, now: float) -> Out:
        """Send all hot rumors to a peer that asks for them (the pull variant)."""
        if not self._hot:
            return []
        for rumor in self._hot.values():
            rumor.sends += 1
        return self._send(peer, _RumorBatch(list(self._hot.values())))

    def _judge_round(self) -> None:
        """Reset the counter of each rumor that was new to a peer this round; count the others as useless."""
        for prefix, rumor in list(self._hot.items()):
            if rumor.known < rumor.sends:
                rumor.useless = 0
            elif rumor.sends:
                self._useless(prefix)
            rumor.sends = rumor.known = 0

    def _useless(self, prefix: bytes) -> None:
        rumor = self._hot.get(prefix)
        if rumor is None:
            return
        if self._settings.coin:
            if self._rng.random() * self._settings.lose_interest < 1.0:
                del self._hot[prefix]
            return
        rumor.useless += 1
        if rumor.useless >= self._useless_limit():
            del self._hot[prefix]

    def _useless_limit(self) -> int:
        """Return the number of useless rounds or replies after which a rumor is dropped."""
        settings, members = self._settings, self._members()
        if settings.feedback or members <= settings.wide:
            return settings.lose_interest
        # After c sends per peer, a fraction e^-c of the peers has missed it (Demers, section 1.4).
        return max(settings.lose_interest, math.ceil((math.log(members) + _MARGIN) / settings.fanout) - 1)

    def wake(self, now: float) -> Out:
        """Run one round: send every hot rumor to a few partners."""
        if now < self._next_round:
            return []
        self._next_round = NEVER
        if self._settings.by_round and self._settings.feedback:
            self._judge_round()
        if not self._hot:
            return []
        hot = [rumor for rumor in self._hot.values() if not rumor.unsent]
        out = self.broadcast_own()
        if hot:
            out += self._push(hot)
        for prefix, rumor in list(self._hot.items()):
            rumor.rounds += 1
            if rumor.rounds >= self._settings.most_rounds:
                del self._hot[prefix]
            elif not self._settings.feedback:
                self._useless(prefix)
        if self._hot:
            self._next_round = now + self._settings.interval * (0.9 + 0.2 * self._rng.random())
        return out

    def _push(self, hot: list[_Rumor]) -> Out:
        """Send rumors to the partners of this round."""
        out: Out = []
        packed_rumors = _RumorBatch(hot)
        for peer in self._partners(self._settings.fanout):
            news = hot if not self._settings.once else [rumor for rumor in hot if peer not in rumor.knows]
            if not news:
                continue
            if news != packed_rumors.rumors:
                packed_rumors = _RumorBatch(news)
            sends = self._send(peer, packed_rumors)
            out += sends
            if sends:
                for rumor in news:
                    rumor.sends += 1
        return out

    def next_wakeup(self) -> float:
        """Return the time of the next round."""
        return self._next_round

    def has_unsent_tombstone(self) -> bool:
        """Return whether a withdrawal of ours awaits its initial broadcast."""
        return any(rumor.unsent and rumor.record.withdrawn for rumor in self._hot.values())

    def hot(self) -> int:
        """Return the number of rumors that are still being spread."""
        return len(self._hot)
